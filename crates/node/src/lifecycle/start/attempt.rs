//! One attempt to start: gathers the facts, and carries out the plan.

use super::ask_members::Newcomer;
use super::database::{ClusterBinding, Database};
use super::facts::{BucketView, Findings, Inquiry};
use super::owner::OwnerCheck;
use super::plan::{Disk, Owner, Plan};
use super::{Opened, damaged, empty_disks};
use crate::cluster::authority::Authority;
use crate::cluster::cache::{CacheFile, ClusterCache};
use crate::cluster::encryption;
use crate::cluster::guard::{BucketGuard, KnownBucket, Mismatch};
use crate::cluster::manifest_store::ManifestStore;
use crate::cluster::registrations::add_lacking;
use crate::error::StartError;
use crate::host::random::random_128;
use crate::lifecycle::background::feature_level;
use crate::lifecycle::settings::NodeSettings;
use crate::refusal::{Refusal, StartFailure};
use futures::future::abortable;
use netsy_api::ids::{ChunkSeq, LogIndex, Session};
use netsy_localdb as localdb;
use netsy_objects::encryption::{KeyObject, Keyring};
use netsy_objects::manifest::{ClusterManifest, Registration};
use netsy_objects::object_log::ObjectLog;
use netsy_objects::{Bucket, Buckets, StoreError, keys};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

pub(super) struct Attempt {
    /// In etcd mode, the start fills in who the node is.
    settings: NodeSettings,
    buckets: Buckets,
    may_run_unregistered: bool,
    /// `cluster-cache.json`, if the database that it describes is there too.
    cache: Option<ClusterCache>,
    /// The manifest in that file, which outlives a quarantine so that the node continues to encrypt.
    recalled: Option<ClusterManifest>,
    /// The wrapped data key in that file.
    data_key: Option<KeyObject>,
    /// `None` until the cluster's name is known, and while there is `damage`.
    database: Option<Database>,
    damage: Option<String>,
    /// A new database has replaced the first one. It keeps that one's place in the cluster.
    is_rebuilt: bool,
    /// The first one was a backup with this cluster's data, so the machine is no stranger to the cluster.
    had_data: bool,
    /// When a node that can do without the bucket gives up on it.
    deadline: Option<Instant>,
    log_end: LogIndex,
}

/// One process's access to the bucket.
struct Access {
    store: ManifestStore,
    data: Arc<dyn Bucket>,
}

impl Attempt {
    pub(super) async fn new(
        settings: &NodeSettings,
        buckets: Buckets,
        may_run_unregistered: bool,
    ) -> Result<Self, StartFailure> {
        let (file, has_database) = CacheFile::load(&settings.config.data_dir).await?;
        let (cache, data_key) = file.map(|file| (file.cache, file.data_key)).unzip();
        let recalled = cache.as_ref().map(|cache| cache.manifest.clone());
        let cache = if has_database { cache } else { None };
        if may_run_unregistered && !settings.has_asked_members {
            Newcomer { settings, is_listening: true }.ask_members(cache.as_ref(), &buckets).await?;
        }
        let mut attempt = Self {
            settings: settings.clone(),
            buckets,
            may_run_unregistered,
            recalled,
            cache,
            data_key: data_key.flatten(),
            database: None,
            damage: None,
            is_rebuilt: false,
            had_data: false,
            deadline: None,
            log_end: LogIndex(0),
        };
        if let (Some(flags), Some(cache)) = (&settings.member, &attempt.cache) {
            flags.assume_owner_of(cache, &mut attempt.settings.config);
        }
        if attempt.own_cache().is_some() {
            attempt.open_database().await?;
        }
        if attempt.disk() != Disk::Dependent && attempt.can_do_without_bucket() {
            attempt.deadline = Some(Instant::now() + settings.bucket_wait);
        }
        Ok(attempt)
    }

