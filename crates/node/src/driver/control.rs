//! Executes the engine's requests for the manifest, the elector lock and registrations (R1, R10, R11).

use crate::cluster::founding::{self, Founders};
use crate::cluster::manifest::authority::Authority;
use crate::cluster::manifest::convert::{elections_of, from_stored, registered, to_stored};
use crate::cluster::manifest::guard::position;
use crate::cluster::manifest::store::{ManifestStore, Swapped};
use crate::cluster::members::list::is_same_start;
use crate::cluster::members::registrations::{Claim, restore};
use crate::cluster::peers::PeerLinks;
use crate::cluster::{Registry, encryption, resumption};
use crate::error::StartError;
use crate::host::clock::unix_millis;
use crate::host::random::nonce;
use crate::log::LocalLog;
use crate::telemetry::{BucketHealth, record_outcome};
use futures::TryFutureExt;
use netsy_api::ids::{ChunkSeq, Incarnation, NodeId, Nonce};
use netsy_bucket::control::manifest as stored;
use netsy_bucket::control::manifest::Registration;
use netsy_bucket::control::reach::LogReach;
use netsy_bucket::log::ObjectLog;
use netsy_bucket::snapshot::bootstrap;
use netsy_bucket::snapshot::bootstrap::LogStart;
use netsy_bucket::snapshot::restore::listed_after;
use netsy_objects::{Version, layout};
use netsy_protocol::command::BucketCall;
use netsy_protocol::delegation::Elections;
use netsy_protocol::event::{BucketResult, ClusterState};
use netsy_protocol::manifest::{ElectorLock, Manifest};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::time::Instant;

/// Versions to cache. The engine swaps from the version that it last read or wrote.
const CACHED_VERSIONS_MAX: usize = 8;

/// What [`ControlCalls`] needs from the driver.
pub(crate) trait ControlEvents: Sync {
    /// Whether the local log has any entry.
    fn has_entries(&self) -> bool;
    /// Whether the log of any node that takes part in this node's election has an entry.
    fn has_promiser_with_entries(&self) -> bool;
    /// Whether this node has known no Primary for longer than a failover takes.
    fn is_leaderless(&self) -> bool;
    /// Whether this node is stopping, or draining before a stop.
    fn is_leaving(&self) -> bool;
    fn registrations_read(&self, began: Instant, found: Vec<Registration>);
    /// Another process has registered under this node's name, or its cluster runs on another copy of the bucket.
    fn displaced(&self, why: String);
}

/// The outcome of one of the engine's requests.
#[allow(clippy::large_enum_variant)] // Few exist at a time.
pub(crate) enum Response {
    Manifest(ClusterState),
    Other(BucketResult),
}

/// Objects that were read or written, by nonce. Keeps the version for compare-and-swap, and fields unknown to this
/// binary.
pub(crate) struct Remembered<T>(Mutex<VecDeque<(Nonce, T, Version)>>);

impl<T> Default for Remembered<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T: Clone> Remembered<T> {
    /// Caches `object` as the newest entry, and evicts the oldest entry if the cache is full.
    fn put(&self, nonce: Nonce, object: T, version: Version) {
        let mut entries = self.0.lock();
        entries.retain(|(known, _, _)| *known != nonce);
        entries.push_back((nonce, object, version));
        if entries.len() > CACHED_VERSIONS_MAX {
            entries.pop_front();
        }
    }

    fn get(&self, nonce: Nonce) -> Option<(T, Version)> {
        let entries = self.0.lock();
        let (_, object, version) = entries.iter().find(|(known, _, _)| *known == nonce)?;
        Some((object.clone(), version.clone()))
    }
}

pub(crate) struct ControlCalls {
    pub(crate) registry: Arc<Registry>,
    pub(crate) object_log: ObjectLog,
    pub(crate) peers: Arc<PeerLinks>,
    pub(crate) health: Arc<BucketHealth>,
    pub(crate) local: Arc<LocalLog>,
    pub(crate) founders: Founders,
    /// `replication.keep_vote_on_stop`.
    pub(crate) keeps_vote: bool,
    pub(crate) manifests: Remembered<stored::ClusterManifest>,
    pub(crate) locks: Remembered<stored::ElectorLock>,
}

