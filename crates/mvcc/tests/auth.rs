//! Range permissions against a naive model, and the life of system records in the store.

use crate::common;

use common::{Harness, load, put, range};
use netsy_api::authpb::Permission;
use netsy_api::authpb::permission::Type;
use netsy_api::ids::UnixMillis;
use netsy_api::log::{Entry, Record, Row};
use netsy_fuzz::Verdict;
use netsy_mvcc::auth::{AuthChange, AuthError, AuthState, Caller};
use netsy_mvcc::{Evaluated, Store, StoreConfig, WriteRequest};
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Every range starts at one of these and ends at one, directly after one, or nowhere.
const KEYS: [&str; 7] = ["\0", "a", "a\0", "a\0\0", "ab", "b", "c"];
const ROLES: [&str; 3] = ["r0", "r1", "r2"];

/// Evaluates a change without making it visible.
fn evaluate(h: &mut Harness, change: &AuthChange) -> Result<Evaluated, AuthError> {
    let done = h.store.evaluate_auth(h.term, UnixMillis(7), &Caller::Node, change)?;
    if let Some(entry) = &done.entry {
        h.db.rows.extend(entry.rows(done.first_position).map(|row| (row.position, row)));
        h.entries.push(entry.clone());
    }
    Ok(done)
}

fn commit(h: &mut Harness, changes: impl IntoIterator<Item = AuthChange>) {
    for change in changes {
        evaluate(h, &change).expect("a valid change");
    }
    h.settle();
}

fn add_user(name: &str) -> AuthChange {
    AuthChange::AddUser { name: name.into(), password_hash: Some("hash".into()) }
}

fn grant_role(user: &str, role: &str) -> AuthChange {
    AuthChange::GrantRole { user: user.into(), role: role.into() }
}

fn revoke_role(user: &str, role: &str) -> AuthChange {
    AuthChange::RevokeRole { user: user.into(), role: role.into() }
}

fn grant(role: &str, kind: Type, key: &'static str, end: &'static str) -> AuthChange {
    let permission = Permission { perm_type: kind as i32, key: key.into(), range_end: end.into() };
    AuthChange::GrantPermission { role: role.into(), permission }
}

fn revoke(role: &str, key: &'static str, end: &'static str) -> AuthChange {
    AuthChange::RevokePermission { role: role.into(), key: key.into(), range_end: end.into() }
}

fn alice() -> Caller {
    Caller::Certified("alice".into())
}

/// Authentication is enabled, and alice has all of `ROLES`, which permit nothing.
fn enabled() -> Harness {
    let mut h = Harness::default();
    commit(&mut h, [add_user("root"), grant_role("root", "root"), add_user("alice"), AuthChange::Enable]);
    for role in ROLES {
        commit(&mut h, [AuthChange::AddRole { name: role.into() }, grant_role("alice", role)]);
    }
    h
}

/// A log that replaces and deletes every kind of record, with key changes between.
fn history() -> Harness {
    let mut h = enabled();
    for change in [
        grant("r0", Type::Readwrite, "a", "c"),
        grant("r1", Type::Read, "x", "\0"),
        add_user("bob"),
        AuthChange::SetPassword { name: "alice".into(), password_hash: "other".into() },
        AuthChange::DeleteRole { name: "r1".into() },
        AuthChange::DeleteUser { name: "bob".into() },
    ] {
        commit(&mut h, [change]);
        h.put("user/alice", "a key that is named like a record");
    }
    h
}

fn ranges() -> Vec<(&'static str, &'static str)> {
    let ends = |key| KEYS.into_iter().filter(move |end| *end > key).chain(["", "\0"]).map(move |end| (key, end));
    KEYS.into_iter().flat_map(ends).collect()
}

/// One key from each interval between two possible range bounds, if the range contains it.
fn samples(key: &str, end: &str) -> BTreeSet<String> {
    let contains = |sample: &String| match end {
        "" => sample == key,
        _ => key <= sample.as_str() && (end == "\0" || sample.as_str() < end),
    };
    KEYS.iter().flat_map(|key| [key.to_string(), format!("{key}\0")]).filter(contains).collect()
}

