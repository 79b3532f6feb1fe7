//! Whether a request in etcd's WAL would leave its database as it is.
//!
//! etcd 3.4 does not record the index of such a request, so nothing else tells it from a write that a crash lost. Where the
//! outcome is in doubt, the request counts as a write.

use crate::bolt::{BoltFile, Storage, damaged};
use crate::schema::{StoredRole, StoredUser, parse_revision_key};
use bytes::Bytes;
use netsy_api::authpb::permission;
use netsy_api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use netsy_api::etcdserverpb::request_op::Request as Operation;
use netsy_api::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};
use netsy_api::mvccpb::KeyValue;
use prost::Message;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::io;
use xxhash_rust::xxh3::xxh3_128;

/// The name of both a user and a role.
const ROOT: &str = "root";

/// etcd's `InternalRaftRequest`, as far as it can change keys, users or roles.
#[derive(Message)]
struct RaftRequest {
    #[prost(message, optional, tag = "100")]
    header: Option<Header>,
    #[prost(message, optional, tag = "4")]
    put: Option<PutRequest>,
    #[prost(message, optional, tag = "5")]
    delete: Option<DeleteRangeRequest>,
    #[prost(message, optional, tag = "6")]
    txn: Option<TxnRequest>,
    #[prost(message, optional, tag = "1000")]
    auth_enable: Option<Names>,
    #[prost(message, optional, tag = "1011")]
    auth_disable: Option<Names>,
    #[prost(message, optional, tag = "1100")]
    user_add: Option<Names>,
    #[prost(message, optional, tag = "1101")]
    user_delete: Option<Names>,
    #[prost(message, optional, tag = "1103")]
    change_password: Option<Names>,
    #[prost(message, optional, tag = "1104")]
    grant_role: Option<Names>,
    #[prost(message, optional, tag = "1105")]
    revoke_role: Option<Names>,
    #[prost(message, optional, tag = "1200")]
    role_add: Option<Names>,
    #[prost(message, optional, tag = "1201")]
    role_delete: Option<Names>,
    #[prost(message, optional, tag = "1203")]
    grant_permission: Option<Names>,
    #[prost(message, optional, tag = "1204")]
    revoke_permission: Option<Names>,
}

#[derive(Clone, PartialEq, Message)]
struct Header {
    #[prost(string, tag = "2")]
    username: String,
}

/// Every auth request begins with a user or role. A role or a permission's key may follow.
#[derive(Clone, PartialEq, Message)]
struct Names {
    #[prost(string, tag = "1")]
    subject: String,
    #[prost(bytes = "bytes", tag = "2")]
    object: Bytes,
}

/// The default is what etcd compares for a missing key.
#[derive(Clone, Copy, Default)]
struct Key {
    create_revision: i64,
    mod_revision: i64,
    version: i64,
    lease: i64,
    value_hash: u128,
}

/// A transaction has the greatest outcome of its operations.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    Nothing,
    Writes,
    Fails,
}

/// The users and roles in etcd's database.
#[derive(Default)]
pub(super) struct Auth {
    pub(super) is_enabled: bool,
    pub(super) users: BTreeMap<String, StoredUser>,
    pub(super) roles: BTreeMap<String, StoredRole>,
}

impl Auth {
    pub(super) fn read<S: Storage>(bolt: &BoltFile<S>) -> io::Result<Self> {
        let mut auth = Self::default();
        bolt.for_each("auth", &mut |key, value| {
            auth.is_enabled |= key == "authEnabled" && value[..] == [1];
            Ok(())
        })?;
        bolt.for_each("authUsers", &mut |_, value| {
            let user = StoredUser::decode(value).map_err(damaged)?;
            auth.users.insert(user.name.clone(), user);
            Ok(())
        })?;
        bolt.for_each("authRoles", &mut |_, value| {
            let role = StoredRole::decode(value).map_err(damaged)?;
            auth.roles.insert(role.name.clone(), role);
            Ok(())
        })?;
        Ok(auth)
    }

    fn has_role(&self, user: &str, role: &[u8]) -> bool {
        self.users.get(user).is_some_and(|user| user.roles.iter().any(|held| held.as_bytes() == role))
    }

