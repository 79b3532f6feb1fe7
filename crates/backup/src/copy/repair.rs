//! Finds objects that were damaged or lost after they were copied into a backup, and copies them again.

use super::Run;
use super::copier::Copier;
use crate::error::Result;
use crate::timeline::{Base, Catalog, Timeline, last_chunk, start_of};
use futures::{StreamExt, stream};
use netsy_api::ids::ChunkSeq;
use netsy_bucket::control::placeholder::BackupState;
use netsy_bucket::log::Source;
use netsy_bucket::read::{ReadError, objects_parallel};
use netsy_bucket::verify::keyless::check_object;
use netsy_objects::Bucket;
use netsy_objects::layout::{self, SnapshotKey};
use std::collections::{BTreeMap, BTreeSet};

/// One share of a backup. The last object may exceed the bytes.
const SHARE_BYTES: u64 = 64 << 20;
const SHARE_OBJECTS: usize = 2048;
/// Irreparable objects that the placeholder remembers.
const DAMAGED_KEYS_MAX: usize = 64;

/// Which of the backup's earlier objects a run reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verification {
    /// Those that were damaged before, are empty, or differ in size from the source's or from their snapshot's manifest.
    Suspects,
    /// Also the next share of the others, which is all of a small backup.
    Share,
    /// All of them.
    Contents,
}

/// The keys to read after `last_read`. They descend and wrap around, so that a growing log cannot keep the reader from the rest.
fn next_share<'a>(sizes: &'a BTreeMap<String, u64>, last_read: Option<&str>) -> Vec<&'a String> {
    let is_ahead = |key: &str| last_read.is_none_or(|last| key < last);
    let (ahead, behind): (Vec<_>, Vec<_>) = sizes.iter().rev().partition(|(key, _)| is_ahead(key));

    let mut share = vec![];
    let mut bytes = 0;
    for (key, size) in ahead.into_iter().chain(behind).take(SHARE_OBJECTS) {
        share.push(key);
        bytes += size;
        if bytes >= SHARE_BYTES {
            break;
        }
    }
    share
}