    pub(super) async fn run(mut self) -> Result<Opened, StartFailure> {
        'gather: loop {
            let is_voter = self.disk() == Disk::Voter;
            let known = self.own_cache().filter(|_| is_voter).and_then(|cache| KnownBucket::of(&cache.manifest, None));
            let mut access = self.access(known)?;
            access.store.guard.admit();
            let (view, mut findings) = self.gather(&access).await?;
            loop {
                let failure = match (findings.facts.plan(), &view) {
                    (Plan::Register, Some(view)) => match self.register(&mut access, view).await {
                        Ok(listed) => match self.load(access, view.manifest.clone(), listed).await? {
                            Some(opened) => return Ok(opened),
                            None => continue 'gather,
                        },
                        Err(failure) => failure,
                    },
                    (Plan::Challenge, Some(view)) => {
                        self.deadline = None;
                        let inquiry = self.inquiry(&access);
                        let Err(failure) = OwnerCheck::of(&inquiry, view).challenge().await else {
                            findings.facts.owner = Owner::Absent;
                            continue;
                        };
                        failure
                    }
                    (Plan::Rebuild, _) => {
                        self.rebuild(&access).await?;
                        continue 'gather;
                    }
                    (Plan::FromDisk, _) => match self.load_unregistered(&findings.into_obstacle()).await? {
                        Some(opened) => return Ok(opened),
                        None => continue 'gather,
                    },
                    // Only the bucket can tell what becomes of this database, however long that takes.
                    (Plan::Wait, _) if self.deadline.take().is_some() => continue 'gather,
                    _ => return Err(findings.into_obstacle()),
                };
                findings.record(failure, &access.store)?;
            }
        }
    }

    fn own_cache(&self) -> Option<&ClusterCache> {
        let config = &self.settings.config;
        let is_own =
            |cache: &&ClusterCache| cache.node_id == config.node_id && cache.manifest.cluster_id == config.cluster_id;
        self.cache.as_ref().filter(is_own)
    }

    /// Whether the voters elected without this very bucket. A failed request is then no sign of wrong settings. With
    /// `keep_vote_on_stop`, a cluster that was stopped can do without it too (R21).
    fn can_do_without_bucket(&self) -> bool {
        let Some(cache) = self.own_cache() else { return false };
        let authority = Authority::of(Some(&cache.manifest), false);
        (authority == Authority::Disks || authority == Authority::Stopped && self.settings.keep_vote_on_stop)
            && cache.is_from(&*self.buckets.control)
    }

    fn disk(&self) -> Disk {
        let (Some(Database { identity, binding, .. }), Some(cache)) = (&self.database, self.own_cache()) else {
            return if self.damage.is_some() { Disk::Damaged } else { Disk::Dependent };
        };
        if !self.may_run_unregistered || cache.own().is_none_or(|own| own.incarnation != identity.incarnation) {
            return Disk::Dependent;
        }
        // A voter may have been down while the others delegated again, and they may need its vote.
        let votes = cache.manifest.voters.iter().any(|voter| voter.incarnation == identity.incarnation);
        let may_vote = votes || binding.holds_delegation || self.settings.keep_vote_on_stop;
        if may_vote && self.can_do_without_bucket() { Disk::Voter } else { Disk::Follower }
    }

    /// Its requests fail until its guard admits them, and once the bucket lacks what is `known` (R19).
    fn access(&self, known: Option<KnownBucket>) -> Result<Access, StartError> {
        let guard = Arc::new(BucketGuard::default());
        let Buckets { control, data, .. } = &self.buckets;
        let keyring = Keyring::new(self.settings.keys.clone(), control.clone());
        let data = keyring.attach(guard.attach(data.clone()));
        let session = Session(random_128()?);
        let level = self.settings.feature_level_max;
        let store = ManifestStore::for_process(guard.attach(control.clone()), session, level);
        Ok(Access { store: store.with_keyring(keyring).guarded(guard, known), data })
    }

    async fn open_database(&mut self) -> Result<(), StartError> {
        if self.database.is_none() && self.damage.is_none() {
            let opened = Database::open(&self.settings.config).await;
            self.database = self.unless_damaged(opened)?;
        }
        Ok(())
    }

    fn unless_damaged<T>(&mut self, result: Result<T, StartError>) -> Result<Option<T>, StartError> {
        match result {
            Err(StartError::Database(localdb::Error::Damaged { detail, .. })) => {
                self.damage = Some(detail);
                self.deadline = None;
                Ok(None)
            }
            other => other.map(Some),
        }
    }

    /// The cache names the cluster of a damaged database.
    fn binding(&self) -> ClusterBinding {
        let recalled = || ClusterBinding {
            uid: self.recalled.as_ref().and_then(|m| m.cluster_uid()),
            ..ClusterBinding::default()
        };
        self.database.as_ref().map_or_else(recalled, |database| database.binding)
    }

    fn inquiry<'a>(&'a self, access: &'a Access) -> Inquiry<'a> {
        Inquiry {
            settings: &self.settings,
            store: &access.store,
            log: self.object_log(access),
            cache: self.cache.as_ref(),
            identity: self.database.as_ref().map(|database| database.identity.clone()),
            binding: self.binding(),
            term_starts: self.database.as_ref().map(|database| database.term_starts.all()).unwrap_or_default(),
        }
    }

    async fn gather(&mut self, access: &Access) -> Result<(Option<BucketView>, Findings), StartFailure> {
        let store = &access.store;
        let limit = self.limit();
        // A slow store, or one whose listings fail, still gets its say on whether the disk is a backup.
        let unguarded = ManifestStore::new(self.buckets.control.clone());
        let node = self.settings.config.node_id.clone();
        let log = self.object_log(access);
        let binding = self.binding();
        let may_skip_bucket = self.deadline.is_some();
        let may_lead = self.deadline.is_some() || binding.holds_delegation;
        let is_own_cluster = || store.newest().is_some_and(|manifest| manifest.cluster_uid() == binding.uid);
        // The log's end counts only beside this cluster's manifest, and requests for the log have a longer timeout.
        let (log_end, reading_log) = abortable(limit.reads(may_lead, read_log_end(&log, binding.uploaded)));
        let view = async {
            let view = limit.all(async { Ok(BucketView::read(store).await?) }).await;
            if !is_own_cluster() {
                reading_log.abort();
            }
            view
        };
        let own = limit.reads(may_skip_bucket, async { unguarded.registration(&node).await.ok()? });
        let (view, own, log_end) = tokio::join!(view, own, log_end);
        if is_own_cluster() {
            self.log_end = self.log_end.max(log_end.ok().flatten().unwrap_or_default());
        }

        let mut findings = Findings::new(Disk::Dependent);
        let (view, failure) = match view {
            Ok(view) => {
                let failure = self.examine(access, &view, &mut findings).await.err();
                (Some(view), failure)
            }
            Err(failure) => (None, Some(failure)),
        };
        if let Some(failure) = failure {
            findings.record(failure, store)?;
        }
        if view.is_none()
            && let Err(refusal) = self.examine_disk(access, own.map(|(own, _)| own), &mut findings).await
        {
            findings.record(refusal, store)?;
        }
        findings.facts.disk = self.disk();
        Ok((view, findings))
    }

    async fn examine(
        &mut self,
        access: &Access,
        view: &BucketView,
        findings: &mut Findings,
    ) -> Result<(), StartFailure> {
        if let Some(flags) = self.settings.member.clone().filter(|_| !self.is_rebuilt) {
            let config = &mut self.settings.config;
            let cache = self.cache.as_ref();
            flags.resolve(config, cache, view.manifest.as_ref(), &view.registrations, &self.buckets).await?;
        }
        let own = &self.settings.config.cluster_id;
        if let Some(found) = view.manifest.as_ref().map(|manifest| &manifest.cluster_id).filter(|found| *found != own) {
            return Err(Refusal::OtherClusterName { found: found.clone(), own: own.clone() }.into());
        }
        self.open_database().await?;
        if self.is_rebuilt {
            findings.facts.owner = Owner::Absent;
        }
        self.limit().all(self.inquiry(access).gather(view, &mut findings.facts)).await
    }

    /// Like [`examine`](Self::examine), with the cache and whatever the bucket has returned: a manifest, and `own`.
    async fn examine_disk(
        &mut self,
        access: &Access,
        own: Option<Registration>,
        findings: &mut Findings,
    ) -> Result<(), StartFailure> {
        let Some(cache) = self.cache.as_ref() else { return Ok(()) };
        if let Some(flags) = self.settings.member.clone() {
            flags.resolve_from_disk(&mut self.settings.config, cache).await?;
        }
        let inquiry = self.inquiry(access);
        let store = &access.store;
        let manifest = store.newest();
        inquiry.check_uid(manifest.as_ref().and_then(ClusterManifest::cluster_uid))?;
        // A bucket that has changed can still show that this very database has run since.
        let is_about_it = |own: &Registration| match store.guard.mismatch() {
            None => true,
            Some(Mismatch::Emptied | Mismatch::RolledBack) if own.is_removed() => true,
            Some(_) => inquiry.identity.as_ref().is_some_and(|identity| own.incarnation == identity.incarnation),
        };
        let voters = manifest.as_ref().unwrap_or(&cache.manifest);
        findings.facts.registered = inquiry.judge(own.filter(is_about_it).as_ref(), Some(voters))?;
        Ok(())
    }

    async fn rebuild(&mut self, access: &Access) -> Result<(), StartFailure> {
        self.had_data = self.binding().has_entries;
        let config = &self.settings.config;
        let log = self.object_log(access);
        match self.damage.take() {
            Some(detail) if self.is_rebuilt => {
                return Err(localdb::Error::Damaged { path: config.data_dir.clone(), detail }.into());
            }
            Some(detail) => damaged::quarantine(config, &access.store, &log, &detail).await?,
            None => self.database.take().ok_or_else(not_open)?.discard(config).await?,
        }
        self.is_rebuilt = true;
        self.cache = None;
        self.deadline = None;
        Ok(())
    }

    /// Returns all registrations, which are read before the slow load.
    async fn register(&mut self, access: &mut Access, view: &BucketView) -> Result<Vec<Registration>, StartFailure> {
        let settings = &self.settings;
        let current = view.manifest.as_ref();
        feature_level::admit(&mut access.store, &settings.config, current, &view.registrations)?;
        let store = &access.store;
        let limit = self.limit();
        encryption::check_level(store, current.is_none())?;
        self.recalled.iter().for_each(|recalled| encryption::recall(store, recalled));
        if self.binding().is_unused && !self.had_data {
            empty_disks::check_cas(settings, store, view).await?;
        }
        let mut database = self.database.take().ok_or_else(not_open)?;
        let identity = Some(database.identity.clone());
        let binding = database.binding;
        let inquiry = Inquiry { identity, binding, ..self.inquiry(access) };
        let registering = async {
            encryption::admit(&store.keyring, current).await?;
            Ok((inquiry.register(view, &mut database).await?, store.registrations().await?))
        };
        let registered = limit.all(registering).await;
        self.database = Some(database);
        let (own, mut registrations) = registered?;
        // The bucket may have lost it by now.
        if Authority::of(current, false) == Authority::Disks && add_lacking(&mut registrations, [own]) {
            store.guard.suspected.notify_one();
        }
        Ok(registrations)
    }

    async fn load_unregistered(&mut self, cause: &StartFailure) -> Result<Option<Opened>, StartError> {
        let access = self.access(None)?;
        let ClusterCache { manifest, registrations, .. } = self.cache.clone().ok_or_else(not_open)?;
        if let Some(key) = self.data_key.clone() {
            access.store.keyring.recall(key);
        }
        access.store.observe(&manifest);
        self.binding().uid.into_iter().for_each(|uid| access.store.bind(uid));
        let opened = self.load(access, Some(manifest), registrations).await?;
        Ok(opened.inspect(|_| {
            tracing::warn!(
                event = "start_without_bucket",
                error = %cause,
                "starting from the local database; this node registers once it can use object storage"
            );
        }))
    }

    /// `None` if the database turns out to be damaged.
    async fn load(
        &mut self,
        access: Access,
        current: Option<ClusterManifest>,
        registrations: Vec<Registration>,
    ) -> Result<Option<Opened>, StartError> {
        let loaded = self.database.take().ok_or_else(not_open)?.load(&self.settings).await;
        Ok(self.unless_damaged(loaded)?.map(|local| Opened {
            settings: self.settings.clone(),
            bucket: access.data,
            unguarded: self.buckets.clone(),
            manifest: access.store,
            current,
            registrations,
            local,
            log_end: self.log_end,
        }))
    }

    fn object_log(&self, access: &Access) -> ObjectLog {
        ObjectLog::new(access.data.clone(), &self.settings.config.cluster_id)
    }

    fn limit(&self) -> Limit {
        Limit { deadline: self.deadline, wait: self.settings.bucket_wait, buckets: self.buckets.clone() }
    }
}

