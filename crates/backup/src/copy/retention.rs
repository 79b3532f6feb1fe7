//! Deletes a backup's old points.
//!
//! The snapshot that [`history_start`] chooses becomes the backup's beginning. It is read back first, and the placeholder
//! changes before anything is deleted, so an interrupted run leaves only objects that the next one removes. Only a target
//! that takes no write gets the deletes first.

use super::head::{Head, first_seal};
use crate::error::{Error, Result};
use crate::point::{Moment, now};
use crate::retention::Retention;
use crate::timeline::{Catalog, Timeline, last_chunk};
use futures::TryStreamExt;
use netsy_api::ids::{ChunkSeq, UnixMillis};
use netsy_bucket::control::manifest::SnapshotManifest;
use netsy_bucket::control::placeholder::BackupState;
use netsy_bucket::expiry::{DatedSnapshot, StoreAges, Uptime, Witnesses, history_start};
use netsy_bucket::log::Source;
use netsy_bucket::read::ReadError;
use netsy_bucket::snapshot::load_snapshot;
use netsy_objects::bucket::Listed;
use netsy_objects::layout::{self, SnapshotKey};
use netsy_objects::retry::{delete_all, list_all, retried};
use std::collections::HashSet;
use tokio::sync::Mutex;

/// Expires points before anything is copied, so that a full target makes room. Returns the backup's new first point.
///
/// A failure must not keep the copy from running. The expiry after the copy meets it again, and reports it.
pub(super) async fn expire_before_copy(
    head: &Mutex<Head>,
    source: &Timeline,
    retention: Option<Retention>,
) -> Option<Moment> {
    let retention = {
        let head = head.lock().await;
        // A backup has no points until its first run has finished.
        head.state.as_ref()?;
        retention.unwrap_or(head.retention)
    };
    if retention == Retention::Forever || source.moved_to().is_some() {
        return None;
    }

    // The time of another history says nothing about this backup's points.
    let catalog = source.catalog().await.ok()?;
    head.lock().await.check_history(source, &catalog).await.ok()?;

    let source_end = source.end_of(&catalog).await.map(|end| end.at).unwrap_or_default();
    match expire(head, source, source_end, retention).await {
        Ok(first) => first,
        Err(Error::AfterExpiry { first, .. }) => Some(first),
        Err(_) => None,
    }
}

/// Returns the backup's new first point, if older ones were deleted. `source_end` is the source's last entry, or the default
/// if the backup has just copied that.
pub(super) async fn expire(
    head: &Mutex<Head>,
    source: &Timeline,
    source_end: Moment,
    retention: Retention,
) -> Result<Option<Moment>> {
    let backup = head.lock().await.timeline(&source.progress);
    let Some(state) = &backup.backup else { return Ok(None) };
    let catalog = backup.catalog().await?;
    let has_new_snapshot = measure_ages(head, &catalog).await;
    if has_new_snapshot {
        let mut head = head.lock().await;
        let state = head.state.clone();
        // A full target must still expire points. The next save stores the ages.
        head.save(state).await.or_else(unless_store_failed)?;
    }
    let Some(retention_ms) = retention.millis() else { return Ok(None) };

    let objects = list_with_placeholder(&backup).await?;
    let bases = || catalog.bases.iter().flatten();
    let candidates: Vec<_> =
        bases().filter(|base| reaches_end(base, &catalog, state)).map(|base| dated(base)).collect();
    // A backup whose source no longer advances keeps its points.
    let source_time = state.taken_at.max(source.vouches_until(source_end).unwrap_or(UnixMillis(0)));
    let measured = head.lock().await.upkeep.ages.clone();
    let witnesses = Witnesses { now: source_time.min(now()), store: &StoreAges::of(&objects), measured: &measured };
    // The snapshot that becomes the backup's beginning. `delete_before` reads it back before it deletes anything.
    let start_index = history_start(&candidates, retention_ms, witnesses);
    let Some(first) = bases().find(|base| Some(base.last_index) == start_index) else { return Ok(None) };

    let seal = first_seal(&backup).await?.map(|(seq, _)| layout::chunk(seq));
    let is_covered = |object: &Source| last_chunk(object) <= first.seq && Some(object.key()) != seal;
    let covered_log = catalog.objects().into_iter().filter(is_covered).map(|object| object.key()).collect();
    let (manifests, parts) = unused_snapshot_objects(objects, &catalog, first);
    let unused = [manifests, parts, covered_log];
    let begins_there_already = beginning_at(state.clone(), first.seq) == *state;
    if begins_there_already && unused.iter().all(Vec::is_empty) {
        return Ok(None);
    }

    delete_before(head, &backup, first, &unused).await?;
    Ok(Some(Moment::of_snapshot(first)))
}

