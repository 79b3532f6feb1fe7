//! Finds objects that were damaged or lost after they were copied into a backup, and copies them again.

use super::Run;
use super::copier::Copier;
use crate::error::Result;
use crate::timeline::{Base, Catalog, Timeline, last_chunk, start_of};
use futures::{StreamExt, stream};
use netsy_api::ids::ChunkSeq;
use netsy_bucket::control::placeholder::BackupState;
use netsy_bucket::log::Source;
use netsy_bucket::read::ReadError;
use netsy_bucket::verify::keyless::check_object;
use netsy_objects::Bucket;
use std::collections::BTreeMap;

const READS_PARALLEL: usize = 8;

/// Which of the backup's earlier objects a run reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verification {
    /// Those that are empty, or whose size differs from the source's or from that in their snapshot's manifest.
    Sizes,
    /// All of them.
    Contents,
}

fn part_sizes(catalog: &Catalog) -> impl Iterator<Item = (String, u64)> {
    catalog.bases.iter().flatten().flat_map(|snapshot| &snapshot.parts).map(|part| (part.key.clone(), part.bytes))
}

/// The log objects that a restore from the source can use. Another chunk may be a void seal under a reused name (R4).
fn usable_log(source: &Catalog) -> impl Iterator<Item = Source> {
    source.bases.iter().flat_map(|base| source.plan(start_of(base).seq).objects)
}

fn originals(source: &Catalog) -> BTreeMap<String, u64> {
    usable_log(source).map(|object| (object.key(), object.bytes())).chain(part_sizes(source)).collect()
}

/// `None` if the object is intact.
async fn damage(bucket: &dyn Bucket, key: &str) -> Result<Option<ReadError>> {
    match check_object(bucket, key).await {
        Err(error @ (ReadError::Bad { .. } | ReadError::Missing { .. })) => Ok(Some(error)),
        checked => Ok(checked.map(|()| None)?),
    }
}

/// Copies lost objects that only earlier points need. `has_latest_state` misses them if the backup has a newer snapshot.
///
/// This fills gaps in place, as far as the source still can, and leaves the placeholder alone. That is not enough for the
/// latest state, which must become restorable even if the source has deleted the lost objects, and so gets a new stretch.
pub(super) async fn copy_lost_objects(
    copier: &mut Copier<'_>,
    source: &Catalog,
    own: &Catalog,
    state: &BackupState,
) -> Result<()> {
    if let Some(seal) = copier.copy_first_seal().await? {
        let stretch_needs_seal = state.stretches.iter().any(|&(after, _)| after < seal);
        copier.repaired |= stretch_needs_seal;
    }

    for base in own.bases.iter().filter(|base| source.bases.contains(base)) {
        if !copier.has_parts(base) {
            copy_lost_snapshot(copier, base).await?;
        }
    }

    for &(after, last) in &state.stretches {
        copy_lost_log(copier, source, own, after, last).await?;
        let Some(oldest) = source.bases.iter().find(|base| (after..=last).contains(&start_of(base).seq)) else {
            continue;
        };
        let wanted = start_of(oldest).seq;
        let restores_it = |base: &Base| {
            let start = start_of(base).seq;
            start <= wanted && copier.has_parts(base) && own.plan(start).last >= wanted
        };
        if !own.bases.iter().any(restores_it) {
            copy_lost_snapshot(copier, oldest).await?;
        }
    }
    Ok(())
}

async fn copy_lost_snapshot(copier: &mut Copier<'_>, base: &Base) -> Result<()> {
    let Some(snapshot) = base else { return Ok(()) };
    copier.source.progress.begin("repairing a snapshot");
    copier.copy_snapshot(snapshot).await?;
    copier.repaired = true;
    Ok(())
}

/// Fills the gaps between the chunks `after` and `last`. Fails on a damaged original, which the next listing leaves out.
async fn copy_lost_log(
    copier: &mut Copier<'_>,
    source: &Catalog,
    own: &Catalog,
    after: ChunkSeq,
    last: ChunkSeq,
) -> Result<()> {
    let mut reached = own.plan(after).last;
    if reached >= last {
        return Ok(());
    }

    let offered: BTreeMap<_, _> = usable_log(source).map(|object| (last_chunk(&object), object)).collect();
    for (&end, object) in offered.range(..=last) {
        if end <= reached {
            continue;
        }
        let first = if let Source::Segment(segment) = object { segment.first } else { end };
        reached = own.plan(reached.max(ChunkSeq(first.0.saturating_sub(1)))).last;

        // Stretches may overlap, and `own` does not list what this run has copied.
        if reached < end && copier.size_of(&object.key()).is_none() {
            copier.source.progress.begin("repairing the log");
            check_object(&**copier.source.log.bucket(), &object.key()).await?;
            copier.copy_and_check(object.key()).await?;
            copier.repaired = true;
        }
    }
    Ok(())
}

impl Run<'_, '_> {
    /// What cannot be replaced stays in place, and is recorded as damage of `backup`.
    pub(super) async fn repair(&mut self, backup: &Timeline, verification: Verification) -> Result<()> {
        let (Some(state), source) = (&self.head.state, self.copier.source) else { return Ok(()) };

        let theirs = source.catalog().await?;
        let own = backup.catalog().await?;
        let originals = originals(&theirs);
        let log = own.objects().into_iter().map(|object| (object.key(), object.bytes()));
        let mut suspects: BTreeMap<_, _> = log.chain(part_sizes(&own)).collect();
        suspects.retain(|key, expected| {
            let expected = originals.get(key).unwrap_or(expected);
            let is_suspect = |size: u64| verification == Verification::Contents || size == 0 || size != *expected;
            self.copier.size_of(key).is_some_and(is_suspect)
        });
        if suspects.is_empty() {
            return Ok(());
        }

        self.check_history(&theirs, state).await?;
        source.progress.begin("checking the backup");
        let check = |key: String| async move { (damage(&**backup.log.bucket(), &key).await, key) };
        let mut checked = stream::iter(suspects.into_keys()).map(check).buffered(READS_PARALLEL);
        while let Some((found, key)) = checked.next().await {
            // If the backup's copy is intact, it is the source's that differs.
            let Some(error) = found? else { continue };
            if originals.contains_key(&key) && damage(&**source.log.bucket(), &key).await?.is_none() {
                self.copier.replace(key).await?;
                self.done.replaced_objects += 1;
            } else {
                backup.record_damage(error);
                self.done.damaged_objects += 1;
            }
        }
        Ok(())
    }
}
