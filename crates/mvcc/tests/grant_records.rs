//! Grants as records of their own against grants inside users and roles, and superseded rows without a compaction.

use crate::common;
use netsy_mvcc::system_records::SystemRecords;

use common::{Harness, load, put};
use netsy_api::authpb::Permission;
use netsy_api::etcdserverpb::PutRequest;
use netsy_api::ids::{LeaseId, LogIndex, Position, UnixMillis};
use netsy_api::log::{Entry, Record};
use netsy_api::record;
use netsy_mvcc::auth::{AuthChange, AuthError, AuthState, Caller, auth_records};
use netsy_mvcc::{Store, StoreConfig, WriteRequest};
use proptest::prelude::*;
use prost::Message;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Returns the bytes that the change adds to the log.
fn commit(h: &mut Harness, change: &AuthChange) -> Result<usize, AuthError> {
    let done = h.store.evaluate_auth(h.term, UnixMillis(7), &Caller::Node, change)?;
    let Some(entry) = done.entry else { return Ok(0) };
    h.db.rows.extend(entry.rows(done.first_position).map(|row| (row.position, row)));
    h.settle();
    Ok(entry.payload_bytes())
}

fn reload(h: &Harness) -> Store {
    let mut store = Store::new(StoreConfig::default());
    for row in h.db.rows.values() {
        let netsy_api::log::Row { position, index, term, time, revision, sub, .. } = *row;
        let what = netsy_mvcc::RowMutation::Other(&row.mutation);
        match row.mutation.as_record() {
            Some(_) => store.load_row(netsy_mvcc::RowMeta { position, index, term, time, revision, sub, what }, None),
            None => load(&mut store, row, false),
        }
        .expect("load");
    }
    store.finish_load(h.end()).expect("finish");
    store
}

fn delete_superseded(h: &mut Harness, rows_max: usize) -> usize {
    let rows = h.store.take_superseded_rows(rows_max, LogIndex(u64::MAX));
    for row in &rows {
        assert!(h.db.rows.remove(row).is_some(), "row {row} was released twice");
    }
    rows.len()
}

/// Everything that a client can read.
fn observe(auth: &AuthState) -> String {
    let users: Vec<_> = auth.user_names().map(|name| (name, auth.user(name))).collect();
    let roles: Vec<_> =
        auth.role_names().map(|name| (name, auth.role(name).map(|role| Vec::from_iter(role.permissions())))).collect();
    format!("{} {users:?} {roles:?}", auth.revision())
}

fn grant(role: &str, perm_type: i32, key: &str, range_end: &str) -> AuthChange {
    let permission = Permission { perm_type, key: key.to_owned().into(), range_end: range_end.to_owned().into() };
    AuthChange::GrantPermission { role: role.into(), permission }
}

/// [`AuthChange`] has no `Debug`, which a strategy needs, so this picks the numbers for [`change`].
fn any_change() -> impl Strategy<Value = [usize; 5]> {
    [0..29_usize, 0..3, 0..3, 0..2, 0..3]
}

fn change([kind, first, second, key, end]: [usize; 5]) -> AuthChange {
    let [name, role] = [first, second].map(|at| ["a", "a/1", "b"][at].to_owned());
    let key = ["k", "l"][key];
    let end = ["", "m", "n"][end];
    match kind {
        0..3 => AuthChange::AddUser { name, password_hash: Some("hash".into()) },
        3 => AuthChange::DeleteUser { name },
        4..6 => AuthChange::SetPassword { name, password_hash: "other".into() },
        6..11 => AuthChange::GrantRole { user: name, role },
        11..13 => AuthChange::RevokeRole { user: name, role },
        13..16 => AuthChange::AddRole { name },
        16 => AuthChange::DeleteRole { name },
        17..25 => grant(&role, first as i32, key, end),
        _ => AuthChange::RevokePermission { role, key: key.into(), range_end: end.into() },
    }
}

