//! Visibility, rollback, entry validation, lease timing, physical compaction and pathological requests.

use crate::common;

use common::*;
use netsy_api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use netsy_api::etcdserverpb::{PutRequest, RangeRequest};
use netsy_api::ids::{LeaseId, LogIndex, Position, Revision, Term, UnixMillis};
use netsy_api::log::{AlarmKind, Entry, Mutation};
use netsy_mvcc::*;
use std::sync::Arc;

fn key_list(keys: &[&str]) -> KeyList {
    keys.iter().map(|key| key.as_bytes()).collect()
}

fn grant(id: i64, ttl_seconds: i64, now_ms: u64) -> WriteRequest {
    WriteRequest::LeaseGrant { id: LeaseId(id), ttl_seconds, candidates: vec![], now_ms }
}

fn checkpoint(ids: &[i64], now_ms: u64) -> WriteRequest {
    WriteRequest::LeaseCheckpoint { ids: ids.iter().copied().map(LeaseId).collect(), now_ms }
}

#[test]
fn nothing_uncommitted_is_visible() {
    let mut h = Harness::default();
    h.put("a", "1");
    h.write(grant(1, 60, 0)).unwrap();
    let visible = h.store.visible_index();
    h.evaluate(&WriteRequest::Put(PutRequest { lease: 1, ..put("a", "2") })).unwrap();
    h.evaluate(&WriteRequest::LeaseRevoke { id: LeaseId(1) }).unwrap();
    h.evaluate(&grant(2, 60, 0)).unwrap();
    h.evaluate(&alarm(AlarmKind::NoSpace, true)).unwrap();
    h.evaluate(&WriteRequest::Compact { revision: Revision(3) }).unwrap();
    let out = h.range(&range("a", "")).unwrap();
    assert_eq!((out.header, &out.kvs[0].value[..]), (2, &b"1"[..]));
    assert_eq!(h.range(&RangeRequest { revision: 3, ..range("a", "") }).unwrap_err(), Error::FutureRevision);
    assert_eq!(h.store.leases(), [LeaseId(1)]);
    assert_eq!(h.store.lease(LeaseId(2), 0), None);
    assert!(h.store.alarms().is_empty() && h.store.head_alarms().len() == 1);
    assert_eq!(h.store.compact_revision(), Revision(-1));
    assert_eq!(h.store.lease_keys(LeaseId(1)).iter().count(), 0);
    h.store.set_visible(LogIndex(visible.0 + 1));
    assert_eq!(h.store.lease_keys(LeaseId(1)), key_list(&["a"]), "revoked, but that is not shown yet");
    h.settle();
    assert!(h.store.lease_keys(LeaseId(1)).is_empty());
    assert_eq!(h.store.leases(), [LeaseId(2)]);
    assert_eq!(h.store.compact_revision(), Revision(3));
}

#[test]
fn a_rollback_undoes_everything_except_visible_entries() {
    let mut h = Harness::default();
    h.write(grant(1, 60, 0)).unwrap();
    h.write(WriteRequest::Put(PutRequest { lease: 1, ..put("a", "1") })).unwrap();
    h.write(alarm(AlarmKind::NoSpace, true)).unwrap();
    let index = h.store.last_index();
    let position = h.store.next_position();
    h.evaluate(&alarm(AlarmKind::NoSpace, false)).unwrap();
    h.evaluate(&WriteRequest::Put(put("a", "2"))).unwrap();
    h.evaluate(&checkpoint(&[1], 30_000)).unwrap();
    h.evaluate(&WriteRequest::LeaseRevoke { id: LeaseId(1) }).unwrap();
    h.evaluate(&grant(1, 500, 0)).unwrap();
    h.evaluate(&WriteRequest::Compact { revision: Revision(3) }).unwrap();
    h.evaluate(&WriteRequest::DeleteRange(delete("a", ""))).unwrap();
    let refused = h.store.rollback(LogIndex(index.0 - 1));
    assert_eq!(refused, Err(ApplyError::RollbackBelowVisible { last: LogIndex(index.0 - 1), visible: index }));
    h.store.rollback(index).unwrap();
    assert_eq!((h.store.last_index(), h.store.next_position()), (index, position));
    assert_eq!(h.store.head_revision(), Revision(2));
    assert_eq!(h.store.head_alarms(), [(9, AlarmKind::NoSpace)]);
    assert_eq!(h.store.lease(LeaseId(1), 0), Some(LeaseInfo { remaining_seconds: 60, granted_seconds: 60 }));
    assert_eq!(h.store.lease_keys(LeaseId(1)), key_list(&["a"]));
    assert_eq!(h.store.lease_expired(60_000, 9), [LeaseId(1)], "its deadline is back, too");
    assert_eq!(h.compact(1).map(|done| done.revision), Ok(Revision(2)));
    // A new value at a reused position must not count as stored.
    h.write(alarm(AlarmKind::NoSpace, false)).unwrap();
    h.evaluate(&WriteRequest::Put(put("a", "3"))).unwrap();
    h.store.set_visible(h.store.last_index());
    assert_eq!(h.range(&range("a", "")).unwrap().kvs[0].value, b"3");
}

