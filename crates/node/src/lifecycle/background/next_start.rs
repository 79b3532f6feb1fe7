//! Judges the settings of a node's next start by what the running node knows about its cluster.

use crate::api::Components;
use crate::cluster::cache::ClusterCache;
use crate::cluster::encryption;
use crate::cluster::name::accepts_name;
use crate::config::NodeConfig;
use crate::error::StartError;
use crate::lifecycle::settings::{NextStart, SettingsError};
use crate::refill::moves;
use crate::refusal::StartFailure;
use crate::telemetry::conditions::Occurrence;
use netsy_api::ids::NodeId;
use netsy_bucket::encryption::KeySettings;
use netsy_objects::BucketError;

const UNUSABLE: &str =
    "a restart would fail, because the settings no longer load, or name another bucket or data directory";

/// How the settings do not fit the cluster.
#[derive(Debug, thiserror::Error)]
enum Mismatch {
    #[error("the settings now name {url}, but the cluster has moved to {destination}: correct them")]
    NotDestination { url: String, destination: String },
    #[error(
        "the settings now name another bucket, prefix or directory than the one that holds the cluster: change them \
         back, or run `netsy cluster move --to {url}` first"
    )]
    OtherBucket { url: String },
    #[error("cluster_id is now {other:?}, but the data belongs to {own:?}: change it back")]
    OtherCluster { other: String, own: String },
    #[error("the name and peer URLs are now those of {other}, not {me}: change them back")]
    OtherMember { other: NodeId, me: NodeId },
    #[error(transparent)]
    Member(#[from] StartFailure),
    #[error(transparent)]
    Encryption(#[from] StartError),
    #[error("{}", .0.reason)]
    WrappingKeys(#[from] BucketError),
}

/// Why this node could not come back with the settings that were `read`.
pub(super) async fn obstacle(node: &Components, read: Result<NextStart, SettingsError>) -> Option<Occurrence> {
    let occurrence = |subject: &str, message: &str, error: String| Occurrence {
        // The error may quote a file.
        private_error: Some(error),
        blocks_restart_of: vec![node.config.node_id.clone()],
        ..Occurrence::new(subject, message)
    };

    let next_start = match read {
        Ok(next_start) => next_start,
        Err(error) => {
            return Some(occurrence("settings", UNUSABLE, error.to_string()));
        }
    };

    if let Err(error) = check_bucket(node, &next_start) {
        return Some(occurrence("settings", UNUSABLE, error.to_string()));
    }

    if let Err(error) = check_identity(node, &next_start).await {
        let message = "a restart would fail, because the settings now name another cluster or member";
        return Some(occurrence("identity", message, error.to_string()));
    }

    let error = check_keys(node, &next_start.keys).await.err()?;
    let message = "a restart would fail, because the wrapping keys or encryption settings do not fit the cluster (a node \
                   notices `netsy keys rewrap` within a minute)";
    Some(occurrence("wrapping keys", message, error.to_string()))
}

/// The settings may name another bucket only if the cluster has moved there (R31).
fn check_bucket(node: &Components, next_start: &NextStart) -> Result<(), Mismatch> {
    let Some(url) = &next_start.changed_bucket else { return Ok(()) };
    match moves::left_for(&node.registry.store) {
        Some(destination) if destination.url == *url => Ok(()),
        Some(destination) => Err(Mismatch::NotDestination { url: url.clone(), destination: destination.url.clone() }),
        None => Err(Mismatch::OtherBucket { url: url.clone() }),
    }
}

async fn check_identity(node: &Components, next_start: &NextStart) -> Result<(), Mismatch> {
    let own_cluster = &node.config.cluster_id;
    let manifest = node.registry.store.newest();
    let is_accepted = |id: &String| id == own_cluster || manifest.as_ref().is_some_and(|own| accepts_name(own, id));
    if let Some(other) = next_start.cluster_id.as_ref().filter(|id| !is_accepted(id)) {
        return Err(Mismatch::OtherCluster { other: other.clone(), own: own_cluster.clone() });
    }

    // A member may be renamed or move, but must not take the place of another member.
    let Some(flags) = &next_start.changed_member else { return Ok(()) };
    let Some(manifest) = manifest else { return Ok(()) };
    let me = &node.config.node_id;
    let registrations = node.registry.known_registrations().to_vec();
    let cache = ClusterCache { node_id: me.clone(), manifest, registrations };

    let mut config = NodeConfig::clone(&node.config);
    flags.resolve_from_disk(&mut config, &cache).await?;
    if config.node_id != *me {
        return Err(Mismatch::OtherMember { other: config.node_id, me: me.clone() });
    }
    Ok(())
}

/// The part of [`encryption::admit`] that needs no request.
async fn check_keys(node: &Components, keys: &KeySettings) -> Result<(), Mismatch> {
    let store = &node.registry.store;
    if let Some(manifest) = store.newest() {
        encryption::check_requirement(keys, &manifest)?;
    }

    let Some(data_key) = store.keyring.current_object() else { return Ok(()) };
    Ok(keys.check_offline(&data_key).await?)
}
