//! Keeps a starting process from taking a name or a prefix from processes that are still alive (R23).
//!
//! This protects availability only. An owner that is paused or cut off from everything is replaced, and R11 keeps the
//! cluster safe.

use super::facts::{BucketView, Inquiry};
use super::plan::Owner;
use crate::cluster::authority::Authority;
use crate::cluster::cache::ClusterCache;
use crate::cluster::description::{Response, survey};
use crate::cluster::identity::fnv1a;
use crate::cluster::manifest_store::ManifestStore;
use crate::error::StartError;
use crate::host::random::nonce;
use crate::lifecycle::rules;
use crate::lifecycle::settings::NodeSettings;
use crate::refusal::{Refusal, StartFailure};
use netsy_api::ids::{ClusterUid, Incarnation, NodeId};
use netsy_objects::Version;
use netsy_objects::manifest::{ElectorLock, Registration};
use netsy_objects::member::UNSTARTED;
use netsy_runtime::simulation;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;
use tokio::time::Instant;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A steady Elector reads the lock this often if it is alone, and otherwise twice per `leader_timeout`.
const LOCK_READ_ALONE: Duration = Duration::from_secs(1);
/// Time for the Elector to renew the lock once it has read a challenge.
const CHALLENGE_RESPONSE: Duration = Duration::from_millis(1_500);
/// Indirect evidence must last this long. Peers take three seconds to notice that a machine is gone.
const EVIDENCE_TIMEOUT: Duration = Duration::from_secs(5);

/// Identifies the data directory's lock file until the machine restarts. Two processes cannot hold it at once.
pub(super) fn place(data_dir: &Path) -> Option<u64> {
    if let Some(simulator) = simulation::current() {
        // The file system's reuse of inodes is not deterministic.
        return Some(fnv1a(data_dir.as_os_str().as_encoded_bytes()) ^ simulator.boot_id());
    }
    let lock = netsy_localdb::LocalDb::lock_file(data_dir).metadata().ok()?;
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id");
    let boot = boot.unwrap_or_else(|_| rustix::system::uname().nodename().to_string_lossy().into_owned());
    Some(fnv1a(format!("{boot}/{}/{}", lock.dev(), lock.ino()).as_bytes()))
}

/// Looks for a live process with the ID `node`, or a live cluster that this process cannot reach.
pub(super) struct OwnerCheck<'a> {
    settings: &'a NodeSettings,
    store: &'a ManifestStore,
    node: &'a NodeId,
    uid: Option<ClusterUid>,
    place: Option<u64>,
    /// The database is unused, so even a stopped member keeps its name while its cluster runs.
    is_new: bool,
    /// The database, if it holds a vote. A process with another one yields to it.
    voter: Option<Incarnation>,
    /// Where the voters elect, a majority of copies serves by itself, and a second installation never joins. So a process
    /// that has not run here before must hear from the cluster, whatever its own registration says.
    must_hear_cluster: bool,
    /// For the nodes whose registrations the bucket has lost.
    cached: &'a [Registration],
}

/// The outcome of one survey of the nodes.
enum Survey {
    Clear,
    /// A node is connected with the earlier process, or has not noticed its end yet.
    Connected(Refusal),
    /// No registered node responds. The lock may show whether one is alive.
    Silent(ElectorLock, Version),
}

impl<'a> OwnerCheck<'a> {
    pub(super) fn of(inquiry: &Inquiry<'a>, view: &BucketView) -> Self {
        let mut check = Self::for_name(inquiry.settings, inquiry.store, &inquiry.settings.config.node_id, view.uid);
        let stored = view.registrations.iter().find(|r| r.node_id == *check.node);
        let has_run_here =
            stored.into_iter().chain(inquiry.cache.and_then(ClusterCache::own)).any(|r| check.is_here(r));
        let voters_elect = Authority::of(view.manifest.as_ref(), false) != Authority::Bucket;
        check.is_new = inquiry.binding.is_unused;
        if inquiry.holds_vote(view.manifest.as_ref()) {
            check.voter = inquiry.identity.as_ref().map(|identity| identity.incarnation);
        }
        check.must_hear_cluster = rules::must_hear_cluster(voters_elect, has_run_here);
        check.cached = inquiry.cache.map_or(&[], |cache| &cache.registrations);
        check
    }