fn entry(index: u64, revision: i64, mutations: Vec<Mutation>) -> Arc<Entry> {
    Arc::new(Entry {
        index: LogIndex(index),
        term: Term(2),
        time: UnixMillis(1),
        revision: Revision(revision),
        mutations,
    })
}

fn put_mutation(key: &str, create: i64, version: i64, lease: i64) -> Mutation {
    Mutation::Put {
        key: key.to_string().into(),
        value: "v".into(),
        create_revision: Revision(create),
        version,
        lease: LeaseId(lease),
    }
}

#[test]
fn a_replica_rejects_inconsistent_entries_without_changing() {
    let mut store = Store::new(StoreConfig::default());
    store.apply(entry(1, 2, vec![put_mutation("a", 2, 1, 0)])).unwrap();
    store.apply(entry(2, 2, vec![Mutation::LeaseGrant { id: LeaseId(1), ttl_seconds: 5 }])).unwrap();
    store.apply(entry(3, 3, vec![put_mutation("b", 3, 1, 1)])).unwrap();
    let good = || put_mutation("c", 4, 1, 0);
    let delete = |key: &str| Mutation::Delete { key: key.to_string().into() };
    let wrong = [
        entry(3, 4, vec![good()]),
        entry(5, 4, vec![good()]),
        entry(4, 5, vec![good()]),
        entry(4, 3, vec![good()]),
        entry(4, 4, vec![]),
        entry(4, 4, vec![good(), put_mutation("a", 2, 3, 0)]),
        entry(4, 4, vec![good(), put_mutation("a", 4, 1, 0)]),
        entry(4, 4, vec![good(), put_mutation("d", 4, 1, 7)]),
        entry(4, 4, vec![good(), put_mutation("", 4, 1, 0)]),
        entry(4, 4, vec![good(), delete("x")]),
        entry(4, 3, vec![Mutation::LeaseGrant { id: LeaseId(1), ttl_seconds: 5 }]),
        entry(4, 3, vec![Mutation::LeaseRevoke { id: LeaseId(1) }]),
        entry(4, 4, vec![delete("b"), Mutation::LeaseRevoke { id: LeaseId(2) }]),
        entry(4, 3, vec![Mutation::LeaseCheckpoint { id: LeaseId(2), remaining_seconds: 1 }]),
        entry(4, 3, vec![Mutation::Compact { revision: Revision(4) }]),
        entry(4, 3, vec![Mutation::Alarm { member_id: 1, alarm: AlarmKind::NoSpace, active: false }]),
        Arc::new(Entry { term: Term(1), ..(*entry(4, 4, vec![good()])).clone() }),
    ];
    for entry in wrong {
        let before = format!("{store:?}").len();
        assert!(store.apply(entry.clone()).is_err(), "{entry:?}");
        assert_eq!((store.last_index(), store.next_position()), (LogIndex(3), Position(4)));
        assert_eq!((store.key_count(), store.lease_count()), (2, 1), "{entry:?}");
        assert!(format!("{store:?}").len() >= before / 2);
    }
    store.apply(entry(4, 4, vec![delete("b"), Mutation::LeaseRevoke { id: LeaseId(1) }])).unwrap();
    assert_eq!((store.head_revision(), store.last_term()), (Revision(4), Term(2)));
}

#[test]
fn compaction_returns_superseded_rows() {
    let mut h = Harness::default();
    h.write(grant(1, 600, 0)).unwrap();
    h.write(grant(2, 600, 0)).unwrap();
    h.write(checkpoint(&[1, 2, 3], 100_000)).unwrap();
    h.write(checkpoint(&[2], 200_000)).unwrap();
    h.write(WriteRequest::LeaseRevoke { id: LeaseId(1) }).unwrap();
    h.put("b", "");
    h.put("b", "");
    h.write(alarm(AlarmKind::NoSpace, true)).unwrap();
    h.write(alarm(AlarmKind::NoSpace, false)).unwrap();
    h.write(alarm(AlarmKind::NoSpace, true)).unwrap();
    h.compact(2).unwrap();
    h.compact(3).unwrap();
    h.compact_physically(1);
    let kinds: Vec<&str> =
        h.db.rows
            .values()
            .map(|row| match row.mutation {
                Mutation::Put { .. } => "put",
                Mutation::Delete { .. } => "delete",
                Mutation::LeaseGrant { .. } => "grant",
                Mutation::LeaseRevoke { .. } => "revoke",
                Mutation::LeaseCheckpoint { .. } => "checkpoint",
                Mutation::Compact { .. } => "compact",
                Mutation::Alarm { .. } => "alarm",
            })
            .collect();
    assert_eq!(kinds, ["grant", "checkpoint", "put", "alarm", "compact"]);
    let store = h.reload(true);
    assert_eq!(store.leases(), [LeaseId(2)]);
    assert_eq!(store.lease(LeaseId(2), 0), Some(LeaseInfo { remaining_seconds: 400, granted_seconds: 600 }));
    assert_eq!(store.alarms(), [(9, AlarmKind::NoSpace)]);
    assert_eq!((store.compact_revision(), store.visible_revision()), (Revision(3), Revision(3)));
}

