//! The system record `writer`, under rollbacks, restarts and compactions.

use crate::common::{Harness, config, delete, op_put, put, txn};
use netsy_api::ids::{LeaseId, LogIndex, Revision, UnixMillis};
use netsy_api::log::Row;
use netsy_api::writer::Writer;
use netsy_mvcc::{Store, WriteRequest};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Evaluates a request without making it visible. Returns whether it changed keys.
fn evaluate(h: &mut Harness, writer: &Writer, request: &WriteRequest) -> bool {
    let Ok(done) = h.store.evaluate_by(writer, h.term, UnixMillis(7), request, &h.db) else { return false };
    if let Some(entry) = done.entry {
        h.db.rows.extend(entry.rows(done.first_position).map(|row| (row.position, row)));
        h.entries.push(entry);
    }
    !done.events.is_empty()
}

fn recorded(row: &Row) -> Option<Writer> {
    row.mutation.as_record().map(|record| Writer::decode(record.value))
}

/// The writer that the rows give to each revision after `compacted`.
fn attributed(h: &Harness, compacted: Revision) -> BTreeMap<Revision, Writer> {
    let mut current = Writer::Unknown;
    let mut found = BTreeMap::new();
    for row in h.db.rows.values() {
        if let Some(writer) = recorded(row) {
            current = writer;
        } else if row.mutation.is_key_change() && row.revision > compacted {
            found.insert(row.revision, current.clone());
        }
    }
    found
}

fn user(name: &str) -> Writer {
    Writer::User(name.into())
}

#[test]
fn only_a_key_change_by_another_writer_is_recorded() {
    let mut h = Harness::default();
    let alice = user("alice");
    let bob = user("bob");
    let write = WriteRequest::Put(put("writer", "v"));
    let records = Arc::clone(h.store.records());
    assert!(evaluate(&mut h, &Writer::Unknown, &write));
    assert!(evaluate(&mut h, &alice, &write));
    assert!(!evaluate(&mut h, &bob, &WriteRequest::DeleteRange(delete("missing", ""))));
    let grant = WriteRequest::LeaseGrant { id: LeaseId(7), ttl_seconds: 60, candidates: vec![], now_ms: 0 };
    assert!(!evaluate(&mut h, &bob, &grant));
    assert!(!evaluate(&mut h, &bob, &WriteRequest::LeaseRevoke { id: LeaseId(7) }));
    assert!(evaluate(&mut h, &alice, &write));
    assert!(evaluate(&mut h, &bob, &WriteRequest::Txn(txn(vec![], vec![op_put("a", ""), op_put("b", "")], vec![]))));
    assert!(evaluate(&mut h, &Writer::Unknown, &write));
    h.settle();

    let sizes: Vec<usize> = h.entries.iter().map(|entry| entry.mutations.len()).collect();
    assert_eq!(sizes, [1, 2, 1, 1, 1, 3, 2]);
    assert_eq!(h.db.rows.values().filter_map(recorded).collect::<Vec<_>>(), [alice, bob, Writer::Unknown]);
    assert_eq!((h.store.head_revision(), h.store.key_count()), (Revision(6), 3));
    assert!(Arc::ptr_eq(&records, h.store.records()), "watches would check their permissions again");
}

#[test]
fn an_entry_that_fails_takes_its_writer_back() {
    let small = netsy_mvcc::StoreConfig { entry_bytes_max: 200, ..config(1 << 20) };
    let mut h = Harness { store: Store::new(small), ..Harness::default() };
    let write = WriteRequest::Put(put("k", "v"));
    let too_large = WriteRequest::Txn(txn(vec![], vec![op_put("a", ""), op_put("b", &"x".repeat(200))], vec![]));
    assert!(evaluate(&mut h, &user("alice"), &write));
    assert!(!evaluate(&mut h, &user("bob"), &too_large));
    assert!(evaluate(&mut h, &user("bob"), &write));
    assert_eq!(attributed(&h, Revision(0)).into_values().collect::<Vec<_>>(), [user("alice"), user("bob")]);
}

#[test]
fn every_retained_change_keeps_its_writer_and_compaction_frees_the_others() {
    let writers = [user("alice"), user("bob"), Writer::Expiry(LeaseId(7)), Writer::Unknown];
    for seed in 0..20_u64 {
        let mut state = seed;
        let mut random = |below: usize| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (state >> 33) as usize % below
        };
        let mut h = Harness::default();
        let mut replica = Store::new(config(1 << 20));
        let mut expected: BTreeMap<Revision, Writer> = BTreeMap::new();
        for _ in 0..300 {
            match random(12) {
                0 => {
                    let last = h.store.visible_index();
                    h.store.rollback(last).expect("not visible");
                    h.db.rows.retain(|_, row| row.index <= last);
                    h.entries.retain(|entry| entry.index <= last);
                    expected.retain(|revision, _| *revision <= h.store.head_revision());
                }
                1 => {
                    h.settle();
                    h.store = h.reload(true);
                }
                2 => {
                    h.settle();
                    let revision = h.store.head_revision().0 - random(4) as i64;
                    if revision > 0 && h.compact(revision).is_ok() {
                        h.compact_physically(1 + random(3));
                        let kept = h.db.rows.values().filter(|row| row.revision.0 <= revision).filter_map(recorded);
                        assert!(kept.count() <= 1, "seed {seed}");
                    }
                }
                3 => {
                    h.settle();
                    for position in h.store.take_superseded_rows(usize::MAX, LogIndex(u64::MAX)) {
                        let row = h.db.rows.remove(&position).expect("released once");
                        assert_eq!(recorded(&row), None, "a replica that lags needs it");
                    }
                }
                action => {
                    let writer = &writers[random(writers.len())];
                    let key = random(3).to_string();
                    let request = match action {
                        4 | 5 => WriteRequest::DeleteRange(delete(&key, "")),
                        _ => WriteRequest::Put(put(&key, "v")),
                    };
                    if evaluate(&mut h, writer, &request) {
                        expected.insert(h.store.head_revision(), writer.clone());
                    }
                }
            }
            let compacted = h.store.compact_revision();
            expected.retain(|revision, _| *revision > compacted);
            assert_eq!(attributed(&h, compacted), expected, "seed {seed}");
        }
        // A replica that takes over knows the last writer.
        for entry in &h.entries {
            replica.apply(entry.clone()).expect("apply");
        }
        let write = WriteRequest::Put(put("k", "v"));
        let writer = &writers[random(writers.len())];
        let [own, successors] = [&mut h.store, &mut replica]
            .map(|store| store.evaluate_by(writer, h.term, UnixMillis(7), &write, &h.db).expect("a put").entry);
        assert_eq!(own, successors, "seed {seed}");
    }
}
