//! Creates, rewraps and copies a bucket's data keys. Each step writes one object atomically, and can be repeated.

use super::key_object::WRAPPINGS_MAX;
use super::{KeyObject, KeySettings, Keyring, Wrapping};
use crate::control::manifest::{JsonObject, ManifestError, Registration};
use netsy_objects::bucket::{Bucket, BucketError, Result};
use netsy_objects::layout;
use netsy_objects::layout::KeyId;
use netsy_objects::retry::{list_all, retried};
use std::sync::Arc;

/// With this many wrappings, a backup's key takes no further ones by the same wrapping keys. The rest is for new ones.
const RENEWED_WRAPPINGS_MAX: usize = 12;

/// What becomes of wrapping keys that are not configured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Others {
    /// They must keep working.
    Keep,
    /// They lose access.
    Drop,
}

/// Stores a new data key. With [`Others::Keep`], every wrapping key of `previous` must be configured.
pub async fn create(
    bucket: &Arc<dyn Bucket>,
    settings: &KeySettings,
    previous: Option<KeyId>,
    others: Others,
) -> Result<KeyObject> {
    let object = Keyring::new(settings.clone(), bucket.clone()).generate().await?;

    if others == Others::Keep
        && let Some(previous) = previous
    {
        let (previous, _) = KeyObject::read(&**bucket, previous).await?;
        if let Some(left_out) = previous.wrapped_by().iter().find(|name| !object.wrapped_by().contains(name)) {
            let reason = format!(
                "the wrapping key {left_out} opens the current data key but is not configured, so it would not open the \
                 new one: configure it too, or pass --drop-others"
            );
            return Err(BucketError::refused("wrap", layout::data_key(previous.id), reason).of_wrapping_key());
        }
    }

    object.write(&**bucket, None).await?;
    Ok(object)
}

/// What [`rewrap_below`] did.
#[derive(Debug)]
pub struct Rewrapped {
    /// The key as it is stored now.
    pub object: KeyObject,
    /// The wrapping keys that have lost access.
    pub dropped: Vec<String>,
    /// The refusals of the wrapping keys that can only unwrap. They keep their earlier wrappings.
    pub not_renewed: Vec<BucketError>,
}

/// Every stored data key with its prefix: the bucket's own, then those of the clusters under `replaced/`.
pub async fn list_with_replaced(bucket: &dyn Bucket) -> Result<Vec<(String, KeyId)>> {
    let mut found: Vec<_> = KeyObject::list(bucket).await?.into_iter().map(|id| (String::new(), id)).collect();
    for object in list_all(bucket, layout::REPLACED, None).await? {
        let (prefix, name) = object.key.split_at(object.key.rfind(layout::DATA_KEYS).unwrap_or(0));
        found.extend(layout::parse_data_key(name).map(|id| (prefix.to_owned(), id)));
    }
    Ok(found)
}

/// Fails if a node that has not left the cluster started with none of the wrapping keys in `settings`. With
/// [`Others::Drop`] it could not start again.
pub async fn check_nodes_keep_access(bucket: &dyn Bucket, settings: &KeySettings) -> Result<()> {
    let kept = settings.stored_names().await;
    let mut locked_out = vec![];
    for node in registered_nodes(bucket).await? {
        let own = node.wrapping_keys();
        if !own.is_empty() && !own.iter().any(|key| kept.contains(key)) {
            locked_out.push(format!("node {} started with only {}", node.node_id, own.join(" and ")));
        }
    }
    if locked_out.is_empty() {
        Ok(())
    } else {
        Err(BucketError::refused("wrap", layout::NODES, locked_out.join("; ")).of_wrapping_key())
    }
}

/// The registrations of the nodes that have not left the cluster.
pub async fn registered_nodes(bucket: &dyn Bucket) -> Result<Vec<Registration>> {
    let mut nodes = vec![];
    for listed in list_all(bucket, layout::NODES, None).await? {
        let name = listed.key;
        if layout::parse_node(&name).is_none() {
            continue;
        }
        let Some(object) = retried(bucket, || bucket.get(&name)).await? else { continue };
        let node = Registration::from_json(&object.bytes)
            .map_err(|error| BucketError::refused("get", name.as_str(), format!("object {name}: {error}")))?;
        if !node.stopped && !node.is_removed() {
            nodes.push(node);
        }
    }
    Ok(nodes)
}