    fn is_restricted(&self, user: &str) -> bool {
        self.is_enabled && !self.has_role(user, ROOT.as_bytes())
    }

    fn denies_write(&self, user: &str, key: &[u8]) -> bool {
        let roles = self.users.get(user).into_iter().flat_map(|user| &user.roles);
        let mut granted = roles.filter_map(|role| self.roles.get(role)).flat_map(|role| &role.permissions);
        self.is_restricted(user)
            && !granted.any(|granted| {
                granted.perm_type() != permission::Type::Read && is_in_range(key, &granted.key, &granted.range_end)
            })
    }

    /// Whether the request would leave the auth state as it is, because it would fail or is already in effect.
    /// `None` if it is no auth request.
    fn is_unchanged_by(&self, request: &RaftRequest) -> Option<bool> {
        let is_user = |names: &Names| self.users.contains_key(&names.subject);
        let is_role = |names: &Names| self.roles.contains_key(&names.subject);
        let is_granted = |names: &Names| self.has_role(&names.subject, &names.object);
        let is_grantable =
            |names: &Names| names.object == ROOT || self.roles.keys().any(|role| role.as_bytes() == &names.object[..]);
        let has_permission = |names: &Names| {
            let role = self.roles.get(&names.subject);
            role.is_some_and(|role| role.permissions.iter().any(|granted| granted.key == names.object))
        };

        let verdicts = [
            request.auth_enable.as_ref().map(|_| self.is_enabled || !self.has_role(ROOT, ROOT.as_bytes())),
            request.auth_disable.as_ref().map(|_| !self.is_enabled),
            request.user_add.as_ref().map(is_user),
            request.user_delete.as_ref().map(|names| !is_user(names)),
            request.change_password.as_ref().map(|names| !is_user(names)),
            request.grant_role.as_ref().map(|names| !is_user(names) || !is_grantable(names) || is_granted(names)),
            request.revoke_role.as_ref().map(|names| !is_granted(names)),
            request.role_add.as_ref().map(is_role),
            request.role_delete.as_ref().map(|names| !is_role(names)),
            request.grant_permission.as_ref().map(|names| !is_role(names)),
            request.revoke_permission.as_ref().map(|names| !has_permission(names)),
        ];
        verdicts.into_iter().flatten().next()
    }
}

/// What decides the outcome of a request, except the leases.
#[derive(Default)]
pub(super) struct Database {
    keys: BTreeMap<Vec<u8>, Key>,
    auth: Auth,
}

impl Database {
    pub(super) fn read<S: Storage>(bolt: &BoltFile<S>) -> io::Result<Self> {
        let mut keys = BTreeMap::new();
        bolt.for_each("key", &mut |key, value| {
            let (_, _, is_tombstone) = parse_revision_key(&key).ok_or_else(|| damaged("a revision is malformed"))?;
            let KeyValue { key, value, create_revision, mod_revision, version, lease } =
                KeyValue::decode(value).map_err(damaged)?;
            if is_tombstone {
                keys.remove(&key[..]);
            } else if !key.is_empty() {
                keys.insert(
                    key.to_vec(),
                    Key { create_revision, mod_revision, version, lease, value_hash: xxh3_128(&value) },
                );
            }
            Ok(())
        })?;
        Ok(Self { keys, auth: Auth::read(bolt)? })
    }

    /// `data` is that of a normal entry.
    pub(super) fn is_unchanged_by(&self, data: Bytes, has_lease: &dyn Fn(i64) -> bool) -> bool {
        let Ok(request) = RaftRequest::decode(data) else { return false };
        let user = request.header.as_ref().map_or("", |header| header.username.as_str());
        if let Some(is_unchanged) = self.auth.is_unchanged_by(&request) {
            // Users may change their own password.
            return is_unchanged || (request.change_password.is_none() && self.auth.is_restricted(user));
        }
        let outcome = match (&request.put, &request.delete, &request.txn) {
            (Some(put), _, _) => self.put(put, Some(user), has_lease),
            (_, Some(delete), _) => self.delete(delete, Some(user)),
            (_, _, Some(txn)) => self.txn(txn, Some(user), has_lease),
            _ => Outcome::Writes,
        };
        outcome != Outcome::Writes
    }

