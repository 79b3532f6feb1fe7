//! Judges the settings of a node's next start by what the running node knows about its cluster.

use crate::api::Components;
use crate::cluster::cache::ClusterCache;
use crate::cluster::encryption;
use crate::cluster::name::accepts_name;
use crate::config::NodeConfig;
use crate::lifecycle::settings::NextStart;
use crate::refill::moves;
use crate::telemetry::conditions::Finding;
use netsy_bucket::encryption::KeySettings;

const UNUSABLE: &str =
    "a restart would fail, because the settings no longer load, or name another bucket or data directory";

/// Why this node could not come back with the settings that were `read`.
pub(super) async fn obstacle(node: &Components, read: Result<NextStart, String>) -> Option<Finding> {
    let finding = |subject: &str, message: &str, error: String| Finding {
        // The error may quote a file.
        private_error: Some(error),
        blocks_restart_of: vec![node.config.node_id.clone()],
        ..Finding::new(subject, message)
    };

    let next_start = match read {
        Ok(next_start) => next_start,
        Err(error) => {
            return Some(finding("settings", UNUSABLE, error));
        }
    };

    if let Err(error) = check_bucket(node, &next_start) {
        return Some(finding("settings", UNUSABLE, error));
    }

    if let Err(error) = check_identity(node, &next_start).await {
        let message = "a restart would fail, because the settings now name another cluster or member";
        return Some(finding("identity", message, error));
    }

    let error = check_keys(node, &next_start.keys).await.err()?;
    let message = "a restart would fail, because the wrapping keys or encryption settings do not fit the cluster (a node \
                   notices `netsy keys rewrap` within a minute)";
    Some(finding("wrapping keys", message, error))
}

/// The settings may name another bucket only if the cluster has moved there (R31).
fn check_bucket(node: &Components, next_start: &NextStart) -> Result<(), String> {
    let Some(url) = &next_start.changed_bucket else { return Ok(()) };
    match moves::left_for(&node.registry.store) {
        Some(destination) if destination.url == *url => Ok(()),
        Some(destination) => {
            Err(format!("the settings now name {url}, but the cluster has moved to {}: correct them", destination.url))
        }
        None => Err(format!(
            "the settings now name another bucket, prefix or directory than the one that holds the cluster: change them \
             back, or run `netsy cluster move --to {url}` first"
        )),
    }
}

async fn check_identity(node: &Components, next_start: &NextStart) -> Result<(), String> {
    let own_cluster = &node.config.cluster_id;
    let manifest = node.registry.store.newest();
    let is_accepted = |id: &String| id == own_cluster || manifest.as_ref().is_some_and(|own| accepts_name(own, id));
    if let Some(other) = next_start.cluster_id.as_ref().filter(|id| !is_accepted(id)) {
        return Err(format!("cluster_id is now {other:?}, but the data belongs to {own_cluster:?}: change it back"));
    }

    // A member may be renamed or move, but must not take the place of another member.
    let Some(flags) = &next_start.changed_member else { return Ok(()) };
    let Some(manifest) = manifest else { return Ok(()) };
    let me = &node.config.node_id;
    let registrations = node.registry.known_registrations().to_vec();
    let cache = ClusterCache { node_id: me.clone(), manifest, registrations };

    let mut config = NodeConfig::clone(&node.config);
    flags.resolve_from_disk(&mut config, &cache).await.map_err(|failure| failure.to_string())?;
    if config.node_id != *me {
        return Err(format!("the name and peer URLs are now those of {}, not {me}: change them back", config.node_id));
    }
    Ok(())
}

/// The part of [`encryption::admit`] that needs no request.
async fn check_keys(node: &Components, keys: &KeySettings) -> Result<(), String> {
    let store = &node.registry.store;
    if let Some(manifest) = store.newest() {
        encryption::check_requirement(keys, &manifest).map_err(|error| error.to_string())?;
    }

    let Some(data_key) = store.keyring.current_object() else { return Ok(()) };
    keys.check_offline(&data_key).await.map_err(|error| error.reason)
}
