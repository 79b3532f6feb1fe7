//! Finds out from their headers which objects are encrypted with which key. It needs no key.

use crate::control::manifest::{JsonObject, SnapshotManifest};
use crate::encryption::snapshot_manifest::named_key;
use crate::format::CHUNK_HEADER_READ_BYTES;
use crate::format::encrypted::Protection;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use netsy_objects::bucket::{Bucket, Listed, Result};
use netsy_objects::layout::{self, KeyId, SnapshotKey};
use netsy_objects::retry::{list_all, retried};
use std::collections::BTreeMap;

const READS_PARALLEL: usize = 32;

/// A number of objects, and their stored size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// The number of objects.
    pub objects: usize,
    /// Their size.
    pub bytes: u64,
}

/// The objects with content, by data key. Plaintext is under `None`. `progress` gets each object's size.
pub fn by_key<'a>(
    bucket: &'a dyn Bucket,
    progress: &'a (dyn Fn(usize) + Sync),
) -> BoxFuture<'a, Result<BTreeMap<Option<KeyId>, Usage>>> {
    Box::pin(async move {
        let mut objects = vec![];
        for prefix in [layout::LOG, layout::SEGMENTS, layout::SNAPSHOTS] {
            objects.extend(list_all(bucket, prefix, None).await?);
        }
        if has_bootstrap_file(bucket).await? {
            objects.push(Listed { key: layout::BOOTSTRAP.to_owned(), size: 0, stored_at: None });
        }

        let read =
            |object: Listed| async move { protection(bucket, &object.key).await.map(|kind| (kind, object.size)) };
        let mut protections = stream::iter(objects).map(read).buffer_unordered(READS_PARALLEL);

        let mut usage = BTreeMap::<_, Usage>::new();
        while let Some((protection, bytes)) = protections.try_next().await? {
            progress(bytes as usize);
            if protection != Protection::Empty {
                let usage = usage.entry(protection.key_id()).or_default();
                usage.objects += 1;
                usage.bytes += bytes;
            }
        }
        Ok(usage)
    })
}

/// The name of an object with unencrypted content, if there is one.
///
/// The oldest objects come first, so this reads few headers until the last such object is gone.
pub async fn find_plaintext(bucket: &dyn Bucket) -> Result<Option<String>> {
    if has_bootstrap_file(bucket).await? {
        return Ok(Some(layout::BOOTSTRAP.to_owned()));
    }
    // Chunks come before segments, because a chunk is deleted only after its segment exists.
    for prefix in [layout::LOG, layout::SEGMENTS, layout::SNAPSHOTS] {
        for object in list_all(bucket, prefix, None).await? {
            // Plaintext can follow encrypted chunks, if a node started on a manifest from before the conversion.
            if protection(bucket, &object.key).await? == Protection::Plaintext {
                return Ok(Some(object.key));
            }
        }
    }
    Ok(None)
}

/// The names of the chunks, segments and snapshot manifests with unencrypted content. A snapshot's parts are like its
/// manifest.
pub async fn list_plaintext(bucket: &dyn Bucket) -> Result<Vec<String>> {
    let mut names = vec![];
    for prefix in [layout::LOG, layout::SEGMENTS, layout::SNAPSHOTS] {
        names.extend(list_all(bucket, prefix, None).await?.into_iter().map(|object| object.key));
    }
    names.retain(|name| !matches!(layout::parse_snapshot(name), Some(SnapshotKey::Part { .. })));

    let check = |name: String| async move {
        let is_plaintext = protection(bucket, &name).await? == Protection::Plaintext;
        Ok(is_plaintext.then_some(name))
    };
    let checked: Result<Vec<_>> = stream::iter(names).map(check).buffer_unordered(READS_PARALLEL).try_collect().await;
    Ok(checked?.into_iter().flatten().collect())
}

/// Whether the object `name` is readable and has unencrypted content.
pub fn is_plaintext(name: &str, object: &Bytes) -> bool {
    match layout::parse_snapshot(name) {
        Some(SnapshotKey::Manifest(_)) => SnapshotManifest::from_json(object).is_ok(),
        _ => Protection::of(object).is_ok_and(|protection| protection == Protection::Plaintext),
    }
}

async fn has_bootstrap_file(bucket: &dyn Bucket) -> Result<bool> {
    Ok(protection(bucket, layout::BOOTSTRAP).await? == Protection::Plaintext)
}

/// An object that is gone counts as empty, and an unreadable one as plaintext.
async fn protection(bucket: &dyn Bucket, name: &str) -> Result<Protection> {
    if let Some(SnapshotKey::Manifest(_)) = layout::parse_snapshot(name) {
        let Some(object) = retried(bucket, || bucket.get(name)).await? else { return Ok(Protection::Empty) };
        return Ok(named_key(&object.bytes).map_or(Protection::Plaintext, Protection::Encrypted));
    }
    let header = retried(bucket, || bucket.get_range(name, 0..CHUNK_HEADER_READ_BYTES)).await?;
    Ok(header.map_or(Protection::Empty, |header| Protection::of(&header).unwrap_or(Protection::Plaintext)))
}
