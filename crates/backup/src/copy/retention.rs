//! Deletes a backup's old points.
//!
//! The newest snapshot from before the retention becomes the backup's beginning. It is read back first, and the
//! placeholder changes before anything is deleted, so an interrupted run leaves only objects that the next one removes.

use super::head::{Head, first_seal};
use crate::error::{Error, Result};
use crate::point::{Moment, now};
use crate::retention::Retention;
use crate::timeline::{Catalog, Timeline, last_chunk};
use futures::TryStreamExt;
use netsy_api::ids::{ChunkSeq, UnixMillis};
use netsy_bucket::control::manifest::SnapshotManifest;
use netsy_bucket::control::placeholder::BackupState;
use netsy_bucket::log::Source;
use netsy_bucket::read::ReadError;
use netsy_bucket::snapshot::load_snapshot;
use netsy_objects::layout::{self, SnapshotKey};
use netsy_objects::retry::{delete_all, list_all};
use std::collections::HashSet;
use tokio::sync::Mutex;

/// Objects of the log that are read to confirm a snapshot's time.
const TIMES_SAMPLED: usize = 8;

/// Returns the backup's new first point, if older ones were deleted.
pub(super) async fn expire(head: &Mutex<Head>, backup: &Timeline, retention: Retention) -> Result<Option<Moment>> {
    let (Some(state), Some(millis)) = (&backup.backup, retention.millis()) else { return Ok(None) };
    // A backup that no longer advances keeps its points.
    let horizon = UnixMillis(state.taken_at.min(now()).0.saturating_sub_unsigned(millis));
    let catalog = backup.catalog().await?;
    let candidates: Vec<_> = catalog.bases.iter().flatten().filter(|base| leads_on(base, &catalog, state)).collect();
    let times: Vec<_> = candidates.iter().map(|snapshot| snapshot.created_at).collect();
    let Some(first) = newest_before(&times, horizon, now()).map(|at| candidates[at]) else { return Ok(None) };

    let seal = first_seal(backup).await?.map(|(seq, _)| layout::chunk(seq));
    let is_covered = |object: &Source| last_chunk(object) <= first.seq && Some(object.key()) != seal;
    let covered: Vec<_> = catalog.objects().into_iter().filter(is_covered).collect();
    let log: Vec<_> = covered.iter().map(Source::key).collect();
    let (manifests, parts) = unused_snapshot_objects(backup, &catalog, first).await?;
    let has_nothing_to_delete = log.is_empty() && manifests.is_empty() && parts.is_empty();
    if has_nothing_to_delete || has_recent(backup, &covered, horizon).await? {
        return Ok(None);
    }

    backup.progress.begin("deleting old points");
    let bucket = backup.log.bucket();
    match load_snapshot(bucket.clone(), first).try_for_each(async |_| Ok(())).await {
        Err(damage @ (ReadError::Bad { .. } | ReadError::Missing { .. })) => {
            let reason = format!("the backup was extended, but its old points are kept: {damage}. Run `netsy verify`");
            return Err(Error::unusable(backup.name(), reason));
        }
        read => read?,
    }
    {
        let mut head = head.lock().await;
        let state = head.state.clone().map(|state| beginning_at(state, first.seq));
        head.save(state).await?;
    }
    for keys in [manifests, parts, log] {
        delete_all(&**bucket, &keys).await?;
    }
    Ok(Some(Moment::of_snapshot(first)))
}

/// Whether a sample of the log, including its end, has a chunk from after `horizon`. The snapshot's writer then had a clock
/// that was behind.
async fn has_recent(backup: &Timeline, log: &[Source], horizon: UnixMillis) -> Result<bool> {
    for object in log.iter().rev().step_by(log.len().div_ceil(TIMES_SAMPLED).max(1)) {
        match backup.read(*object).await {
            Ok(piece) if piece.chunks.iter().any(|chunk| chunk.created_at > horizon && chunk.created_at <= now()) => {
                return Ok(true);
            }
            // A damaged object holds no point that could be kept.
            Ok(_) | Err(ReadError::Bad { .. } | ReadError::Missing { .. }) => {}
            // Without its key, only the snapshot's time is known.
            Err(ReadError::Store(error)) if netsy_bucket::encryption::lacks_key(&error) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(false)
}

/// Whether the log after the snapshot reaches the end of a stretch that it lies in.
fn leads_on(snapshot: &SnapshotManifest, catalog: &Catalog, state: &BackupState) -> bool {
    let reached = catalog.plan(snapshot.seq).last;
    let mut stretches =
        state.stretches.iter().filter(|(after, last)| (*after..=*last).contains(&snapshot.seq)).peekable();
    stretches.peek().is_some() && stretches.all(|(_, last)| *last <= reached)
}

/// The last of the snapshots that are all older than `horizon`. Times from the future or out of order come from a wrong
/// clock, and neither stop the deletion nor extend it.
fn newest_before(times: &[UnixMillis], horizon: UnixMillis, now: UnixMillis) -> Option<usize> {
    let mut newest: Option<usize> = None;
    for (at, &time) in times.iter().enumerate().filter(|(_, time)| **time <= now) {
        if time > horizon {
            break;
        }
        if newest.is_none_or(|newest| times[newest] <= time) {
            newest = Some(at);
        }
    }
    newest
}

/// The manifests before `first`, and the parts that only they name.
async fn unused_snapshot_objects(
    backup: &Timeline,
    catalog: &Catalog,
    first: &SnapshotManifest,
) -> Result<(Vec<String>, Vec<String>)> {
    let kept = catalog.bases.iter().flatten().filter(|snapshot| snapshot.last_index >= first.last_index);
    let named: HashSet<_> = kept.flat_map(|snapshot| &snapshot.parts).map(|part| &part.key).collect();
    let mut manifests = vec![];
    let mut parts = vec![];
    for object in list_all(&**backup.log.bucket(), layout::SNAPSHOTS, None).await? {
        match layout::parse_snapshot(&object.key) {
            Some(SnapshotKey::Manifest(index)) if index < first.last_index => manifests.push(object.key),
            Some(SnapshotKey::Part { index, .. }) if index < first.last_index && !named.contains(&object.key) => {
                parts.push(object.key);
            }
            _ => {}
        }
    }
    Ok((manifests, parts))
}

fn beginning_at(mut state: BackupState, seq: ChunkSeq) -> BackupState {
    state.stretches.retain(|(_, last)| *last >= seq);
    for (after, _) in &mut state.stretches {
        *after = seq.max(*after);
    }
    state
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_from_a_wrong_clock_neither_stops_nor_extends_the_deletion() {
        let first = |times: &[i64]| {
            newest_before(&times.iter().copied().map(UnixMillis).collect::<Vec<_>>(), UnixMillis(50), UnixMillis(100))
        };
        assert_eq!(first(&[10, 40, 60, 90]), Some(1));
        assert_eq!(first(&[60, 90]), None);
        assert_eq!(first(&[10, 9_000, 40, 60]), Some(2));
        assert_eq!(first(&[10, 40, -9_000, 90]), Some(1));
        assert_eq!(first(&[10, 60, 20]), Some(0));
    }
}
