//! Checks that a source holds the running cluster's own past, so that a revert writes no other cluster's keys.

use super::plan::Plan;
use crate::{Point, Result, Timeline};
use netsy_api::ids::ClusterUid;
use netsy_api::operator::ClusterView;

/// Whether a source and a running cluster have the same identity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IdentityMatch {
    Same,
    Different {
        stored: ClusterUid,
        running: ClusterUid,
    },
    /// One of them has none, so [`shares_database`] decides.
    DependsOnDatabases,
    /// Only [`Plan::check_history`] can tell them apart.
    Unknown,
}

impl IdentityMatch {
    pub fn of(source: &Timeline, running: Option<ClusterUid>) -> Self {
        match (source.cluster_uid(), running) {
            (Some(stored), Some(running)) if stored == running => Self::Same,
            (Some(stored), Some(running)) => Self::Different { stored, running },
            _ if source.databases().is_empty() => Self::Unknown,
            _ => Self::DependsOnDatabases,
        }
    }
}

/// Whether `source` names the database of one of the cluster's nodes, as its own bucket does.
pub fn shares_database(source: &Timeline, cluster: &ClusterView) -> bool {
    let stored: Vec<_> = source.databases().iter().map(ToString::to_string).collect();
    cluster.nodes.iter().any(|node| stored.contains(&node.database) || stored.contains(&node.voting_database))
}

/// Why the earlier state is not one that the cluster has had.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OtherHistory {
    /// They have different cluster IDs.
    OtherCluster,
    /// The cluster has not reached the earlier state's revision.
    SourceAhead,
    /// They disagree on this key, which the cluster has not written since.
    Diverged { key: Box<[u8]> },
}

impl Plan {
    /// Copies of a bucket share its identity, and can still diverge. `cluster_id` is the source's.
    pub fn check_history(&self, cluster_id: &str) -> Result<(), OtherHistory> {
        if self.cluster_id != netsy_node::Identity::etcd_cluster_id(cluster_id) {
            return Err(OtherHistory::OtherCluster);
        }
        if self.at.revision > self.cluster_revision {
            return Err(OtherHistory::SourceAhead);
        }
        self.contradiction.clone().map_or(Ok(()), |key| Err(OtherHistory::Diverged { key }))
    }

    /// Whether `source` may lack writes from before the `requested` point, which the plan would then undo.
    pub async fn is_source_stale(&self, source: &Timeline, requested: Point) -> Result<bool> {
        let is_end = source.ranges().await?.last().is_some_and(|range| range.last.revision == self.at.revision);
        Ok(is_end && !matches!(requested, Point::Revision(_)) && self.cluster_revision > self.at.revision)
    }
}
