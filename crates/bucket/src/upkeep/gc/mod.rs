//! Garbage collection: deletes chunks that segments cover, and everything that snapshots cover.
//!
//! It never deletes seals, the newest chunk (R4), the newest checked snapshot or parts that a remaining snapshot
//! references. In the log after the oldest remaining snapshot, it deletes only chunks that a checked segment contains.
//! [`crate::snapshot`] gives the rules for snapshots and explains why they need no clock. The bucket stays restorable
//! after a crash at any point, and when deletes take effect late.

mod size_limit;

pub use size_limit::{HistorySize, SNAPSHOTS_PER_LIMIT};

use crate::control::manifest::SnapshotManifest;
use crate::encryption::{lacks_key, read_without_key};
use crate::expiry::{DatedSnapshot, MeasuredAges, StoreAges, Uptime, Witnesses, history_start};
use crate::format::{CHUNK_HEADER_READ_BYTES, read_chunk_meta};
use crate::log::{ListedChunk, ListedSegment, LogListing, ObjectLog, rules};
use crate::read::ReadError;
use crate::snapshot::{CheckedSnapshot, read_snapshot_manifest};
use crate::upkeep::merge::{CheckedSegment, check_segment};
use futures::stream::{self, StreamExt};
use netsy_api::ids::{ChunkSeq, LogIndex, UnixMillis};
use netsy_objects::bucket::{BucketError, Listed};
use netsy_objects::layout::{self, SnapshotKey};
use netsy_objects::retry::{delete_all, list_all, retried};
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

/// Snapshots kept regardless of age, so that a restore can fall back from a damaged one.
pub const SNAPSHOTS_MIN: usize = 2;
/// About this many snapshots are kept within the retention period, as starting points for a restore.
pub const SNAPSHOTS_PER_RETENTION: u64 = 24;
/// No snapshot is kept merely to split a shorter stretch of the log; see [`sparing_recent`].
const STRETCH_ENTRIES_MIN: u64 = 20_000;
/// Chunk headers read concurrently.
const HEADERS_PARALLEL: usize = 16;
/// Chunks examined before each batch of deletes, so that a run that times out still makes progress.
const COVERED_PER_STEP: usize = 1000;
/// Stands for the date of a snapshot whose manifest is unreadable. Such a snapshot always expires.
const UNREADABLE: UnixMillis = UnixMillis(i64::MIN);

/// How much history to retain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GcPolicy {
    /// Every state of the last this many milliseconds stays restorable.
    pub retention_ms: i64,
    /// The wall clock, which alone deletes nothing: see [`crate::expiry`].
    pub now: UnixMillis,
    /// The monotonic clock.
    pub uptime: Uptime,
}

/// Where the history starts after a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Start {
    /// No snapshot is older than the retention, so the whole log stays.
    Unchanged,
    /// At this snapshot, or at an earlier one that remains.
    ByAge(LogIndex),
    /// At the oldest snapshot that the size limit leaves.
    BySize,
}

/// One listing of the snapshots' objects.
struct SnapshotListing {
    /// The indexes that have a manifest.
    indexes: Vec<LogIndex>,
    /// Every part's key, with the index in its prefix.
    parts: Vec<(LogIndex, String)>,
    ages: StoreAges,
}

/// What was deleted.
#[derive(Clone, Debug, Default)]
pub struct GcReport {
    /// Number of chunks.
    pub chunks: usize,
    /// Number of segments.
    pub segments: usize,
    /// Number of snapshot manifests.
    pub snapshots: usize,
    /// Number of snapshot parts.
    pub parts: usize,
    /// Invalid objects. What they should have covered was not deleted.
    pub bad: Vec<ReadError>,
}

/// What garbage collection needs from a remaining snapshot's manifest.
#[derive(Clone, Debug)]
struct SnapshotInfo {
    seq: ChunkSeq,
    created_at: UnixMillis,
    /// Stored bytes, by key.
    parts: HashMap<String, u64>,
}

impl SnapshotInfo {
    fn of(manifest: &SnapshotManifest) -> Self {
        let parts = manifest.parts.iter().map(|part| (part.key.clone(), part.bytes)).collect();
        Self { seq: manifest.seq, created_at: manifest.created_at, parts }
    }
}