impl ControlCalls {
    /// Executes a coordination request.
    /// An error becomes `Unknown` if it is transient, such as an outage, and `Refused` otherwise.
    pub(crate) async fn call(&self, request: BucketCall, driver: &dyn ControlEvents) -> Response {
        if let BucketCall::SwapManifest { manifest, .. } = &request
            && !self.may_elect(manifest, driver).await
        {
            // An election that must wait is reported as a lost compare-and-swap, so the engine reads again and retries.
            return Response::Other(BucketResult::Lost);
        }

        // The outage detector tracks the request until `record_outcome` reports its outcome.
        let mut waiting = self.health.control.call();
        let result = match request {
            BucketCall::ReadManifest => match self.read_manifest(driver).await {
                Ok(Some(state)) => {
                    record_outcome(&mut waiting, None);
                    return Response::Manifest(state);
                }
                Ok(None) => Ok(BucketResult::Manifest(None)),
                Err(error) => Err(error),
            },
            BucketCall::SwapManifest { expected, manifest, elections } => {
                self.swap_manifest(expected, *manifest, elections, driver).await
            }
            BucketCall::ReadLock => self.read_lock().await,
            BucketCall::SwapLock { expected, lock } => self.swap_lock(expected, *lock, driver).await,
            BucketCall::ListNodes => self.list_nodes(driver).await,
            BucketCall::MarkStopped { node_id, incarnation } => {
                mark_stopped(&self.registry.store, &node_id, incarnation).await.map(|()| BucketResult::Done)
            }
            BucketCall::TestWrite => self.rewrite_own_registration().await.map(|_| BucketResult::Done),
            BucketCall::LoadLog | BucketCall::CreateSeal { .. } | BucketCall::CheckSeal { .. } => {
                let why = "not a coordination call: it belongs to the object log";
                return Response::Other(BucketResult::Refused(why.to_string()));
            }
        };

        record_outcome(&mut waiting, result.as_ref().err());
        Response::Other(result.unwrap_or_else(crate::cluster::manifest::convert::failed_call))
    }

    /// Whether the bucket takes writes, and has the manifest and the newest chunk. A Primary tests this before it revokes
    /// the voters' right to elect (R16), because its successor will then depend on the bucket.
    pub(crate) async fn test_bucket(&self) -> Result<bool, StartError> {
        let newest_chunk = self.local.uploaded().seq;
        let (manifest, has_newest_chunk, takes_writes) = futures::try_join!(
            self.registry.store.read().err_into(),
            self.object_log_reaches(newest_chunk),
            self.rewrite_own_registration()
        )?;
        Ok(manifest.is_some() && has_newest_chunk && takes_writes)
    }

    /// Whether the object log still extends to the chunk that is known to be `uploaded`. If not, the bucket has lost
    /// chunks, so this wakes the task that checks the bucket.
    async fn object_log_reaches(&self, uploaded: ChunkSeq) -> Result<bool, StartError> {
        let listing = self.object_log.list_chunks(listed_after(uploaded)).await?;
        let reaches_chunk = listing.end() >= uploaded;
        if !reaches_chunk {
            self.registry.store.guard.damaged.notify_one();
        }
        Ok(reaches_chunk)
    }

    /// Tests that the bucket takes writes, by giving this node's registration a new nonce. Returns whether it wrote.
    async fn rewrite_own_registration(&self) -> Result<bool, StartError> {
        let Registry { me, store, .. } = &*self.registry;
        let stored = store.registration(&me.node_id).await?;
        let of_this_database = stored.filter(|(registration, _)| registration.incarnation == me.incarnation);
        let Some((registration, version)) = of_this_database else {
            // The registration is missing or names another database. Wake the task that repairs registrations.
            store.guard.suspected.notify_one();
            return Ok(false);
        };

        let rewritten = Registration { nonce: nonce()?, ..registration };
        let swapped = store.swap_registration(Some(&version), &rewritten).await?;
        Ok(matches!(swapped, Swapped::Won(_)))
    }

