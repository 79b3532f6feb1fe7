//! Which rows a compaction releases, and when they may be deleted (section 6).

use crate::apply::store::{Generation, SharedStore};
use netsy_api::ids::{LogIndex, Revision};
use netsy_mutants::{Mutant, is_mutant};

/// Rows are released no further than `revision` and `logged`, as their deletion awaits only the upload of `logged`.
pub(super) fn release_bounds(revision: Revision, logged: LogIndex) -> (Revision, LogIndex) {
    if is_mutant(Mutant::RowsOfNewestGo) {
        return (Revision(i64::MAX), logged);
    }
    if is_mutant(Mutant::DeadRowsGoBeforeLogged) {
        return (revision, LogIndex(u64::MAX));
    }
    (revision, logged)
}

/// Releasing rows deletes none, so it waits for no upload.
pub(super) fn upload_before_release(logged: LogIndex) -> Option<LogIndex> {
    // These need later entries to arrive meanwhile.
    if is_mutant(Mutant::RowsOfNewestGo) || is_mutant(Mutant::DeadRowsGoBeforeLogged) {
        return Some(logged);
    }
    None
}

/// Rows are released only from a state that matches the database, so an `installed` snapshot must be applied first.
pub(super) fn apply_before_release(installed: LogIndex) -> Option<LogIndex> {
    if is_mutant(Mutant::CompactionDeletesFromSnapshot) {
        return None;
    }
    Some(installed)
}

/// Rows are deleted only after they are uploaded to the object log, so that a restore needs none from this node.
pub(super) fn upload_before_deletion(logged: LogIndex) -> Option<LogIndex> {
    if is_mutant(Mutant::RowsGoBeforeLogged) {
        return None;
    }
    Some(logged)
}

/// A snapshot may hold older rows of the keys that `state` released. Deleting the newer rows would resurrect those.
pub(super) fn may_delete(store: &SharedStore, state: Generation) -> bool {
    if is_mutant(Mutant::CompactionDeletesFromSnapshot) {
        return store.read().generation() == state;
    }
    !store.is_replaced(state)
}
