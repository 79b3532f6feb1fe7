//! Restores the state from the bucket: a snapshot and the log after it, or the log alone.
//!
//! Every checksum is verified, and a gap is an error. If an object is invalid, the restore takes another path to the
//! same state: a segment's chunks, a chunk's segment, or an older snapshot and the whole log after it. If there is no
//! other path, the error names the object.

use crate::bad_objects::{BadObjects, Workaround};
use crate::control::manifest::SnapshotManifest;
use crate::format::{ChunkInfo, LogPoint};
use crate::log::{LogListing, ObjectLog, Source};
use crate::read::ReadError;
use crate::snapshot::{first_readable, list_snapshots, load_snapshot, read_snapshot_manifest};
use async_trait::async_trait;
use futures::StreamExt;
use futures::future::BoxFuture;
use netsy_api::ids::{ChunkSeq, LogIndex};
use netsy_api::log::{Entry, Row};
use netsy_objects::bucket::BucketError;
use netsy_objects::layout;
use std::collections::HashMap;
use std::sync::Arc;

/// Restore paths to try before giving up. Each failed one identifies another bad or deleted object.
const PATHS_MAX: usize = 256;

/// An error from a [`RestoreSink`].
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub struct SinkError(pub String);

/// Receives the restored state.
#[async_trait]
pub trait RestoreSink: Send {
    /// Starts from an empty state (`None`) or from a snapshot, whose rows follow.
    ///
    /// Called again if an object turns out to be bad; everything received so far must then be discarded. `log_bytes` is
    /// the stored size of the log that follows.
    async fn begin(&mut self, snapshot: Option<&SnapshotManifest>, log_bytes: u64) -> Result<(), SinkError>;

    /// Receives the snapshot's rows, in position order. The sink may keep them, but they are slices of their part's
    /// buffer.
    async fn rows(&mut self, rows: Vec<Row>) -> Result<(), SinkError>;

    /// Receives the next entries, in order. `entries` is empty if all the chunks are seals.
    ///
    /// `chunks` are the chunks that held them, whose terms must be promised before the entries are accepted (R2). `end`
    /// is the log point after them.
    async fn entries(&mut self, entries: &[Arc<Entry>], chunks: &[ChunkInfo], end: &LogPoint) -> Result<(), SinkError>;
}

/// What was restored.
#[derive(Clone, Debug)]
pub struct Restored {
    /// The snapshot that the restore started from.
    pub snapshot: Option<Arc<SnapshotManifest>>,
    /// The end of the log, as listed. Sealing (R4) continues from here.
    pub end: LogPoint,
    /// The errors of bad objects that the restore bypassed. Report them to the operator.
    pub passed_over: Vec<ReadError>,
}

/// Why a restore failed.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The bucket is incomplete, damaged or unavailable.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// An object is bad, and no other restore path avoids it.
    #[error("the bucket cannot be restored from: {bad}; there is no other way to the same state: {otherwise}")]
    NoWay {
        /// The error of the first bad object.
        bad: ReadError,
        /// Why an older snapshot or other objects do not help.
        otherwise: String,
    },
    /// The sink failed.
    #[error("the restored state could not be installed: {0}")]
    Sink(#[from] SinkError),
}

impl From<BucketError> for RestoreError {
    fn from(error: BucketError) -> Self {
        RestoreError::Read(error.into())
    }
}

/// Restores the whole state into `sink`, from the newest snapshot that has a usable log after it.
pub async fn restore(log: &ObjectLog, sink: &mut dyn RestoreSink) -> Result<Restored, RestoreError> {
    restore_boxed(log, sink).await
}

/// A plain function, so that the crates that await a restore do not each compile it.
fn restore_boxed<'a>(
    log: &'a ObjectLog,
    sink: &'a mut dyn RestoreSink,
) -> BoxFuture<'a, Result<Restored, RestoreError>> {
    Box::pin(follow_paths(log, sink))
}