/// After a crash, the same state loads however many of the compacted rows had been deleted.
#[test]
fn a_crash_while_deleting_compacted_rows_loads_the_same_state() {
    let mut h = Harness::default();
    h.write(grant(1, 600, 0)).unwrap();
    h.write(WriteRequest::Put(PutRequest { lease: 1, ..put("a", "1") })).unwrap();
    h.put("b", "1");
    h.write(checkpoint(&[1], 100_000)).unwrap();
    h.write(WriteRequest::LeaseRevoke { id: LeaseId(1) }).unwrap();
    h.put("b", "2");
    h.delete("b", "");
    h.put("c", "1");
    h.write(alarm(AlarmKind::NoSpace, true)).unwrap();
    h.write(alarm(AlarmKind::NoSpace, false)).unwrap();
    h.put("d", "1");
    let revision = h.store.visible_revision();
    h.compact(revision.0).unwrap();
    let mut removed = Vec::new();
    loop {
        let step = h.store.compact_index(2, netsy_api::ids::Revision(i64::MAX), netsy_api::ids::LogIndex(u64::MAX));
        removed.extend(step.removed);
        if step.done {
            break;
        }
    }
    assert!(removed.len() >= 10, "{removed:?}");
    for position in removed {
        h.db.rows.remove(&position).unwrap();
        let store = h.reload(false);
        assert_eq!(store.lease_count(), 0);
        assert!(store.alarms().is_empty());
        for key in ["a", "b"] {
            assert_eq!(store.get(key.as_bytes(), revision).unwrap(), None);
        }
        for key in ["c", "d"] {
            assert!(store.get(key.as_bytes(), revision).unwrap().is_some());
        }
    }
}

#[test]
fn the_revision_survives_when_every_key_is_gone() {
    let mut h = Harness::default();
    h.put("a", "");
    h.delete("a", "");
    h.put("b", "");
    h.delete("b", "");
    h.compact(5).unwrap();
    h.compact_physically(9);
    h.grant(1, 60).unwrap();
    let store = h.reload(true);
    assert_eq!((store.visible_revision(), store.compact_revision()), (Revision(5), Revision(5)));
    assert_eq!((store.last_index(), store.next_position()), (h.store.last_index(), h.store.next_position()));
    let mut wrong = h.end();
    wrong.revision = Revision(4);
    let mut store = Store::new(StoreConfig::default());
    for row in h.db.rows.values() {
        load(&mut store, row, true).unwrap();
    }
    assert!(store.finish_load(wrong).is_err());
}

#[test]
fn pins_hold_compaction_back() {
    let mut h = Harness::default();
    for value in ["1", "2", "3", "4"] {
        h.put("a", value);
    }
    let pin = h.store.pin(Revision(3)).unwrap();
    h.compact(5).unwrap();
    let step = h.compact_physically(10);
    assert!(step.waiting && !step.done);
    assert_eq!(h.store.compacted_physically(), Revision(3));
    assert_eq!(h.db.rows.values().filter(|row| row.mutation.is_key_change()).count(), 3);
    assert_eq!(h.store.pin(Revision(4)).unwrap_err(), Error::Compacted);
    drop(pin);
    assert!(h.compact_physically(10).done);
    assert_eq!(h.db.rows.values().filter(|row| row.mutation.is_key_change()).count(), 1);
}

/// Each step holds the lock, so it must be bounded.
#[test]
fn a_key_of_many_versions_is_compacted_in_several_steps() {
    let mut h = Harness::default();
    for _ in 0..12_000 {
        h.put("a", "value");
    }
    h.compact(10_001).unwrap();
    let mut removed = 0;
    let mut most = 0;
    loop {
        let step = h.store.compact_index(1_000, Revision(i64::MAX), LogIndex(u64::MAX));
        removed += step.removed.len();
        most = most.max(step.removed.len());
        for revision in [10_001, 10_002, 12_001] {
            let seen = h.range(&RangeRequest { revision, ..range("a", "") }).unwrap();
            assert_eq!(seen.kvs[0].modified, revision);
        }
        if step.done {
            break;
        }
    }
    // Versions 1 to 10,000 have revisions 2 to 10,001, and the last of them stays.
    assert_eq!(removed, 9_999);
    assert!(most < 5_000, "{most} in one step");
}

