//! Deliberately broken variants of the rules, for the simulator to catch.
//!
//! To add one, name it in `list.rs`. Then call [`is_mutant`] in a short function that decides only that rule: after the real
//! rule if the function is one expression, otherwise in an early return above it. The code that does the work calls the
//! function, and has no switch. A test in `testing/sim` checks that.
//!
//! In a release build without the feature `switches`, every switch is the constant `false`.

mod list;

pub use list::Mutant;
use std::cell::Cell;

const HAS_SWITCHES: bool = cfg!(any(debug_assertions, feature = "switches"));

thread_local! {
    static ACTIVE: Cell<Option<Mutant>> = const { Cell::new(None) };
}

/// The rule that this thread breaks.
#[inline]
pub fn active_mutant() -> Option<Mutant> {
    if HAS_SWITCHES { ACTIVE.get() } else { None }
}

/// Whether this thread breaks a rule in the way of `mutant`.
#[inline]
pub fn is_mutant(mutant: Mutant) -> bool {
    active_mutant() == Some(mutant)
}

/// Runs `work` under `mutant`, or with the real rules.
pub fn with_mutant<T>(mutant: Option<Mutant>, work: impl FnOnce() -> T) -> T {
    struct Restore(Option<Mutant>);
    impl Drop for Restore {
        fn drop(&mut self) {
            ACTIVE.set(self.0);
        }
    }

    assert!(HAS_SWITCHES || mutant.is_none(), "a mutant needs a debug build, or the feature `switches`");
    let _restore = Restore(ACTIVE.replace(mutant));
    work()
}
