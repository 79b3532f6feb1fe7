//! The hash of the key history up to a revision, for the HashKV RPC. Nodes with the same data compute the same hash,
//! which is not comparable with etcd's.
//!
//! It is a CRC-32C over the bytes `key`, followed by each included row in order:
//!
//! ```text
//! | 8 main, BE | 4 sub, BE | 1 kind: 0 put, 1 delete | 8 key length, BE | key |
//! and for a put | 8 create, BE | 8 version, BE | 8 lease, BE | 8 value length, BE | value |
//! ```
//!
//! A row is included if it is above the compaction revision, or is its key's live version at that revision. The hash is
//! therefore independent of the progress of physical compaction.

use crate::error::Error;
use crate::pins::Pin;
use crate::store::Store;
use crc_fast::{CrcAlgorithm, Digest};
use netsy_api::ids::{Position, Revision};
use netsy_api::log::{RowMeta, RowMutation};

/// A hash in progress. Feed it all rows of the local database up to [`revision`](Self::revision), in order.
pub struct HashKv {
    revision: Revision,
    compact: Revision,
    digest: Digest,
    _pin: Pin,
}

impl HashKv {
    /// Starts a hash at `revision`, or at the visible revision if that is 0 or negative.
    pub fn new(store: &Store, revision: Revision) -> Result<Self, Error> {
        let revision = if revision.0 <= 0 { store.visible.revision } else { revision };
        store.check_revision(revision)?;
        let compact = store.visible.compact;
        let mut digest = Digest::new(CrcAlgorithm::Crc32Iscsi);
        digest.update(b"key");
        Ok(Self { revision, compact, digest, _pin: store.pins.pin(compact) })
    }

    /// The revision hashed.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// The compaction revision when the hash was started.
    pub fn compact_revision(&self) -> Revision {
        self.compact
    }

    /// Appends to `encoded` what `row` adds to the hash. Only a row up to the compaction revision needs
    /// [`Store::is_live_at`].
    pub fn encode(
        &self,
        row: &RowMeta<RowMutation<'_>>,
        is_live_at: impl Fn(&[u8], Position, Revision) -> bool,
        encoded: &mut Vec<u8>,
    ) {
        let is_included = |key: &[u8]| {
            if row.revision > self.compact {
                return row.revision <= self.revision;
            }
            is_live_at(key, row.position, self.compact)
        };

        match row.what {
            RowMutation::Put { key, value, create_revision, version, lease, .. } if is_included(key) => {
                let value = value.unwrap_or_default();
                put_head(encoded, row, 0, key);
                for number in [create_revision.0, version, lease.0, value.len() as i64] {
                    encoded.extend_from_slice(&number.to_be_bytes());
                }
                encoded.extend_from_slice(value);
            }
            RowMutation::Delete { key } if is_included(key) => put_head(encoded, row, 1, key),
            _ => {}
        }
    }

    /// Adds the next [encoded](Self::encode) rows. Each call has a fixed cost, so it should get many.
    pub fn update(&mut self, encoded: &[u8]) {
        self.digest.update(encoded);
    }

    /// The hash.
    pub fn finish(self) -> u32 {
        self.digest.finalize() as u32
    }
}

fn put_head<W>(bytes: &mut Vec<u8>, row: &RowMeta<W>, kind: u8, key: &[u8]) {
    bytes.extend_from_slice(&row.revision.0.to_be_bytes());
    bytes.extend_from_slice(&row.sub.to_be_bytes());
    bytes.push(kind);
    bytes.extend_from_slice(&(key.len() as u64).to_be_bytes());
    bytes.extend_from_slice(key);
}