#[test]
fn a_new_primary_restores_remaining_ttls() {
    let mut h = Harness::default();
    h.write(grant(1, 1_000, 0)).unwrap();
    h.write(grant(2, 10, 0)).unwrap();
    assert!(h.store.lease_due_checkpoints(299_999, 9).is_empty());
    let due = h.store.lease_due_checkpoints(300_000, 9);
    assert_eq!(due, [LeaseId(1)], "leases that end soon are not recorded");
    h.write(WriteRequest::LeaseCheckpoint { ids: due, now_ms: 300_000 }).unwrap();
    let mut store = h.reload(true);
    assert_eq!(store.lease(LeaseId(1), 0), Some(LeaseInfo { remaining_seconds: 700, granted_seconds: 1_000 }));
    store.lease_extend_all(5_000);
    assert_eq!(store.leases(), [LeaseId(2), LeaseId(1)], "those that end first first");
    assert_eq!(store.lease_expired(14_999, 9), []);
    assert_eq!(store.lease_expired(15_000, 9), [LeaseId(2)]);
    assert_eq!(store.lease_expired(705_000, 1), [LeaseId(2)]);
    assert_eq!(store.lease_expired(705_000, 9), [LeaseId(1)]);
    let renewed = store.lease_renew(LeaseId(1), 6_000);
    assert_eq!(renewed, Renewal::Renewed { ttl_seconds: 1_000, reset_checkpoint: true });
    store.lease_forget_deadlines();
    assert!(store.lease_expired(u64::MAX, 9).is_empty());
}

#[test]
fn a_lease_that_commits_after_its_ttl_does_not_expire_immediately() {
    let mut h = Harness::default();
    assert_eq!(h.store.lease_expired(0, 9), []);
    h.evaluate(&grant(1, 5, 0)).unwrap();
    assert_eq!(h.store.lease_expired(5_000, 9), [], "nobody was told of it");
    h.settle();
    assert_eq!(h.store.lease_expired(10_000, 9), [], "its client was told a moment ago");
    assert_eq!(h.store.lease_expired(14_999, 9), []);
    assert_eq!(h.store.lease_expired(15_000, 9), [LeaseId(1)]);
    h.write(grant(2, 5, 15_000)).unwrap();
    // The client renews on receiving the grant's response, before the next expiry check.
    let renewed = h.store.lease_renew(LeaseId(2), 30_000);
    assert_eq!(renewed, Renewal::Renewed { ttl_seconds: 5, reset_checkpoint: false });
    assert_eq!(h.store.lease_expired(34_999, 9), [LeaseId(1)]);
    assert_eq!(h.store.lease_renew(LeaseId(2), 35_000), Renewal::Expiring);
}

#[test]
fn a_long_expiry_check_neither_shortens_nor_prolongs_new_leases() {
    let mut h = Harness::default();
    h.write(grant(1, 2, 0)).unwrap();
    assert_eq!(h.store.lease_expired(0, 1), []);
    assert_eq!(h.store.lease_expired(2_000, 1), [LeaseId(1)]);
    // These commit in the middle of that check, after their TTL.
    (2..=4).for_each(|id| _ = h.write(grant(id, 2, 2_100)).unwrap());
    assert_eq!(h.store.lease_expired(2_000, 1), []);
    assert_eq!(h.store.lease_expired(4_500, 1), [], "they get their TTL again, more of them than the batch size");
    assert_eq!(h.store.lease_expired(6_500, 9), [1, 2, 3, 4].map(LeaseId));
}

#[test]
fn a_lease_renewed_before_its_checkpoint_keeps_its_full_ttl() {
    let mut h = Harness::default();
    h.write(grant(1, 1_000, 0)).unwrap();
    let due = h.store.lease_due_checkpoints(300_000, 9);
    let renewed = h.store.lease_renew(LeaseId(1), 300_100);
    assert_eq!(renewed, Renewal::Renewed { ttl_seconds: 1_000, reset_checkpoint: false });
    h.write(WriteRequest::LeaseCheckpoint { ids: due, now_ms: 300_000 }).unwrap();
    let mut store = h.reload(true);
    store.lease_extend_all(0);
    assert_eq!(store.lease(LeaseId(1), 0), Some(LeaseInfo { remaining_seconds: 1_000, granted_seconds: 1_000 }));
}

#[test]
fn leases_follow_their_keys() {
    let mut h = Harness::default();
    h.grant(1, 60).unwrap();
    h.grant(2, 60).unwrap();
    let on = |key: &str, lease: i64| WriteRequest::Put(PutRequest { lease, ..put(key, "v") });
    h.write(on("a", 1)).unwrap();
    h.write(on("a", 2)).unwrap();
    h.write(on("b", 2)).unwrap();
    assert!(h.store.lease_keys(LeaseId(1)).is_empty());
    assert_eq!(h.store.lease_keys(LeaseId(2)), key_list(&["a", "b"]));
    let kept = PutRequest { ignore_lease: true, ..put("a", "w") };
    let done = h.write(WriteRequest::Put(kept)).unwrap();
    assert_eq!(done.events[0].kv.lease, LeaseId(2));
    let kept = PutRequest { ignore_value: true, ..put("a", "") };
    let done = h.write(WriteRequest::Put(kept)).unwrap();
    assert_eq!(done.events[0].kv.value, ValueRef::Here("w".into()));
    assert_eq!(h.store.lease_keys(LeaseId(2)), key_list(&["b"]), "a put without a lease detaches");
    h.delete("b", "");
    assert!(h.store.lease_keys(LeaseId(2)).is_empty() && h.store.leases().len() == 2);
}

