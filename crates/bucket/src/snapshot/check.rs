//! Verifies a snapshot by reading it back, so that garbage collection may rely on it.

use super::load::{Check, load_bytes_max, read_parts, read_snapshot_manifest};
use crate::control::manifest::SnapshotManifest;
use crate::encryption::KeyedBucket;
use crate::read::ReadError;
use futures::StreamExt;
use netsy_api::ids::LogIndex;
use netsy_objects::bucket::Bucket;
use netsy_objects::layout::{self, SnapshotKey};
use netsy_objects::retry::list_all;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

/// A check holds at most the snapshot's size divided by this in memory, or one part.
const READ_AHEAD_DIVISOR: u64 = 16;

/// A snapshot that passed [the check](crate::snapshot), so that what it covers may be deleted.
///
/// Only [`check_snapshot`] and [`write_snapshot`](super::write_snapshot) create one.
#[derive(Clone, Debug)]
pub struct CheckedSnapshot {
    manifest: Arc<SnapshotManifest>,
}

impl CheckedSnapshot {
    /// The snapshot's manifest.
    pub fn manifest(&self) -> &Arc<SnapshotManifest> {
        &self.manifest
    }

    /// The last log index that the snapshot covers.
    pub fn index(&self) -> LogIndex {
        self.manifest.last_index
    }
}

/// Why garbage collection must not rely on a snapshot.
#[derive(Clone, Debug, thiserror::Error)]
pub enum NotChecked {
    /// A read failed, or one of the snapshot's objects is missing or invalid.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// Another snapshot was written concurrently, so garbage collection may delete parts of this one.
    #[error("snapshot {index} is not used for garbage collection: snapshot {other} was written concurrently")]
    Overtaken {
        /// The snapshot being checked.
        index: LogIndex,
        /// The concurrent snapshot.
        other: LogIndex,
    },
}

/// Reads a whole snapshot back and verifies it.
///
/// `known` is a snapshot that this process checked earlier. Parts shared with it are only looked up in a listing, not
/// read again.
pub async fn check_snapshot(
    bucket: &KeyedBucket,
    cluster_id: &str,
    index: LogIndex,
    known: Option<&CheckedSnapshot>,
) -> Result<CheckedSnapshot, NotChecked> {
    let manifest = Arc::new(read_snapshot_manifest(bucket, cluster_id, index).await?);
    if known.is_some_and(|known| known.manifest == manifest) {
        return Ok(CheckedSnapshot { manifest });
    }
    check_manifest(bucket, manifest, known, Check::Sha256).await
}

/// Like [`check_snapshot`], for the snapshot that this process has just written.
pub(super) async fn check_written(
    bucket: &KeyedBucket,
    written: &SnapshotManifest,
    base: Option<&CheckedSnapshot>,
) -> Result<CheckedSnapshot, NotChecked> {
    let manifest = read_snapshot_manifest(bucket, &written.cluster_id, written.last_index).await?;
    let check = if manifest == *written { Check::Written } else { Check::Sha256 };
    check_manifest(bucket, Arc::new(manifest), base, check).await
}

async fn check_manifest(
    bucket: &KeyedBucket,
    manifest: Arc<SnapshotManifest>,
    known: Option<&CheckedSnapshot>,
    check: Check,
) -> Result<CheckedSnapshot, NotChecked> {
    check_listing(&**bucket, &manifest).await?;
    check_parts(bucket, &manifest, known, check).await?;
    Ok(CheckedSnapshot { manifest })
}

/// Checks for concurrent snapshots and missing parts. The LIST must start after the manifest was read.
async fn check_listing(bucket: &dyn Bucket, manifest: &SnapshotManifest) -> Result<(), NotChecked> {
    let index = manifest.last_index;
    let listed = list_all(bucket, layout::SNAPSHOTS, None).await.map_err(ReadError::from)?;
    let mut parts = HashMap::new();
    for object in &listed {
        match layout::parse_snapshot(&object.key) {
            Some(SnapshotKey::Manifest(other)) => {
                let between = manifest.base.is_some_and(|base| other > base) && other < index;
                if other > index || between {
                    return Err(NotChecked::Overtaken { index, other });
                }
            }
            Some(SnapshotKey::Part { .. }) => {
                parts.insert(object.key.as_str(), object.size);
            }
            None => {}
        }
    }
    Ok(check_part_sizes(manifest, &parts)?)
}

/// Checks that every part of `manifest` is in `parts`, the listed sizes by key.
pub(crate) fn check_part_sizes(manifest: &SnapshotManifest, parts: &HashMap<&str, u64>) -> Result<(), ReadError> {
    let index = manifest.last_index;
    for part in &manifest.parts {
        match parts.get(part.key.as_str()) {
            None => return Err(ReadError::Missing { key: part.key.clone() }),
            Some(&size) if size != part.bytes => {
                return Err(ReadError::bad(
                    &part.key,
                    format!("it has {size} bytes, snapshot {index} names {}", part.bytes),
                ));
            }
            Some(_) => {}
        }
    }
    Ok(())
}

async fn check_parts(
    bucket: &KeyedBucket,
    manifest: &Arc<SnapshotManifest>,
    known: Option<&CheckedSnapshot>,
    check: Check,
) -> Result<(), ReadError> {
    let checked: HashSet<&str> =
        known.iter().flat_map(|known| &known.manifest.parts).map(|part| part.key.as_str()).collect();
    let unread = manifest.parts.iter().enumerate().filter(|(_, part)| !checked.contains(part.key.as_str()));
    let unread = unread.map(|(number, _)| number).collect();
    let bytes_max = load_bytes_max().min(manifest.rows_bytes() / READ_AHEAD_DIVISOR);
    let mut parts = read_parts(bucket.clone(), manifest.clone(), unread, check, bytes_max);
    while let Some(part) = parts.next().await {
        part?;
    }
    Ok(())
}
