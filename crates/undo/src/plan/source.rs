//! Checks that a source holds the running cluster's own past, so that a revert writes no other cluster's keys.

use super::UndoPlan;
use netsy_api::ids::ClusterIdentity;
use netsy_api::operator::ClusterView;
use netsy_backup::{Point, Result, Timeline};

/// Whether a source and a running cluster have the same identity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IdentityMatch {
    Same,
    Different {
        stored: ClusterIdentity,
        running: ClusterIdentity,
    },
    /// The source or the cluster has no identity, so [`shares_database`] decides.
    DependsOnDatabases,
    /// Only [`UndoPlan::check_history`] can tell the source from another cluster's.
    Unknown,
}

impl IdentityMatch {
    /// Compares the identities (R13) of a bucket or backup and of the running cluster. If either lacks one, the IDs
    /// of the nodes' local databases can decide instead, provided that the source records any.
    pub fn of(source: &Timeline, running: Option<ClusterIdentity>) -> Self {
        match (source.cluster_uid(), running) {
            (Some(stored), Some(running)) if stored == running => Self::Same,
            (Some(stored), Some(running)) => Self::Different { stored, running },
            _ if source.databases().is_empty() => Self::Unknown,
            _ => Self::DependsOnDatabases,
        }
    }
}

/// Whether `source` names the local database of one of the cluster's nodes, as the cluster's own bucket does. Both a
/// node's present database and the database that holds its vote count: they differ after the node has lost its disk.
pub fn shares_database(source: &Timeline, cluster: &ClusterView) -> bool {
    let stored: Vec<_> = source.databases().iter().map(ToString::to_string).collect();
    cluster.nodes.iter().any(|node| stored.contains(&node.database) || stored.contains(&node.voting_database))
}

/// Why the earlier state is not one that the cluster has had.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OtherHistory {
    /// The source and the cluster have different cluster IDs.
    OtherCluster,
    /// The cluster has not reached the earlier state's revision.
    SourceAhead,
    /// The source and the cluster disagree on this key, which the cluster has not written since.
    Diverged { key: Box<[u8]> },
}

impl UndoPlan {
    /// Checks that the plan's earlier state is from the running cluster's past. Copies of a bucket share its identity,
    /// and can still diverge. `cluster_id` is that of the state's source.
    pub fn check_history(&self, cluster_id: &str) -> Result<(), OtherHistory> {
        if self.cluster_id != netsy_api::hash::etcd_cluster_id(cluster_id) {
            return Err(OtherHistory::OtherCluster);
        }
        if self.at.revision > self.cluster_revision {
            return Err(OtherHistory::SourceAhead);
        }

        // The cluster has not written this key since the earlier state's revision, and yet that state has it
        // differently.
        if let Some(key) = &self.contradiction {
            return Err(OtherHistory::Diverged { key: key.clone() });
        }
        Ok(())
    }

    /// Whether `source` may lack writes from before the `requested` point, which the plan would then undo.
    pub async fn is_source_stale(&self, source: &Timeline, requested: Point) -> Result<bool> {
        let ranges = source.ranges().await?;
        let resolved_to_end_of_source = ranges.last().is_some_and(|range| range.last.revision == self.at.revision);

        // A time or "latest" resolves to the source's end even if more writes preceded it. A revision is exact.
        let is_exact = matches!(requested, Point::Revision(_));
        let cluster_has_later_writes = self.cluster_revision > self.at.revision;
        Ok(resolved_to_end_of_source && !is_exact && cluster_has_later_writes)
    }
}
