//! Deletes the registrations of the nodes that left longest ago, on the Primary (R27).
//!
//! Every start reads all registrations, and a group that replaces its machines adds one with each. A node that returns with
//! its disk after its registration is gone is refused (R11), so no backup of that disk escapes detection.

use crate::cluster::DEPARTED_NODES_KEPT;
use crate::error::ManifestStoreError;
use crate::handle::Node;
use netsy_api::ids::NodeId;
use netsy_bucket::control::manifest::Registration;
use netsy_bucket::control::reach::LogReach;
use netsy_mutants::{Mutant, is_mutant};
use std::cmp::Reverse;
use std::time::Duration;
use tokio::time::Instant;

/// The least time between two rounds.
const PAUSE: Duration = Duration::from_secs(5);

impl Node {
    /// Runs a round whenever this node is the Primary, and a listing has shown too many departed nodes.
    pub(crate) async fn forget_departed_nodes(self) {
        loop {
            self.components.registry.has_many_departed.notified().await;
            self.components.driver.role().wait_primary().await;
            if let Err(error) = self.delete_surplus_registrations().await {
                tracing::debug!(%error, "could not delete the registrations of departed nodes; retrying after the next listing");
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn delete_surplus_registrations(&self) -> Result<(), ManifestStoreError> {
        let node = &self.components;
        let is_in_use = |id: &NodeId| {
            let has_record = node.registry.member_list().get(id).is_some();
            *id == node.config.node_id || has_record || node.peers.is_in_use(id, &node.registry)
        };
        if surplus(&node.registry.known_registrations(), is_in_use).is_empty() {
            return Ok(());
        }

        // A node may have returned since the last listing.
        let forgotten = surplus(&node.registry.store.registrations().await?, is_in_use);
        node.registry.store.delete_registrations(&forgotten).await?;

        let began = Instant::now();
        node.driver.observe_registrations(began, node.registry.store.registrations().await?);
        Ok(())
    }
}

/// The nodes that have left, beyond the latest [`DEPARTED_NODES_KEPT`]. A member in etcd mode never leaves by stopping.
fn surplus(registrations: &[Registration], is_in_use: impl Fn(&NodeId) -> bool) -> Vec<NodeId> {
    let has_left = |node: &&Registration| node.stopped && node.membership().is_none() && !is_in_use(&node.node_id);
    let mut departed: Vec<_> = registrations.iter().filter(has_left).collect();

    // The log orders the stops. A clock only decides between those that no upload separates.
    departed.sort_by_cached_key(|node| Reverse((LogReach::of(&node.extra), node.stopped_at())));
    forgettable(&departed).iter().map(|node| node.node_id.clone()).collect()
}

/// R27: the nodes that left last may still return with their disks. `departed` begins with those.
fn forgettable<T>(departed: &[T]) -> &[T] {
    if is_mutant(Mutant::LatestDepartedForgotten) {
        return &departed[..departed.len().saturating_sub(DEPARTED_NODES_KEPT)];
    }
    departed.get(DEPARTED_NODES_KEPT..).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_nodes::{alone, eventually, registration};
    use netsy_api::ids::{LogIndex, Revision, UnixMillis};
    use netsy_bucket::control::member::Membership;

    fn stopped(number: usize, at: i64) -> Registration {
        let node_id = NodeId::new(format!("gone-{number}")).expect("a name");
        let mut node = Registration { node_id, ..registration(number as u128 + 1, 1) };
        node.stop(UnixMillis(at));
        node
    }

    #[test]
    fn only_the_nodes_that_left_first_are_forgotten() {
        let mut nodes: Vec<_> = (0..DEPARTED_NODES_KEPT + 5).map(|number| stopped(number, number as i64)).collect();
        nodes[0].stopped = false;
        nodes[1].set_membership(&Membership::default());
        // This node left last, under a wrong clock.
        LogReach { last_index: LogIndex(9), revision: Revision(9) }.record(&mut nodes[3].extra);

        let forgotten = surplus(&nodes, |node| node.as_str() == "gone-2");
        assert_eq!(forgotten.iter().map(NodeId::as_str).collect::<Vec<_>>(), ["gone-5", "gone-4"]);
    }

    #[tokio::test]
    async fn the_bucket_and_the_primary_keep_only_the_latest_departed_nodes() {
        let directory = tempfile::tempdir().expect("a directory");
        let node = alone(directory.path(), |_| ()).await;
        let store = &node.components.registry.store;
        for number in 0..DEPARTED_NODES_KEPT + 10 {
            let departed =
                Registration { cluster_id: node.config().cluster_id.clone(), ..stopped(number, number as i64) };
            store.swap_registration(None, &departed).await.expect("registered");
        }

        node.components.driver.refresh_registrations().await;
        let kept = DEPARTED_NODES_KEPT + 1;
        eventually("the oldest are forgotten", || node.components.registry.members().known().len() == kept).await;
        assert_eq!(store.registrations().await.expect("listed").len(), kept);
        assert_eq!(node.cluster_view().await.nodes.len(), 1);
        node.finish().await;
    }
}
