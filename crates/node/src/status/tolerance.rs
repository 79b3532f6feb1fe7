//! How many more voters the cluster can lose and still commit writes and elect a Primary.

use super::health::{NodeHealth, Reports};
use super::progress::Progress;
use crate::handle::Node;
use crate::membership::operator::ClusterView;
use netsy_api::ids::NodeId;
use netsy_protocol::delegation::Elections;
use netsy_protocol::quorum::QuorumRule;
use std::collections::{BTreeMap, BTreeSet};

/// A voter that lags further would delay the next commit noticeably.
const LAG_ENTRIES_MAX: u64 = 10_000;

/// What the cluster can still survive. A stop counts as a crash, because a node may fail to give up its vote.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Tolerance {
    /// The voters that are connected, have the database that holds their vote, store writes and have caught up.
    pub healthy: BTreeSet<NodeId>,
    /// The voters that would be healthy, except that they made no report.
    pub unreported: BTreeSet<NodeId>,
    /// How many healthy voters the cluster needs; `None` while it could not replace its Primary with any number.
    pub needed: Option<usize>,
    /// Whether the Primary has the same voters and quorum as this node, whose manifest may be outdated.
    pub is_confirmed: bool,
}

impl Tolerance {
    /// How many of the healthy voters may fail.
    pub(super) fn spare(&self) -> usize {
        if !self.is_confirmed {
            return 0;
        }
        self.needed.map_or(0, |needed| self.healthy.len().saturating_sub(needed))
    }
}

/// The part of the manifest on which a [`Tolerance`] rests.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Voters {
    /// By node ID.
    #[prost(btree_map = "string, string", tag = "1")]
    incarnations: BTreeMap<String, String>,
    #[prost(sint32, tag = "2")]
    quorum: i32,
    #[prost(uint64, tag = "3")]
    copies_min: u64,
    #[prost(string, tag = "4")]
    elections: String,
}

impl Voters {
    /// `None` on a replica.
    pub(super) fn of_primary(node: &Node) -> Option<Self> {
        let manifest = node.components.driver.status().manifest?;
        if !node.is_primary() {
            return None;
        }

        let voters = manifest.voters.iter().map(|voter| (voter.node_id.to_string(), voter.incarnation.to_string()));
        Some(Self {
            incarnations: voters.collect(),
            quorum: manifest.quorum,
            copies_min: manifest.copies_min as u64,
            elections: node.elections().name().to_owned(),
        })
    }

    fn of_view(cluster: &ClusterView, elections: Elections) -> Self {
        let voters =
            cluster.nodes.iter().filter_map(|node| Some((node.node_id.to_string(), node.votes_with?.to_string())));
        Self {
            incarnations: voters.collect(),
            quorum: cluster.quorum,
            copies_min: cluster.copies_min as u64,
            elections: elections.name().to_owned(),
        }
    }
}

/// How many of the voters respond, and how many of those are unfit.
#[derive(Clone, Copy, Default)]
struct Responding {
    all: usize,
    unfit: usize,
}

/// How many voters can elect a Primary and commit writes. `None` if no number can.
fn needed(rule: QuorumRule, has_bucket: bool, is_delegated: bool, responding: Responding) -> Option<usize> {
    let of_voters_election = rule.commit.map(|commit| commit.max(rule.election));

    // The Elector takes over if too few voters respond to elect by themselves (R6), and the bucket commits what too few
    // disks cannot (R5). An unfit voter responds, and so keeps the Elector out, but it may be unable to store a promise.
    if has_bucket {
        let voters_keep_election = is_delegated && of_voters_election.is_some_and(|quorum| responding.all > quorum);
        if voters_keep_election && responding.unfit > 0 {
            return of_voters_election;
        }
        return Some(rule.election.max(1));
    }

    // Without the bucket, the voters must both elect (R17) and commit by themselves.
    if !is_delegated {
        return None;
    }
    of_voters_election
}

