//! Verifies what can be verified without a key: checksums, headers, and that the latest state lacks no object.

use crate::control::manifest::{ElectorLock, JsonObject, Registration, SnapshotManifest};
use crate::control::placeholder::{ClusterObject, Contents, Placeholder};
use crate::control::reach::LogReach;
use crate::encryption::snapshot_manifest::named_key;
use crate::encryption::{EncryptedSnapshotManifest, KeyObject, KeyedBucket, key_id_of};
use crate::format::LogPoint;
use crate::format::file::verified_header;
use crate::log::{LogListing, ObjectLog};
use crate::read::{ReadError, get, objects_parallel, twice};
use crate::snapshot::check_part_sizes;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use netsy_api::file::FileHeader;
use netsy_api::ids::ChunkSeq;
use netsy_objects::bucket::Bucket;
use netsy_objects::layout::{self, SnapshotKey};
use netsy_objects::retry::{list_all, retried};
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

/// Returns the damage that it finds. `progress` gets the size of each object that was read.
pub fn verify<'a>(
    bucket: &'a Arc<dyn Bucket>,
    progress: &'a (dyn Fn(usize) + Sync),
) -> BoxFuture<'a, Result<Vec<ReadError>, ReadError>> {
    Box::pin(async move {
        let cluster = ClusterObject::read(&**bucket).await?.map(|(object, _)| object);
        let backup_end = match &cluster {
            Some(ClusterObject::Placeholder(Placeholder { holds: Contents::Backup { state, .. }, .. })) => {
                Some(state.as_ref().map_or(ChunkSeq(0), |state| state.end.seq))
            }
            _ => None,
        };
        // Before the listing, which then includes it.
        let reach = recorded_reach(&**bucket, cluster.as_ref()).await?;
        let snapshots = list_all(&**bucket, layout::SNAPSHOTS, None).await?;
        let mut listing = ObjectLog::new(KeyedBucket::without_keys(bucket.clone()), "").list(ChunkSeq(0)).await?;

        // An unfinished run may have added more to a backup.
        let is_in_scope = move |seq: ChunkSeq| backup_end.is_none_or(|end| seq <= end);
        listing.chunks.retain(|chunk| is_in_scope(chunk.seq));
        listing.segments.retain(|segment| is_in_scope(segment.first));
        let chunks = listing.chunks.iter().map(|chunk| layout::chunk(chunk.seq));
        let segments = listing.segments.iter().map(|segment| layout::segment(segment.first, segment.last));
        let in_snapshots =
            snapshots.iter().map(|object| object.key.clone()).filter(|key| layout::parse_snapshot(key).is_some());
        let names: Vec<String> = chunks.chain(segments).chain(in_snapshots).collect();

        let data_keys = Mutex::new(BTreeSet::new());
        let observe = &|bytes: &Bytes| {
            progress(bytes.len());
            data_keys.lock().extend(key_id_of(bytes));
        };
        let read = |key: String| async move { (twice(|| read_object(&**bucket, &key, observe)).await, key) };
        let mut objects = stream::iter(names).map(read).buffered(objects_parallel());
        let mut damage = vec![];
        let mut headers = HashMap::new();
        let mut newest_snapshot = None;
        while let Some((object, key)) = objects.next().await {
            match object {
                Ok(Object::File(header)) => drop(headers.insert(key, header)),
                Ok(Object::Manifest(manifest)) if is_in_scope(manifest.seq) => newest_snapshot = Some(manifest),
                // Garbage-collected since the listing.
                Ok(Object::Manifest(_)) | Err(ReadError::Missing { .. }) => {}
                Err(error @ ReadError::Bad { .. }) => damage.push(error),
                Err(error) => return Err(error),
            }
        }

        let data_keys = std::mem::take(&mut *data_keys.lock());
        for id in data_keys {
            match KeyObject::read(&**bucket, id).await {
                Ok(_) => {}
                Err(error) if error.is_retryable() => return Err(error.into()),
                Err(error) => damage.push(ReadError::bad(error.key, error.reason)),
            }
        }

        let sizes = snapshots.iter().map(|object| (object.key.as_str(), object.size)).collect();
        damage.extend(newest_snapshot.as_ref().and_then(|manifest| check_part_sizes(manifest, &sizes).err()));
        let start = newest_snapshot.map_or(LogPoint::START, |manifest| manifest.covers());
        damage.extend(check_continuity(&listing, &headers, start, backup_end, reach).err());
        Ok(damage)
    })
}