/// The garbage collector. Caches immutable facts between runs.
#[derive(Debug)]
pub struct GarbageCollector {
    log: ObjectLog,
    /// Cached, as manifests never change.
    manifests: BTreeMap<LogIndex, SnapshotInfo>,
    /// Seals found so far: one for each term seen since the process started.
    seals: BTreeSet<ChunkSeq>,
    /// Keys that were listed but then missing, in this run and in the previous one. An object that another node deleted
    /// after the listing is not listed again, so only a repeat is damage.
    missing: HashSet<String>,
    missing_before: HashSet<String>,
    history_bytes_max: Option<u64>,
    has_shortened: bool,
    ages: MeasuredAges,
}

impl GarbageCollector {
    /// Creates a collector for this log and the snapshots in its bucket.
    pub fn new(log: ObjectLog) -> Self {
        Self {
            log,
            manifests: BTreeMap::new(),
            seals: BTreeSet::new(),
            missing: HashSet::new(),
            missing_before: HashSet::new(),
            history_bytes_max: None,
            has_shortened: false,
            ages: MeasuredAges::default(),
        }
    }

    /// Continues the measurements of an earlier process.
    #[must_use]
    pub fn with_ages(self, ages: MeasuredAges) -> Self {
        Self { ages, ..self }
    }

    /// The snapshots' ages at the last [`run`](Self::run).
    pub fn ages(&self) -> &MeasuredAges {
        &self.ages
    }

    /// Runs one garbage collection.
    ///
    /// `newest` is the newest snapshot that this process has checked. Without it, only chunks that segments contain are
    /// deleted.
    pub async fn run(&mut self, newest: Option<&CheckedSnapshot>, policy: &GcPolicy) -> Result<GcReport, BucketError> {
        self.missing_before = std::mem::take(&mut self.missing);
        let mut report = GcReport::default();
        self.has_shortened = false;
        self.ages.advance(policy.uptime);
        let mut covered = ChunkSeq(0);
        let mut is_limited = false;
        if let Some(newest) = newest {
            let start = self.expire_snapshots(newest, policy, &mut report).await?;
            is_limited = start == Start::BySize;
            covered = self.sweep_parts(newest, start, &mut report).await?;
        }
        let listing = self.log.list(ChunkSeq(0)).await?;
        self.delete_merged(&listing, covered, &mut report).await?;
        let merged_chunks = report.chunks;
        self.delete_covered(&listing, covered, &mut report).await?;
        self.has_shortened = is_limited && report.snapshots + report.segments + report.chunks > merged_chunks;
        Ok(report)
    }

    /// Adds an error to the report. A missing object counts only if it was also missing in the previous run.
    fn report_error(&mut self, report: &mut GcReport, error: ReadError) {
        match &error {
            ReadError::Missing { key } if !self.missing_before.contains(key) => {
                tracing::debug!(%error, "garbage collection: an object was deleted after it was listed");
                self.missing.insert(key.clone());
            }
            _ => report.bad.push(error),
        }
    }

