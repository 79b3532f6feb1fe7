//! Merges `NETSY_STORAGE_URL` with the cluster file. Nodes and commands all find their bucket here.

use super::{Loaded, document, in_file, storage_url};
use anyhow::{anyhow, ensure};
use serde_json::{Value, json};
use std::path::PathBuf;

/// That of `netsy etcd` without `--initial-cluster-token`.
pub const CLUSTER_ID: &str = netsy_node::DEFAULT_CLUSTER_NAME;

/// The values of `NETSY_STORAGE_URL` and `NETSY_CONFIG`, or of the flags that replace them.
#[derive(Default)]
pub struct Sources {
    pub storage_url: Option<String>,
    pub cluster_file: Option<PathBuf>,
}

/// What applies if the URL and the file both name a bucket.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Overlap {
    /// As for `netsy etcd`: the URL adds what the file lacks, and must not contradict it.
    Merge,
    /// As for `netsy server`, whose clusters already have their data where the file alone says.
    FileWins,
}

/// Settings that are not validated yet.
pub struct Merged {
    /// With expanded dotted keys.
    pub settings: Value,
    pub uses_url: bool,
}

impl Sources {
    /// Combines the cluster file with `NETSY_STORAGE_URL`. With `Overlap::FileWins`, the URL is ignored if the file
    /// names a bucket or a path.
    pub fn merge(&self, overlap: Overlap, warnings: &mut Vec<String>) -> anyhow::Result<Merged> {
        let mut settings = match &self.cluster_file {
            Some(path) => {
                let root = document::load(path).map_err(|problem| in_file(path, &[problem]))?;
                document::expand_dotted_keys(&root, warnings)
            }
            None => json!({}),
        };

        let names_bucket = ["bucket_name", "path"].iter().any(|key| !settings["storage"][key].is_null());
        let url_applies = overlap == Overlap::Merge || !names_bucket;
        let url = match &self.storage_url {
            Some(url) if url_applies => url,
            _ => return Ok(Merged { settings, uses_url: false }),
        };

        let location = storage_url::location("NETSY_STORAGE_URL", url)?;
        for (key, value) in location.as_object().into_iter().flatten() {
            let configured = &settings["storage"][key];
            ensure!(
                configured.is_null() || configured == value,
                "NETSY_STORAGE_URL {url:?} contradicts storage.{key}, {configured}, in NETSY_CONFIG: remove one"
            );
        }
        fill(&mut settings, json!({ "storage": location }));
        Ok(Merged { settings, uses_url: true })
    }

    /// The cluster that the URL and the file name together; `None` if the file names it alone. `cluster_id` is from a flag.
    pub fn merged(&self, overlap: Overlap, cluster_id: Option<&str>) -> anyhow::Result<Option<Loaded>> {
        let mut warnings = vec![];
        let Merged { mut settings, uses_url: true } = self.merge(overlap, &mut warnings)? else { return Ok(None) };
        ensure!(
            cluster_id.is_none() || settings["cluster_id"].is_null(),
            "--cluster-id and cluster_id in the file both name the cluster: remove one"
        );
        fill(&mut settings, json!({ "cluster_id": cluster_id.unwrap_or(CLUSTER_ID) }));
        let mut loaded = self.load(&settings)?;
        loaded.warnings.extend(warnings);
        Ok(Some(loaded))
    }

    /// Validates merged settings.
    pub fn load(&self, settings: &Value) -> anyhow::Result<Loaded> {
        super::from_json(settings).map_err(|problems| match &self.cluster_file {
            Some(path) => anyhow!(in_file(path, &problems)),
            None => anyhow!("NETSY_STORAGE_URL: {}", problems.join("; ")),
        })
    }
}

/// Adds what `settings` lacks.
pub fn fill(settings: &mut Value, defaults: Value) {
    match (settings, defaults) {
        (settings @ Value::Null, defaults) => *settings = defaults,
        (Value::Object(settings), Value::Object(defaults)) => {
            for (key, value) in defaults {
                fill(settings.entry(key).or_insert(Value::Null), value);
            }
        }
        _ => {}
    }
}
