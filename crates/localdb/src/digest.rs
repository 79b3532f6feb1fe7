//! Digests over many rows, for comparison with a source other than this disk.

use crate::row_codec::{ALARM, Columns, DELETE, LEASE_CHECKPOINT, LEASE_GRANT, LEASE_REVOKE, PUT, RowHead};
use crate::{Error, Readers, StableScan};
use netsy_api::ids::{LogIndex, Position, Revision};
use netsy_api::log::Row;
use std::collections::HashMap;
use xxhash_rust::xxh3::xxh3_128;

/// Rows per read transaction.
const STEP_ROWS: usize = 256;

/// A committed state of the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DigestPoint {
    /// The last entry applied.
    pub index: LogIndex,
    /// The revision after that entry.
    pub revision: Revision,
    /// The compaction revision after that entry.
    pub compact_revision: Revision,
}

/// A digest of everything readable at a [`DigestPoint`]: keys, uncompacted history, leases, alarms and system
/// records.
///
/// It is the sum of the checksums of the rows that compaction must keep, so it does not depend on how many of the others
/// a node has deleted so far. Computing it takes about 40 bytes for each key that existed at the compaction revision.
pub struct StateDigest {
    point: DigestPoint,
    row_sum: u64,
    history: u64,
    /// The latest row of each key as of the compaction, by the key's hash.
    keys: HashMap<[u8; 16], u64>,
    /// The latest row of each lease, alarm and system record.
    others: HashMap<[i64; 3], u64>,
}

impl StateDigest {
    /// The digest of no rows.
    pub fn new(point: DigestPoint) -> Self {
        Self { point, row_sum: 0, history: 0, keys: HashMap::new(), others: HashMap::new() }
    }

    /// Adds the next row in log order. Rows after the point are ignored.
    pub fn push(&mut self, row: &Row) {
        let columns = Columns::of(RowHead::of(row), &row.mutation);
        let checksum = columns.checksums().0;
        self.row_sum = self.row_sum.wrapping_add(checksum);
        if let Some(effect) = Effect::of(self.point, &columns) {
            self.apply(effect, checksum);
        }
    }

    /// The state that is digested.
    pub fn point(&self) -> DigestPoint {
        self.point
    }

    /// The sum of the checksums of all rows added, for comparison with [`Readers::row_digest_before`].
    pub fn row_sum(&self) -> u64 {
        self.row_sum
    }

    fn apply(&mut self, effect: Effect, checksum: u64) {
        match effect {
            Effect::History => self.history = self.history.wrapping_add(checksum),
            Effect::PutKey(key) => _ = self.keys.insert(key, checksum),
            Effect::DeleteKey(key) => _ = self.keys.remove(&key),
            Effect::Set(subject) => _ = self.others.insert(subject, checksum),
            Effect::Clear(subject) => _ = self.others.remove(&subject),
            Effect::Revoke(lease) => {
                self.others.remove(&[LEASE_GRANT, lease, 0]);
                self.others.remove(&[LEASE_CHECKPOINT, lease, 0]);
            }
        }
    }

    /// The digest of the rows added so far.
    pub fn finish(&self) -> u64 {
        self.keys.values().chain(self.others.values()).fold(self.history, |sum, row| sum.wrapping_add(*row))
    }
}

/// How a row changes the digest.
enum Effect {
    History,
    PutKey([u8; 16]),
    DeleteKey([u8; 16]),
    Set([i64; 3]),
    Clear([i64; 3]),
    Revoke(i64),
}

impl Effect {
    fn of(point: DigestPoint, row: &Columns<'_>) -> Option<Self> {
        let key = || xxh3_128(row.key.unwrap_or_default()).to_le_bytes();
        Some(match row.kind {
            _ if row.head.index > point.index => return None,
            _ if row.is_key_change() && row.head.revision > point.compact_revision => Self::History,
            PUT if !row.is_record() => Self::PutKey(key()),
            DELETE => Self::DeleteKey(key()),
            // At a fully compacted revision, a later entry may already have removed rows of the other kinds.
            _ if point.revision <= point.compact_revision => return None,
            PUT if row.value_bytes == 0 => Self::Clear(record_subject(row)),
            PUT => Self::Set(record_subject(row)),
            LEASE_GRANT | LEASE_CHECKPOINT => Self::Set([row.kind, row.lease?, 0]),
            LEASE_REVOKE => Self::Revoke(row.lease?),
            ALARM if row.create_revision == Some(0) => Self::Clear([ALARM, row.lease?, row.version?]),
            ALARM => Self::Set([ALARM, row.lease?, row.version?]),
            _ => return None,
        })
    }
}

fn record_subject(row: &Columns<'_>) -> [i64; 3] {
    let name = xxh3_128(row.key.unwrap_or_default());
    [PUT, (name >> 64) as i64, name as i64]
}

impl StableScan {
    /// Computes the [`StateDigest`] at `point` without reading values. `proceed` is called between reads and may sleep;
    /// if it returns false, the result is `None`.
    pub fn state_digest(&self, point: DigestPoint, mut proceed: impl FnMut() -> bool) -> Result<Option<u64>, Error> {
        let mut digest = StateDigest::new(point);
        while proceed() {
            let rows = self.next(STEP_ROWS, None, |row, checksum| Ok((Effect::of(point, row), checksum)))?;
            if rows.is_empty() {
                return Ok(Some(digest.finish()));
            }
            for (effect, checksum) in rows {
                if let Some(effect) = effect {
                    digest.apply(effect, checksum);
                }
            }
        }
        Ok(None)
    }
}

impl Readers {
    /// The wrapping sum of the checksums of the rows before `end`. It is derived from a total
    /// that the writer maintains in memory; none of those rows is read.
    pub fn row_digest_before(&self, end: Position) -> Result<u64, Error> {
        let pooled = self.acquire()?;
        let shared = self.shared();
        let _no_deletions = shared.deleting.lock();
        let state = shared.inventory.read().state.clone();
        let mut digest = state.row_digest;
        self.walk(&pooled, end..=state.end.position, false, |_, checksum| {
            digest = digest.wrapping_sub(checksum);
            Ok(true)
        })
        .map_err(|error| shared.record_if_damage(error))?;
        Ok(digest)
    }
}
