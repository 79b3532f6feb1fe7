//! Finds a cluster that a restored etcd snapshot has moved below `replaced/`.

use crate::control::identity::IdentityObject;
use crate::control::manifest::{ClusterManifest, JsonObject};
use netsy_api::ids::ClusterIdentity;
use netsy_objects::retry::{list_all, retried};
use netsy_objects::{Bucket, Result, layout};

/// The URL of the newest copy of the cluster with identity `uid`.
pub async fn find(bucket: &dyn Bucket, uid: ClusterIdentity) -> Result<Option<String>> {
    for listed in list_all(bucket, layout::REPLACED, None).await?.iter().rev() {
        let Some((prefix, name)) = listed.key.rsplit_once('/') else { continue };
        if ![layout::IDENTITY, layout::CLUSTER].contains(&name) {
            continue;
        }

        let Some(object) = retried(bucket, || bucket.get(&listed.key)).await? else { continue };
        if identity_in(name, &object.bytes) == Some(uid) {
            return Ok(Some(format!("{}/{prefix}", bucket.describe().trim_end_matches('/'))));
        }
    }
    Ok(None)
}

/// Damage may have been the reason for the restore, so either object may be unreadable.
fn identity_in(name: &str, json: &[u8]) -> Option<ClusterIdentity> {
    match name {
        layout::IDENTITY => Some(IdentityObject::from_json(json).ok()?.cluster_uid),
        _ => ClusterManifest::from_json(json).ok()?.cluster_uid(),
    }
}
