//! Starts a node from its disk alone if it cannot use the bucket, and registers it once it can (R11).

use super::checks::{self, Occasion};
use super::identity::{self, Binding};
use super::open::{self, Opened};
use super::own_disk::{Evidence, holds_delegation};
use super::register::register_with;
use super::settings::NodeSettings;
use super::supervise::wait_for_storage;
use crate::cluster::Registry;
use crate::cluster::cache::ClusterCache;
use crate::cluster::guard::{Guard, Mismatch};
use crate::cluster::manifest_store::ManifestStore;
use crate::config::NodeConfig;
use crate::driver::Driver;
use crate::error::{Ended, StartError, Unavailable};
use crate::host::blocking;
use crate::host::random::random_128;
use crate::write::LogThread;
use netsy_api::ids::Session;
use netsy_localdb as localdb;
use netsy_objects::Buckets;
use netsy_objects::encryption::Keyring;
use netsy_objects::manifest::Registration;
use netsy_objects::object_log::ObjectLog;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The work that a start without the bucket has left undone.
pub(super) struct PendingRegistration {
    /// Unlike the node's own, these are not behind the gate.
    buckets: Buckets,
    identity: localdb::Identity,
    settings: NodeSettings,
}

/// The cache of this node, if its database is in the data directory too.
pub(super) async fn own_cache(config: &NodeConfig) -> Result<Option<ClusterCache>, StartError> {
    let cache = ClusterCache::beside_database(&config.data_dir).await?;
    Ok(cache.filter(|cache| cache.node_id == config.node_id && cache.manifest.cluster_id == config.cluster_id))
}

/// Returns `None` unless the data directory holds this node's database and its cache, and the `evidence` has nothing against
/// them. If the `cause` is no outage, the database must also be able to vote: otherwise an exit is more useful.
pub(super) async fn open_unregistered(
    settings: &NodeSettings,
    buckets: Buckets,
    cause: &StartError,
    evidence: &Evidence,
) -> Result<Option<Opened>, StartError> {
    let config = &settings.config;
    let Some(cache) = own_cache(config).await? else { return Ok(None) };
    let (db, readers, identity) = open::open(config).await?;
    let binding = Binding::of(&db)?;
    let may_wait = match evidence.mismatch {
        None => cause.storage_is_out() || settings.keep_vote_on_stop,
        // It may have been down while the voters delegated again, and they may need its vote to refill the bucket (R19).
        Some(Mismatch::Emptied | Mismatch::RolledBack) => {
            cache.manifest.voters.iter().any(|voter| voter.incarnation == identity.incarnation)
        }
        Some(Mismatch::Unrelated(_) | Mismatch::Replaced) => false,
    };
    if cache.own().is_none_or(|own| own.incarnation != identity.incarnation)
        || evidence.contradicts(&cache, binding, &identity)
        || !(may_wait || holds_delegation(&db)?)
    {
        return Ok(None);
    }

    let (guard, keyring) = (Arc::new(Guard::default()), Keyring::new(settings.keys.clone(), buckets.control.clone()));
    let manifest = ManifestStore::for_process(
        guard.attach(buckets.control.clone()),
        Session(random_128()?),
        settings.feature_level_max,
    )
    .with_keyring(keyring.clone())
    .guarded(guard.clone(), None);
    let data_dir = config.data_dir.clone();
    blocking(move || ClusterCache::read_data_key(&data_dir)).await?.into_iter().for_each(|key| keyring.recall(key));
    manifest.observe(&cache.manifest);
    if let Some(uid) = binding.uid {
        manifest.bind(uid);
    }
    let local = open::load_local(settings, db, readers, identity.clone()).await?;
    tracing::warn!(
        event = "start_without_bucket",
        error = %cause,
        "starting from the local database; this node registers once it can use object storage"
    );
    Ok(Some(Opened {
        local,
        settings: settings.clone(),
        bucket: keyring.attach(guard.attach(buckets.data.clone())),
        unguarded: buckets.clone(),
        manifest,
        current: Some(cache.manifest),
        registrations: cache.registrations,
        pending_registration: Some(PendingRegistration { buckets, identity, settings: settings.clone() }),
    }))
}

impl PendingRegistration {
    /// Waits for the bucket and makes the checks of an ordinary start. Ends the node if they fail.
    pub(super) async fn complete(self, registry: Arc<Registry>, log_thread: Arc<LogThread>, driver: Arc<Driver>) {
        // The node is serving, so it outlasts a store that refuses requests, as a registered node does.
        let is_transient = |error: &StartError| match error {
            StartError::Database(error) => error.is_transient(),
            error => error.is_failed_request(),
        };
        match wait_for_storage(|| self.register(&registry, &log_thread), is_transient).await {
            Ok(own) => {
                registry.observe_start(own);
                registry.store.guard.admit();
                driver.registered();
                tracing::info!(
                    event = "registered_late",
                    "object storage is responding again; this node has registered"
                );
            }
            Err(StartError::Behind) => {
                open::report_backup();
                let why = "its boot counter is behind its registration".to_owned();
                driver.end(Unavailable::LeaderChanged, Ended::Rebuild(why));
            }
            Err(error) => driver.halt(error.to_string()),
        }
    }

    async fn register(&self, registry: &Registry, log_thread: &LogThread) -> Result<Registration, StartError> {
        let (config, level) = (&self.settings.config, self.settings.feature_level_max);
        // R19: at a new location, nothing is refilled, and the checks below refuse a bucket that lacks anything.
        let location = registry.store.describe();
        let has_stayed =
            registry.registrations().iter().any(|r| r.node_id == config.node_id && r.has_probed(&location));
        let known = registry.store.known().filter(|_| has_stayed);
        let mut store = ManifestStore::for_process(self.buckets.control.clone(), registry.me.session, level)
            .guarded(registry.store.guard.clone(), known);
        let current = checks::bucket(config, &mut store, &*self.buckets.data, true).await?;

        let stopped = |_| StartError::Local("the node stopped before it registered".to_owned());
        let binding = log_thread.with(|db| Binding::of(db)).await.map_err(stopped)??;
        // It has followed its cluster from the cache, so it cannot change to another.
        let binding = Binding { is_unused: false, ..binding };
        let log = ObjectLog::new(self.buckets.data.clone(), &config.cluster_id);
        let late = Occasion::Late { keyring: &registry.store.keyring, current: current.as_ref() };
        let uid = checks::database(&self.settings, &store, &log, binding, self.identity.incarnation, late).await?;
        registry.store.bind(uid);
        if binding.uid != Some(uid) {
            log_thread
                .with(move |db| db.set_note(identity::NOTE, uid.to_string().as_bytes()))
                .await
                .map_err(stopped)??;
        }
        // An earlier attempt may have raised the counter, and its write may have taken effect.
        let identity = localdb::Identity { boot_counter: registry.boot(), ..self.identity.clone() };
        let count_start = || async {
            let boot = log_thread.with(localdb::Writer::count_start).await.map_err(stopped)??;
            registry.boot.store(boot, Ordering::Release);
            Ok(boot)
        };
        let registered = register_with(&store, &self.settings, &identity, binding.has_entries, count_start).await;
        if matches!(registered, Err(StartError::Behind)) {
            let uploaded = log_thread.with(|db| db.progress().uploaded.seq).await.map_err(stopped)?;
            checks::bucket_is_not_stale(config, &log, uploaded).await?;
        }
        registered
    }
}
