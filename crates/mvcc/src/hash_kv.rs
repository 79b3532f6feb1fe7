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
use bytes::BufMut;
use crc_fast::{CrcAlgorithm, Digest};
use netsy_api::ids::Revision;
use netsy_api::log::{RowMeta, RowMutation};

const BUFFER_BYTES: usize = 16 << 10;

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

    /// Adds rows with their values in ascending order, skipping those that are not included. The caller holds the read lock.
    pub fn rows<'a>(&mut self, store: &Store, rows: impl IntoIterator<Item = RowMeta<RowMutation<'a>>>) {
        // Each update of the checksum has a fixed cost, so the rows are collected first.
        let mut bytes = Vec::with_capacity(2 * BUFFER_BYTES);
        for row in rows {
            match row.what {
                RowMutation::Put { key, value, create_revision, version, lease, .. }
                    if self.counts(store, &row, key) =>
                {
                    let value = value.unwrap_or_default();
                    put_head(&mut bytes, &row, 0, key);
                    for number in [create_revision.0, version, lease.0, value.len() as i64] {
                        bytes.put_i64(number);
                    }
                    bytes.put_slice(value);
                }
                RowMutation::Delete { key } if self.counts(store, &row, key) => put_head(&mut bytes, &row, 1, key),
                _ => {}
            }

            if bytes.len() >= BUFFER_BYTES {
                self.digest.update(&bytes);
                bytes.clear();
            }
        }
        self.digest.update(&bytes);
    }

    fn counts<W>(&self, store: &Store, row: &RowMeta<W>, key: &[u8]) -> bool {
        if row.revision > self.compact {
            return row.revision <= self.revision;
        }
        store.is_live_at(key, row.position, self.compact)
    }

    /// The hash.
    pub fn finish(self) -> u32 {
        self.digest.finalize() as u32
    }
}

fn put_head<W>(bytes: &mut Vec<u8>, row: &RowMeta<W>, kind: u8, key: &[u8]) {
    bytes.put_i64(row.revision.0);
    bytes.put_u32(row.sub);
    bytes.put_u8(kind);
    bytes.put_u64(key.len() as u64);
    bytes.put_slice(key);
}
