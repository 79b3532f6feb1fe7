//! Admits a peer only if this node's bucket names its process.
//!
//! A copy of a bucket has the original's cluster id and peer addresses, and often its certificates. But every process
//! registers before it connects, and the copy's processes register in the copy.

use crate::cluster::Registry;
use crate::cluster::description::{Description, survey};
use crate::cluster::peers::PeerLinks;
use crate::cluster::registrations::keeps_name;
use crate::lifecycle::rules;
use netsy_api::ids::{NodeId, Session};
use netsy_objects::manifest::Registration;
use netsy_objects::object_log::ObjectLog;
use netsy_peer::Remote;
use netsy_protocol::delegation::Elections;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::time::Duration;

/// Well within the handshake's timeout, in which both sides may read.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// During an outage that the voters ride out, clients of a restarted voter wait for its admission.
const OUTAGE_READ_TIMEOUT: Duration = Duration::from_millis(100);
/// After a read has taken this long, a voter is asked whether it has given up on the bucket.
const SLOW_READ: Duration = Duration::from_millis(300);
/// How long a peer that the bucket cannot confirm gets to report its boot counter. Its registered address may be outdated.
const BOOT_TIMEOUT: Duration = Duration::from_millis(250);

/// The last process of each node that the bucket confirmed, so that reconnecting needs no bucket.
#[derive(Default)]
pub(crate) struct Admission(Mutex<HashMap<NodeId, Session>>);

impl Admission {
    /// `is_delegated` is whether the voters' delegation names the peer, which this node's manifest may not show yet.
    pub(crate) async fn check(
        &self,
        registry: &Registry,
        peers: &PeerLinks,
        log: &ObjectLog,
        remote: &Remote,
        is_delegated: bool,
        is_outage: bool,
    ) -> Result<(), String> {
        if self.0.lock().get(&remote.node_id) == Some(&remote.session) {
            return Ok(());
        }
        let names_it = |registration: &Registration| registration.names_process(remote.incarnation, remote.session);
        let known = registry.registrations();
        let known = known.iter().find(|registration| registration.node_id == remote.node_id);
        if !known.is_some_and(names_it) {
            if known.is_some_and(Registration::is_removed) {
                return Err(format!("{} has been permanently removed from the cluster", remote.node_id));
            }
            let timeout = if is_delegated && is_outage { OUTAGE_READ_TIMEOUT } else { READ_TIMEOUT };
            let (read, described) = tokio::select! {
                biased;
                read = tokio::time::timeout(timeout, registry.store.registration(&remote.node_id)) => (read.ok(), None),
                Some(peer) = reports_outage(registry, peers, known, remote), if is_delegated => (None, Some(peer)),
            };
            // R24: another database's registration says nothing against a voter, apart from the boot counter that it carries.
            let holds_vote = registry.store.known().is_some()
                && registry.store.newest().is_some_and(|m| keeps_name(&m, &remote.node_id, remote.incarnation));
            match read.and_then(Result::ok).flatten() {
                Some((stored, _)) if names_it(&stored) => {
                    // A bucket that was rolled back too lets an older disk register, with the counter after its own.
                    let known = known.filter(|_| registry.store.known().is_some());
                    known.map_or(Ok(()), |known| {
                        check_boot(registry, known, remote, Some(stored.boot.saturating_sub(1)))
                    })?;
                    registry.observe_start(stored);
                }
                Some((stored, _)) if stored.incarnation == remote.incarnation || stored.is_removed() || !holds_vote => {
                    let Some(peer) = describe(registry, peers, &stored, remote).await.filter(|peer| peer.unregistered)
                    else {
                        return Err(format!(
                            "this process of {} is not registered in {}, the bucket of {}: it uses another bucket or a \
                             copy, or a newer process has replaced it",
                            remote.node_id,
                            log.bucket().describe(),
                            registry.me.node_id
                        ));
                    };
                    known
                        .into_iter()
                        .chain([&stored])
                        .try_for_each(|known| check_boot(registry, known, remote, peer.boot))?;
                    return without_registration(registry, peers, log, Some(&stored), remote, is_delegated);
                }
                other => {
                    let other =
                        other.map(|(stored, _)| stored).filter(|stored| stored.boot_of(remote.incarnation).is_some());
                    if let Some(listed) = known.or(other.as_ref()) {
                        let asking = tokio::time::timeout(BOOT_TIMEOUT, describe(registry, peers, listed, remote));
                        let peer = if described.is_some() { described } else { asking.await.ok().flatten() };
                        let boot = peer.and_then(|peer| peer.boot);
                        if other.is_some() && boot.is_none() {
                            return Err(format!(
                                "another database has registered as {}, and this process does not respond at the registered \
                                 address: let it reach the bucket",
                                remote.node_id
                            ));
                        }
                        other.iter().chain(known).try_for_each(|known| check_boot(registry, known, remote, boot))?;
                    }
                    return without_registration(registry, peers, log, known, remote, is_delegated);
                }
            }
        }
        self.0.lock().insert(remote.node_id.clone(), remote.session);
        Ok(())
    }
}