/// The snapshots' manifests that a listing of `backup` could not read.
fn damaged_manifests(backup: &Timeline) -> Vec<String> {
    let is_manifest = |key: &&str| matches!(layout::parse_snapshot(key), Some(SnapshotKey::Manifest(_)));
    backup.damage().iter().filter_map(ReadError::key).filter(is_manifest).map(str::to_owned).collect()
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
async fn find_damage(bucket: &dyn Bucket, key: &str) -> Result<Option<ReadError>> {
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
    backup: &Catalog,
    state: &BackupState,
) -> Result<()> {
    if let Some(seal) = copier.copy_first_seal().await? {
        let stretch_needs_seal = state.stretches.iter().any(|&(after, _)| after < seal);
        copier.repaired |= stretch_needs_seal;
    }

    for base in backup.bases.iter().filter(|base| source.bases.contains(base)) {
        if !copier.has_parts(base) {
            copy_lost_snapshot(copier, base).await?;
        }
    }

    for &(after, last) in &state.stretches {
        copy_lost_log(copier, source, backup, after, last).await?;
        let Some(oldest) = source.bases.iter().find(|base| (after..=last).contains(&start_of(base).seq)) else {
            continue;
        };
        let oldest_start = start_of(oldest).seq;
        let restores_oldest = |base: &Base| {
            let start = start_of(base).seq;
            start <= oldest_start && copier.has_parts(base) && backup.plan(start).last >= oldest_start
        };
        if !backup.bases.iter().any(restores_oldest) {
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
    backup: &Catalog,
    after: ChunkSeq,
    last: ChunkSeq,
) -> Result<()> {
    let mut reached = backup.plan(after).last;
    if reached >= last {
        return Ok(());
    }

    let originals_by_end: BTreeMap<_, _> = usable_log(source).map(|object| (last_chunk(&object), object)).collect();
    for (&end, object) in originals_by_end.range(..=last) {
        if end <= reached {
            continue;
        }
        let first = if let Source::Segment(segment) = object { segment.first } else { end };
        reached = backup.plan(reached.max(ChunkSeq(first.0.saturating_sub(1)))).last;

        // Stretches may overlap, and `backup` does not list what this run has copied.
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
    /// Reads back the objects that `verification` selects, and replaces damaged ones with the source's. Such damage is
    /// no error: it is counted in `self.done`.
    /// What cannot be replaced stays in place, and is recorded as damage of `backup`.
    pub(super) async fn repair(&mut self, backup: &Timeline, verification: Verification) -> Result<()> {
        if self.head.state.is_none() {
            return Ok(());
        }
        let source = self.copier.source;

        let source_catalog = source.catalog().await?;
        let backup_catalog = backup.catalog().await?;
        let originals = originals(&source_catalog);
        let log = backup_catalog.objects().into_iter().map(|object| (object.key(), object.bytes()));
        let mut sizes: BTreeMap<_, _> = log.chain(part_sizes(&backup_catalog)).collect();
        sizes.retain(|key, _| self.copier.size_of(key).is_some());

        let share = match verification {
            Verification::Suspects => vec![],
            Verification::Share => next_share(&sizes, self.head.upkeep.read_back_to.as_deref()),
            Verification::Contents => sizes.keys().collect(),
        };
        let mut keys = self.suspects(&sizes, &originals);
        keys.extend(share.iter().copied().cloned());

        source.progress.begin("checking the backup");
        let check = |key: String| async move { (find_damage(&**backup.log.bucket(), &key).await, key) };
        let mut checked = stream::iter(keys).map(check).buffered(objects_parallel());
        let mut damaged = vec![];
        while let Some((result, key)) = checked.next().await {
            // If the backup's copy is intact, it is the source's that differs.
            damaged.extend(result?.map(|error| (key, error)));
        }

        // Only the same history has the same objects under the same keys.
        let bad_manifests = damaged_manifests(backup);
        if !damaged.is_empty() || !bad_manifests.is_empty() {
            self.head.check_history(source, &source_catalog).await?;
        }
        for key in bad_manifests {
            self.replace_manifest(backup, &source_catalog, key).await?;
        }
        for (key, error) in damaged {
            if originals.contains_key(&key) && find_damage(&**source.log.bucket(), &key).await?.is_none() {
                self.copier.replace(key).await?;
                self.done.replaced_objects += 1;
            } else {
                backup.record_damage(error);
            }
        }

        if let Some(last) = share.last() {
            self.head.upkeep.read_back_to = Some((*last).clone());
        }
        self.remember_damage(backup).await
    }

    fn suspects(&self, sizes: &BTreeMap<String, u64>, originals: &BTreeMap<String, u64>) -> BTreeSet<String> {
        let is_suspect = |(key, expected): &(&String, &u64)| {
            let expected = *originals.get(*key).unwrap_or(expected);
            let has_wrong_size = expected == 0 || self.copier.size_of(key) != Some(expected);
            has_wrong_size || self.head.upkeep.damaged.contains(*key)
        };
        sizes.iter().filter(is_suspect).map(|(key, _)| key.clone()).collect()
    }

    async fn replace_manifest(&mut self, backup: &Timeline, source: &Catalog, key: String) -> Result<()> {
        let mut offered = source.bases.iter().flatten();
        if offered.any(|snapshot| layout::snapshot_manifest(snapshot.last_index) == key) {
            self.copier.replace(key.clone()).await?;
            backup.forget_damage(&key);
            self.done.replaced_objects += 1;
        }
        Ok(())
    }

    /// Later runs read other shares, and must not succeed for that reason alone.
    async fn remember_damage(&mut self, backup: &Timeline) -> Result<()> {
        let damage = backup.damage();
        let keys: BTreeSet<_> = damage.iter().filter_map(ReadError::key).collect();
        self.done.damaged_objects = keys.len();

        let remembered: Vec<_> = keys.into_iter().rev().take(DAMAGED_KEYS_MAX).map(str::to_owned).collect();
        if remembered == self.head.upkeep.damaged {
            return Ok(());
        }
        self.head.upkeep.damaged = remembered;
        self.head.save(self.head.state.clone()).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounded_shares_reach_every_object_although_the_log_outgrows_them() {
        let chunk = |seq| (layout::chunk(ChunkSeq(seq)), SHARE_BYTES / 4);
        let mut sizes: BTreeMap<_, _> = (1..=20).map(chunk).collect();
        let mut unread: BTreeSet<_> = sizes.keys().cloned().collect();
        let mut last_read = None;
        for run in 1..=5 {
            let share = next_share(&sizes, last_read.as_deref());
            assert_eq!(share.len(), 4);
            unread.retain(|key| !share.contains(&key));
            last_read = share.last().copied().cloned();
            sizes.extend((run * 100..run * 100 + 10).map(chunk));
        }
        assert!(unread.is_empty(), "{unread:?}");
    }
}
