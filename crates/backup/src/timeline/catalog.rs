//! One listing of a bucket: where a replay can begin, and how far the log leads from there.

use super::Timeline;
use crate::error::Result;
use futures::{StreamExt, stream};
use netsy_api::ids::{ChunkSeq, LogIndex};
use netsy_bucket::control::manifest::SnapshotManifest;
use netsy_bucket::encryption::{key_id_of, lacks_key};
use netsy_bucket::format::{CHUNK_HEADER_READ_BYTES, LogPoint};
use netsy_bucket::log::{LogListing, Source};
use netsy_bucket::read::ReadError;
use netsy_bucket::snapshot::{list_snapshots, read_snapshot_manifest};
use netsy_objects::retry::retried;
use netsy_objects::{BucketError, layout};
use std::collections::HashSet;
use std::sync::Arc;

/// The objects at the start of a log among which its first data key is looked for. Seals have none.
const FIRST_HEADERS_MAX: usize = 8;
/// A day of a busy cluster has hundreds of snapshots.
const MANIFESTS_PARALLEL: usize = 64;

/// A snapshot, or `None` for the empty state before the first chunk.
pub(crate) type Base = Option<Arc<SnapshotManifest>>;

pub(crate) fn start_of(base: &Base) -> LogPoint {
    base.as_ref().map_or(LogPoint::START, |snapshot| snapshot.covers())
}

pub(crate) fn last_chunk(object: &Source) -> ChunkSeq {
    match object {
        Source::Chunk(chunk) => chunk.seq,
        Source::Segment(segment) => segment.last,
    }
}

/// Leaves out the objects that were known to be damaged when it was made, and the bases that need a key that is not at hand.
pub(crate) struct Catalog {
    /// Oldest first.
    pub(crate) bases: Vec<Base>,
    /// The log is known to reach this chunk.
    pub(crate) end: ChunkSeq,
    pub(crate) listing: LogListing,
    damaged: HashSet<String>,
}

/// The objects that follow a chunk.
pub(crate) struct ReadPlan {
    pub(crate) objects: Vec<Source>,
    pub(crate) last: ChunkSeq,
    /// Why they stop before the end of the log.
    pub(crate) gap: Option<ReadError>,
}

impl ReadPlan {
    pub(crate) fn bytes(&self) -> u64 {
        self.objects.iter().map(Source::bytes).sum()
    }
}

impl Catalog {
    /// Every chunk and segment, in the order of their last chunks.
    pub(crate) fn objects(&self) -> Vec<Source> {
        let segments = self.listing.segments.iter().copied().map(Source::Segment);
        let mut objects: Vec<_> = segments.chain(self.listing.chunks.iter().copied().map(Source::Chunk)).collect();
        objects.retain(|object| self.damaged.is_empty() || !self.damaged.contains(&object.key()));
        objects.sort_by_key(last_chunk);
        objects
    }

    pub(crate) fn plan(&self, after: ChunkSeq) -> ReadPlan {
        let (objects, gap) = match self.listing.plan(after, &self.damaged) {
            Ok(objects) => (objects, None),
            Err(gap) => {
                let first = if let ReadError::Gap { first, .. } = gap { first } else { after };
                let mut before = self.listing.clone();
                before.chunks.retain(|chunk| chunk.seq < first);
                before.segments.retain(|segment| segment.last < first);
                (before.plan(after, &self.damaged).unwrap_or_default(), Some(gap))
            }
        };
        let last = objects.last().map_or(after, last_chunk);
        let gap = gap.or((last < self.end).then(|| ReadError::Gap { first: last.next(), last: self.end }));
        ReadPlan { objects, last, gap }
    }
}

impl Timeline {
    pub(crate) async fn catalog(&self) -> Result<Catalog> {
        let complete = self.backup.as_ref().map(|backup| backup.end.seq);
        // Snapshots first, so that the log's listing reaches all of them.
        let mut snapshots = self.snapshots().await?;
        let listing = self.finished(self.log.list(ChunkSeq(0)).await?);
        snapshots.retain(|snapshot| complete.is_none_or(|end| snapshot.seq <= end));
        let end = snapshots.iter().map(|snapshot| snapshot.seq).chain(complete).fold(listing.end(), Ord::max);
        let damaged = self.damaged_keys();
        snapshots.retain(|snapshot| !snapshot.parts.iter().any(|part| damaged.contains(&part.key)));
        let mut catalog = Catalog { bases: snapshots.into_iter().map(Some).collect(), end, listing, damaged };
        self.check_first_key(&catalog).await?;
        if !self.lacks_earlier_key() && self.begins_empty(&catalog).await {
            catalog.bases.insert(0, None);
        }
        Ok(catalog)
    }

