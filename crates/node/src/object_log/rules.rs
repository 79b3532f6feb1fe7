//! What must hold before a Primary-elect seals the object log (R12, R14, R29).

use netsy_api::ids::Term;
use netsy_mutants::{Mutant, is_mutant};

/// R14: a Primary-elect, unlike a replica, may use the object log only if it extends to the recorded reach.
pub(super) fn must_check_reach(is_elected: bool) -> bool {
    is_elected && !is_mutant(Mutant::IgnoreReach)
}

/// R12: entries that the takeover discards leave the database before anything is uploaded. This is a second line of
/// defence, because every reader stops before them (docs/decisions/0009-recovery-log.md).
pub(super) fn seal_awaits_truncation() -> bool {
    !is_mutant(Mutant::SealBeforeTruncate)
}

/// R29: a Primary that the voters elected does not need the chunks that the bucket has lost.
pub(super) fn continues_after_gap() -> bool {
    !is_mutant(Mutant::ContinuesShortLog)
}

/// R29: only the seal after a gap follows an entry of its own term. A Primary-elect has that entry if the term of its `own`
/// entry there is the `seal`'s.
pub(super) fn may_cross_gap(own: Option<Term>, seal: Term) -> bool {
    own == Some(seal) && !is_mutant(Mutant::GapStopsSuccessor)
}
