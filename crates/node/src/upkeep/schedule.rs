//! Decides when to merge chunks, write a snapshot and collect garbage.

use super::{Last, ages_file};
use crate::error::TaskError;
use crate::host::clock::unix_millis;
use crate::host::{Host, failpoint};
use crate::upkeep::Snapshotter;
use netsy_api::ids::ChunkSeq;
use netsy_api::record::migration::State;
use netsy_bucket::expiry::Uptime;
use netsy_bucket::format::LogPoint;
use netsy_bucket::snapshot::CheckedSnapshot;
use netsy_bucket::upkeep::gc::{GarbageCollector, GcPolicy};
use netsy_bucket::upkeep::merge::{MergePolicy, merge_all};
use netsy_mutants::{Mutant, is_mutant};
use netsy_runtime::hold;
use netsy_runtime::last_error::LastError;
use netsy_runtime::simulation::limit;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;
/// A snapshot reads the whole state, so it is due by size only once the state's size divided by this has changed. Until
/// then the object log holds the changes, and a restore has that much more to read (decision 0028).
const CHANGED_DIVISOR: u64 = 4;
/// Interval between threshold checks.
const TICK: Duration = Duration::from_secs(1);
/// Pause after a failure.
const RETRY_PAUSE: Duration = Duration::from_millis(if cfg!(test) { 100 } else { 10_000 });
/// Consecutive failures after which snapshots are delegated to another node.
const FAILURES_MAX: u32 = 3;
/// Base timeout for one round of snapshot, merge and garbage collection.
const ROUND_TIMEOUT: Duration = Duration::from_secs(600);
/// The timeout grows by the time that the database takes at this rate, 1 Mbit/s. A slower round counts as stalled.
const SLOWEST_BYTES_PER_SECOND: u64 = 128 << 10;
/// Garbage collection runs this often even without a new segment or snapshot, because retention is time-based.
const GC_INTERVAL: Duration = Duration::from_secs(3600);

/// What fails in the upkeep of the bucket. Most rounds neither merge nor collect garbage, so the success of a round says
/// nothing about those steps.
#[derive(Default)]
pub(crate) struct Errors {
    round: LastError,
    merge: LastError,
    garbage_collection: LastError,
}

impl Errors {
    pub(crate) fn first(&self) -> Option<String> {
        self.round.get().or(self.merge.get()).or(self.garbage_collection.get())
    }

    fn clear(&self) {
        self.round.clear();
        self.merge.clear();
        self.garbage_collection.clear();
    }
}

/// What one round leaves for the next.
struct Rounds {
    /// `None` until this node has looked it up.
    last_snapshot: Option<Last>,
    merge_policy: MergePolicy,
    /// The end of the object log at the last merge.
    merged_to: ChunkSeq,
    history: History,
}

/// The state of garbage collection.
struct History {
    collector: GarbageCollector,
    /// The collector knows the bucket's history up to the last snapshot.
    is_known: bool,
    collected_at: Instant,
    /// When the limit on the history's size last caused a warning.
    warned_at: Option<Instant>,
}

/// What the steps of a round have found. A failed step must not block the others, or one damaged object would make the
/// bucket grow forever.
struct Round {
    is_gc_due: bool,
    first_error: Option<TaskError>,
}

impl Round {
    fn record(&mut self, step: Result<(), TaskError>) {
        self.first_error = self.first_error.take().or(step.err());
    }
}

impl Snapshotter {
    /// Runs rounds of snapshots, merges and garbage collection while this node is the snapshot writer. After a timeout
    /// or repeated failures, delegates that work to another node, if there is one.
    pub(crate) async fn run(self: Arc<Self>, host: Arc<Host>) {
        let mut rounds = self.begin_rounds().await;
        let mut pause = TICK;
        let mut failures = 0;
        loop {
            let is_stepped_by_test = tokio::select! {
                biased;
                () = host.stopping() => return,
                tick = hold::round("snapshots", tokio::time::sleep(pause)) => tick.is_none(),
            };
            if is_stepped_by_test && let Some(last) = &mut rounds.last_snapshot {
                // A step also ends the rest after the last snapshot, whose length depends on the machine's speed.
                last.rest_until = Instant::now();
            }
            pause = TICK;

            if !self.driver.makes_snapshots() {
                self.forget_snapshots(&mut rounds);
                continue;
            }

            let size = self.metrics.db_bytes.load(Ordering::Relaxed);
            let limit = ROUND_TIMEOUT + Duration::from_secs(size / SLOWEST_BYTES_PER_SECOND);
            let done = tokio::time::timeout(limit, self.run_round(&mut rounds)).await;
            let timed_out = done.is_err();
            let done = done.unwrap_or(Err(TaskError::TimedOut(limit)));
            self.errors.round.record(&done);
            let Err(reason) = done else {
                failures = 0;
                continue;
            };

            tracing::warn!(
                event = "bucket_work_failed",
                %reason,
                "a background task on the bucket failed; retrying"
            );
            self.metrics.background_failures.fetch_add(1, Ordering::Relaxed);
            pause = RETRY_PAUSE;
            failures += 1;
            if timed_out || failures >= FAILURES_MAX {
                failures = 0;
                self.delegate_snapshots();
            }
        }
    }

