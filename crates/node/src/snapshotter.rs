//! Background work on the bucket: folding small chunks, snapshots, clean-up (section 6).

use crate::clock::unix_millis;
use crate::failpoint;
use crate::integrity::snapshot_check::SnapshotCheck;
use crate::load_log;
use crate::metrics::NewestSnapshot;
use crate::node::Inner;
use crate::shared::StateNumber;
use futures::{Stream, StreamExt};
use netsy_api::ids::{ChunkSeq, Position, Revision};
use netsy_api::log::Row;
use netsy_localdb as localdb;
use netsy_objects::cleanup::{Cleaner, CleanupPolicy};
use netsy_objects::low_priority::{give_way, with_long_rests};
use netsy_objects::manifest::{SnapshotManifest, TermRun};
use netsy_objects::object_log::LogPoint;
use netsy_objects::segment::{FoldPolicy, fold_all};
use netsy_objects::snapshot::{
    CheckedSnapshot, NotChecked, SnapshotOptions, SnapshotSpec, WriteError, check_snapshot, newest_snapshot,
    write_snapshot_with_schema,
};
use netsy_protocol::event::Event;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// A snapshot reads the whole state, however little changed: under load the next one waits this many times as
/// long as the last one took, so that snapshots take a bounded share of the machine.
const REST_FACTOR: u32 = 9;
/// For the same reason at least one part in so many of the state has changed by then. Whoever restores has that much more to
/// read.
const CHANGED_SHARE: u64 = 10;
/// How often thresholds are looked at.
const TICK: Duration = Duration::from_secs(1);
/// Pause after something failed.
const RETRY_PAUSE: Duration = Duration::from_millis(if cfg!(test) { 100 } else { 10_000 });
/// After so many failures in a row another node is to do it.
const FAILURES_MAX: u32 = 3;
/// What is to be done at one time may take so long …
const WORK_MAX: Duration = Duration::from_secs(600);
/// … and as long on top as a state of this size takes where everything is slow, in bytes a second: then it hangs.
const SLOWEST_BYTES_PER_SECOND: u64 = 1 << 20;
/// Clean-up runs this often even if nothing was folded or snapshotted: retention runs by the clock.
const CLEANUP_EVERY: Duration = Duration::from_secs(3600);
/// How long a snapshot waits for this node to be where the object log is.
const REACHED_WITHIN: Duration = Duration::from_secs(2);
/// Pause between two looks whether the state that is written is still this node's.
const LOST_LOOK_PAUSE: Duration = Duration::from_millis(100);
/// Rows and bytes read from the database at a time, …
const ROWS_PER_READ: usize = 128;
const BYTES_PER_READ: usize = 256 << 10;
/// … and so often before they are worked on.
const READS: usize = 16;

/// What the last snapshot covered.
struct Last {
    covers: LogPoint,
    /// Rows in it, and their bytes.
    size: (u64, u64),
    /// What the node had taken in by then, bytes.
    bytes: u64,
    at: Instant,
    /// Not before this, whatever the thresholds say.
    next: Instant,
    checked: Option<CheckedSnapshot>,
}

pub(crate) async fn run(node: Arc<Inner>) {
    let policy = FoldPolicy::default();
    let mut cleaner = Cleaner::new(node.log.clone());
    let mut last: Option<Last> = None;
    let mut folded_to = ChunkSeq(0);
    let mut cleaned = Instant::now();
    let mut pause = TICK;
    let mut failures = 0;
    loop {
        tokio::select! {
            () = node.stopping() => return,
            () = tokio::time::sleep(pause) => {}
        }
        pause = TICK;
        if !node.ask_engine(|engine, _| engine.makes_snapshots()) {
            // Another node makes them: what it made is looked up before this one goes on.
            last = None;
            *node.metrics.newest_snapshot.lock() = None;
            continue;
        }
        let work = async {
            let last = match &mut last {
                Some(last) => last,
                none => none.insert(newest(&node).await?),
            };
            let tail = node.tail();
            let mut clean = cleaned.elapsed() >= CLEANUP_EVERY;
            // What cannot be done keeps the rest from being done no more than it must: one damaged object would make the bucket
            // grow for ever.
            let mut wrong = None;
            if due(&node, last, &tail) {
                let began = Instant::now();
                let made = snapshot(&node, last).await;
                node.metrics.snapshot_times.ended(began, &made);
                match made {
                    Ok(Some(new)) => (*last, clean) = (new, true),
                    Ok(None) => *last = newest(&node).await?,
                    Err(reason) => wrong = Some(reason),
                }
            }
            if tail.seq.0.saturating_sub(folded_to.0) > policy.run_chunks_min as u64 {
                failpoint::hit("segment.before-fold");
                let (segments, failed) = match fold_all(&node.log, &policy).await {
                    Ok(segments) => (segments, None),
                    Err(unfolded) => (unfolded.folded, Some(unfolded.error)),
                };
                // Also where some could not be folded: they are read again once there are as many new ones.
                folded_to = tail.seq;
                wrong = wrong.or(failed.map(|e| format!("merging chunks: {e}")));
                if !segments.is_empty() {
                    failpoint::hit("segment.created");
                    node.metrics.segments.fetch_add(segments.len() as u64, Ordering::Relaxed);
                    clean = true;
                }
            }
            if clean {
                let began = Instant::now();
                let done = clean_up(&node, &mut cleaner, last.checked.as_ref()).await;
                node.metrics.clean_ups.ended(began, &done);
                done?;
                cleaned = Instant::now();
            }
            wrong.map_or(Ok(()), Err)
        };
        let size = node.metrics.db_bytes.load(Ordering::Relaxed);
        let limit = WORK_MAX + Duration::from_secs(size / SLOWEST_BYTES_PER_SECOND);
        let done = tokio::time::timeout(limit, work).await;
        let hangs = done.is_err();
        let Err(reason) = done.unwrap_or_else(|_| Err(format!("timed out after {limit:?}"))) else {
            failures = 0;
            continue;
        };
        tracing::warn!(
            event = "bucket_work_failed",
            %reason,
            "a background task on the bucket failed; retrying"
        );
        node.metrics.background_failures.fetch_add(1, Ordering::Relaxed);
        pause = RETRY_PAUSE;
        failures += 1;
        if hangs || failures >= FAILURES_MAX {
            failures = 0;
            hand_back(&node);
        }
    }
}

