//! Detects that this node cannot apply what its cluster commits, and that it can again.

use crate::apply::AppliedState;
use crate::cluster::Registry;
use crate::driver::Driver;
use crate::telemetry::metrics::Metrics;
use crate::write::LogThread;
use netsy_api::ids::LogIndex;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Time is counted in samples, so that a pause of the whole process is not taken for a stall.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// Samples with a full disk that make a stall.
const FULL_SAMPLES: u32 = 2;
/// Samples with a full backlog of entries to store that make a stall.
const BACKLOG_SAMPLES: u32 = 8;
/// Samples without progress that make a stall: 4 s, as for a disk operation.
const STUCK_SAMPLES: u32 = 16;
/// Samples with a full disk, and with a hung one, after which a Primary's leadership transfer is overdue.
const PRIMARY_FULL_SAMPLES: u32 = 12;
const PRIMARY_HUNG_SAMPLES: u32 = 3;

const DISK_FULL: &str = "the disk is full";
const DISK_HANGS: &str = "a disk operation has stalled";
const BACKLOG: &str = "the disk does not keep up with the cluster's writes";
const BEHIND: &str = "committed entries have waited seconds to be applied";

#[derive(Clone, Copy, Default)]
struct Sample {
    /// The node is Primary or alone, so no other node could serve its clients better.
    is_last_resort: bool,
    knows_primary: bool,
    disk_is_full: bool,
    disk_hangs: bool,
    /// The node is Primary, and the other voters commit its writes.
    is_pipelined: bool,
    is_backlogged: bool,
    applied: LogIndex,
    committed: LogIndex,
}

#[derive(Default)]
struct Detector {
    previous: Sample,
    full_samples: u32,
    /// Samples in which the hung disk has kept a Primary from committing.
    hung_samples: u32,
    /// Samples with a hung disk and no Primary. The disk may be the reason why this node follows none.
    cut_off_samples: u32,
    /// The node has caught up since it found its Primary. Until then, a backlog is no fault of its disk.
    has_caught_up: bool,
    backlog_samples: u32,
    stuck_samples: u32,
    reason: Option<&'static str>,
}

impl Detector {
    /// Records a sample, and returns why the node is stalled, if it is. A stalled node sends its clients to other
    /// nodes.
    fn observe(&mut self, now: Sample) -> Option<&'static str> {
        let previous = std::mem::replace(&mut self.previous, now);

        // Only entries that have been committed for a whole interval count. Without a Primary, missing entries are no
        // fault of this node.
        let is_behind = now.knows_primary && now.applied < previous.committed.min(now.committed);
        let is_stuck = is_behind && now.applied == previous.applied;

        // A backlog is expected until the node has caught up with a Primary that it has just found.
        if !now.knows_primary {
            self.has_caught_up = false;
        } else if previous.knows_primary && !is_behind {
            self.has_caught_up = true;
        }

        let consecutive = |samples: u32, holds: bool| if holds { samples.saturating_add(1) } else { 0 };
        self.full_samples = consecutive(self.full_samples, now.disk_is_full);
        let commits_anyway = now.is_pipelined && !now.is_backlogged;
        self.hung_samples = consecutive(self.hung_samples, now.disk_hangs && !commits_anyway);
        self.cut_off_samples = consecutive(self.cut_off_samples, now.disk_hangs && !now.knows_primary);
        self.backlog_samples = consecutive(self.backlog_samples, now.is_backlogged && self.has_caught_up);
        self.stuck_samples = consecutive(self.stuck_samples, is_stuck);

        // A hung disk alone is no stall, because a replica applies from memory until its backlog is full. After a stall,
        // clients return only once the node has caught up.
        let is_behind_after_stall = self.reason.is_some() && is_behind;
        self.reason = if now.is_last_resort {
            // No other node could serve the clients of a Primary or a lone node better.
            None
        } else if self.full_samples >= FULL_SAMPLES {
            Some(DISK_FULL)
        } else if self.cut_off_samples >= STUCK_SAMPLES {
            Some(DISK_HANGS)
        } else if self.backlog_samples >= BACKLOG_SAMPLES {
            Some(BACKLOG)
        } else if self.stuck_samples >= STUCK_SAMPLES || is_behind_after_stall {
            Some(BEHIND)
        } else {
            None
        };
        self.reason
    }

    /// Whether the disk has blocked writes for longer than a leadership transfer takes. Until then they wait, and go
    /// to the next Primary.
    fn blocks_writes(&self) -> bool {
        self.full_samples >= PRIMARY_FULL_SAMPLES || self.hung_samples >= PRIMARY_HUNG_SAMPLES
    }
}

