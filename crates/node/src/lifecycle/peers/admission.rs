//! Admits a peer only if this node's bucket names its process.
//!
//! A copy of a bucket has the original's cluster id and peer addresses, and often its certificates. But every process
//! registers before it connects, and the copy's processes register in the copy.

use crate::cluster::manifest::authority::Authority;
use crate::cluster::members::registrations::keeps_name;
use crate::cluster::peers::description::{Description, describe_nodes};
use crate::handle::Components;
use crate::lifecycle::rules;
use netsy_api::ids::{NodeId, Session};
use netsy_bucket::control::manifest::Registration;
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
/// With this many confirmed processes, those that are neither connected nor voters are dropped.
const CONFIRMED_MAX: usize = 1_024;

/// Why a peer may not connect. Both nodes log it.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NotAdmitted {
    #[error("{0} has been permanently removed from the cluster")]
    Removed(NodeId),
    #[error(
        "this process of {peer} is not registered in {bucket}, the bucket of {me}: it uses another bucket or a copy, or a \
         newer process has replaced it"
    )]
    Unregistered { peer: NodeId, me: NodeId, bucket: String },
    #[error(
        "another database has registered as {0}, and this process does not respond at the registered address: let it reach \
         the bucket"
    )]
    Replaced(NodeId),
    #[error(
        "{peer} runs on an older copy of its data directory: that has had {boot} starts, but {me} knows of more. Start it on \
         its current disk, or move the data directory away so that it rebuilds once the bucket works"
    )]
    Backup { peer: NodeId, me: NodeId, boot: u64 },
    #[error(
        "{me} cannot read a registration of {peer} in {bucket}: that node uses another bucket, or the bucket is unavailable"
    )]
    Unknown { peer: NodeId, me: NodeId, bucket: String },
}

/// The last process of each node that the bucket confirmed, so that reconnecting needs no bucket.
#[derive(Default)]
pub(crate) struct Admission(Mutex<HashMap<NodeId, Session>>);

impl Admission {
    /// Fails unless the peer process `remote` may connect. Only a process that a registration has confirmed is
    /// remembered; any other is checked again whenever it reconnects.
    pub(crate) async fn check(&self, node: &Components, remote: &Remote) -> Result<(), NotAdmitted> {
        let was_confirmed = self.0.lock().get(&remote.node_id) == Some(&remote.session);
        if was_confirmed {
            return Ok(());
        }

        let voter = Voter { node_id: remote.node_id.clone(), incarnation: remote.incarnation };
        let known = node.registry.known_registration(&voter.node_id);
        let is_delegated_voter = node.driver.is_delegated_voter(&voter);
        let applicant = Applicant { node, remote, known, is_delegated_voter };

        if applicant.admit().await? == Admitted::ByRegistration {
            let mut confirmed = self.0.lock();
            if confirmed.len() >= CONFIRMED_MAX {
                confirmed.retain(|peer, _| node.peers.is_in_use(peer, &node.registry));
            }
            confirmed.insert(voter.node_id, remote.session);
        }
        Ok(())
    }
}

/// The grounds on which a peer is admitted.
#[derive(PartialEq, Eq)]
enum Admitted {
    /// A registration names this very process.
    ByRegistration,
    /// No registration confirms the process, but this node knows its database.
    AsKnownDatabase,
}

/// A process that has connected.
struct Applicant<'a> {
    node: &'a Components,
    remote: &'a Remote,
    /// The last registration that this node has seen under the peer's name.
    known: Option<Registration>,
    /// The peer is among the voters that may elect without the bucket, which this node's manifest may not show yet.
    is_delegated_voter: bool,
}