    /// Deletes manifests that are neither new nor needed to reach back.
    async fn expire_snapshots(
        &mut self,
        newest: &CheckedSnapshot,
        policy: &GcPolicy,
        report: &mut GcReport,
    ) -> Result<Start, BucketError> {
        let listing = self.list_snapshots().await?;
        let mut older = Vec::new();
        let mut dated = Vec::new();
        for index in listing.indexes.into_iter().filter(|&index| index < newest.index()) {
            match self.snapshot_info(index).await {
                Ok(snapshot) => {
                    older.push((index, snapshot.created_at));
                    dated.push(DatedSnapshot { index, created_at: snapshot.created_at });
                }
                Err(ReadError::Store(error)) => return Err(error),
                // No loader can use it, so it expires, along with the parts that only it references.
                Err(error @ ReadError::Bad { .. }) => {
                    report.bad.push(error);
                    older.push((index, UNREADABLE));
                }
                // Written by a newer netsy, or just deleted by another node.
                Err(_) => {}
            }
        }

        dated.push(DatedSnapshot { index: newest.index(), created_at: newest.manifest().created_at });
        self.ages.track(&dated);
        let retention_ms = policy.retention_ms.max(0).unsigned_abs();
        let witnesses = Witnesses { now: policy.now, store: &listing.ages, measured: &self.ages };
        // The newest snapshot that is older than the retention, both by its date and by a second clock.
        let anchor = history_start(&dated, retention_ms, witnesses);

        let expired_by_age = expired(&older, anchor, retention_ms);
        // Keeps extra recent snapshots, so that a read of a recent point replays little of the log.
        let mut expired = sparing_recent(&older, &expired_by_age);
        let mut start = anchor.map_or(Start::Unchanged, Start::ByAge);
        if let Some(limit) = self.history_bytes_max {
            let log = self.log.list(ChunkSeq(0)).await?;
            let readable: Vec<_> =
                older.iter().filter_map(|(index, _)| Some((*index, self.manifests.get(index)?))).collect();
            let newest = SnapshotInfo::of(newest.manifest());

            // A longer history is worth more than a faster read of its end.
            if size_limit::apply(limit, &log, &readable, &newest, start, &mut expired) == Start::BySize {
                expired = expired_by_age;
                start = size_limit::apply(limit, &log, &readable, &newest, start, &mut expired);
            }
        }

        let keys: Vec<String> = expired.iter().map(|&index| layout::snapshot_manifest(index)).collect();
        delete_all(&**self.log.bucket(), &keys).await?;
        report.snapshots += keys.len();
        for index in expired {
            self.manifests.remove(&index);
        }
        Ok(start)
    }

    /// Deletes parts that no remaining manifest references. Returns the last chunk that all remaining snapshots cover,
    /// or 0 if the history starts before the oldest one.
    async fn sweep_parts(
        &mut self,
        newest: &CheckedSnapshot,
        start: Start,
        report: &mut GcReport,
    ) -> Result<ChunkSeq, BucketError> {
        // This LIST must start after the manifest deletes, so that it returns every manifest that can protect a part.
        let SnapshotListing { indexes, parts, .. } = self.list_snapshots().await?;
        let mut referenced = HashSet::new();
        let mut oldest: Option<(LogIndex, ChunkSeq)> = None;
        for &index in &indexes {
            match self.snapshot_info(index).await {
                Ok(snapshot) => {
                    oldest = oldest.or(Some((index, snapshot.seq)));
                    referenced.extend(snapshot.parts.keys().cloned());
                }
                Err(ReadError::Store(error)) => return Err(error),
                // Its references are unknown, so no part is certain to be unused.
                Err(error) => {
                    self.report_error(report, error);
                    return Ok(ChunkSeq(0));
                }
            }
        }

        let unused: Vec<String> = parts
            .into_iter()
            .filter(|(index, key)| *index < newest.index() && !referenced.contains(key))
            .map(|(_, key)| key)
            .collect();
        delete_all(&**self.log.bucket(), &unused).await?;
        report.parts += unused.len();

        let covered = match (oldest, start) {
            (Some((_, seq)), Start::BySize) => seq,
            (Some((index, seq)), Start::ByAge(anchor)) if index <= anchor => seq,
            _ => ChunkSeq(0),
        };
        Ok(covered.min(newest.manifest().seq))
    }

    async fn list_snapshots(&mut self) -> Result<SnapshotListing, BucketError> {
        let objects = list_all(&**self.log.bucket(), layout::SNAPSHOTS, None).await?;
        let mut listing = SnapshotListing { indexes: Vec::new(), parts: Vec::new(), ages: StoreAges::of(&objects) };
        for Listed { key, .. } in objects {
            match layout::parse_snapshot(&key) {
                Some(SnapshotKey::Manifest(index)) => listing.indexes.push(index),
                Some(SnapshotKey::Part { index, .. }) => listing.parts.push((index, key)),
                None => {}
            }
        }
        self.manifests.retain(|index, _| listing.indexes.contains(index));
        Ok(listing)
    }

