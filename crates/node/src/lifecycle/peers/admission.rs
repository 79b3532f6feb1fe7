//! Admits a peer only if this node's bucket names its process.
//!
//! A copy of a bucket has the original's cluster id and peer addresses, and often its certificates. But every process
//! registers before it connects, and the copy's processes register in the copy.

use crate::api::Components;
use crate::cluster::authority::Authority;
use crate::cluster::description::{Description, describe_nodes};
use crate::cluster::registrations::keeps_name;
use crate::lifecycle::rules;
use netsy_api::ids::{NodeId, Session};
use netsy_objects::manifest::Registration;
use netsy_peer::Remote;
use netsy_protocol::quorum::Voter;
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
    pub(crate) async fn check(&self, node: &Components, remote: &Remote) -> Result<(), String> {
        if self.0.lock().get(&remote.node_id) == Some(&remote.session) {
            return Ok(());
        }
        let voter = Voter { node_id: remote.node_id.clone(), incarnation: remote.incarnation };
        let known = node.registry.registration(&voter.node_id);
        let is_delegated = node.driver.is_delegated_voter(&voter);
        if (Applicant { node, remote, known, is_delegated }).check().await? {
            self.0.lock().insert(voter.node_id, remote.session);
        }
        Ok(())
    }
}

/// A process that has connected.
struct Applicant<'a> {
    node: &'a Components,
    remote: &'a Remote,
    /// The last registration that this node has seen under its name.
    known: Option<Registration>,
    /// The voters' delegation names it, which this node's manifest may not show yet.
    is_delegated: bool,
}

impl Applicant<'_> {
    /// Fails unless it is admitted. Returns whether a registration names this very process.
    async fn check(&self) -> Result<bool, String> {
        let Components { registry, driver, .. } = self.node;
        let known = self.known.as_ref();
        let name = &self.remote.node_id;
        let database = self.remote.incarnation;
        let me = &registry.me.node_id;
        let names_it = |registration: &Registration| registration.names_process(database, self.remote.session);
        if known.is_some_and(names_it) {
            return Ok(true);
        }
        if known.is_some_and(Registration::is_removed) {
            return Err(format!("{name} has been permanently removed from the cluster"));
        }
        let timeout = if self.is_delegated && driver.lacks_bucket() { OUTAGE_READ_TIMEOUT } else { READ_TIMEOUT };
        let (read, described) = tokio::select! {
            biased;
            read = tokio::time::timeout(timeout, registry.store.registration(name)) => (read.ok(), None),
            Some(peer) = self.reports_outage(), if self.is_delegated => (None, Some(peer)),
        };
        let rests_on_disks = registry.store.authority() == Authority::Disks;
        // R24: another database's registration says nothing against a voter, apart from the boot counter that it carries.
        let holds_vote = rests_on_disks && registry.store.newest().is_some_and(|m| keeps_name(&m, name, database));
        match read.and_then(Result::ok).flatten().map(|(stored, _)| stored) {
            Some(stored) if names_it(&stored) => {
                // A bucket that was rolled back too lets an older disk register, with the counter after its own.
                self.check_boot(rests_on_disks.then(|| stored.boot.saturating_sub(1)), None)?;
                registry.observe_start(stored);
                return Ok(true);
            }
            Some(stored) if stored.incarnation == database || stored.is_removed() || !holds_vote => {
                let Some(peer) = self.describe(&stored).await.filter(|peer| peer.unregistered) else {
                    return Err(format!(
                        "this process of {name} is not registered in {}, the bucket of {me}: it uses another bucket or a \
                         copy, or a newer process has replaced it",
                        registry.store.describe()
                    ));
                };
                self.check_boot(peer.boot, Some(&stored))?;
                self.check_known(Some(&stored))?;
            }
            other => {
                let other = other.filter(|stored| stored.names_database(database));
                let peer = match (described, known.or(other.as_ref())) {
                    (None, Some(at)) => tokio::time::timeout(BOOT_TIMEOUT, self.describe(at)).await.ok().flatten(),
                    (described, _) => described,
                };
                let boot = peer.and_then(|peer| peer.boot);
                if other.is_some() && boot.is_none() {
                    return Err(format!(
                        "another database has registered as {name}, and this process does not respond at the registered \
                         address: let it reach the bucket"
                    ));
                }
                self.check_boot(boot, other.as_ref())?;
                self.check_known(known)?;
            }
        }
        Ok(false)
    }

    /// An idle node may not have noticed an outage, and no read can confirm a peer that has started unregistered.
    async fn reports_outage(&self) -> Option<Description> {
        tokio::time::sleep(SLOW_READ).await;
        self.describe(self.known.as_ref()?).await.filter(|peer| peer.unregistered)
    }

    /// Its description, if its database has registered before and the voters elect. The cluster may need the vote of a
    /// process that runs without its bucket. One on a copy of the bucket has registered there, and says so.
    async fn describe(&self, at: &Registration) -> Option<Description> {
        if self.node.registry.store.authority() == Authority::Bucket || !at.names_database(self.remote.incarnation) {
            return None;
        }
        describe_nodes(&self.node.peers, &[at]).await.into_iter().find(|own| own.session == self.remote.session)
    }

    /// R11: the members expose a backup that the bucket cannot, by the known registration or the `stored` one.
    fn check_boot(&self, boot: Option<u64>, stored: Option<&Registration>) -> Result<(), String> {
        let is_older =
            |boot| self.known.iter().chain(stored).any(|r| rules::is_older_disk(self.remote.incarnation, boot, r));
        match boot {
            Some(boot) if is_older(boot) => Err(format!(
                "{} runs on an older copy of its data directory: that has had {boot} starts, but {} knows of more. Start it \
                 on its current disk, or move the data directory away so that it rebuilds once the bucket works",
                self.remote.node_id, self.node.registry.me.node_id
            )),
            _ => Ok(()),
        }
    }

    /// A known database must be able to rejoin while the bucket is unreachable or has lost its registration.
    fn check_known(&self, known: Option<&Registration>) -> Result<(), String> {
        let Components { registry, peers, .. } = self.node;
        let remote = self.remote;
        let has_namesake =
            peers.connected().iter().any(|to| to.node_id == remote.node_id && to.session != remote.session);
        let in_manifest = registry.manifest().is_some_and(|manifest| {
            manifest.primary.session == remote.session
                || manifest.election_participants().any(|voter| voter.incarnation == remote.incarnation)
        });
        let is_known = known.is_some_and(|known| known.incarnation == remote.incarnation && !known.is_removed());
        if (in_manifest || is_known || self.is_delegated) && !has_namesake {
            return Ok(());
        }
        Err(format!(
            "{} cannot read a registration of {} in {}: that node uses another bucket, or the bucket is unavailable",
            registry.me.node_id,
            remote.node_id,
            registry.store.describe()
        ))
    }
}
