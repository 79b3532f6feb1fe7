//! Incremental backups.
//!
//! A backup holds the source's objects unchanged. Each run adds the log since the last one, reads it back, and then moves
//! the end in the backup's placeholder. Random overwrites change every part of a snapshot, so a new snapshot is copied
//! only once the log has outgrown it.

use crate::error::{Error, Result};
use crate::point::{Point, now};
use crate::restore::{check_empty, random};
use crate::timeline::{Base, Catalog, Plan, Timeline, start_of};
use futures::{StreamExt, TryStreamExt, stream};
use netsy_api::ids::{ChunkSeq, Nonce, Revision};
use netsy_objects::manifest::SnapshotManifest;
use netsy_objects::object_log::{LogPoint, ObjectLog, Source};
use netsy_objects::placeholder::{BackupState, ClusterObject, Contents, Placeholder};
use netsy_objects::read::{ReadError, delete_all, get, list_all};
use netsy_objects::settle::create_settled;
use netsy_objects::snapshot::{load_snapshot, read_snapshot_manifest};
use netsy_objects::{Bucket, Version, keys};
use std::collections::HashSet;
use std::sync::Arc;

/// Objects in memory at a time.
const COPIES_PARALLEL: usize = 8;
/// A shorter log never warrants a new snapshot.
const SHORT_LOG_BYTES: u64 = 64 << 20;

/// What a run of [`backup`] did.
#[derive(Clone, Copy, Debug, Default)]
pub struct Copied {
    /// The number of objects.
    pub objects: usize,
    /// Their stored size.
    pub bytes: u64,
    /// The backup's latest revision.
    pub revision: Revision,
    /// The source no longer had the log after this revision, where the previous run had ended.
    pub gap_after: Option<Revision>,
    /// The source's log has a gap, and the points before this revision were not copied.
    pub skipped_before: Option<Revision>,
    /// The backup had lost objects that its latest state needs, and the source's history was copied again.
    pub repaired: bool,
}

/// Extends the backup in `target`, or starts one if that is empty. The first run copies all retained history.
pub async fn backup(source: &Timeline, target: Arc<dyn Bucket>) -> Result<Copied> {
    let mut run = Run { source, target, present: HashSet::new(), read_back: HashSet::new(), copied: Copied::default() };
    let seal = first_seal(source).await?;
    let origin = seal.map(|(_, checksum)| hex(checksum));
    let (origin, previous, version) = run.claim(origin).await?;
    run.present = list_all(&*run.target, "", None).await?.into_iter().map(|object| object.key).collect();
    run.copied.repaired = previous.is_some() && !run.is_complete().await?;
    source.progress.begin("copying");
    // So that a backup of this backup has the same origin.
    run.copy(seal.map(|(seq, _)| keys::chunk(seq))).await?;
    let mut recopied = HashSet::new();
    let state = loop {
        let error = match run.extend(previous.as_ref()).await {
            Err(Error::Read(error)) => error,
            done => break done?,
        };
        if let ReadError::Bad { key, .. } = &error
            && run.read_back.contains(key)
        {
            delete_all(&*run.target, std::slice::from_ref(key)).await?;
            run.present.remove(key);
            // The copy may be damaged and the original intact.
            if recopied.insert(key.clone()) {
                continue;
            }
        }
        if !source.note(error.clone())? {
            return Err(source.unavailable(Point::Latest, Some(error)).await);
        }
    };
    run.copied.revision = state.end.revision;
    run.write_placeholder(origin, Some(state), Some(&version)).await?;
    Ok(run.copied)
}

/// The number and checksum of the seal that began the cluster. An imported or restored cluster has it second.
async fn first_seal(source: &Timeline) -> Result<Option<(ChunkSeq, u64)>> {
    for seq in [ChunkSeq(1), ChunkSeq(2)] {
        match source.log.read_chunk(seq).await {
            Ok(Some(chunk)) if chunk.meta.is_seal() => return Ok(Some((seq, chunk.checksum))),
            Ok(_) => {}
            Err(error) => return source.note(error).map(|_| None),
        }
    }
    Ok(None)
}

