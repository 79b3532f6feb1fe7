//! Plans: entries in which each key change has a revision of its own.

use crate::common::{Harness, alarm, config};
use netsy_api::authpb::{Permission, permission};
use netsy_api::ids::{LogIndex, Revision, UnixMillis};
use netsy_api::log::{AlarmKind, Entry};
use netsy_api::plan::plan_conflict::Reason;
use netsy_api::plan::{PlannedWrite, WritePlanRequest};
use netsy_api::writer::Writer;
use netsy_mvcc::auth::{AuthChange, AuthError, Caller};
use netsy_mvcc::plan::Plan;
use netsy_mvcc::{Error, PrefixQuota, Store};
use std::sync::Arc;

fn create(key: &'static str) -> PlannedWrite {
    PlannedWrite { key: key.into(), value: "new".into(), ..PlannedWrite::default() }
}

/// Returns the conflicts, without making the entry visible.
fn evaluate(h: &mut Harness, writes: &[PlannedWrite], skip_conflicts: bool) -> Result<Vec<(u32, Reason)>, Error> {
    let plan = Plan { request: WritePlanRequest { writes: writes.to_vec(), skip_conflicts }, put_bytes_max: 100 };
    let (done, conflicts) = h.store.evaluate_plan(&Writer::Embedded, h.term, UnixMillis(7), &plan)?;
    if let Some(entry) = done.entry {
        h.db.rows.extend(entry.rows(done.first_position).map(|row| (row.position, row)));
        h.entries.push(entry);
    }
    Ok(conflicts.iter().map(|conflict| (conflict.index, conflict.reason())).collect())
}

/// The mod revisions of the keys a to d at a revision; 0 for an absent key.
fn revisions(store: &Store, at: i64) -> [i64; 4] {
    [b"a", b"b", b"c", b"d"].map(|key| store.get(key, Revision(at)).unwrap().map_or(0, |kv| kv.mod_revision.0))
}

/// Revisions 4 to 7 update a, delete b, and create c and d.
fn with_plan() -> Harness {
    let mut h = Harness::default();
    let a = h.put("a", "old");
    let b = h.put("b", "old");
    let delete = PlannedWrite { key: "b".into(), mod_revision: b.0, delete: true, ..PlannedWrite::default() };
    let writes = [PlannedWrite { mod_revision: a.0, ..create("a") }, delete, create("c"), create("d")];
    assert_eq!(evaluate(&mut h, &writes, false), Ok(vec![]));
    h
}

#[test]
fn a_plan_appears_at_once_and_each_key_has_its_own_revision() {
    let mut h = with_plan();
    assert_eq!((h.store.visible_revision(), h.store.last_index()), (Revision(3), LogIndex(3)));
    h.settle();
    let mut replica = Store::new(config(1 << 20));
    let applied: Vec<_> = h.entries.iter().map(|entry| replica.apply(entry.clone()).unwrap()).collect();
    replica.set_visible(LogIndex(3));
    let events = applied[2].events.iter().map(|event| (event.kv.mod_revision.0, event.prev.is_some()));
    assert_eq!(events.collect::<Vec<_>>(), [(4, true), (5, true), (6, false), (7, false)]);
    for store in [&h.store, &replica, &h.reload(true)] {
        assert_eq!(store.visible_revision(), Revision(7));
        assert_eq!([3, 5, 7].map(|at| revisions(store, at)), [[2, 3, 0, 0], [4, 0, 0, 0], [4, 0, 6, 7]]);
    }
}

#[test]
fn a_plan_rolls_back_whole_and_is_refused_with_a_wrong_revision() {
    let mut h = with_plan();
    h.store.rollback(LogIndex(2)).unwrap();
    assert_eq!((h.store.head_revision(), h.store.live_key_count()), (Revision(3), 2));
    for wrong in [4, 6, 8] {
        assert!(h.store.apply(Arc::new(Entry { revision: Revision(wrong), ..(*h.entries[2]).clone() })).is_err());
    }
    h.store.apply(h.entries[2].clone()).unwrap();
    h.settle();
    assert_eq!(revisions(&h.store, 7), [4, 0, 6, 7]);
}

