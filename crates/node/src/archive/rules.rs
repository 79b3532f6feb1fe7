//! What must hold before a Primary-elect seals the object log (R14, R29).

use netsy_runtime::simulation::is_mutant;

/// R14: a Primary-elect, unlike a replica, may use the object log only if it extends to the recorded reach.
pub(super) fn must_check_reach(is_elected: bool) -> bool {
    is_elected && !is_mutant("IgnoreReach")
}

/// R29: a Primary that the voters elected does not need the chunks that the bucket has lost.
pub(super) fn continues_after_gap() -> bool {
    !is_mutant("ContinuesShortLog")
}
