//! One attempt to start: gathers the facts, and carries out the plan.

use super::ask_members::Newcomer;
use super::database::{ClusterBinding, Database};
use super::facts::{Assessment, StartChecks};
use super::fit::{BucketView, check_name};
use super::owner::OwnerCheck;
use super::plan::{Disk, Owner, StartPlan, Wait};
use super::{Opened, damaged, empty_disks, older_nodes};
use crate::cluster::encryption;
use crate::cluster::manifest::authority::Authority;
use crate::cluster::manifest::cache::{CacheFile, ClusterCache};
use crate::cluster::manifest::guard::{BucketGuard, KnownBucket};
use crate::cluster::manifest::name;
use crate::cluster::manifest::store::ManifestStore;
use crate::cluster::members::registrations::add_lacking;
use crate::error::StartError;
use crate::host::random::random_128;
use crate::lifecycle::rules;
use crate::lifecycle::settings::NodeSettings;
use crate::refusal::{Refusal, StartFailure};
use futures::future::abortable;
use netsy_api::ids::{ChunkSeq, LogIndex, Session};
use netsy_bucket::control::feature_level::FeatureLevel;
use netsy_bucket::control::manifest::{ClusterManifest, Registration};
use netsy_bucket::encryption::{KeyObject, KeyedBucket, Keyring};
use netsy_bucket::log::ObjectLog;
use netsy_localdb as localdb;
use netsy_objects::{BucketError, Buckets, layout};
use netsy_peer::is_too_old;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

pub(super) struct Attempt {
    /// In etcd mode, the start fills in who the node is.
    settings: NodeSettings,
    buckets: Buckets,
    /// `cluster-cache.json`, if the database that it describes is there too.
    cache: Option<ClusterCache>,
    /// The manifest in `cluster-cache.json`. It outlives a quarantine, so that the node continues to encrypt.
    recalled: Option<ClusterManifest>,
    /// The wrapped data key in `cluster-cache.json`.
    data_key: Option<KeyObject>,
    /// `None` until the cluster's name is known, and while there is `damage`.
    database: Option<Database>,
    damage: Option<String>,
    /// This attempt has discarded a database, whose place in the cluster goes to a new database.
    is_rebuilt: bool,
    /// The discarded database was a backup with this cluster's data, so the machine is no stranger to the cluster.
    had_data: bool,
    /// The cluster has moved to this bucket since the cache was written (R31).
    has_moved_here: bool,
    /// When a node that can do without the bucket gives up on it.
    deadline: Option<Instant>,
    log_end: LogIndex,
}

/// One process's access to the bucket.
struct Access {
    store: ManifestStore,
    data: KeyedBucket,
}

impl Attempt {
    /// Reads the data directory, and asks the running members whether this process is a copy or uses the wrong bucket
    /// (R20).
    pub(super) async fn new(settings: &NodeSettings, buckets: Buckets) -> Result<Self, StartFailure> {
        let (file, has_database) = CacheFile::load(&settings.config.data_dir).await?;
        let (cache, data_key) = file.map(|file| (file.cache, file.data_key)).unzip();
        let recalled = cache.as_ref().map(|cache| cache.manifest.clone());
        let cache = if has_database { cache } else { None };

        if !settings.has_asked_members {
            Newcomer { settings, is_listening: true }.ask_members(cache.as_ref(), &buckets).await?;
        }

        let mut attempt = Self {
            settings: settings.clone(),
            buckets,
            recalled,
            cache,
            data_key: data_key.flatten(),
            database: None,
            damage: None,
            is_rebuilt: false,
            had_data: false,
            has_moved_here: false,
            deadline: None,
            log_end: LogIndex(0),
        };

        // In etcd mode, the node ID comes from the cache until the member list is read.
        if let (Some(flags), Some(cache)) = (&settings.member, &attempt.cache) {
            flags.assume_owner_of(cache, &mut attempt.settings.config);
        }

        if let Some(cache) = &attempt.cache {
            name::adopt(&mut attempt.settings.config, &cache.manifest);
        }

        // Without a cache, the cluster's name may have to come from the bucket before the database can be opened.
        if attempt.own_cache().is_some() {
            attempt.open_database().await?;
        }

        // Only a node that could start from its disk limits its wait for the bucket.
        if attempt.usable_disk() != Disk::Dependent && attempt.can_do_without_bucket() {
            attempt.deadline = Some(Instant::now() + settings.bucket_wait);
        }
        Ok(attempt)
    }