#[test]
fn a_compaction_may_end_inside_a_plan() {
    for compacted in 4..=7 {
        let mut h = with_plan();
        h.settle();
        let expected: Vec<_> = (compacted..=7).map(|at| revisions(&h.store, at)).collect();
        h.compact(compacted).unwrap();
        h.compact_physically(100);
        for store in [&h.store, &h.reload(false)] {
            assert_eq!((compacted..=7).map(|at| revisions(store, at)).collect::<Vec<_>>(), expected);
            assert_eq!(store.get(b"a", Revision(compacted - 1)), Err(Error::Compacted));
        }
    }
}

#[test]
fn one_conflict_stops_the_plan_unless_it_is_skipped() {
    let mut h = Harness::default();
    h.put("b", "taken");
    let large = PlannedWrite { value: vec![0; 100].into(), ..create("d") };
    let writes = [create("a"), create("b"), PlannedWrite { lease: 7, ..create("c") }, large];
    let conflicts = vec![(1, Reason::Changed), (2, Reason::LeaseNotFound), (3, Reason::TooLarge)];
    assert_eq!(evaluate(&mut h, &writes, false).as_ref(), Ok(&conflicts));
    assert_eq!((evaluate(&mut h, &[], false), h.store.last_index()), (Ok(vec![]), LogIndex(1)));
    assert_eq!(evaluate(&mut h, &writes, true), Ok(conflicts));
    h.settle();
    assert_eq!(revisions(&h.store, 3), [3, 2, 0, 0]);
}

#[test]
fn quotas_and_alarms_refuse_the_whole_plan() {
    let quota = PrefixQuota { pattern: "q/".to_owned(), bytes_max: 100 };
    let mut h = Harness { store: Store::new(config(1 << 20)).with_prefix_quotas(&[quota]), ..Harness::default() };
    let writes = [create("a"), create("q/1"), create("q/2")];
    assert_eq!(evaluate(&mut h, &writes, true), Err(Error::NoSpace));
    assert_eq!((h.store.head_revision(), h.store.key_count()), (Revision(1), 0));
    assert_eq!(evaluate(&mut h, &writes[..2], false), Ok(vec![]));
    h.write(alarm(AlarmKind::NoSpace, true)).unwrap();
    assert_eq!(evaluate(&mut h, &[create("b")], false), Err(Error::NoSpace));
}

#[test]
fn the_caller_must_be_allowed_to_read_and_write_every_key() {
    let mut h = Harness::default();
    let grant = |key: &'static str, kind: permission::Type| AuthChange::GrantPermission {
        role: "app".into(),
        permission: Permission { perm_type: kind.into(), key: key.into(), ..Permission::default() },
    };
    for change in [
        AuthChange::AddUser { name: "root".into(), password_hash: None },
        AuthChange::GrantRole { user: "root".into(), role: "root".into() },
        AuthChange::AddUser { name: "app".into(), password_hash: None },
        AuthChange::AddRole { name: "app".into() },
        AuthChange::GrantRole { user: "app".into(), role: "app".into() },
        grant("a", permission::Type::Readwrite),
        grant("b", permission::Type::Read),
        grant("c", permission::Type::Write),
        AuthChange::Enable,
    ] {
        h.store.evaluate_auth(h.term, UnixMillis(7), &Caller::Node, &change).unwrap();
    }
    let app = Caller::Certified("app".into());
    assert_eq!(h.store.authorize_plan(&app, &[create("a")]), Ok(()));
    assert_eq!(h.store.authorize_plan(&Caller::Anonymous, &[]), Err(AuthError::UserEmpty));
    for other in ["b", "c", "d"] {
        assert_eq!(h.store.authorize_plan(&app, &[create("a"), create(other)]), Err(AuthError::PermissionDenied));
    }
}
