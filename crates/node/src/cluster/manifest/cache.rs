//! A copy of the manifest and the registrations in the data directory, from which a node starts during a bucket outage.

use crate::cluster::Registry;
use crate::error::StartError;
use crate::host::blocking;
use netsy_api::ids::NodeId;
use netsy_bucket::control::manifest::{ClusterManifest, JsonObject, Registration};
use netsy_bucket::encryption::KeyObject;
use netsy_localdb::LocalDb;
use netsy_mutants::{Mutant, is_mutant};
use netsy_objects::Bucket;
use netsy_runtime::hold;
use netsy_runtime::last_error::LastError;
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
    /// The newest manifest that the node read.
    pub manifest: ClusterManifest,
    /// All registrations, including the node's own.
    pub registrations: Vec<Registration>,
}

impl ClusterCache {
    /// Returns `None` if the file is missing or invalid.
    pub fn read(data_dir: &Path) -> Option<Self> {
        CacheFile::read(data_dir).map(|file| file.cache)
    }

    /// The wrapped data key in the file, if the cluster encrypts.
    pub fn read_data_key(data_dir: &Path) -> Option<KeyObject> {
        CacheFile::read(data_dir)?.data_key
    }

    /// The registration of the node that wrote the file.
    pub fn own(&self) -> Option<&Registration> {
        self.registrations.iter().find(|registration| registration.node_id == self.node_id)
    }

    /// Whether the node that wrote the cache last registered in `bucket`: under the same URL, and at the same endpoint.
    pub fn is_from(&self, bucket: &dyn Bucket) -> bool {
        let Some(registration) = self.own() else { return false };
        let has_same_url = registration.has_probed(&bucket.describe());
        if !has_same_url {
            return false;
        }

        // An older release records no endpoint, and then any endpoint matches.
        registration.probed_endpoint().is_none_or(|recorded| is_same_endpoint(&recorded, &bucket.endpoint()))
    }