#[test]
fn an_evicted_value_that_cannot_be_read_changes_nothing() {
    let mut h = Harness::new(0);
    h.put("a", "a value that does not stay in memory");
    h.put("b", "another");
    h.db.rows.clear();
    let is = compare("a", CompareTarget::Value, CompareResult::Equal, TargetUnion::Value("x".into()));
    let error = h.txn(txn(vec![is], vec![], vec![])).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    let ops = vec![op_put("c", ""), op_put("d", "")];
    let kept = PutRequest { ignore_value: true, ..put("a", "") };
    let ops = ops.into_iter().chain([op(netsy_api::etcdserverpb::request_op::Request::RequestPut(kept))]).collect();
    assert_eq!(h.txn(txn(vec![], ops, vec![])).unwrap_err().kind(), ErrorKind::Unavailable);
    assert_eq!((h.store.key_count(), h.store.head_revision()), (2, Revision(3)));
    h.put("c", "");
}

#[test]
fn pages_add_up_to_the_range() {
    let mut h = Harness::default();
    for n in 0..100 {
        h.put(&format!("k{n:02}"), "v");
    }
    let request = RangeRequest { limit: 42, ..range("k", "l") };
    let whole = h.range(&request).unwrap();
    let mut reader = RangeReader::new(&request, &h.store).unwrap();
    let mut pages = Vec::new();
    while !reader.step(&h.store, 10).unwrap() {
        let page = reader.take_page();
        assert!(page.len() <= 10);
        pages.extend(page);
    }
    let rest = reader.finish();
    pages.extend(rest.kvs);
    let pages: Vec<_> = pages.iter().map(|kv| h.kv(kv)).collect();
    assert_eq!((pages, rest.count, rest.more), (whole.kvs, 100, true));
}

/// A list reserves memory only after it has copied keys, so the size of a step bounds what it holds while it waits.
#[test]
fn a_step_copies_a_bounded_size_of_long_keys() {
    const STEP_BYTES: usize = 128 << 10;
    for key_bytes in [1_000, 60_000, 1 << 20] {
        let mut h = Harness::default();
        let keys = (4 << 20) / key_bytes;
        for n in 0..keys {
            h.put(&format!("k{n:04}{}", "x".repeat(key_bytes - 5)), "");
        }
        h.settle();

        let mut reader = RangeReader::new(&range("k", "l"), &h.store).unwrap();
        let mut listed = 0;
        let mut done = false;
        while !done {
            done = reader.step(&h.store, 512).unwrap();
            let page = reader.take_page();
            assert!(page.len() * key_bytes < STEP_BYTES + key_bytes, "{} keys of {key_bytes} bytes", page.len());
            listed += page.len();
        }
        assert_eq!((listed, reader.finish().count), (keys, keys as i64));
    }
}

/// A read-only transaction does not see changes made between its steps.
#[test]
fn a_read_only_transaction_reads_one_revision() {
    let mut h = Harness::default();
    for n in 0..20 {
        h.put(&format!("k{n:02}"), "old"); // revisions 2 to 21
    }
    let past = |revision| {
        let range = RangeRequest { revision, ..range("k", "l") };
        op(netsy_api::etcdserverpb::request_op::Request::RequestRange(range))
    };
    let request = txn(vec![], vec![op_range("k", "l"), past(11), op_range("k05", "")], vec![]);
    let (whole, at) = h.read_txn(&request, usize::MAX).unwrap();
    let mut reader = TxnReader::new(&request, &h.store, &h.db).unwrap();
    let mut steps = 0;
    while !reader.step(&h.store, 3).unwrap() {
        steps += 1;
        if steps == 2 {
            h.delete("k", "l");
            h.put("k05", "new");
            h.compact(23).unwrap();
        }
        // The reader's pin blocks compaction.
        assert!(steps < 2 || h.compact_physically(1000).waiting);
    }
    assert!(steps > 10, "{steps}");
    let (result, revision) = h.finish_txn(reader);
    assert_eq!((h.ops_out(&result), revision), (h.ops_out(&whole), at));
    assert!(h.compact_physically(1000).done);
}

