//! Who may lead (R33). Elections, leadership transfers and the Elector's decisions to replace a Primary all ask here, so
//! that none of them counts on a node that another would pass over.

use crate::manifest::Manifest;
use crate::membership::registry::Registry;
use crate::quorum::Voter;
use netsy_api::ids::NodeId;
use netsy_mutants::{Mutant, is_mutant};

/// The nodes that may lead the term after that of `manifest`.
#[derive(Clone, Copy)]
pub(crate) struct Candidates<'a> {
    pub(crate) manifest: &'a Manifest,
    pub(crate) nodes: &'a Registry,
}

impl Candidates<'_> {
    /// Whether `database` may lead: it votes, or the election needs no voter's log and it may be given a vote.
    pub(crate) fn contains(self, database: &Voter) -> bool {
        let needs_no_voter = self.manifest.rule().election == 0;
        self.manifest.is_voter(database) || (needs_no_voter && !self.awaits_promotion(&database.node_id))
    }

    /// Whether only an operator can give `node` a vote. This node's member list may lack a promotion that the manifest
    /// shows: by naming the node as a voter, or as the Primary that emptied the voters.
    pub(super) fn awaits_promotion(self, node: &NodeId) -> bool {
        if is_mutant(Mutant::LearnerElected) {
            return false;
        }
        let Manifest { voters, primary, .. } = self.manifest;
        let votes = voters.iter().any(|voter| voter.node_id == *node);
        let was_last_primary = voters.is_empty() && primary.node_id == *node;
        self.nodes.is_held_learner(node) && !votes && !was_last_primary
    }

    /// Whether `database` may replace a Primary that cannot upload.
    pub(super) fn may_relieve(self, database: &Voter) -> bool {
        if is_mutant(Mutant::OnlyVotersRelieve) {
            return self.manifest.is_voter(database);
        }
        self.contains(database)
    }

    /// Whether `primary` leads as a learner, which then takes no vote and transfers leadership. A Primary has applied
    /// the whole member list, so its view is exact.
    pub(crate) fn leads_as_learner(self, primary: &Voter) -> bool {
        if is_mutant(Mutant::LearnerKeepsLeadership) {
            return false;
        }
        self.nodes.is_held_learner(&primary.node_id) && !self.manifest.is_voter(primary)
    }
}
