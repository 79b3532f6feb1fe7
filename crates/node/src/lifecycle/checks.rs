//! The checks that a process must pass before it registers, in order (R11, R13).
//!
//! [`bucket`] comes before the database is opened, and [`database`] or [`damaged_database`] after. If the registration then
//! finds the database behind, [`bucket_is_not_stale`] decides which of the two is the old one. A node that started without
//! the bucket makes the same checks late, once the bucket responds.

use super::identity::{self, Binding};
use super::settings::NodeSettings;
use super::{feature_level, resume, takeover};
use crate::cluster::cache::ClusterCache;
use crate::cluster::encryption;
use crate::cluster::guard::position;
use crate::cluster::manifest_store::ManifestStore;
use crate::config::NodeConfig;
use crate::error::StartError;
use crate::host::blocking;
use netsy_api::ids::{ChunkSeq, ClusterUid, Incarnation};
use netsy_objects::bucket::Bucket;
use netsy_objects::encryption::Keyring;
use netsy_objects::manifest::{ClusterManifest, Registration};
use netsy_objects::object_log::ObjectLog;
use netsy_objects::{keys, probe};

/// When a database is checked.
pub(super) enum Occasion<'a> {
    /// An ordinary start.
    Start,
    /// The same start, with a new database in place of a restored backup.
    Retry,
    /// The node is running from its disk with this keyring, and [`bucket`] has returned `current`.
    Late { keyring: &'a Keyring, current: Option<&'a ClusterManifest> },
}

/// The checks that need no database. Returns the bucket's manifest.
pub(super) async fn bucket(
    config: &NodeConfig,
    store: &mut ManifestStore,
    data: &dyn Bucket,
    is_late: bool,
) -> Result<Option<ClusterManifest>, StartError> {
    // Read the manifest first: this is the quickest way to detect an unreachable bucket.
    let current = store.read().await?;
    check_usable(config, store, data).await?;
    if let Some(current) = &current {
        check_cluster_id(config, current)?;
    }
    if !is_late {
        feature_level::admit(store, config, current.as_ref()).await?;
        encryption::check_level(store, current.is_none())?;
        encryption::recall(store, &config.data_dir);
        encryption::admit(&store.keyring, current.as_ref()).await?;
    }
    Ok(current)
}

/// The checks of an open database against the bucket. Returns the cluster's identity, which the database must record.
pub(super) async fn database(
    settings: &NodeSettings,
    store: &ManifestStore,
    log: &ObjectLog,
    binding: Binding,
    incarnation: Incarnation,
    occasion: Occasion<'_>,
) -> Result<ClusterUid, StartError> {
    let is_retry = matches!(occasion, Occasion::Retry);
    let found = binding.check(&settings.config, store, incarnation).await?;
    if let Occasion::Late { keyring, current } = occasion {
        // After the identity, so that a keyring in use never loads another cluster's key.
        encryption::admit(keyring, current).await?;
    }
    if !is_retry {
        let data_dir = settings.config.data_dir.clone();
        if let Some(cache) = blocking(move || ClusterCache::read(&data_dir)).await?.filter(|_| !binding.is_unused) {
            check_move(&cache, store, log, binding).await?;
        }
        takeover::check(settings, store, &settings.config.node_id, found, binding.is_unused).await?;
    }
    if binding.is_unused && store.newest().is_none() {
        check_not_partial(store, log).await?;
    }
    let uid = binding.settle(store, found).await?;
    if binding.is_unused && !is_retry {
        resume::check_cas(settings, store, uid).await?;
    }
    Ok(uid)
}

/// The checks before a database that cannot be opened is quarantined.
pub(super) async fn damaged_database(settings: &NodeSettings, store: &ManifestStore) -> Result<(), StartError> {
    identity::check_damaged(&settings.config, store).await?;
    takeover::check(settings, store, &settings.config.node_id, store.read_identity().await?, false).await
}

/// R19: only the bucket at the database's own location is refilled. Any other must have all that the database knows of.
async fn check_move(
    cache: &ClusterCache,
    store: &ManifestStore,
    log: &ObjectLog,
    binding: Binding,
) -> Result<(), StartError> {
    let Some(before) = cache.own().and_then(Registration::probed).filter(|before| *before != store.describe()) else {
        return Ok(());
    };
    let has_manifest = store.newest().is_some_and(|found| position(&found) >= position(&cache.manifest));
    if has_manifest && has_chunk(log, binding.uploaded).await? {
        return Ok(());
    }
    Err(StartError::Config(format!(
        "{} is an old or incomplete copy of this cluster's bucket, {before}. Use that bucket; to move the cluster, stop all \
         its nodes, then copy the bucket again",
        store.describe()
    )))
}

/// Whether the object log extends to this chunk.
async fn has_chunk(log: &ObjectLog, seq: ChunkSeq) -> Result<bool, StartError> {
    Ok(seq.0 == 0 || log.anything_after(ChunkSeq(seq.0 - 1)).await?)
}

/// An old copy of the bucket has old registrations too, and must not make a current database look like a backup.
pub(super) async fn bucket_is_not_stale(
    config: &NodeConfig,
    log: &ObjectLog,
    uploaded: ChunkSeq,
) -> Result<(), StartError> {
    if has_chunk(log, uploaded).await? {
        return Ok(());
    }
    Err(StartError::Config(format!(
        "{} is an old or incomplete copy of this cluster's bucket: its log ends before chunk {uploaded}, which the local \
         database in {} knows was written. Use the current bucket; to go back to this copy, move the data directory away",
        log.bucket().describe(),
        config.data_dir.display()
    )))
}

/// Probes the bucket. One that this node has probed before gets the short probe.
async fn check_usable(config: &NodeConfig, store: &ManifestStore, data: &dyn Bucket) -> Result<(), StartError> {
    let data_dir = config.data_dir.clone();
    let cache = blocking(move || ClusterCache::read(&data_dir)).await?;
    match cache.as_ref().and_then(ClusterCache::own).is_some_and(|own| own.has_probed(&store.describe())) {
        true => probe::probe_conditions(data).await?,
        false => probe::probe(data).await?,
    }
    Ok(())
}

fn check_cluster_id(config: &NodeConfig, found: &ClusterManifest) -> Result<(), StartError> {
    if found.cluster_id != config.cluster_id {
        return Err(StartError::Config(format!(
            "the bucket holds cluster {:?}, but the config has {:?}: use another bucket or prefix, or correct cluster_id",
            found.cluster_id, config.cluster_id
        )));
    }
    Ok(())
}

/// A bucket without a manifest is unused or has lost only that object, unless the lock is missing too.
async fn check_not_partial(store: &ManifestStore, log: &ObjectLog) -> Result<(), StartError> {
    store.registrations().await?;
    let has_log = store.reach().is_some() || log.anything_after(ChunkSeq(0)).await?;
    // Read last, because a cluster that is being created has its lock before its log.
    if !has_log || store.read_lock().await?.is_some() {
        return Ok(());
    }
    Err(StartError::Config(format!(
        "{} holds parts of a cluster, but neither {} nor {}, so it is an incomplete copy: finish copying it; to continue with \
         what is there, run `netsy restore --allow-incomplete --from` this bucket into an empty prefix",
        store.describe(),
        keys::CLUSTER,
        keys::ELECTOR
    )))
}
