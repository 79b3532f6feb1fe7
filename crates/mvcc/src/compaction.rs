//! Physical compaction: incrementally removes the history that a logical compaction has made unreadable.

use crate::store::Store;
use netsy_api::ids::{LogIndex, Position, Revision};

/// The progress of physical compaction.
#[derive(Debug, Default)]
pub(crate) struct Compaction {
    /// The next key of the current pass over the index, and the revision that the pass compacts to.
    pass: Option<(Box<[u8]>, Revision)>,
    /// The revision of the last finished pass. History below it is gone from the index.
    finished: Revision,
    /// Key versions removed so far.
    versions: u64,
}

/// The result of one step of physical compaction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CompactStep {
    /// Rows to delete from the local database, once no reader holds their positions.
    ///
    /// Delete them in this order or atomically: after any prefix, the remaining rows still load to the same state. The
    /// versions of keys come last, and those of different keys may be reordered, also across steps with no other rows
    /// between them. All belong to entries up to `logged` whose revision is at most the compaction revision.
    pub removed: Vec<Position>,
    /// Whether this and earlier steps have returned every row that the visible compaction, capped at `through`, can
    /// remove.
    pub done: bool,
    /// Whether a reader's pin blocks further progress. Call again later.
    pub waiting: bool,
}

impl Store {
    /// Compacts the next `budget` keys (at least one), or fewer if they have thousands of versions to remove.
    ///
    /// Call it under the write lock. It does not compact above `through`, and holds back rows that an entry after
    /// `logged` superseded, because the caller only knows that the earlier ones are safe to delete.
    pub fn compact_index(&mut self, budget: usize, through: Revision, logged: LogIndex) -> CompactStep {
        let budget = budget.max(1);
        let mut removed = Vec::new();

        let (from, floor) = match self.compaction.pass.take() {
            Some(pass) => pass,
            None => {
                // Between passes, collect the superseded rows of leases, alarms, compactions and system records.
                self.take_dead_rows(budget, logged, &mut removed);
                let wanted = self.visible.compact.min(through);
                let floor = self.pins.lowest().map_or(wanted, |pinned| pinned.min(wanted));
                if floor <= self.compaction.finished {
                    let is_blocked_by_pin = wanted > self.compaction.finished;
                    let has_more_rows = removed.len() >= budget;
                    let done = !is_blocked_by_pin && !has_more_rows;
                    return CompactStep { removed, done, waiting: is_blocked_by_pin && !has_more_rows };
                }
                (Box::default(), floor)
            }
        };

        assert!(floor > self.compaction.finished, "physical compaction goes backwards, to {floor}");
        assert!(floor <= self.visible.compact, "physical compaction to {floor} would remove readable history");

        let Self { index, cache, compaction, ledger, .. } = self;
        let next = index.compact(&from, budget, floor, |version| {
            cache.remove(version.slot, version.position);
            ledger.remove(version.position);
            removed.push(version.position);
            compaction.versions += 1;
        });

        match next {
            Some(next) => self.compaction.pass = Some((next, floor)),
            None => self.compaction.finished = floor,
        }
        CompactStep { removed, done: false, waiting: false }
    }

    /// The revision below which history is gone from the index. [`Self::compact_index`] has returned all its rows.
    pub fn compacted_physically(&self) -> Revision {
        self.compaction.finished
    }

    /// Key versions, including tombstones, that [`Self::compact_index`] has removed from this store.
    pub fn compacted_versions(&self) -> u64 {
        self.compaction.versions
    }

    /// Takes the lease, alarm, compaction and system record rows that a compacted entry superseded.
    fn take_dead_rows(&mut self, budget: usize, logged: LogIndex, removed: &mut Vec<Position>) {
        let revision = self.compaction.finished;
        let by = self.visible.index.min(logged);
        for rows in [&mut self.dead_rows, &mut self.writer.dead_rows] {
            while let Some(dead) = rows.front()
                && dead.revision <= revision
                && dead.by <= by
                && removed.len() < budget
            {
                removed.push(dead.position);
                rows.pop_front();
            }
        }
    }
}
