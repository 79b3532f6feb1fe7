//! A node's view of the cluster, for health checks, metrics and `netsy member list`.

use crate::config::{Millis, RegisteredNode};
use crate::engine::Engine;
use crate::manifest::{Manifest, ProcessId};
use crate::quorum::Voter;
use crate::reconcile::Run;
use netsy_api::ids::{LogIndex, NodeId, Term};

/// A node's current role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Follows a Primary.
    Replica,
    /// Was elected and is taking over the object log (R4).
    TakingOver,
    /// Acts as Primary.
    Primary,
    /// Is still the Primary, but is transferring leadership or shutting down, so writes may be paused.
    HandingOver,
}

/// The quorum loss that prevents an election (R12).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuorumLost {
    /// The number of promises required.
    pub needed: usize,
    /// Voters that responded.
    pub answered: Vec<NodeId>,
    /// Voters that did not respond.
    pub missing: Vec<NodeId>,
}

/// A node as the Elector or the Primary sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeStatus {
    /// The node's registration.
    pub node: RegisteredNode,
    /// It is this node, or was heard from within the heartbeat timeout.
    pub healthy: bool,
    /// The manifest names it, with this incarnation.
    pub voter: bool,
    /// Its durable index. Known only on the Primary.
    pub held: Option<LogIndex>,
    /// Time since the last frame on its stream. Known only on the Primary, for connected replicas.
    pub silent_for: Option<Millis>,
    /// The end of its durable log, from a recent report. Known only on the Elector.
    pub reported: Option<Run>,
}

/// A node's view of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// This node's role.
    pub role: Role,
    /// The newest term it knows of.
    pub term: Term,
    /// Its promised term.
    pub promised: Term,
    /// The current term and its Primary, if known. It may be this node.
    pub primary: Option<(Term, ProcessId)>,
    /// That Primary serves requests, as far as known here.
    pub primary_ready: bool,
    /// The Elector's node.
    pub elector: Option<NodeId>,
    /// This node is the Elector.
    pub is_elector: bool,
    /// The newest manifest it read.
    pub manifest: Option<Manifest>,
    /// A change of the voters or the quorum is in progress (R10).
    pub changing: bool,
    /// Writes commit through the bucket because the quorum is late (R8).
    pub quorum_late: bool,
    /// Set while quorum loss prevents an election (R12).
    pub quorum_lost: Option<QuorumLost>,
    /// The commit index known to this node.
    pub committed: LogIndex,
    /// The applied index.
    pub visible: LogIndex,
    /// The last accepted index, which may not be durable yet.
    pub end: LogIndex,
    /// The last index known to be uploaded. 0 unless this node is the Primary.
    pub in_object_log: LogIndex,
    /// All known nodes.
    pub nodes: Vec<NodeStatus>,
    /// A graceful shutdown is in progress.
    pub stopping: bool,
    /// This node's state is still being built from a snapshot.
    pub building: bool,
    /// Milliseconds since this node last reached object storage, or `None` if it never has.
    pub bucket_age: Option<Millis>,
}

impl Engine {
    /// The Primary, if it serves requests as far as known here.
    pub fn serving_primary(&self) -> Option<&ProcessId> {
        let (term, process) = self.replica.target.as_ref()?;
        let serves = match &self.primary {
            Some(primary) => primary.serves(),
            None => self.hears(*term),
        };
        serves.then_some(process)
    }

    /// Time since this process learned that it is the Primary, if it is.
    pub fn elected_for(&self, now: Millis) -> Option<Millis> {
        self.primary.as_ref().map(|primary| now.saturating_sub(primary.since))
    }

    /// This node's current view of the cluster.
    pub fn status(&self, now: Millis) -> Status {
        let timeout = self.config.heartbeat_timeout();
        let healthy_peers = self.failover.peers.healthy(now.max(self.now), timeout);
        let role = match &self.primary {
            None => Role::Replica,
            Some(primary) if !primary.serves() => Role::TakingOver,
            Some(_) if self.lifecycle.is_stepping_down() => Role::HandingOver,
            Some(_) => Role::Primary,
        };
        let tracker = self.primary.as_ref().and_then(|p| p.tracker.as_ref());
        let nodes = self.nodes.iter().map(|node| {
            let voter = Voter { node_id: node.node_id.clone(), incarnation: node.incarnation };
            let streams = self.primary.iter().flat_map(|p| p.streams.values());
            let last_heard = streams.filter(|r| r.process.node_id == node.node_id).map(|r| r.last_heard).max();
            let silent_for = last_heard.map(|at| now.saturating_sub(at));
            let is_heard = silent_for.is_some_and(|silent| silent <= timeout) || healthy_peers.contains(&node.node_id);
            let last_report = self.failover.peers.report_of(&node.node_id);
            let fresh_report = last_report.filter(|(_, at)| now.saturating_sub(*at) <= timeout);
            NodeStatus {
                healthy: node.node_id == self.config.me.node_id || is_heard,
                silent_for,
                voter: self.manifest.latest().is_some_and(|m| m.is_voter(&voter)),
                reported: fresh_report.and_then(|(r, _)| (r.process.incarnation == node.incarnation).then_some(r.end)),
                held: tracker.and_then(|t| t.durable_index_of(&voter)),
                node: node.clone(),
            }
        });
        Status {
            role,
            term: self.replica.target.as_ref().map_or(Term(0), |(term, _)| *term),
            promised: self.log.promised(),
            primary: self.replica.target.clone(),
            primary_ready: self.serving_primary().is_some(),
            elector: self.failover.lock.elector().cloned(),
            is_elector: self.failover.lock.held,
            manifest: self.manifest.latest().cloned(),
            changing: self.primary.as_ref().is_some_and(|p| p.change.is_some()),
            quorum_late: self.primary.as_ref().is_some_and(|p| p.late),
            quorum_lost: self.failover.quorum_lost.clone(),
            committed: self.committed(),
            visible: self.log.applied(),
            end: self.log.end().last_index,
            in_object_log: self.primary.as_ref().map_or(LogIndex(0), |p| p.uploaded),
            nodes: nodes.collect(),
            stopping: self.lifecycle.is_stopping(),
            building: self.replica.building,
            bucket_age: self.bucket.age(now),
        }
    }
}
