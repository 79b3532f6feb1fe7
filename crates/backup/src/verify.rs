//! Proves that a bucket or backup restores, by replaying all of it through the state machine.

use crate::error::{Error, Result};
use crate::point::{Point, Range};
use crate::replica::Replica;
use crate::scan::{Output, scan};
use crate::timeline::{Replayed, Timeline, start_of};
use futures::StreamExt;
use netsy_api::ids::ChunkSeq;
use netsy_bucket::control::manifest::SnapshotManifest;
use netsy_bucket::read::ReadError;
use netsy_bucket::snapshot::load_snapshot;
use std::collections::HashSet;

/// The result of [`verify`].
pub struct Verified {
    /// The points that were replayed, oldest first.
    pub ranges: Vec<Range>,
    /// The number of keys in the latest state; `None` if that cannot be restored.
    pub keys: Option<usize>,
    /// Empty if everything is intact.
    pub damage: Vec<ReadError>,
}

/// Reads every snapshot and all of the log that a restore can use.
/// Damaged or missing objects are returned in [`Verified::damage`], not as an error.
pub async fn verify(timeline: &Timeline) -> Result<Verified> {
    check_parts(timeline).await?;

    timeline.progress.begin("replaying");
    let (stretches, keys) = load(timeline, async |output| timeline.replay_all(&output).await).await?;
    let gaps = gaps(timeline, &stretches).await?;

    let latest = stretches.last().filter(|(_, last)| last.gap.is_none());
    if latest.is_some_and(|(_, last)| last.is_partial_copy()) {
        let reason = "its latest state cannot be restored, because the migration from etcd has not copied all keys: use \
                      etcd, or verify after the copy has ended";
        return Err(Error::unusable(timeline.name(), reason));
    }

    // The replay began at an older base, so it has not shown that the newest snapshot agrees with the log.
    if let Some((start, last)) = latest
        && timeline.catalog().await?.bases.last().is_some_and(|newest| start_of(newest).seq > *start)
    {
        timeline.progress.begin("loading the newest snapshot");
        let point = Point::Revision(last.range.last.revision);
        let (_, snapshot_keys) = load(timeline, async |output| timeline.scan(point, &output).await).await?;
        if snapshot_keys != keys {
            let reason = format!("at {point}, its newest snapshot gives {snapshot_keys} keys and its log {keys}");
            return Err(Error::unusable(timeline.name(), reason));
        }
    }

    Ok(Verified {
        ranges: stretches.iter().map(|(_, stretch)| stretch.range).collect(),
        keys: latest.map(|_| keys),
        damage: timeline.damage().into_iter().chain(gaps).collect(),
    })
}

/// Runs a scan through the state machine. Also returns the number of keys at its end.
async fn load<T>(timeline: &Timeline, produce: impl AsyncFnOnce(Output) -> Result<T>) -> Result<(T, usize)> {
    let mut replica = Replica::new();
    let rejected = |error| Error::unusable(timeline.name(), error);
    let produced = scan(&timeline.progress, produce, async |batch| replica.take(batch).map_err(rejected)).await?;
    replica.finish_load().map_err(rejected)?;
    Ok((produced, replica.live_key_count()))
}

/// Reads each part once, and continues past damaged ones.
/// Records the damage in `timeline` instead of failing.
async fn check_parts(timeline: &Timeline) -> Result<()> {
    timeline.progress.begin("reading snapshots");

    let mut seen = HashSet::new();
    let mut missing = vec![];
    for snapshot in timeline.catalog().await?.bases.into_iter().flatten() {
        let mut unread = SnapshotManifest::clone(&snapshot);
        unread.parts.retain(|part| seen.insert(part.key.clone()));

        // If a load ends early, the next one continues with the parts that are left.
        while !unread.parts.is_empty() {
            let mut parts = load_snapshot(timeline.log.bucket().clone(), &unread);
            let mut read = 0;
            while let Some(part) = parts.next().await {
                read += 1;
                match part {
                    Ok(rows) => timeline.progress.add(rows.iter().map(|row| row.mutation.payload_bytes()).sum()),
                    Err(ReadError::Missing { key }) => missing.push(key),
                    Err(error) => _ = timeline.record_failed_read(error)?,
                }
            }
            unread.parts.drain(..read);
        }
    }

    // Garbage collection deletes a manifest before its parts.
    let remaining = timeline.snapshots().await?;
    for key in missing {
        if remaining.iter().flat_map(|snapshot| &snapshot.parts).any(|part| part.key == key) {
            timeline.record_damage(ReadError::Missing { key });
        }
    }
    Ok(())
}

/// The chunks that should be there and are not.
async fn gaps(timeline: &Timeline, stretches: &[(ChunkSeq, Replayed)]) -> Result<Vec<ReadError>> {
    if let Some(backup) = &timeline.backup {
        let gap_in = |&(after, last): &(ChunkSeq, ChunkSeq)| {
            let replayed = stretches.iter().find(|(start, stretch)| (*start..=stretch.log.seq).contains(&after));
            match replayed {
                Some((_, stretch)) if stretch.log.seq < last => stretch.gap.clone(),
                Some(_) => None,
                None if timeline.lacks_earlier_key() => None,
                None => Some(ReadError::Bad {
                    key: netsy_objects::layout::CLUSTER.to_owned(),
                    reason: format!("the backup should restore from chunk {after} on, and no snapshot or log does"),
                }),
            }
        };
        return Ok(backup.stretches.iter().filter_map(gap_in).collect());
    }

    let catalog = timeline.catalog().await?;
    if stretches.is_empty() {
        return Ok(catalog.plan(ChunkSeq(0)).gap.into_iter().collect());
    }

    // A stretch whose base has expired meanwhile lost its log to garbage collection.
    let is_retained = |start: ChunkSeq| catalog.bases.iter().any(|base| start_of(base).seq == start);
    Ok(stretches.iter().filter(|(start, _)| is_retained(*start)).filter_map(|(_, last)| last.gap.clone()).collect())
}
