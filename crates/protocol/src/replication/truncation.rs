//! The decisions to delete entries from the local log (R7, R12). Those that return an index return the last one to
//! keep, or `None` if nothing is to be deleted.

use super::local_log::{LocalLog, Merge};
use crate::manifest::Recovered;
use crate::message::Append;
use crate::reconcile::Runs;
use netsy_api::ids::{LogIndex, Term};
use netsy_mutants::{Mutant, is_mutant};

/// R7: against the Primary of `term`, whose log ends at `end` and matches through `common`, a replica deletes only from
/// the first conflicting index, or entries past that end whose term is below the Primary's.
pub(crate) fn against_primary(own: &Runs, term: Term, common: LogIndex, end: LogIndex) -> Option<LogIndex> {
    let first_unmatched = own.term_at(common.next())?;
    if is_mutant(Mutant::ReconcileAlwaysTruncates) {
        return Some(common);
    }
    let conflicts = common < end;
    (conflicts || first_unmatched < term).then_some(common)
}

/// R7: a delayed append from a closed stream deletes nothing.
pub(super) fn against_closed_stream(log: &LocalLog, append: &Append) -> Option<LogIndex> {
    if is_mutant(Mutant::OldMessageTruncates) && log.promised() == append.term {
        return Some(append.last().last_index).filter(|end| (log.applied()..log.end().last_index).contains(end));
    }
    None
}

/// R7: against chunks of the object log that end at `end`, a node deletes only from where the terms differ.
pub(crate) fn against_object_log(own: &Runs, applied: LogIndex, merge: Merge, end: LogIndex) -> Option<LogIndex> {
    if is_mutant(Mutant::ReconcileAlwaysTruncates)
        && merge.store_from.is_none()
        && (applied..own.end().last_index).contains(&end)
    {
        return Some(end);
    }
    merge.truncate_after
}

/// R12: a Primary-elect deletes the entries of terms before the recovery that are neither in the kept log nor in the
/// object log, which ends at `uploaded`. The first Primary after the recovery uploaded its whole log (R4).
pub(crate) fn after_recovery(own: &Runs, uploaded: LogIndex, recovered: Recovered) -> Option<LogIndex> {
    if is_mutant(Mutant::GivenUpComesBack) {
        return None;
    }
    let kept = uploaded.max(recovered.index);
    (own.term_at(kept.next())? < recovered.term).then_some(kept)
}

/// R12: a conflict with a log of term `source` is judged only by a manifest or a Welcome that is at least as new.
pub(super) fn may_judge_conflict(source: Term, known: Option<Term>) -> bool {
    known >= Some(source) || is_mutant(Mutant::HaltUnlearned)
}

/// R12: a conflicting entry from before the last recovery was discarded by it, so its node rebuilds instead of halting.
pub(super) fn was_discarded(entry: Term, recovered: Option<Recovered>) -> bool {
    recovered.is_some_and(|recovered| entry < recovered.term) && !is_mutant(Mutant::HaltOnRecovered)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::runs;

    #[test]
    fn a_replica_keeps_entries_of_the_primarys_term_past_its_declared_end() {
        let keep = |own: &[(u64, u64)], end| against_primary(&runs(own), Term(3), LogIndex(5), LogIndex(end));
        assert_eq!(keep(&[(1, 5)], 9), None, "a prefix");
        assert_eq!(keep(&[(1, 8)], 9), Some(LogIndex(5)), "a conflict");
        assert_eq!(keep(&[(1, 8)], 5), Some(LogIndex(5)), "an earlier term past the end");
        assert_eq!(keep(&[(1, 5), (3, 8)], 5), None, "the Primary's term past the end");
    }

    #[test]
    fn only_a_conflict_with_the_object_log_deletes_entries() {
        let keep = |merge| against_object_log(&runs(&[(1, 9)]), LogIndex(2), merge, LogIndex(7));
        assert_eq!(keep(Merge { truncate_after: None, store_from: None }), None);
        assert_eq!(keep(Merge { truncate_after: Some(LogIndex(4)), store_from: Some(LogIndex(5)) }), Some(LogIndex(4)));
    }

    #[test]
    fn a_recovery_discards_only_earlier_terms_that_were_not_kept_or_uploaded() {
        let recovered = Recovered { term: Term(4), index: LogIndex(5) };
        let keep = |own: &[(u64, u64)], uploaded| after_recovery(&runs(own), LogIndex(uploaded), recovered);
        assert_eq!(keep(&[(1, 9)], 3), Some(LogIndex(5)));
        assert_eq!(keep(&[(1, 9)], 7), Some(LogIndex(7)));
        assert_eq!(keep(&[(1, 5)], 3), None);
        assert_eq!(keep(&[(1, 5), (4, 9)], 5), None);
    }
}
