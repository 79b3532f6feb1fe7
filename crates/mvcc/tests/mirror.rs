//! The entries of a cluster that follows etcd: on the Primary, on a replica, after a rollback and after a load.

use crate::common;

use common::*;
use netsy_api::ids::{LeaseId, Revision, UnixMillis};
use netsy_api::log::{Entry, Mutation};
use netsy_api::record::Migration;
use netsy_api::record::migration::State;
use netsy_mvcc::mirror::{Mirror, MirrorError, Step};
use netsy_mvcc::{Applied, Store};
use prost::Message;
use std::sync::Arc;

const LEASE: LeaseId = LeaseId(7);
const NOW_MS: u64 = 1_000_000;

fn step(h: &mut Harness, step: Step) -> Result<(), MirrorError> {
    let appended = &mut |entry: Arc<Entry>, applied: Applied| {
        h.db.rows.extend(entry.rows(applied.first_position).map(|row| (row.position, row)));
        h.entries.push(entry);
    };
    Mirror { store: &mut h.store, term: h.term, time: UnixMillis(7), now_ms: NOW_MS, appended }.step(step)
}

fn enter(h: &mut Harness, state: State) -> Result<(), MirrorError> {
    h.settle();
    let from = h.store.records().migration.clone();
    let to =
        Migration { final_revision: h.store.head_revision().0, ..from.clone().unwrap_or_default().entering(state) };
    step(h, Step::Transition { from, to }).map(|()| h.settle())
}

fn put_at(revision: i64, created: i64, version: i64) -> Step {
    let key = "key".into();
    let value = "value".into();
    let create_revision = Revision(created);
    Step::Revision(Revision(revision), vec![Mutation::Put { key, value, create_revision, version, lease: LEASE }])
}

fn delete_at(revision: i64, key: &'static str) -> Step {
    Step::Revision(Revision(revision), vec![Mutation::Delete { key: key.into() }])
}

fn following() -> Harness {
    let mut h = Harness::default();
    enter(&mut h, State::Copying).unwrap();
    step(&mut h, put_at(40, 12, 5)).unwrap();
    step(&mut h, delete_at(50, "compacted")).unwrap();
    enter(&mut h, State::Following).unwrap();
    h
}

/// The key's revisions and version, its lease's TTL, and the number of that lease's keys.
fn summary(store: &Store) -> [i64; 5] {
    let kv = store.get(b"key", store.visible_revision()).unwrap().unwrap();
    let ttl = store.lease(LEASE, NOW_MS).unwrap().granted_seconds;
    [kv.create_revision.0, kv.mod_revision.0, kv.version, ttl, store.lease_keys(LEASE).iter().count() as i64]
}

#[test]
fn a_second_copy_and_corrected_ttls_survive_replication_compaction_and_a_load() {
    let mut h = following();
    enter(&mut h, State::Copying).unwrap();
    let ttl = |seconds| Step::Grant([(LEASE, seconds)].into());
    for next in [
        delete_at(51, "key"),
        put_at(90, 60, 3),
        ttl(30),
        ttl(60),
        Step::Revoke([LEASE].into()),
        Step::Revision(Revision(99), vec![]),
    ] {
        step(&mut h, next).unwrap();
    }
    enter(&mut h, State::Done).unwrap();
    let mut replica = Store::new(config(1 << 20));
    h.entries.iter().for_each(|entry| drop(replica.apply(entry.clone()).unwrap()));
    replica.set_visible(replica.last_index());
    let before_compaction = h.reload(false);
    h.compact_physically(100);
    for store in [&h.store, &replica, &before_compaction, &h.reload(false)] {
        assert_eq!((summary(store), store.visible_revision()), ([60, 90, 3, 60, 1], Revision(99)));
    }
    assert_eq!([59_999, 60_000].map(|after| h.store.lease_expired(NOW_MS + after, 9).len()), [0, 1]);
}

#[test]
fn only_a_copy_may_skip_revisions_or_versions() {
    let mut h = following();
    let last = h.store.last_index();
    for wrong in [put_at(52, 12, 6), put_at(51, 12, 7), delete_at(51, "missing")] {
        assert!(step(&mut h, wrong).is_err());
    }
    step(&mut h, put_at(40, 12, 5)).unwrap();
    assert_eq!(h.store.last_index(), last, "a repeat");
    step(&mut h, delete_at(51, "key")).unwrap();
    assert!(step(&mut h, put_at(52, 12, 6)).is_err());
}

#[test]
fn a_rollback_restores_the_ttl() {
    let mut h = following();
    let before = summary(&h.store);
    let last = h.store.last_index();
    step(&mut h, Step::Grant([(LEASE, 30)].into())).unwrap();
    h.store.rollback(last).unwrap();
    assert_eq!(summary(&h.store), before);
}

#[test]
fn an_attempt_either_completes_or_is_abandoned() {
    let mut h = following();
    enter(&mut h, State::Fencing).unwrap();
    let fencing = h.store.records().migration.clone().unwrap();
    let end = |state, final_revision| Step::Transition {
        from: Some(fencing.clone()),
        to: Migration { final_revision, ..fencing.entering(state) },
    };
    assert!(step(&mut h, end(State::Done, 49)).is_err(), "a write has passed the fence");
    step(&mut h, end(State::Done, 50)).unwrap();
    assert!(step(&mut h, end(State::Following, 0)).is_err());
    assert!(step(&mut h, put_at(51, 12, 6)).is_err());
}

#[test]
fn a_cluster_with_a_key_or_a_lease_cannot_start_a_migration() {
    let mut with_key = Harness::default();
    let mut with_lease = Harness::default();
    with_key.put("key", "value");
    with_lease.grant(1, 60).unwrap();
    for mut h in [with_key, with_lease] {
        assert!(enter(&mut h, State::Copying).unwrap_err().to_string().contains("has been written to"));
    }
}

#[test]
fn the_record_of_feature_level_3_is_readable() {
    let stored = b"\x08\x03\x12\x0ahttp://a:1\x18\x05\x25\x07\0\0\0\x28\x02\x30\x01\x38\x63\x42\x01r";
    let record = Migration::decode(&stored[..]).unwrap();
    assert_eq!((record.state_name(), &*record.endpoints[0], &*record.reason), ("done", "http://a:1", "r"));
    assert_eq!((record.etcd_cluster_id, record.fence(), record.copies, record.final_revision), (5, 7 << 32 | 2, 1, 99));
}

#[test]
fn a_copy_caches_values_only_until_they_are_stored() {
    let mut h = Harness::default();
    enter(&mut h, State::Copying).unwrap();
    step(&mut h, put_at(2, 2, 1)).unwrap();
    assert!(h.store.value_cache_bytes() > 0);
    enter(&mut h, State::Following).unwrap();
    assert_eq!(h.store.value_cache_bytes(), 0);
    step(&mut h, put_at(3, 2, 2)).unwrap();
    h.settle();
    assert!(h.store.value_cache_bytes() > 0);
}
