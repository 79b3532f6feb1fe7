//! Figures of a running node, as plain counters; the server gives them their Prometheus names.

use super::etcd::EtcdMetrics;
use super::quota::Usage;
use crate::error::{NodeError, Unavailable};
use netsy_api::ids::NodeId;
use netsy_mvcc::Outcome;
pub use netsy_objects::calls::{CallCounts, CallEnd, KindCounts, ObjectKind, StoreMetrics};
pub use netsy_objects::histogram::{Bytes, Calls, Histogram, Unit};
use netsy_objects::histogram::{Count, Work};
use netsy_peer::CallError;
use netsy_protocol::command::ElectionEnd;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// What commits writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum WritePath {
    /// Copies on disks of nodes.
    Quorum,
    /// The object log: by the cluster's settings, or as the quorum is late (R8).
    ObjectLog,
}

impl WritePath {
    /// By number.
    pub const ALL: [Self; 2] = [Self::Quorum, Self::ObjectLog];

    pub(crate) fn of(upload_at_once: bool) -> Self {
        if upload_at_once { Self::ObjectLog } else { Self::Quorum }
    }

    /// As logs and traces call it.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Quorum => "quorum",
            Self::ObjectLog => "object_log",
        }
    }
}

/// Writes that this node did as Primary, of one path.
#[derive(Debug, Default)]
pub struct PathMetrics {
    /// Time from a write's arrival to its commit.
    pub committed: Histogram<Calls>,
    /// Time until a write ended of which nobody knows what became.
    pub failed: Histogram<Calls>,
    /// Changes from the other path to this one.
    pub switches: AtomicU64,
}

/// Elections that this node held.
#[derive(Debug, Default)]
pub struct ElectionMetrics {
    began: Mutex<Option<Instant>>,
    /// Time of those that ended so, by [`ElectionEnd`]'s number.
    seconds: [Histogram<Calls>; 4],
    /// Nodes that promised.
    pub promised: AtomicU64,
    /// Nodes that refused.
    pub refused: AtomicU64,
    /// Nodes that did not answer.
    pub silent: AtomicU64,
    /// Nodes whose registrations it had marked as stopped, as they were silent for long.
    pub deregistered: AtomicU64,
}

impl ElectionMetrics {
    /// Time of elections that ended so.
    pub fn ended(&self, end: ElectionEnd) -> &Histogram<Calls> {
        // One for each.
        &self.seconds[end as usize]
    }

    pub(crate) fn begin(&self) {
        *self.began.lock() = Some(Instant::now());
    }

    pub(crate) fn end(&self, end: ElectionEnd, promised: usize, refused: usize, silent: usize) {
        if let Some(began) = self.began.lock().take() {
            self.ended(end).took(began.elapsed());
        }
        self.promised.fetch_add(promised as u64, Ordering::Relaxed);
        self.refused.fetch_add(refused as u64, Ordering::Relaxed);
        self.silent.fetch_add(silent as u64, Ordering::Relaxed);
    }
}

/// Work whose time is told apart by whether it was done.
#[derive(Debug, Default)]
pub struct WorkMetrics {
    /// Time of what was done.
    pub done: Histogram<Work>,
    /// Time of what came to nothing, and is tried again.
    pub failed: Histogram<Work>,
}

impl WorkMetrics {
    pub(crate) fn ended<T, E>(&self, began: Instant, result: &Result<T, E>) {
        let which = if result.is_ok() { &self.done } else { &self.failed };
        which.took(began.elapsed());
    }
}

/// The newest snapshot in the bucket, as the node that makes them knows it.
#[derive(Clone, Copy, Debug)]
pub struct NewestSnapshot {
    /// When it was begun.
    pub begun: std::time::Instant,
    /// Stored bytes of all its parts.
    pub bytes: u64,
}

/// Time of requests that were passed on to the Primary, by what came of them.
#[derive(Debug, Default)]
pub struct PassedOnMetrics {
    /// The Primary answered, if only with a refusal.
    pub answered: Histogram<Calls>,
    /// Nothing was done: they are sent again while the client waits.
    pub not_run: Histogram<Calls>,
    /// Sent, and never answered.
    pub unknown: Histogram<Calls>,
}

