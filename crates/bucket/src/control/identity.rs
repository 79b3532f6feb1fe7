//! The cluster's identity. `identity.json` decides it before there is a manifest, and `cluster.json` repeats it.

use crate::control::extras;
use crate::control::manifest::{ClusterManifest, JsonObject, ManifestError, SCHEMA_VERSION};
use netsy_api::ids::{ClusterIdentity, Nonce};
use serde::{Deserialize, Serialize};

/// `identity.json`: created once, by the first node that finds none.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdentityObject {
    schema_version: u32,
    /// The identity.
    pub cluster_uid: ClusterIdentity,
}

impl IdentityObject {
    /// The object for the cluster with this identity.
    pub fn new(cluster_uid: ClusterIdentity) -> Self {
        Self { schema_version: SCHEMA_VERSION, cluster_uid }
    }
}

impl JsonObject for IdentityObject {
    const WHAT: &'static str = "the cluster identity identity.json";

    fn schema_version(&self) -> u32 {
        self.schema_version
    }

    fn check(&self) -> Result<(), ManifestError> {
        Ok(())
    }
}

impl ClusterManifest {
    /// `None` until a release that knows identities has written the manifest.
    pub fn cluster_uid(&self) -> Option<ClusterIdentity> {
        extras::CLUSTER_UID.get(&self.extra)
    }

    /// Older releases keep the field when they rewrite the manifest.
    pub fn set_cluster_uid(&mut self, uid: ClusterIdentity) {
        extras::CLUSTER_UID.set(&mut self.extra, &uid);
    }

    /// Identifies the restore or the import that created the cluster. Older releases recorded only imports.
    pub fn restore_id(&self) -> Option<Nonce> {
        extras::RESTORED.get(&self.extra).or_else(|| Some(extras::ETCD_IMPORT.get(&self.extra)?.id))
    }

    /// Records that a restore writes this manifest, whose nonce becomes its [ID](Self::restore_id).
    pub fn set_restored(&mut self) {
        extras::RESTORED.set(&mut self.extra, &self.nonce);
    }
}
