//! Moves a stopped cluster's objects to `replaced/TIME/`, from where `netsy restore` reads them.
//!
//! Objects are copied unchecked, since damage may be the reason for the restore. The lock records the progress, so that any
//! member can continue after a crash.

use super::error::{ImportError, Result};
use super::lock::HeldLock;
use super::nonce;
use futures::{StreamExt, TryStreamExt, stream};
use netsy_bucket::control::import::Archive;
use netsy_bucket::control::placeholder::{ClusterObject, Contents, Placeholder};
use netsy_bucket::read::objects_parallel;
use netsy_objects::resolve::{Resolved, create_resolved};
use netsy_objects::retry::{delete_all, list_all, retried};
use netsy_objects::{Bucket, Version, layout};
use netsy_runtime::hold;
use netsy_runtime::progress::Progress;
use std::sync::Arc;

/// Saves the manifest, which had `version` when the cluster was found stopped, and replaces it with a placeholder. From then
/// on no node starts on the prefix.
pub async fn begin(
    bucket: &Arc<dyn Bucket>,
    cluster_id: &str,
    version: Option<Version>,
    lock: &HeldLock,
) -> Result<()> {
    let prefix = format!("{}{}", layout::REPLACED, jiff::Timestamp::now().strftime("%Y%m%dT%H%M%S%.3fZ"));
    copy(&**bucket, &prefix, layout::CLUSTER).await?;
    lock.set_archive(Some(Archive { prefix, is_complete: false })).await?;
    let placeholder = Placeholder::new(cluster_id, nonce()?, Contents::UnfinishedRestore);
    if ClusterObject::Placeholder(placeholder).swap(&**bucket, version.as_ref()).await?.is_none() {
        return Err(ImportError::EarlierClusterRuns { store: bucket.describe() });
    }
    Ok(())
}

/// Copies and deletes the other objects, if the lock names an archive.
/// Each `hold::point` only lets a test pause the move, and has nothing to do with the lock.
pub async fn finish(bucket: &Arc<dyn Bucket>, lock: &HeldLock, progress: &Progress) -> Result<()> {
    let Some(Archive { prefix, is_complete }) = lock.archive().await else { return Ok(()) };

    let mut keys = vec![];
    for name in layout::OF_CLUSTER {
        if name.ends_with('/') {
            keys.extend(list_all(&**bucket, name, None).await?.into_iter().map(|object| object.key))
        } else {
            keys.push(name.to_owned())
        }
    }

    if !is_complete {
        hold::point("import.claimed").await;
        progress.begin("copying the earlier cluster");
        let mut copying =
            stream::iter(&keys).map(|key| copy(&**bucket, &prefix, key)).buffer_unordered(objects_parallel());
        while let Some(bytes) = copying.try_next().await? {
            progress.add(bytes);
        }
        lock.set_archive(Some(Archive { prefix: prefix.clone(), is_complete: true })).await?;
    }
    hold::point("import.copied").await;

    progress.begin("deleting the earlier cluster");
    // While a registration remains, `netsy restore` refuses the prefix.
    let (registrations, others): (Vec<_>, Vec<_>) = keys.into_iter().partition(|key| key.starts_with(layout::NODES));
    delete_all(&**bucket, &others).await?;
    delete_all(&**bucket, &registrations).await?;

    tracing::warn!(
        event = "cluster_replaced",
        earlier = format!("{}/{prefix}", bucket.describe()),
        "a restored etcd snapshot replaces the cluster in the bucket; the earlier one was moved without being verified"
    );
    lock.set_archive(None).await?;
    hold::point("import.moved").await;
    Ok(())
}

/// The prefix of the cluster that was moved last.
pub async fn newest(bucket: &dyn Bucket) -> Result<Option<String>> {
    let listed = list_all(bucket, layout::REPLACED, None).await?;
    let times = listed.iter().filter_map(|object| object.key.strip_prefix(layout::REPLACED)?.split_once('/'));
    Ok(times.map(|(time, _)| time).max().map(|time| format!("{}{time}", layout::REPLACED)))
}

/// Returns the object's size.
async fn copy(bucket: &dyn Bucket, prefix: &str, key: &str) -> Result<usize> {
    let Some(object) = retried(bucket, || bucket.get(key)).await? else { return Ok(0) };
    let target = format!("{prefix}/{key}");
    let bytes = object.bytes;
    let copied = create_resolved(bucket, &target, bytes.clone(), &|found| found == bytes).await?;
    // An earlier attempt may have copied an earlier version of a lock or registration, which holds no data.
    let is_mutable = key == layout::ELECTOR || key.starts_with(layout::NODES);
    if !matches!(copied, Resolved::Mine(_)) && !is_mutable {
        return Err(ImportError::CopyDiffers { store: bucket.describe(), key: target });
    }
    Ok(bytes.len())
}