impl PassedOnMetrics {
    pub(crate) fn ended<T>(&self, began: Instant, outcome: &Result<T, CallError>) {
        let which = match outcome {
            Ok(_) => &self.answered,
            Err(CallError::NotSent(_)) => &self.not_run,
            Err(CallError::Unknown(_)) => &self.unknown,
        };
        which.took(began.elapsed());
    }
}

/// Local databases that this process set aside, to start with a new one. A node does not outlive that: hence not in
/// [`Metrics`].
#[derive(Debug)]
pub struct SetAside {
    /// They were restored backups (R11).
    pub backups: AtomicU64,
    /// Their logs held what the cluster had gone on without (R12).
    pub given_up: AtomicU64,
}

/// Of this process.
pub static SET_ASIDE: SetAside = SetAside { backups: AtomicU64::new(0), given_up: AtomicU64::new(0) };

/// Counters and gauges of a node.
#[derive(Debug, Default)]
pub struct Metrics {
    /// Calls to object storage.
    pub store: Arc<StoreMetrics>,
    /// Writes done as Primary, by [`WritePath`]'s number.
    paths: [PathMetrics; WritePath::ALL.len()],
    /// Times the quorum was late.
    pub late_quorums: AtomicU64,
    /// Elections held as Elector.
    pub elections: ElectionMetrics,
    /// Requests passed on to the Primary.
    pub passed_on: PassedOnMetrics,
    /// Time from this node's election to its taking requests.
    pub take_overs: Histogram<Calls>,
    /// Time of a local commit, its sync included.
    pub local_commits: Histogram<Calls>,
    /// Time in which the log of a local commit was written and synced.
    pub local_syncs: Histogram<Calls>,
    /// Entries that shared a local commit.
    pub batches: Histogram<Count>,
    /// Entries made durable locally.
    pub entries: AtomicU64,
    /// Time from a chunk's first try to its landing.
    pub chunk_creates: Histogram<Calls>,
    /// Chunks that landed.
    pub chunks: AtomicU64,
    /// Their stored bytes.
    pub chunk_bytes: AtomicU64,
    /// Bytes of keys and values in entries made durable locally.
    pub entry_bytes: AtomicU64,
    /// Calls for a chunk that did not land at the first try.
    pub chunk_retries: AtomicU64,
    /// Segments written.
    pub segments: AtomicU64,
    /// Snapshots written.
    pub snapshots: AtomicU64,
    /// Background work that failed and will be tried again: snapshots, folding, clean-up.
    pub background_failures: AtomicU64,
    /// Time to write a snapshot.
    pub snapshot_times: WorkMetrics,
    /// Time to look for objects that may go, and to delete them.
    pub clean_ups: WorkMetrics,
    /// Time to read what the local database lacked of the object log.
    pub log_reads: WorkMetrics,
    /// `None`: there is none, or another node makes them.
    pub newest_snapshot: Mutex<Option<NewestSnapshot>>,
    /// Leases that ran out.
    pub leases_expired: AtomicU64,
    /// Leases granted as Primary.
    pub leases_granted: AtomicU64,
    /// Leases ended as Primary, those that ran out included.
    pub leases_revoked: AtomicU64,
    /// Leases renewed as Primary.
    pub leases_renewed: AtomicU64,
    /// Time to delete what a compaction let go.
    pub compactions: WorkMetrics,
    /// Rows deleted by compaction.
    pub rows_compacted: AtomicU64,
    /// Local database: bytes of the file.
    pub db_bytes: AtomicU64,
    /// Local database: bytes of it in use, without the backlog.
    pub db_bytes_in_use: AtomicU64,
    /// Local database: bytes of compacted rows that wait for an upload or for their deletion.
    #[doc(hidden)]
    pub compaction_backlog_bytes: AtomicU64,
    /// Stored bytes of the history in the bucket. `None`: it has no limit, or another node collects garbage.
    #[doc(hidden)]
    pub history_bytes: Mutex<Option<u64>>,
    /// Its limit; 0: none.
    #[doc(hidden)]
    pub history_bytes_max: AtomicU64,
    /// Garbage collections in which that limit deleted history within the retention.
    #[doc(hidden)]
    pub history_shortenings: AtomicU64,
    /// The disk that holds it: its size.
    pub disk_bytes: AtomicU64,
    /// What of it is left.
    pub disk_bytes_available: AtomicU64,
    /// Terms that were found to have another Primary process than the one before.
    pub leader_changes: AtomicU64,
    /// Writes handed to the log thread, or passed on, and not answered yet.
    pub proposals_pending: AtomicU64,
    /// Those that ended without an answer that says what became of them.
    pub proposals_failed: AtomicU64,
    /// What only etcd's dashboards and alerts read.
    #[doc(hidden)]
    pub etcd: EtcdMetrics,
    /// Times from a ping of another node to its answer, by node.
    round_trips: Mutex<BTreeMap<NodeId, Arc<Histogram<Calls>>>>,
    /// What the quota looks at.
    pub(crate) usage: Usage,
    local_fault: Mutex<Option<String>>,
}

