//! The compact revision in effect at each log index. A snapshot records the one at its last entry.

use netsy_api::ids::{LogIndex, Revision};
use parking_lot::Mutex;
use std::collections::VecDeque;

/// The most compactions remembered. Snapshots cover recent entries, so older ones are not needed.
const KEPT_MAX: usize = 4096;

/// Compactions with the index of the entry that contains each, ascending.
pub(crate) struct CompactionHistory(Mutex<VecDeque<(LogIndex, Revision)>>);

impl CompactionHistory {
    /// Starts with the compact revision in effect at `index`.
    pub(crate) fn new(index: LogIndex, revision: Revision) -> Self {
        Self(Mutex::new(VecDeque::from([(index, revision)])))
    }

    /// Resets the history to the compact revision in effect at `index`.
    pub(crate) fn begin(&self, index: LogIndex, revision: Revision) {
        *self.0.lock() = VecDeque::from([(index, revision)]);
    }

    /// Discards the compactions in entries after `last`, which were rolled back.
    pub(crate) fn roll_back(&self, last: LogIndex) {
        let mut all = self.0.lock();
        while all.len() > 1 && all.back().is_some_and(|(at, _)| *at > last) {
            all.pop_back();
        }
    }

    pub(crate) fn push(&self, index: LogIndex, revision: Revision) {
        let mut all = self.0.lock();
        all.push_back((index, revision));
        if all.len() > KEPT_MAX {
            all.pop_front();
        }
    }

    /// The compact revision once the entry at `index` is applied; `None` if it is no longer remembered.
    pub(crate) fn at(&self, index: LogIndex) -> Option<Revision> {
        let all = self.0.lock();
        let after = all.partition_point(|(at, _)| *at <= index);
        after.checked_sub(1).and_then(|last| all.get(last)).map(|(_, revision)| *revision)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lookup_returns_the_newest_compaction_at_or_before_the_index() {
        let all = CompactionHistory::new(LogIndex(10), Revision(-1));
        all.push(LogIndex(12), Revision(5));
        all.push(LogIndex(20), Revision(9));
        let at = |index| all.at(LogIndex(index)).map(|r| r.0);
        assert_eq!(
            [at(9), at(10), at(11), at(12), at(19), at(25)],
            [None, Some(-1), Some(-1), Some(5), Some(5), Some(9)]
        );
    }
}