/// Another node is to do it, where there is one: the Primary does it only if no replica can.
fn hand_back(node: &Arc<Inner>) {
    if node.leading().is_none() {
        tracing::warn!(
            event = "snapshots_handed_back",
            "snapshots failed; delegating them to another node for at least 10 minutes"
        );
    }
    node.engine(|engine, now| engine.handle(now, Event::SnapshotsFailed));
}

async fn newest(node: &Inner) -> Result<Last, String> {
    let found = newest_snapshot(&*node.bucket, &node.config.cluster_id)
        .await
        .map_err(|e| format!("the newest snapshot: {e}"))?;
    let (covers, size, age_ms) = match &found {
        Some(manifest) => {
            let age_ms = unix_millis().0.saturating_sub(manifest.created_at.0).max(0);
            (manifest.covers(), (manifest.rows, manifest.rows_bytes()), age_ms)
        }
        None => (LogPoint::START, (0, 0), 0),
    };
    let now = Instant::now();
    let at = now.checked_sub(Duration::from_millis(age_ms as u64)).unwrap_or(now);
    if let Some(manifest) = &found {
        note_newest(node, manifest, at);
    }
    Ok(Last { covers, size, bytes: entry_bytes(node), at, next: now, checked: None })
}

/// For metrics.
fn note_newest(node: &Inner, manifest: &SnapshotManifest, begun: Instant) {
    let bytes = manifest.parts.iter().map(|part| part.bytes).sum();
    *node.metrics.newest_snapshot.lock() = Some(NewestSnapshot { begun, bytes });
}

fn entry_bytes(node: &Inner) -> u64 {
    node.metrics.entry_bytes.load(Ordering::Relaxed)
}

fn due(node: &Inner, last: &Last, tail: &LogPoint) -> bool {
    let config = &node.config;
    let records = tail.next_position.0.saturating_sub(last.covers.next_position.0);
    let bytes = entry_bytes(node).saturating_sub(last.bytes);
    let (rows, rows_bytes) = last.size;
    records > 0
        && Instant::now() >= last.next
        && (is_enough(records, config.snapshot_records, rows)
            || is_enough(bytes, config.snapshot_bytes, rows_bytes)
            || last.at.elapsed() >= config.snapshot_age)
}

/// Whether what changed reaches the threshold, and is no small share of what there is.
fn is_enough(changed: u64, threshold: u64, all: u64) -> bool {
    changed >= threshold.max(all / CHANGED_SHARE)
}

/// Writes a snapshot now. It reuses parts of the newest snapshot only if all of them read back intact.
pub(crate) async fn write_for_repair(node: &Arc<Inner>) -> Result<(), String> {
    snapshot(node, &newest(node).await?).await.map(drop)
}

