//! Raises the cluster's [feature level](netsy_bucket::control::feature_level) once every member accepts a higher one.
//!
//! A binary that starts while the level rises is refused by the next manifest that it reads, so the check needs no lock.

use crate::cluster::Registry;
use crate::cluster::manifest_store::ManifestStore;
use crate::config::NodeConfig;
use crate::driver::Driver;
use crate::error::StartError;
use netsy_api::ids::{NodeId, check_name};
use netsy_bucket::control::feature_level::FeatureLevel;
use netsy_bucket::control::manifest::{ClusterManifest, Registration};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A stopped node may only be restarting. After this long it no longer holds the level back.
const STOPPED_MEMBER_TIMEOUT: Duration = Duration::from_secs(600);

/// The highest level that this node and all `members` accept.
fn common_level<'a>(store: &ManifestStore, members: impl Iterator<Item = &'a Registration>) -> FeatureLevel {
    members.map(Registration::feature_level_max).fold(store.feature_level_max, Ord::min)
}

/// Before a starting node registers, checks that the feature level allows its node ID, and chooses the level of a
/// cluster that it may create. `manifest` is `None` if the cluster does not exist yet.
pub(crate) fn admit(
    store: &mut ManifestStore,
    config: &NodeConfig,
    manifest: Option<&ClusterManifest>,
    registrations: &[Registration],
) -> Result<(), StartError> {
    let level = store.feature_level();
    let max = store.feature_level_max;
    if level > max {
        tracing::warn!(
            event = "feature_level_not_held",
            current = level.0,
            max = max.0,
            "NETSY_FEATURE_LEVEL_MAX has no effect: the cluster is already at a higher level, which cannot be lowered"
        );
    }

    // A level above the minimum comes from an existing cluster, and allows every node ID.
    if level > FeatureLevel::MIN {
        return Ok(());
    }

    // Level 1 allows only short lower-case names.
    let needs_level_2 = check_name("node id", config.node_id.as_str()).is_err();
    if manifest.is_some() && !needs_level_2 {
        return Ok(());
    }

    let others = registrations.iter().filter(|other| other.node_id != config.node_id && !other.stopped);
    let common = common_level(store, others);
    if needs_level_2 && common == FeatureLevel::MIN {
        return Err(StartError::Config(format!(
            "node id {:?} needs feature level 2, and the cluster is at level 1: upgrade every node and unset \
             NETSY_FEATURE_LEVEL_MAX or its flag, or use up to 32 lower-case letters, digits and single hyphens",
            config.node_id.as_str()
        )));
    }

    store.initial_feature_level = common;
    Ok(())
}

/// Raises the cluster's feature level when the members allow it, and rewrites this node's registration in each new
/// level's format. Returns once the cluster and the registration are at this node's maximum.
pub(crate) async fn run(registry: Arc<Registry>, driver: Arc<Driver>) {
    let mut upgrade = Upgrade::new(&registry);
    while upgrade.level < registry.store.feature_level_max || !upgrade.registration_is_current {
        tokio::time::sleep(POLL_INTERVAL).await;
        upgrade.round(&registry, &driver).await;
    }
}

/// What [`run`] remembers between rounds.
struct Upgrade {
    level: FeatureLevel,
    active_ready_since: Option<Instant>,
    registration_is_current: bool,
}

impl Upgrade {
    fn new(registry: &Registry) -> Self {
        Self { level: registry.store.feature_level(), active_ready_since: None, registration_is_current: false }
    }

    /// Requests the feature level that the members accept, and rewrites this node's registration unless the registration is
    /// known to have the current level's format.
    async fn round(&mut self, registry: &Registry, driver: &Driver) {
        let accepted = accepted_level(registry, driver, &mut self.active_ready_since).await.unwrap_or_else(|error| {
            tracing::debug!(%error, "could not check the feature level; retrying");
            FeatureLevel::MIN
        });

        // The next write of the manifest raises the cluster to the approved level.
        registry.store.approve_feature_level(accepted);
        if accepted > registry.store.feature_level() {
            driver.request_manifest_rewrite();
        }

        let level_has_risen = registry.store.feature_level() > self.level;
        if level_has_risen {
            self.level = registry.store.feature_level();
            self.registration_is_current = false;
            tracing::info!(event = "feature_level", current = self.level.0, "the cluster uses a higher feature level");
        }

        if !self.registration_is_current {
            self.registration_is_current = rewrite_registration(registry).await.is_ok();
        }
    }
}