/// Restores into `sink`, and tries another path if an object is missing or damaged. The log must reach the newest
/// listed snapshot (`path.reach`), even if the path starts at an older one.
async fn follow_paths(log: &ObjectLog, sink: &mut dyn RestoreSink) -> Result<Restored, RestoreError> {
    let mut search = Search::new(log);
    let mut followed: Option<RestorePath> = None;
    for _ in 0..PATHS_MAX {
        // Resume after what the sink already has, if possible. Other nodes merge and delete chunks during a restore.
        let goes_on = match followed.take() {
            Some(path) => search.resume(path).await?,
            None => None,
        };
        let found = match goes_on {
            Some(path) => Some(path),
            None => search.find().await?,
        };
        let Some(mut path) = found else { continue };

        match follow(log, &mut path, sink).await {
            Ok(end) if end.last_index >= path.reach => {
                return Ok(Restored {
                    snapshot: path.snapshot,
                    end,
                    passed_over: search.bad_objects.errors().to_vec(),
                });
            }
            // A snapshot appeared after the log was listed: list again, once.
            Ok(end) if !search.too_short => {
                tracing::debug!(end = %end.last_index, reach = %path.reach, "the log was listed too early");
                search.too_short = true;
            }
            Ok(end) => return Err(search.ends_early(&end, path.reach)),
            Err(RestoreError::Read(error)) => {
                search.bad_objects.record_failed_read(error)?;
            }
            Err(error) => return Err(error),
        }
        followed = Some(path);
    }
    Err(search.give_up(format!("{PATHS_MAX} restore paths were tried")))
}

/// The result of [`catch_up`].
#[derive(Clone, Debug)]
pub enum CaughtUp {
    /// The log was read up to this point.
    End(LogPoint),
    /// Only a snapshot still covers the entries after the starting point, so [`restore`] is needed.
    NeedsSnapshot,
    /// The log ends before the starting point. It must be a different log, as the newest chunk is never deleted (R4).
    Shorter,
}

/// The chunk after which [`catch_up`] lists. The listing includes `from` itself, which must exist if it is the newest
/// chunk.
pub fn listed_after(from: ChunkSeq) -> ChunkSeq {
    ChunkSeq(from.0.saturating_sub(1))
}

/// Sends everything after `from` to `sink`, without calling [`RestoreSink::begin`].
///
/// For a node that has the entries up to `last`, which is at or after `from`. It may receive entries that it already
/// has. `listed` is an earlier listing of at least the chunks after [`listed_after`]. It replaces the first LIST if it
/// reaches `from`.
pub async fn catch_up(
    log: &ObjectLog,
    mut from: LogPoint,
    last: LogIndex,
    listed: Option<LogListing>,
    sink: &mut dyn RestoreSink,
) -> Result<CaughtUp, RestoreError> {
    let mut bad_objects = BadObjects::default();
    let mut listed = listed.filter(|listing| listing.end() >= from.seq);
    for _ in 0..PATHS_MAX {
        // List segments only if the chunks do not suffice. They always do for a replica that takes over after following
        // its Primary to the end.
        let before = listed_after(from.seq);
        let mut listing = match listed.take() {
            Some(listing) => listing,
            None => log.list_chunks(before).await?,
        };
        if listing.end() < from.seq || listing.plan(from.seq, bad_objects.keys()).is_err() {
            log.list_segments(before, &mut listing).await?;
        }
        if listing.end() < from.seq {
            return Ok(CaughtUp::Shorter);
        }

        let plan = match listing.plan(from.seq, bad_objects.keys()) {
            Err(ReadError::Gap { .. }) => {
                // A snapshot that covers only entries which this node has is an equally good starting point.
                let Some(point) = snapshot_within(log, last).await?.filter(|point| point.seq > from.seq) else {
                    return Ok(CaughtUp::NeedsSnapshot);
                };
                from = point;
                match listing.plan(from.seq, bad_objects.keys()) {
                    Err(ReadError::Gap { .. }) => return Ok(CaughtUp::NeedsSnapshot),
                    plan => plan?,
                }
            }
            plan => plan?,
        };

        match read_plan(log, &plan, &mut from, sink).await {
            Ok(()) => {
                for wrong in bad_objects.errors() {
                    tracing::warn!(
                        event = "object_wrong_in_log",
                        %wrong,
                        "an object in the bucket is corrupt; the log was read without it"
                    );
                }
                return Ok(CaughtUp::End(from));
            }
            Err(RestoreError::Read(error)) => {
                // The next round avoids a damaged object, or one that was missing twice. A storage error is returned.
                bad_objects.record_failed_read(error)?;
            }
            Err(error) => return Err(error),
        }
    }
    Ok(CaughtUp::NeedsSnapshot)
}

