//! A node's state as an etcd database file, which `etcdutl snapshot restore` accepts.

use crate::bolt::{FilePlan, TreePlan};
use crate::schema::{StoredLease, StoredRole, StoredUser, revision_key};
use netsy_api::authpb::UserAddOptions;
use netsy_api::ids::{LeaseId, LogIndex, Revision, Term};
use netsy_api::mvccpb::KeyValue;
use netsy_localdb::{KeyChange, RowMutation};
use netsy_mvcc::auth::AuthState;
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};
use std::collections::BTreeMap;
use std::io::{self, Write};

/// The bucket of the keys' history.
const KEYS: &str = "key";
const VALUE_FIELD: u32 = 5;
const LEASE_FIELD: u32 = 6;

type Items = BTreeMap<Vec<u8>, Vec<u8>>;

/// All that a snapshot holds besides the keys.
pub struct Outline<'a> {
    pub index: LogIndex,
    pub term: Term,
    /// -1 if nothing was compacted.
    pub compact_revision: Revision,
    /// The granted TTLs, in seconds.
    pub leases: Vec<(LeaseId, i64)>,
    pub auth: &'a AuthState,
    /// The etcd version that the file claims.
    pub storage_version: &'a str,
}

/// The keys' uncompacted history. Both methods visit the same changes, in log order, and block.
pub trait KeyHistory {
    /// Leaves the values out.
    fn for_each_key(&self, visit: impl FnMut(KeyChange<'_>) -> io::Result<()>) -> io::Result<()>;
    fn for_each_value(&self, visit: impl FnMut(KeyChange<'_>) -> io::Result<()>) -> io::Result<()>;
}

/// A file that is ready to be written. It has the keys with their uncompacted history, the leases, users and roles, but no
/// members or alarms.
pub struct EtcdSnapshot<H> {
    history: H,
    small_buckets: BTreeMap<&'static str, Items>,
    plan: FilePlan,
}

impl<H: KeyHistory> EtcdSnapshot<H> {
    /// Reads the keys, but not their values. Blocks.
    pub fn plan(outline: &Outline<'_>, history: H) -> io::Result<Self> {
        let small_buckets = small_buckets(outline);
        let mut plans = BTreeMap::new();
        for (name, items) in &small_buckets {
            plans.insert(*name, TreePlan::new(|add| items.iter().try_for_each(|(key, value)| add(key, value.len())))?);
        }
        let mut encoded = vec![];
        let keys = TreePlan::new(|add| {
            history.for_each_key(|change| {
                let unread_bytes = encode_change(&change, &mut encoded);
                add(&change_key(&change), encoded.len() + unread_bytes)
            })
        })?;
        plans.insert(KEYS, keys);
        Ok(Self { history, small_buckets, plan: FilePlan::new(plans) })
    }

    /// The size of the file.
    pub fn bytes(&self) -> u64 {
        self.plan.bytes()
    }

    /// Writes the file, without the SHA-256 that ends a saved snapshot. Blocks.
    pub fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut encoded = vec![];
        self.plan.write(out, |name, bucket| match self.small_buckets.get(name) {
            Some(items) => items.iter().try_for_each(|(key, value)| bucket.push(key, value)),
            None => self.history.for_each_value(|change| {
                encode_change(&change, &mut encoded);
                bucket.push(&change_key(&change), &encoded)
            }),
        })
    }
}

/// A tombstone's key ends with `t`.
fn change_key(change: &KeyChange<'_>) -> Vec<u8> {
    let mut key = revision_key(change.revision, change.sub);
    key.extend(matches!(change.what, RowMutation::Delete { .. }).then_some(b't'));
    key
}

/// Replaces `out` with the change as a `KeyValue`, in field order because etcd hashes these bytes. Returns the size of the
/// value if that was not read, and so is missing from `out`.
fn encode_change(change: &KeyChange<'_>, out: &mut Vec<u8>) -> usize {
    out.clear();
    let (key, create_revision, version, lease, value_bytes, value) = match change.what {
        RowMutation::Put { key, create_revision, version, lease, value_bytes, value } => {
            (key, create_revision.0, version, lease.0, value_bytes as usize, value)
        }
        RowMutation::Delete { key } => {
            KeyValue { key: key.to_vec().into(), ..KeyValue::default() }.encode_raw(out);
            return 0;
        }
        RowMutation::Other(_) => return 0,
    };

    KeyValue {
        key: key.to_vec().into(),
        create_revision,
        mod_revision: change.revision.0,
        version,
        ..KeyValue::default()
    }
    .encode_raw(out);
    if value_bytes > 0 {
        encode_key(VALUE_FIELD, WireType::LengthDelimited, out);
        encode_varint(value_bytes as u64, out);
        out.extend_from_slice(value.unwrap_or_default());
    }
    if lease != 0 {
        prost::encoding::int64::encode(LEASE_FIELD, &lease, out);
    }

    if value.is_some() { 0 } else { value_bytes }
}

fn small_buckets(state: &Outline<'_>) -> BTreeMap<&'static str, Items> {
    let number = |number: u64| number.to_be_bytes().to_vec();
    let named =
        |items: Vec<(&str, Vec<u8>)>| items.into_iter().map(|(name, value)| (name.into(), value)).collect::<Items>();

    let mut meta = vec![
        ("consistent_index", number(state.index.0 + state.term.0)),
        ("term", number(state.term.0)),
        ("storageVersion", state.storage_version.into()),
    ];
    if state.compact_revision.0 >= 0 {
        meta.extend(
            ["scheduledCompactRev", "finishedCompactRev"].map(|name| (name, revision_key(state.compact_revision, 0))),
        );
    }

    // Without a remaining time, etcd gives a restored lease its whole TTL, as it does with its own snapshots.
    let leases = state
        .leases
        .iter()
        .map(|&(id, ttl)| (id.0.to_be_bytes().into(), StoredLease { id: id.0, ttl, remaining_ttl: 0 }.encode_to_vec()));

    let auth = state.auth;
    BTreeMap::from([
        ("alarm", Items::new()),
        (
            "auth",
            named(vec![("authEnabled", vec![auth.is_enabled().into()]), ("authRevision", number(auth.revision()))]),
        ),
        ("authRoles", roles(auth)),
        ("authUsers", users(auth)),
        ("cluster", Items::new()),
        ("lease", leases.collect()),
        ("members", Items::new()),
        ("members_removed", Items::new()),
        ("meta", named(meta)),
    ])
}

fn users(auth: &AuthState) -> Items {
    let stored = |name: &str| {
        let user = auth.user(name).ok()?.clone();
        let options = Some(UserAddOptions { no_password: user.no_password });
        let stored = StoredUser { name: name.into(), password_hash: user.password_hash, roles: user.roles, options };
        Some((name.into(), stored.encode_to_vec()))
    };
    auth.user_names().filter_map(stored).collect()
}

fn roles(auth: &AuthState) -> Items {
    let stored = |name: &str| {
        let stored =
            StoredRole { name: name.into(), permissions: auth.role(name).ok()?.permissions().cloned().collect() };
        Some((name.into(), stored.encode_to_vec()))
    };
    auth.role_names().filter_map(stored).collect()
}
