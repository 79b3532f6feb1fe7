//! Raises the cluster's [feature level](netsy_bucket::control::feature_level) once every member accepts a higher one.
//!
//! A binary that starts while the level rises is refused by the next manifest that it reads, so the check needs no lock.

use crate::cluster::Registry;
use crate::driver::Driver;
use crate::error::StartError;
use netsy_api::ids::NodeId;
use netsy_bucket::control::feature_level::FeatureLevel;
use netsy_bucket::control::manifest::Registration;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A stopped node may only be restarting. After this long it no longer holds the level back.
const STOPPED_MEMBER_TIMEOUT: Duration = Duration::from_secs(600);

/// The highest level up to `max` that all `members` accept.
fn common_level<'a>(max: FeatureLevel, members: impl Iterator<Item = &'a Registration>) -> FeatureLevel {
    members.map(Registration::feature_level_max).fold(max, Ord::min)
}

/// Raises the cluster's feature level when the members allow it. Returns once the manifest has this node's maximum.
pub(crate) async fn run(registry: Arc<Registry>, driver: Arc<Driver>) {
    let store = &registry.store;
    let max = store.feature_level_max;
    let stored_level = || store.newest().map(|manifest| manifest.feature_level());

    let mut active_ready_since = None;
    let mut level = stored_level();
    while level < Some(max) {
        let accepted = accepted_level(&registry, &driver, max, &mut active_ready_since).await;
        let accepted = accepted.unwrap_or_else(|error| {
            tracing::debug!(%error, "could not check the feature level; retrying");
            FeatureLevel::MIN
        });

        // The next write of the manifest raises the cluster to the approved level.
        store.approve_feature_level(accepted);
        if stored_level().is_some_and(|stored| stored < accepted) {
            driver.request_manifest_rewrite();
        }

        tokio::time::sleep(POLL_INTERVAL).await;
        let before = std::mem::replace(&mut level, stored_level());
        if let Some((before, current)) = before.zip(level)
            && current > before
        {
            tracing::info!(event = "feature_level", current = current.0, "the cluster uses a higher feature level");
        }
    }
}

/// The level up to `max` that this node may raise the cluster to now, or else the current level. Only the Primary raises the level.
///
/// A member is *active* if it runs or an election may need it. `active_ready_since` records, between calls, since when
/// all active members have accepted a higher level.
async fn accepted_level(
    registry: &Registry,
    driver: &Driver,
    max: FeatureLevel,
    active_ready_since: &mut Option<Instant>,
) -> Result<FeatureLevel, StartError> {
    let store = &registry.store;
    let level = store.feature_level();
    let Some(manifest) = registry.manifest() else { return Ok(level) };

    let is_active = |member: &Registration| {
        !member.stopped || manifest.election_participants().any(|voter| voter.node_id == member.node_id)
    };
    let cached = registry.known_registrations();
    let active_are_ready = common_level(max, cached.iter().filter(|member| is_active(member))) > level;
    if active_are_ready {
        active_ready_since.get_or_insert_with(Instant::now);
    } else {
        *active_ready_since = None;
    }

    // An inactive member may only be restarting, so it holds the level back until the timeout.
    let waits_for_inactive = active_ready_since.is_none_or(|since| since.elapsed() < STOPPED_MEMBER_TIMEOUT);
    let must_accept = |member: &&Registration| is_active(member) || waits_for_inactive;
    if common_level(max, cached.iter().filter(must_accept)) <= level {
        return Ok(level);
    }

    if !driver.role().is_primary() {
        // By reading the manifest, the store learns whether the Primary has raised the level.
        store.read().await?;
        return Ok(level);
    }

    let began = Instant::now();
    let fresh = store.registrations().await?;

    // The bucket may have lost the registration of a voter that runs an older release.
    let is_listed = |node: &NodeId| fresh.iter().any(|member| member.node_id == *node);
    let lists_every_voter = manifest.election_participants().all(|voter| is_listed(&voter.node_id));
    let accepted = if lists_every_voter { common_level(max, fresh.iter().filter(must_accept)) } else { level };

    driver.observe_registrations(began, fresh);
    Ok(accepted)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::handle::Node;
    use crate::lifecycle::start::Opened;
    use crate::test_nodes::buckets;
    use netsy_api::ids::{Incarnation, NodeId};
    use netsy_protocol::quorum::Voter;
    use std::path::Path;

    const LEVEL: u32 = FeatureLevel::MAX.0;

    async fn open(directory: &Path, name: &str, max: u32) -> Result<Opened, StartError> {
        let mut config = crate::config::tests::config(&directory.join(name));
        config.node_id = NodeId::new(name).expect("name");
        let mut settings = crate::NodeSettings::new(config);
        settings.feature_level_max = FeatureLevel(max);
        Opened::with_settings(&settings, buckets(directory).await).await
    }

    async fn stop(node: Node) {
        node.finish().await;
        node.components.local.readers.close();
    }

    /// The level that the node would raise its cluster to, if it supported the next one.
    async fn accepted(node: &Node) -> FeatureLevel {
        node.components.driver.refresh_registrations().await;
        accepted_level(&node.components.registry, &node.components.driver, FeatureLevel(LEVEL + 1), &mut None)
            .await
            .expect("checked")
    }

    /// Starts a node whose registration accepts the next level. Its own task never asks for that level.
    async fn start(directory: &Path) -> Node {
        let node = Node::start_on(open(directory, "a", LEVEL).await.expect("open"), None).expect("start");
        node.serving().await.expect("serves");
        let accept = |own: &mut Registration| own.set_feature_level_max(FeatureLevel(LEVEL + 1));
        node.components.registry.store.amend(&node.components.registry.me.node_id, accept).await.expect("amended");
        node
    }

    #[tokio::test]
    async fn the_next_level_is_accepted_once_the_last_member_accepts_it() {
        let directory = tempfile::tempdir().expect("a directory");
        let directory = directory.path();
        drop(open(directory, "b", LEVEL).await.expect("b registers"));
        let node = start(directory).await;
        assert_eq!(accepted(&node).await, FeatureLevel(LEVEL));

        drop(open(directory, "b", LEVEL + 1).await.expect("b is upgraded"));
        assert_eq!(accepted(&node).await, FeatureLevel(LEVEL + 1));
        stop(node).await;
    }

    #[tokio::test]
    async fn the_level_waits_for_a_voter_whose_registration_is_lost() {
        let directory = tempfile::tempdir().expect("a directory");
        drop(open(directory.path(), "b", LEVEL).await.expect("b registers"));
        let node = start(directory.path()).await;
        let registry = &node.components.registry;
        let old = NodeId::new("b").expect("name");
        let mut manifest = (*registry.manifest().expect("a manifest")).clone();
        manifest.voters.push(Voter { node_id: old.clone(), incarnation: Incarnation(1) });
        manifest.config_version += 100;
        registry.observe_manifest(&manifest);
        registry.store.delete_registrations(&[old]).await.expect("deleted");
        assert_eq!(accepted(&node).await, FeatureLevel(LEVEL));
        stop(node).await;
    }
}