    async fn begin_rounds(&self) -> Rounds {
        let usual = MergePolicy::default();
        let merge_policy = limit(usual, MergePolicy { run_chunks_min: 3, run_chunks_max: 12, ..usual });

        let ages = ages_file::load(&self.config.data_dir).await;
        let collector =
            GarbageCollector::new(self.object_log.clone()).limit_history(self.history_bytes_max).with_ages(ages);
        self.metrics.history_bytes_max.store(self.history_bytes_max.unwrap_or(0), Ordering::Relaxed);

        let history = History { collector, is_known: false, collected_at: Instant::now(), warned_at: None };
        Rounds { last_snapshot: None, merge_policy, merged_to: ChunkSeq(0), history }
    }

    /// Another node writes the snapshots, so this node must look up the newest one before it resumes.
    fn forget_snapshots(&self, rounds: &mut Rounds) {
        rounds.last_snapshot = None;
        rounds.history.is_known = false;
        *self.metrics.history_bytes.lock() = None;
        *self.metrics.newest_snapshot.lock() = None;
        self.errors.clear();
    }

    /// Writes a snapshot, merges chunks and collects garbage, each only if it is due.
    /// A failed step does not skip the later steps, unless the newest snapshot is no longer known.
    async fn run_round(&self, rounds: &mut Rounds) -> Result<(), TaskError> {
        let Rounds { last_snapshot, merge_policy, merged_to, history } = rounds;
        let last = match last_snapshot {
            Some(last) => last,
            unknown => {
                let newest = self.newest().await?;
                if self.leaves_first_snapshot_to_primary(&newest) {
                    return Ok(());
                }
                unknown.insert(newest)
            }
        };
        let tail = self.local.uploaded();
        let mut round = Round { is_gc_due: history.collected_at.elapsed() >= GC_INTERVAL, first_error: None };

        if !history.is_known {
            self.history_step(history, last, &mut round).await;
        }
        if self.is_snapshot_due(last, &tail) {
            self.snapshot_step(history, last, &mut round).await?;
        }
        if tail.seq.0.saturating_sub(merged_to.0) > merge_policy.run_chunks_min as u64 {
            self.merge_step(merge_policy, &mut round).await;
            // Chunks that failed to merge are retried only once enough new ones have accumulated.
            *merged_to = tail.seq;
        }
        if round.is_gc_due {
            round.record(self.gc_step(history, last).await);
        }
        round.first_error.map_or(Ok(()), Err)
    }

    async fn history_step(&self, history: &mut History, last: &mut Last, round: &mut Round) {
        match self.adopt_history(&mut history.collector, last).await {
            Ok(is_gc_due) => {
                history.is_known = true;
                round.is_gc_due |= is_gc_due;
            }
            Err(reason) => round.first_error = Some(reason),
        }
    }

    /// Fails only if the newest snapshot is no longer known, which ends the round.
    async fn snapshot_step(&self, history: &mut History, last: &mut Last, round: &mut Round) -> Result<(), TaskError> {
        let began = Instant::now();
        let written = self.snapshot(last).await;
        self.metrics.snapshot_times.ended(began, &written);
        match written {
            Ok(Some(new)) => {
                *last = new;
                round.is_gc_due = true;
            }
            Ok(None) => {
                *last = self.newest().await?;
                history.is_known = false;
            }
            Err(reason) => round.first_error = Some(reason),
        }
        Ok(())
    }

    async fn merge_step(&self, policy: &MergePolicy, round: &mut Round) {
        failpoint::hit("segment.before-fold");
        let (segments, merged) = match merge_all(&self.object_log, policy).await {
            Ok(segments) => (segments, Ok(())),
            Err(partial) => (partial.merged, Err(TaskError::in_step("merging chunks")(partial.error))),
        };
        self.errors.merge.record(&merged);
        round.record(merged);

        if !segments.is_empty() {
            failpoint::hit("segment.created");
            self.metrics.segments.fetch_add(segments.len() as u64, Ordering::Relaxed);
            round.is_gc_due = true;
        }
    }