    async fn snapshot_info(&mut self, index: LogIndex) -> Result<&SnapshotInfo, ReadError> {
        if !self.manifests.contains_key(&index) {
            let bucket = self.log.bucket();
            let cluster_id = self.log.cluster_id();
            let manifest = match read_snapshot_manifest(bucket, cluster_id, index).await {
                // Another wrapping key may open it, so it expires like any other.
                Err(ReadError::Store(error)) if lacks_key(&error) => {
                    read_without_key(bucket, cluster_id, index).await?
                }
                read => read?,
            };
            self.manifests.insert(index, SnapshotInfo::of(&manifest));
        }
        self.manifests.get(&index).ok_or_else(|| ReadError::Missing { key: layout::snapshot_manifest(index) })
    }

    /// Deletes chunks that a checked segment contains, and segments that the snapshots cover.
    async fn delete_merged(
        &mut self,
        listing: &LogListing,
        covered: ChunkSeq,
        report: &mut GcReport,
    ) -> Result<(), BucketError> {
        let mut covered_segments = Vec::new();
        for segment in &listing.segments {
            if segment.last <= covered {
                covered_segments.push(layout::segment(segment.first, segment.last));
                continue;
            }

            // The newest chunk and seals always stay here, as does a chunk whose size differs from the merged copy.
            let chunks = self.deletable(listing, segment);
            if chunks.is_empty() {
                continue;
            }
            match check_segment(&self.log, *segment).await {
                Ok(checked) => {
                    let keys = self.contained_keys(&checked, &chunks);
                    delete_all(&**self.log.bucket(), &keys).await?;
                    report.chunks += keys.len();
                }
                // Its chunks stay until a snapshot covers them.
                Err(ReadError::Store(error)) if lacks_key(&error) => {}
                Err(ReadError::Store(error)) => return Err(error),
                Err(error) => self.report_error(report, error),
            }
        }

        delete_all(&**self.log.bucket(), &covered_segments).await?;
        report.segments += covered_segments.len();
        Ok(())
    }

    /// The chunks in a segment's range that still exist, except known seals and the newest chunk.
    fn deletable(&self, listing: &LogListing, segment: &ListedSegment) -> Vec<ListedChunk> {
        let newest = rules::kept_chunk(listing);
        let begin = listing.chunks.partition_point(|chunk| chunk.seq < segment.first);
        let in_range = listing.chunks.iter().skip(begin).take_while(|chunk| chunk.seq <= segment.last);
        in_range.filter(|chunk| Some(chunk.seq) != newest && !self.seals.contains(&chunk.seq)).copied().collect()
    }

    /// The keys of the `chunks` that the segment contains, except seals. An object whose size differs from the merged
    /// chunk's may be a void seal, written into a gap that garbage collection left (R4), so it is kept too.
    fn contained_keys(&mut self, segment: &CheckedSegment, chunks: &[ListedChunk]) -> Vec<String> {
        let mut keys = Vec::new();
        for chunk in chunks {
            let found = segment.chunks().binary_search_by_key(&chunk.seq, |info| info.seq);
            let Some(info) = found.ok().and_then(|at| segment.chunks().get(at)) else { continue };
            if info.is_seal() || info.bytes != chunk.bytes {
                self.seals.insert(chunk.seq);
            } else {
                keys.push(layout::chunk(chunk.seq));
            }
        }
        keys
    }

    /// Deletes chunks up to `covered`, except seals and the newest chunk.
    async fn delete_covered(
        &mut self,
        listing: &LogListing,
        covered: ChunkSeq,
        report: &mut GcReport,
    ) -> Result<(), BucketError> {
        let newest = rules::kept_chunk(listing);
        let chunks: Vec<ChunkSeq> = listing
            .chunks
            .iter()
            .map(|chunk| chunk.seq)
            .filter(|&seq| seq <= covered && Some(seq) != newest && !self.seals.contains(&seq))
            .collect();
        for step in chunks.chunks(COVERED_PER_STEP) {
            self.delete_except_seals(step.to_vec(), report).await?;
        }
        Ok(())
    }

