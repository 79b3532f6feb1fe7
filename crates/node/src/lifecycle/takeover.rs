//! Keeps a starting process from replacing the registration of one that is still alive (R13).
//!
//! This protects availability only. If the earlier process is paused or cut off from everything, the new one replaces it,
//! and R11 keeps the cluster safe.

use super::rules;
use super::settings::NodeSettings;
use crate::cluster::description::{Response, survey};
use crate::cluster::identity::fnv1a;
use crate::cluster::manifest_store::ManifestStore;
use crate::config::NodeConfig;
use crate::error::StartError;
use crate::host::random::nonce;
use netsy_api::ids::{ClusterUid, NodeId};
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
    if simulation::is_active() {
        // The file system's reuse of inodes is not deterministic.
        return Some(fnv1a(data_dir.as_os_str().as_encoded_bytes()));
    }
    let lock = netsy_localdb::LocalDb::lock_file(data_dir).metadata().ok()?;
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id");
    let boot = boot.unwrap_or_else(|_| rustix::system::uname().nodename().to_string_lossy().into_owned());
    Some(fnv1a(format!("{boot}/{}/{}", lock.dev(), lock.ino()).as_bytes()))
}

/// Fails if another process runs under the ID `me`. `uid` is the bucket's identity. A node with a new database also fails if
/// the member is only stopped, and its cluster runs out of this process's reach.
pub(super) async fn check(
    settings: &NodeSettings,
    store: &ManifestStore,
    me: &NodeId,
    uid: Option<ClusterUid>,
    is_new: bool,
) -> Result<(), StartError> {
    let config = &settings.config;
    let place = place(&config.data_dir);
    let is_in_use = |r: &Registration| {
        (!r.stopped || is_new && r.incarnation != UNSTARTED) && !place.is_some_and(|place| r.is_at(place))
    };
    if !rules::must_check_for_live_member() || !store.registration(me).await?.is_some_and(|(own, _)| is_in_use(&own)) {
        return Ok(());
    }
    let (mut challenge, mut first_evidence) = (None, None);
    loop {
        let registrations = store.registrations().await?;
        let Some(earlier) = registrations.iter().find(|r| r.node_id == *me && is_in_use(r)) else { return Ok(()) };
        if registrations.iter().all(|r| r.stopped) {
            return Ok(());
        }
        let responses = survey_cluster(settings, uid, &registrations).await;
        let evidence = if responses.iter().any(|response| response.is_from(me)) {
            return Err(refusal(config, store, earlier, "it responds at its peer address"));
        } else if let Some(peer) =
            responses.iter().find(|response| !earlier.stopped && response.is_connected_with(earlier))
        {
            Some(format!("{} is connected with it", peer.registration.node_id))
        } else if !responses.is_empty() {
            return Ok(());
        } else {
            let Some((lock, version)) = store.read_lock().await? else { return Ok(()) };
            if settings.peer_tls.is_none() && lock.node_id != *me {
                // The other nodes may have been unreachable only for lack of certificates.
                return Ok(());
            }
            match &challenge {
                None => {
                    tracing::info!(event = "takeover_check", "checking that this node's earlier process is gone");
                    let (counter, running) = (lock.counter, registrations.iter().filter(|r| !r.stopped).count());
                    let deadline = challenge_lock(store, &(lock, version), running, config.leader_timeout).await?;
                    challenge = Some((counter, deadline));
                    None
                }
                Some((counter, _)) if lock.counter != *counter => Some(format!(
                    "{} renews the elector lock, and no node of the cluster is reachable from here",
                    lock.node_id
                )),
                Some((_, deadline)) if Instant::now() >= *deadline => return Ok(()),
                Some(_) => None,
            }
        };
        if let Some(evidence) = evidence
            && first_evidence.get_or_insert_with(Instant::now).elapsed() >= EVIDENCE_TIMEOUT
        {
            return Err(refusal(config, store, earlier, &evidence));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Makes a live Elector renew the lock. Returns the time by which it will have, in a cluster of `running` nodes.
pub(super) async fn challenge_lock(
    store: &ManifestStore,
    (lock, version): &(ElectorLock, Version),
    running: usize,
    leader_timeout: Duration,
) -> Result<Instant, StartError> {
    // If the swap is lost, the holder has renewed the lock or another node has challenged it.
    store.swap_lock(Some(version), &ElectorLock { nonce: nonce()?, ..lock.clone() }).await?;
    let next_read = if running == 1 { LOCK_READ_ALONE } else { leader_timeout / 2 };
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

fn refusal(config: &NodeConfig, store: &ManifestStore, earlier: &Registration, evidence: &str) -> StartError {
    let addresses: Vec<_> = earlier.peer_urls.iter().chain(&earlier.client_urls).collect();
    let runs = if earlier.stopped { "has stopped" } else { "runs" };
    StartError::Config(format!(
        "the node ID {} of the cluster {:?} in {} belongs to the member that {runs} at {addresses:?} ({evidence}), so this \
         process, with the data directory {}, will not replace it. For a separate cluster, use another bucket or prefix, and \
         make a copy with `netsy restore`; for a further member, add one to the cluster, with another name and peer URL; to \
         replace that member, stop it first",
        earlier.node_id,
        config.cluster_id,
        store.describe(),
        config.data_dir.display()
    ))
}