impl Applicant<'_> {
    /// Fails unless the connecting peer belongs to this cluster. Normally the registration under its name must name its
    /// very process. A known database can also be admitted if it runs without the bucket, or if the bucket cannot
    /// confirm it.
    async fn admit(&self) -> Result<Admitted, NotAdmitted> {
        let registry = &self.node.registry;
        let name = &self.remote.node_id;
        let database = self.remote.incarnation;
        let names_peer_process =
            |registration: &Registration| registration.names_process(database, self.remote.session);

        // The registration that this node has seen last may spare a read of the bucket.
        if let Some(known) = &self.known {
            if known.is_removed() {
                return Err(NotAdmitted::Removed(name.clone()));
            }
            if names_peer_process(known) {
                return Ok(Admitted::ByRegistration);
            }
        }

        let (stored, description) = self.read_registration().await;
        let disks_are_authority = registry.store.authority() == Authority::Disks;
        let peer_holds_vote = disks_are_authority
            && registry.store.newest().is_some_and(|manifest| keeps_name(&manifest, name, database));

        let Some(stored) = stored else {
            // The bucket is unavailable, or has no registration under the peer's name.
            return self.admit_unconfirmed(None, description).await;
        };

        if names_peer_process(&stored) {
            // A backup can register if the bucket was rolled back too. So the boot counter that the peer had before it
            // registered is compared with what this node remembers.
            if disks_are_authority {
                let boot_before_registering = stored.boot.saturating_sub(1);
                self.check_boot(Some(boot_before_registering), None)?;
            }
            registry.observe_start(stored);
            return Ok(Admitted::ByRegistration);
        }

        // R24: a voter keeps its name although another database has registered under it, unless the member was removed.
        let is_from_rival_database = stored.incarnation != database && !stored.is_removed();
        if peer_holds_vote && is_from_rival_database {
            return self.admit_unconfirmed(Some(stored), description).await;
        }

        self.admit_unregistered(&stored).await
    }

    /// Reads the registration under the peer's name, which is `None` if it is missing or the read fails or times out.
    /// If a voter reports first that it runs without the bucket, the read is abandoned and the voter's description is
    /// returned instead.
    async fn read_registration(&self) -> (Option<Registration>, Option<Description>) {
        let Components { registry, driver, .. } = self.node;

        // The voters keep serving during a bucket outage, so a restarted voter must not wait long for a hopeless read.
        let is_voter_during_outage = self.is_delegated_voter && driver.lacks_bucket();
        let timeout = if is_voter_during_outage { OUTAGE_READ_TIMEOUT } else { READ_TIMEOUT };

        tokio::select! {
            biased;
            read = tokio::time::timeout(timeout, registry.store.registration(&self.remote.node_id)) => match read {
                Ok(Ok(Some((stored, _)))) => (Some(stored), None),
                _ => (None, None),
            },
            Some(description) = self.reports_outage(), if self.is_delegated_voter => (None, Some(description)),
        }
    }

    /// Checks a peer under whose name the bucket has `stored` another process. The peer must report that it started
    /// without the bucket, or uses the bucket on the other side of a move (R31). Otherwise it has registered in a copy, or has
    /// been replaced.
    async fn admit_unregistered(&self, stored: &Registration) -> Result<Admitted, NotAdmitted> {
        let registry = &self.node.registry;
        let moves = registry.store.moves();
        let could_not_register = |peer: &Description| peer.unregistered || rules::is_across_move(peer.moves, moves);
        let Some(peer) = self.describe(stored).await.filter(could_not_register) else {
            let (peer, me) = self.names();
            return Err(NotAdmitted::Unregistered { peer, me, bucket: registry.store.describe() });
        };

        self.check_boot(Some(peer.boot), Some(stored))?;
        self.check_known(Some(stored))?;
        Ok(Admitted::AsKnownDatabase)
    }

    /// Checks a peer that the bucket can neither confirm nor refute. Either no registration could be read, or the peer
    /// is a voter under whose name a `rival` database has registered. `description` is the peer's, if it has been
    /// fetched already.
    async fn admit_unconfirmed(
        &self,
        rival: Option<Registration>,
        mut description: Option<Description>,
    ) -> Result<Admitted, NotAdmitted> {
        // A rival's registration matters only if it replaced the peer's, because it then carries the peer's boot
        // counter.
        let replacement = rival.filter(|rival| rival.names_database(self.remote.incarnation));
        let known = self.known.as_ref();

        // Either registration has an address at which to ask the peer for its boot counter.
        if description.is_none()
            && let Some(registration) = known.or(replacement.as_ref())
        {
            description = tokio::time::timeout(BOOT_TIMEOUT, self.describe(registration)).await.ok().flatten();
        }

        // A database that was replaced must show by its boot counter that it is no backup.
        let boot = description.map(|peer| peer.boot);
        if replacement.is_some() && boot.is_none() {
            return Err(NotAdmitted::Replaced(self.remote.node_id.clone()));
        }

        // An unknown boot counter passes. The peer must be known, and no other process of its node may be connected.
        self.check_boot(boot, replacement.as_ref())?;
        self.check_known(known)?;
        Ok(Admitted::AsKnownDatabase)
    }

    /// Gives a read of the bucket some time, and then returns the peer's description if the peer started without the
    /// bucket. No read can confirm such a peer, and this node may not have noticed the outage if it is idle.
    async fn reports_outage(&self) -> Option<Description> {
        tokio::time::sleep(SLOW_READ).await;
        self.describe(self.known.as_ref()?).await.filter(|peer| peer.unregistered)
    }

    /// Asks the connecting process for its description, at the addresses in `registration`. A process on a copy of the
    /// bucket reports that it has registered, which tells it apart from a process that runs without the bucket.
    async fn describe(&self, registration: &Registration) -> Option<Description> {
        // Only where the voters elect can the cluster need the vote of a process that has not registered.
        let elects_through_bucket = self.node.registry.store.authority() == Authority::Bucket;
        if elects_through_bucket {
            return None;
        }

        let database_has_registered_before = registration.names_database(self.remote.incarnation);
        if !database_has_registered_before {
            return None;
        }

        // Another process may listen at the registered address.
        let responses = describe_nodes(&self.node.peers, &[registration]).await;
        responses.into_iter().find(|responder| responder.session == self.remote.session)
    }

    /// Refuses a peer that runs on a restored backup, which has forgotten its promises (R11). A backup's `boot` counter
    /// is lower than that in the registration that this node remembers, or in the bucket's, which is `stored`. An
    /// unknown counter passes.
    fn check_boot(&self, boot: Option<u64>, stored: Option<&Registration>) -> Result<(), NotAdmitted> {
        let Some(boot) = boot else { return Ok(()) };
        let mut registrations = self.known.iter().chain(stored);
        let is_backup =
            registrations.any(|registration| rules::is_older_disk(self.remote.incarnation, boot, registration));
        if !is_backup {
            return Ok(());
        }

        let (peer, me) = self.names();
        Err(NotAdmitted::Backup { peer, me, boot })
    }

    /// Accepts a peer that this node knows from the manifest, from an earlier `registration`, or as a voter to which
    /// elections are delegated. Such a peer must be able to rejoin while the bucket is unreachable or has lost its
    /// registration.
    fn check_known(&self, registration: Option<&Registration>) -> Result<(), NotAdmitted> {
        let Components { registry, peers, .. } = self.node;
        let remote = self.remote;

        // An unconfirmed process may be a copy, and must not displace a connected process of the same node.
        let has_namesake =
            peers.connected().iter().any(|peer| peer.node_id == remote.node_id && peer.session != remote.session);

        let is_in_manifest = registry.manifest().is_some_and(|manifest| {
            let is_primary = manifest.primary.session == remote.session;
            is_primary || manifest.election_participants().any(|voter| voter.incarnation == remote.incarnation)
        });
        let has_registered_before =
            registration.is_some_and(|earlier| earlier.incarnation == remote.incarnation && !earlier.is_removed());
        let is_known = is_in_manifest || has_registered_before || self.is_delegated_voter;
        if is_known && !has_namesake {
            return Ok(());
        }

        let (peer, me) = self.names();
        Err(NotAdmitted::Unknown { peer, me, bucket: registry.store.describe() })
    }

    /// The IDs of the peer and of this node.
    fn names(&self) -> (NodeId, NodeId) {
        (self.remote.node_id.clone(), self.node.registry.me.node_id.clone())
    }
}
