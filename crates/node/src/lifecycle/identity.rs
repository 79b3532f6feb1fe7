//! Binds a database to its cluster's identity, and refuses a bucket that holds another cluster (R13).

use crate::cluster::cache::ClusterCache;
use crate::cluster::manifest_store::{ManifestStore, Swapped};
use crate::config::NodeConfig;
use crate::error::StartError;
use crate::host::blocking;
use crate::host::random::random_128;
use netsy_api::ids::{ChunkSeq, ClusterUid, Incarnation};
use netsy_localdb as localdb;
use std::path::Path;

pub(super) const NOTE: &str = "cluster_uid";

/// What a database records about its cluster.
#[derive(Clone, Copy, Debug)]
pub(super) struct Binding {
    /// `None` in a database that is new, or that an older release wrote.
    pub(super) uid: Option<ClusterUid>,
    /// It has never seen a log, so it belongs to no cluster yet.
    pub(super) is_unused: bool,
    pub(super) has_entries: bool,
    /// The last chunk that it knows to have been uploaded.
    pub(super) uploaded: ChunkSeq,
}

impl Binding {
    pub(super) fn of(db: &localdb::Writer) -> Result<Self, StartError> {
        let parse = |note: Vec<u8>| String::from_utf8_lossy(&note).parse();
        let uid = db.note(NOTE)?.map(parse).transpose();
        let uid = uid.map_err(|error| StartError::Local(format!("the note {NOTE} in the local database: {error}")))?;
        let has_entries = db.end() != localdb::LogEnd::EMPTY;
        let uploaded = db.progress().uploaded.seq;
        Ok(Self { uid, is_unused: !has_entries && uploaded.0 == 0, has_entries, uploaded })
    }

    /// Fails unless the database may run on this bucket. Returns the bucket's identity, if it has one. Writes nothing.
    pub(super) async fn check(
        &self,
        config: &NodeConfig,
        store: &ManifestStore,
        incarnation: Incarnation,
    ) -> Result<Option<ClusterUid>, StartError> {
        let found = store.read_identity().await?;
        match (self.uid, found) {
            _ if super::rules::fits_any_cluster(self.is_unused) => {}
            (Some(own), Some(found)) if own == found => {}
            (Some(own), Some(found)) => return Err(foreign(config, store, own, found)),
            // Without both identities, only the bucket's record of this very database shows that they belong together.
            _ if self.has_entries => check_known(store, config, incarnation).await?,
            _ => {}
        }
        Ok(found)
    }

    /// The identity to run with: the one that [`check`](Self::check) `found`, or else the first that any node proposes.
    pub(super) async fn settle(
        &self,
        store: &ManifestStore,
        mut found: Option<ClusterUid>,
    ) -> Result<ClusterUid, StartError> {
        loop {
            if let Some(uid) = found {
                store.bind(uid);
                return Ok(uid);
            }
            // A bucket that knows this database has merely lost the identity.
            let uid = self.uid.filter(|_| self.has_entries).unwrap_or(ClusterUid(random_128()?));
            found = match store.propose_identity(uid).await? {
                Swapped::Won(_) => Some(uid),
                Swapped::Lost => store.read_identity().await?,
            };
        }
    }
}

/// The check for a database that cannot be opened. The cache beside it names its cluster.
pub(super) async fn check_damaged(config: &NodeConfig, store: &ManifestStore) -> Result<(), StartError> {
    let data_dir = config.data_dir.clone();
    let own = blocking(move || ClusterCache::read(&data_dir)?.manifest.cluster_uid()).await?;
    match own.zip(store.read_identity().await?) {
        Some((own, found)) if own != found => Err(foreign(config, store, own, found)),
        _ => Ok(()),
    }
}

fn foreign(config: &NodeConfig, store: &ManifestStore, own: ClusterUid, found: ClusterUid) -> StartError {
    StartError::Config(format!(
        "the local database in {} belongs to the cluster with identity {own}, but {} holds another cluster named {:?}, with \
         identity {found}: set NETSY_STORAGE_URL, or storage.bucket_name and storage.key_prefix, to this database's bucket; \
         to join the cluster that is there now, move the data directory away",
        config.data_dir.display(),
        store.describe(),
        config.cluster_id
    ))
}

/// A database has entries only once it was registered. If the bucket does not know it, the entries of another cluster there
/// may have the same indexes and terms, and each would take the other's for its own (R7).
pub(super) async fn check_known(
    store: &ManifestStore,
    config: &NodeConfig,
    incarnation: Incarnation,
) -> Result<(), StartError> {
    // The node may have had another name.
    if store.registrations().await?.iter().any(|r| r.incarnation == incarnation) {
        return Ok(());
    }
    // Only its registration is gone, or its former name is another node's by now. The cluster may be waiting for it.
    let manifest = store.read().await?;
    if manifest.is_some_and(|m| m.voters.iter().chain(&m.kept).any(|v| v.incarnation == incarnation)) {
        return Ok(());
    }
    Err(StartError::Config(format!(
        "the local database in {} has data, but is not registered in the bucket {}, which was emptied, holds another cluster \
         named {:?}, or has removed or replaced this node: correct NETSY_STORAGE_URL, or storage.bucket_name and \
         storage.key_prefix; if the bucket was emptied, follow \"When the bucket is gone\" in docs/troubleshooting.md; to join \
         the cluster that is there now, move the data directory away",
        config.data_dir.display(),
        store.describe(),
        config.cluster_id
    )))
}

/// Whether the data directory holds a database that has been part of a cluster. One that a refused or waiting start left
/// behind does not count. Blocks.
#[doc(hidden)]
pub fn has_joined(data_dir: &Path, cluster_id: &str) -> bool {
    // Opening a database takes long if it is large, so the cache is checked first.
    let is_unused = || {
        let (db, readers, _) = localdb::LocalDb::open(data_dir, &localdb::OpenOptions::new(cluster_id)).ok()?;
        let binding = Binding::of(&db);
        drop(db);
        readers.close();
        Some(binding.ok()?.is_unused)
    };
    localdb::LocalDb::is_in(data_dir) && (ClusterCache::read(data_dir).is_some() || is_unused() != Some(true))
}