    fn put(&self, put: &PutRequest, user: Option<&str>, has_lease: &dyn Fn(i64) -> bool) -> Outcome {
        let lacks_key = (put.ignore_value || put.ignore_lease) && !self.keys.contains_key(&put.key[..]);
        let lacks_lease = put.lease != 0 && !has_lease(put.lease);
        if lacks_key || lacks_lease || user.is_some_and(|user| self.auth.denies_write(user, &put.key)) {
            Outcome::Fails
        } else {
            Outcome::Writes
        }
    }

    fn delete(&self, delete: &DeleteRangeRequest, user: Option<&str>) -> Outcome {
        if user.is_some_and(|user| self.auth.denies_write(user, &delete.key)) {
            Outcome::Fails
        } else if self.range(&delete.key, &delete.range_end).is_empty() {
            Outcome::Nothing
        } else {
            Outcome::Writes
        }
    }

    /// etcd evaluates nested compares before any operation too.
    fn txn(&self, txn: &TxnRequest, user: Option<&str>, has_lease: &dyn Fn(i64) -> bool) -> Outcome {
        let holds: Option<Vec<bool>> = txn.compare.iter().map(|compare| self.holds(compare)).collect();
        let Some(holds) = holds else { return Outcome::Writes };
        let outcome = |operation: &RequestOp| match &operation.request {
            Some(Operation::RequestPut(put)) => self.put(put, user, has_lease),
            Some(Operation::RequestDeleteRange(delete)) => self.delete(delete, user),
            // Not every version of etcd checks permissions here.
            Some(Operation::RequestTxn(nested)) => self.txn(nested, None, has_lease),
            Some(Operation::RequestRange(_)) => Outcome::Nothing,
            None => Outcome::Writes,
        };
        let branch = if holds.contains(&false) { &txn.failure } else { &txn.success };
        branch.iter().map(outcome).max().unwrap_or(Outcome::Nothing)
    }

    /// `None` if it is malformed, or orders values, of which only hashes are kept.
    fn holds(&self, compare: &Compare) -> Option<bool> {
        let target = CompareTarget::try_from(compare.target).ok()?;
        let result = CompareResult::try_from(compare.result).ok()?;

        let mut keys = self.range(&compare.key, &compare.range_end);
        if keys.is_empty() {
            if target == CompareTarget::Value {
                return Some(false);
            }
            keys.push(Key::default());
        }

        let is_equality = matches!(result, CompareResult::Equal | CompareResult::NotEqual);
        for key in keys {
            let order = match (target, compare.target_union.as_ref()?) {
                (CompareTarget::Version, TargetUnion::Version(other)) => key.version.cmp(other),
                (CompareTarget::Create, TargetUnion::CreateRevision(other)) => key.create_revision.cmp(other),
                (CompareTarget::Mod, TargetUnion::ModRevision(other)) => key.mod_revision.cmp(other),
                (CompareTarget::Lease, TargetUnion::Lease(other)) => key.lease.cmp(other),
                (CompareTarget::Value, TargetUnion::Value(other)) if is_equality => {
                    key.value_hash.cmp(&xxh3_128(other))
                }
                _ => return None,
            };
            let holds = match result {
                CompareResult::Equal => order == Ordering::Equal,
                CompareResult::NotEqual => order != Ordering::Equal,
                CompareResult::Greater => order == Ordering::Greater,
                CompareResult::Less => order == Ordering::Less,
            };
            if !holds {
                return Some(false);
            }
        }
        Some(true)
    }

    fn range(&self, start: &[u8], end: &[u8]) -> Vec<Key> {
        let found = self.keys.range(start.to_vec()..).take_while(|(key, _)| is_in_range(key, start, end));
        found.map(|(_, key)| *key).collect()
    }
}

