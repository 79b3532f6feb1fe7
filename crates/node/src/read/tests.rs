use super::budget::{Pool, Reservation, SHORT_BYTES_MAX};
use crate::apply::load::store_config;
use crate::error::NodeError;
use crate::handle::{Components, Node};
use crate::log::disk_reads::RUNNING_MAX;
use crate::test_nodes::eventually;
use crate::write::queue::{Payload, Snapshot};
use futures::{StreamExt, poll};
use netsy_api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use netsy_api::etcdserverpb::request_op::Request;
use netsy_api::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};
use netsy_api::ids::{LogIndex, Position, Revision};
use netsy_api::log::{Mutation, Row};
use netsy_localdb::LogEnd;
use netsy_localdb::{Restore, RestoreEnd, TermRun, Uploaded};
use netsy_mvcc::{KvRef, OpResult, RangeResult, ValueRef, WriteRequest};
use netsy_protocol::command::LocalOp;
use netsy_protocol::event::LocalSeq;
use netsy_watch::NewWatch;
use std::collections::BTreeMap;
use std::pin::pin;

const COMPACTED: NodeError = NodeError::Mvcc(netsy_mvcc::Error::Compacted);

fn put(key: &str, value: &'static str) -> PutRequest {
    PutRequest { key: key.to_owned().into(), value: value.into(), ..PutRequest::default() }
}

/// Reads all keys serializably, which a replica allows while it catches up.
fn all() -> RangeRequest {
    let key = "\0".into();
    let range_end = "\0".into();
    RangeRequest { key, range_end, serializable: true, ..RangeRequest::default() }
}

fn one(key: &'static str, revision: Revision) -> RangeRequest {
    RangeRequest { key: key.into(), revision: revision.0, serializable: true, ..RangeRequest::default() }
}

/// A node without a value cache. It has the keys `a` and `z`, and `between` keys between them.
async fn started(between: usize) -> (Node, tempfile::TempDir) {
    let directory = tempfile::tempdir().expect("a directory");
    let node = crate::test_nodes::alone(directory.path(), |config| config.value_cache_bytes_max = 0).await;
    node.write(WriteRequest::Put(put("a", "old"))).await.expect("a write");
    let keys: Vec<String> = (0..between).map(|n| format!("m{n:04}")).collect();
    for keys in keys.chunks(100) {
        let puts = keys.iter().map(|key| RequestOp { request: Some(Request::RequestPut(put(key, "old"))) });
        let txn = TxnRequest { success: puts.collect(), ..TxnRequest::default() };
        node.write(WriteRequest::Txn(txn)).await.expect("a write");
    }
    node.write(WriteRequest::Put(put("z", "old"))).await.expect("a write");
    // The object log commits here, and a value stays in memory until it is also durable locally.
    node.components.local.wait_durable(node.components.state.applied_index()).await.expect("held");
    (node, directory)
}

/// All rows of the local database.
async fn rows(node: &Components) -> Vec<Row> {
    node.local.wait_durable(node.state.applied_index()).await.expect("held");
    node.local.readers.rows_after(Position(0), usize::MAX, usize::MAX).expect("rows")
}

/// Builds a snapshot as a replica would, with a new value for `z` and a compaction at that revision. Also returns its
/// last index.
async fn snapshot(node: &Components) -> (LogIndex, Restore) {
    snapshot_of(node, rows(node).await).await
}

/// Like [`snapshot`], from `rows`. The last row must put `z`.
async fn snapshot_of(node: &Components, mut rows: Vec<Row>) -> (LogIndex, Restore) {
    let last = rows.pop().expect("a row");
    let Mutation::Put { key, create_revision, lease, .. } = last.mutation.clone() else { panic!("no put") };
    assert_eq!(key, "z");
    let revision = Revision(last.revision.0 + 1);
    let put = Mutation::Put { key, value: "new".into(), create_revision, version: 2, lease };
    let mut index = last.index;
    for mutation in [put, Mutation::Compact { revision }] {
        index = index.next();
        let position = Position(last.position.0 + index.0 - last.index.0);
        rows.push(Row { position, index, revision, sub: 0, mutation, ..last.clone() });
    }
    let position = Position(last.position.0 + 2);
    let end = LogEnd { index, term: last.term, position, revision };
    let runs = vec![TermRun { term: last.term, first_index: LogIndex(1) }];
    let built = node.log_thread.with(move |db| {
        let mut built = db.begin_restore()?;
        built.push_rows(&rows)?;
        built.end_snapshot(end, runs)?;
        Ok::<_, netsy_localdb::Error>(built)
    });
    (index, built.await.expect("the log thread").expect("built"))
}

