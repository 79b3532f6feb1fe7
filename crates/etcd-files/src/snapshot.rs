//! A node's state as an etcd database file, which `etcdutl snapshot restore` accepts.

use crate::bolt::{FilePlan, TreePlan};
use crate::schema::{PROVENANCE, StoredLease, StoredRole, StoredUser, revision_key};
use netsy_api::authpb::UserAddOptions;
use netsy_api::ids::{LeaseId, LogIndex, Revision, Term};
use netsy_api::key_value::KeyValueFields;
use netsy_bucket::control::provenance::Provenance;
use netsy_localdb::{KeyChange, RowMutation};
use netsy_mvcc::auth::AuthState;
use prost::Message;
use std::collections::BTreeMap;
use std::io::{self, Write};

/// The bucket of the keys' history.
const KEYS: &str = "key";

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
    pub provenance: &'a Provenance,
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
        let small_buckets = small_buckets(outline)?;
        let mut plans = BTreeMap::new();
        for (name, items) in &small_buckets {
            plans.insert(*name, TreePlan::new(|add| items.iter().try_for_each(|(key, value)| add(key, value.len())))?);
        }
        let mut item = Item::default();
        let keys = TreePlan::new(|add| {
            history.for_each_key(|change| {
                let bytes = item.encode(&change);
                add(&item.key, bytes)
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
        let mut item = Item::default();
        self.plan.write(out, |name, bucket| match self.small_buckets.get(name) {
            Some(items) => items.iter().try_for_each(|(key, value)| bucket.push(key, &[value])),
            None => self.history.for_each_value(|change| {
                item.encode(&change);
                let value = match change.what {
                    RowMutation::Put { value: Some(value), .. } => value,
                    _ => &[],
                };
                bucket.push(&item.key, &[&item.head, value, &item.tail])
            }),
        })
    }
}

/// A change as an item of the bucket [`KEYS`]. Its buffers serve one change after another.
#[derive(Default)]
struct Item {
    /// A tombstone's ends with `t`.
    key: Vec<u8>,
    /// The fields of the `KeyValue` before and after the bytes of its value.
    head: Vec<u8>,
    tail: Vec<u8>,
}

impl Item {
    /// Encodes all but the bytes of the value. Returns the size of the whole `KeyValue`.
    fn encode(&mut self, change: &KeyChange<'_>) -> usize {
        for buffer in [&mut self.key, &mut self.head, &mut self.tail] {
            buffer.clear();
        }
        self.key.extend(revision_key(change.revision, change.sub));

        let fields = match change.what {
            RowMutation::Put { key, create_revision, version, lease, value_bytes, .. } => KeyValueFields {
                key,
                create_revision,
                mod_revision: change.revision,
                version,
                value_bytes: value_bytes as usize,
                lease,
            },
            RowMutation::Delete { key } => {
                self.key.push(b't');
                KeyValueFields { key, ..KeyValueFields::default() }
            }
            RowMutation::Other(_) => KeyValueFields::default(),
        };
        fields.put_head(&mut self.head);
        fields.put_tail(&mut self.tail);
        self.head.len() + fields.value_bytes + self.tail.len()
    }
}

fn small_buckets(outline: &Outline<'_>) -> io::Result<BTreeMap<&'static str, Items>> {
    let number = |number: u64| number.to_be_bytes().to_vec();
    let named =
        |items: Vec<(&str, Vec<u8>)>| items.into_iter().map(|(name, value)| (name.into(), value)).collect::<Items>();

    let mut meta = vec![
        ("consistent_index", number(outline.index.0 + outline.term.0)),
        ("term", number(outline.term.0)),
        ("storageVersion", outline.storage_version.into()),
        (PROVENANCE, serde_json::to_vec(outline.provenance)?),
    ];
    if outline.compact_revision.0 >= 0 {
        meta.extend(
            ["scheduledCompactRev", "finishedCompactRev"]
                .map(|name| (name, revision_key(outline.compact_revision, 0).into())),
        );
    }

    // Without a remaining time, etcd gives a restored lease its whole TTL, as it does with its own snapshots.
    let leases = outline
        .leases
        .iter()
        .map(|&(id, ttl)| (id.0.to_be_bytes().into(), StoredLease { id: id.0, ttl, remaining_ttl: 0 }.encode_to_vec()));

    let auth = outline.auth;
    Ok(BTreeMap::from([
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
    ]))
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