/// `None`: another node wrote one at the same time, as it had the task before or has it now.
async fn snapshot(node: &Arc<Inner>, last: &Last) -> Result<Option<Last>, String> {
    let started = Instant::now();
    // Rows that this state needs are not deleted while it is read.
    let rows_stay = node.snapshot_rows_stay.lock().await;
    let covers = node.tail();
    let bytes = entry_bytes(node);
    reached(node, covers).await?;
    let (state, compact_revision) = {
        let store = node.store.read();
        (store.number(), node.compactions.at(covers.last_index))
    };
    let compact_revision = compact_revision
        .ok_or_else(|| format!("the compaction revision at index {} is no longer known", covers.last_index))?;
    let spec = SnapshotSpec {
        cluster_id: node.config.cluster_id.clone(),
        node_id: node.config.node_id.clone(),
        session: node.session,
        covers,
        runs: node.runs_through(&covers),
        compact_revision: compact_revision.max(Revision(0)),
        created_at: unix_millis(),
        version: env!("CARGO_PKG_VERSION").to_string(),
    };
    failpoint::hit("snapshot.begun");
    let all_read = futures::stream::once(async move {
        // Others need not wait until it is uploaded and read back.
        drop(rows_stay);
        Ok(Vec::new())
    });
    let point = localdb::DigestPoint { index: covers.last_index, revision: covers.revision, compact_revision };
    let check = SnapshotCheck::begin(node, state, point, covers.next_position).await?;
    let rows = check.guard(rows_before(node.clone(), state, covers.next_position).chain(all_read));
    let write = async {
        let (known, options) = (last.checked.as_ref(), SnapshotOptions::default());
        let schema = node.manifest.feature_level().schema_version();
        let written = write_snapshot_with_schema(&node.bucket, spec, rows, known, options, schema).await;
        let (index, checked) = match written {
            // An earlier try got further than it seemed.
            Err(WriteError::NotNewer { existing, .. }) => {
                let checked = check_snapshot(&node.bucket, &node.config.cluster_id, existing, known).await;
                (existing, checked.map_err(WriteError::from))
            }
            written => (covers.last_index, written),
        };
        match checked {
            Err(WriteError::NotChecked(NotChecked::Overtaken { index, other })) => {
                tracing::info!(
                    event = "snapshot_overtaken",
                    index = index.0,
                    other = other.0,
                    "two nodes wrote snapshots concurrently: the next one is written in full"
                );
                Ok(None)
            }
            checked => checked.map(Some).map_err(|e| format!("snapshot {index}: {e}")),
        }
    };
    // It comes to nothing then, and whoever is to delete rows waits for it.
    let replaced = async {
        while !node.is_lost(state) {
            tokio::time::sleep(LOST_LOOK_PAUSE).await;
        }
    };
    let checked = tokio::select! {
        written = write => written?,
        () = replaced => return Err("another snapshot has replaced the local database".to_string()),
    };
    let Some(checked) = checked else { return Ok(None) };
    failpoint::hit("snapshot.manifest-written");
    node.metrics.snapshots.fetch_add(1, Ordering::Relaxed);
    note_newest(node, checked.manifest(), started);
    let took = started.elapsed();
    tracing::info!(
        event = "snapshot_written",
        index = checked.index().0,
        rows = checked.manifest().rows,
        seconds = took.as_secs_f64(),
        "snapshot written and read back"
    );
    let next = Instant::now() + took * REST_FACTOR;
    let size = (checked.manifest().rows, checked.manifest().rows_bytes());
    Ok(Some(Last { covers: checked.manifest().covers(), size, bytes, at: started, next, checked: Some(checked) }))
}

/// Waits until this node holds and shows what the object log holds up to `covers`: a replica may be a moment behind, and
/// what it holds beyond its Primary's word may be no part of the log.
async fn reached(node: &Arc<Inner>, covers: LogPoint) -> Result<(), String> {
    let here = async {
        node.wait_shown(covers.last_index).await?;
        node.wait_held_locally(covers.last_index).await
    };
    match tokio::time::timeout(REACHED_WITHIN, here).await {
        Ok(reached) => reached.map_err(|e| e.to_string())?,
        Err(_) => return Err(format!("entry {} has not reached this node yet", covers.last_index)),
    }
    let fits = node.thread.with(move |db| load_log::fits(db, &covers)).await.map_err(|gone| gone.to_string())?;
    if fits {
        Ok(())
    } else {
        Err(format!("entry {} does not have term {} on this node", covers.last_index, covers.last_term))
    }
}

/// All rows below `end`, in order, as `state` names them. The log has them durably here: they are in the object log.
pub(crate) fn rows_before(
    node: Arc<Inner>,
    state: StateNumber,
    end: Position,
) -> impl Stream<Item = Result<Vec<Row>, String>> + Send {
    futures::stream::try_unfold(Position(0), move |after| {
        let node = node.clone();
        async move {
            let readers = node.readers.clone();
            let read = tokio::task::spawn_blocking(move || with_long_rests(|| read_rows(&readers, after)));
            let mut rows = read.await.map_err(|e| e.to_string())?.map_err(|e| e.to_string())?;
            // The compaction that is to be named is the state's; that of another snapshot may have let rows go.
            if node.is_lost(state) {
                return Err("another snapshot has replaced the local database".to_string());
            }
            rows.truncate(rows.partition_point(|row| row.position < end));
            match rows.last() {
                Some(last) => {
                    let at = last.position;
                    Ok(Some((rows, at)))
                }
                None => Ok(None),
            }
        }
    })
}

