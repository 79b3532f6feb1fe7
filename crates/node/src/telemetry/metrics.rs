//! A node's metrics as plain counters. The `server` crate gives them their Prometheus names.

use super::alarm_causes::AlarmCauses;
use super::etcd::EtcdMetrics;
use crate::error::{NodeError, Unavailable};
use crate::host::disk::Disk;
use netsy_api::ids::NodeId;
use netsy_mvcc::Outcome;
use netsy_objects::calls::BucketMetrics;
use netsy_peer::CallError;
use netsy_protocol::command::ElectionEnd;
use netsy_runtime::histogram::{Calls, Count, Histogram, Work};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// How writes are committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum WritePath {
    /// By copies on the nodes' disks.
    Quorum,
    /// By upload to the object log, because of the cluster's settings or because the quorum is late (R8).
    ObjectLog,
}

impl WritePath {
    /// All paths, in the order of their discriminants.
    pub const ALL: [Self; 2] = [Self::Quorum, Self::ObjectLog];

    pub(crate) fn of(upload_at_once: bool) -> Self {
        if upload_at_once { Self::ObjectLog } else { Self::Quorum }
    }

    /// The name in logs and traces.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Quorum => "quorum",
            Self::ObjectLog => "object_log",
        }
    }
}

/// Metrics of the writes that this node served as Primary on one path.
#[derive(Debug, Default)]
pub struct PathMetrics {
    /// Time from a write's arrival to its commit.
    pub committed: Histogram<Calls>,
    /// Time until a write failed with an unknown outcome.
    pub failed: Histogram<Calls>,
    /// Switches from the other path to this one.
    pub switches: AtomicU64,
}

/// Metrics of the elections that this node ran as Elector.
#[derive(Debug, Default)]
pub struct ElectionMetrics {
    began: Mutex<Option<Instant>>,
    /// Durations, indexed by [`ElectionEnd`].
    seconds: [Histogram<Calls>; 4],
    /// Promises received.
    pub promised: AtomicU64,
    /// Promises refused.
    pub refused: AtomicU64,
    /// Promise requests that got no response.
    pub silent: AtomicU64,
    /// Nodes that this Elector marked as stopped because they were unreachable for too long.
    pub deregistered: AtomicU64,
}

impl ElectionMetrics {
    /// Durations of the elections with this outcome.
    pub fn ended(&self, end: ElectionEnd) -> &Histogram<Calls> {
        // The array has one element per variant.
        &self.seconds[end as usize]
    }

    pub(crate) fn begin(&self) {
        *self.began.lock() = Some(Instant::now());
    }

    pub(crate) fn end(&self, end: ElectionEnd, promised: usize, refused: usize, silent: usize) {
        if let Some(began) = self.began.lock().take() {
            self.ended(end).observe_duration(began.elapsed());
        }
        self.promised.fetch_add(promised as u64, Ordering::Relaxed);
        self.refused.fetch_add(refused as u64, Ordering::Relaxed);
        self.silent.fetch_add(silent as u64, Ordering::Relaxed);
    }
}

/// Durations of a background job, by outcome.
#[derive(Debug, Default)]
pub struct WorkMetrics {
    /// Successful runs.
    pub done: Histogram<Work>,
    /// Failed runs, which are retried.
    pub failed: Histogram<Work>,
}

impl WorkMetrics {
    pub(crate) fn ended<T, E>(&self, began: Instant, result: &Result<T, E>) {
        let which = if result.is_ok() { &self.done } else { &self.failed };
        which.observe_duration(began.elapsed());
    }
}

/// The newest snapshot in the bucket, as known to the node that writes snapshots.
#[derive(Clone, Copy, Debug)]
pub struct NewestSnapshot {
    /// When it was started.
    pub begun: std::time::Instant,
    /// Stored bytes of all its parts.
    pub bytes: u64,
}

/// Durations of requests forwarded to the Primary, by outcome.
#[derive(Debug, Default)]
pub struct ForwardMetrics {
    /// The Primary responded, possibly with an error.
    pub answered: Histogram<Calls>,
    /// The request was not executed, and is retried while the client waits.
    pub not_run: Histogram<Calls>,
    /// The request was sent, but got no response.
    pub unknown: Histogram<Calls>,
}

impl ForwardMetrics {
    pub(crate) fn ended<T>(&self, began: Instant, outcome: &Result<T, CallError>) {
        let which = match outcome {
            Ok(_) => &self.answered,
            Err(CallError::NotSent(_)) => &self.not_run,
            Err(CallError::Unknown(_)) => &self.unknown,
        };
        which.observe_duration(began.elapsed());
    }
}

