//! The state of failure detection and elections (R6, section 4), on the Elector and on the nodes that it monitors.
//!
//! `lock`, `health`, `handler` and `promise` have the handlers of the parts.

use crate::command::{ElectionEnd, Report};
use crate::config::{Config, Millis};
use crate::delegation::poll::Poll;
use crate::election::Election;
use crate::election::health::Peers;
use crate::election::lock::Lock;
use crate::election::promise::PromiseResponse;
use crate::message::Message;
use crate::outbox::Outbox;
use crate::status::QuorumLost;
use netsy_api::ids::Term;

/// A request for an election from the Primary of `term`, which waits for a renewal of the lock.
#[derive(Clone, Copy)]
pub(crate) struct ElectionRequest {
    pub(crate) term: Term,
    pub(crate) since: Millis,
    pub(crate) repeated_at: Millis,
}

pub(crate) struct Failover {
    pub(crate) lock: Lock,
    pub(crate) peers: Peers,
    pub(crate) poll: Poll,
    /// The election or recovery (R12) that this node is running.
    pub(crate) election: Option<Box<Election>>,
    pub(crate) election_request: Option<ElectionRequest>,
    pub(crate) quorum_lost: Option<QuorumLost>,
    /// This node's responses to Electors, each waiting until its promise is durable (R2).
    pub(crate) promise_responses: Vec<PromiseResponse>,
}

impl Failover {
    pub(crate) fn new(now: Millis) -> Self {
        let lock = Lock::new(now);
        let peers = Peers::new(now);
        Self {
            lock,
            peers,
            poll: Poll::default(),
            election: None,
            election_request: None,
            quorum_lost: None,
            promise_responses: vec![],
        }
    }

    /// Whether this node is running an election other than a recovery from quorum loss.
    pub(crate) fn has_regular_election(&self) -> bool {
        self.election.as_ref().is_some_and(|election| !election.is_recovery())
    }

    /// The current election, unless `id` belongs to an election that has ended.
    pub(super) fn election_with_id(&mut self, id: u64) -> Option<&mut Election> {
        self.election.as_deref_mut().filter(|election| election.id == id)
    }

    /// Ends the current election, if any, and returns it.
    pub(crate) fn end_election(
        &mut self,
        end: ElectionEnd,
        why: &'static str,
        outbox: &mut Outbox,
    ) -> Option<Box<Election>> {
        let election = self.election.take()?;
        election.report_end(end, why, outbox);
        Some(election)
    }

    /// Reports the end of a quorum loss, if one was recorded.
    pub(crate) fn regain_quorum(&mut self, outbox: &mut Outbox) {
        if self.quorum_lost.take().is_some() {
            outbox.report(Report::QuorumBack);
        }
    }

    /// Ends this node's role as Elector, if it held the elector lock.
    pub(crate) fn lose_lock(&mut self, outbox: &mut Outbox) {
        if !self.lock.held {
            return;
        }
        self.lock.held = false;

        // A recovery and an election by the voters continue, because any node may run them.
        let needs_lock = |election: &Election| !election.is_recovery() && election.delegated.is_none();
        if self.election.as_deref().is_some_and(needs_lock) {
            self.end_election(ElectionEnd::Overtaken, "this node is no longer the Elector", outbox);
        }

        self.quorum_lost = None;
        outbox.report(Report::NoElector);
    }

    /// Lets another node take the lock immediately when its holder shuts down.
    pub(crate) fn resign(&self, now: Millis, config: &Config, outbox: &mut Outbox) {
        if !self.lock.held {
            return;
        }

        for node in self.peers.healthy(now, config.heartbeat_timeout()) {
            if node != config.me.node_id {
                outbox.send(&node, Message::ElectorResigns { session: config.me.session });
            }
        }
    }
}