/// An idle node may not have noticed an outage, and no read can confirm a peer that has started unregistered.
async fn reports_outage(
    registry: &Registry,
    peers: &PeerLinks,
    known: Option<&Registration>,
    remote: &Remote,
) -> Option<Description> {
    tokio::time::sleep(SLOW_READ).await;
    describe(registry, peers, known?, remote).await.filter(|peer| peer.unregistered)
}

/// The peer's description, if its database has registered before and the voters elect. The cluster may need the vote of a
/// process that runs without its bucket. One on a copy of the bucket has registered there, and says so.
async fn describe(
    registry: &Registry,
    peers: &PeerLinks,
    known: &Registration,
    remote: &Remote,
) -> Option<Description> {
    if registry.elections() != Elections::Voters || known.boot_of(remote.incarnation).is_none() {
        return None;
    }
    let known = Registration { peer_urls: peers.urls_of(&known.node_id, known.peer_urls.clone()), ..known.clone() };
    let responses = survey(peers.get().and_then(|peers| peers.tls()), vec![&known]).await;
    responses.into_iter().filter_map(|r| r.description).find(|own| own.session == remote.session)
}

/// R11: the members expose a backup that the bucket cannot.
fn check_boot(registry: &Registry, known: &Registration, remote: &Remote, boot: Option<u64>) -> Result<(), String> {
    match boot.zip(known.boot_of(remote.incarnation)).filter(|(boot, last)| rules::is_older_disk(*boot, *last)) {
        Some((boot, last)) => Err(format!(
            "{} runs on an older copy of its data directory: that has had {boot} starts, but {} knows of {last}. Start it on its \
             current disk, or move the data directory away so that it rebuilds once the bucket works",
            remote.node_id, registry.me.node_id
        )),
        None => Ok(()),
    }
}

/// A known database must be able to rejoin while the bucket is unreachable or has lost its registration.
fn without_registration(
    registry: &Registry,
    peers: &PeerLinks,
    log: &ObjectLog,
    known: Option<&Registration>,
    remote: &Remote,
    is_delegated: bool,
) -> Result<(), String> {
    let connected = peers.connected();
    let has_namesake = connected.iter().any(|other| other.node_id == remote.node_id && other.session != remote.session);
    let in_manifest = registry.manifest().is_some_and(|manifest| {
        manifest.primary.session == remote.session
            || manifest.election_participants().any(|voter| voter.incarnation == remote.incarnation)
    });
    let is_known = known.is_some_and(|known| known.incarnation == remote.incarnation && !known.is_removed());
    if (in_manifest || is_known || is_delegated) && !has_namesake {
        return Ok(());
    }
    Err(format!(
        "{} cannot read a registration of {} in {}: that node uses another bucket, or the bucket is unavailable",
        registry.me.node_id,
        remote.node_id,
        log.bucket().describe()
    ))
}