    /// Whether the engine may write the manifest `wanted` now.
    ///
    /// No voter takes part in the first election of a new or a stopped cluster, so no quorum keeps that election from
    /// happening in two buckets. R13 holds it back until the other nodes were consulted. Every other write may proceed.
    async fn may_elect(&self, wanted: &Manifest, driver: &dyn ControlEvents) -> bool {
        let Self { registry, peers, .. } = self;
        let current = registry.store.newest();
        let is_new_cluster = !founding::has_formed(current.as_ref());
        if is_new_cluster {
            return self.founders.are_present(registry, peers, is_new_cluster).await;
        }

        // A stopped cluster has no voters. If its new term has voters, the members have already agreed to resume from their
        // disks (R21), and this write only records that term.
        let resumes_stopped_cluster =
            current.is_some_and(|current| current.voters.is_empty() && wanted.term > current.term);
        let brings_voters = !wanted.voters.is_empty();
        if !resumes_stopped_cluster || brings_voters {
            return true;
        }

        // A node without data cannot tell whether this is the right bucket, so it needs a majority of its configured peers.
        if !driver.has_entries() && !self.founders.are_present(registry, peers, is_new_cluster).await {
            return false;
        }

        // With `keep_vote_on_stop` and data, an earlier process of this node may have agreed to resume from the disks.
        let may_have_agreed = self.keeps_vote && driver.has_entries();
        match founding::may_resume(registry, peers, may_have_agreed).await {
            Ok(may_resume) => may_resume,
            Err(wrong_bucket) => {
                // This ends the node with an error.
                driver.displaced(wrong_bucket.to_string());
                false
            }
        }
    }

    /// Reads and caches the manifest. `None` means that no cluster exists yet, so the engine may create it.
    async fn read_manifest(&self, driver: &dyn ControlEvents) -> Result<Option<ClusterState>, StartError> {
        // Check before the read, because a cluster may be created during it.
        let cluster_exists = self.registry.manifest().is_some() || driver.has_entries();
        let stored = self.registry.store.read_versioned().await?;
        if stored.is_none() && cluster_exists {
            // If the manifest were reported as absent, the Elector would create a new cluster with itself as the only
            // voter, and could lead without the writes that the others acknowledged.
            return Err(StartError::Config(format!(
                "object {} is missing, but this node has a cluster's data: restore the bucket's objects, or correct \
                 the bucket and prefix",
                layout::CLUSTER
            )));
        }

        let Some((manifest, version)) = stored else { return Ok(None) };
        let converted = from_stored(&manifest);
        let elections = elections_of(&manifest);
        let moved_here = manifest.moved_here();
        self.registry.observe_manifest(&converted);
        self.manifests.put(manifest.nonce, manifest, version);
        Ok(Some(ClusterState { manifest: converted, elections, moved_here }))
    }

    /// Replaces the manifest whose nonce is `expected` with `wanted`, or creates the cluster if `expected` is `None`.
    /// Returns `Lost` if another write came first. Without `elections`, that setting stays as it is.
    async fn swap_manifest(
        &self,
        expected: Option<Nonce>,
        wanted: Manifest,
        elections: Option<Elections>,
        driver: &dyn ControlEvents,
    ) -> Result<BucketResult, StartError> {
        let store = &self.registry.store;
        let has_old_disk = driver.has_entries() || driver.has_promiser_with_entries();
        let mut replaced = None;
        let mut encryption = None;
        let mut new_log = None;
        if let Some(nonce) = expected {
            replaced = self.manifest_with_nonce(nonce).await?;
            if replaced.is_none() {
                return Ok(BucketResult::Lost);
            }
        } else {
            // The data key is chosen first, because the bootstrap file becomes the first chunk and may need encrypting.
            encryption = encryption::begin(store, &**self.object_log.bucket()).await?;
            let bootstrapped = bootstrap::begin(&self.object_log).await;
            if bootstrapped.is_err() && matches!(store.read().await, Ok(Some(_))) {
                // Another node has created the cluster in the meantime, so the bootstrap file no longer matters.
                return Ok(BucketResult::Lost);
            }
            new_log = Some(bootstrapped?);
        }

        let extra = self.with_reach(replaced.as_ref().map(|(manifest, _)| &manifest.extra));
        let mut next = to_stored(&wanted, extra);
        if let Some(elections) = elections {
            netsy_bucket::control::elections::record(elections == Elections::Voters, &mut next.extra);
        }
        if let Some(state) = encryption {
            next.set_encryption(state);
        }
        if replaced.as_ref().is_some_and(|(stopped, _)| resumption::needs_bump(stopped, &wanted, has_old_disk)) {
            next.set_resumed_without_disks();
        }

        let expected_version = replaced.as_ref().map(|(_, version)| version);
        let Swapped::Won(version) = store.swap(expected_version, &next).await? else {
            return Ok(BucketResult::Lost);
        };
        self.registry.observe_manifest(&wanted);
        self.manifests.put(next.nonce, next, version);

        if let Some(new_log) = new_log {
            tracing::info!(
                event = "cluster_created",
                cluster_uid = store.cluster_uid().map(tracing::field::display),
                store = store.describe(),
                "the bucket had no cluster; created one"
            );
            log_bootstrap(new_log);
        }
        Ok(BucketResult::Done)
    }

