//! `limits.history_bytes_max`, whose default depends on where the store is.

use super::ClusterConfig;
use super::reader::{Reader, SettingSource};
use netsy_objects::Provider;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

const KEY: &str = "limits.history_bytes_max";

/// The value in the cluster file, if there is one.
#[derive(Clone, Copy, Debug, Default)]
pub struct HistoryLimit(Option<u64>);

impl HistoryLimit {
    pub(super) fn read(r: &mut Reader<'_>, provider: Provider) -> Self {
        if !r.has(KEY) {
            let default =
                if provider == Provider::File { "limits.db_bytes_max on the node's disk, else 0" } else { "\"0\"" };
            r.record_effective(KEY, default.to_owned(), SettingSource::Default);
            return Self(None);
        }
        let bytes = r.bytes(KEY, 0);
        if (1..1 << 20).contains(&bytes) {
            r.refuse(KEY, format!("{bytes} bytes is too little: use at least \"1 MiB\", or 0 for no limit"));
        }
        Self(Some(bytes))
    }

    /// The limit of a node, if it has one.
    pub fn bytes(self, cluster: &ClusterConfig, data_dir: &Path) -> Option<u64> {
        let shares_disk = || {
            let storage = &cluster.storage;
            storage.provider == Provider::File
                && device(&storage.path).is_some_and(|store| device(data_dir) == Some(store))
        };
        self.0.or_else(|| shares_disk().then_some(cluster.db_bytes_max)).filter(|bytes| *bytes > 0)
    }
}

/// The device that holds the directory, or will once it is created.
fn device(directory: &Path) -> Option<u64> {
    std::path::absolute(directory).ok()?.ancestors().find_map(|path| path.metadata().ok()).map(|found| found.dev())
}

#[cfg(test)]
mod tests {
    use crate::config::parse;
    use serde_json::{Value, json};

    #[test]
    fn the_default_is_the_quota_only_on_the_nodes_disk() {
        let directory = tempfile::tempdir().expect("a directory");
        let limit = |storage: &Value, bytes: Value| {
            let limits = json!({ "db_bytes_max": "8 MiB", "history_bytes_max": bytes });
            let loaded = parse(&json!({ "cluster_id": "c", "storage": storage, "limits": limits }).to_string());
            loaded.map(|loaded| loaded.config.history_limit.bytes(&loaded.config, &directory.path().join("node")))
        };
        let local = json!({ "provider": "file", "path": directory.path() });
        let other_disk = json!({ "provider": "file", "path": "/dev" });
        let bucket = json!({ "bucket_name": "b" });
        assert_eq!(limit(&local, Value::Null), Ok(Some(8 << 20)));
        assert_eq!(limit(&local, 0.into()), Ok(None));
        assert_eq!(limit(&other_disk, Value::Null), Ok(None));
        assert_eq!(limit(&bucket, Value::Null), Ok(None));
        assert_eq!(limit(&bucket, "1 GiB".into()), Ok(Some(1 << 30)));
        assert!(limit(&bucket, 500.into()).is_err_and(|problems| problems[0].contains("500 bytes")));
    }
}