    /// Gathers the facts and follows their plan, until the database is loaded or the start fails.
    ///
    /// A failed step becomes a fact, and the inner loop plans again. All facts are gathered again after a rebuild, and
    /// after a load that finds the database damaged, which it reports as `None`.
    pub(super) async fn run(mut self) -> Result<Opened, StartFailure> {
        'gather: loop {
            let access = self.access(self.expected_bucket())?;
            // The requests of a new `access` fail until its guard admits them.
            access.store.guard.admit();

            // There is no view if the bucket could not be read.
            let (view, mut assessment) = self.gather(&access).await?;

            loop {
                assessment.facts.wait = self.possible_wait(&access.store);
                match (assessment.facts.plan(), &view) {
                    (StartPlan::Register, Some(view)) => match self.register(&access, view).await {
                        Ok(registrations) => match self.load(access, view.manifest.clone(), registrations).await? {
                            Some(opened) => return Ok(opened),
                            None => continue 'gather,
                        },
                        Err(failure) => assessment.record(failure, &access.store)?,
                    },
                    (StartPlan::Challenge, Some(view)) => {
                        // The seconds that a challenge takes must not make the bucket look slow.
                        self.deadline = None;
                        let checks = self.checks(&access);
                        match OwnerCheck::of(&checks, view).challenge().await {
                            Ok(()) => assessment.facts.owner = Owner::Absent,
                            Err(failure) => assessment.record(failure, &access.store)?,
                        }
                    }
                    (StartPlan::Rebuild, _) => {
                        self.rebuild(&access).await?;
                        continue 'gather;
                    }
                    (StartPlan::FromDisk, _) => match self.load_unregistered(&assessment.into_obstacle()).await? {
                        Some(opened) => return Ok(opened),
                        None => continue 'gather,
                    },
                    (StartPlan::ReadAgain, _) => {
                        self.deadline = None;
                        continue 'gather;
                    }
                    (StartPlan::RefuseUpgrade, _) => {
                        return Err(Refusal::UpgradeNeedsBucket { store: access.store.location() }.into());
                    }
                    _ => return Err(assessment.into_obstacle()),
                }
            }
        }
    }

    fn possible_wait(&self, store: &ManifestStore) -> Wait {
        let needs_refill = store.guard.mismatch().is_some_and(|found| found.is_loss());
        match self.deadline {
            Some(_) => Wait::Limited,
            None if needs_refill && self.is_first_after_old_release() => Wait::Futile,
            None => Wait::Unlimited,
        }
    }

    /// What the bucket must still hold (R19). Only a voter that can start from its disk trusts its cache over the
    /// bucket.
    fn expected_bucket(&self) -> Option<KnownBucket> {
        if self.disk() != Disk::Voter {
            return None;
        }
        KnownBucket::of(&self.own_cache()?.manifest, None)
    }

    /// The cached view of the cluster, if it was written under the configured node ID and cluster name.
    fn own_cache(&self) -> Option<&ClusterCache> {
        let config = &self.settings.config;
        let is_own =
            |cache: &&ClusterCache| cache.node_id == config.node_id && cache.manifest.cluster_id == config.cluster_id;
        self.cache.as_ref().filter(is_own)
    }

    /// Whether the cache shows a cluster that can elect without the bucket, and that this node has used this very
    /// bucket or the cluster has moved here. A failed request is then no sign of wrong settings.
    fn can_do_without_bucket(&self) -> bool {
        let Some(cache) = self.own_cache() else { return false };
        let elects_without_bucket = match Authority::of(Some(&cache.manifest), false) {
            Authority::Disks => true,
            Authority::Stopped => rules::may_resume_from_disks(&self.settings, &cache.manifest),
            Authority::Bucket | Authority::Suspended => false,
        };
        let is_clusters_bucket =
            rules::is_own_destination(self.has_moved_here) || cache.is_from(&*self.buckets.control);
        elects_without_bucket && is_clusters_bucket
    }

    /// What the local database can do without the bucket: vote, only follow a Primary, or nothing (`Dependent`).
    fn disk(&self) -> Disk {
        let (Some(Database { identity, binding, .. }), Some(cache)) = (&self.database, self.own_cache()) else {
            return if self.damage.is_some() { Disk::Damaged } else { Disk::Dependent };
        };

        let cache_describes_database = cache.own().is_some_and(|cached| cached.incarnation == identity.incarnation);
        if !cache_describes_database {
            return Disk::Dependent;
        }

        // A delegation lets a node vote without the bucket. A voter that lacks it may have been down while the Primary
        // delegated again. With `keep_vote_on_stop`, any member may get a vote when its stopped cluster resumes.
        let is_voter = cache.manifest.voters.iter().any(|voter| voter.incarnation == identity.incarnation);
        let may_vote = is_voter || binding.holds_delegation || self.settings.keeps_vote();
        if may_vote && self.can_do_without_bucket() { Disk::Voter } else { Disk::Replica }
    }

    /// Like [`Self::disk`], but the first start after an upgrade with a full stop depends on the bucket, through which it
    /// finds older nodes.
    fn usable_disk(&self) -> Disk {
        match self.disk() {
            Disk::Voter | Disk::Replica if self.is_first_after_old_release() => Disk::Dependent,
            disk => disk,
        }
    }

    /// Whether this node last ran a release, or at a feature level, beside which this release cannot run.
    fn is_first_after_old_release(&self) -> bool {
        let Some(cache) = &self.cache else { return false };
        cache.manifest.feature_level() < FeatureLevel::MIN || cache.own().is_some_and(|own| is_too_old(&own.version))
    }

    /// Handles to the bucket for a new session. Their requests fail until their guard admits them, and again once the
    /// bucket turns out to lack what is `known` (R19).
    fn access(&self, known: Option<KnownBucket>) -> Result<Access, StartError> {
        let guard = Arc::new(BucketGuard::default());
        if let Some(database) = &self.database {
            guard.set_destination(database.binding.uid, database.destination()?);
        }

        let Buckets { control, data, .. } = &self.buckets;
        let keyring = Keyring::new(self.settings.keys.clone(), control.clone());
        let data = keyring.attach(guard.attach(data.clone()));

        let session = Session(random_128()?);
        let level = self.settings.feature_level_max;
        let store = ManifestStore::for_process(guard.attach(control.clone()), session, level);
        Ok(Access { store: store.with_keyring(keyring).guarded(guard, known), data })
    }

    /// Opens the database, unless it is already open or known to be damaged.
    async fn open_database(&mut self) -> Result<(), StartError> {
        if self.database.is_none() && self.damage.is_none() {
            let opened = Database::open(&self.settings.config).await;
            self.database = self.unless_damaged(opened)?;
        }
        Ok(())
    }

    /// Records an error that reports a damaged database, and turns it into `None`. A damaged database cannot start
    /// without the bucket, so the deadline for the bucket is lifted.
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

    /// What the database records about its cluster. If it is damaged or not open, only the cached cluster identity is
    /// known.
    fn binding(&self) -> ClusterBinding {
        if let Some(database) = &self.database {
            return database.binding;
        }

        let uid = self.recalled.as_ref().and_then(ClusterManifest::cluster_uid);
        ClusterBinding { uid, ..ClusterBinding::default() }
    }

    fn checks<'a>(&'a self, access: &'a Access) -> StartChecks<'a> {
        let database = self.database.as_ref();
        StartChecks {
            settings: &self.settings,
            store: &access.store,
            log: self.object_log(access),
            cache: self.cache.as_ref(),
            identity: database.map(|database| database.identity.clone()),
            binding: self.binding(),
            term_starts: database.map(|database| database.term_starts.all()).unwrap_or_default(),
        }
    }

    /// Establishes the facts of the start. If the bucket cannot be read, there is no view, and the facts come from the
    /// disk. A failure about the bucket or a member becomes a fact. Any other, such as a disk error, is returned.
    async fn gather(&mut self, access: &Access) -> Result<(Option<BucketView>, Assessment), StartFailure> {
        let store = &access.store;
        let (view, registration) = self.read_bucket(access).await;

        // `Dependent` (cannot start without the bucket) is a placeholder until the disk is judged below.
        let mut assessment = Assessment::new(Disk::Dependent);
        let view = match view {
            Ok(view) => {
                self.has_moved_here = self.checks(access).fit().has_moved_here(&view);
                if let Err(failure) = self.examine(access, &view, &mut assessment).await {
                    assessment.record(failure, store)?;
                }
                Some(view)
            }
            Err(failure) => {
                assessment.record(failure, store)?;
                if let Err(refusal) = self.examine_disk(access, registration, &mut assessment).await {
                    assessment.record(refusal, store)?;
                }
                None
            }
        };

        // The disk is judged last, because the examination may have opened the database.
        assessment.facts.disk = self.usable_disk();
        Ok((view, assessment))
    }

    /// Concurrently reads the control objects, this node's registration by itself, and where the object log ends.
    /// Returns the first two, and records the third.
    async fn read_bucket(&mut self, access: &Access) -> (Result<BucketView, StartFailure>, Option<Registration>) {
        let store = &access.store;
        let limit = self.limit();
        let binding = self.binding();

        // Only a node that could start from its disk has a deadline for the bucket.
        let may_skip_bucket = self.deadline.is_some();

        // R25: a node that the voters may elect must not serve with a shorter log than the bucket's. A delegation in
        // its database lets the voters elect without consulting the bucket.
        let voters_may_elect_this_node = may_skip_bucket || binding.holds_delegation;
        let log = self.object_log(access);
        let (log_end, reading_log) =
            abortable(limit.read_if(voters_may_elect_this_node, read_log_end(&log, binding.uploaded)));

        // The log's end counts only beside this cluster's manifest. Otherwise its read, whose timeout is longer, is
        // aborted.
        let has_read_clusters_manifest =
            || store.newest().is_some_and(|manifest| manifest.cluster_uid() == binding.uid);
        let view = async {
            let view = limit.run(async { Ok(BucketView::read(store).await?) }).await;
            if !has_read_clusters_manifest() {
                reading_log.abort();
            }
            view
        };

        // A node that starts from its disk must not run an old copy of its database. Its registration would show a
        // later start, and a store that is slow, or whose listings fail, may still return that one object. This read
        // bypasses the guard, which fails every request once the bucket looks emptied or rolled back.
        let unguarded = ManifestStore::new(self.buckets.control.clone());
        let node = self.settings.config.node_id.clone();
        let registration = limit.read_if(may_skip_bucket, async { unguarded.registration(&node).await.ok()? });

        let (view, registration, log_end) = tokio::join!(view, registration, log_end);
        if has_read_clusters_manifest()
            && let Ok(Some(log_end)) = log_end
        {
            self.log_end = self.log_end.max(log_end);
        }
        (view, registration.map(|(registration, _)| registration))
    }

    /// Settles who this node is, opens its database, and checks the database against the bucket's control objects.
    async fn examine(
        &mut self,
        access: &Access,
        view: &BucketView,
        assessment: &mut Assessment,
    ) -> Result<(), StartFailure> {
        // A database keeps the name that it has.
        if let (Some(manifest), None) = (&view.manifest, &self.cache) {
            name::adopt(&mut self.settings.config, manifest);
        }

        // In etcd mode, the node ID follows from the flags and the members. After a rebuild, the ID is already settled.
        if !self.is_rebuilt
            && let Some(flags) = self.settings.member.clone()
        {
            let config = &mut self.settings.config;
            let cache = self.cache.as_ref();
            flags.resolve(config, cache, view.manifest.as_ref(), &view.registrations, &self.buckets).await?;
        }

        check_name(view, &self.settings.config.cluster_id)?;

        // This precedes the opening of the database, which may migrate it: after a refusal, the earlier binary must start.
        if !self.is_rebuilt {
            let check = older_nodes::check(&self.settings, &access.store, view, self.recalled.as_ref());
            self.limit().run(check).await?;
        }
        self.open_database().await?;

        // Before the rebuild, this attempt has already found that no live process has the node's name.
        if self.is_rebuilt {
            assessment.facts.owner = Owner::Absent;
        }

        let checks = self.checks(access);
        self.limit().run(checks.gather(view, &mut assessment.facts)).await
    }

    /// Checks the database when the bucket could not be read in full. Uses the cache, and whatever the bucket did
    /// return: a manifest, or the `registration` under this node's name.
    async fn examine_disk(
        &mut self,
        access: &Access,
        registration: Option<Registration>,
        assessment: &mut Assessment,
    ) -> Result<(), StartFailure> {
        // Without a cache the node cannot start from its disk, so it only waits for the bucket.
        let Some(cache) = self.cache.as_ref() else { return Ok(()) };

        // In etcd mode, the node ID follows from the flags and the cached members.
        if let Some(flags) = self.settings.member.clone() {
            flags.resolve_from_disk(&mut self.settings.config, cache).await?;
        }

        let checks = self.checks(access);
        let store = &access.store;
        let stored_manifest = store.newest();
        checks.fit().check_same_cluster(stored_manifest.as_ref().and_then(ClusterManifest::cluster_uid))?;

        let database = checks.identity.as_ref().map(|identity| identity.incarnation);
        let is_evidence = |registration: &Registration| match store.guard.mismatch() {
            None => true,
            // A member's removal stays true although the bucket has lost other objects.
            Some(mismatch) if mismatch.is_loss() && registration.is_removed() => true,
            // Otherwise such a bucket can show only that this disk is an old copy of a database that has run later.
            Some(_) => database == Some(registration.incarnation),
        };
        let registration = registration.filter(is_evidence);

        let manifest = stored_manifest.as_ref().unwrap_or(&cache.manifest);
        assessment.facts.registered = checks.judge(registration.as_ref(), Some(manifest))?;
        Ok(())
    }

    /// Gets rid of a damaged or superseded database, so that the attempt continues with a new database.
    async fn rebuild(&mut self, access: &Access) -> Result<(), StartFailure> {
        self.had_data = self.binding().has_entries;
        let config = &self.settings.config;
        let log = self.object_log(access);

        match self.damage.take() {
            // The new database is damaged too, so another rebuild would not help.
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

    /// Makes the last checks, and writes this process's registration. Returns all registrations, which are read here
    /// because loading the database is slow.
    async fn register(&mut self, access: &Access, view: &BucketView) -> Result<Vec<Registration>, StartFailure> {
        let settings = &self.settings;
        let manifest = view.manifest.as_ref();
        let store = &access.store;
        if let Some(cached_manifest) = &self.recalled {
            encryption::recall(store, cached_manifest);
        }

        // A machine that has never held the cluster's data may be a reinstallation under other certificate authorities.
        let came_with_empty_disk = self.binding().is_unused && !self.had_data;
        if came_with_empty_disk {
            empty_disks::check_cas(settings, store, view).await?;
        }

        let mut database = self.database.take().ok_or_else(not_open)?;
        let identity = Some(database.identity.clone());
        let checks = StartChecks { identity, binding: database.binding, ..self.checks(access) };
        let registering = async {
            encryption::admit(&store.keyring, manifest).await?;
            let registration = checks.register(view, &mut database).await?;
            Ok((registration, store.registrations().await?))
        };
        let registered = self.limit().run(registering).await;

        // The database goes back even after a failure, because the node may still start from it.
        self.database = Some(database);
        let (registration, mut registrations) = registered?;

        // The bucket may already have lost this node's registration. Where the disks are the authority, the node
        // writes it again (R27).
        let disks_are_authority = Authority::of(manifest, false) == Authority::Disks;
        if disks_are_authority {
            let was_lost = add_lacking(&mut registrations, [registration]);
            if was_lost {
                store.guard.suspected.notify_one();
            }
        }
        Ok(registrations)
    }

    /// Loads the database for a start without the bucket, with the cached manifest, registrations and data key. Returns
    /// `None` if the database turns out to be damaged.
    async fn load_unregistered(&mut self, cause: &StartFailure) -> Result<Option<Opened>, StartError> {
        let access = self.access(None)?;
        let ClusterCache { manifest, registrations, .. } = self.cache.clone().ok_or_else(not_open)?;

        if let Some(key) = self.data_key.clone() {
            access.store.keyring.recall(key);
        }
        access.store.observe(&manifest);
        if let Some(uid) = self.binding().uid {
            access.store.bind(uid);
        }

        let opened = self.load(access, Some(manifest), registrations).await?;
        if opened.is_some() {
            tracing::warn!(
                event = "start_without_bucket",
                error = %cause,
                "starting from the local database; this node registers once it can use object storage"
            );
        }
        Ok(opened)
    }

    /// Builds the in-memory state from the database. Returns `None` if the database turns out to be damaged.
    async fn load(
        &mut self,
        access: Access,
        current: Option<ClusterManifest>,
        registrations: Vec<Registration>,
    ) -> Result<Option<Opened>, StartError> {
        let database = self.database.take().ok_or_else(not_open)?;
        let loaded = database.load(&self.settings).await;
        let Some(local) = self.unless_damaged(loaded)? else { return Ok(None) };

        Ok(Some(Opened {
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

/// The error for a step that needs the database while it is not open. No plan leads to such a step.
fn not_open() -> StartError {
    StartError::Local("the local database is not open".to_owned())
}

/// The last entry of the newest chunk after `uploaded`. `None` if there is none, or it cannot be read.
async fn read_log_end(log: &ObjectLog, uploaded: ChunkSeq) -> Option<LogIndex> {
    let mut listing = log.list_chunks(uploaded).await.ok()?;
    let newest = listing.chunks.pop()?;
    let chunk = log.read_chunk(newest.seq).await.ok()??;
    Some(chunk.meta.last_index)
}

/// Ends requests at a deadline, or once the store keeps failing.
struct Limit {
    deadline: Option<Instant>,
    wait: Duration,
    buckets: Buckets,
}

impl Limit {
    /// Runs `step`. If there is a deadline, fails as in an outage once that passes or the store keeps failing requests.
    async fn run<T>(&self, step: impl Future<Output = Result<T, StartFailure>>) -> Result<T, StartFailure> {
        let Some(deadline) = self.deadline else { return step.await };
        let late = || {
            BucketError::unavailable("check", layout::CLUSTER, "the store is failing, or too slow for startup's checks")
        };

        let time_left = deadline.saturating_duration_since(Instant::now());
        let result = self.buckets.metrics.outage.limit(time_left, step).await;
        result.unwrap_or_else(|| Err(late().into()))
    }

    /// Runs `reads` that a start can do without. Returns `None` if they are not needed, take too long, or the store
    /// keeps failing to read objects. Failing writes and listings do not end the wait.
    async fn read_if<T>(&self, is_needed: bool, reads: impl Future<Output = Option<T>>) -> Option<T> {
        if !is_needed {
            return None;
        }

        let time_left = self.deadline.map_or(self.wait, |deadline| deadline.saturating_duration_since(Instant::now()));
        self.buckets.metrics.outage.limit_reads(time_left, reads).await?
    }
}