    /// The additional fields of the object that a write replaces, with the *reach* brought up to date. R14: each write
    /// records how far the object log is known to extend, so that a later Primary notices missing chunks.
    fn with_reach(&self, replaced: Option<&stored::Extra>) -> stored::Extra {
        let mut fields = replaced.cloned().unwrap_or_default();
        let uploaded = LogReach::from(&self.local.uploaded());
        let has_uploaded_entries = uploaded.last_index.0 > 0;
        let local_reach = has_uploaded_entries.then_some(uploaded);

        // The reach never falls below what another node has recorded.
        if let Some(reach) = local_reach.max(self.registry.store.reach()) {
            reach.record(&mut fields);
        }
        fields
    }

    /// The manifest with this nonce, from the cache or else the bucket. `None` if the bucket no longer has that manifest.
    async fn manifest_with_nonce(
        &self,
        nonce: Nonce,
    ) -> Result<Option<(stored::ClusterManifest, Version)>, StartError> {
        if let Some(cached) = self.manifests.get(nonce) {
            return Ok(Some(cached));
        }
        let stored = self.registry.store.read_versioned().await?;
        Ok(stored.filter(|(manifest, _)| manifest.nonce == nonce))
    }

    /// The elector lock with this nonce, from the cache or else the bucket. `None` if the bucket no longer has that lock.
    async fn lock_with_nonce(&self, nonce: Nonce) -> Result<Option<(stored::ElectorLock, Version)>, StartError> {
        if let Some(cached) = self.locks.get(nonce) {
            return Ok(Some(cached));
        }
        let stored = self.registry.store.read_lock().await?;
        Ok(stored.filter(|(lock, _)| lock.nonce == nonce))
    }

    /// Reads the elector lock, and caches its version for a later compare-and-swap.
    async fn read_lock(&self) -> Result<BucketResult, StartError> {
        let Some((lock, version)) = self.registry.store.read_lock().await? else {
            return Ok(BucketResult::Lock(None));
        };

        let converted = ElectorLock {
            node_id: lock.node_id.clone(),
            session: lock.session,
            address: lock.address.clone(),
            counter: lock.counter,
            nonce: lock.nonce,
        };
        self.locks.put(lock.nonce, lock, version);
        Ok(BucketResult::Lock(Some(converted)))
    }

    /// Replaces the elector lock whose nonce is `expected` with `wanted`, or creates the lock if `expected` is `None`.
    /// Returns `Lost` if another write came first.
    async fn swap_lock(
        &self,
        expected: Option<Nonce>,
        wanted: ElectorLock,
        driver: &dyn ControlEvents,
    ) -> Result<BucketResult, StartError> {
        let store = &self.registry.store;
        let replaced = if let Some(nonce) = expected {
            let Some(current) = self.lock_with_nonce(nonce).await? else { return Ok(BucketResult::Lost) };
            Some(current)
        } else {
            // If this node knows a manifest, this fails unless the bucket has that manifest or a newer one.
            self.check_own_prefix().await?;
            None
        };

        // The lock also records the index and the time up to which the object log is complete.
        let mut extra = self.with_reach(replaced.as_ref().map(|(lock, _)| &lock.extra));
        if let Some(complete_until) = self.registry.complete_until.lock().take() {
            complete_until.record(&mut extra);
        }
        let mut next = stored::ElectorLock {
            schema_version: stored::SCHEMA_VERSION,
            cluster_id: self.registry.identity.cluster_name.clone(),
            node_id: wanted.node_id,
            session: wanted.session,
            address: wanted.address,
            counter: wanted.counter,
            nonce: wanted.nonce,
            extra,
        };

        // A node that challenges the holder writes the lock too, but leaves the holder's session in it.
        let is_holder = next.session == self.registry.me.session;
        if is_holder {
            // R23: a starting voter disregards a holder that knows no Primary, because an election may need that voter.
            let voters_elect = store.authority() != Authority::Bucket;
            next.set_leaderless(voters_elect && driver.is_leaderless());
        }

        let expected_version = replaced.as_ref().map(|(_, version)| version);
        let Swapped::Won(version) = store.swap_lock(expected_version, &next).await? else {
            return Ok(BucketResult::Lost);
        };
        self.locks.put(next.nonce, next, version);
        Ok(BucketResult::Done)
    }

