//! A copy of the manifest and the registrations in the data directory, from which a node starts during a bucket outage.

use crate::cluster::Registry;
use crate::cluster::guard::rests_on_disks;
use crate::cluster::registrations::add_lacking;
use crate::error::StartError;
use crate::host::blocking;
use netsy_api::ids::NodeId;
use netsy_localdb::LocalDb;
use netsy_objects::encryption::KeyObject;
use netsy_objects::feature_level::FeatureLevel;
use netsy_objects::manifest::{ClusterManifest, JsonObject, Registration};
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
        let cache: Self = serde_json::from_slice(&std::fs::read(data_dir.join(FILE_NAME)).ok()?).ok()?;
        let is_valid = cache.manifest.check().is_ok() && cache.registrations.iter().all(|r| r.check().is_ok());
        let level = cache.manifest.feature_level();
        (is_valid && level > FeatureLevel::MIN && level <= FeatureLevel::MAX).then_some(cache)
    }

    /// Like [`Self::read`], but returns `None` if the directory has no database, and does not block.
    pub(crate) async fn beside_database(data_dir: &Path) -> Result<Option<Self>, StartError> {
        let data_dir = data_dir.to_owned();
        blocking(move || Self::read(&data_dir).filter(|_| LocalDb::is_in(&data_dir))).await
    }

    /// The registration of the node that wrote the file.
    pub fn own(&self) -> Option<&Registration> {
        self.registrations.iter().find(|registration| registration.node_id == self.node_id)
    }

    /// R27: adds to a listing of this cluster's bucket what it has lost. Where the bucket is the authority, only what is missing.
    pub(crate) fn complete(&self, listed: &[Registration]) -> Vec<Registration> {
        let may_add =
            |known: &&Registration| rests_on_disks(&self.manifest) || listed.iter().all(|r| r.node_id != known.node_id);
        let mut all = listed.to_vec();
        add_lacking(&mut all, self.registrations.iter().filter(may_add).cloned());
        all
    }

    /// The wrapped data key that the file has beside these fields.
    pub(crate) fn read_data_key(data_dir: &Path) -> Option<KeyObject> {
        #[derive(Deserialize)]
        struct Key {
            data_key: KeyObject,
        }
        Some(serde_json::from_slice::<Key>(&std::fs::read(data_dir.join(FILE_NAME)).ok()?).ok()?.data_key)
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

/// The file's contents.
#[derive(PartialEq, Serialize)]
struct Stored {
    #[serde(flatten)]
    cache: ClusterCache,
    /// So that a cluster can go on encrypting if the bucket loses it.
    #[serde(skip_serializing_if = "Option::is_none")]
    data_key: Option<KeyObject>,
}

impl Stored {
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
    saved: Mutex<Option<Stored>>,
}

impl CacheWriter {
    pub(crate) fn new(registry: Arc<Registry>, data_dir: PathBuf) -> Arc<Self> {
        Arc::new(Self { registry, data_dir, saved: Mutex::default() })
    }

    fn current(&self) -> Option<Stored> {
        let Registry { me, store, .. } = &*self.registry;
        let registrations = self.registry.registrations().to_vec();
        let cache = ClusterCache { node_id: me.node_id.clone(), manifest: store.newest()?, registrations };
        Some(Stored { cache, data_key: store.keyring.current_object() })
    }

    /// Rewrites the file if the manifest or a registration has changed.
    pub(crate) async fn save(self: &Arc<Self>) -> io::Result<()> {
        if self.saved.try_lock().is_some_and(|saved| *saved == self.current()) {
            return Ok(());
        }
        let writer = self.clone();
        let write = move || {
            let (mut saved, current) = (writer.saved.lock(), writer.current());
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