async fn snapshot_within(log: &ObjectLog, last: LogIndex) -> Result<Option<LogPoint>, RestoreError> {
    let indexes = list_snapshots(&**log.bucket()).await?;
    let within = indexes.into_iter().rev().filter(|&index| index <= last);
    let manifest = first_readable(log.bucket(), log.cluster_id(), within).await?;
    Ok(manifest.map(|manifest| manifest.covers()))
}

/// A restore path: an optional snapshot, and the log objects after it.
struct RestorePath {
    snapshot: Option<Arc<SnapshotManifest>>,
    plan: Vec<Source>,
    /// The end of what the sink has received; `None` until the whole snapshot is loaded.
    restored_to: Option<LogPoint>,
    /// The state is known to reach at least this far.
    reach: LogIndex,
}

/// Searches for a restore path that avoids the known bad objects.
struct Search<'a> {
    log: &'a ObjectLog,
    bad_objects: BadObjects,
    manifests: HashMap<LogIndex, Arc<SnapshotManifest>>,
    too_short: bool,
}

impl<'a> Search<'a> {
    fn new(log: &'a ObjectLog) -> Self {
        Self { log, bad_objects: BadObjects::default(), manifests: HashMap::new(), too_short: false }
    }

    /// Finds the newest snapshot from which the log is complete, falling back to the log alone. Returns `None` if an
    /// object was deleted during the search.
    async fn find(&mut self) -> Result<Option<RestorePath>, RestoreError> {
        // List the log before the snapshots: whatever garbage collection deletes in between is then covered by a listed
        // snapshot.
        let mut listing = self.log.list(ChunkSeq(0)).await?;
        let snapshots = list_snapshots(&**self.log.bucket()).await?;
        let reach = snapshots.last().copied().unwrap_or(LogIndex(0));

        let mut gap = None;
        for &index in snapshots.iter().rev() {
            let manifest = match self.manifest(index).await? {
                Ok(manifest) => manifest,
                Err(Workaround::Avoid) => continue,
                Err(Workaround::Relist) => return Ok(None),
            };

            if manifest.seq > listing.end() {
                // The snapshot was written after the log was listed. Its chunk, or a later one, always exists.
                listing = self.log.list(ChunkSeq(0)).await?;
            }
            if manifest.seq > listing.end() {
                return Err(ReadError::bad(
                    layout::snapshot_manifest(index),
                    format!(
                        "it covers chunk {}, but the object log ends at chunk {}: chunks were deleted by something \
                         other than netsy (a lifecycle rule on {}?)",
                        manifest.seq,
                        listing.end(),
                        layout::LOG
                    ),
                )
                .into());
            }

            if let Some(part) = manifest.parts.iter().find(|part| self.bad_objects.keys().contains(&part.key)) {
                tracing::debug!(%index, part = %part.key, "snapshot skipped");
                continue;
            }
            match self.plan(&listing, manifest.seq) {
                Ok(plan) => return Ok(Some(RestorePath { snapshot: Some(manifest), plan, restored_to: None, reach })),
                Err(error) => gap = gap.or(Some(error)),
            }
        }

        match self.plan(&listing, ChunkSeq(0)) {
            Ok(plan) => Ok(Some(RestorePath { snapshot: None, plan, restored_to: None, reach })),
            Err(error) => {
                let error = gap.unwrap_or(error);
                if self.bad_objects.errors().is_empty() {
                    Err(error.into())
                } else {
                    Err(self.give_up(error.to_string()))
                }
            }
        }
    }

