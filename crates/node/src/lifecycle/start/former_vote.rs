//! A vote that a starting node can no longer cast, because its database is damaged or the node was renamed.
//!
//! The node marks the voter's registration as stopped, and the Primary then removes the voter under R10. Once the manifest
//! no longer names it, the remaining voters or the bucket hold everything that it acknowledged.

use super::owner::OwnerCheck;
use crate::cluster::Registry;
use crate::cluster::control::mark_stopped;
use crate::cluster::convert::from_stored;
use crate::cluster::manifest_store::ManifestStore;
use crate::cluster::peers::PeerLinks;
use crate::config::NodeConfig;
use crate::driver::Driver;
use crate::driver::requests::OperatorRequest;
use crate::error::StartError;
use crate::lifecycle::settings::NodeSettings;
use crate::refusal::{Refusal, StartFailure};
use netsy_api::ids::{Incarnation, NodeId};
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
    manifest.rule().election == 0 && manifest.kept.is_none()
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

    /// Requests the removal of `voter` and pauses. Returns false if the time is up or no other node could do it.
    pub(crate) async fn request(&self, voter: &NodeId) -> Result<bool, StartError> {
        let registrations = self.store.registrations().await?;
        let others =
            registrations.iter().any(|r| !r.stopped && r.node_id != *voter && r.node_id != self.config.node_id);
        let registered = registrations.iter().find(|r| r.node_id == *voter);
        let Some(registered) = registered.filter(|_| others && Instant::now() < self.deadline) else {
            return Ok(false);
        };
        mark_stopped(self.store, voter, registered.incarnation).await?;
        tokio::time::sleep(POLL_INTERVAL).await;
        Ok(true)
    }
}

/// Fails if elections need this database under another node id, and no Primary removes that voter.
pub(super) async fn check_renamed(
    settings: &NodeSettings,
    store: &ManifestStore,
    incarnation: Incarnation,
) -> Result<(), StartFailure> {
    let config = &settings.config;
    let mut removal = None;
    while let Some(manifest) = store.newest().as_ref().map(from_stored) {
        let is_former = |voter: &&Voter| voter.incarnation == incarnation && voter.node_id != config.node_id;
        let Some(former) = manifest.election_participants().find(is_former).filter(|_| !bucket_has_all(&manifest))
        else {
            break;
        };
        if removal.is_none() {
            // The vote that it gives up must not be that of a running original.
            OwnerCheck::for_name(settings, store, &former.node_id, store.cluster_uid()).challenge().await?;
        }
        if !removal.get_or_insert_with(|| Removal::new(config, store)).request(&former.node_id).await? {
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
    let mut known = Vec::new();
    loop {
        tokio::time::sleep(interval).await;
        let absent = disconnected_voters(&registry, &peers, &driver);
        let unchanged = !absent.is_empty() && absent == known;
        interval = if unchanged { (interval + interval / 8).min(POLL_INTERVAL_MAX) } else { POLL_INTERVAL };
        known = absent;
        for voter in &known {
            // The engine's own requests report a failing bucket.
            let Ok(Some((registration, _))) = registry.store.registration(&voter.node_id).await else { continue };
            if registration.stopped || registration.is_removed() {
                let removed = || registry.manifest().filter(|m| !m.is_voter(voter)).map(drop);
                let removal = driver.operate(OperatorRequest::RemoveNode(voter.node_id.clone()), removed);
                let outcome = tokio::time::timeout(REMOVAL_TIMEOUT, removal).await;
                tracing::debug!(voter = %voter.node_id, ?outcome, "requested the removal of a stopped voter");
            }
        }
    }
}

fn disconnected_voters(registry: &Registry, peers: &PeerLinks, driver: &Driver) -> Vec<Voter> {
    let (true, Some(manifest), Some(peers)) = (driver.role().is_primary(), registry.manifest(), peers.get()) else {
        return Vec::new();
    };
    let connected = peers.connected();
    let is_present =
        |voter: &Voter| voter.node_id == registry.me.node_id || connected.iter().any(|to| to.node_id == voter.node_id);
    manifest.voters.iter().filter(|voter| !is_present(voter)).cloned().collect()
}