/// Wraps a stored data key with the configured wrapping keys.
pub async fn rewrap(bucket: &dyn Bucket, settings: &KeySettings, id: KeyId, others: Others) -> Result<KeyObject> {
    Ok(rewrap_below(bucket, "", settings, id, others).await?.object)
}

/// Like [`rewrap`], below a prefix from [`list_with_replaced`]. Each wrapping key must wrap, or else open the stored key,
/// and at least one must wrap.
pub async fn rewrap_below(
    bucket: &dyn Bucket,
    prefix: &str,
    settings: &KeySettings,
    id: KeyId,
    others: Others,
) -> Result<Rewrapped> {
    let (stored, version) = KeyObject::read_below(bucket, prefix, id).await?;
    let key = settings.unwrap(&stored).await?;

    let mut renewed = Vec::<Wrapping>::new();
    let mut kept = Vec::<Wrapping>::new();
    let mut not_renewed: Vec<BucketError> = vec![];
    for wrapping_key in settings.each() {
        match wrapping_key.wrap(&key).await {
            Ok(wrappings) => renewed.extend(wrappings),
            Err(error) if error.is_retryable() => return Err(error),
            Err(refusal) => {
                let opened = wrappings_opened_by(&wrapping_key, &stored).await?;
                if opened.is_empty() {
                    return Err(refusal);
                }
                kept.extend(opened);
                not_renewed.push(refusal);
            }
        }
    }

    let no_key_wrapped = renewed.is_empty();
    if no_key_wrapped && let Some(refusal) = not_renewed.first() {
        return Err(refusal.clone());
    }

    let mut object = stored.clone();
    object.wrappings.retain(|old| others == Others::Keep || kept.contains(old));
    object.wrappings.retain(|old| renewed.iter().all(|new| new.key != old.key));
    object.wrappings.extend(renewed);
    if !object.write_below(bucket, prefix, Some(&version)).await? {
        return Err(changed_meanwhile(id));
    }

    let has_access = |name: &str| object.wrappings.iter().any(|wrapping| wrapping.key == name);
    let dropped = stored.wrapped_by().into_iter().filter(|name| !has_access(name)).map(str::to_owned).collect();
    Ok(Rewrapped { object, dropped, not_renewed })
}

/// The wrappings of `stored` that `settings` can unwrap. Fails only on a transient error.
async fn wrappings_opened_by(settings: &KeySettings, stored: &KeyObject) -> Result<Vec<Wrapping>> {
    let mut opened = vec![];
    for wrapping in &stored.wrappings {
        let single = KeyObject { wrappings: vec![wrapping.clone()], ..stored.clone() };
        match settings.unwrap(&single).await {
            Ok(_) => opened.push(wrapping.clone()),
            Err(error) if error.is_retryable() => return Err(error),
            Err(_) => {}
        }
    }
    Ok(opened)
}

/// Adds the wrappings of `object` to the key in `backup`. It removes and replaces none, because nothing shows that the
/// source's wrappings work, or that their keys still exist.
pub async fn merge(object: &KeyObject, backup: &dyn Bucket) -> Result<()> {
    let name = layout::data_key(object.id);
    let stored = retried(backup, || backup.get(&name)).await?;

    let merged = match stored.as_ref().map(|stored| KeyObject::from_json(&stored.bytes)) {
        Some(Ok(mut in_backup)) if in_backup.id == object.id => {
            let count_before = in_backup.wrappings.len();
            for wrapping in &object.wrappings {
                let is_renewal = in_backup.wrappings.iter().any(|earlier| earlier.key == wrapping.key);
                // A wrapping beyond the limit is skipped. Renewals have a lower limit, to leave space for new keys.
                let limit = if is_renewal { RENEWED_WRAPPINGS_MAX } else { WRAPPINGS_MAX };
                if in_backup.wrappings.len() < limit && !in_backup.wrappings.contains(wrapping) {
                    in_backup.wrappings.push(wrapping.clone());
                }
            }
            if in_backup.wrappings.len() == count_before {
                return Ok(());
            }
            in_backup
        }
        Some(Err(error @ ManifestError::Unsupported(_))) => return Err(BucketError::refused("get", &name, error)),
        // Missing or damaged.
        _ => object.clone(),
    };

    let is_written = merged.write(backup, stored.as_ref().map(|stored| &stored.version)).await?;
    if is_written { Ok(()) } else { Err(changed_meanwhile(object.id)) }
}

fn changed_meanwhile(id: KeyId) -> BucketError {
    BucketError::unavailable("swap", layout::data_key(id), "another command wrote it meanwhile: try again")
}
