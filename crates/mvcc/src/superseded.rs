//! Releases the superseded rows of system records, leases and alarms without a compaction.
//!
//! These have no history that a client could read, and etcd keeps none. A cluster that never compacts must not either.
//! The rows of [writers](crate::last_writer) belong to the history of keys, and are left to compaction.

use crate::store::Store;
use netsy_api::ids::{LogIndex, Position};

/// Bytes of system records after which their superseded rows are released, however few they are.
const RECORD_BYTES_MAX: usize = 256 << 10;

#[derive(Debug, Default)]
pub(crate) struct Superseded {
    /// Written or loaded since rows were last released.
    pub(crate) record_bytes: usize,
    /// Rows that entries up to here superseded may be missing from the local database.
    pub(crate) deleted_through: LogIndex,
}

impl Store {
    /// Whether at least `rows_min` rows are superseded, or fewer that may be large.
    pub fn has_superseded_rows(&self, rows_min: usize) -> bool {
        let are_large = self.superseded.record_bytes >= RECORD_BYTES_MAX;
        self.dead_rows.len() >= if are_large { 1 } else { rows_min }
    }

    /// Takes up to `rows_max` rows that visible entries up to `through` superseded. They must be deleted like those of
    /// [`compact_index`](Self::compact_index), and in the order of all calls to both.
    pub fn take_superseded_rows(&mut self, rows_max: usize, through: LogIndex) -> Vec<Position> {
        let through = through.min(self.visible.index);
        let count = self.dead_rows.iter().take(rows_max).take_while(|dead| dead.by <= through).count();
        self.superseded.record_bytes = 0;
        self.dead_rows.drain(..count).map(|dead| dead.position).collect()
    }

    /// Call it before deleting rows that [`take_superseded_rows`](Self::take_superseded_rows) returned for `through`.
    pub fn deleting_superseded_rows(&mut self, through: LogIndex) {
        self.superseded.deleted_through = self.superseded.deleted_through.max(through);
    }

    /// Whether the rows of all system records, leases and alarms that existed at `index` are known to be stored.
    pub fn has_records_at(&self, index: LogIndex) -> bool {
        index >= self.superseded.deleted_through
    }
}
