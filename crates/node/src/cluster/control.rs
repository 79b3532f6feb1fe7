//! Executes the engine's requests for the manifest, the elector lock and registrations (R1, R10, R11).

use crate::cluster::Registry;
use crate::cluster::authority::Authority;
use crate::cluster::convert::{elections_of, from_stored, registered, to_stored};
use crate::cluster::encryption;
use crate::cluster::founding::{self, Founders};
use crate::cluster::guard::position;
use crate::cluster::manifest_store::{ManifestStore, Swapped};
use crate::cluster::member_list::is_same_start;
use crate::cluster::peers::PeerLinks;
use crate::cluster::registrations::{Claim, restore};
use crate::error::StartError;
use crate::host::random::nonce;
use crate::log::LocalLog;
use crate::telemetry::{BucketHealth, settle};
use futures::TryFutureExt;
use netsy_api::ids::{Incarnation, NodeId, Nonce};
use netsy_objects::bootstrap::LogStart;
use netsy_objects::manifest::Registration;
use netsy_objects::object_log::ObjectLog;
use netsy_objects::reach::LogReach;
use netsy_objects::restore::listed_after;
use netsy_objects::{Version, bootstrap, keys, manifest as stored};
use netsy_protocol::command::StoreCall;
use netsy_protocol::delegation::Elections;
use netsy_protocol::event::StoreResult;
use netsy_protocol::manifest::{ElectorLock, Manifest};
use netsy_protocol::step::ClusterState;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::time::Instant;

/// Versions to cache. The engine swaps from the one that it last read or wrote.
const CACHED_VERSIONS_MAX: usize = 8;

/// What [`ControlCalls`] needs from the driver.
pub(crate) trait ControlEvents: Sync {
    /// Whether the local log has any entry.
    fn has_entries(&self) -> bool;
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
    Other(StoreResult),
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
    fn put(&self, nonce: Nonce, object: T, version: Version) {
        let mut all = self.0.lock();
        all.retain(|(known, _, _)| *known != nonce);
        all.push_back((nonce, object, version));
        if all.len() > CACHED_VERSIONS_MAX {
            all.pop_front();
        }
    }

