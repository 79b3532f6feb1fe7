//! Clears the NOSPACE alarm once space has been freed.

use crate::handle::Node;
use netsy_api::log::AlarmKind;
use netsy_mvcc::WriteRequest;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_millis(500);

/// Proposes to clear each NOSPACE alarm whose cause has gone.
///
/// Replicas run this too, although their proposals fail: a node that becomes Primary clears only an alarm that it has
/// seen together with a full database.
pub(crate) async fn clear_repeatedly(node: Node) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        node.components.state.store.writer_passed().await;

        for member_id in clearable(&node) {
            let request = WriteRequest::Alarm { member_id, alarm: AlarmKind::NoSpace, active: false };
            if let Err(error) = node.components.proposer.submit(request).await {
                tracing::debug!(%error, "the NOSPACE alarm is left to the next attempt or to the Primary");
            }
        }
    }
}

/// The IDs of the members whose NOSPACE alarm was raised by the quota, and for which enough space has been freed since.
fn clearable(node: &Node) -> Vec<u64> {
    let usage = &node.components.local.usage;
    // The usage can be compared with the quota only once the space that compaction has released is known.
    if !usage.knows_released() {
        return Vec::new();
    }

    let store = node.components.state.store.read();
    node.components.metrics.alarm_causes.clearable(&store, usage.bytes(), node.components.config.db_bytes_max)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::apply::load::{load_snapshot, store_config};
    use crate::error::NodeError;
    use crate::lifecycle::settings::NodeSettings;
    use crate::lifecycle::start::Opened;
    use crate::telemetry::alarm_causes::AlarmCauses;
    use crate::test_nodes::{buckets, eventually};
    use netsy_api::etcdserverpb::{DeleteRangeRequest, PutRequest};
    use netsy_mvcc::{Error, PrefixQuota};
    use std::path::Path;

    const QUOTA: u64 = 2 << 20;

    async fn start(directory: &Path) -> Node {
        let mut settings = NodeSettings::new(crate::config::tests::config(&directory.join("node")));
        settings.config.copies_min = 1;
        settings.config.db_bytes_max = QUOTA;
        settings.clears_nospace = true;
        settings.prefix_quotas = vec![PrefixQuota { pattern: "/*/".to_owned(), bytes_max: 10_000 }];
        let opened = Opened::with_settings(&settings, buckets(directory).await).await.expect("opens");
        let node = Node::start_on(opened, None).expect("starts");
        node.serving().await.expect("serves");
        eventually("the quota to apply", || node.components.local.usage.knows_released()).await;
        node
    }

    async fn put(node: &Node, key: &str, bytes: usize) -> Result<(), NodeError> {
        let put = PutRequest { key: key.to_owned().into(), value: vec![0_u8; bytes].into(), ..PutRequest::default() };
        node.write(WriteRequest::Put(put)).await.map(drop)
    }

    async fn delete_and_compact(node: &Node, key: &'static str) {
        let delete = DeleteRangeRequest { key: key.into(), ..DeleteRangeRequest::default() };
        let revision = node.write(WriteRequest::DeleteRange(delete)).await.expect("deleted").revision;
        node.write(WriteRequest::Compact { revision }).await.expect("compacted");
        node.compact_wait(revision).await.expect("its rows are deleted");
    }

    #[tokio::test]
    async fn the_quotas_alarm_clears_itself_and_an_operators_stays() {
        let directory = tempfile::tempdir().expect("a directory");
        let node = start(directory.path()).await;
        let mut written = 0;
        while put(&node, "k", 100_000).await.is_ok() {
            written += 1;
            assert!(written < 30, "the quota does not apply");
        }
        let alarms = || node.components.state.store.read().alarms();
        assert_eq!(alarms().len(), 1);
        let witness = AlarmCauses::default();
        let latecomer = AlarmCauses::default();
        let cleared =
            |causes: &AlarmCauses, used| causes.clearable(&node.components.state.store.read(), used, QUOTA).len();
        assert_eq!([QUOTA, QUOTA / 100 * 81, QUOTA / 100 * 79].map(|used| cleared(&witness, used)), [0, 0, 1]);
        assert_eq!([QUOTA / 2, 0].map(|used| cleared(&latecomer, used)), [0, 0]);

        let by_hand = WriteRequest::Alarm { member_id: 7, alarm: AlarmKind::NoSpace, active: true };
        node.write(by_hand).await.expect("raised");
        assert_eq!(cleared(&node.components.metrics.alarm_causes, QUOTA), 0);
        delete_and_compact(&node, "k").await;
        eventually("the alarm to clear", || alarms().len() < 2).await;
        assert_eq!(alarms(), [(7, AlarmKind::NoSpace)]);
        assert!(clearable(&node).is_empty());
        node.finish().await;
    }

    #[tokio::test]
    async fn a_full_prefix_raises_no_alarm_and_a_load_finds_the_same_usage() {
        let directory = tempfile::tempdir().expect("a directory");
        let node = start(directory.path()).await;
        put(&node, "/a/1", 9_000).await.expect("it fits");
        assert_eq!(put(&node, "/a/2", 2_000).await, Err(NodeError::Mvcc(Error::NoSpace)));
        put(&node, "/b/1", 1_000).await.expect("another prefix");
        delete_and_compact(&node, "/a/1").await;
        put(&node, "/a/2", 2_000).await.expect("writes resume");
        // The tombstone and the put.
        let expected = 68 + 2_068;
        assert_eq!(node.quota_usage()[0].bytes, expected);
        let end = node.components.log_thread.with(|db| db.end()).await.expect("the log thread");
        let quotas = node.components.state.store.read().prefix_quotas();
        let loaded = load_snapshot(end, &node.components.local.readers, store_config(&node.components.config), &quotas)
            .expect("loads");
        assert_eq!(loaded.quota_usage()[0].bytes, expected);
        node.finish().await;
    }
}