    /// Leaves out what an unfinished run has added to a backup.
    pub(crate) fn finished(&self, mut listing: LogListing) -> LogListing {
        if let Some(backup) = &self.backup {
            listing.chunks.retain(|chunk| chunk.seq <= backup.end.seq);
            listing.segments.retain(|segment| segment.first <= backup.end.seq);
        }
        listing
    }

    /// The snapshots after the last one that cannot be decrypted. Fails if that is the newest.
    pub(crate) async fn snapshots(&self) -> Result<Vec<Arc<SnapshotManifest>>> {
        let bucket = &**self.log.bucket();
        let damaged = self.damaged_keys();
        let mut snapshots = vec![];
        let mut missing_key = None;
        let mut indexes = list_snapshots(bucket).await?;
        indexes.retain(|index| !damaged.contains(&layout::snapshot_manifest(*index)));

        let mut manifests = stream::iter(indexes).map(|index| self.manifest(index)).buffered(MANIFESTS_PARALLEL);
        while let Some(manifest) = manifests.next().await {
            match manifest {
                Ok(manifest) => snapshots.push(manifest),
                Err(ReadError::Missing { .. }) => {} // Garbage-collected since the listing.
                Err(ReadError::Store(error)) if lacks_key(&error) => {
                    // The log from an earlier snapshot leads through the same key.
                    snapshots.clear();
                    missing_key = Some(error);
                }
                // Records a damaged manifest and leaves its snapshot out. Fails if the store itself is the problem.
                Err(error) => _ = self.record_failed_read(error)?,
            }
        }
        match missing_key {
            Some(error) if snapshots.is_empty() => return Err(error.into()),
            Some(error) => self.record_earlier_key(error),
            None => {}
        }
        Ok(snapshots)
    }

    async fn manifest(&self, index: LogIndex) -> Result<Arc<SnapshotManifest>, ReadError> {
        if let Some(cached) = self.manifests.as_ref().and_then(|cache| cache.lock().get(&index).cloned()) {
            return Ok(cached);
        }

        let manifest = Arc::new(read_snapshot_manifest(self.log.bucket(), self.log.cluster_id(), index).await?);
        if let Some(cache) = &self.manifests {
            cache.lock().insert(index, manifest.clone());
        }
        Ok(manifest)
    }

    /// Whether points were left out because their data key is not at hand.
    pub(crate) fn lacks_earlier_key(&self) -> bool {
        self.damage().iter().any(|known| matches!(known, ReadError::Store(_)))
    }

    fn record_earlier_key(&self, error: BucketError) {
        if !self.lacks_earlier_key() {
            self.record_damage(error.into());
        }
    }

    /// The key of the log before the first snapshot may have no snapshot of its own.
    async fn check_first_key(&self, catalog: &Catalog) -> Result<()> {
        let bucket = self.log.bucket();
        let Some(keyring) = bucket.keyring() else { return Ok(()) };
        if keyring.settings().is_empty() || catalog.bases.is_empty() || self.lacks_earlier_key() {
            return Ok(());
        }
        for object in catalog.plan(ChunkSeq(0)).objects.into_iter().take(FIRST_HEADERS_MAX) {
            let name = object.key();
            let header = retried(&**bucket, || bucket.get_range(&name, 0..CHUNK_HEADER_READ_BYTES)).await?;
            let Some(id) = header.as_ref().and_then(key_id_of) else { continue };
            // A read that needs the key reports any other failure.
            if let Some(error) = keyring.key(id).await.err().filter(lacks_key) {
                self.record_earlier_key(error);
            }
            break;
        }
        Ok(())
    }

    /// Garbage collection leaves the first seals behind, which alone are no beginning.
    async fn begins_empty(&self, catalog: &Catalog) -> bool {
        let plan = catalog.plan(ChunkSeq(0));
        if plan.gap.is_none() {
            return !plan.objects.is_empty();
        }
        // A backup of a cluster without writes has only seals, and lacks nothing.
        let first_stretch = self.backup.as_ref().and_then(|backup| backup.stretches.first());
        if first_stretch.is_some_and(|&(after, last)| after == ChunkSeq(0) && last <= plan.last) {
            return !plan.objects.is_empty();
        }
        for object in plan.objects {
            let Source::Chunk(listed) = object else { return true };
            if !matches!(self.log.read_chunk(listed.seq).await, Ok(Some(chunk)) if chunk.meta.is_seal()) {
                return true;
            }
        }
        false
    }
}
