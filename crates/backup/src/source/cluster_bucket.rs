//! What a bucket or backup shows about its cluster, for the restore of that bucket or of an earlier copy of the cluster.

use crate::contract::{Encryption, Issued};
use crate::error::{Error, Result};
use crate::point::Point;
use crate::state::Records;
use crate::timeline::{Timeline, last_chunk, start_of};
use netsy_api::ids::UnixMillis;
use netsy_bucket::encryption::{KeyObject, KeyedBucket, key_id_of};
use netsy_bucket::format::CHUNK_HEADER_READ_BYTES;
use netsy_bucket::read::ReadError;
use netsy_objects::layout::{self, KeyId};
use netsy_objects::retry::retried;
use netsy_runtime::progress::Progress;

/// Only the system records are needed, so this keeps the keys out of memory.
const RARE_PREFIX: &[u8] = &[0xff; 16];

/// The system records that a cluster had after a restored point.
pub(crate) enum LaterState {
    /// No later state is known.
    Unchanged,
    Latest(Records),
    /// The latest state is damaged or missing.
    LastReadable(Records),
    Unreadable,
}

/// Turns damage and missing keys into `None`. An outage stays an error, because another attempt may learn more.
pub(super) fn unless_unreadable<T>(read: Result<T>) -> Result<Option<T>> {
    match read {
        Err(Error::Read(ReadError::Store(error))) if error.is_retryable() => Err(error.into()),
        read => Ok(read.ok()),
    }
}

/// Accepts any damage, and needs no key. `None` if the bucket holds no cluster.
pub(super) async fn open(bucket: KeyedBucket, progress: &Progress) -> Result<Option<Timeline>> {
    let Some(mut timeline) = unless_unreadable(Timeline::open_unchecked(bucket, progress).await)? else {
        return Ok(None);
    };
    timeline.read_registrations().await?;
    Ok(Some(timeline))
}

/// The cluster may have bumped its revision after the point, even in a part of the log that is missing. The point's time
/// is `since`.
pub(super) async fn issued(timeline: &Timeline, since: Option<UnixMillis>) -> Result<Vec<Issued>> {
    let ranges = unless_unreadable(timeline.ranges().await)?.unwrap_or_default();
    let mut issued: Vec<_> = ranges.iter().map(|range| Issued::from(range.last)).collect();
    issued.extend(timeline.claims.reach.map(|reach| Issued { revision: reach.revision, time: since }));
    Ok(issued)
}

/// Each attempt may find more damage, and with it an earlier end.
pub(super) async fn last_state(timeline: &Timeline) -> Result<LaterState> {
    let mut point = Point::Latest;
    loop {
        let ranges = match timeline.state(point, RARE_PREFIX).await {
            Ok(state) => {
                let has_end = timeline.require_known_end().is_ok() && timeline.shortfall().is_none();
                let is_latest = point == Point::Latest && has_end;
                let records = state.records;
                return Ok(if is_latest { LaterState::Latest(records) } else { LaterState::LastReadable(records) });
            }
            Err(Error::Unavailable { ranges, .. }) => ranges,
            Err(error) => return unless_unreadable::<()>(Err(error)).map(|_| LaterState::Unreadable),
        };

        let Some(end) = ranges.last().map(|range| range.last.revision) else { return Ok(LaterState::Unreadable) };
        if matches!(point, Point::Revision(tried) if tried <= end) {
            return Ok(LaterState::Unreadable);
        }
        point = Point::Revision(end);
    }
}

/// The point does not matter: a cluster that encrypts protects its past too.
pub(super) async fn encryption(timeline: &Timeline) -> Result<Encryption> {
    let bucket = &**timeline.log.bucket();
    let current = match timeline.claims.encryption {
        Some(state) => Some(state.key),
        None => {
            let stored_keys = KeyObject::list(bucket).await?;
            if stored_keys.is_empty() {
                return Ok(Encryption::Plaintext);
            }

            // A follower copies a new data key only with the first object that needs it.
            match timeline.claims.data_key.filter(|key| stored_keys.contains(key)) {
                Some(recorded) => Some(recorded),
                None => unless_unreadable(key_of_newest_object(timeline).await)?.flatten(),
            }
        }
    };

    let Some(current) = current else { return Ok(Encryption::By(vec![])) };
    let stored = unless_unreadable(KeyObject::read(bucket, current).await.map_err(Error::from))?;
    Ok(stored.map_or(Encryption::By(vec![]), |(stored, _)| Encryption::ByDataKey(stored)))
}

/// For a backup that records no current data key. The order of its objects shows that key, whatever the clocks said.
async fn key_of_newest_object(timeline: &Timeline) -> Result<Option<KeyId>> {
    let bucket = &**timeline.log.bucket();
    let catalog = timeline.catalog().await?;
    let newest_base = catalog.bases.last().cloned().flatten();
    let covered = start_of(&newest_base).seq;

    // Seals have no key.
    for object in catalog.objects().iter().rev().take_while(|object| last_chunk(object) > covered) {
        let name = object.key();
        let header = retried(bucket, || bucket.get_range(&name, 0..CHUNK_HEADER_READ_BYTES)).await?;
        if let Some(key) = header.as_ref().and_then(key_id_of) {
            return Ok(Some(key));
        }
    }

    let Some(snapshot) = newest_base else { return Ok(None) };
    let name = layout::snapshot_manifest(snapshot.last_index);
    Ok(retried(bucket, || bucket.get(&name)).await?.and_then(|manifest| key_id_of(&manifest.bytes)))
}
