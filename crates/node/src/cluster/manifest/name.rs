//! Which names a node's settings may have for its cluster.
//!
//! A restore names its cluster after the source, or by default if the source has no name. So the default name, on either
//! side, says nothing about which restored cluster a node is meant for.

use crate::config::NodeConfig;
use netsy_bucket::control::import::ImportRecord;
use netsy_bucket::control::manifest::ClusterManifest;

/// The name of a cluster that nobody has named. It is etcd's default for `--initial-cluster-token`.
pub const DEFAULT_CLUSTER_NAME: &str = "etcd-cluster";

/// Whether a node whose settings have the name `configured` starts on the cluster of `manifest`.
pub fn accepts_name(manifest: &ClusterManifest, configured: &str) -> bool {
    // An import has its name from the members.
    let is_named_by_restore = manifest.restore_id().is_some() && ImportRecord::of(manifest).is_none();
    if is_named_by_restore {
        restore_accepts_name(&manifest.cluster_id, configured)
    } else {
        manifest.cluster_id == configured
    }
}

/// Like [`accepts_name`], for a cluster that `netsy restore` has named `restored`.
pub fn restore_accepts_name(restored: &str, configured: &str) -> bool {
    restored == configured || [restored, configured].contains(&DEFAULT_CLUSTER_NAME)
}

/// Gives `config` the name in `manifest`, if that cluster accepts the configured name.
pub(crate) fn adopt(config: &mut NodeConfig, manifest: &ClusterManifest) {
    if config.cluster_id == manifest.cluster_id || !accepts_name(manifest, &config.cluster_id) {
        return;
    }

    tracing::info!(
        event = "cluster_name_adopted",
        configured = config.cluster_id,
        name = manifest.cluster_id,
        "using the name of the restored cluster instead of the configured name"
    );
    config.cluster_id.clone_from(&manifest.cluster_id);
}