    async fn delete_except_seals(&mut self, chunks: Vec<ChunkSeq>, report: &mut GcReport) -> Result<(), BucketError> {
        let log = &self.log;
        let mut headers =
            stream::iter(chunks).map(|seq| async move { (seq, is_seal(log, seq).await) }).buffered(HEADERS_PARALLEL);
        let mut keys = Vec::new();
        let mut seals = Vec::new();
        while let Some((seq, seal)) = headers.next().await {
            match seal {
                Ok(Some(false)) => keys.push(layout::chunk(seq)),
                Ok(Some(true)) => seals.push(seq),
                Ok(None) => {}
                Err(ReadError::Store(error)) => return Err(error),
                // Kept, because it may be a seal.
                Err(error) => report.bad.push(error),
            }
        }
        drop(headers);
        self.seals.extend(seals);
        delete_all(&**self.log.bucket(), &keys).await?;
        report.chunks += keys.len();
        Ok(())
    }
}

/// Returns `None` if the chunk no longer exists.
async fn is_seal(log: &ObjectLog, seq: ChunkSeq) -> Result<Option<bool>, ReadError> {
    let key = layout::chunk(seq);
    let bucket = &**log.bucket();
    let Some(bytes) = retried(bucket, || bucket.get_range(&key, 0..CHUNK_HEADER_READ_BYTES)).await? else {
        return Ok(None);
    };
    let meta = read_chunk_meta(&bytes).map_err(|e| ReadError::format(&key, &e))?;
    Ok(Some(rules::is_kept_seal(&meta)))
}

/// Selects the snapshots to delete. `older` ascends by index and excludes the newest, which is always kept.
///
/// Keeps the snapshot at which the history starts (the anchor), or the oldest if there is none. After that it keeps one per
/// time step, and always the newest [`SNAPSHOTS_MIN`]. The log between them stays, so wrong dates lose no point here.
fn expired(older: &[(LogIndex, UnixMillis)], anchor: Option<LogIndex>, retention_ms: u64) -> Vec<LogIndex> {
    let step = retention_ms / SNAPSHOTS_PER_RETENTION;
    let spared = older.len().saturating_sub(SNAPSHOTS_MIN - 1);
    // The newest snapshot may itself be the anchor.
    let anchor = anchor.map_or(0, |anchor| older.partition_point(|(index, _)| *index < anchor));

    let mut last_kept: Option<i64> = None;
    let mut expired = Vec::new();
    for (at, &(index, created_at)) in older.iter().enumerate() {
        let keep = at >= spared
            || at == anchor
            // Absolute difference: after a snapshot from a clock far ahead, all later ones would look too early.
            || (at > anchor && last_kept.is_none_or(|last| created_at.0.abs_diff(last) >= step));
        if keep && created_at != UNREADABLE {
            last_kept = Some(created_at.0);
        } else {
            expired.push(index);
        }
    }
    expired
}

/// `expired`, except for the snapshots that keep each stretch of the log between two snapshots as short as the log after it.
/// A read of a recent point, as for an undelete, then costs in proportion to that point's age, however busy the cluster is.
/// Their number grows with the logarithm of the entries in one time step.
fn sparing_recent(older: &[(LogIndex, UnixMillis)], expired: &[LogIndex]) -> Vec<LogIndex> {
    let readable = older.iter().filter(|(_, created_at)| *created_at != UNREADABLE).map(|(index, _)| *index);
    let retained: Vec<LogIndex> = readable.skip_while(|index| expired.contains(index)).collect();

    let mut expired = expired.to_vec();
    let Some(&newest) = retained.last() else { return expired };
    let mut next_kept = newest;
    for pair in retained.windows(2).rev() {
        let previous = pair[0];
        let snapshot = pair[1];
        let stretch_without_it = next_kept.0 - previous.0;
        let log_after = newest.0 - next_kept.0;
        if stretch_without_it > log_after.max(STRETCH_ENTRIES_MIN) {
            expired.retain(|other| *other != snapshot);
        }
        if !expired.contains(&snapshot) {
            next_kept = snapshot;
        }
    }
    expired
}

#[cfg(test)]
mod tests {
    use super::*;

