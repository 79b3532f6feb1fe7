//! Plans the writes that give a running cluster's keys the values of an earlier [`State`](crate::State).
//!
//! Nothing here calls the cluster. The caller reads its keys into a [`Planner`], checks that the source holds that
//! cluster's past, and sends each [`Step`] of the [`Plan`].

mod plan;
mod planner;
mod source;

pub use plan::{Action, Plan, Step};
pub use planner::Planner;
pub use source::{IdentityMatch, OtherHistory, shares_database};
