//! Keeps the bucket compact and restorable: merges chunks, writes snapshots and collects garbage (`schedule`,
//! `writer`, `history_limit`, `ages_file`), checks and repairs the result (`check`, `start_check`, `repair`), and judges whether it
//! can be restored from (`results`, `verdict`).

mod ages_file;
pub(crate) mod check;
pub(crate) mod complete_until;
mod history_limit;
mod last_stop;
mod repair;
mod results;
pub(crate) mod schedule;
mod start_check;
#[cfg(test)]
mod tests;
pub(crate) mod verdict;
mod writer;

use crate::apply::AppliedState;
use crate::cluster::Registry;
use crate::config::NodeConfig;
use crate::driver::Driver;
use crate::integrity::Integrity;
use crate::log::LocalLog;
use crate::telemetry::metrics::Metrics;
use crate::write::LogThread;
use netsy_bucket::format::LogPoint;
use netsy_bucket::log::ObjectLog;
use netsy_bucket::snapshot::CheckedSnapshot;
use netsy_objects::layout::KeyId;
use std::sync::Arc;
use tokio::time::Instant;

pub(crate) struct Snapshotter {
    pub(crate) config: Arc<NodeConfig>,
    pub(crate) state: Arc<AppliedState>,
    pub(crate) local: Arc<LocalLog>,
    pub(crate) log_thread: Arc<LogThread>,
    pub(crate) object_log: ObjectLog,
    pub(crate) registry: Arc<Registry>,
    pub(crate) driver: Arc<Driver>,
    pub(crate) integrity: Arc<Integrity>,
    pub(crate) metrics: Arc<Metrics>,
    /// `limits.history_bytes_max`.
    pub(crate) history_bytes_max: Option<u64>,
    pub(crate) errors: schedule::Errors,
}

/// The state at the last snapshot.
struct Last {
    covers: LogPoint,
    /// Its data key, if it is encrypted.
    key: Option<KeyId>,
    rows: u64,
    rows_bytes: u64,
    /// The node's `entry_bytes` counter at that time.
    bytes: u64,
    /// Stored bytes of the log after it that were written before `bytes` was read.
    earlier_log_bytes: u64,
    at: Instant,
    /// The earliest time for the next snapshot, regardless of the thresholds.
    rest_until: Instant,
    checked: Option<CheckedSnapshot>,
}
