//! Replication: the commit index (R5), log reconciliation (R7), and both ends of a replication stream (R8).

pub mod commit;
pub(crate) mod local_log;
pub(crate) mod log_handler;
pub(crate) mod primary;
pub mod reconcile;
pub(crate) mod replica;
pub(crate) mod rules;
pub(crate) mod snapshots;
pub(crate) mod streams;
pub(crate) mod truncation;
pub(crate) mod watch_floor;