/// Stores every user and role with its grants inline, as feature level 2 and an import do.
fn with_inline_grants(h: &Harness) -> Harness {
    let auth = h.store.auth();
    let settings = record::AuthSettings { revision: auth.revision(), ..Default::default() };
    let mut records = vec![("auth".to_owned(), settings.encode_to_vec())];
    for name in auth.user_names() {
        records.push((format!("user/{name}"), auth.user(name).expect("a user").encode_to_vec()));
    }
    for name in auth.role_names() {
        let permissions = auth.role(name).expect("a role").permissions().cloned().collect();
        records.push((format!("role/{name}"), record::Role { create_revision: 1, permissions }.encode_to_vec()));
    }

    let mut inline = Harness::default();
    let mutations = records.iter().map(|(name, value)| Record { name: name.as_bytes(), value }.into()).collect();
    let revision = inline.store.head_revision();
    let entry = Arc::new(Entry { index: LogIndex(1), term: inline.term, time: UnixMillis(7), revision, mutations });
    inline.db.rows.extend(entry.rows(Position(1)).map(|row| (row.position, row)));
    inline.store.apply(entry).expect("apply");
    inline.settle();
    inline
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn inline_grants_are_converted_to_the_same_state_however_many_rows_are_deleted(
        steps in prop::collection::vec((any_change(), prop::bool::weighted(0.2), 0..4_usize, any::<bool>()), 1..80),
    ) {
        let mut expected = Harness::default();
        let mut h = Harness::default();
        for (numbers, inlines, deleted, restarts) in steps {
            if inlines {
                h = with_inline_grants(&h);
            }
            let change = change(numbers);
            prop_assert_eq!(commit(&mut h, &change).map(drop), commit(&mut expected, &change).map(drop));
            prop_assert_eq!(observe(h.store.auth()), observe(expected.store.auth()));
            delete_superseded(&mut h, deleted);
            let reloaded = reload(&h);
            prop_assert_eq!(reloaded.auth(), h.store.auth());
            if restarts {
                h.store = reloaded;
            }
        }

        // What a restore writes.
        delete_superseded(&mut h, usize::MAX);
        let live = h.db.rows.values().filter_map(|row| row.mutation.as_record());
        let live: BTreeMap<_, _> = live.map(|record| (record.name.to_vec(), record.value.to_vec())).collect();
        let mut restored = SystemRecords::default();
        for record in auth_records(&live).expect("valid records") {
            restored.apply(record, Position(0)).expect("apply");
        }
        prop_assert_eq!(observe(&restored.auth), observe(expected.store.auth()));
    }
}

#[test]
fn a_grant_costs_the_same_however_many_precede_it() {
    let mut h = Harness::default();
    let mut change = |change| commit(&mut h, &change).expect("a valid change");
    change(AuthChange::AddUser { name: "user".into(), password_hash: None });
    change(AuthChange::AddRole { name: "app".into() });
    for number in 0..500 {
        let role = format!("role-{number}");
        change(AuthChange::AddRole { name: role.clone() });
        let bytes = [
            change(grant("app", 0, &format!("/tenants/{number}"), "")),
            change(AuthChange::GrantRole { user: "user".into(), role }),
            change(AuthChange::SetPassword { name: "user".into(), password_hash: "hash".into() }),
        ];
        assert!(bytes.iter().all(|bytes| *bytes < 100), "{bytes:?} after {number} grants");
    }
}

/// etcd can store a range twice in one role.
#[test]
fn the_conversion_of_an_imported_role_keeps_repeated_ranges() {
    let mut h = Harness::default();
    let permissions = [0, 1].map(|perm_type| Permission { perm_type, key: "a".into(), range_end: "b".into() });
    let value = record::Role { create_revision: 1, permissions: permissions.to_vec() }.encode_to_vec();
    let index = LogIndex(1);
    let revision = h.store.head_revision();
    let mutations = vec![Record { name: b"role/app", value: &value }.into()];
    h.store.apply(Arc::new(Entry { index, term: h.term, time: UnixMillis(7), revision, mutations })).expect("apply");
    commit(&mut h, &grant("app", 0, "c", "")).expect("a valid change");
    assert_eq!(
        Vec::from_iter(h.store.auth().role("app").expect("the role").permissions().take(2).cloned()),
        permissions
    );
}

#[test]
fn the_rows_of_revoked_leases_go_while_the_history_of_their_keys_stays() {
    let mut h = Harness::default();
    for key in ["a", "b", "c"] {
        h.grant(1, 60).expect("grant");
        h.write(WriteRequest::Put(PutRequest { lease: 1, ..put(key, "v") })).expect("put");
        if key != "c" {
            h.write(WriteRequest::LeaseRevoke { id: LeaseId(1) }).expect("revoke");
        }
    }
    assert!(h.store.has_superseded_rows(4) && !h.store.has_superseded_rows(5));
    while delete_superseded(&mut h, 1) > 0 {
        let mut store = reload(&h);
        let revoke = WriteRequest::LeaseRevoke { id: LeaseId(1) };
        let deleted = store.evaluate(h.term, UnixMillis(7), &revoke, &h.db).expect("revoke").events;
        assert_eq!(deleted.iter().map(|event| &event.kv.key[..]).collect::<Vec<_>>(), [b"c"]);
    }
    assert_eq!(h.db.rows.len(), 6, "three puts, two deletes and one grant");
    let last = h.store.last_index();
    assert!(reload(&h).has_records_at(last) && !reload(&h).has_records_at(LogIndex(last.0 - 1)));
}
