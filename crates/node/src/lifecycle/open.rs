//! Checks the bucket, then opens, registers and loads the local database (R11).

use super::checks::{self, Occasion};
use super::identity::{self, Binding};
use super::newcomer::Newcomer;
use super::own_disk::{BucketWait, Evidence};
use super::settings::NodeSettings;
use super::unregistered::{PendingRegistration, open_unregistered, own_cache};
use super::{rebuild, register, rules};
use crate::apply::load;
use crate::cluster::cache::ClusterCache;
use crate::cluster::guard::{Guard, Known, rests_on_disks};
use crate::cluster::lost_registrations::add_lacking;
use crate::cluster::manifest_store::ManifestStore;
use crate::config::NodeConfig;
use crate::error::StartError;
use crate::host::blocking;
use crate::host::random::random_128;
use crate::log::progress::known_point;
use crate::log::term_starts::TermStarts;
use crate::telemetry::metrics::QUARANTINED;
use futures::TryFutureExt;
use futures::future::BoxFuture;
use netsy_api::ids::{Incarnation, Session};
use netsy_localdb as localdb;
use netsy_mvcc::Store;
use netsy_objects::Buckets;
use netsy_objects::bucket::Bucket;
use netsy_objects::encryption::Keyring;
use netsy_objects::manifest::{ClusterManifest, Registration};
use netsy_objects::object_log::{LogPoint, ObjectLog};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// What a node starts from: a local database and, except during an outage, a checked bucket in which it is registered.
pub struct Opened {
    pub(crate) settings: NodeSettings,
    pub(super) bucket: Arc<dyn Bucket>,
    /// Unlike `bucket` and `manifest`, these are not behind the gate.
    pub(super) unguarded: Buckets,
    pub(super) manifest: ManifestStore,
    pub(super) current: Option<ClusterManifest>,
    pub(super) registrations: Vec<Registration>,
    pub(super) local: Local,
    pub(super) pending_registration: Option<PendingRegistration>,
}

/// The local database and the state that was loaded from it.
pub(super) struct Local {
    pub(super) db: localdb::Writer,
    pub(super) readers: localdb::Readers,
    pub(super) identity: localdb::Identity,
    pub(super) commit_mark: localdb::CommitMark,
    pub(super) point: LogPoint,
    pub(super) term_starts: TermStarts,
    pub(super) store: Store,
}