/// Builds a [`snapshot`] and installs it, as a replica would.
async fn install(node: &Node) {
    let built = snapshot(&node.components).await;
    install_built(&node.components, built).await;
}

async fn install_built(node: &Components, (_, built): (LogIndex, Restore)) {
    let visible_index = node.state.applied_index();
    let applier = node.driver.applier().clone();
    let installed = node.log_thread.with(move |db| {
        applier.installing(built.end());
        db.finish_restore(built, &RestoreEnd { visible_index, uploaded: Uploaded::default() })
    });
    installed.await.expect("the log thread").expect("installs");
}

/// Applies the installed snapshot, as the applier thread would.
async fn apply_installed(node: &Node) {
    let end = node.components.log_thread.with(|db| db.end()).await.expect("the log thread");
    let store = crate::apply::load::load_snapshot(
        end,
        &node.components.local.readers,
        store_config(&node.components.config),
        &[],
    );
    node.components.state.replace(store.expect("loads"));
}

fn value(kv: &KvRef) -> &[u8] {
    match &kv.value {
        ValueRef::Here(value) => value,
        other => panic!("{other:?}"),
    }
}

fn values(result: &RangeResult) -> Vec<(&[u8], &[u8])> {
    result.kvs.iter().map(|kv| (&kv.key[..], value(kv))).collect()
}

#[tokio::test]
async fn a_read_of_rows_that_a_snapshot_removed_waits_and_restarts() {
    let (node, _directory) = started(0).await;
    let before = node.revision();
    install(&node).await;
    let now = one("z", Revision(0));
    let old = one("z", before);
    let mut now = pin!(node.range(&now));
    let mut old = pin!(node.range(&old));
    let compare = Compare {
        result: CompareResult::Equal as i32,
        target: CompareTarget::Value as i32,
        key: "z".into(),
        target_union: Some(TargetUnion::Value("new".into())),
        ..Compare::default()
    };
    let range = RequestOp { request: Some(Request::RequestRange(one("z", Revision(0)))) };
    let txn = TxnRequest { compare: vec![compare], success: vec![range], ..TxnRequest::default() };
    let mut txn = pin!(node.read_txn(&txn));
    assert!(poll!(&mut now).is_pending() && poll!(&mut old).is_pending() && poll!(&mut txn).is_pending());
    let still = node.range(&one("a", before)).await.expect("a row that is in both");
    assert_eq!(values(&still), [(&b"a"[..], &b"old"[..])]);
    let hash = tokio::spawn({
        let node = node.clone();
        async move { node.hash_kv(Revision(0)).await }
    });
    apply_installed(&node).await;
    assert_eq!(values(&now.await.expect("read")), [(&b"z"[..], &b"new"[..])]);
    assert_eq!(old.await, Err(COMPACTED));
    let (result, _) = txn.await.expect("read");
    assert!(result.succeeded);
    assert!(matches!(&result.responses[..], [OpResult::Range(range)] if value(&range.kvs[0]) == b"new"));
    assert_eq!(hash.await.expect("a task").expect("a hash"), node.hash_kv(Revision(0)).await.expect("a hash"));
    node.finish().await;
}

#[tokio::test]
async fn a_long_read_restarts_when_a_snapshot_is_installed() {
    let (node, _directory) = started(600).await;
    let range = RequestOp { request: Some(Request::RequestRange(all())) };
    let txn = TxnRequest { success: vec![range], ..TxnRequest::default() };
    let mut txn = pin!(node.read_txn(&txn));
    assert!(poll!(&mut txn).is_pending(), "after its first step");
    install(&node).await;
    apply_installed(&node).await;
    let (result, _) = txn.await.expect("read");
    let [OpResult::Range(range)] = &result.responses[..] else { panic!("{result:?}") };
    assert_eq!(range.kvs.len(), 602);
    assert_eq!(range.kvs.last().map(value), Some(&b"new"[..]));
    node.finish().await;
}

