//! Keeps a starting process from taking a name or a prefix from processes that are still alive (R23).
//!
//! This protects availability only. An owner that is paused or cut off from everything is replaced, and R11 keeps the
//! cluster safe.

use super::challenge::Challenge;
use super::facts::StartChecks;
use super::fit::BucketView;
use super::plan::Owner;
use crate::cluster::manifest::authority::Authority;
use crate::cluster::manifest::cache::ClusterCache;
use crate::cluster::manifest::store::ManifestStore;
use crate::cluster::peers::description::{Response, survey};
use crate::lifecycle::rules;
use crate::lifecycle::settings::NodeSettings;
use crate::refusal::{Refusal, StartFailure};
use netsy_api::hash::fnv1a;
use netsy_api::ids::{ClusterIdentity, Incarnation, NodeId};
use netsy_bucket::control::manifest::{ElectorLock, Registration};
use netsy_bucket::control::member::UNSTARTED;
use netsy_objects::Version;
use netsy_runtime::simulation;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;
use tokio::time::Instant;

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Indirect evidence must last this long. Peers take three seconds to notice that a machine is gone.
const EVIDENCE_TIMEOUT: Duration = Duration::from_secs(5);

/// Identifies the data directory's lock file until the machine restarts. Two processes cannot hold it at once.
pub(super) fn lock_file_id(data_dir: &Path) -> Option<u64> {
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
    uid: Option<ClusterIdentity>,
    place: Option<u64>,
    /// The database is unused, so even a stopped member keeps its name while its cluster runs.
    is_new: bool,
    /// The local database, if it holds the node's vote. A process with another database then yields the name (R24).
    voter: Option<Incarnation>,
    /// Where the voters elect, a majority of copies serves by itself, and a second installation never joins. So a process
    /// that has not run here before must hear from the cluster, whatever its own registration says.
    must_hear_cluster: bool,
    /// The cached registrations, by which nodes are found whose registrations the bucket has lost.
    cached: &'a [Registration],
}

/// The outcome of one survey of the nodes.
enum Survey {
    /// Nothing suggests a live owner.
    Clear,
    /// A node is connected with the earlier process, or has not noticed its end yet.
    Connected(Refusal),
    /// No registered node responds. A challenge of this lock can show whether an Elector is alive.
    Silent(ElectorLock, Version),
}

impl<'a> OwnerCheck<'a> {
    /// Prepares the check that no live process has the starting node's name or the bucket's prefix.
    pub(super) fn of(checks: &StartChecks<'a>, view: &BucketView) -> Self {
        let mut check = Self::for_name(checks.settings, checks.store, &checks.settings.config.node_id, view.uid);
        check.is_new = checks.binding.is_unused;
        check.cached = checks.cache.map_or(&[], |cache| &cache.registrations);
        if checks.holds_vote(view.manifest.as_ref()) {
            check.voter = checks.identity.as_ref().map(|identity| identity.incarnation);
        }

        // "Here" is this data directory, since the machine last booted. A process anywhere else may run on a copied
        // disk, and where the voters elect, a majority of copies could serve by itself.
        let stored = view.registrations.iter().find(|registration| registration.node_id == *check.node);
        let cached = checks.cache.and_then(ClusterCache::own);
        let has_run_here = stored.into_iter().chain(cached).any(|registration| check.is_here(registration));
        let voters_elect = Authority::of(view.manifest.as_ref(), false) != Authority::Bucket;
        check.must_hear_cluster = rules::must_hear_cluster(voters_elect, has_run_here);
        check
    }

    /// Prepares only the check that no live process has the name `node`.
    pub(super) fn for_name(
        settings: &'a NodeSettings,
        store: &'a ManifestStore,
        node: &'a NodeId,
        uid: Option<ClusterIdentity>,
    ) -> Self {
        let place = lock_file_id(&settings.config.data_dir);
        Self { settings, store, node, uid, place, is_new: false, voter: None, must_hear_cluster: false, cached: &[] }
    }

    /// Asks the nodes once whether a live process has this node's name or the prefix, and writes nothing. If no
    /// registered node responds, only a [challenge](Self::challenge) can tell.
    pub(super) async fn ask(&self, registrations: &[Registration]) -> Result<Owner, StartFailure> {
        Ok(match self.survey(registrations).await? {
            Survey::Clear => Owner::Absent,
            Survey::Connected(_) => Owner::Suspected,
            Survey::Silent(..) => Owner::Unknown,
        })
    }

