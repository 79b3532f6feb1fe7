//! A restart is no change of the voters: a member that stops keeps its vote while the others form a quorum (section 4).
//!
//! The Primary decides, so that members that stop together do not each count on the others. Only liveness depends on it.

use super::DelegationMessage;
use super::rules::{others_suffice, votes_needed};
use crate::election::stop::Vote;
use crate::engine::Engine;
use crate::manifest::ProcessId;
use crate::quorum::Voter;
use crate::replication::primary::{Phase, Primary};

/// The Primary's response to a voter that asks to stop with its vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Decision {
    Grant,
    /// The term is so new that the other voters may not have connected yet. The voter repeats its request.
    Wait,
    /// The voter must leave, and so must those that stopped before it.
    Deny,
}

impl Engine {
    /// Handles a voter's request to *rest*, which is to stop and keep its vote.
    pub(super) fn on_rest(&mut self, process: ProcessId) {
        let Some(primary) = self.primary.as_deref().filter(|primary| primary.phase == Phase::Ready) else { return };
        let decision = self.decide_rest(primary, &process.voter());
        if decision == Decision::Wait {
            return;
        }

        let Some(primary) = &mut self.primary else { return };
        if decision == Decision::Grant {
            for replica in primary.streams.values_mut() {
                if replica.process == process {
                    replica.stopping = true;
                }
            }
            for voter in &primary.manifest.voters {
                self.outbox.send(&voter.node_id, DelegationMessage::Rests(process.clone()));
            }
            return;
        }

        // A voter that may not rest must leave, and so must the voters that stopped before it.
        if primary.manifest.is_voter(&process.voter())
            && let Some(mut handler) = self.change_handler()
        {
            handler.remove_resting_voters();
        }
        self.on_leave(process.node_id.clone(), process);
    }

    /// A voter may rest if the other voters that follow this Primary could elect a successor without it.
    fn decide_rest(&self, primary: &Primary, voter: &Voter) -> Decision {
        let is_losing_vote = primary.leaving.contains(voter)
            || primary.removing.contains(&voter.node_id)
            || self.nodes.is_held_learner(&voter.node_id)
            || self.nodes.is_vote_withheld(&voter.node_id);
        let keeps_delegating = self.has_delegated() && primary.change.is_none() && !self.lifecycle.is_stopping();
        if is_losing_vote || !keeps_delegating || !primary.manifest.is_voter(voter) {
            return Decision::Deny;
        }
        let timeout = self.config.heartbeat_timeout();
        let me = self.config.me.voter();
        let stream = |other: &Voter| primary.streams.values().find(|r| r.process.voter() == *other);
        let follows = |other: &Voter| {
            *other == me || stream(other).is_some_and(|r| !r.stopping && self.now <= r.last_heard + timeout)
        };
        let may_connect = |other: &Voter| {
            let is_away = self.failover.peers.is_down(&other.node_id) || self.nodes.resting.contains(&other.node_id);
            stream(other).is_none() && !is_away && self.now < primary.since + timeout
        };
        let others = || primary.manifest.voters.iter().filter(|other| *other != voter);
        let needed = votes_needed(primary.manifest.rule());
        if others_suffice(others().filter(|other| follows(other)).count(), needed) {
            Decision::Grant
        } else if others().filter(|other| follows(other) || may_connect(other)).count() >= needed {
            Decision::Wait
        } else {
            Decision::Deny
        }
    }

    pub(super) fn on_rests(&mut self, process: ProcessId) {
        if process == self.config.me {
            self.begin_drain(Vote::Kept);
        } else if process.node_id != self.config.me.node_id {
            self.nodes.resting.insert(process.node_id);
        }
    }
}