/// Transactions nested as deeply and widely as a message allows still finish quickly.
#[test]
fn pathological_transactions_terminate() {
    let mut h = Harness::default();
    let mut deep = txn(vec![], vec![op_put("a", "")], vec![]);
    for _ in 0..127 {
        deep = txn(vec![], vec![op(netsy_api::etcdserverpb::request_op::Request::RequestTxn(deep))], vec![]);
    }
    assert!(h.txn(deep.clone()).is_ok());
    let deeper = txn(vec![], vec![op(netsy_api::etcdserverpb::request_op::Request::RequestTxn(deep))], vec![]);
    assert_eq!(h.txn(deeper).unwrap_err(), Error::TooManyOps);

    let leaf = |n: usize| op_txn(vec![], (0..42).map(|m| op_put(&format!("{n}/{m}"), "")).collect(), vec![]);
    let middle = |n: usize| op_txn(vec![], (0..42).map(|m| leaf(n * 42 + m)).collect(), vec![]);
    let wide = txn(vec![], (0..42).map(middle).collect(), vec![]);
    let result = h.txn(wide).unwrap();
    assert_eq!(result.responses.len(), 42);
    assert_eq!(h.range(&range("\0", "\0")).unwrap().count, 42 * 42 * 42 + 1);

    let everything = || {
        let mut all = compare("\0", CompareTarget::Version, CompareResult::Greater, TargetUnion::Version(0));
        all.range_end = "\0".into();
        all
    };
    let scan = txn((0..100).map(|_| everything()).collect(), vec![], vec![]);
    assert!(h.txn(scan.clone()).unwrap().succeeded);
    h.store = {
        let mut tight = Store::new(StoreConfig { txn_scan_keys_max: 10_000, ..StoreConfig::default() });
        for entry in &h.entries {
            tight.apply(entry.clone()).unwrap();
        }
        tight
    };
    h.settle();
    assert_eq!(h.txn(scan.clone()).unwrap_err(), Error::TooManyOps);
    assert_eq!(h.read_txn(&scan, 512).unwrap_err(), Error::TooManyOps);
    let ranges = txn(vec![], vec![op_range("\0", "\0")], vec![]);
    assert_eq!(h.read_txn(&ranges, 512).unwrap_err(), Error::TooManyOps);
    let everything_goes = txn(vec![], vec![op_delete("\0", "\0")], vec![]);
    assert!(h.txn(everything_goes.clone()).is_ok());
    assert_eq!(h.range(&range("\0", "\0")).unwrap().count, 0);
    // Each further delete of the range would scan all its tombstones again.
    assert_eq!(h.txn(everything_goes).unwrap_err(), Error::TooManyOps);
    assert!(h.write(WriteRequest::DeleteRange(delete("\0", "\0"))).is_ok());
}

/// Values are read while the lock is held, so their number must be bounded.
#[test]
fn a_transaction_reads_few_values_from_the_database() {
    let request = |key: &str, end: &str| {
        let mut is = compare(key, CompareTarget::Value, CompareResult::Greater, TargetUnion::Value("".into()));
        is.range_end = end.to_string().into();
        txn(vec![is], vec![], vec![])
    };
    let sorted = |end: &str| {
        let by_value = RangeRequest { sort_order: 1, sort_target: 4, ..range("k", end) };
        txn(
            vec![],
            vec![op(netsy_api::etcdserverpb::request_op::Request::RequestRange(by_value)), op_put("x", "")],
            vec![],
        )
    };
    for (cache, refused) in [(0, true), (1 << 20, false)] {
        let store = Store::new(StoreConfig { txn_scan_keys_max: 5_000, ..config(cache) });
        let mut h = Harness { store, ..Harness::default() };
        for n in 0..100 {
            h.put(&format!("k{n:02}"), "a value");
        }
        assert!(h.txn(request("k", "k4")).unwrap().succeeded);
        assert!(h.txn(sorted("k4")).is_ok());
        for all in [request("k", "l"), sorted("l")] {
            assert_eq!(h.txn(all).err(), refused.then_some(Error::TooManyOps));
        }
        assert_eq!(h.read_txn(&request("k", "l"), 512).err(), refused.then_some(Error::TooManyOps));
    }
}

#[test]
fn a_request_whose_entry_would_be_too_long_to_store_is_refused() {
    let store = Store::new(StoreConfig { entry_bytes_max: 2_000, ..StoreConfig::default() });
    let mut h = Harness { store, ..Harness::default() };
    for n in 0..20 {
        h.put(&format!("{n:0100}"), "");
    }
    let revision = h.store.head_revision();
    assert_eq!(h.write(WriteRequest::DeleteRange(delete("\0", "\0"))).unwrap_err(), Error::RequestTooLarge);
    let halves = || [(0, 10), (10, 20)].map(|(from, to)| op_delete(&format!("{from:0100}"), &format!("{to:0100}")));
    assert_eq!(h.txn(txn(vec![], halves().into(), vec![])).unwrap_err(), Error::RequestTooLarge);
    assert_eq!(h.write(WriteRequest::Put(put("k", &"v".repeat(2_000)))).unwrap_err(), Error::RequestTooLarge);
    assert_eq!((h.range(&range("\0", "\0")).unwrap().count, h.store.head_revision()), (20, revision));
    // Two requests succeed, and a replica applies their entries regardless of its own limit.
    for half in halves() {
        h.txn(txn(vec![], vec![half], vec![])).unwrap();
    }
    let mut other = Store::new(StoreConfig { entry_bytes_max: 0, ..StoreConfig::default() });
    for entry in &h.entries {
        other.apply(entry.clone()).unwrap();
    }
    assert_eq!((h.range(&range("\0", "\0")).unwrap().count, other.head_revision()), (0, h.store.head_revision()));
}

