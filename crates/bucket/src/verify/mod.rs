//! Reads a bucket back, to find out whether it can be restored from.

mod audit;
mod history;
pub mod keyless;
pub mod unwrap_check;
pub mod usage;

pub use audit::{Auditor, ScrubBudget, Verdict};
pub use history::HistoryStart;