/// Checks the checksums of one chunk, segment or object of a snapshot, and that its header matches its name.
pub async fn check_object(bucket: &dyn Bucket, key: &str) -> Result<(), ReadError> {
    twice(|| read_object(bucket, key, &|_| {})).await.map(drop)
}

/// The furthest entry that the manifest, the lock or a registration records. A damaged object records nothing.
async fn recorded_reach(bucket: &dyn Bucket, cluster: Option<&ClusterObject>) -> Result<Option<LogReach>, ReadError> {
    let mut reach = match cluster {
        Some(ClusterObject::Manifest(manifest)) => LogReach::of(&manifest.extra),
        _ => None,
    };
    let lock = retried(bucket, || bucket.get(layout::ELECTOR)).await?;
    reach = reach.max(lock.and_then(|lock| LogReach::of(&ElectorLock::from_json(&lock.bytes).ok()?.extra)));
    for object in list_all(bucket, layout::NODES, None).await? {
        let read = retried(bucket, || bucket.get(&object.key)).await?;
        reach = reach.max(read.and_then(|read| LogReach::of(&Registration::from_json(&read.bytes).ok()?.extra)));
    }
    Ok(reach)
}

enum Object {
    File(FileHeader),
    Manifest(SnapshotManifest),
}

async fn read_object(bucket: &dyn Bucket, key: &str, observe: &(dyn Fn(&Bytes) + Sync)) -> Result<Object, ReadError> {
    let bytes = get(bucket, key).await?;
    observe(&bytes);
    let named = layout::parse_snapshot(key);
    if let Some(SnapshotKey::Manifest(index)) = named {
        let manifest = match named_key(&bytes) {
            Some(_) => EncryptedSnapshotManifest::from_json(&bytes).map(|stored| stored.snapshot),
            None => SnapshotManifest::from_json(&bytes),
        };
        let manifest = manifest.map_err(|error| ReadError::manifest(key, &error))?;
        return if manifest.last_index == index { Ok(Object::Manifest(manifest)) } else { Err(misplaced(key)) };
    }
    let header = verified_header(&bytes).map_err(|error| ReadError::format(key, &error))?;
    let fits = match named {
        Some(SnapshotKey::Part { first, .. }) => first.0 == header.first_position,
        _ if header.first_seq > 0 => key == layout::segment(ChunkSeq(header.first_seq), ChunkSeq(header.seq)),
        _ => key == layout::chunk(ChunkSeq(header.seq)),
    };
    if fits { Ok(Object::File(header)) } else { Err(misplaced(key)) }
}

fn misplaced(key: &str) -> ReadError {
    ReadError::bad(key, "its header does not match its name")
}

/// Checks that the log leads from `start` to its end without a gap in chunks or entries, and as far as it is known to reach.
fn check_continuity(
    listing: &LogListing,
    headers: &HashMap<String, FileHeader>,
    start: LogPoint,
    backup_end: Option<ChunkSeq>,
    recorded: Option<LogReach>,
) -> Result<(), ReadError> {
    // `None` after an object that could not be read, so that the next one is not compared with it.
    let mut reached = Some(start.last_index.0);
    for key in listing.plan(start.seq, &HashSet::new())?.iter().map(|source| source.key()) {
        let header = headers.get(&key);
        if let Some((header, reached)) = header.zip(reached)
            && !(header.first_index.saturating_sub(1)..=header.last_index).contains(&reached)
        {
            return Err(ReadError::bad(key, format!("it does not continue from entry {reached}")));
        }
        reached = header.map(|header| header.last_index);
    }

    if let Some((reached, LogReach { last_index, revision })) = reached.zip(recorded)
        && reached < last_index.0
    {
        let reason = format!(
            "it ends at entry {reached}, but is known to have reached entry {last_index} (revision {revision})"
        );
        return Err(ReadError::bad(layout::LOG, reason));
    }

    let last = listing.end().max(start.seq);
    backup_end.filter(|end| last < *end).map_or(Ok(()), |end| Err(ReadError::Gap { first: last.next(), last: end }))
}
