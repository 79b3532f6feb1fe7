//! Released items that others have superseded.

use crate::bucket::StoreError;
use crate::calls::{CallCounts, CallOutcome};
use std::fmt;

impl StoreError {
    /// The former name of [`outcome_unknown`](Self::outcome_unknown).
    #[deprecated(note = "renamed to `outcome_unknown`")]
    pub fn unclear(op: &'static str, key: impl Into<String>, reason: impl fmt::Display) -> Self {
        Self::outcome_unknown(op, key, reason)
    }

    /// The former name of [`is_outcome_unknown`](Self::is_outcome_unknown).
    #[deprecated(note = "renamed to `is_outcome_unknown`")]
    pub fn is_unclear(&self) -> bool {
        self.is_outcome_unknown()
    }
}

impl CallCounts {
    /// The former name of [`count_of`](Self::count_of).
    #[deprecated(note = "renamed to `count_of`")]
    pub fn ended(&self, end: CallOutcome) -> u64 {
        self.count_of(end)
    }
}
