//! Why the engine rejects an operator's request.

use netsy_api::ids::{NodeId, Term};
use thiserror::Error;

/// The reason in a [`Report::Declined`](crate::command::Report::Declined).
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Rejection {
    #[error("this node is not Primary")]
    NotPrimary,
    /// A leadership transfer has no successor yet. A retry may succeed.
    #[error("no such voter has caught up")]
    NotCaughtUp,
    /// Nobody could elect the successor of a leadership transfer. A retry may succeed.
    #[error("there is currently no Elector")]
    NoElector,
    #[error("node {0} is a learner: promote it first, or name another node")]
    Learner(NodeId),
    #[error("a leadership transfer is in progress")]
    TransferInProgress,
    #[error("the leadership transfer timed out")]
    TransferTimedOut,
    #[error("quorum must be -1, 0 or a number of replicas, and copies_min at least 1")]
    InvalidQuorum,
    #[error("node {0} is running: stop it first")]
    NodeRunning(NodeId),
    #[error("the cluster has moved past term {0}")]
    TermPassed(Term),
    /// A precondition of a move to another bucket does not hold (R31).
    #[error("{0}")]
    Move(&'static str),
    /// A recovery from quorum loss is not needed or not possible (R12).
    #[error("{0}")]
    Recovery(String),
}
