//! The nodes that this node knows, from their registrations (R11) and from its peers.

use crate::command::{BucketCall, Command};
use crate::config::{Millis, RegisteredNode};
use crate::event::BucketResult;
use crate::manifest::ProcessId;
use crate::message::NodeReport;
use crate::outbox::{Outbox, Purpose};
use crate::quorum::Voter;
use netsy_api::ids::NodeId;
use std::collections::{BTreeMap, BTreeSet};

const REFRESH_INTERVAL: Millis = 30_000;
const REFRESH_INTERVAL_ELECTOR: Millis = 10_000;
/// Added to the intervals while the cluster is steady.
const STEADY_DELAY: Millis = 270_000;
const STEADY_DELAY_ELECTOR: Millis = 110_000;
const REFRESH_RETRY: Millis = 1_000;

pub(crate) struct Registry {
    me: NodeId,
    /// Always includes this node.
    nodes: BTreeMap<NodeId, RegisteredNode>,
    /// Learners that are not promoted when they catch up.
    held_learners: BTreeSet<NodeId>,
    /// Nodes that lose their vote, and get none.
    withheld: BTreeSet<NodeId>,
    /// The voters of the delegation in force. They are dialed even if an outdated registration marks them as stopped.
    delegated: BTreeSet<NodeId>,
    /// The voters that stopped with their vote and have not connected since. Any node may be the Primary that needs them
    /// removed.
    pub(crate) resting: BTreeSet<NodeId>,
    next_refresh: Millis,
    /// The next refresh is due on time even if the cluster is steady.
    urgent: bool,
    version: u64,
}

impl Registry {
    pub(crate) fn new(now: Millis, me: &ProcessId, address: &str, registered: Vec<RegisteredNode>) -> Self {
        let node_id = me.node_id.clone();
        let incarnation = me.incarnation;
        let own = RegisteredNode { node_id, incarnation, stopped: false, address: address.to_string() };
        let mut nodes: BTreeMap<_, _> = registered.into_iter().map(|n| (n.node_id.clone(), n)).collect();
        nodes.insert(me.node_id.clone(), own);
        Self {
            me: me.node_id.clone(),
            nodes,
            held_learners: BTreeSet::new(),
            withheld: BTreeSet::new(),
            delegated: BTreeSet::new(),
            resting: BTreeSet::new(),
            next_refresh: now,
            urgent: true,
            version: 0,
        }
    }