    /// R23: a node creates a missing elector lock only while the bucket has its cluster's manifest. The prefix may have been
    /// emptied for a restore, which a lock of this cluster would spoil.
    async fn check_own_prefix(&self) -> Result<(), StartError> {
        let store = &self.registry.store;

        // A new cluster gets its lock before its first manifest.
        let Some(known) = store.newest() else { return Ok(()) };

        let is_bucket_current = store.read().await?.is_some_and(|stored| position(&stored) >= position(&known));
        if is_bucket_current {
            return Ok(());
        }

        Err(StartError::Config(format!(
            "objects {} and {} are missing or were replaced, but this node has a cluster's data: restore the bucket's objects, \
             or correct the bucket and prefix",
            layout::CLUSTER,
            layout::ELECTOR
        )))
    }

    /// Lists the registrations for the engine, and checks this node's own registration on the way.
    /// Ends the node if a newer process has registered under its name.
    async fn list_nodes(&self, driver: &dyn ControlEvents) -> Result<BucketResult, StartError> {
        let began = Instant::now();
        let registry = &self.registry;
        let Registry { me, store, .. } = &*self.registry;
        let mut listing = store.registrations().await?;

        // R24: if this database's registration was lost or overwritten, it is written again, provided that the database
        // holds the node's vote.
        if let Some(own_registration) = registry.own_registration()
            && !listing.iter().any(|listed| registry.is_own(listed))
        {
            restore(store, &own_registration, Claim::Vote).await?;
            listing = store.registrations().await?;
        }

        let nodes = listing.iter().map(registered).collect();
        let under_own_name = listing.iter().find(|listed| listed.node_id == me.node_id).cloned();
        driver.registrations_read(began, listing);
        let Some(stored) = under_own_name else { return Ok(BucketResult::Nodes(nodes)) };

        // The registry has just adopted the listing, except for old registrations that a rollback of the bucket brought
        // back. Those must not stop this node.
        let is_adopted = registry.known_registration(&me.node_id).is_some_and(|known| is_same_start(&known, &stored));
        if is_adopted && let Some(why) = displaced(me.incarnation, registry.boot(), &stored) {
            driver.displaced(why);
        }

        // Peers mark a node that they cannot reach as stopped. While this node is cut off from all of them, they would only
        // mark it again. A node that is shutting down keeps the mark.
        if stored.stopped && self.peers.any_connected() && !driver.is_leaving() {
            store.amend(&me.node_id, |current| self.clear_stopped_mark(current, driver)).await?;
        }
        Ok(BucketResult::Nodes(nodes))
    }

    /// Marks `registration` as running again, unless it belongs to another process or this node has begun to shut down.
    fn clear_stopped_mark(&self, registration: &mut Registration, driver: &dyn ControlEvents) {
        let is_deregistered = self.registry.is_this_start(registration) && registration.stopped;
        if is_deregistered && !driver.is_leaving() {
            tracing::info!(event = "registered_again", "this node was deregistered; registering again");
            // This clears `stopped` too.
            registration.set_lost(false);
        }
    }
}

/// Logs whether a new cluster used the bootstrap file. Call this only once the cluster is created, because the outcome may
/// change until then.
fn log_bootstrap(start: LogStart) {
    match start {
        LogStart::Keys(initial) => tracing::info!(
            event = "bootstrapped",
            entries = initial.entries,
            revision = initial.revision.0,
            "bootstrapping a new cluster from {}",
            layout::BOOTSTRAP
        ),
        LogStart::Log { file: true } => tracing::warn!(
            event = "bootstrap_not_used",
            "the bucket already has an object log, which the cluster keeps using: {} is ignored",
            layout::BOOTSTRAP
        ),
        LogStart::Log { file: false } | LogStart::Nothing => {}
    }
}

/// The reason to stop, if `other`, the registration under this node's name, is from a newer process. `incarnation` and `boot`
/// are this process's database and boot counter.
///
/// The newer process wins, unless this process holds the vote and has written its registration again (R24). If both kept
/// running, they would take the lock and leadership from each other forever, and on copies of one database they would
/// vote twice.
fn displaced(incarnation: Incarnation, boot: u64, other: &Registration) -> Option<String> {
    let is_same_database = other.incarnation == incarnation;
    let is_this_or_earlier_start = is_same_database && other.boot <= boot;
    if is_this_or_earlier_start {
        return None;
    }

    let how = if is_same_database { "on a copy of this database" } else { "with another database" };
    let addresses = [other.peer_urls.as_slice(), other.client_urls.as_slice()].concat();
    Some(format!(
        "another process has since started as node {}, {how} (its addresses: {}): give it another name, or \
         stop one of the two permanently",
        other.node_id,
        addresses.join(", ")
    ))
}