impl Node {
    /// Finds the healthy voters, and how many voters the cluster needs to elect a Primary and commit writes. That
    /// number is `None` if the cluster does not serve now, or if no number suffices.
    /// `progress` is that of the cluster's nodes, in their order.
    pub(super) fn tolerance(
        &self,
        cluster: &ClusterView,
        progress: &[Option<Progress>],
        health: &Reports,
    ) -> Tolerance {
        let elections = self.elections();
        let is_delegated = self.elects_without_bucket();

        // Unless the voters elect by themselves, a voter also needs the bucket.
        let is_unfit = |report: &NodeHealth| report.unfit.is_some() || (report.bucket_fault.is_some() && !is_delegated);

        let mut healthy = BTreeSet::new();
        let mut unreported = BTreeSet::new();
        let mut responding = 0;
        for (node, progress) in cluster.nodes.iter().zip(progress) {
            let holds_vote = node.votes_with.is_some() && node.votes_with == node.database;
            // Without a quorum of disks, the Primary does not track the replicas.
            let lags = progress.as_ref().is_some_and(|progress| progress.log.lag_entries > Some(LAG_ENTRIES_MAX));
            responding += usize::from(holds_vote && node.answers);
            if !holds_vote || !node.answers || lags {
                continue;
            }

            match health.get(&node.node_id) {
                Some(report) if is_unfit(report) => {}
                Some(_) => healthy.extend([node.node_id.clone()]),
                // A voter that made no report may have a full disk.
                None => unreported.extend([node.node_id.clone()]),
            }
        }

        let voters = Voters::of_view(cluster, elections);
        let count = voters.incarnations.len();
        let rule = QuorumRule::new(count, cluster.quorum, cluster.copies_min);

        // Any of the healthy voters may be the one that remains, so each of them must reach the bucket.
        let lacks_bucket = |node: &NodeId| health.get(node).is_some_and(|report| report.bucket_fault.is_some());
        let own_outage = health.get(&cluster.seen_by).and_then(NodeHealth::bucket_outage);
        let has_bucket = own_outage.is_none() && !healthy.iter().any(lacks_bucket);
        let responding = Responding { all: responding, unfit: responding - healthy.len() - unreported.len() };
        let needed = needed(rule, has_bucket, is_delegated, responding);

        let is_serving = cluster.primary.is_some() && cluster.quorum_lost.is_none();
        let primary_voters = cluster.primary.as_ref().and_then(|primary| health.get(primary)?.voters.as_ref());
        Tolerance {
            healthy,
            unreported,
            needed: if is_serving { needed } else { None },
            is_confirmed: primary_voters == Some(&voters),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn needed(rule: QuorumRule, has_bucket: bool, is_delegated: bool) -> Option<usize> {
        super::needed(rule, has_bucket, is_delegated, Responding::default())
    }

    #[test]
    fn beside_an_unfit_voter_the_others_must_elect_by_themselves_unless_too_few_respond() {
        let of =
            |voters| super::needed(QuorumRule::new(voters, -1, 2), true, true, Responding { all: voters, unfit: 1 });
        assert_eq!([2, 3, 4, 5].map(of), [1, 2, 3, 3].map(Some));
    }

    #[test]
    fn the_needed_voters_can_elect_and_without_the_bucket_also_commit() {
        for (voters, quorum) in (1..=7).flat_map(|voters| (-1..=4).map(move |quorum| (voters, quorum))) {
            let rule = QuorumRule::new(voters, quorum, 2);
            let with_bucket = needed(rule, true, false).expect("the bucket works");
            assert!((rule.election.max(1)..=voters).contains(&with_bucket), "{voters} {quorum}");
            assert_eq!(needed(rule, false, false), None);

            let without_bucket = needed(rule, false, true);
            assert!(without_bucket >= rule.commit);
            assert!(without_bucket.is_none_or(|needed| 2 * needed > voters));
        }

        let of = |has_bucket| [2, 3, 4, 5].map(|voters| needed(QuorumRule::new(voters, -1, 2), has_bucket, true));
        assert_eq!(of(true), [1, 2, 2, 3].map(Some));
        assert_eq!(of(false), [2, 2, 3, 3].map(Some));
    }
}