    fn get(&self, nonce: Nonce) -> Option<(T, Version)> {
        self.0.lock().iter().find(|(known, _, _)| *known == nonce).map(|(_, o, v)| (o.clone(), v.clone()))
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
    /// Executes a coordination request. `elections` is the setting that a swap of the manifest writes.
    pub(crate) async fn call(
        &self,
        what: StoreCall,
        elections: Option<Elections>,
        driver: &dyn ControlEvents,
    ) -> Response {
        if let StoreCall::SwapManifest { manifest, .. } = &what
            && !self.may_elect(manifest, driver).await
        {
            // The engine reads the manifest and tries again.
            return Response::Other(StoreResult::Lost);
        }
        let mut waiting = self.health.control.call();
        let result = match what {
            StoreCall::ReadManifest => match self.read_manifest(driver).await {
                Ok(Some(state)) => {
                    settle(&mut waiting, None);
                    return Response::Manifest(state);
                }
                absent => absent.map(|_| StoreResult::Manifest(None)),
            },
            StoreCall::SwapManifest { expected, manifest } => self.swap_manifest(expected, *manifest, elections).await,
            StoreCall::ReadLock => self.read_lock().await,
            StoreCall::SwapLock { expected, lock } => self.swap_lock(expected, *lock, driver).await,
            StoreCall::ListNodes => self.list_nodes(driver).await,
            StoreCall::MarkStopped { node_id, incarnation } => {
                mark_stopped(&self.registry.store, &node_id, incarnation).await.map(|()| StoreResult::Done)
            }
            StoreCall::LoadLog | StoreCall::CreateSeal { .. } | StoreCall::CheckSeal { .. } => {
                let why = "not a coordination call: it belongs to the object log";
                return Response::Other(StoreResult::Refused(why.to_string()));
            }
        };
        settle(&mut waiting, result.as_ref().err());
        Response::Other(result.unwrap_or_else(crate::cluster::convert::failed_call))
    }

    /// R16: whether the bucket takes writes, and has what a Primary that the Elector chooses will need.
    pub(crate) async fn test_bucket(&self) -> Result<bool, StartError> {
        let store = &self.registry.store;
        let me = &self.registry.me;
        let tail = self.local.uploaded().seq;
        let has_tail = async {
            let has_tail = self.object_log.list_chunks(listed_after(tail)).await?.end() >= tail;
            if !has_tail {
                store.guard.damaged.notify_one();
            }
            Ok::<_, StartError>(has_tail)
        };
        let takes_writes = async {
            let own = store.registration(&me.node_id).await?.filter(|(own, _)| own.incarnation == me.incarnation);
            let Some((own, version)) = own else {
                store.guard.suspected.notify_one();
                return Ok(false);
            };
            let swapped = store.swap_registration(Some(&version), &Registration { nonce: nonce()?, ..own }).await?;
            Ok(matches!(swapped, Swapped::Won(_)))
        };
        let (manifest, has_tail, takes_writes) = futures::try_join!(store.read().err_into(), has_tail, takes_writes)?;
        Ok(manifest.is_some() && has_tail && takes_writes)
    }

    /// R13: holds back an election that no voter takes part in.
    async fn may_elect(&self, wanted: &Manifest, driver: &dyn ControlEvents) -> bool {
        let Self { registry, peers, .. } = self;
        let current = self.registry.store.newest();
        if !founding::has_formed(current.as_ref()) {
            return self.founders.are_present(registry, peers, true).await;
        }
        // A term that was resumed from the disks brings its voters (R21).
        if !wanted.voters.is_empty()
            || !current.is_some_and(|current| current.voters.is_empty() && wanted.term > current.term)
        {
            return true;
        }
        if !driver.has_entries() && !self.founders.are_present(registry, peers, false).await {
            return false;
        }
        let may_resume = founding::may_resume(registry, peers, self.keeps_vote && driver.has_entries()).await;
        may_resume.map_err(|why| driver.displaced(why)).unwrap_or(false)
    }

    async fn read_manifest(&self, driver: &dyn ControlEvents) -> Result<Option<ClusterState>, StartError> {
        // Check before the read, because a cluster may be created during it.
        let cluster_exists = self.registry.manifest().is_some() || driver.has_entries();
        let found = self.registry.store.read_versioned().await?;
        if found.is_none() && cluster_exists {
            // If the manifest were reported as absent, the Elector would create a new cluster with itself as the only
            // voter, and could lead without the writes that the others acknowledged.
            return Err(StartError::Config(format!(
                "object {} is missing, but this node has a cluster's data: restore the bucket's objects, or correct \
                 the bucket and prefix",
                keys::CLUSTER
            )));
        }
        Ok(found.map(|(manifest, version)| {
            let known = from_stored(&manifest);
            let elections = elections_of(&manifest);
            self.registry.observe_manifest(&known);
            self.manifests.put(manifest.nonce, manifest, version);
            ClusterState { manifest: known, elections }
        }))
    }

    async fn swap_manifest(
        &self,
        expected: Option<Nonce>,
        wanted: Manifest,
        elections: Option<Elections>,
    ) -> Result<StoreResult, StartError> {
        let store = &self.registry.store;
        let mut before = None;
        let mut encryption = None;
        let mut beginning = None;
        if let Some(nonce) = expected {
            before = match self.manifests.get(nonce) {
                None => store.read_versioned().await?.filter(|(manifest, _)| manifest.nonce == nonce),
                remembered => remembered,
            };
            if before.is_none() {
                return Ok(StoreResult::Lost);
            }
        } else {
            // Before the first chunk is written.
            encryption = encryption::begin(store, &**self.object_log.bucket()).await?;
            let begun = bootstrap::begin(&self.object_log).await;
            if begun.is_err() && matches!(store.read().await, Ok(Some(_))) {
                // Another node has created the cluster in the meantime, so the bootstrap file no longer matters.
                return Ok(StoreResult::Lost);
            }
            beginning = Some(begun?);
        }
        let mut next = to_stored(&wanted, self.with_reach(before.as_ref().map(|(manifest, _)| &manifest.extra)));
        if let Some(elections) = elections {
            netsy_objects::elections::record(elections == Elections::Voters, &mut next.extra);
        }
        if let Some(state) = encryption {
            next.set_encryption(state);
        }
        let Swapped::Won(version) = store.swap(before.as_ref().map(|(_, version)| version), &next).await? else {
            return Ok(StoreResult::Lost);
        };
        self.registry.observe_manifest(&wanted);
        self.manifests.put(next.nonce, next, version);
        if let Some(beginning) = beginning {
            tracing::info!(
                event = "cluster_created",
                cluster_uid = store.cluster_uid().map(tracing::field::display),
                store = store.describe(),
                "the bucket had no cluster; created one"
            );
            log_bootstrap(beginning);
        }
        Ok(StoreResult::Done)
    }

    /// The additional fields of the object that a write replaces, with the log's reach brought up to date.
    fn with_reach(&self, before: Option<&stored::Extra>) -> stored::Extra {
        let mut fields = before.cloned().unwrap_or_default();
        let uploaded = Some(LogReach::from(&self.local.uploaded())).filter(|reach| reach.last_index.0 > 0);
        if let Some(reach) = uploaded.max(self.registry.store.reach()) {
            reach.record(&mut fields);
        }
        fields
    }

    async fn read_lock(&self) -> Result<StoreResult, StartError> {
        let found = self.registry.store.read_lock().await?;
        Ok(StoreResult::Lock(found.map(|(lock, version)| {
            let known = ElectorLock {
                node_id: lock.node_id.clone(),
                session: lock.session,
                address: lock.address.clone(),
                counter: lock.counter,
                nonce: lock.nonce,
            };
            self.locks.put(lock.nonce, lock, version);
            known
        })))
    }

    async fn swap_lock(
        &self,
        expected: Option<Nonce>,
        wanted: ElectorLock,
        driver: &dyn ControlEvents,
    ) -> Result<StoreResult, StartError> {
        let remembered = &self.locks;
        let before = match expected {
            None => self.check_own_prefix().await.map(|()| None)?,
            Some(nonce) => match remembered.get(nonce) {
                Some(found) => Some(found),
                None => match self.registry.store.read_lock().await? {
                    Some((lock, version)) if lock.nonce == nonce => Some((lock, version)),
                    _ => return Ok(StoreResult::Lost),
                },
            },
        };
        let mut extra = self.with_reach(before.as_ref().map(|(lock, _)| &lock.extra));
        if let Some(complete_until) = self.registry.complete_until.lock().take() {
            complete_until.record(&mut extra);
        }
        let is_renewal = wanted.session == self.registry.me.session;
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
        if is_renewal {
            next.set_leaderless(self.registry.store.authority() != Authority::Bucket && driver.is_leaderless());
        }
        Ok(match self.registry.store.swap_lock(before.as_ref().map(|(_, version)| version), &next).await? {
            Swapped::Won(version) => {
                remembered.put(next.nonce, next, version);
                StoreResult::Done
            }
            Swapped::Lost => StoreResult::Lost,
        })
    }

    /// R23: a missing lock may mean that the prefix was emptied for a restore, which a lock of this cluster would spoil.
    async fn check_own_prefix(&self) -> Result<(), StartError> {
        let store = &self.registry.store;
        let Some(known) = store.newest() else { return Ok(()) };
        if store.read().await?.is_some_and(|found| position(&found) >= position(&known)) {
            return Ok(());
        }
        Err(StartError::Config(format!(
            "objects {} and {} are missing or were replaced, but this node has a cluster's data: restore the bucket's objects, \
             or correct the bucket and prefix",
            keys::CLUSTER,
            keys::ELECTOR
        )))
    }

    async fn list_nodes(&self, driver: &dyn ControlEvents) -> Result<StoreResult, StartError> {
        let began = Instant::now();
        let registry = &self.registry;
        let Registry { me, store, .. } = &*self.registry;
        let mut found = store.registrations().await?;
        if let Some(own) = registry.own_registration()
            && !found.iter().any(|r| registry.is_own(r))
        {
            restore(store, &own, Claim::Vote).await?;
            found = store.registrations().await?;
        }
        let nodes = found.iter().map(registered).collect();
        let stored = found.iter().find(|r| r.node_id == me.node_id).cloned();
        driver.registrations_read(began, found);
        let Some(stored) = stored else { return Ok(StoreResult::Nodes(nodes)) };
        // What a rollback has brought back does not become the known registration.
        if registry.registration(&me.node_id).is_some_and(|known| is_same_start(&known, &stored))
            && let Some(why) = displaced(me.incarnation, registry.boot(), &stored)
        {
            driver.displaced(why);
        }
        // Do not register again while cut off from all peers: they would deregister this node again.
        if stored.stopped && self.peers.any_connected() && !driver.is_leaving() {
            let register_again = |found: &mut Registration| {
                if registry.is_this_start(found) && found.stopped && !driver.is_leaving() {
                    tracing::info!(event = "registered_again", "this node was deregistered; registering again");
                    found.set_lost(false);
                }
            };
            store.amend(&me.node_id, register_again).await?;
        }
        Ok(StoreResult::Nodes(nodes))
    }
}

/// Call it only once the cluster is created; until then the outcome may change.
fn log_bootstrap(beginning: LogStart) {
    match beginning {
        LogStart::Keys(begun) => tracing::info!(
            event = "bootstrapped",
            entries = begun.entries,
            revision = begun.revision.0,
            "bootstrapping a new cluster from {}",
            keys::BOOTSTRAP
        ),
        LogStart::Log { file: true } => tracing::warn!(
            event = "bootstrap_not_used",
            "the bucket already has an object log, which the cluster keeps using: {} is ignored",
            keys::BOOTSTRAP
        ),
        LogStart::Log { file: false } | LogStart::Nothing => {}
    }
}

/// Detects that another process has since registered under this node's name. Unless this one holds the vote (R24), the newer
/// registration wins. If both kept running, they would take the lock and leadership from each other forever, and on copies of
/// one database they would vote twice.
fn displaced(own: Incarnation, boot: u64, other: &Registration) -> Option<String> {
    let how = match other.incarnation == own {
        true if other.boot > boot => "on a copy of this database",
        true => return None,
        false => "with another database",
    };
    Some(format!(
        "another process has since started as node {}, {how} (its addresses: {}): give it another name, or \
         stop one of the two permanently",
        other.node_id,
        other.peer_urls.iter().chain(&other.client_urls).cloned().collect::<Vec<_>>().join(", ")
    ))
}

/// Marks a registration as stopped. Keeps the nonce, by which the owning process recognizes it.
pub(crate) async fn mark_stopped(
    store: &ManifestStore,
    node_id: &NodeId,
    incarnation: Incarnation,
) -> Result<(), StartError> {
    while let Some((found, version)) = store.registration(node_id).await? {
        if found.incarnation != incarnation || found.stopped {
            break;
        }
        let mut stopped = stored::Registration { stopped: true, ..found };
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
    use crate::api::Node;
    use netsy_objects::calls::{CallOutcome, ObjectKind};
    use std::time::Duration;

    #[tokio::test]
    async fn an_invalid_bootstrap_file_is_retried_with_backoff() {
        let directory = tempfile::tempdir().expect("a directory");
        let buckets = crate::test_nodes::buckets(directory.path()).await;
        std::fs::create_dir_all(directory.path().join("store")).expect("the store's folder");
        let file = directory.path().join("store").join(keys::BOOTSTRAP);
        std::fs::write(&file, "no such file").expect("put there");
        let metrics = buckets.metrics.clone();
        let reads = || metrics.of(ObjectKind::Other).reads.count_of(CallOutcome::Success);
        let config = crate::config::tests::config(&directory.path().join("node"));
        let node = Node::start(config, buckets, None).await.expect("starts");
        let before = reads();
        while reads() == before {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert!(reads() - before <= 8, "{} reads in a second", reads() - before);
        std::fs::remove_file(&file).expect("removed");
        node.serving().await.expect("serves");
        node.finish().await;
    }

    #[tokio::test]
    async fn a_lost_lock_is_created_again_only_beside_the_clusters_manifest() {
        let directory = tempfile::tempdir().expect("a directory");
        let node = crate::test_nodes::alone(directory.path(), |config| config.copies_min = 1).await;
        let [manifest, lock] = [keys::CLUSTER, keys::ELECTOR].map(|key| directory.path().join("store").join(key));
        let aside = directory.path().join("aside");
        std::fs::rename(&manifest, &aside).expect("moved");
        std::fs::remove_file(&lock).expect("removed");
        let reads = || node.0.metrics.store.of(ObjectKind::Elector).reads.count_of(CallOutcome::Missing);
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