/// Marks a node's registration as stopped if it still names the database `incarnation`, and retries a lost compare-and-swap.
/// Keeps the nonce, by which the owning process recognizes its registration.
pub(crate) async fn mark_stopped(
    store: &ManifestStore,
    node_id: &NodeId,
    incarnation: Incarnation,
) -> Result<(), StartError> {
    while let Some((current, version)) = store.registration(node_id).await? {
        let is_other_database = current.incarnation != incarnation;
        if is_other_database || current.stopped {
            break;
        }

        let mut stopped = current;
        stopped.stop(unix_millis());

        // The reach is how far the object log is known to extend. Recording it lets a later start notice missing chunks.
        if let Some(reach) = store.reach() {
            reach.record(&mut stopped.extra);
        }

        if let Swapped::Won(_) = store.swap_registration(Some(&version), &stopped).await? {
            break;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use netsy_objects::calls::{CallOutcome, ObjectKind};
    use std::time::Duration;

    #[tokio::test]
    async fn an_invalid_bootstrap_file_is_retried_with_backoff() {
        let directory = tempfile::tempdir().expect("a directory");
        let buckets = crate::test_nodes::buckets(directory.path()).await;
        std::fs::create_dir_all(directory.path().join("store")).expect("the store's folder");
        let file = directory.path().join("store").join(layout::BOOTSTRAP);
        std::fs::write(&file, "no such file").expect("put there");
        let metrics = buckets.metrics.clone();
        let reads = || metrics.of(ObjectKind::Other).reads.count_of(CallOutcome::Success);
        let config = crate::config::tests::config(&directory.path().join("node"));
        let node = crate::test_nodes::start(config, buckets, None).await;
        let began = std::time::Instant::now();
        let before = reads();
        crate::test_nodes::eventually("the first read", || reads() > before).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        let count = reads() - before;
        let seconds = began.elapsed().as_secs();
        assert!(count <= 8 * seconds, "{count} reads in {seconds} s");

        std::fs::remove_file(&file).expect("removed");
        node.serving().await.expect("serves");
        node.finish().await;
    }

    #[tokio::test]
    async fn a_lost_lock_is_created_again_only_beside_the_clusters_manifest() {
        let directory = tempfile::tempdir().expect("a directory");
        let buckets = crate::test_nodes::buckets(directory.path()).await;
        let node = crate::test_nodes::alone_with_bucket_elections(directory.path(), buckets, 1).await;
        let [manifest, lock] = [layout::CLUSTER, layout::ELECTOR].map(|key| directory.path().join("store").join(key));
        let aside = directory.path().join("aside");
        std::fs::rename(&manifest, &aside).expect("moved");
        std::fs::remove_file(&lock).expect("removed");
        let reads = || node.components.metrics.store.of(ObjectKind::Elector).reads.count_of(CallOutcome::Missing);
        let before = reads();
        crate::test_nodes::eventually("two attempts", || lock.exists() || reads() >= before + 3).await;
        assert!(!lock.exists());
        std::fs::rename(&aside, &manifest).expect("moved back");
        crate::test_nodes::eventually("a new lock", || lock.exists()).await;
        node.finish().await;
    }

    #[test]
    fn a_newer_registration_of_the_same_name_displaces_the_node() {
        let name = |name| NodeId::new(name).expect("valid");
        let found = |node, incarnation, boot| stored::Registration {
            schema_version: stored::SCHEMA_VERSION,
            cluster_id: "c".into(),
            node_id: name(node),
            incarnation: Incarnation(incarnation),
            boot,
            stopped: false,
            client_urls: vec![],
            peer_urls: vec!["https://h:2380".into()],
            version: String::new(),
            nonce: Nonce(1),
            extra: Default::default(),
        };
        let why = |other| displaced(Incarnation(1), 3, &other);
        assert_eq!(why(found("a", 1, 3)), None);
        assert_eq!(why(found("a", 1, 2)), None, "an earlier start");
        let text = why(found("a", 1, 4)).expect("displaced");
        assert!(text.contains("on a copy of this database (its addresses: https://h:2380)"), "{text}");
        let text = why(found("a", 2, 1)).expect("displaced");
        assert!(text.contains("since started as node a, with another database"), "{text}");
    }
}