    async fn gc_step(&self, history: &mut History, last: &Last) -> Result<(), TaskError> {
        let began = Instant::now();
        let done = self.collect_garbage(&mut history.collector, last.checked.as_ref()).await;
        self.metrics.garbage_collections.ended(began, &done);
        self.errors.garbage_collection.record(&done);
        done?;

        history.collected_at = Instant::now();
        self.report_history(&mut history.collector, &mut history.warned_at).await
    }

    /// R31: the Primary's check writes the first snapshot of a move's destination, at a chunk that it has uploaded there. The
    /// last chunk that this node knows may be in the old bucket, and no log would follow a snapshot of that.
    fn leaves_first_snapshot_to_primary(&self, newest: &Last) -> bool {
        self.registry.store.awaits_snapshot()
            && newest.covers == LogPoint::START
            && !is_mutant(Mutant::AnyNodeWritesFirstSnapshot)
    }

    /// Delegates snapshots to another node, if there is one. The Primary writes them only if no replica can.
    fn delegate_snapshots(&self) {
        if !self.driver.role().is_primary() {
            tracing::warn!(
                event = "snapshots_handed_back",
                "snapshots failed; delegating them to another node for at least 10 minutes"
            );
        }
        self.driver.snapshots_failed();
    }

    fn is_snapshot_due(&self, last: &Last, tail: &LogPoint) -> bool {
        let config = &self.config;
        let records = tail.next_position.0.saturating_sub(last.covers.next_position.0);
        let bytes = self.entry_bytes().saturating_sub(last.bytes);

        // The last plaintext expires only once two encrypted snapshots exist.
        let has_plaintext = self.registry.store.encryption().is_some_and(|state| state.plaintext_remains);
        let is_plaintext_overdue = has_plaintext && last.at.elapsed() >= config.snapshot_retention;
        // The configured thresholds are minimums: `is_enough` and `age_max` raise them for a large snapshot.
        let reaches_threshold = is_enough(records, config.snapshot_records, last.rows)
            || is_enough(bytes, config.snapshot_bytes, last.rows_bytes)
            || last.at.elapsed() >= age_max(config.snapshot_age, config.snapshot_bytes, last.rows_bytes)
            || is_plaintext_overdue;

        // Until a snapshot has the current key, everything under an earlier key, or under none, is still needed.
        let has_old_key = self.registry.store.keyring.current().is_some_and(|key| Some(key) != last.key);
        // A copy of etcd compacts too often for `CompactionHistory`, and its snapshot would be outdated at once.
        let is_copying =
            self.state.store.records().migration().is_some_and(|migration| migration.state() == State::Copying);

        if records == 0 || is_copying {
            return false;
        }

        let is_due_by_threshold = reaches_threshold && Instant::now() >= last.rest_until;
        is_due_by_threshold || has_old_key || self.history_needs_snapshot(last, bytes)
    }

    /// Runs one garbage collection. Without a checked `newest` snapshot, deletes only chunks that segments contain.
    async fn collect_garbage(
        &self,
        collector: &mut GarbageCollector,
        newest: Option<&CheckedSnapshot>,
    ) -> Result<(), TaskError> {
        hold::point("garbage-collection").await;

        let retention_ms = self.config.snapshot_retention.as_millis() as i64;
        let policy = GcPolicy { retention_ms, now: unix_millis(), uptime: Uptime::now() };
        let report = collector.run(newest, &policy).await;
        ages_file::save(&self.config.data_dir, collector.ages().clone()).await;
        let report = report.map_err(TaskError::in_step("garbage collection"))?;
        failpoint::hit(if newest.is_some() { "snapshot.cleaned" } else { "segment.cleaned" });
        for wrong in &report.bad {
            tracing::warn!(
                event = "object_wrong_in_cleanup",
                %wrong,
                "garbage collection: an object is corrupt; keeping the objects it covers"
            );
        }
        tracing::debug!(
            chunks = report.chunks,
            segments = report.segments,
            snapshots = report.snapshots,
            parts = report.parts,
            "garbage collection"
        );
        Ok(())
    }
}

/// Whether `changed` reaches both the threshold and the minimum fraction of `all`.
pub(super) fn is_enough(changed: u64, threshold: u64, all: u64) -> bool {
    changed >= threshold.max(all / CHANGED_DIVISOR)
}

