//! Quorum loss, and the recovery from it (R12): an election without the voters that an operator has declared lost.

use super::{Election, ElectionHandler, rules};
use crate::command::{ElectionEnd, Report};
use crate::config::Millis;
use crate::engine::Engine;
use crate::quorum::Voter;
use crate::rejection::Rejection;
use crate::status::QuorumLost;
use netsy_api::ids::NodeId;
use std::collections::BTreeSet;

/// A recovery fails after this long if a voter that was not declared lost has not responded.
pub(super) const RECOVERY_TIMEOUT: Millis = 10_000;
/// The reason that is reported for a recovery's election.
pub(super) const RECOVERY_REASON: &str = "an operator declared voters lost";

impl Election {
    pub(super) fn is_recovery(&self) -> bool {
        self.declared_lost.is_some()
    }

    /// Whether this election is a recovery, and the operator has declared `voter` permanently lost.
    pub(super) fn is_declared_lost(&self, voter: &Voter) -> bool {
        self.declared_lost.as_ref().is_some_and(|lost| lost.contains(voter))
    }
}

impl ElectionHandler<'_> {
    /// Records and reports that no election is possible with only the nodes that `answered`. `needed` is the quorum.
    pub(crate) fn lose_quorum(&mut self, needed: usize, answered: Vec<NodeId>) {
        let Some(manifest) = self.manifest.latest() else { return };
        let mut missing: BTreeSet<_> = manifest.election_participants().map(|voter| voter.node_id.clone()).collect();
        missing.retain(|node| !answered.contains(node));

        let loss = QuorumLost { needed, answered, missing: missing.into_iter().collect() };
        let is_already_reported = self.failover.quorum_lost.as_ref() == Some(&loss);
        if is_already_reported {
            return;
        }
        self.failover.quorum_lost = Some(loss.clone());

        let QuorumLost { needed, answered, missing } = loss;
        // R12: no timer starts a recovery. Only a mutant, a rule that a test breaks on purpose, takes this branch.
        if let Some(lost) = rules::lost_by_timeout(&missing) {
            self.recover(lost);
        }
        self.outbox.report(Report::QuorumLost { needed, answered, missing });
    }

    /// Starts a recovery without the databases that the manifest names for `lost_nodes`.
    fn recover(&mut self, lost_nodes: &[NodeId]) {
        let Some(manifest) = self.manifest.latest() else { return };
        let lost_voters = manifest.election_participants().filter(|voter| lost_nodes.contains(&voter.node_id));
        let declared_lost = lost_voters.cloned().collect();
        self.begin(RECOVERY_REASON, None, None, Some(declared_lost));
    }

    /// Rejects the running recovery, and names the voters whose promises it still needed.
    pub(super) fn time_out_recovery(&mut self) {
        let Some(election) = &self.failover.election else { return };
        let mut silent = BTreeSet::new();
        for voter in election.manifest.election_participants() {
            if !election.is_declared_lost(voter) && !election.has_promised(voter) {
                silent.insert(voter.node_id.to_string());
            }
        }

        self.reject_recovery(format!(
            "of the voters not declared lost, {} did not respond within {} s: restart them, or declare them lost too",
            Vec::from_iter(silent).join(", "),
            RECOVERY_TIMEOUT / 1_000
        ));
    }

    /// Ends the running recovery, and reports `why` to the operator.
    pub(super) fn reject_recovery(&mut self, why: String) {
        self.failover.end_election(ElectionEnd::Declined, "the recovery was rejected", self.outbox);
        self.outbox.report(Report::Declined(Rejection::Recovery(why)));
        // The promises already given may block a Primary's writes, and only a regular election ends that.
        self.manifest.refresh(self.now, self.outbox);
    }
}

impl Engine {
    /// Handles an operator's declaration that these voters are permanently lost. Any node may run the recovery, and two
    /// concurrent recoveries are safe.
    pub(crate) fn on_recover(&mut self, lost: Vec<NodeId>) {
        match rules::declined_recovery(self.recovery_rejection(&lost)) {
            Some(why) => self.outbox.report(Report::Declined(Rejection::Recovery(why))),
            None => self.election_handler().recover(&lost),
        }
    }

    /// The reason to reject a recovery without `lost_nodes`, judging by what is known now. A recovery can discard
    /// acknowledged writes, so any sign that it is unnecessary counts.
    fn recovery_rejection(&self, lost_nodes: &[NodeId]) -> Option<String> {
        let Some(manifest) = self.manifest.latest() else {
            return Some("the manifest has not been read yet".to_string());
        };

        // The voters may have elected a Primary that the manifest does not show.
        if let Some(primary) = self.serving_primary() {
            let primary = &primary.node_id;
            return Some(format!("the cluster is running with Primary {primary}: there is nothing to recover"));
        }

        let participants = manifest.election_participants();
        let lost_voters: Vec<&Voter> = participants.filter(|voter| lost_nodes.contains(&voter.node_id)).collect();
        if lost_voters.is_empty() {
            return Some("none of the nodes named is a voter".to_string());
        }
        if lost_voters.contains(&&self.config.me.voter()) {
            return Some("this node is among those declared lost".to_string());
        }

        // A vote belongs to a database, so the vote of a node that has returned with an empty disk is indeed lost.
        let healthy = self.failover.peers.healthy(self.now, self.config.heartbeat_timeout());
        for Voter { node_id, incarnation } in lost_voters {
            let has_same_database = self.nodes.get(node_id).is_some_and(|node| node.incarnation == *incarnation);
            if healthy.contains(node_id) && has_same_database {
                return Some(format!("node {node_id} responds with the database that holds its vote: it is not lost"));
            }
        }
        None
    }
}
