//! Bounds the registrations that removed members leave in the bucket.

use crate::api::Node;
use netsy_api::ids::NodeId;
use netsy_objects::manifest::Registration;

/// A member that was removed this recently learns so when it starts. An earlier one is refused as unknown.
const REMOVED_MEMBERS_KEPT: usize = 16;

impl Node {
    /// Deletes the registrations of all but the latest removed members. After a failure, the next removal does it.
    pub(super) async fn forget_removed_members(&self) {
        let registry = &self.0.registry;
        let Some(manifest) = registry.manifest() else { return };
        let is_needed = |node: &NodeId| {
            manifest.election_participants().any(|voter| voter.node_id == *node) || self.is_connected(node)
        };
        let registrations = registry.registrations();
        let mut removed: Vec<&Registration> = registrations.iter().filter(|r| r.is_removed()).collect();
        removed.sort_by_key(|r| std::cmp::Reverse(r.removed_at()));
        let old = removed.into_iter().skip(REMOVED_MEMBERS_KEPT).map(|r| r.node_id.clone());
        let old: Vec<_> = old.filter(|node| !is_needed(node)).collect();
        if !old.is_empty()
            && let Err(error) = registry.store.delete_registrations(&old).await
        {
            tracing::debug!(%error, "could not delete the registrations of removed members");
        }
    }
}