fn is_in_range(key: &[u8], start: &[u8], end: &[u8]) -> bool {
    match end {
        [] => key == start,
        [0] => key >= start,
        _ => key >= start && key < end,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn database() -> Database {
        let key = Key { create_revision: 2, mod_revision: 5, version: 3, lease: 0, value_hash: xxh3_128(b"v") };
        Database { keys: BTreeMap::from([(b"k".to_vec(), key)]), auth: Auth::default() }
    }

    /// Only lease 7 exists.
    fn changes(database: &Database, request: RaftRequest) -> bool {
        !database.is_unchanged_by(request.encode_to_vec().into(), &|lease| lease == 7)
    }

    fn put(lease: i64) -> PutRequest {
        PutRequest { key: "k".into(), lease, ..Default::default() }
    }

    #[test]
    fn a_write_that_fails_or_finds_no_key_changes_nothing() {
        for (lease, expected) in [(0, true), (7, true), (8, false)] {
            assert_eq!(changes(&database(), RaftRequest { put: Some(put(lease)), ..Default::default() }), expected);
        }
        let ranges = [
            ("k", "", true),
            ("j", "", false),
            ("a", "k", false),
            ("a", "l", true),
            ("a", "\0", true),
            ("z", "a", false),
        ];
        for (key, end, expected) in ranges {
            let delete = Some(DeleteRangeRequest { key: key.into(), range_end: end.into(), ..Default::default() });
            assert_eq!(changes(&database(), RaftRequest { delete, ..Default::default() }), expected, "{key} {end}");
        }
        assert!(changes(&database(), RaftRequest::default()), "an unknown request");
    }

    #[test]
    fn a_transaction_changes_what_its_branch_changes() {
        let cases = [
            ("k", CompareTarget::Mod, CompareResult::Equal, TargetUnion::ModRevision(5), true),
            ("k", CompareTarget::Mod, CompareResult::Less, TargetUnion::ModRevision(5), false),
            ("k", CompareTarget::Version, CompareResult::Greater, TargetUnion::Version(2), true),
            ("k", CompareTarget::Create, CompareResult::Equal, TargetUnion::CreateRevision(0), false),
            ("j", CompareTarget::Create, CompareResult::Equal, TargetUnion::CreateRevision(0), true),
            ("k", CompareTarget::Value, CompareResult::Equal, TargetUnion::Value("v".into()), true),
            ("j", CompareTarget::Value, CompareResult::NotEqual, TargetUnion::Value("v".into()), false),
        ];
        for (key, target, result, operand, holds) in cases {
            let target = target as i32;
            let result = result as i32;
            let target_union = Some(operand);
            let compare = vec![Compare { key: key.into(), target, result, target_union, ..Default::default() }];
            let write = vec![RequestOp { request: Some(Operation::RequestPut(put(0))) }];
            let on_success = TxnRequest { compare: compare.clone(), success: write.clone(), failure: vec![] };
            let on_failure = TxnRequest { compare, success: vec![], failure: write };
            for (txn, expected) in [(on_success, holds), (on_failure, !holds)] {
                assert_eq!(changes(&database(), RaftRequest { txn: Some(txn), ..Default::default() }), expected);
            }
        }
    }

    #[test]
    fn a_request_that_auth_refuses_changes_nothing() {
        let mut database = database();
        database.auth.is_enabled = true;
        database.auth.users.insert(ROOT.into(), StoredUser { roles: vec![ROOT.into()], ..Default::default() });
        let by = |user: &str| RaftRequest { header: Some(Header { username: user.into() }), ..Default::default() };
        let named = |name: &str| Some(Names { subject: name.into(), object: Bytes::new() });
        assert!(changes(&database, RaftRequest { put: Some(put(0)), ..by(ROOT) }));
        assert!(!changes(&database, RaftRequest { put: Some(put(0)), ..by("guest") }));
        assert!(changes(&database, RaftRequest { user_add: named("new"), ..by(ROOT) }));
        assert!(!changes(&database, RaftRequest { user_add: named("new"), ..by("guest") }));
        assert!(!changes(&database, RaftRequest { user_add: named(ROOT), ..by(ROOT) }));
    }
}
