//! A copy of the manifest and the registrations in the data directory, from which a node starts during a bucket outage.

use crate::cluster::Registry;
use crate::host::blocking;
use netsy_api::ids::NodeId;
use netsy_localdb::LocalDb;
use netsy_objects::feature_level::FeatureLevel;
use netsy_objects::manifest::{ClusterManifest, JsonObject, Registration};
use serde::{Deserialize, Serialize};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

const FILE_NAME: &str = "cluster-cache.json";
const SAVE_INTERVAL: Duration = Duration::from_millis(500);

/// What a node last knew about its cluster. It may be stale, so no safety rule depends on it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterCache {
    /// The node that wrote the file.
    pub node_id: NodeId,
    /// The newest manifest that it read.
    pub manifest: ClusterManifest,
    /// All registrations, including its own.
    pub registrations: Vec<Registration>,
}

impl ClusterCache {
    /// Returns `None` if the file is missing or invalid, or the cluster's feature level has no witnesses (R11).
    pub fn read(data_dir: &Path) -> Option<Self> {
        let cache: Self = serde_json::from_slice(&std::fs::read(data_dir.join(FILE_NAME)).ok()?).ok()?;
        let is_valid = cache.manifest.check().is_ok() && cache.registrations.iter().all(|r| r.check().is_ok());
        let level = cache.manifest.feature_level();
        (is_valid && level > FeatureLevel::MIN && level <= FeatureLevel::MAX).then_some(cache)
    }

    /// The registration of the node that wrote the file.
    pub fn own(&self) -> Option<&Registration> {
        self.registrations.iter().find(|registration| registration.node_id == self.node_id)
    }

    /// Whether the voters elected without the bucket, and that bucket was the one at `location`. A failed request is then no
    /// sign of wrong settings.
    #[doc(hidden)]
    pub fn can_do_without(&self, location: &str) -> bool {
        let manifest = &self.manifest;
        let has_quorum = manifest.quorum != 0 && manifest.voters.len() >= manifest.copies_min as usize;
        manifest.voters_elect() && has_quorum && self.own().is_some_and(|own| own.has_probed(location))
    }

    /// Removes the file of an earlier database, which may have been another cluster's.
    pub(crate) fn remove(data_dir: &Path) -> io::Result<()> {
        let removed = std::fs::remove_file(data_dir.join(FILE_NAME));
        removed.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
    }

    fn write(&self, data_dir: &Path) -> io::Result<()> {
        Self::require_database(data_dir)?;
        let temporary = data_dir.join(format!("{FILE_NAME}.new"));
        let mut file = std::fs::File::create(&temporary)?;
        file.write_all(&serde_json::to_vec_pretty(self)?)?;
        file.sync_all()?;
        std::fs::rename(temporary, data_dir.join(FILE_NAME))?;
        Self::require_database(data_dir)
    }

    /// Leaves no file in a directory without a database. `kubeadm reset` empties it while the node is still leaving,
    /// and `kubeadm join` refuses one that is not empty.
    fn require_database(data_dir: &Path) -> io::Result<()> {
        if LocalDb::is_in(data_dir) {
            return Ok(());
        }
        Self::remove(data_dir)?;
        Err(io::Error::new(io::ErrorKind::NotFound, "the database has been removed from the data directory"))
    }
}

/// Rewrites the file whenever the manifest or a registration has changed.
pub(crate) async fn save_changes(registry: Arc<Registry>, data_dir: PathBuf) {
    let (mut saved, mut warned) = (None, false);
    loop {
        let (node_id, registrations) = (registry.me.node_id.clone(), registry.registrations().to_vec());
        let current = registry.store.newest().map(|manifest| ClusterCache { node_id, manifest, registrations });
        if let Some(cache) = current.filter(|current| saved.as_ref() != Some(current)) {
            let data_dir = data_dir.clone();
            let Ok(written) = blocking(move || cache.write(&data_dir).map(|()| cache)).await else { return };
            match written {
                Ok(cache) => (saved, warned) = (Some(cache), false),
                Err(error) if !std::mem::replace(&mut warned, true) => tracing::warn!(
                    event = "cluster_cache_not_saved",
                    %error,
                    "could not write cluster-cache.json; this node may be unable to start during a bucket outage"
                ),
                Err(_) => {}
            }
        }
        tokio::time::sleep(SAVE_INTERVAL).await;
    }
}