    /// As if a second witness confirmed every date.
    fn expired_by_date(older: &[(LogIndex, UnixMillis)], newest: i64, retention_ms: i64, now: i64) -> Vec<LogIndex> {
        let all = older.iter().copied().chain([(LogIndex(u64::MAX), UnixMillis(newest))]);
        let anchor = all.filter(|(_, at)| at.0 > i64::MIN && at.0 <= now - retention_ms).map(|(index, _)| index).max();
        expired(older, anchor, retention_ms.unsigned_abs())
    }

    fn left(times: &[i64], newest: i64, retention_ms: i64, now: i64) -> Vec<i64> {
        let older: Vec<_> = times.iter().enumerate().map(|(i, &t)| (LogIndex(i as u64 + 1), UnixMillis(t))).collect();
        let gone = expired_by_date(&older, newest, retention_ms, now);
        older.iter().filter(|(index, _)| !gone.contains(index)).map(|(_, t)| t.0).collect()
    }

    #[test]
    fn snapshots_expire_by_age_except_the_anchor_and_the_newest() {
        assert_eq!(left(&[10, 20, 30, 40], 50, 24, 60), [30, 40]);
        assert_eq!(left(&[10, 20, 30, 40], 50, 0, 60), [40]);
        assert_eq!(left(&[10, 20, 30, 40], 50, 1000, 60), [10, 40]);
        assert_eq!(left(&[10, 52, 104, 156], 208, 1200, 210), [10, 104, 156]);
        assert_eq!(left(&[], 50, 0, 60), [0; 0]);
        // The newest snapshots always stay.
        assert_eq!(left(&[10, 20, 30], 40, 10, -100), [10, 20, 30]);
        assert_eq!(left(&[10, 20, 30], 40, 10, i64::MAX), [30]);
        assert_eq!(left(&[10, i64::MIN, 30], 40, 1000, 50), [10, 30]);
    }

    #[test]
    fn retained_snapshots_stay_few_and_cover_the_retention_over_time() {
        let retention = 2400;
        let mut kept = Vec::new();
        for now in (0..20_000).step_by(10) {
            kept = left(&kept, now, retention, now);
            kept.push(now);
            assert!(kept.len() < 30, "{} snapshots at {now}", kept.len());
            let reach = kept.iter().rfind(|&&t| t <= now - retention).copied();
            assert!(now < retention || reach.is_some_and(|t| t >= now - 2 * retention), "at {now}: {kept:?}");
        }
    }

    #[test]
    fn a_busy_cluster_keeps_a_snapshot_shortly_before_each_recent_point() {
        // Two days at 100 entries a second, with a snapshot every 125 s.
        const INTERVAL: u64 = 12_500;
        let mut kept: Vec<(LogIndex, UnixMillis)> = vec![];
        for newest in (INTERVAL..17_280_000).step_by(INTERVAL as usize) {
            let now = UnixMillis(newest as i64 * 10);
            let by_age = expired_by_date(&kept, now.0, 24 * 3_600_000, now.0);
            let gone = sparing_recent(&kept, &by_age);
            kept.retain(|(index, _)| !gone.contains(index));
            kept.push((LogIndex(newest), now));

            assert!(kept.len() <= 36, "{} snapshots at {newest}", kept.len());
            for pair in kept.windows(2) {
                let stretch = pair[1].0.0 - pair[0].0.0;
                assert!(stretch <= (newest - pair[1].0.0).max(STRETCH_ENTRIES_MIN), "at {newest}: {kept:?}");
            }
        }
    }

    #[test]
    fn a_snapshot_dated_far_in_the_future_does_not_block_expiry() {
        let retention = 2400;
        let mut kept = Vec::new();
        for now in (0..20_000).step_by(10) {
            let newest = if now == 5_000 { 1_000_000 } else { now };
            kept = left(&kept, newest, retention, now);
            kept.push(newest);
        }
        assert!(kept.first().is_some_and(|&oldest| oldest >= 20_000 - 2 * retention), "{kept:?}");
        assert!(!kept.contains(&1_000_000), "{kept:?}");
    }
}
