//! The decision of a refill that the simulator breaks.

use netsy_mutants::{Mutant, is_mutant};

/// R28: a Primary refills the bucket only after the voters have confirmed its term.
pub(super) fn must_confirm_refill() -> bool {
    !is_mutant(Mutant::RefillsUnconfirmed)
}