    pub(crate) fn get(&self, node: &NodeId) -> Option<&RegisteredNode> {
        self.nodes.get(node)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &RegisteredNode> {
        self.nodes.values()
    }

    /// The nodes that are not marked as stopped, including this one.
    pub(crate) fn running(&self) -> impl Iterator<Item = &NodeId> {
        self.iter().filter(|node| !node.stopped).map(|node| &node.node_id)
    }

    pub(crate) fn is_stopped(&self, node: &NodeId) -> bool {
        self.get(node).is_some_and(|node| node.stopped)
    }

    /// Increases when a node is added or its entry is replaced.
    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    pub(crate) fn has_peers(&self) -> bool {
        self.nodes.len() > 1
    }

    /// Reports all nodes to the driver, which connects to them.
    pub(crate) fn publish(&self, outbox: &mut Outbox) {
        let dialed = |node: &RegisteredNode| RegisteredNode {
            stopped: node.stopped && !self.delegated.contains(&node.node_id),
            ..node.clone()
        };
        outbox.push(Command::Nodes(self.iter().map(dialed).collect()));
    }

    /// Sets the voters of the delegation in force. Their registrations are read again, as an outage may follow.
    pub(crate) fn set_delegated(&mut self, now: Millis, voters: &[Voter], outbox: &mut Outbox) {
        if voters.len() != self.delegated.len() || voters.iter().any(|v| !self.delegated.contains(&v.node_id)) {
            self.delegated = voters.iter().map(|voter| voter.node_id.clone()).collect();
            self.refresh_soon(now);
            self.publish(outbox);
        }
    }

    /// Adds or replaces the entries of other nodes.
    pub(crate) fn merge(&mut self, nodes: Vec<RegisteredNode>, outbox: &mut Outbox) {
        let mut changed = false;
        for node in nodes {
            if node.node_id != self.me && self.get(&node.node_id) != Some(&node) {
                changed = true;
                self.nodes.insert(node.node_id.clone(), node);
            }
        }
        if changed {
            self.version += 1;
            self.publish(outbox);
        }
    }

    /// Drops the entries of departed nodes, except those whose votes may still count.
    pub(crate) fn forget(&mut self, departed: &[NodeId], outbox: &mut Outbox) {
        for node in departed {
            let may_vote = self.delegated.contains(node) || self.resting.contains(node);
            if *node != self.me && !may_vote {
                self.nodes.remove(node);
                self.held_learners.remove(node);
                self.withheld.remove(node);
            }
        }
        self.publish(outbox);
    }

    pub(crate) fn mark_running(&mut self, node: &NodeId, outbox: &mut Outbox) {
        if let Some(known) = self.nodes.get_mut(node).filter(|known| known.stopped) {
            known.stopped = false;
            self.publish(outbox);
        }
    }

    pub(crate) fn mark_stopped(&mut self, node: &NodeId) {
        if let Some(known) = self.nodes.get_mut(node) {
            known.stopped = true;
        }
    }

    pub(crate) fn hold_learner(&mut self, node: &NodeId, held: bool) {
        if held {
            self.held_learners.insert(node.clone());
        } else {
            self.held_learners.remove(node);
        }
    }

    pub(crate) fn is_held_learner(&self, node: &NodeId) -> bool {
        self.held_learners.contains(node)
    }

    pub(crate) fn withhold_vote(&mut self, node: NodeId, withheld: bool) {
        if withheld {
            self.withheld.insert(node);
        } else {
            self.withheld.remove(&node);
        }
    }

    pub(crate) fn is_vote_withheld(&self, node: &NodeId) -> bool {
        self.withheld.contains(node)
    }

    /// Finds the address of an unknown node. A node registers before it connects or is elected, so a refresh shows it.
    pub(crate) fn look_up(&mut self, now: Millis, node: &NodeId) {
        if !self.nodes.contains_key(node) {
            self.refresh_soon(now);
        }
    }

    /// Makes the next tick list the registrations.
    pub(crate) fn refresh_soon(&mut self, now: Millis) {
        self.next_refresh = now;
        self.urgent = true;
    }

    pub(crate) fn tick(&mut self, now: Millis, is_elector: bool, is_steady: bool, outbox: &mut Outbox) {
        let (interval, delay) = if is_elector {
            (REFRESH_INTERVAL_ELECTOR, STEADY_DELAY_ELECTOR)
        } else {
            (REFRESH_INTERVAL, STEADY_DELAY)
        };
        let due = self.next_refresh + if is_steady && !self.urgent { delay } else { 0 };
        if now >= due && !outbox.in_flight(|p| matches!(p, Purpose::Nodes)) {
            self.next_refresh = now + interval;
            self.urgent = false;
            outbox.call_bucket(Purpose::Nodes, BucketCall::ListNodes);
        }
    }

    pub(crate) fn on_listed(&mut self, now: Millis, result: BucketResult, outbox: &mut Outbox) {
        match result {
            BucketResult::Nodes(nodes) => self.merge(nodes, outbox),
            // An Elector sends no heartbeats to a node that it does not know, and so gets no reports from it.
            _ => {
                self.next_refresh = self.next_refresh.min(now + REFRESH_RETRY);
                self.urgent = true;
            }
        }
    }

    /// Updates a node's entry from its own report, and returns whether the two differed.
    pub(crate) fn merge_report(&mut self, report: &NodeReport, outbox: &mut Outbox) -> bool {
        let known = self.get(&report.process.node_id);
        // A node that restarts may have the same incarnation and address, so check `stopped` too.
        let same = known.is_some_and(|n| {
            let runs = !n.stopped || report.stopping;
            n.incarnation == report.process.incarnation && n.address == report.address && runs
        });
        if !same {
            let node = RegisteredNode {
                node_id: report.process.node_id.clone(),
                incarnation: report.process.incarnation,
                // A delayed report from a stopped node does not mark it as running.
                stopped: report.stopping && known.is_some_and(|n| n.stopped),
                address: report.address.clone(),
            };
            self.merge(vec![node], outbox);
        }
        !same
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use netsy_api::ids::{Incarnation, Session};

    #[test]
    fn a_steady_node_retries_a_failed_listing_soon() {
        let node_id = NodeId::new("a").expect("a name");
        let me = ProcessId { node_id: node_id.clone(), incarnation: Incarnation(1), session: Session(1) };
        let mut registry = Registry::new(0, &me, "a:2380", Vec::new());
        let mut outbox = Outbox::new(node_id);
        let mut lists = |now, result| {
            registry.tick(now, false, true, &mut outbox);
            let Some(Command::Bucket { call, what: BucketCall::ListNodes }) = outbox.next_output() else {
                return false;
            };
            outbox.complete(call);
            registry.on_listed(now, result, &mut outbox);
            true
        };
        assert!(lists(0, BucketResult::Unknown));
        assert!(!lists(REFRESH_RETRY - 1, BucketResult::Unknown));
        assert!(lists(REFRESH_RETRY, BucketResult::Nodes(Vec::new())));
        assert!(!lists(REFRESH_RETRY + REFRESH_INTERVAL, BucketResult::Unknown), "a success restores the delay");
    }
}