/// Samples this node's disk and progress, and publishes whether the node is stalled and must send its clients away.
pub(crate) async fn run(
    state: Arc<AppliedState>,
    log_thread: Arc<LogThread>,
    driver: Arc<Driver>,
    registry: Arc<Registry>,
    metrics: Arc<Metrics>,
) {
    let mut detector = Detector::default();
    loop {
        tokio::time::sleep(SAMPLE_INTERVAL).await;

        let is_primary = driver.role().is_primary();
        let knows_primary = driver.role().has_leader();
        let is_alone = || !knows_primary && registry.members().known().len() <= 1;
        let reason = detector.observe(Sample {
            is_last_resort: is_primary || is_alone(),
            knows_primary,
            disk_is_full: metrics.local_fault().is_some(),
            disk_hangs: state.stall.disk_hangs.load(Ordering::Relaxed),
            is_pipelined: log_thread.turns.is_pipelined(),
            is_backlogged: log_thread.queue.is_backlogged(),
            applied: state.applied_index(),
            committed: driver.committed(),
        });
        state.stall.blocks_writes.store(detector.blocks_writes(), Ordering::Relaxed);

        if reason == state.stall.reason() {
            continue;
        }

        state.set_stall(reason);
        match reason {
            Some(reason) => {
                tracing::warn!(event = "clients_refused", reason, "this node cannot apply: sending its clients away");
            }
            None => tracing::info!(event = "clients_accepted", "this node accepts clients again"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::NodeError;
    use crate::test_nodes::{HungDisk, alone, buckets, eventually, member};
    use netsy_api::etcdserverpb::{PutRequest, RangeRequest};
    use netsy_mvcc::WriteRequest;

    fn replica(applied: u64, committed: u64) -> Sample {
        Sample { knows_primary: true, applied: LogIndex(applied), committed: LogIndex(committed), ..Sample::default() }
    }

    /// How many samples pass before a stall, if there is one within a minute.
    fn stalls_after(sample: impl Fn(u64) -> Sample) -> Option<u64> {
        let mut detector = Detector::default();
        (0..240).find(|n| detector.observe(sample(*n)).is_some())
    }

    #[test]
    fn a_node_that_cannot_apply_is_stalled() {
        assert_eq!(stalls_after(|_| Sample { disk_is_full: true, ..replica(5, 5) }), Some(1));
        assert_eq!(stalls_after(|_| Sample { disk_hangs: true, knows_primary: false, ..replica(5, 5) }), Some(15));
        assert_eq!(stalls_after(|_| replica(5, 6)), Some(16));
        assert_eq!(stalls_after(|n| Sample { is_backlogged: n >= 2, ..replica(n, n) }), Some(9));
    }

    #[test]
    fn a_node_that_is_idle_catching_up_leaderless_or_the_last_resort_is_not_stalled() {
        assert_eq!(stalls_after(|_| replica(5, 5)), None);
        assert_eq!(stalls_after(|n| Sample { disk_hangs: true, ..replica(n, n) }), None);
        assert_eq!(stalls_after(|n| Sample { is_backlogged: true, ..replica(n / 8, 1_000) }), None);
        assert_eq!(stalls_after(|_| Sample { knows_primary: false, ..replica(5, 6) }), None);
        assert_eq!(stalls_after(|_| Sample { is_last_resort: true, disk_is_full: true, ..replica(5, 6) }), None);
    }

    #[test]
    fn a_stall_ends_once_the_node_has_caught_up() {
        let mut detector = Detector::default();
        let full = Sample { disk_is_full: true, ..replica(5, 100) };
        let reasons = [full, full, replica(50, 110), replica(110, 120)].map(|sample| detector.observe(sample));
        assert_eq!(reasons, [None, Some(DISK_FULL), Some(BEHIND), None]);
    }

    #[test]
    fn a_primary_refuses_writes_only_after_the_time_for_a_transfer_and_until_its_disk_works() {
        let primary = Sample { is_last_resort: true, ..replica(5, 5) };
        let full = Sample { disk_is_full: true, ..primary };
        let hung = Sample { disk_hangs: true, ..primary };
        let pipelined = Sample { is_pipelined: true, ..hung };
        let backlogged = Sample { is_backlogged: true, ..pipelined };
        for (sample, expected) in
            [(full, Some(11)), (hung, Some(2)), (primary, None), (pipelined, None), (backlogged, Some(2))]
        {
            let mut detector = Detector::default();
            let refuses_after = (0..240).find(|_| detector.observe(sample).is_none() && detector.blocks_writes());
            assert_eq!(refuses_after, expected);
            detector.observe(primary);
            assert!(!detector.blocks_writes());
        }
    }

    #[tokio::test]
    async fn a_lone_node_with_a_full_disk_serves_only_reads_until_a_write_is_stored() {
        let directory = tempfile::tempdir().expect("a directory");
        let node = alone(directory.path(), |config| config.copies_min = 1).await;
        let put = || WriteRequest::Put(PutRequest { key: "k".into(), ..PutRequest::default() });
        node.write(put()).await.expect("a write");
        node.components.local.wait_durable(node.components.state.applied_index()).await.expect("durable");
        // SQLite reports exhausted row IDs as it reports a full disk.
        let other = rusqlite::Connection::open(node.components.config.data_dir.join("db.sqlite3")).expect("open");
        other.busy_timeout(Duration::from_secs(60)).expect("a timeout");
        let fill = "BEGIN IMMEDIATE;
            CREATE TABLE exhausted (id INTEGER PRIMARY KEY AUTOINCREMENT);
            INSERT INTO exhausted VALUES (9223372036854775807);
            CREATE TRIGGER no_space BEFORE INSERT ON rows BEGIN INSERT INTO exhausted VALUES (NULL); END;
            COMMIT";
        other.execute_batch(fill).expect("filled");
        let writer = node.clone();
        let written = tokio::spawn(async move { writer.write(put()).await });
        eventually("the disk to be full", || node.metrics().local_fault().is_some()).await;
        // This takes several retries of the commit, and none of them may give the all-clear.
        eventually("writes to be refused", || {
            assert!(node.metrics().local_fault().is_some() && node.status().unready.is_some());
            node.refuses_writes()
        })
        .await;
        assert_eq!(node.stall(), None);
        let key = RangeRequest { key: "k".into(), ..RangeRequest::default() };
        assert_eq!(node.range(&key).await.expect("a read").count, 1);

        other.execute_batch("BEGIN IMMEDIATE; DROP TRIGGER no_space; COMMIT").expect("freed");
        drop(other);
        written.await.expect("no panic").expect("the write that waited");
        eventually("writes to be accepted", || !node.refuses_writes() && node.status().unready.is_none()).await;
        node.finish().await;
    }

    #[tokio::test]
    async fn a_replica_whose_disk_hangs_serves_until_its_backlog_is_full_and_returns_by_itself() {
        let directory = tempfile::tempdir().expect("a directory");
        let a = member(directory.path(), "a", buckets(directory.path()).await, |_| ()).await;
        let b = member(directory.path(), "b", buckets(directory.path()).await, |_| ()).await;
        eventually("a second voter", || a.components.driver.status().manifest.is_some_and(|m| m.voters.len() == 2))
            .await;
        let disk = HungDisk::of(&b).await;
        let put_bytes = |bytes: usize| {
            let put = PutRequest { key: "k".into(), value: vec![0; bytes].into(), ..PutRequest::default() };
            a.write(WriteRequest::Put(put))
        };
        eventually("the hang to be reported", || b.components.state.stall.disk_hangs.load(Ordering::Relaxed)).await;
        let revision = put_bytes(1).await.expect("a write").revision;
        let key = RangeRequest { key: "k".into(), ..RangeRequest::default() };
        assert_eq!(b.range(&key).await.expect("a read").header_revision, revision);

        b.refresh_conditions();
        assert!(b.components.conditions.all().iter().any(|condition| condition.name == "disk_hangs"));

        for _ in 0..26 {
            put_bytes(1 << 20).await.expect("a write");
        }
        let next = a.revision().next();
        let waited = tokio::time::timeout(Duration::from_secs(60), b.wait_revision(next)).await;
        assert!(matches!(waited, Ok(Err(NodeError::Database(_)))), "{waited:?}");
        assert!(b.stall().is_some() && b.status().unready.is_some());
        assert_eq!(a.stall(), None);
        disk.resume().await;
        eventually("the stall to end", || b.stall().is_none()).await;
        let put = PutRequest { key: "k".into(), ..PutRequest::default() };
        let revision = a.write(WriteRequest::Put(put)).await.expect("a write").revision;
        b.serving().await.expect("serves again");
        assert!(b.revision() >= revision);
        for node in [a, b] {
            node.finish().await;
        }
    }
}
