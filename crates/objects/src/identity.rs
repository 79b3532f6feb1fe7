//! The cluster's identity in `cluster.json`.

use crate::manifest::ClusterManifest;
use netsy_api::ids::ClusterUid;
use serde::Deserialize;
use serde_json::json;

const FIELD: &str = "cluster_uid";

impl ClusterManifest {
    /// `None` until a release that knows identities has written the manifest.
    pub fn cluster_uid(&self) -> Option<ClusterUid> {
        ClusterUid::deserialize(self.extra.get(FIELD)?).ok()
    }

    /// Older releases keep the field when they rewrite the manifest.
    #[doc(hidden)]
    pub fn set_cluster_uid(&mut self, uid: ClusterUid) {
        self.extra.insert(FIELD.to_owned(), json!(uid));
    }
}