#[test]
fn a_lease_with_too_many_keys_for_one_entry_expires_in_several() {
    let store = Store::new(StoreConfig { entry_bytes_max: 2_000, ..StoreConfig::default() });
    let mut h = Harness { store, ..Harness::default() };
    h.grant(1, 5).unwrap();
    for n in 0..20 {
        h.write(WriteRequest::Put(PutRequest { lease: 1, ..put(&format!("{n:0100}"), "") })).unwrap();
    }
    let expire = || WriteRequest::LeaseExpire { id: LeaseId(1), now_ms: 5_000 };
    let some = h.write(expire()).unwrap();
    assert_eq!((some.outcome, some.events.len()), (Outcome::LeaseExpire { revoked: false }, 17));
    assert_eq!((h.store.leases(), h.store.lease_keys(LeaseId(1)).iter().count()), (vec![LeaseId(1)], 3));
    let rest = h.write(expire()).unwrap();
    assert_eq!((rest.outcome, rest.events.len()), (Outcome::LeaseExpire { revoked: true }, 3));
    assert_eq!((h.store.leases(), h.range(&range("\0", "\0")).unwrap().count), (vec![], 0));
}

#[test]
fn read_only_transactions_are_recognized() {
    let mut local = range("a", "");
    local.serializable = true;
    let local = || op(netsy_api::etcdserverpb::request_op::Request::RequestRange(local.clone()));
    let cases = [
        (txn(vec![], vec![], vec![]), true, true),
        (txn(vec![], vec![op_range("a", "")], vec![local()]), true, false),
        (txn(vec![], vec![local()], vec![local()]), true, true),
        (txn(vec![], vec![], vec![op_put("a", "")]), false, false),
        (txn(vec![], vec![op_txn(vec![], vec![], vec![])], vec![]), false, false),
    ];
    for (request, reads, serializable) in cases {
        assert_eq!((is_read_only(&request), all_serializable(&request)), (reads, serializable), "{request:?}");
    }
}

#[test]
fn long_keys_count_towards_the_scan_limit() {
    let store = Store::new(StoreConfig { txn_scan_keys_max: 1_000, ..StoreConfig::default() });
    let mut h = Harness { store, ..Harness::default() };
    h.put(&"k".repeat(25_600), "");
    h.settle();
    for (ranges, expected) in [(10, None), (11, Some(Error::TooManyOps))] {
        let request = txn(vec![], vec![op_range("k", "l"); ranges], vec![]);
        assert_eq!(h.read_txn(&request, 512).err(), expected);
        assert_eq!(h.txn(request).err(), expected);
    }
}

#[test]
fn the_estimate_of_a_result_matches_its_size_at_any_step_length() {
    use netsy_api::etcdserverpb::request_op::Request;
    for step in [1, 7, 100, 1_000] {
        let mut h = Harness::default();
        for n in 0..100 {
            h.put(&format!("k{n:02}"), "value");
        }
        let limited = op(Request::RequestRange(RangeRequest { limit: 7, ..range("k", "l") }));
        let historic = op(Request::RequestRange(RangeRequest { revision: 11, ..range("k", "l") }));
        let nested = op(Request::RequestTxn(txn(vec![], vec![limited, historic], vec![])));
        let mut removal = delete("k5", "l");
        removal.prev_kv = true;
        let request = txn(vec![], vec![op_range("k", "l"), nested, op(Request::RequestDeleteRange(removal))], vec![]);
        let mut estimate = netsy_mvcc::ResultEstimate::new(&WriteRequest::Txn(request.clone()), 128).unwrap();
        while !estimate.step(&h.store, step) {}
        assert_eq!(estimate.bytes(), (100 + 7 + 10 + 50) * (size_of::<netsy_mvcc::KvRef>() + 3));
        assert_eq!(h.txn(request).unwrap().sum_over_keys(netsy_mvcc::KvRef::own_bytes), estimate.bytes());
    }
}

/// A store with 100 keys of 200 bytes, whose range takes about 30 kB.
fn with_long_keys(txn_scan_keys_max: usize) -> Harness {
    let store = Store::new(StoreConfig { txn_scan_keys_max, ..StoreConfig::default() });
    let mut h = Harness { store, ..Harness::default() };
    for n in 0..100 {
        h.put(&format!("k{n:0199}"), "value");
    }
    h.settle();
    h
}

#[test]
fn a_transaction_over_its_scan_limit_is_refused_before_its_result_is_built() {
    let h = with_long_keys(10_000);
    let mut reader = TxnReader::new(&txn(vec![], vec![op_range("k", "l"); 128], vec![]), &h.store, &h.db).unwrap();
    let error = loop {
        match reader.step(&h.store, 7) {
            Ok(done) => assert!(!done && reader.own_bytes() <= 80_000, "{} bytes", reader.own_bytes()),
            Err(error) => break error,
        }
    };
    assert_eq!(error, Error::TooManyOps);
}

