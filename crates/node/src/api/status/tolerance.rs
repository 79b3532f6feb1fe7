//! How many more voters the cluster can lose and still commit writes and elect a Primary.

use super::health::NodeHealth;
use super::overview::Overview;
use crate::api::Node;
use netsy_api::ids::NodeId;
use netsy_protocol::delegation::Elections;
use netsy_protocol::quorum::QuorumRule;
use std::collections::{BTreeMap, BTreeSet};

/// A voter that lags further would delay the next commit noticeably.
const LAG_ENTRIES_MAX: u64 = 10_000;

/// What the cluster can still survive. A stop counts as a crash, because a node may fail to give up its vote.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tolerance {
    /// The voters that are connected, have the database that holds their vote, store writes and have caught up.
    pub healthy: BTreeSet<NodeId>,
    /// How many of them the cluster needs; `None` while it could not replace its Primary with any number.
    pub needed: Option<usize>,
}

impl Tolerance {
    /// How many of the healthy voters may fail.
    pub fn spare(&self) -> usize {
        self.needed.map_or(0, |needed| self.healthy.len().saturating_sub(needed))
    }

    /// Whether the other voters suffice.
    pub fn can_stop(&self, node: &NodeId) -> bool {
        self.needed.is_some_and(|needed| self.healthy.iter().filter(|voter| *voter != node).count() >= needed)
    }
}

/// The bucket commits what too few disks cannot (R5).
fn needed(
    voters: usize,
    rule: QuorumRule,
    elections: Elections,
    has_bucket: bool,
    is_delegated: bool,
) -> Option<usize> {
    let electing =
        if elections == Elections::Voters { rule.election.max(voters / 2 + 1) } else { rule.election.max(1) };
    if has_bucket { Some(electing) } else { rule.commit.filter(|_| is_delegated).map(|commit| commit.max(electing)) }
}

impl Node {
    /// Judges an [`overview`](Self::overview) and the [reports](Self::health_of_nodes) of the nodes.
    #[doc(hidden)]
    pub fn tolerance(&self, overview: &Overview, health: &BTreeMap<NodeId, NodeHealth>) -> Tolerance {
        let cluster = &overview.cluster;
        let is_delegated = self.elects_without_bucket();
        // A voter without a report may have a full disk.
        let is_fit = |health: &NodeHealth| health.unfit.is_none() && (is_delegated || health.bucket_trouble.is_none());
        let healthy = cluster.nodes.iter().zip(&overview.progress).filter(|(node, progress)| {
            let votes = node.votes_with.is_some() && node.votes_with == node.database;
            // Without a quorum of disks, the Primary does not track the replicas.
            let lags = progress.and_then(|progress| progress.lag).is_some_and(|lag| lag > LAG_ENTRIES_MAX);
            votes && node.answers && !lags && health.get(&node.node_id).is_some_and(is_fit)
        });
        let voters = cluster.nodes.iter().filter(|node| node.votes_with.is_some()).count();
        let rule = QuorumRule::new(voters, cluster.quorum, cluster.copies_min);
        let needed = needed(voters, rule, self.elections(), overview.bucket.trouble.is_none(), is_delegated);
        Tolerance {
            healthy: healthy.map(|(node, _)| node.node_id.clone()).collect(),
            needed: needed.filter(|_| cluster.primary.is_some() && cluster.quorum_lost.is_none()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_needed_voters_can_elect_and_without_the_bucket_also_commit() {
        for (voters, quorum) in (1..=7).flat_map(|voters| (-1..=4).map(move |quorum| (voters, quorum))) {
            let rule = QuorumRule::new(voters, quorum, 2);
            for elections in [Elections::Bucket, Elections::Voters] {
                let usual = needed(voters, rule, elections, true, false).expect("the bucket works");
                assert!((rule.election.max(1)..=voters).contains(&usual), "{voters} {quorum}");
                assert!(elections == Elections::Bucket || 2 * usual > voters);
                assert_eq!(needed(voters, rule, elections, false, false), None);
                assert!(needed(voters, rule, elections, false, true) >= rule.commit);
            }
        }
        let of = |voters| needed(voters, QuorumRule::new(voters, -1, 2), Elections::Voters, true, true);
        assert_eq!([1, 2, 3, 5].map(of), [1, 2, 2, 3].map(Some));
    }
}