impl Metrics {
    /// For a node whose bucket counts there.
    pub(crate) fn with(store: Arc<StoreMetrics>) -> Self {
        Self { store, ..Self::default() }
    }

    /// Writes that this node did on a path as Primary.
    pub fn path(&self, path: WritePath) -> &PathMetrics {
        // One for each.
        &self.paths[path as usize]
    }

    pub(crate) fn round_trips(&self, node_id: &NodeId) -> Arc<Histogram<Calls>> {
        self.round_trips.lock().entry(node_id.clone()).or_default().clone()
    }

    /// A write made an entry: counts what it did to leases.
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
        self.local_commits.took(took);
        self.local_syncs.took(sync);
        self.batches.observe(entries as u64);
        self.entry_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        self.entries.fetch_add(entries as u64, Ordering::Relaxed);
    }

    /// A write sets out.
    pub fn proposal(&self) -> Proposal<'_> {
        self.proposals_pending.fetch_add(1, Ordering::Relaxed);
        Proposal { metrics: self, failed: true }
    }

    pub(crate) fn set_local_fault(&self, fault: Option<String>) {
        *self.local_fault.lock() = fault;
    }

    /// Why the local database cannot be written at the moment.
    pub fn local_fault(&self) -> Option<String> {
        self.local_fault.lock().clone()
    }
}

/// A write that is not answered yet. One that is dropped has failed: whoever wanted it gave up.
#[derive(Debug)]
pub struct Proposal<'a> {
    metrics: &'a Metrics,
    failed: bool,
}

impl Proposal<'_> {
    /// It has its answer, if only that it is refused.
    pub fn answered(mut self) {
        self.failed = false;
    }

    /// The same for what the node said.
    pub(crate) fn ended(self, error: Option<&NodeError>) {
        match error {
            // Of the last nothing was done, and the Primary is asked instead.
            None | Some(NodeError::Mvcc(_) | NodeError::Unavailable(Unavailable::NotPrimary)) => self.answered(),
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
    fn writes_that_fail_are_those_whose_request_was_not_refused() {
        let metrics = Metrics::default();
        let figures = || {
            let of = |figure: &AtomicU64| figure.load(Ordering::Relaxed);
            (of(&metrics.proposals_pending), of(&metrics.proposals_failed))
        };
        let (first, second) = (metrics.proposal(), metrics.proposal());
        assert_eq!(figures(), (2, 0));
        first.ended(None);
        second.ended(Some(&NodeError::Mvcc(netsy_mvcc::Error::Compacted)));
        metrics.proposal().ended(Some(&Unavailable::NotPrimary.into()));
        assert_eq!(figures(), (0, 0));
        metrics.proposal().ended(Some(&Unavailable::LeaderChanged.into()));
        drop(metrics.proposal());
        assert_eq!(figures(), (0, 2));
    }
}