#[tokio::test]
async fn the_engine_knows_of_a_state_that_is_still_being_built() {
    let (node, _directory) = started(0).await;
    let inner = &node.components;
    let building = || inner.driver.status().building;
    let (index, built) = snapshot(inner).await;
    let ready = Snapshot { built, uploaded: Uploaded::default(), began: tokio::time::Instant::now() };
    let mut payload = Payload { snapshot: Some(Box::new(ready)), ..Payload::default() };
    inner.log_thread.queue.push(LocalSeq(0), payload.complete(LocalOp::InstallSnapshot { index }));
    inner.log_thread.with(|_| ()).await.expect("the log thread");
    assert!(building(), "it is durable, but not applied");
    // Act as a replica whose Primary reports all of it as committed.
    inner.driver.applier().resume(vec![]);
    inner.driver.applier().apply_through(index, &*inner.driver);
    eventually("the index", || !building()).await;
    assert_eq!(inner.state.applied_index(), index);
    node.finish().await;
}

#[tokio::test]
async fn watches_need_the_revisions_of_a_snapshot_that_is_not_applied_yet() {
    let (node, _directory) = started(0).await;
    let before = node.revision();
    let stream = node.watch_hub().open(false);
    stream.create(NewWatch { key: "z".into(), ..NewWatch::default() });
    assert_eq!(node.oldest_watched(), None, "it is up to date");
    install(&node).await;
    assert_eq!(node.oldest_watched(), Some(before.next()), "it will be behind");
    apply_installed(&node).await;
    eventually("the watch to catch up", || node.oldest_watched().is_none()).await;
    node.finish().await;
}

#[tokio::test]
async fn a_snapshot_scan_fails_once_another_snapshot_is_installed() {
    let (node, _directory) = started(0).await;
    let state = node.components.state.store.read().generation();
    let rows = || node.components.bucket_checker.snapshotter.rows_before(state, Position(u64::MAX));
    let before: Vec<_> = rows().collect().await;
    assert!(!before.is_empty() && before.iter().all(Result::is_ok));
    install(&node).await;
    assert!(pin!(rows()).next().await.expect("an end").is_err());
    apply_installed(&node).await;
    assert!(pin!(rows()).next().await.expect("an end").is_err());
    node.finish().await;
}

/// The snapshot comes from a node that had not deleted any compacted rows yet.
#[tokio::test]
async fn a_snapshot_installed_during_a_compaction_resurrects_no_deleted_key() {
    let (node, _directory) = started(0).await;
    let compact = |revision| node.write(WriteRequest::Compact { revision });
    let delete = DeleteRangeRequest { key: "a".into(), ..DeleteRangeRequest::default() };
    let deleted = node.write(WriteRequest::DeleteRange(delete)).await.expect("a write").revision;
    let mut all_rows: BTreeMap<Position, Row> = BTreeMap::new();
    all_rows.extend(rows(&node.components).await.into_iter().map(|row| (row.position, row)));
    // This compaction deletes the put of `a`, and the next one deletes its tombstone.
    compact(deleted).await.expect("compacted");
    node.compact_wait(deleted).await.expect("deleted");
    let next = node.write(WriteRequest::Put(put("m", "old"))).await.expect("a write").revision;
    let rows_stay = node.components.local.deletions.lock().await;
    compact(next).await.expect("compacted");
    eventually("the compaction", || node.components.state.store.read().key_count() <= 2).await;
    node.write(WriteRequest::Put(put("z", "newer"))).await.expect("a write");
    all_rows.extend(rows(&node.components).await.into_iter().map(|row| (row.position, row)));
    let built = snapshot_of(&node.components, all_rows.into_values().collect()).await;
    install_built(&node.components, built).await;
    drop(rows_stay);
    // Wait until the row deleter has had the lock.
    drop(node.components.local.deletions.lock().await);
    apply_installed(&node).await;
    let found = node.range(&all()).await.expect("read");
    assert_eq!(values(&found), [(&b"m"[..], &b"old"[..]), (&b"z"[..], &b"new"[..])]);
    node.finish().await;
}

#[tokio::test]
async fn pages_of_a_range_never_mix_states_across_a_snapshot() {
    let (node, _directory) = started(0).await;
    let mut begun = node.range_pages(all(), 1).await.expect("begins");
    let slice = begun.next(1).await.expect("read").expect("a slice");
    assert_eq!(values(&slice), [(&b"a"[..], &b"old"[..])]);
    let mut untold = node.range_pages(all(), 10).await.expect("begins");
    let mut of_before =
        node.range_pages(RangeRequest { revision: node.revision().0, ..all() }, 1).await.expect("begins");
    install(&node).await;
    {
        let mut next = pin!(begun.next(1));
        let mut first = pin!(untold.next(10));
        assert!(poll!(&mut next).is_pending() && poll!(&mut first).is_pending());
        apply_installed(&node).await;
        assert!(matches!(next.await, Err(COMPACTED)), "an earlier page came from the old state");
        let whole = first.await.expect("read").expect("a slice");
        assert_eq!(values(&whole), [(&b"a"[..], &b"old"[..]), (&b"z"[..], &b"new"[..])]);
    }
    assert!(matches!(of_before.next(1).await, Err(COMPACTED)));
    node.finish().await;
}