#[doc(hidden)]
impl Opened {
    /// Makes one attempt to open. If the bucket is unreachable and the node has run before, opens the local database alone,
    /// and the node registers in the background. Where the voters elect, it also does so if the bucket is slow, refuses
    /// requests or has lost objects. If the error is [`StartError::storage_is_out`], it is safe to retry.
    pub fn with_settings(settings: &NodeSettings, buckets: Buckets) -> BoxFuture<'_, Result<Self, StartError>> {
        Box::pin(async move {
            if !settings.has_asked_members {
                let NodeConfig { data_dir, advertise_peer: peer_urls, .. } = &settings.config;
                let newcomer =
                    Newcomer { data_dir, peer_urls, listed: vec![], tls: settings.tls(), is_listening: true };
                newcomer.ask_members(&buckets).await?;
            }
            let can_do_without =
                |cache: &ClusterCache| cache.can_do_without(&buckets.control.describe(), settings.keep_vote_on_stop);
            let cache = own_cache(&settings.config).await?.filter(can_do_without);
            let (disk_first, known) =
                (cache.is_some(), cache.as_ref().and_then(|cache| Known::of(&cache.manifest, None)));
            let (opened, evidence) = if disk_first {
                let wait = BucketWait(Some((settings.bucket_wait, buckets.metrics.clone())));
                let opening = Self::open_within(settings, buckets.clone(), wait, known);
                tokio::join!(opening, Evidence::read(settings, &buckets, known))
            } else {
                (Self::open_registered(settings, buckets.clone()).await, Evidence::default())
            };
            let cause = match opened {
                Err(error) if error.storage_is_out() || disk_first && error.is_failed_request() => error,
                opened => return opened.map(|opened| opened.with_cached_voters(cache)),
            };
            match open_unregistered(settings, buckets.clone(), &cause, &evidence).await {
                Ok(Some(opened)) => Ok(opened),
                // Only the bucket can tell what becomes of this database, however long that takes.
                Ok(None) | Err(StartError::Database(localdb::Error::Damaged { .. })) => match disk_first {
                    true => Ok(Self::open_registered(settings, buckets).await?.with_cached_voters(cache)),
                    false => Err(cause),
                },
                Err(error) => Err(error),
            }
        })
    }

    /// Adds the voters' registrations that the bucket has lost. The node is about to overwrite the `cache` with its list.
    fn with_cached_voters(mut self, cache: Option<ClusterCache>) -> Self {
        let voters = self.current.as_ref().map_or(&[][..], |current| &current.voters);
        let cached = cache.into_iter().flat_map(|cache| cache.registrations);
        if add_lacking(&mut self.registrations, cached.filter(|known| rules::outlives_restart(known, voters))) {
            self.manifest.guard.suspected.notify_one();
        }
        self
    }

    /// False if the node starts from its disk alone, during an outage.
    pub fn is_registered(&self) -> bool {
        self.pending_registration.is_none()
    }

    pub(crate) fn open_registered(
        settings: &NodeSettings,
        buckets: Buckets,
    ) -> BoxFuture<'_, Result<Self, StartError>> {
        Box::pin(Self::open_within(settings, buckets, BucketWait::UNLIMITED, None))
    }

    async fn open_within(
        settings: &NodeSettings,
        buckets: Buckets,
        mut wait: BucketWait,
        known: Option<Known>,
    ) -> Result<Self, StartError> {
        let config = &settings.config;
        let keyring = Keyring::new(settings.keys.clone(), buckets.control.clone());
        let guard = Arc::new(Guard::default());
        guard.admit();
        let (bucket, control) =
            (keyring.attach(guard.attach(buckets.data.clone())), guard.attach(buckets.control.clone()));
        let mut manifest = ManifestStore::for_process(control, Session(random_128()?), settings.feature_level_max)
            .with_keyring(keyring)
            .guarded(guard, known);
        let current = wait.limit(checks::bucket(config, &mut manifest, &*bucket, false)).await?;

        let log = ObjectLog::new(bucket.clone(), &config.cluster_id);
        let (local, registrations) = match open_local(settings, &manifest, &log, &mut wait).await {
            Err(StartError::Database(localdb::Error::Damaged { detail, .. })) => {
                checks::damaged_database(settings, &manifest).await?;
                rebuild::quarantine(config, &manifest, &log, &detail).await?;
                open_local(settings, &manifest, &log, &mut wait).await?
            }
            opened => opened?,
        };
        let settings = settings.clone();
        Ok(Self {
            settings,
            bucket,
            unguarded: buckets,
            manifest,
            current,
            registrations,
            local,
            pending_registration: None,
        })
    }
}

/// Opens and registers the database, then loads it. Also returns all registrations, which are read before the slow
/// load. The bucket may have lost the node's own by then, and nobody else could write that one again (R19).
async fn open_local(
    settings: &NodeSettings,
    manifest: &ManifestStore,
    log: &ObjectLog,
    wait: &mut BucketWait,
) -> Result<(Local, Vec<Registration>), StartError> {
    let (db, readers, identity, own) = open_current(settings, manifest, log, wait).await?;
    let mut registrations = wait.limit(manifest.registrations().err_into()).await?;
    if manifest.newest().as_ref().is_some_and(rests_on_disks) && add_lacking(&mut registrations, [own]) {
        manifest.guard.suspected.notify_one();
    }
    Ok((load_local(settings, db, readers, identity).await?, registrations))
}

