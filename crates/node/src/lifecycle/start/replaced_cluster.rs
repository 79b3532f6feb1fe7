//! Tells a node whose cluster a restored etcd snapshot has replaced where that cluster is now.

use crate::cluster::manifest::cache::CacheFile;
use crate::refusal::{Refusal, StartFailure};
use netsy_api::ids::ClusterIdentity;
use netsy_bucket::control::replaced;
use netsy_objects::Bucket;
use std::path::Path;

/// Makes a refusal of the bucket more exact, if the bucket still has the cluster of the database in `data_dir`.
pub(super) async fn explain(failure: StartFailure, data_dir: &Path, bucket: &dyn Bucket) -> StartFailure {
    let uid = match failure.refusal() {
        Some(Refusal::OtherCluster { own, .. }) => Some(*own),
        Some(Refusal::OtherClusterName { .. } | Refusal::UnknownDatabase { .. } | Refusal::ClusterRestored(_)) => {
            cached_identity(data_dir).await
        }
        _ => None,
    };
    let Some(uid) = uid else { return failure };

    // The first refusal is true as well, so it stands if the search fails.
    let Ok(Some(earlier)) = replaced::find(bucket, uid).await else { return failure };
    Refusal::MovedAway { data_dir: data_dir.to_owned(), store: bucket.describe(), earlier }.into()
}

async fn cached_identity(data_dir: &Path) -> Option<ClusterIdentity> {
    let (file, _) = CacheFile::load(data_dir).await.ok()?;
    file?.cache.manifest.cluster_uid()
}
