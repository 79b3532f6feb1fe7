//! What the applied state may expect of the local database, which can lag behind it or be replaced by a snapshot.

use super::store::{Generation, ReadEpoch, SharedStore};
use netsy_api::ids::{LogIndex, Position};
use netsy_mutants::{Mutant, is_mutant};

/// R8: a value may leave memory once it is `stored`. Rows beyond the `applied` ones may still be truncated.
pub(super) fn evictable_through(applied: Position, stored: Position) -> Position {
    if is_mutant(Mutant::UnstoredValuesEvicted) {
        return applied;
    }
    applied.min(stored)
}

/// Entries up to the end of an `installed` snapshot are gone from the database, and need no applying.
pub(super) fn is_in_snapshot(index: LogIndex, installed: LogIndex) -> bool {
    index <= installed && !is_mutant(Mutant::ApplyIgnoresInstall)
}

/// If another snapshot was `installed` during the load of the one that ends at `loaded`, the rows were a mix of both.
pub(super) fn is_consistent_load(loaded: LogIndex, installed: LogIndex) -> bool {
    loaded == installed || is_mutant(Mutant::ApplyIgnoresInstall)
}

/// A read continues only in the state in which it began: a later one may have compacted its revision.
pub(crate) fn may_continue_read(epoch: &ReadEpoch, current: Generation) -> bool {
    epoch.state() == current || is_mutant(Mutant::ReadAcrossInstall)
}

/// A snapshot of `state` cannot be completed once its rows may be gone.
pub(crate) fn may_continue_snapshot(store: &SharedStore, state: Generation) -> bool {
    !store.is_replaced(state) || is_mutant(Mutant::SnapshotAcrossInstall)
}
