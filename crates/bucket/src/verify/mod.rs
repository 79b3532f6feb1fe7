//! Reads a bucket back, to find out whether it can be restored from.

mod allowance;
mod history;
pub mod keyless;
pub mod unwrap_check;
pub mod usage;
mod verifier;

pub use allowance::READ_BACK_BYTES_PER_MONTH;
pub use history::HistoryStart;
pub use verifier::{ScrubBudget, Verdict, Verifier};