/// No plan asks for a step that needs the database without it.
fn not_open() -> StartError {
    StartError::Local("the local database is not open".to_owned())
}

/// The last entry of the newest chunk after `uploaded`. `None` if there is none, or it cannot be read.
async fn read_log_end(log: &ObjectLog, uploaded: ChunkSeq) -> Option<LogIndex> {
    let newest = log.list_chunks(uploaded).await.ok()?.chunks.pop()?;
    Some(log.read_chunk(newest.seq).await.ok()??.meta.last_index)
}

/// Ends requests at a deadline, or once the store keeps failing.
struct Limit {
    deadline: Option<Instant>,
    wait: Duration,
    buckets: Buckets,
}

impl Limit {
    /// Fails as in an outage if the limit is reached.
    async fn all<T>(&self, step: impl Future<Output = Result<T, StartFailure>>) -> Result<T, StartFailure> {
        let Some(deadline) = self.deadline else { return step.await };
        let late = || {
            StoreError::unavailable("check", keys::CLUSTER, "the store is failing, or too slow for startup's checks")
        };
        let result = self.buckets.metrics.outage.limit(deadline.saturating_duration_since(Instant::now()), step).await;
        result.unwrap_or_else(|| Err(late().into()))
    }

    /// Reads what a start can do without. Failing writes and listings do not end it.
    async fn reads<T>(&self, is_needed: bool, reads: impl Future<Output = Option<T>>) -> Option<T> {
        let left = self.deadline.map_or(self.wait, |deadline| deadline.saturating_duration_since(Instant::now()));
        if is_needed { self.buckets.metrics.outage.limit_reads(left, reads).await? } else { None }
    }
}
