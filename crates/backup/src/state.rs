//! The state at one point, without its values.

use crate::error::Result;
use crate::point::Moment;
use crate::scan::{Batch, Output, scan};
use netsy_api::ids::{LeaseId, Position, Revision};
use netsy_api::log::{Mutation, Row};
use netsy_runtime::progress::Progress;
use std::collections::BTreeMap;

/// The live system records, by name.
pub(crate) type Records = BTreeMap<Vec<u8>, Vec<u8>>;

/// One value of a key.
#[derive(Clone, Copy, Debug)]
pub struct Version {
    pub position: Position,
    value_hash: u128,
    /// As in etcd.
    pub create_revision: Revision,
    /// As in etcd.
    pub mod_revision: Revision,
    /// As in etcd.
    pub version: i64,
    /// 0: none.
    pub lease: LeaseId,
}

impl Version {
    pub fn new(
        position: Position,
        value: &[u8],
        create_revision: Revision,
        mod_revision: Revision,
        version: i64,
        lease: LeaseId,
    ) -> Self {
        let value_hash = xxhash_rust::xxh3::xxh3_128(value);
        Self { position, value_hash, create_revision, mod_revision, version, lease }
    }

    /// Compares by a 128-bit hash.
    pub fn has_value(&self, value: &[u8]) -> bool {
        self.value_hash == xxhash_rust::xxh3::xxh3_128(value)
    }

    pub fn has_same_content(&self, other: &Self) -> bool {
        (self.value_hash, self.lease) == (other.value_hash, other.lease)
    }
}

#[derive(Clone, Copy, Debug)]
pub struct Lease {
    pub(crate) ttl_seconds: i64,
    /// 0: the whole TTL.
    pub(crate) remaining_seconds: i64,
}

/// Takes memory in proportion to the number of keys.
#[derive(Default)]
pub struct State {
    /// The point that was reached.
    pub at: Moment,
    /// The keys that exist there.
    pub keys: BTreeMap<Box<[u8]>, Version>,
    pub leases: BTreeMap<LeaseId, Lease>,
    pub records: Records,
    /// 0: none.
    pub compact_revision: Revision,
    /// Puts and deletes that were read.
    pub key_changes: u64,
}

impl State {
    /// Ignores keys outside `prefix`.
    pub(crate) async fn read(
        progress: &Progress,
        prefix: &[u8],
        produce: impl AsyncFnOnce(Output) -> Result<Moment>,
    ) -> Result<Self> {
        Self::read_each_at(progress, prefix, |_| Revision(i64::MAX), produce).await
    }

    /// Like [`Self::read`], but ignores the changes of a key after `point_of` that key.
    pub async fn read_each_at(
        progress: &Progress,
        prefix: &[u8],
        point_of: impl Fn(&[u8]) -> Revision,
        produce: impl AsyncFnOnce(Output) -> Result<Moment>,
    ) -> Result<Self> {
        progress.begin("reading keys");
        let mut state = Self::default();
        let consume = async |batch: Batch| {
            if matches!(batch, Batch::Begin(_)) {
                state = Self::default();
            }
            for row in &batch.into_rows() {
                let is_too_late = match &row.mutation {
                    Mutation::Put { key, .. } | Mutation::Delete { key } => row.revision > point_of(key),
                    _ => false,
                };
                if !is_too_late {
                    state.apply(row, prefix);
                }
            }
            Ok(())
        };

        let at = scan(progress, produce, consume).await?;
        Ok(Self { at, ..state })
    }

    pub fn apply(&mut self, row: &Row, prefix: &[u8]) {
        if let Some(record) = row.mutation.as_record() {
            match record.value {
                [] => self.records.remove(record.name),
                value => self.records.insert(record.name.to_vec(), value.to_vec()),
            };
            return;
        }

        self.key_changes += u64::from(row.mutation.is_key_change());
        match row.mutation {
            Mutation::Put { ref key, ref value, create_revision, version, lease } if key.starts_with(prefix) => {
                let version = Version::new(row.position, value, create_revision, row.revision, version, lease);
                self.keys.insert(key[..].into(), version);
            }
            Mutation::Delete { ref key } => drop(self.keys.remove(&key[..])),
            Mutation::LeaseGrant { id, ttl_seconds } => {
                self.leases.insert(id, Lease { ttl_seconds, remaining_seconds: 0 });
            }
            Mutation::LeaseRevoke { id } => drop(self.leases.remove(&id)),
            Mutation::LeaseCheckpoint { id, remaining_seconds } => {
                self.leases.entry(id).and_modify(|lease| lease.remaining_seconds = remaining_seconds);
            }
            Mutation::Compact { revision } => self.compact_revision = self.compact_revision.max(revision),
            Mutation::Put { .. } | Mutation::Alarm { .. } => {}
        }
    }
}