    /// Removes the file of an earlier database, which may have been another cluster's.
    pub(crate) fn remove(data_dir: &Path) -> io::Result<()> {
        match std::fs::remove_file(data_dir.join(FILE_NAME)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    /// Removes the cache file and fails if `data_dir` has no database. `kubeadm reset` empties the directory while the node
    /// is still leaving, and `kubeadm join` refuses a directory that is not empty.
    fn require_database(data_dir: &Path) -> io::Result<()> {
        if LocalDb::is_in(data_dir) {
            return Ok(());
        }
        Self::remove(data_dir)?;
        Err(io::Error::new(io::ErrorKind::NotFound, "the database has been removed from the data directory"))
    }
}

/// R28: only the store in which a node last registered is refilled. Two services can have buckets of the same name, so the
/// endpoint must match too.
fn is_same_endpoint(recorded: &str, configured: &str) -> bool {
    recorded == configured || is_mutant(Mutant::EndpointIgnored)
}

/// The file's contents.
#[derive(PartialEq, Serialize, Deserialize)]
pub(crate) struct CacheFile {
    #[serde(flatten)]
    pub(crate) cache: ClusterCache,
    /// The wrapped data key, so that the cluster can go on encrypting if the bucket loses that key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) data_key: Option<KeyObject>,
}

impl CacheFile {
    /// Returns `None` if the file is missing or invalid, or its cluster's feature level is too high.
    fn read(data_dir: &Path) -> Option<Self> {
        let json = std::fs::read(data_dir.join(FILE_NAME)).ok()?;
        let file: Self = serde_json::from_slice(&json).ok()?;

        let ClusterCache { manifest, registrations, .. } = &file.cache;
        let is_valid = manifest.check().is_ok() && registrations.iter().all(|cached| cached.check().is_ok());
        is_valid.then_some(file)
    }

    /// Reads the file without blocking. Also returns whether the directory has a database for it to describe.
    pub(crate) async fn load(data_dir: &Path) -> Result<(Option<Self>, bool), StartError> {
        let data_dir = data_dir.to_owned();
        blocking(move || (Self::read(&data_dir), LocalDb::is_in(&data_dir))).await
    }

    /// Replaces the file atomically. Leaves no file in a directory without a database.
    fn write(&self, data_dir: &Path) -> io::Result<()> {
        ClusterCache::require_database(data_dir)?;

        let temporary = data_dir.join(format!("{FILE_NAME}.new"));
        let mut file = std::fs::File::create(&temporary)?;
        file.write_all(&serde_json::to_vec_pretty(self)?)?;
        file.sync_all()?;
        std::fs::rename(temporary, data_dir.join(FILE_NAME))?;

        // The directory may have been emptied during the write.
        ClusterCache::require_database(data_dir)
    }
}

/// Keeps the file current.
pub(crate) struct CacheWriter {
    registry: Arc<Registry>,
    data_dir: PathBuf,
    /// What the file holds. Locked while it is written.
    saved: Mutex<Option<CacheFile>>,
    /// Of the periodic save.
    pub(crate) error: LastError,
}

impl CacheWriter {
    pub(crate) fn new(registry: Arc<Registry>, data_dir: PathBuf) -> Arc<Self> {
        Arc::new(Self { registry, data_dir, saved: Mutex::default(), error: LastError::new() })
    }

    /// What the file should hold now. `None` until this node knows a manifest.
    pub(crate) fn current(&self) -> Option<CacheFile> {
        let Registry { me, store, .. } = &*self.registry;
        let registrations = self.registry.known_registrations().to_vec();
        let cache = ClusterCache { node_id: me.node_id.clone(), manifest: store.newest()?, registrations };
        Some(CacheFile { cache, data_key: store.keyring.current_object() })
    }

    /// Rewrites the file if the manifest or a registration has changed.
    pub(crate) async fn save(self: &Arc<Self>) -> io::Result<()> {
        // A write in progress holds the lock. Only a blocking thread may wait for it.
        let is_unchanged = self.saved.try_lock().is_some_and(|saved| *saved == self.current());
        if is_unchanged {
            return Ok(());
        }

        let writer = self.clone();
        blocking(move || writer.write_current()).await.map_err(io::Error::other)?
    }

    /// Makes the next periodic save write the file, if that was deleted or damaged.
    pub(crate) async fn forget_if_lost(self: &Arc<Self>) {
        let writer = self.clone();
        let forget = move || {
            let mut saved = writer.saved.lock();
            if CacheFile::read(&writer.data_dir).is_none() {
                *saved = None;
            }
        };
        let _ = blocking(forget).await;
    }

    /// Writes the file, unless this node knows no manifest yet. Blocks.
    fn write_current(&self) -> io::Result<()> {
        // The contents are read under the lock, so that older contents never overwrite newer contents.
        let mut saved = self.saved.lock();
        let current = self.current();
        if let Some(file) = &current {
            file.write(&self.data_dir)?;
        }
        *saved = current;
        Ok(())
    }

    /// Saves the file periodically. Warns only of the first of consecutive failures.
    pub(crate) async fn save_changes(self: Arc<Self>) {
        loop {
            let saved = self.save().await;
            if !self.error.is_set()
                && let Err(error) = &saved
            {
                tracing::warn!(
                    event = "cluster_cache_not_saved",
                    %error,
                    "could not write cluster-cache.json; this node may be unable to start during a bucket outage"
                );
            }
            self.error.record(&saved);
            hold::round("cluster-cache", tokio::time::sleep(SAVE_INTERVAL)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_nodes::{alone, eventually};

    #[tokio::test]
    async fn a_failed_save_is_reported_until_one_succeeds() {
        let directory = tempfile::tempdir().expect("a directory");
        let node = alone(directory.path(), |_| ()).await;
        let cache = &node.components.cache;
        let obstacle = cache.data_dir.join(format!("{FILE_NAME}.new"));
        {
            // The lock keeps a write from using that name meanwhile.
            let mut saved = cache.saved.lock();
            std::fs::create_dir(&obstacle).expect("a directory");
            *saved = None;
        }
        eventually("the error", || cache.error.is_set()).await;

        std::fs::remove_dir(&obstacle).expect("removed");
        eventually("a save", || !cache.error.is_set()).await;
        node.finish().await;
    }
}
