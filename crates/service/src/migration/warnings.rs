//! Settings of the Primary that do no harm while it follows etcd, and do after the cutover.

use super::other_clients::{prepare, read_page};
use bytes::Bytes;
use netsy_api::etcdserverpb::RangeRequest;
use netsy_api::record::Migration;
use netsy_node::Node;
use std::time::Duration;

const FLAGS_TIMEOUT: Duration = Duration::from_secs(2);
/// kube-apiserver compacts by itself, and records that in this key.
const KUBERNETES_COMPACTION_KEY: &[u8] = b"compact_rev_key";

pub(super) async fn warnings(node: &Node, record: &Migration) -> Vec<String> {
    let mut warnings = vec![];
    if node.config().compaction_interval.is_zero()
        && let Some(evidence) = etcd_compacts(node, record).await
    {
        warnings.push(format!(
            "{evidence}, but netsy has no automatic compaction, so its history would grow until the quota stops writes: \
             set --auto-compaction-retention or compaction_interval on every node"
        ));
    }
    if node.is_bucket_in_data_dir() {
        warnings.push(
            "netsy has no bucket outside its data directory, so losing that disk would lose every key: start again with \
             NETSY_STORAGE_URL or storage.bucket_name set"
                .to_owned(),
        );
    }
    warnings
}

/// etcd publishes its command line, but neither its variables nor its configuration file.
async fn etcd_compacts(node: &Node, record: &Migration) -> Option<String> {
    if let Some(url) = record.endpoints.first()
        && let Ok(Some(page)) = tokio::time::timeout(FLAGS_TIMEOUT, go_variables(url)).await
        && let Some(retention) = retention_flag(&page)
    {
        return Some(format!("etcd runs with --auto-compaction-retention={retention}"));
    }
    let key = Bytes::from_static(KUBERNETES_COMPACTION_KEY);
    let request = RangeRequest { key, count_only: true, ..RangeRequest::default() };
    let is_kubernetes = node.range_applied(&request).await.is_ok_and(|found| found.count > 0);
    (node.compact_revision().0 > 0 && !is_kubernetes)
        .then(|| "etcd has been compacted, perhaps by its own setting".to_owned())
}

async fn go_variables(url: &str) -> Option<String> {
    let request = prepare(url, "debug/vars").await.ok()?;
    let response = request.await.ok()?;
    read_page(response).await.ok()
}

/// `None` also if the flag turns automatic compaction off.
fn retention_flag(page: &str) -> Option<String> {
    let variables: serde_json::Value = serde_json::from_str(page).ok()?;
    let mut words = variables["cmdline"].as_array()?.iter().filter_map(serde_json::Value::as_str);
    let mut retention = None;
    while let Some(word) = words.next() {
        match word.trim_start_matches('-').strip_prefix("auto-compaction-retention") {
            Some("") => retention = words.next(),
            Some(rest) => retention = rest.strip_prefix('='),
            None => {}
        }
    }
    retention.filter(|value| value.bytes().any(|byte| matches!(byte, b'1'..=b'9'))).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_retention_is_found_in_every_spelling_of_the_flag() {
        let found = |flags: &str| {
            let words: Vec<_> = flags.split(' ').collect();
            retention_flag(&serde_json::json!({ "cmdline": words }).to_string())
        };
        assert_eq!(found("etcd --auto-compaction-retention=1h --name a").as_deref(), Some("1h"));
        assert_eq!(found("etcd -auto-compaction-retention 10").as_deref(), Some("10"));
        assert_eq!(found("etcd --auto-compaction-retention=1 --auto-compaction-retention 0s"), None);
        assert_eq!(found("etcd --auto-compaction-mode=revision"), None);
        assert_eq!(retention_flag("404 page not found"), None);
    }
}
