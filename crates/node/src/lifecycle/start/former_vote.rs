//! A vote that a starting node can no longer cast, because its database is damaged or the node was renamed.
//!
//! The node marks the voter's registration as stopped, and the Primary then removes the voter under R10. Once the manifest
//! no longer names it, the remaining voters or the bucket hold everything that it acknowledged.

use super::owner::OwnerCheck;
use crate::cluster::Registry;
use crate::cluster::manifest::convert::from_stored;
use crate::cluster::manifest::store::ManifestStore;
use crate::cluster::peers::PeerLinks;
use crate::config::NodeConfig;
use crate::driver::Driver;
use crate::driver::control::mark_stopped;
use crate::driver::requests::OperatorRequest;
use crate::error::StartError;
use crate::lifecycle::settings::NodeSettings;
use crate::refusal::{Refusal, StartFailure};
use netsy_api::ids::{Incarnation, NodeId};
use netsy_bucket::control::manifest::Registration;
use netsy_protocol::manifest::Manifest;
use netsy_protocol::quorum::Voter;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The Primary's interval grows to this while a voter stays disconnected.
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(5);
/// The starting node waits this long in addition to `leader_timeout`, which covers a failover.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether every acknowledged write is in the bucket (R5), so that no election needs any disk.
pub(crate) fn bucket_has_all(manifest: &Manifest) -> bool {
    // The election quorum is 0 where copies on disks never commit.
    let only_bucket_commits = manifest.rule().election == 0;
    let recovery_needs_a_disk = manifest.kept.is_some();
    only_bucket_commits && !recovery_needs_a_disk
}

/// A starting node's wait for the Primary to remove a voter.
pub(crate) struct Removal<'a> {
    config: &'a NodeConfig,
    store: &'a ManifestStore,
    deadline: Instant,
}

impl<'a> Removal<'a> {
    pub(crate) fn new(config: &'a NodeConfig, store: &'a ManifestStore) -> Self {
        Self { config, store, deadline: Instant::now() + config.leader_timeout + REMOVAL_TIMEOUT }
    }

    /// Marks the registration of `voter` as stopped, so that the Primary removes it, and pauses. Returns false if the
    /// voter has no registration, no other node runs that could remove it, or the time is up.
    pub(crate) async fn request(&self, voter: &NodeId) -> Result<bool, StartError> {
        let registrations = self.store.registrations().await?;
        let Some(registered) = registrations.iter().find(|node| node.node_id == *voter) else { return Ok(false) };

        // After a rename, `voter` is this node's former name.
        let is_other = |node: &Registration| node.node_id != *voter && node.node_id != self.config.node_id;
        let another_node_runs = registrations.iter().any(|node| is_other(node) && !node.stopped);
        if !another_node_runs || Instant::now() >= self.deadline {
            return Ok(false);
        }

        mark_stopped(self.store, voter, registered.incarnation).await?;
        tokio::time::sleep(POLL_INTERVAL).await;
        Ok(true)
    }
}

/// If elections need this database under another node ID, asks the Primary to remove that voter, and waits for the
/// removal. Fails if the time runs out, or if no other node runs.
pub(super) async fn check_renamed(
    settings: &NodeSettings,
    store: &ManifestStore,
    incarnation: Incarnation,
) -> Result<(), StartFailure> {
    let config = &settings.config;
    let mut removal = None;
    while let Some(manifest) = store.newest().as_ref().map(from_stored) {
        // No election needs any disk if the bucket has every acknowledged write.
        if bucket_has_all(&manifest) {
            break;
        }

        let has_former_name = |voter: &&Voter| voter.incarnation == incarnation && voter.node_id != config.node_id;
        let Some(former) = manifest.election_participants().find(has_former_name) else { break };

        // This database may be a copy, and must not give up the vote of an original that still runs.
        let is_first_round = removal.is_none();
        if is_first_round {
            OwnerCheck::for_name(settings, store, &former.node_id, store.cluster_uid()).challenge().await?;
        }

        let removal = removal.get_or_insert_with(|| Removal::new(config, store));
        // The request marks the former name's registration as stopped, and pauses.
        let may_still_be_removed = removal.request(&former.node_id).await?;
        if !may_still_be_removed {
            let data_dir = config.data_dir.clone();
            let node = config.node_id.clone();
            return Err(Refusal::RenamedVoter { data_dir, former: former.node_id.clone(), node }.into());
        }

        store.read().await?;
    }
    Ok(())
}

/// On the Primary, removes disconnected voters whose registration is marked as stopped or removed.
pub(crate) async fn remove_stopped_voters(registry: Arc<Registry>, peers: Arc<PeerLinks>, driver: Arc<Driver>) {
    let mut interval = POLL_INTERVAL;
    let mut previously_absent = Vec::new();
    loop {
        tokio::time::sleep(interval).await;

        // Each absent voter costs a read of the bucket, so the polling backs off while the same voters stay away.
        let absent = disconnected_voters(&registry, &peers, &driver);
        let backs_off = !absent.is_empty() && absent == previously_absent;
        interval = if backs_off { (interval + interval / 8).min(POLL_INTERVAL_MAX) } else { POLL_INTERVAL };

        for voter in &absent {
            // A failed read is not logged, because the engine's own requests report a failing bucket.
            let Ok(Some((registration, _))) = registry.store.registration(&voter.node_id).await else { continue };
            if registration.stopped || registration.is_removed() {
                let is_done = || registry.manifest().is_some_and(|manifest| !manifest.is_voter(voter));
                let request = OperatorRequest::RemoveNode(voter.node_id.clone());
                let removal = driver.operate(request, || is_done().then_some(()));
                let outcome = tokio::time::timeout(REMOVAL_TIMEOUT, removal).await;
                tracing::debug!(voter = %voter.node_id, ?outcome, "requested the removal of a stopped voter");
            }
        }
        previously_absent = absent;
    }
}

/// The other voters with which this Primary has no connection. Empty on a replica, and on a node without a peer
/// listener.
fn disconnected_voters(registry: &Registry, peers: &PeerLinks, driver: &Driver) -> Vec<Voter> {
    if !driver.role().is_primary() {
        return Vec::new();
    }
    let (Some(manifest), Some(peers)) = (registry.manifest(), peers.get()) else { return Vec::new() };

    let connected = peers.connected();
    let is_connected = |voter: &Voter| connected.iter().any(|peer| peer.node_id == voter.node_id);
    let others = manifest.voters.iter().filter(|voter| voter.node_id != registry.me.node_id);
    others.filter(|voter| !is_connected(voter)).cloned().collect()
}