/// Takes all that is left of `pool` in pieces of `bytes`, and the overflow slot if it is free.
fn exhaust(node: &Node, pool: Pool, bytes: usize) -> Vec<Reservation> {
    let take = || {
        let mut reservation = Reservation::default();
        node.response_budget().try_resize(pool, &mut reservation, bytes).then_some(reservation)
    };
    std::iter::from_fn(take).collect()
}

#[tokio::test]
async fn short_reads_succeed_while_lists_hold_the_shared_pool() {
    let (node, _directory) = started(3000).await;
    let _lists = exhaust(&node, Pool::Shared, SHORT_BYTES_MAX);
    for (limit, keys_only) in [(1, false), (10, false), (600, false), (3000, false), (3000, true)] {
        let request = RangeRequest { limit, keys_only, ..all() };
        assert_eq!(node.range(&request).await.expect("a range").kvs.len(), limit as usize);
        let range = RequestOp { request: Some(Request::RequestRange(request)) };
        node.read_txn(&TxnRequest { success: vec![range], ..TxnRequest::default() }).await.expect("a transaction");
    }
    let _short = exhaust(&node, Pool::Reserve, SHORT_BYTES_MAX);
    let small = RangeRequest { limit: 10, ..all() };
    assert_eq!(node.range(&small).await.expect("it needs no reservation").kvs.len(), 10);
    let mut pages = node.range_pages(small, 10).await.expect("begins");
    assert!(pages.next(10).await.expect("a page").is_some());
    node.finish().await;
}

#[tokio::test]
async fn a_long_list_waits_outside_the_reserve() {
    let (node, _directory) = started(3000).await;
    for n in 0..5 {
        let large = PutRequest { value: vec![0u8; 1 << 20].into(), ..put(&format!("n{n}"), "") };
        node.write(WriteRequest::Put(large)).await.expect("a write");
    }
    node.components.local.wait_durable(node.components.state.applied_index()).await.expect("durable");
    let lists = exhaust(&node, Pool::Shared, SHORT_BYTES_MAX);
    let whole_reserve = exhaust(&node, Pool::Reserve, SHORT_BYTES_MAX).len();
    let request = all();
    {
        let mut list = pin!(node.range(&request));
        tokio::select! {
            _ = &mut list => panic!("the list did not wait"),
            () = node.response_budget().contended() => {}
        }
        assert_eq!(exhaust(&node, Pool::Reserve, SHORT_BYTES_MAX).len(), whole_reserve);
        drop(lists);
        assert_eq!(list.await.expect("read").kvs.len(), 3007);
    }
    node.finish().await;
}

#[tokio::test]
async fn a_write_passes_a_comparison_that_waits_for_the_disk() {
    let (node, _directory) = started(0).await;
    let disk = std::sync::Arc::new(tokio::sync::RwLock::new(()));
    let hung = disk.write().await;
    let read = |_| {
        let disk = disk.clone();
        node.components.local.client_reads.run(move |_| {
            drop(disk.blocking_read());
            Ok(())
        })
    };
    let mut hung_reads = pin!(futures::future::join_all((0..RUNNING_MAX).map(read)));
    assert!(poll!(&mut hung_reads).is_pending());

    let compare = Compare {
        result: CompareResult::Equal as i32,
        target: CompareTarget::Value as i32,
        key: "a".into(),
        target_union: Some(TargetUnion::Value("old".into())),
        ..Compare::default()
    };
    let success = vec![RequestOp { request: Some(Request::RequestPut(put("a", "new"))) }];
    let txn = TxnRequest { compare: vec![compare], success, ..TxnRequest::default() };
    let mut txn = pin!(node.write(WriteRequest::Txn(txn)));
    assert!(poll!(&mut txn).is_pending());

    let passed = node.write(WriteRequest::Put(put("other", "new"))).await.expect("a write");
    assert!(poll!(&mut txn).is_pending());

    drop(hung);
    let (written, _) = tokio::join!(txn, hung_reads);
    assert_eq!(written.expect("a write").revision, passed.revision.next());
    node.finish().await;
}