fn hex(checksum: u64) -> String {
    format!("{checksum:016x}")
}

struct Run<'a> {
    source: &'a Timeline,
    target: Arc<dyn Bucket>,
    /// The keys in the target.
    present: HashSet<String>,
    /// The keys that this run adds or relies on. Only these may be deleted from the target as damaged.
    read_back: HashSet<String>,
    copied: Copied,
}

impl Run<'_> {
    async fn claim(&self, origin: Option<String>) -> Result<(Option<String>, Option<BackupState>, Version)> {
        match ClusterObject::read(&*self.target).await? {
            Some((ClusterObject::Placeholder(found), version)) => match found.holds {
                Contents::Backup { origin: known, state } => {
                    let differs = known.is_some() && origin.is_some() && known != origin;
                    if differs || found.cluster_id != self.source.cluster_id() {
                        return Err(self.other_history());
                    }
                    Ok((known.or(origin), state, version))
                }
                Contents::UnfinishedRestore => Err(Error::unusable(self.target.describe(), found.refusal())),
            },
            _ => {
                check_empty(&*self.target).await?;
                let version = self.write_placeholder(origin.clone(), None, None).await?;
                Ok((origin, None, version))
            }
        }
    }

    /// Whether the target lists every object of its latest state.
    async fn is_complete(&self) -> Result<bool> {
        let catalog = Timeline::open(self.target.clone(), &self.source.progress).await?.catalog().await?;
        let has_parts =
            |base: &Base| base.iter().flat_map(|base| &base.parts).all(|part| self.present.contains(&part.key));
        Ok(catalog.bases.iter().any(|base| has_parts(base) && catalog.plan(start_of(base).seq).gap.is_none()))
    }

    /// Fails if the source's log is shorter than the backup's, or has another chunk where that ends.
    async fn check_history(&self, catalog: &Catalog, previous: &BackupState) -> Result<()> {
        let end = previous.end.seq;
        let mut differs = catalog.end < end;
        if let Some(object) = catalog.plan(ChunkSeq(end.0.saturating_sub(1))).objects.first()
            && let Some(expected) = &previous.end_checksum
        {
            let piece = self.source.read(*object).await?;
            differs |= piece.chunks.iter().any(|chunk| chunk.seq == end && hex(chunk.checksum) != *expected);
        }
        if differs { Err(self.other_history()) } else { Ok(()) }
    }

    fn other_history(&self) -> Error {
        let reason = format!(
            "it is a backup of another cluster or history than that in {}: use a new prefix, also after a restore",
            self.source.name()
        );
        Error::unusable(self.target.describe(), reason)
    }

    async fn write_placeholder(
        &self,
        origin: Option<String>,
        state: Option<BackupState>,
        expected: Option<&Version>,
    ) -> Result<Version> {
        let placeholder =
            Placeholder::new(self.source.cluster_id(), Nonce(random()?), Contents::Backup { origin, state });
        let written = ClusterObject::Placeholder(placeholder).swap(&*self.target, expected).await?;
        written
            .ok_or_else(|| Error::unusable(self.target.describe(), "another command wrote to it meanwhile: try again"))
    }

    /// Copies and reads back what one listing of the source adds to `previous`.
    async fn extend(&mut self, previous: Option<&BackupState>) -> Result<BackupState> {
        let taken_at = self.source.backup.as_ref().map_or_else(now, |backup| backup.taken_at);
        let catalog = self.source.catalog().await?;
        if let Some(previous) = previous {
            self.check_history(&catalog, previous).await?;
        }
        let (mut state, plan) = match previous.map(|previous| (previous, catalog.plan(previous.end.seq))) {
            Some((previous, plan)) if plan.gap.is_none() && !self.copied.repaired => (previous.clone(), plan),
            _ => self.begin_stretch(&catalog, previous).await?,
        };
        state.taken_at = taken_at;
        state.log_bytes += plan.bytes();
        self.copy(plan.objects.iter().map(Source::key)).await?;
        let mut pieces = ObjectLog::new(self.target.clone(), self.source.cluster_id()).read(plan.objects);
        while let Some(piece) = pieces.try_next().await? {
            state.end.follow(&piece)?;
            state.end_checksum = piece.chunks.last().map(|chunk| hex(chunk.checksum));
        }
        if let Some((_, last)) = state.stretches.last_mut() {
            *last = state.end.seq;
        }
        if let Some(Some(newest)) = catalog.bases.last() {
            let after = catalog.plan(newest.seq).bytes();
            let bytes: u64 = newest.parts.iter().map(|part| part.bytes).sum();
            if state.log_bytes.saturating_sub(after) > (2 * bytes).max(SHORT_LOG_BYTES) {
                self.copy_snapshot(newest).await?;
                state.log_bytes = after;
            }
        }
        Ok(state)
    }

    /// Starts from the oldest base that leads to the end of the log.
    async fn begin_stretch(
        &mut self,
        catalog: &Catalog,
        previous: Option<&BackupState>,
    ) -> Result<(BackupState, Plan)> {
        let mut plans = catalog.bases.iter().map(|base: &Base| (base, catalog.plan(start_of(base).seq)));
        let Some((base, plan)) = plans.find(|(_, plan)| plan.gap.is_none()) else {
            let newest = catalog.bases.last().map_or(LogPoint::START, start_of);
            return Err(match catalog.plan(newest.seq).gap {
                Some(gap) => gap.into(),
                None => Error::unusable(self.source.name(), "its cluster has not uploaded anything yet: try again"),
            });
        };
        let end = start_of(base);
        let before_gap = previous.map(|previous| previous.end).filter(|previous| previous.seq < end.seq);
        if before_gap.is_some_and(|previous| end.last_index < previous.last_index) {
            return Err(self.other_history());
        }
        if let Some(snapshot) = base {
            self.copy_snapshot(snapshot).await?;
        }
        self.copied.gap_after = before_gap.map(|previous| previous.revision);
        let skips_points = previous.is_none() && catalog.bases.first() != Some(base);
        self.copied.skipped_before = skips_points.then_some(end.revision);
        let mut stretches = previous.map(|previous| previous.stretches.clone()).unwrap_or_default();
        stretches.push((end.seq, end.seq));
        Ok((BackupState { end, end_checksum: None, taken_at: now(), stretches, log_bytes: 0 }, plan))
    }

    async fn copy_snapshot(&mut self, snapshot: &SnapshotManifest) -> Result<()> {
        self.copy(snapshot.parts.iter().map(|part| part.key.clone())).await?;
        load_snapshot(self.target.clone(), snapshot).try_for_each(async |_| Ok(())).await?;
        self.copy([keys::snapshot_manifest(snapshot.last_index)]).await?;
        let id = self.source.cluster_id();
        read_snapshot_manifest(&*self.target, id, snapshot.last_index).await?;
        Ok(())
    }

    /// Skips objects that are present: reading back checks them too.
    async fn copy(&mut self, keys: impl IntoIterator<Item = String>) -> Result<()> {
        let keys: Vec<_> = keys.into_iter().collect();
        self.read_back.extend(keys.iter().cloned());
        let missing: Vec<_> = keys.into_iter().filter(|key| !self.present.contains(key)).collect();
        let (source, target) = (self.source.log.bucket(), &self.target);
        let copy = async |key: String| {
            let bytes = get(&**source, &key).await?;
            create_settled(&**target, &key, bytes.clone(), &|found| found == bytes).await?;
            Ok::<_, Error>((key, bytes.len()))
        };
        let mut copies = stream::iter(missing).map(copy).buffer_unordered(COPIES_PARALLEL);
        while let Some((key, bytes)) = copies.try_next().await? {
            self.present.insert(key);
            self.source.progress.add(bytes);
            self.copied.objects += 1;
            self.copied.bytes += bytes as u64;
        }
        Ok(())
    }
}