/// The age at which a snapshot of `bytes` is due. It grows with the size, so that snapshots by age read at most
/// `threshold_bytes` in each `age`.
fn age_max(age: Duration, threshold_bytes: u64, bytes: u64) -> Duration {
    age.saturating_mul(u32::try_from(bytes.div_ceil(threshold_bytes.max(1)).max(1)).unwrap_or(u32::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_nodes::{buckets, eventually, member};
    use netsy_api::etcdserverpb::PutRequest;
    use netsy_bucket::snapshot::newest_snapshot;
    use netsy_mvcc::WriteRequest;
    use netsy_objects::Buckets;
    use netsy_objects::fault::{BucketFault, BucketOp, FaultBucket};

    #[tokio::test]
    async fn a_replica_that_cannot_write_snapshots_leaves_them_to_another_node() {
        let directory = tempfile::tempdir().expect("a directory");
        let shared = buckets(directory.path()).await;
        let refuses = FaultBucket::new(shared.data.clone());
        let refused = refuses.inject(BucketOp::Create, "snapshots/", 0, u64::MAX, BucketFault::Refused);
        let often = |config: &mut crate::NodeConfig| config.snapshot_records = 1;
        let a = member(directory.path(), "a", shared.clone(), often).await;
        let b = member(
            directory.path(),
            "b",
            Buckets { data: Arc::new(refuses), ..buckets(directory.path()).await },
            often,
        );
        let b = b.await;
        let put = || WriteRequest::Put(PutRequest { key: "k".into(), ..PutRequest::default() });
        // A snapshot is due only when a share of the rows has changed, so the writes go on until the last one.
        let began = Instant::now();
        let write = async |awaited: &str| {
            assert!(began.elapsed() < Duration::from_secs(120), "timed out waiting for {awaited}");
            tokio::time::sleep(Duration::from_millis(100)).await;
            a.write(put()).await.expect("a write").revision
        };
        // The replica is assigned the snapshots once it has caught up.
        while refused.load(Ordering::Relaxed) == 0 {
            write("the replica's first snapshot").await;
        }
        let end = write("a write").await;
        let newest = loop {
            let newest =
                newest_snapshot(&netsy_bucket::encryption::KeyedBucket::without_keys(shared.data.clone()), "c")
                    .await
                    .expect("a bucket");
            if let Some(newest) = newest.filter(|newest| newest.revision >= end) {
                break newest;
            }
            write("the Primary's snapshot").await;
        };
        assert_eq!(newest.node_id, a.identity().node_id);
        assert_eq!(refused.load(Ordering::Relaxed), u64::from(FAILURES_MAX), "then it makes no further attempt");
        eventually("the end of the replica's error", || {
            b.components.bucket_checker.snapshotter.errors.first().is_none()
        })
        .await;
        b.finish().await;
        a.finish().await;
    }

    #[tokio::test]
    async fn a_failing_snapshot_is_reported_until_one_succeeds() {
        let directory = tempfile::tempdir().expect("a directory");
        let shared = buckets(directory.path()).await;
        let refuses = Arc::new(FaultBucket::new(shared.data.clone()));
        refuses.inject(BucketOp::Create, "snapshots/", 0, u64::MAX, BucketFault::Refused);

        let buckets = Buckets { data: refuses.clone(), ..shared };
        let node = member(directory.path(), "a", buckets, |config| config.snapshot_records = 1).await;
        let errors = &node.components.bucket_checker.snapshotter.errors;

        let put = PutRequest { key: "k".into(), ..PutRequest::default() };
        node.write(WriteRequest::Put(put)).await.expect("a write");
        eventually("the error", || errors.first().is_some()).await;

        refuses.clear();
        eventually("a snapshot", || errors.first().is_none()).await;
        node.finish().await;
    }

    #[test]
    fn snapshot_thresholds_scale_with_the_size_of_the_state() {
        assert!(is_enough(10_000, 10_000, 0));
        assert!(is_enough(10_000, 10_000, 40_000));
        assert!(!is_enough(249_999, 10_000, 1_000_000));
        assert!(is_enough(250_000, 10_000, 1_000_000));
        let hour = Duration::from_secs(3600);
        assert_eq!([0, 256, 20_480].map(|mib| age_max(hour, 256 << 20, mib << 20)), [hour, hour, 80 * hour]);
        assert!(!is_enough(9_999, 10_000, 50));
    }
}