pub(super) async fn load_local(
    settings: &NodeSettings,
    mut db: localdb::Writer,
    readers: localdb::Readers,
    identity: localdb::Identity,
) -> Result<Local, StartError> {
    let (config, quotas) = (&settings.config, &settings.prefix_quotas);
    let point = known_point(&db, &readers)?.unwrap_or(LogPoint::START);
    let term_starts = TermStarts::read(&db, &readers)?;
    let commit_mark = localdb::CommitMark::recover(&config.data_dir, identity.incarnation, &mut db)?;
    let migrated = db.is_migration_unconfirmed();
    let (db, store) = load::load(db, readers.clone(), config, quotas).await.map_err(|error| match error {
        // A migration gives valid checksums to rows that were already damaged.
        StartError::Local(detail) if migrated => {
            localdb::Error::Damaged { path: config.data_dir.clone(), detail }.into()
        }
        other => other,
    })?;
    Ok(Local { db, readers, identity, commit_mark, point, term_starts, store })
}

/// Opens the database and registers the node. A restored backup is quarantined, because it has lost its promises. The
/// node then starts from the bucket as a new incarnation (R11).
pub(super) async fn open_current(
    settings: &NodeSettings,
    manifest: &ManifestStore,
    log: &ObjectLog,
    wait: &mut BucketWait,
) -> Result<(localdb::Writer, localdb::Readers, localdb::Identity, Registration), StartError> {
    let config = &settings.config;
    let mut retried = false;
    loop {
        let (mut db, readers, mut identity) = open(config).await?;
        if identity.created {
            ClusterCache::remove(&config.data_dir)?;
        }
        let binding = Binding::of(&db)?;
        let occasion = if retried { Occasion::Retry } else { Occasion::Start };
        let uid =
            wait.limit(checks::database(settings, manifest, log, binding, identity.incarnation, occasion)).await?;
        if binding.uid != Some(uid) {
            db.set_note(identity::NOTE, uid.to_string().as_bytes())?;
        }
        match wait.limit(register::register(manifest, settings, &identity, &mut db)).await {
            Ok(own) => {
                identity.boot_counter = own.boot;
                return Ok((db, readers, identity, own));
            }
            Err(StartError::Behind) if !retried => {
                (retried, *wait) = (true, BucketWait::UNLIMITED);
                checks::bucket_is_not_stale(config, log, db.progress().uploaded.seq).await?;
                drop(db);
                if !binding.has_entries {
                    // Left by a start that exited before it registered, which may happen repeatedly. It holds nothing
                    // worth keeping.
                    tracing::debug!("recreating an empty local database");
                    let data_dir = config.data_dir.clone();
                    let remove = move || {
                        readers.close();
                        localdb::LocalDb::remove(&data_dir)
                    };
                    blocking(remove).await??;
                    continue;
                }
                report_backup();
                blocking(move || readers.close()).await?;
                quarantine_database(config, identity.incarnation).await?;
            }
            Err(e) => return Err(e),
        }
    }
}

pub(super) fn report_backup() {
    tracing::warn!(event = "database_is_backup", "the local database is a restored backup");
    QUARANTINED.backups.fetch_add(1, Ordering::Relaxed);
}

/// Quarantines a database that must not be used again. It must have no readers or writers. The next start creates a new
/// one, as a new incarnation (R11).
pub(crate) async fn quarantine_database(config: &NodeConfig, incarnation: Incarnation) -> Result<(), StartError> {
    let data_dir = config.data_dir.clone();
    let mut aside = data_dir.join(format!("set-aside-{incarnation}"));
    // A backup has the same incarnation as its original, which may already be quarantined and must not be overwritten.
    let mut number = 1;
    while localdb::LocalDb::is_in(&aside) {
        number += 1;
        aside = data_dir.join(format!("set-aside-{incarnation}-{number}"));
    }
    tracing::warn!(
        event = "database_set_aside",
        folder = %aside.display(),
        "quarantined the local database; restoring from the bucket"
    );
    blocking(move || localdb::LocalDb::quarantine(&data_dir, &aside)).await?.map_err(Into::into)
}