/// The level that this node may raise the cluster to now, or else the current level. Only the Primary raises the level.
///
/// A member is *active* if it runs or an election may need it. `active_ready_since` records, between calls, since when
/// all active members have accepted a higher level.
async fn accepted_level(
    registry: &Registry,
    driver: &Driver,
    active_ready_since: &mut Option<Instant>,
) -> Result<FeatureLevel, StartError> {
    let store = &registry.store;
    let level = store.feature_level();
    let Some(manifest) = registry.manifest() else { return Ok(level) };

    let is_active = |member: &Registration| {
        !member.stopped || manifest.election_participants().any(|voter| voter.node_id == member.node_id)
    };
    let cached = registry.known_registrations();
    let active_are_ready = common_level(store, cached.iter().filter(|member| is_active(member))) > level;
    if active_are_ready {
        active_ready_since.get_or_insert_with(Instant::now);
    } else {
        *active_ready_since = None;
    }

    // An inactive member may only be restarting, so it holds the level back until the timeout.
    let waits_for_inactive = active_ready_since.is_none_or(|since| since.elapsed() < STOPPED_MEMBER_TIMEOUT);
    let must_accept = |member: &&Registration| is_active(member) || waits_for_inactive;
    if common_level(store, cached.iter().filter(must_accept)) <= level {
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
    let accepted = if lists_every_voter { common_level(store, fresh.iter().filter(must_accept)) } else { level };

    driver.observe_registrations(began, fresh);
    Ok(accepted)
}

/// Writes this node's registration in the current level's format, unless the stored registration is another process's
/// or is already marked as stopped.
async fn rewrite_registration(registry: &Registry) -> Result<(), StartError> {
    let rewrite = |stored: &mut Registration| {
        if registry.is_this_start(stored) && !stored.stopped {
            let current_version = registry.store.feature_level().schema_version();
            stored.schema_version = stored.schema_version.max(current_version);
        }
    };
    registry.store.amend(&registry.me.node_id, rewrite).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::Node;
    use crate::lifecycle::start::Opened;
    use crate::test_nodes::{buckets, eventually};
    use netsy_api::ids::{Incarnation, NodeId};
    use netsy_protocol::quorum::Voter;
    use std::path::Path;

    async fn open(directory: &Path, name: &str, max: u32) -> Result<Opened, StartError> {
        let mut config = crate::config::tests::config(&directory.join(name));
        config.node_id = NodeId::new(name).expect("name");
        let mut settings = crate::NodeSettings::new(config);
        settings.feature_level_max = FeatureLevel(max);
        Opened::with_settings(&settings, buckets(directory).await).await
    }

    async fn start(directory: &Path, max: u32) -> Node {
        let node = Node::start_on(open(directory, "a", max).await.expect("open"), None).expect("start");
        node.serving().await.expect("serves");
        node
    }

    async fn stop(node: Node) {
        node.finish().await;
        node.0.local.readers.close();
    }

    fn has_checksums(directory: &Path) -> [bool; 3] {
        let read = |key| std::fs::read_to_string(directory.join("store").join(key)).expect("object");
        ["cluster.json", "elector.json", "nodes/a.json"].map(|key| read(key).contains("\"checksum\""))
    }

    #[tokio::test]
    async fn the_level_rises_when_the_last_member_accepts_it_and_never_falls() {
        let directory = tempfile::tempdir().expect("a directory");
        let directory = directory.path();
        drop(open(directory, "b", 1).await.expect("b registers"));
        let node = start(directory, 2).await;
        let registry = &node.0.registry;
        let mut upgrade = Upgrade::new(registry);
        upgrade.round(registry, &node.0.driver).await;
        assert!(upgrade.registration_is_current);
        // A round only requests the manifest's rewrite, so the decision is checked too.
        let accepted = accepted_level(registry, &node.0.driver, &mut upgrade.active_ready_since).await;
        assert_eq!(accepted.expect("checked"), FeatureLevel(1));
        assert_eq!((node.feature_level(), has_checksums(directory)), (FeatureLevel(1), [false; 3]));
        drop(open(directory, "b", 2).await.expect("b is upgraded"));
        node.0.driver.refresh_registrations().await;
        eventually("checksums", || has_checksums(directory) == [true; 3]).await;
        assert_eq!(node.feature_level(), FeatureLevel(2));
        stop(node).await;
        let node = start(directory, 1).await;
        assert_eq!((node.feature_level(), has_checksums(directory)), (FeatureLevel(2), [true; 3]));
        stop(node).await;
    }

    #[tokio::test]
    async fn the_level_waits_for_a_voter_whose_registration_is_lost() {
        let directory = tempfile::tempdir().expect("a directory");
        drop(open(directory.path(), "b", 1).await.expect("b registers"));
        let node = start(directory.path(), 2).await;
        let registry = &node.0.registry;
        let driver = &node.0.driver;
        let old = NodeId::new("b").expect("name");
        let mut manifest = (*registry.manifest().expect("a manifest")).clone();
        manifest.voters.push(Voter { node_id: old.clone(), incarnation: Incarnation(1) });
        manifest.config_version += 100;
        registry.observe_manifest(&manifest);
        registry.store.delete_registrations(&[old]).await.expect("deleted");
        driver.refresh_registrations().await;
        assert_eq!(accepted_level(registry, driver, &mut None).await.expect("checked"), FeatureLevel(1));
        stop(node).await;
    }

    #[tokio::test]
    async fn a_host_name_as_node_id_needs_level_2() {
        let directory = tempfile::tempdir().expect("a directory");
        stop(start(directory.path(), 1).await).await;
        let refused = open(directory.path(), "b.example.org", 2).await.err().expect("refused");
        assert!(refused.to_string().contains("needs feature level 2"), "{refused}");
        stop(start(directory.path(), 2).await).await;
        open(directory.path(), "b.example.org", 2).await.expect("accepted");
    }
}