type Model = BTreeMap<(&'static str, &'static str, &'static str), Type>;

fn permitted(model: &Model, wanted: Type) -> BTreeSet<String> {
    let granted = model.iter().filter(|(_, kind)| [wanted, Type::Readwrite].contains(kind));
    granted.flat_map(|((_, key, end), _)| samples(key, end)).collect()
}

fn steps() -> impl Strategy<Value = Vec<(&'static str, (&'static str, &'static str), Type, bool)>> {
    use proptest::sample::select;
    let kinds = vec![Type::Read, Type::Write, Type::Readwrite];
    prop::collection::vec((select(ROLES.to_vec()), select(ranges()), select(kinds), prop::bool::weighted(0.25)), 1..14)
}

proptest! {
    #[test]
    fn permissions_match_the_model(steps in steps()) {
        let mut h = enabled();
        let mut model = Model::new();
        for (role, (key, end), kind, revokes) in steps {
            let before = h.store.auth().clone();
            let readable_before = permitted(&model, Type::Read);
            if let Some(((role, key, end), _)) = revokes.then(|| model.pop_first()).flatten() {
                commit(&mut h, [revoke(role, key, end)]);
            } else {
                model.insert((role, key, end), kind);
                commit(&mut h, [grant(role, kind, key, end)]);
            }
            let auth = h.store.auth();
            let readable = permitted(&model, Type::Read);
            let writable = permitted(&model, Type::Write);
            prop_assert_eq!(auth.keeps_read_access(&before, &alice()), readable_before.is_subset(&readable));
            for (key, end) in ranges() {
                let keys = samples(key, end);
                let delete = WriteRequest::DeleteRange(common::delete(key, end));
                let read = auth.require_read(&alice(), key.as_bytes(), end.as_bytes());
                prop_assert_eq!(read.is_ok(), keys.is_subset(&readable), "read {:?}", (key, end));
                let write = h.store.authorize(&alice(), &delete);
                prop_assert_eq!(write.is_ok(), keys.is_subset(&writable), "delete {:?}", (key, end));
            }
        }
    }
}

#[test]
fn invalid_changes_leave_the_state_untouched() {
    use AuthError::*;
    let mut h = Harness::default();
    assert_eq!(evaluate(&mut h, &AuthChange::Enable).err(), Some(RootUserMissing));
    commit(&mut h, [add_user("root")]);
    assert_eq!(evaluate(&mut h, &AuthChange::Enable).err(), Some(RootRoleMissing));

    let mut h = enabled();
    let before = (h.store.last_index(), h.store.auth().clone());
    let cases = [
        (add_user(""), UserEmpty),
        (add_user("alice"), UserExists),
        (AuthChange::DeleteUser { name: "bob".into() }, UserNotFound),
        (AuthChange::DeleteUser { name: "root".into() }, InvalidManagement),
        (AuthChange::AddRole { name: String::new() }, RoleEmpty),
        (AuthChange::AddRole { name: "r0".into() }, RoleExists),
        (AuthChange::DeleteRole { name: "root".into() }, InvalidManagement),
        (grant_role("alice", "missing"), RoleNotFound),
        (revoke_role("root", "root"), InvalidManagement),
        (revoke_role("root", "r0"), RoleNotGranted),
        (grant("r0", Type::Read, "", "a"), InvalidManagement),
        (grant("r0", Type::Read, "a", "a"), InvalidManagement),
        (revoke("r0", "a", ""), PermissionNotGranted),
    ];
    for (case, (change, error)) in cases.iter().enumerate() {
        assert_eq!(evaluate(&mut h, change).err(), Some(*error), "case {case}");
    }
    let by_alice = h.store.evaluate_auth(h.term, UnixMillis(7), &alice(), &grant_role("alice", "root"));
    assert_eq!(by_alice.err(), Some(PermissionDenied));
    // Repeating either of these succeeds without an entry.
    commit(&mut h, [AuthChange::Enable, grant_role("alice", "r0")]);
    assert_eq!((h.store.last_index(), h.store.auth().clone()), before);
}

#[test]
fn a_token_is_valid_until_its_password_or_user_changes() {
    let cases = [
        (vec![add_user("bob"), revoke_role("alice", "r0")], Ok(())),
        (
            vec![AuthChange::SetPassword { name: "alice".into(), password_hash: "new".into() }],
            Err(AuthError::InvalidToken),
        ),
        (vec![AuthChange::DeleteUser { name: "alice".into() }, add_user("alice")], Err(AuthError::InvalidToken)),
        (vec![AuthChange::Disable, AuthChange::Enable], Err(AuthError::InvalidToken)),
    ];
    for (changes, expected) in cases {
        let mut h = enabled();
        let token = |auth: &AuthState| Caller::Token { user: "alice".into(), revision: auth.revision() };
        let old = token(h.store.auth());
        commit(&mut h, changes);
        assert_eq!(h.store.auth().require_user(&old), expected);
        assert_eq!(h.store.auth().require_user(&token(h.store.auth())), Ok(()));
    }
}

#[test]
fn a_replica_applies_records_to_the_same_state() {
    let h = history();
    let mut replica = Store::new(StoreConfig::default());
    for entry in &h.entries {
        let events = replica.apply(entry.clone()).expect("apply").events;
        assert_eq!(events.len(), entry.mutations.iter().filter(|mutation| mutation.as_record().is_none()).count());
    }
    assert_eq!(**replica.auth(), AuthState::default(), "nothing is visible yet");
    replica.set_visible(replica.last_index());
    assert_eq!(replica.auth(), h.store.auth());
    assert_eq!(replica.auth().user_names().collect::<Vec<_>>(), ["alice", "root"]);
    assert_eq!(replica.auth().user("alice").expect("alice").roles, ["r0", "r2"]);
}

#[test]
fn a_pending_revocation_blocks_writes_until_it_is_rolled_back() {
    let mut h = history();
    let visible = h.store.last_index();
    let before = h.store.auth().clone();
    let access = |store: &Store| {
        let write = store.authorize(&alice(), &WriteRequest::Put(put("a", "v")));
        (store.auth().require_read(&alice(), b"a", b"").is_ok(), write.is_ok())
    };
    // Writes several records in one entry.
    let revocation = AuthChange::DeleteRole { name: "r0".into() };
    evaluate(&mut h, &revocation).expect("revoke");
    evaluate(&mut h, &add_user("carol")).expect("add");
    assert_eq!(access(&h.store), (true, false));

    h.store.rollback(visible).expect("rollback");
    h.db.rows.retain(|_, row| row.index <= visible);
    h.put("k", "v");
    h.compact(h.store.head_revision().0).expect("compact");
    h.compact_physically(100);
    assert_eq!((access(&h.store), h.store.auth()), ((true, true), &before));
    assert_eq!(reload(&h).auth(), &before, "the rollback revives the rows that the revocation replaced");

    evaluate(&mut h, &revocation).expect("revoke");
    let revoked = h.store.last_index();
    evaluate(&mut h, &add_user("carol")).expect("add");
    h.store.set_visible(revoked);
    assert_eq!(access(&h.store), (false, false));
    assert_eq!(h.store.auth().user("carol").err(), Some(AuthError::UserNotFound));
}

/// Loads the rows as a scan of the local database presents them.
fn reload(h: &Harness) -> Store {
    let mut store = Store::new(StoreConfig::default());
    for row in h.db.rows.values() {
        let Row { position, index, term, time, revision, sub, .. } = *row;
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

#[test]
fn compaction_keeps_only_live_records() {
    // A restarted store must find the same dead rows as one that kept running.
    for restarts in [false, true] {
        let mut h = history();
        let before = h.store.auth().clone();
        if restarts {
            h.store = reload(&h);
        }
        h.compact(h.store.head_revision().0).expect("compact");
        h.compact_physically(3);
        let records = h.db.rows.values().filter_map(|row| row.mutation.as_record());
        let mut names: Vec<_> = records.map(|record| String::from_utf8_lossy(record.name)).collect();
        names.sort();
        let grants = ["user_role/4/root/root", "user_role/5/alice/r0", "user_role/5/alice/r2"];
        let permission = "role_permission/r0/00000000000000000000";
        assert_eq!(
            names,
            [&["auth", "role/r0", "role/r2", permission, "user/alice", "user/root"][..], &grants].concat()
        );
        assert_eq!(reload(&h).auth(), &before);
    }
}

#[test]
fn records_are_outside_the_key_space() {
    let observe = |h: &Harness| {
        (h.hash(&h.store), h.store.head_revision(), h.store.key_count(), h.range(&range("\0", "\0")).expect("range"))
    };
    let mut h = Harness::default();
    h.put("auth", "v");
    let before = observe(&h);
    for change in [add_user("root"), grant_role("root", "root"), AuthChange::Enable, AuthChange::Disable] {
        let done = evaluate(&mut h, &change).expect("a valid change");
        h.settle();
        assert!(done.entry.is_some() && done.events.is_empty());
        assert_eq!(observe(&h), before);
    }
    assert_eq!(h.store.auth().revision(), 4, "enabling does not count");
}

#[test]
fn fuzz_record_values() {
    const PERMISSION: &[u8] = b"role_permission/r0/00000000000000000000";
    const NAMES: [&[u8]; 6] = [b"auth", b"user/alice", b"role/r0", PERMISSION, b"user_role/5/alice/r0", b"unknown"];
    let h = history();
    let mut store = reload(&h);
    let records = h.db.rows.values().filter_map(|row| row.mutation.as_record());
    let tagged = |record: Record<'_>| {
        Some([&[NAMES.iter().position(|name| *name == record.name)? as u8], record.value].concat())
    };
    let corpus: Vec<_> = records.filter_map(tagged).collect();
    let last = h.entries.last().expect("an entry").clone();
    let before = store.auth().clone();
    netsy_fuzz::run("record values", &corpus, 5_000, |input| {
        let Some((kind, value)) = input.split_first() else { return Verdict::Refused };
        // The first record is valid, so a refusal has something to undo.
        let records = [
            Record { name: b"user/root", value: b"" },
            Record { name: NAMES[usize::from(*kind) % NAMES.len()], value },
        ];
        let entry =
            Entry { index: last.index.next(), mutations: records.map(Into::into).into(), ..Entry::clone(&last) };
        if store.apply(Arc::new(entry)).is_err() {
            assert_eq!(store.last_index(), last.index);
            let write = WriteRequest::Put(put("k", "v"));
            assert_eq!(store.authorize(&Caller::Certified("root".into()), &write), Ok(()));
            return Verdict::Refused;
        }
        store.set_visible(store.last_index());
        let auth = store.auth();
        let reads_all = auth.require_read(&alice(), b"\0", b"\0").is_ok();
        assert!(auth.keeps_read_access(auth, &alice()) && (!reads_all || auth.keeps_read_access(&before, &alice())));
        store = reload(&h);
        Verdict::Accepted
    });
}