/// The next rows, in several reads: each holds up others for less than a millisecond.
fn read_rows(readers: &localdb::Readers, mut after: Position) -> Result<Vec<Row>, localdb::Error> {
    let mut rows = Vec::with_capacity(READS * ROWS_PER_READ);
    for _ in 0..READS {
        let few = readers.rows_after(after, ROWS_PER_READ, BYTES_PER_READ)?;
        let Some(last) = few.last() else { break };
        after = last.position;
        rows.extend(few);
        give_way();
    }
    Ok(rows)
}

async fn clean_up(node: &Inner, cleaner: &mut Cleaner, newest: Option<&CheckedSnapshot>) -> Result<(), String> {
    let policy = CleanupPolicy { retention_ms: node.config.snapshot_retention.as_millis() as i64, now: unix_millis() };
    let report = cleaner.run(newest, &policy).await.map_err(|e| format!("clean-up: {e}"))?;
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
        "clean-up"
    );
    Ok(())
}

/// The local database's runs of terms, up to `covers`, as a snapshot names them.
pub(crate) fn runs_through(runs: &[netsy_localdb::TermRun], covers: &LogPoint) -> Vec<TermRun> {
    let begun = runs.iter().take_while(|run| run.first_index <= covers.last_index);
    let ends = runs.iter().skip(1).map(|run| run.first_index.0 - 1).chain(std::iter::once(covers.last_index.0));
    begun
        .zip(ends)
        .map(|(run, end)| TermRun {
            term: run.term,
            last_index: netsy_api::ids::LogIndex(end.min(covers.last_index.0)),
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_nodes::{buckets, member};
    use netsy_api::etcdserverpb::PutRequest;
    use netsy_api::ids::{LogIndex, Term};
    use netsy_mvcc::WriteRequest;
    use netsy_objects::Buckets;
    use netsy_objects::fault::{BucketFault, BucketOp, FaultBucket};

    #[tokio::test]
    async fn a_replica_that_cannot_write_snapshots_leaves_them_to_another_node() {
        let folder = tempfile::tempdir().expect("folder");
        let shared = buckets(folder.path()).await;
        let refuses = FaultBucket::new(shared.data.clone());
        let refused = refuses.inject(BucketOp::Create, "snapshots/", 0, u64::MAX, BucketFault::Refused);
        let often = |config: &mut crate::NodeConfig| config.snapshot_records = 1;
        let a = member(folder.path(), "a", shared.clone(), often).await;
        let b = member(folder.path(), "b", Buckets { data: Arc::new(refuses), ..buckets(folder.path()).await }, often);
        let b = b.await;
        let put = || WriteRequest::Put(PutRequest { key: "k".into(), ..PutRequest::default() });
        // It has the task once it keeps up.
        while refused.load(Ordering::Relaxed) == 0 {
            a.write(put()).await.expect("a write");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        let end = a.write(put()).await.expect("a write").revision;
        let newest = loop {
            let newest = newest_snapshot(&*shared.data, "c").await.expect("a bucket");
            if let Some(newest) = newest.filter(|newest| newest.revision >= end) {
                break newest;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        };
        assert_eq!(newest.node_id, a.identity().node_id);
        assert_eq!(refused.load(Ordering::Relaxed), u64::from(FAILURES_MAX), "then it is not asked any more");
        b.finish().await;
        a.finish().await;
    }

    #[test]
    fn of_a_large_state_more_has_to_change() {
        assert!(is_enough(10_000, 10_000, 0));
        assert!(is_enough(10_000, 10_000, 100_000));
        assert!(!is_enough(99_999, 10_000, 1_000_000));
        assert!(is_enough(100_000, 10_000, 1_000_000));
        assert!(!is_enough(9_999, 10_000, 50));
    }

    #[test]
    fn runs_are_cut_at_the_point_covered() {
        let runs = [(1, 1), (3, 6), (4, 9)]
            .map(|(term, first)| netsy_localdb::TermRun { term: Term(term), first_index: LogIndex(first) });
        let at = |last| {
            let covers = LogPoint { last_index: LogIndex(last), ..LogPoint::START };
            runs_through(&runs, &covers).iter().map(|r| (r.term.0, r.last_index.0)).collect::<Vec<_>>()
        };
        assert_eq!(at(12), [(1, 5), (3, 8), (4, 12)]);
        assert_eq!(at(8), [(1, 5), (3, 8)]);
        assert_eq!(at(7), [(1, 5), (3, 7)]);
        assert_eq!(at(0), []);
    }
}