/// Counts the local databases that this process quarantined and replaced. It is not part of [`Metrics`], because the
/// node does not outlive its database.
#[derive(Debug)]
pub struct QuarantineCounts {
    /// Databases that were restored backups (R11).
    pub backups: AtomicU64,
    /// Databases with entries that a recovery discarded (R12).
    pub given_up: AtomicU64,
}

/// This process's counts of quarantined databases.
pub static QUARANTINED: QuarantineCounts = QuarantineCounts { backups: AtomicU64::new(0), given_up: AtomicU64::new(0) };

/// Counters and gauges of a node.
#[derive(Debug, Default)]
pub struct Metrics {
    /// Calls to object storage.
    pub store: Arc<BucketMetrics>,
    /// Writes served as Primary, indexed by [`WritePath`].
    paths: [PathMetrics; WritePath::ALL.len()],
    /// Times the quorum was late.
    pub late_quorums: AtomicU64,
    /// Elections run as Elector.
    pub elections: ElectionMetrics,
    /// Requests forwarded to the Primary.
    pub passed_on: ForwardMetrics,
    /// Time from this node's election until it serves requests.
    pub take_overs: Histogram<Calls>,
    /// Duration of a local commit, including its sync.
    pub local_commits: Histogram<Calls>,
    /// Time to write and sync the write-ahead log in a local commit.
    pub local_syncs: Histogram<Calls>,
    /// Entries per local commit.
    pub batches: Histogram<Count>,
    /// Entries made durable locally.
    pub entries: AtomicU64,
    /// Time from a chunk's first upload attempt until it is uploaded.
    pub chunk_creates: Histogram<Calls>,
    /// Chunks uploaded.
    pub chunks: AtomicU64,
    /// Stored bytes of the uploaded chunks.
    pub chunk_bytes: AtomicU64,
    /// Bytes of keys and values in entries made durable locally.
    pub entry_bytes: AtomicU64,
    /// Chunk upload attempts that failed and were retried.
    pub chunk_retries: AtomicU64,
    /// Segments written.
    pub segments: AtomicU64,
    /// Snapshots written.
    pub snapshots: AtomicU64,
    /// Background jobs that failed and will be retried: snapshots, merges and garbage collection.
    pub background_failures: AtomicU64,
    /// Time to write a snapshot.
    pub snapshot_times: WorkMetrics,
    /// Duration of garbage collection: finding obsolete objects and deleting them.
    pub garbage_collections: WorkMetrics,
    /// Time to load the part of the object log that the local database lacked.
    pub log_reads: WorkMetrics,
    /// `None` if there is no snapshot, or if another node writes them.
    pub newest_snapshot: Mutex<Option<NewestSnapshot>>,
    /// Leases that expired.
    pub leases_expired: AtomicU64,
    /// Leases granted as Primary.
    pub leases_granted: AtomicU64,
    /// Leases revoked as Primary, including those that expired.
    pub leases_revoked: AtomicU64,
    /// Leases renewed as Primary.
    pub leases_renewed: AtomicU64,
    /// Time to delete the rows that a compaction released.
    pub compactions: WorkMetrics,
    /// Rows deleted by compaction.
    pub rows_compacted: AtomicU64,
    /// Local database: bytes of the file.
    pub db_bytes: AtomicU64,
    /// Local database: bytes of it in use, without the backlog.
    pub db_bytes_in_use: AtomicU64,
    /// Local database: bytes of compacted rows that wait for an upload or for their deletion.
    pub compaction_backlog_bytes: AtomicU64,
    /// Stored bytes of the history in the bucket. `None`: it has no limit, or another node collects garbage.
    pub history_bytes: Mutex<Option<u64>>,
    /// Its limit; 0: none.
    pub history_bytes_max: AtomicU64,
    /// Garbage collections in which that limit deleted history within the retention.
    pub history_shortenings: AtomicU64,
    /// The size of the local database's file system, in bytes.
    pub disk_bytes: AtomicU64,
    /// The bytes available on that file system.
    pub disk_bytes_available: AtomicU64,
    /// Terms in which this node has seen a Primary serve.
    pub leader_changes: AtomicU64,
    /// Writes that were proposed or forwarded and have no response yet.
    pub proposals_pending: AtomicU64,
    /// Writes that ended without a definite outcome.
    pub proposals_failed: AtomicU64,
    /// What only etcd's dashboards and alerts read.
    pub etcd: EtcdMetrics,
    /// Round-trip times of pings, by peer.
    round_trips: Mutex<BTreeMap<NodeId, Arc<Histogram<Calls>>>>,
    pub(crate) alarm_causes: AlarmCauses,
    local_fault: Mutex<Option<String>>,
}