#[test]
fn a_transaction_that_is_measured_first_has_the_same_result_and_effects() {
    for ranges in [1, 2, 3, 10] {
        let mut measured = with_long_keys(5_000);
        let mut direct = with_long_keys(1_000_000);
        let reads = vec![op_range("k", "l"); ranges];
        let read = txn(vec![], reads.clone(), vec![]);
        for step in [1, 7, 512] {
            assert_eq!(measured.read_txn(&read, step).unwrap(), direct.read_txn(&read, step).unwrap());
        }
        let ops = [vec![op_put("kz", "new")], reads.clone(), vec![op_delete("k0", "k1")], reads].concat();
        let write = txn(vec![], ops, vec![]);
        assert_eq!(measured.txn(write.clone()).unwrap(), direct.txn(write).unwrap());
        assert_eq!(measured.store.head_revision(), direct.store.head_revision());
        assert_eq!(measured.range(&range("k", "l")).unwrap().count, 1);
    }
}

#[test]
fn a_transaction_within_its_scan_limit_is_refused_before_it_outgrows_the_response_pool() {
    let mut h = Harness::default();
    for n in 0..100 {
        h.put(&format!("k{n:02}{}", "x".repeat(25_000)), "");
    }
    h.settle();
    // 2.5 MB each, and an eighth of the scan limit together.
    let reads = vec![op_range("k", "l"); 128];
    let mut reader = TxnReader::new(&txn(vec![], reads.clone(), vec![]), &h.store, &h.db).unwrap();
    let error = loop {
        match reader.step(&h.store, 512) {
            Ok(done) => assert!(!done && reader.own_bytes() <= 80_000_000, "{} bytes", reader.own_bytes()),
            Err(error) => break error,
        }
    };
    assert_eq!(error, Error::TooManyOps);
    drop(reader);
    let revision = h.store.head_revision();
    let write = txn(vec![], [vec![op_put("a", "")], reads[1..].to_vec()].concat(), vec![]);
    assert_eq!(h.txn(write).err(), Some(Error::TooManyOps));
    assert_eq!(h.store.head_revision(), revision);
    assert!(h.read_txn(&txn(vec![], reads[..3].to_vec(), vec![]), 512).is_ok());
}

#[test]
fn a_large_transaction_states_its_size_before_it_builds_its_result() {
    let h = with_long_keys(5_000);
    let mut reader = TxnReader::new(&txn(vec![], vec![op_range("k", "l"); 10], vec![]), &h.store, &h.db).unwrap();
    while reader.needed_bytes() == reader.own_bytes() {
        assert!(!reader.step(&h.store, 7).unwrap() && reader.own_bytes() <= 40_000);
    }
    let needed = reader.needed_bytes();
    while !reader.step(&h.store, 7).unwrap() {}
    assert_eq!((reader.own_bytes(), reader.needed_bytes()), (needed, needed));
}

#[test]
fn a_larger_response_pool_admits_a_larger_transaction() {
    let store = Store::new(StoreConfig { value_cache_bytes_max: 1 << 30, ..StoreConfig::default() });
    let mut h = Harness { store, ..Harness::default() };
    for n in 0..100 {
        h.put(&format!("k{n:02}{}", "x".repeat(25_000)), "");
    }
    h.settle();
    let mut reader = TxnReader::new(&txn(vec![], vec![op_range("k", "l"); 128], vec![]), &h.store, &h.db).unwrap();
    while reader.needed_bytes() < 300_000_000 {
        assert!(!reader.step(&h.store, 512).unwrap());
    }
}

#[test]
fn the_estimate_covers_the_keys_that_a_sort_or_a_filter_collects() {
    use netsy_api::etcdserverpb::range_request::SortOrder;
    use netsy_api::etcdserverpb::request_op::Request;
    let h = with_long_keys(5_000);
    let first = RangeRequest { limit: 1, ..range("k", "l") };
    for (request, keys) in [
        (RangeRequest { sort_order: SortOrder::Descend as i32, ..first.clone() }, 100),
        (RangeRequest { min_mod_revision: 1, ..first.clone() }, 100),
        (first, 1),
    ] {
        let write = txn(vec![], vec![op_put("a", ""), op(Request::RequestRange(request))], vec![]);
        let mut estimate = ResultEstimate::new(&WriteRequest::Txn(write), 128).unwrap();
        while !estimate.step(&h.store, 512) {}
        assert_eq!(estimate.bytes(), keys * (size_of::<KvRef>() + 200));
    }
}

/// Members of different releases must agree during an upgrade. The value follows from the layout in `hash_kv.rs`.
#[test]
fn the_hash_of_a_history_never_changes() {
    let mut harness = Harness::default();
    for (key, value) in [("a", "1"), ("b", "2"), ("a", "3")] {
        harness.put(key, value);
    }
    harness.compact(4).unwrap();
    harness.grant(7, 60).unwrap();
    harness.write(WriteRequest::Put(PutRequest { lease: 7, ..put("c", "4") })).unwrap();
    harness.delete("a", "c");
    assert_eq!(harness.hash(&harness.store), 0xa8ba_bb86);
}
