//! When a write may be acknowledged or reported as durable (R5, R8, R9).
//!
//! `is_mutant` is true only in simulator runs that break a rule on purpose, to show that the checks notice.

use super::proposal::Written;
use super::publisher::{PendingResponse, Publisher};
use super::worker::NotStored;
use crate::error::NodeError;
use netsy_api::ids::LogIndex;
use netsy_mutants::{Mutant, is_mutant};

/// R5: the log thread stops after a failed commit, as a later operation's durability would cover the lost entries.
pub(super) fn after_failed_commit(failure: NotStored) -> Result<(), NotStored> {
    if is_mutant(Mutant::DurableAfterFailedCommit) {
        return Ok(());
    }
    Err(failure)
}

/// R8: a node may have `applied` more than it stores. Its database marks only entries up to its own `end` as applied,
/// because after a crash other entries may follow that end before they are committed.
pub(super) fn stored_applied_index(applied: LogIndex, end: LogIndex) -> LogIndex {
    if is_mutant(Mutant::AppliedIndexUncapped) { applied } else { applied.min(end) }
}

/// R8: a Primary applies what is `committed` before it rolls back.
pub(super) fn apply_before_rollback(committed: LogIndex) -> Option<LogIndex> {
    if is_mutant(Mutant::RollbackBeforeApply) {
        return None;
    }
    Some(committed)
}

/// R8: a response is sent in log order, once everything that it depends on is committed. `is_next` means that no
/// earlier response is waiting.
pub(super) fn may_respond(pending: &PendingResponse, committed: LogIndex, is_next: bool) -> bool {
    // The simulator's deliberate bug: a result without an entry does not wait for the entries that it has read.
    let created_entry = pending.result.as_ref().is_ok_and(|response| response.written.created_entry);
    if is_mutant(Mutant::ProofAlone) && !created_entry {
        return true;
    }

    pending.index <= committed && is_next
}

/// R9: returns the test for whether the result of a request that arrives now needs leadership confirmation. An entry's
/// commit confirms leadership. A result without an entry, including an error from the state machine, is a read of state
/// that may be stale.
pub(crate) fn confirmation_rule(publisher: &Publisher) -> fn(&Result<Written, NodeError>) -> bool {
    // The simulator's deliberate bugs: never confirm, or rely on the commit of an earlier write that still waits.
    if is_mutant(Mutant::UnprovenAnswers) || (is_mutant(Mutant::CommitBeforeProves) && publisher.waiting() > 0) {
        return |_| false;
    }

    |result| match result {
        Ok(written) => !written.created_entry,
        Err(error) => matches!(error, NodeError::Mvcc(_)),
    }
}
