//! A copy of the manifest and the registrations in the data directory, from which a node starts during a bucket outage.

use crate::cluster::Registry;
use crate::error::StartError;
use crate::host::blocking;
use netsy_api::ids::NodeId;
use netsy_localdb::LocalDb;
use netsy_objects::Bucket;
use netsy_objects::encryption::KeyObject;
use netsy_objects::feature_level::FeatureLevel;
use netsy_objects::manifest::{ClusterManifest, JsonObject, Registration};
use netsy_runtime::simulation::is_mutant;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

const FILE_NAME: &str = "cluster-cache.json";
const SAVE_INTERVAL: Duration = Duration::from_millis(500);

/// What a node last knew about its cluster. It may be stale, so it only ever shows how far the bucket had come.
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
        CacheFile::read(data_dir).map(|file| file.cache)
    }

    /// The registration of the node that wrote the file.
    pub fn own(&self) -> Option<&Registration> {
        self.registrations.iter().find(|registration| registration.node_id == self.node_id)
    }

    /// Whether the node last registered in this very store. One that recorded no endpoint matches any.
    pub(crate) fn is_from(&self, bucket: &dyn Bucket) -> bool {
        self.own().is_some_and(|own| {
            own.has_probed(&bucket.describe())
                && own.probed_endpoint().is_none_or(|endpoint| is_same_endpoint(&endpoint, &bucket.endpoint()))
        })
    }

    /// Removes the file of an earlier database, which may have been another cluster's.
    pub(crate) fn remove(data_dir: &Path) -> io::Result<()> {
        let removed = std::fs::remove_file(data_dir.join(FILE_NAME));
        removed.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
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

/// R28: a location includes the endpoint.
fn is_same_endpoint(recorded: &str, own: &str) -> bool {
    recorded == own || is_mutant("EndpointIgnored")
}

/// The file's contents.
#[derive(PartialEq, Serialize, Deserialize)]
pub(crate) struct CacheFile {
    #[serde(flatten)]
    pub(crate) cache: ClusterCache,
    /// So that a cluster can go on encrypting if the bucket loses it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) data_key: Option<KeyObject>,
}

impl CacheFile {
    fn read(data_dir: &Path) -> Option<Self> {
        let file: Self = serde_json::from_slice(&std::fs::read(data_dir.join(FILE_NAME)).ok()?).ok()?;
        let ClusterCache { manifest, registrations, .. } = &file.cache;
        let is_valid = manifest.check().is_ok() && registrations.iter().all(|r| r.check().is_ok());
        let level = manifest.feature_level();
        (is_valid && level > FeatureLevel::MIN && level <= FeatureLevel::MAX).then_some(file)
    }

    /// Reads the file without blocking. Also returns whether the directory has a database for it to describe.
    pub(crate) async fn load(data_dir: &Path) -> Result<(Option<Self>, bool), StartError> {
        let data_dir = data_dir.to_owned();
        blocking(move || (Self::read(&data_dir), LocalDb::is_in(&data_dir))).await
    }

    fn write(&self, data_dir: &Path) -> io::Result<()> {
        ClusterCache::require_database(data_dir)?;
        let temporary = data_dir.join(format!("{FILE_NAME}.new"));
        let mut file = std::fs::File::create(&temporary)?;
        file.write_all(&serde_json::to_vec_pretty(self)?)?;
        file.sync_all()?;
        std::fs::rename(temporary, data_dir.join(FILE_NAME))?;
        ClusterCache::require_database(data_dir)
    }
}

/// Keeps the file current.
pub(crate) struct CacheWriter {
    registry: Arc<Registry>,
    data_dir: PathBuf,
    /// What the file holds. Locked while it is written.
    saved: Mutex<Option<CacheFile>>,
}

impl CacheWriter {
    pub(crate) fn new(registry: Arc<Registry>, data_dir: PathBuf) -> Arc<Self> {
        Arc::new(Self { registry, data_dir, saved: Mutex::default() })
    }

    pub(crate) fn current(&self) -> Option<CacheFile> {
        let Registry { me, store, .. } = &*self.registry;
        let registrations = self.registry.registrations().to_vec();
        let cache = ClusterCache { node_id: me.node_id.clone(), manifest: store.newest()?, registrations };
        Some(CacheFile { cache, data_key: store.keyring.current_object() })
    }

    /// Rewrites the file if the manifest or a registration has changed.
    pub(crate) async fn save(self: &Arc<Self>) -> io::Result<()> {
        if self.saved.try_lock().is_some_and(|saved| *saved == self.current()) {
            return Ok(());
        }
        let writer = self.clone();
        let write = move || {
            let mut saved = writer.saved.lock();
            let current = writer.current();
            current.as_ref().map_or(Ok(()), |current| current.write(&writer.data_dir)).map(|()| *saved = current)
        };
        blocking(write).await.map_err(io::Error::other)?
    }

    pub(crate) async fn save_changes(self: Arc<Self>) {
        let mut warned = false;
        loop {
            let saved = self.save().await;
            if let Some(error) = saved.as_ref().err().filter(|_| !warned) {
                tracing::warn!(
                    event = "cluster_cache_not_saved",
                    %error,
                    "could not write cluster-cache.json; this node may be unable to start during a bucket outage"
                );
            }
            warned = saved.is_err();
            tokio::time::sleep(SAVE_INTERVAL).await;
        }
    }
}