fn dated(snapshot: &SnapshotManifest) -> DatedSnapshot {
    DatedSnapshot { index: snapshot.last_index, created_at: snapshot.created_at }
}

/// Returns whether the backup has a snapshot that was not measured before.
async fn measure_ages(head: &Mutex<Head>, catalog: &Catalog) -> bool {
    let snapshots: Vec<_> = catalog.bases.iter().flatten().map(|base| dated(base)).collect();
    let mut head = head.lock().await;
    head.upkeep.ages.advance(Uptime::now());
    head.upkeep.ages.track(&snapshots)
}

/// The snapshots' objects, and the placeholder, which sorts first and dates the last run by the store's clock.
async fn list_with_placeholder(backup: &Timeline) -> Result<Vec<Listed>> {
    let bucket = &**backup.log.bucket();
    let mut objects = retried(bucket, || bucket.list("", None, 1)).await?;
    objects.extend(list_all(bucket, layout::SNAPSHOTS, None).await?);
    Ok(objects)
}

fn unless_store_failed(error: Error) -> Result<()> {
    if matches!(error, Error::Read(ReadError::Store(_))) { Ok(()) } else { Err(error) }
}

/// Makes `first` the backup's beginning, and deletes each group of `unused` keys in turn.
async fn delete_before(
    head: &Mutex<Head>,
    backup: &Timeline,
    first: &SnapshotManifest,
    unused: &[Vec<String>],
) -> Result<()> {
    backup.progress.begin("deleting old points");
    let bucket = backup.log.bucket();
    match load_snapshot(bucket.clone(), first).try_for_each(async |_| Ok(())).await {
        Err(damage @ (ReadError::Bad { .. } | ReadError::Missing { .. })) => {
            let reason = format!("the backup was extended, but its old points are kept: {damage}. Run `netsy verify`");
            return Err(Error::unusable(backup.name(), reason));
        }
        read => read?,
    }

    // A full target may refuse the placeholder until the deletes have freed space, so a failed save is repeated then.
    let save_beginning = async || {
        let mut head = head.lock().await;
        let state = head.state.clone().map(|state| beginning_at(state, first.seq));
        head.save(state).await
    };
    let saved = save_beginning().await;
    let is_saved = saved.is_ok();
    saved.or_else(unless_store_failed)?;

    for keys in unused {
        delete_all(&**bucket, keys).await?;
    }
    if is_saved {
        return Ok(());
    }
    save_beginning().await.map_err(|error| error.after_expiry(Some(Moment::of_snapshot(first))))
}

/// Whether the log after the snapshot reaches the end of a stretch that it lies in.
fn reaches_end(snapshot: &SnapshotManifest, catalog: &Catalog, state: &BackupState) -> bool {
    let reached = catalog.plan(snapshot.seq).last;
    let mut stretches =
        state.stretches.iter().filter(|(after, last)| (*after..=*last).contains(&snapshot.seq)).peekable();
    stretches.peek().is_some() && stretches.all(|(_, last)| *last <= reached)
}

/// The manifests before `first`, and the parts that only they name.
fn unused_snapshot_objects(
    objects: Vec<Listed>,
    catalog: &Catalog,
    first: &SnapshotManifest,
) -> (Vec<String>, Vec<String>) {
    let kept = catalog.bases.iter().flatten().filter(|snapshot| snapshot.last_index >= first.last_index);
    let named: HashSet<_> = kept.flat_map(|snapshot| &snapshot.parts).map(|part| &part.key).collect();
    let mut manifests = vec![];
    let mut parts = vec![];
    for object in objects {
        match layout::parse_snapshot(&object.key) {
            Some(SnapshotKey::Manifest(index)) if index < first.last_index => manifests.push(object.key),
            Some(SnapshotKey::Part { index, .. }) if index < first.last_index && !named.contains(&object.key) => {
                parts.push(object.key);
            }
            _ => {}
        }
    }
    (manifests, parts)
}

fn beginning_at(mut state: BackupState, seq: ChunkSeq) -> BackupState {
    state.stretches.retain(|(_, last)| *last >= seq);
    for (after, _) in &mut state.stretches {
        *after = seq.max(*after);
    }
    state
}
