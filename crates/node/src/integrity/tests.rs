//! Wrong values that pass their checksums, as after the migration of a database that was already damaged.

use crate::handle::Node;
use crate::test_nodes::{alone, buckets, eventually, member};
use netsy_api::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest};
use netsy_api::ids::LeaseId;
use netsy_bucket::snapshot::newest_snapshot;
use netsy_mvcc::{ValueRef, WriteRequest};
use std::path::Path;

async fn put(node: &Node, key: &'static str, value: &'static str) {
    let request = PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() };
    node.write(WriteRequest::Put(request)).await.expect("put");
}

async fn balance(node: &Node) -> ValueRef {
    let request = RangeRequest { key: "account".into(), ..RangeRequest::default() };
    node.range(&request).await.expect("get").kvs[0].value.clone()
}

async fn stop(node: Node) {
    node.drain().await.and(node.depart().await).expect("a graceful stop");
    node.finish().await;
    node.components.local.readers.close();
}

fn execute(directory: &Path, sql: &str) {
    rusqlite::Connection::open(directory.join("db.sqlite3")).expect("open").execute_batch(sql).expect("execute");
}

/// Makes the next start compute checksums for `balance`.
fn revert_to_schema_1(directory: &Path, balance: &str) {
    let update = format!("UPDATE rows SET value = CAST('{balance}' AS BLOB) WHERE key = CAST('account' AS BLOB)");
    execute(directory, &format!("{update}; PRAGMA user_version = 1"));
    std::fs::remove_file(directory.join("db.sqlite3-commits")).expect("delete");
}

#[tokio::test]
async fn the_scrub_finds_a_value_that_nobody_reads() {
    let directory = tempfile::tempdir().expect("a directory");
    let node = alone(directory.path(), |_| ()).await;
    put(&node, "account", "1000").await;
    node.components.local.wait_durable(node.components.state.applied_index()).await.expect("stored");
    node.components.integrity.scrub_pass().await.expect("intact");
    assert!(node.integrity_status().scrub_bytes >= "account1000".len() as u64);
    execute(&node.config().data_dir, "UPDATE rows SET value = CAST('9000' AS BLOB)");
    node.components.integrity.scrub_pass().await.expect_err("damaged");
    assert!(node.damage().is_some_and(|damage| damage.contains("checksum mismatch")));
    node.finish().await;
}

#[tokio::test]
async fn a_lone_node_confirms_a_migration_against_the_bucket() {
    let directory = tempfile::tempdir().expect("a directory");
    let node = alone(directory.path(), |_| ()).await;
    put(&node, "account", "1000").await;
    stop(node).await;
    revert_to_schema_1(&directory.path().join("node"), "1000");
    let node = alone(directory.path(), |_| ()).await;
    eventually("a match", || node.integrity_status().digests_matched > 0).await;
    assert!(!node.components.log_thread.with(|db| db.is_migration_unconfirmed()).await.expect("log thread"));
    assert_eq!(node.damage(), None);
    node.finish().await;
}

#[tokio::test]
async fn a_lone_node_does_not_archive_a_value_that_the_bucket_contradicts() {
    let directory = tempfile::tempdir().expect("a directory");
    let node = alone(directory.path(), |_| ()).await;
    put(&node, "account", "1000").await;
    stop(node).await;
    revert_to_schema_1(&directory.path().join("node"), "9000");
    let node = alone(directory.path(), |config| config.snapshot_records = 1).await;
    eventually("damage", || node.damage().is_some()).await;
    assert!(newest_snapshot(node.components.object_log.bucket(), "c").await.expect("bucket").is_none());
    node.close_damaged().await.expect("close");
    let node = alone(directory.path(), |_| ()).await;
    assert_eq!(balance(&node).await, ValueRef::Here("1000".into()));
    node.finish().await;
}

#[tokio::test]
async fn only_the_outvoted_node_rebuilds() {
    let directory = tempfile::tempdir().expect("a directory");
    let start = async |name| member(directory.path(), name, buckets(directory.path()).await, |_| ()).await;
    let a = start("a").await;
    let b = start("b").await;
    let c = start("c").await;
    put(&a, "account", "1000").await;
    assert_eq!(balance(&c).await, ValueRef::Here("1000".into()));
    stop(c).await;
    revert_to_schema_1(&directory.path().join("c"), "9000");
    let c = start("c").await;
    eventually("damage", || c.damage().is_some()).await;
    eventually("the mismatch in its status", || c.integrity_status().mismatch.is_some()).await;
    c.close_damaged().await.expect("close");
    let c = start("c").await;
    assert_eq!(balance(&c).await, ValueRef::Here("1000".into()));
    assert_eq!((a.damage(), b.damage()), (None, None));
    for node in [a, b, c] {
        node.finish().await;
    }
}

#[tokio::test]
async fn digests_agree_while_compaction_deletes_rows() {
    let directory = tempfile::tempdir().expect("a directory");
    let start =
        async |name| member(directory.path(), name, buckets(directory.path()).await, |c| c.snapshot_records = 1).await;
    let nodes = [start("a").await, start("b").await];
    let primary = &nodes[0];
    let mut round = 0;
    while nodes.iter().map(|node| node.integrity_status().digests_matched).sum::<u64>() < 4 {
        round += 1;
        assert!(round < 2_000, "too few comparisons");
        primary.lease_grant(LeaseId(round), 60).await.expect("grant");
        put(primary, "kept", "v").await;
        put(primary, "deleted", "v").await;
        let delete = DeleteRangeRequest { key: "deleted".into(), ..DeleteRangeRequest::default() };
        let revision = primary.write(WriteRequest::DeleteRange(delete)).await.expect("delete").revision;
        if round % 4 == 0 {
            primary.write(WriteRequest::Compact { revision }).await.expect("compact");
        }
        if round % 3 > 0 {
            primary.write(WriteRequest::LeaseRevoke { id: LeaseId(round) }).await.expect("revoke");
        }
        tokio::time::sleep(std::time::Duration::from_millis(30)).await;
    }
    for node in nodes {
        assert_eq!((node.integrity_status().digests_mismatched, node.damage()), (0, None));
        node.finish().await;
    }
}

#[tokio::test]
async fn deleting_superseded_rows_changes_no_digest() {
    let directory = tempfile::tempdir().expect("a directory");
    let node = alone(directory.path(), |config| config.copies_min = 1).await;
    put(&node, "key", "value").await;
    let point = || {
        let index = node.components.state.applied_index();
        let revision = node.components.state.revision();
        netsy_localdb::DigestPoint { index, revision, compact_revision: node.compact_revision() }
    };
    let ids = || (1..=600).map(LeaseId);
    futures::future::try_join_all(ids().map(|id| node.lease_grant(id, 600))).await.expect("grants");
    let with_leases = point();
    assert!(node.components.integrity.local_digest(with_leases).await.is_some());
    futures::future::try_join_all(ids().map(|id| node.write(WriteRequest::LeaseRevoke { id }))).await.expect("revokes");
    let deleted = || node.components.metrics.rows_compacted.load(std::sync::atomic::Ordering::Relaxed);
    eventually("the leases' rows to be deleted", || deleted() >= 1024).await;
    assert_eq!(node.components.integrity.local_digest(with_leases).await, None, "it would lack the leases");
    let from_bucket = node.components.integrity.bucket_digest(point()).await.expect("a bucket").expect("intact");
    assert_eq!(node.components.integrity.local_digest(point()).await, Some(from_bucket.digest));
    node.finish().await;
}