    /// Checks the name alone.
    pub(super) fn for_name(
        settings: &'a NodeSettings,
        store: &'a ManifestStore,
        node: &'a NodeId,
        uid: Option<ClusterUid>,
    ) -> Self {
        let place = place(&settings.config.data_dir);
        Self { settings, store, node, uid, place, is_new: false, voter: None, must_hear_cluster: false, cached: &[] }
    }

    /// Asks the nodes once, and writes nothing.
    pub(super) async fn ask(&self, registrations: &[Registration]) -> Result<Owner, StartFailure> {
        Ok(match self.survey(registrations).await? {
            Survey::Clear => Owner::Absent,
            Survey::Connected(_) => Owner::Suspected,
            Survey::Silent(..) => Owner::Unknown,
        })
    }

    /// Asks the nodes, and challenges the Elector, until the outcome is certain. Fails if there is an owner.
    pub(super) async fn challenge(&self) -> Result<(), StartFailure> {
        let mut challenge = None;
        let mut first_evidence = None;
        loop {
            let registrations = self.store.registrations().await?;
            let evidence = match (self.survey(&registrations).await?, challenge) {
                (Survey::Clear, _) => return Ok(()),
                (Survey::Connected(refusal), _) => Some(refusal),
                (Survey::Silent(lock, version), None) => {
                    tracing::info!(event = "takeover_check", "checking that this node's earlier process is gone");
                    let counter = lock.counter;
                    let timeout = self.settings.config.leader_timeout;
                    let deadline = challenge_lock(self.store, &(lock, version), &registrations, timeout).await?;
                    challenge = Some((counter, deadline));
                    None
                }
                (Survey::Silent(lock, _), Some((counter, _)))
                    if lock.counter != counter && rules::holds_prefix(&lock, self.voter.is_some()) =>
                {
                    Some(self.refusal_by_lock(&registrations, lock))
                }
                (Survey::Silent(..), Some((_, deadline))) if Instant::now() >= deadline => return Ok(()),
                (Survey::Silent(..), Some(_)) => None,
            };
            if let Some(refusal) = evidence
                && first_evidence.get_or_insert_with(Instant::now).elapsed() >= EVIDENCE_TIMEOUT
            {
                return Err(refusal.into());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn survey(&self, registrations: &[Registration]) -> Result<Survey, StartFailure> {
        let earlier = self.earlier(registrations);
        let is_stopped = rules::is_cluster_stopped(registrations, &self.store.voters());
        if !rules::must_check_for_live_member() || earlier.is_none() && !self.must_hear_cluster || is_stopped {
            return Ok(Survey::Clear);
        }
        let lost = self.cached.iter().filter(|known| registrations.iter().all(|r| r.node_id != known.node_id));
        let nodes: Vec<_> = registrations.iter().chain(lost).cloned().collect();
        let mut responses = survey_cluster(self.settings, self.uid, &nodes).await;
        // A node that is already running may be found at one of its earlier URLs.
        responses.retain(|response| response.description.as_ref().is_none_or(|d| d.session != self.store.session));
        if let Some(earlier) = earlier {
            if responses.iter().any(|response| response.is_from(self.node)) {
                return Err(self.name_in_use(earlier, "it responds at its peer address", false).into());
            }
            if let Some(peer) = responses.iter().find(|peer| !earlier.stopped && peer.is_connected_with(earlier)) {
                let evidence = format!("{} is connected with it", peer.registration.node_id);
                return Ok(Survey::Connected(self.name_in_use(earlier, &evidence, false)));
            }
        }
        if responses.iter().any(|response| rules::vouches(response.description.as_ref())) {
            return Ok(Survey::Clear);
        }
        Ok(match self.store.read_lock().await? {
            // Without certificates, the other nodes may have been unreachable for that reason alone.
            Some((lock, version)) if self.settings.peer_tls.is_some() || lock.node_id == *self.node => {
                Survey::Silent(lock, version)
            }
            _ => Survey::Clear,
        })
    }

    /// The registration of another process that may still have this name.
    fn earlier<'r>(&self, registrations: &'r [Registration]) -> Option<&'r Registration> {
        let found = registrations.iter().find(|r| r.node_id == *self.node)?;
        let is_taken = !found.stopped || self.is_new && found.incarnation != UNSTARTED;
        let yields = self.voter.is_some_and(|voter| voter != found.incarnation);
        (is_taken && !yields && !self.is_here(found)).then_some(found)
    }

    fn is_here(&self, registration: &Registration) -> bool {
        self.place.is_some_and(|place| registration.is_at(place))
    }

    fn refusal_by_lock(&self, registrations: &[Registration], lock: ElectorLock) -> Refusal {
        let holder = lock.node_id;
        match self.earlier(registrations) {
            Some(earlier) if self.voter.is_none() => {
                let evidence =
                    format!("{holder} renews the elector lock, and no node of the cluster is reachable from here");
                self.name_in_use(earlier, &evidence, true)
            }
            _ => Refusal::PrefixInUse { store: self.store.location(), holder },
        }
    }

    fn name_in_use(&self, earlier: &Registration, evidence: &str, is_remote: bool) -> Refusal {
        let config = &self.settings.config;
        let addresses: Vec<_> = earlier.peer_urls.iter().chain(&earlier.client_urls).collect();
        let runs = if earlier.stopped { "has stopped" } else { "runs" };
        Refusal::NameInUse {
            data_dir: config.data_dir.clone(),
            store: self.store.describe(),
            name: config.cluster_id.clone(),
            node: earlier.node_id.clone(),
            member: format!("that {runs} at {addresses:?} ({evidence})"),
            is_remote,
        }
    }
}

/// Makes a live Elector renew the lock. Returns the time by which it will have.
pub(super) async fn challenge_lock(
    store: &ManifestStore,
    (lock, version): &(ElectorLock, Version),
    registrations: &[Registration],
    leader_timeout: Duration,
) -> Result<Instant, StartError> {
    // If the swap is lost, the holder has renewed the lock or another node has challenged it.
    store.swap_lock(Some(version), &ElectorLock { nonce: nonce()?, ..lock.clone() }).await?;
    let running = registrations.iter().filter(|r| !r.stopped).count();
    let next_read = if running == 1 && store.voters().len() <= 1 { LOCK_READ_ALONE } else { leader_timeout / 2 };
    Ok(Instant::now() + next_read + CHALLENGE_RESPONSE)
}

/// The responses of the running nodes of the cluster with identity `uid`.
pub(super) async fn survey_cluster<'a>(
    settings: &NodeSettings,
    uid: Option<ClusterUid>,
    registrations: &'a [Registration],
) -> Vec<Response<'a>> {
    // This process listens at its own address, but does not respond yet.
    let own_url = settings.config.advertise_peer.first();
    let others = registrations.iter().filter(|r| !r.stopped && r.peer_urls.first() != own_url);
    let mut responses = survey(settings.tls(), others.collect()).await;
    responses.retain(|r| r.description.as_ref().and_then(|d| d.cluster_uid).is_none_or(|other| Some(other) == uid));
    responses
}

impl Response<'_> {
    fn is_from(&self, node: &NodeId) -> bool {
        self.description.as_ref().map_or(&self.registration.node_id, |description| &description.node_id) == node
    }

    fn is_connected_with(&self, other: &Registration) -> bool {
        let mut connected = self.description.iter().flat_map(|description| &description.connected);
        connected.any(|(node, session)| *node == other.node_id && other.names_process(other.incarnation, *session))
    }
}