impl Metrics {
    /// Creates metrics that share the bucket's call counters.
    pub(crate) fn with(store: Arc<BucketMetrics>) -> Self {
        Self { store, ..Self::default() }
    }

    /// Metrics of the writes that this node served as Primary on `path`.
    pub fn path(&self, path: WritePath) -> &PathMetrics {
        // The array has one element per variant.
        &self.paths[path as usize]
    }

    pub(crate) fn round_trips(&self, node_id: &NodeId) -> Arc<Histogram<Calls>> {
        self.round_trips.lock().entry(node_id.clone()).or_default().clone()
    }

    pub(crate) fn forget_peer(&self, node_id: &NodeId) {
        self.round_trips.lock().remove(node_id);
    }

    /// Updates the lease counters for a write that created an entry.
    pub(crate) fn lease(&self, outcome: &Outcome) {
        let count = match outcome {
            Outcome::LeaseGrant { .. } => &self.leases_granted,
            Outcome::LeaseRevoke => &self.leases_revoked,
            Outcome::LeaseExpire { revoked: true } => {
                self.leases_expired.fetch_add(1, Ordering::Relaxed);
                &self.leases_revoked
            }
            _ => return,
        };
        count.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn local_commit(&self, took: Duration, sync: Duration, entries: usize, bytes: usize) {
        self.local_commits.observe_duration(took);
        self.local_syncs.observe_duration(sync);
        self.batches.observe(entries as u64);
        self.entry_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        self.entries.fetch_add(entries as u64, Ordering::Relaxed);
    }

    /// Counts a write as pending until the returned guard is dropped.
    pub fn proposal(&self) -> Proposal<'_> {
        self.proposals_pending.fetch_add(1, Ordering::Relaxed);
        Proposal { metrics: self, failed: true }
    }

    pub(crate) fn set_local_fault(&self, fault: Option<String>) {
        *self.local_fault.lock() = fault;
    }

    /// Why the local database currently cannot be written, if so.
    pub fn local_fault(&self) -> Option<String> {
        self.local_fault.lock().clone()
    }

    /// The last measurement of the data directory's disk. Its size is 0 before the first.
    pub(crate) fn disk(&self) -> Disk {
        Disk {
            size: self.disk_bytes.load(Ordering::Relaxed),
            available: self.disk_bytes_available.load(Ordering::Relaxed),
        }
    }
}

/// A pending write. Dropping it without a response counts it as failed, as when the client gives up.
#[derive(Debug)]
pub struct Proposal<'a> {
    metrics: &'a Metrics,
    failed: bool,
}

impl Proposal<'_> {
    /// Records that the write got a definite response, which may be a rejection.
    pub fn responded(mut self) {
        self.failed = false;
    }

    /// Records the result of a write on this node.
    pub(crate) fn ended(self, error: Option<&NodeError>) {
        match error {
            // After `NotPrimary` the write had no effect, and is forwarded to the Primary.
            None | Some(NodeError::Mvcc(_) | NodeError::Unavailable(Unavailable::NotPrimary)) => self.responded(),
            Some(_) => {}
        }
    }
}

impl Drop for Proposal<'_> {
    fn drop(&mut self) {
        self.metrics.proposals_pending.fetch_sub(1, Ordering::Relaxed);
        if self.failed {
            self.metrics.proposals_failed.fetch_add(1, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_writes_without_a_definite_outcome_count_as_failed() {
        let metrics = Metrics::default();
        let counts = || {
            let of = |figure: &AtomicU64| figure.load(Ordering::Relaxed);
            (of(&metrics.proposals_pending), of(&metrics.proposals_failed))
        };
        let first = metrics.proposal();
        let second = metrics.proposal();
        assert_eq!(counts(), (2, 0));
        first.ended(None);
        second.ended(Some(&NodeError::Mvcc(netsy_mvcc::Error::Compacted)));
        metrics.proposal().ended(Some(&Unavailable::NotPrimary.into()));
        assert_eq!(counts(), (0, 0));
        metrics.proposal().ended(Some(&Unavailable::LeaderChanged.into()));
        drop(metrics.proposal());
        assert_eq!(counts(), (0, 2));
    }
}