    /// Plans the rest of `path` from the end of what the sink has received, if that is possible.
    async fn resume(&mut self, path: RestorePath) -> Result<Option<RestorePath>, RestoreError> {
        let Some(restored_to) = path.restored_to else { return Ok(None) };
        let listing = self.log.list(listed_after(restored_to.seq)).await?;
        // Garbage collection deletes the chunks that the oldest snapshot covers, and whatever was written to their keys
        // since is not part of the log. List snapshots after the log, so that the check covers every such object in the
        // listing.
        let oldest = list_snapshots(&**self.log.bucket()).await?.first().copied();
        if listing.end() < restored_to.seq || oldest.is_some_and(|oldest| oldest > restored_to.last_index) {
            return Ok(None);
        }
        Ok(self.plan(&listing, restored_to.seq).ok().map(|plan| RestorePath { plan, ..path }))
    }

    fn plan(&self, listing: &LogListing, after: ChunkSeq) -> Result<Vec<Source>, ReadError> {
        listing.plan(after, self.bad_objects.keys())
    }

    /// A snapshot's manifest, or how to proceed if it is unreadable.
    async fn manifest(&mut self, index: LogIndex) -> Result<Result<Arc<SnapshotManifest>, Workaround>, RestoreError> {
        if self.bad_objects.keys().contains(&layout::snapshot_manifest(index)) {
            return Ok(Err(Workaround::Avoid));
        }
        if let Some(manifest) = self.manifests.get(&index) {
            return Ok(Ok(manifest.clone()));
        }
        match read_snapshot_manifest(self.log.bucket(), self.log.cluster_id(), index).await {
            Ok(manifest) => {
                let manifest = Arc::new(manifest);
                self.manifests.insert(index, manifest.clone());
                Ok(Ok(manifest))
            }
            Err(error) => self.bad_objects.record_failed_read(error).map(Err).map_err(Into::into),
        }
    }

    fn give_up(&self, otherwise: String) -> RestoreError {
        match self.bad_objects.errors().first() {
            Some(bad) => RestoreError::NoWay { bad: bad.clone(), otherwise },
            None => RestoreError::Read(ReadError::bad(layout::LOG, otherwise)),
        }
    }

    fn ends_early(&self, end: &LogPoint, reach: LogIndex) -> RestoreError {
        let text = format!("it ends at index {}, a snapshot reaches index {reach}", end.last_index);
        self.give_up(text)
    }
}

/// Follows `path`, resuming where it stopped.
async fn follow(log: &ObjectLog, path: &mut RestorePath, sink: &mut dyn RestoreSink) -> Result<LogPoint, RestoreError> {
    let mut point = match path.restored_to {
        Some(restored_to) => restored_to,
        None => load(log, path, sink).await?,
    };
    let followed = read_plan(log, &path.plan, &mut point, sink).await;
    path.restored_to = Some(point);
    followed.map(|()| point)
}

/// Starts `sink` and loads the snapshot, if any. Returns the log point to continue from.
async fn load(log: &ObjectLog, path: &RestorePath, sink: &mut dyn RestoreSink) -> Result<LogPoint, RestoreError> {
    let snapshot = path.snapshot.as_deref();
    sink.begin(snapshot, path.plan.iter().map(Source::bytes).sum()).await?;
    let Some(manifest) = snapshot else { return Ok(LogPoint::START) };
    let mut parts = load_snapshot(log.bucket().clone(), manifest);
    while let Some(rows) = parts.next().await {
        sink.rows(rows?).await?;
    }
    Ok(manifest.covers())
}

/// Sends the planned objects to `sink`, advancing `point` past each one.
async fn read_plan(
    log: &ObjectLog,
    plan: &[Source],
    point: &mut LogPoint,
    sink: &mut dyn RestoreSink,
) -> Result<(), RestoreError> {
    let mut pieces = log.read(plan.to_vec());
    while let Some(piece) = pieces.next().await {
        let piece = piece?;
        let before = point.seq;
        let skip = point.follow(&piece)?;
        let new = piece.chunks.partition_point(|chunk| chunk.seq <= before);
        let entries = piece.entries.get(skip..).unwrap_or_default();
        sink.entries(entries, piece.chunks.get(new..).unwrap_or_default(), point).await?;
    }
    Ok(())
}