    /// Fails if a live process has this node's name or the bucket's prefix (R23). Polls the nodes until that is
    /// certain.
    ///
    /// If no registered node responds, this process rewrites the elector lock once. A live Elector responds by renewing
    /// it.
    pub(super) async fn challenge(&self) -> Result<(), StartFailure> {
        let mut pending_challenge: Option<Challenge> = None;
        let mut first_evidence_at = None;
        loop {
            let registrations = self.store.registrations().await?;
            let evidence = match (self.survey(&registrations).await?, &pending_challenge) {
                (Survey::Clear, _) => return Ok(()),
                (Survey::Connected(refusal), _) => Some(refusal),
                (Survey::Silent(lock, version), None) => {
                    tracing::info!(event = "takeover_check", "checking that this node's earlier process is gone");
                    let timeout = self.settings.config.leader_timeout;
                    pending_challenge =
                        Some(Challenge::send(self.store, lock, &version, &registrations, timeout).await?);
                    None
                }
                // A voter disregards the renewal of an Elector that knows no Primary.
                (Survey::Silent(lock, _), Some(challenge))
                    if challenge.is_answered_by(&lock) && rules::holds_prefix(&lock, self.voter.is_some()) =>
                {
                    Some(self.refusal_by_lock(&registrations, lock))
                }
                (Survey::Silent(..), Some(challenge)) if challenge.has_expired() => return Ok(()),
                (Survey::Silent(..), Some(_)) => None,
            };

            // Evidence of an owner must last, because peers take seconds to notice that a process is gone.
            if let Some(refusal) = evidence {
                let since = first_evidence_at.get_or_insert_with(Instant::now);
                if since.elapsed() >= EVIDENCE_TIMEOUT {
                    return Err(refusal.into());
                }
            }

            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Asks the nodes once for signs of a live process that has this node's name, or of a live cluster that this
    /// process cannot reach (R23). Fails if a process with the name responds itself.
    async fn survey(&self, registrations: &[Registration]) -> Result<Survey, StartFailure> {
        // A process in a new place may have to hear from the cluster even if no other process has registered its name.
        // `earlier` is the registration of another process that may still have this name. A process that ran in this
        // data directory does not count.
        let earlier = self.earlier(registrations);
        let has_reason_to_ask = earlier.is_some() || self.must_hear_cluster;
        let cluster_is_stopped = rules::is_cluster_stopped(registrations, &self.store.voters());
        if !rules::must_check_for_live_member() || !has_reason_to_ask || cluster_is_stopped {
            return Ok(Survey::Clear);
        }

        // The cache supplies the nodes whose registrations the bucket has lost.
        let is_lost = |cached: &&Registration| registrations.iter().all(|stored| stored.node_id != cached.node_id);
        let mut nodes = registrations.to_vec();
        nodes.extend(self.cached.iter().filter(is_lost).cloned());

        // A cluster without an identity gets it from the first node that starts, which may have happened meanwhile.
        let uid = if self.uid.is_some() { self.uid } else { self.store.read_identity().await? };
        let mut responses = survey_cluster(self.settings, uid, &nodes).await;

        // If this process already runs from its disk, it may have responded to itself at one of its earlier URLs.
        responses.retain(|response| response.description.session != self.store.session);

        if let Some(earlier) = earlier {
            if responses.iter().any(|response| response.description.node_id == *self.node) {
                return Err(self.name_in_use(earlier, "it responds at its peer address", false).into());
            }

            // A leftover connection with a process that has announced its stop proves nothing.
            if !earlier.stopped
                && let Some(peer) = responses.iter().find(|peer| peer.is_connected_with(earlier))
            {
                let evidence = format!("{} is connected with it", peer.registration.node_id);
                return Ok(Survey::Connected(self.name_in_use(earlier, &evidence, false)));
            }
        }

        let reaches_registered_node = responses.iter().any(|response| rules::is_registered(&response.description));
        if reaches_registered_node {
            return Ok(Survey::Clear);
        }

        // Without a lock, there is no Elector to challenge.
        let Some((lock, version)) = self.store.read_lock().await? else { return Ok(Survey::Clear) };

        // A process that does not know its TLS settings yet may have reached nobody for that reason alone. It
        // challenges only an Elector that has its own name.
        let knows_tls_settings = self.settings.peer_tls.is_some();
        let elector_has_this_name = lock.node_id == *self.node;
        Ok(if knows_tls_settings || elector_has_this_name { Survey::Silent(lock, version) } else { Survey::Clear })
    }

    /// The registration of another process that may still have this name.
    fn earlier<'r>(&self, registrations: &'r [Registration]) -> Option<&'r Registration> {
        let stored = registrations.iter().find(|registration| registration.node_id == *self.node)?;

        // Against a new database, even a stopped member keeps its name, unless it was only added and has never run.
        let is_kept_from_new_database = self.is_new && stored.incarnation != UNSTARTED;
        if stored.stopped && !is_kept_from_new_database {
            return None;
        }

        // R24: if the local database holds the node's vote, any other database yields the name.
        let yields_to_local_database = self.voter.is_some_and(|local| local != stored.incarnation);
        if yields_to_local_database {
            return None;
        }

        // A process that ran in this data directory has exited, because this process now holds the directory's lock.
        if self.is_here(stored) {
            return None;
        }
        Some(stored)
    }

    /// Whether `registration` was written from this very data directory, since the machine last booted.
    fn is_here(&self, registration: &Registration) -> bool {
        self.place.is_some_and(|place| registration.is_at(place))
    }

    /// The refusal after an unreachable Elector has renewed `lock`. It blames the name if another process has
    /// registered that name and the local database holds no vote, and otherwise the prefix.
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

    /// The refusal because the `earlier` process keeps this node's name. It `is_remote` if only the bucket shows signs
    /// of life.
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

/// The responses of the running nodes of the cluster with identity `uid`.
pub(super) async fn survey_cluster<'a>(
    settings: &NodeSettings,
    uid: Option<ClusterIdentity>,
    registrations: &'a [Registration],
) -> Vec<Response<'a>> {
    // This process listens at its own address, but does not respond yet.
    let own_url = settings.config.advertise_peer.first();
    let others = registrations.iter().filter(|node| !node.stopped && node.peer_urls.first() != own_url);
    let mut responses = survey(settings.tls(), others.collect()).await;

    // Another cluster may have reused an address.
    responses.retain(|response| response.description.cluster_uid == uid);
    responses
}

impl Response<'_> {
    /// Whether the responder reports a connection with the very process that wrote the registration `other`.
    fn is_connected_with(&self, other: &Registration) -> bool {
        let mut connected = self.description.connected.iter();
        connected.any(|(node, session)| *node == other.node_id && other.names_process(other.incarnation, *session))
    }
}
