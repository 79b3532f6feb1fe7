//! Membership: who votes, the quorum sizes, and changes of either (R10, R11).

pub(crate) mod change;
pub mod quorum;
pub(crate) mod registry;
mod rules;
mod voter_plan;
pub mod witness;