pub(super) async fn open(
    config: &NodeConfig,
) -> Result<(localdb::Writer, localdb::Readers, localdb::Identity), StartError> {
    let (data_dir, cluster_id, vfs): (PathBuf, _, _) =
        (config.data_dir.clone(), config.cluster_id.clone(), config.sqlite_vfs.clone());
    blocking(move || {
        let mut options = localdb::OpenOptions::new(cluster_id);
        options.vfs = vfs;
        localdb::LocalDb::open(&data_dir, &options)
    })
    .await?
    .map_err(Into::into)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_nodes::buckets;
    use netsy_objects::keys;

    /// The bucket loses the registration as soon as it has it, before or after the start's listing.
    #[tokio::test]
    async fn a_start_remembers_a_registration_that_the_bucket_loses_at_once() {
        let directory = tempfile::tempdir().expect("a directory");
        let plain = buckets(directory.path()).await;
        let mut settings = NodeSettings::new(crate::config::tests::config(&directory.path().join("node")));
        (settings.default_elections, settings.config.copies_min) = (crate::Elections::Voters, 1);
        let opened = Opened::with_settings(&settings, plain.clone()).await.expect("opens");
        let node = crate::Node::start_on(opened, None).expect("starts");
        let is_cached = || ClusterCache::read(&settings.config.data_dir).is_some_and(|c| c.manifest.voters_elect());
        crate::test_nodes::eventually("the cache", is_cached).await;
        node.finish().await;
        node.release();
        drop(node);

        let mut slow = netsy_objects::StorageConfig::file(directory.path().join("store"));
        slow.extra_latency = std::time::Duration::from_millis(30);
        let slow = netsy_objects::open(&slow).await.expect("a bucket");
        let (store, me) = (ManifestStore::new(plain.control.clone()), &settings.config.node_id);
        let lose = async {
            while store.registration(me).await.expect("read").is_some_and(|(own, _)| own.boot == 1) {
                tokio::time::sleep(std::time::Duration::from_millis(1)).await;
            }
            plain.control.delete(&keys::node(me)).await.expect("deleted");
        };
        let (opened, ()) = tokio::join!(async { Opened::open_registered(&settings, slow).await.expect("opens") }, lose);
        assert_eq!(opened.registrations.iter().map(|own| own.boot).collect::<Vec<_>>(), [2]);
    }

    #[tokio::test]
    async fn a_database_from_a_start_that_never_registered_is_replaced() {
        let directory = tempfile::tempdir().expect("a directory");
        let buckets = buckets(directory.path()).await;
        let (manifest, log) = (ManifestStore::new(buckets.control), ObjectLog::new(buckets.data, "c"));
        let mut settings = NodeSettings::new(crate::config::tests::config(&directory.path().join("node")));
        drop(open_current(&settings, &manifest, &log, &mut BucketWait(None)).await.expect("the first start"));
        // The disk is lost, and the next process is killed right after it creates a database.
        settings.config.data_dir = directory.path().join("new");
        let (db, readers, killed) = open(&settings.config).await.expect("a database");
        drop((db, readers));
        let (db, _readers, identity, _) =
            open_current(&settings, &manifest, &log, &mut BucketWait(None)).await.expect("it registers");
        assert_ne!(identity.incarnation, killed.incarnation, "that one may be a copy of one that was started");
        drop(db);
        let files = std::fs::read_dir(&settings.config.data_dir).expect("the data folder");
        let names: Vec<_> = files.map(|file| file.expect("a file").file_name()).collect();
        assert!(names.iter().all(|name| !name.to_string_lossy().starts_with("set-aside")), "{names:?}");
    }
}
