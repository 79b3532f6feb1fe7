//! Decides when a node that does not hold the elector lock may challenge the holder or take over.

use super::{CHALLENGE_RESPONSE, LOCK_STALE_AFTER, LockHandler, READ_MISSED};
use crate::config::{Config, Millis};
use crate::election::failover::Failover;
use crate::engine::Engine;
use crate::manifest::ElectorLock;
use crate::message::Message;
use netsy_api::ids::{NodeId, Session};

/// Delay between successive candidates for a takeover, so that one goes first.
const CANDIDATE_DELAY: Millis = 150;
/// Interval between requests for votes on whether the holder is gone.
const QUERY_RETRY: Millis = 100;

/// What a node that does not hold the lock may do about it.
#[derive(PartialEq, Eq)]
pub(super) enum Claim {
    None,
    /// Make the holder of this lock prove that it is alive.
    Challenge(ElectorLock),
    Take,
}

impl Failover {
    /// Whether the Elector with `session` appears to be gone.
    pub(crate) fn elector_is_gone(&self, now: Millis, session: Session, config: &Config) -> bool {
        let is_this_process = self.lock.held && session == config.me.session;
        if is_this_process {
            return false;
        }

        let is_lost = |node: &NodeId, last_seen: Millis| {
            self.peers.is_down(node) || now.saturating_sub(last_seen) > config.heartbeat_timeout()
        };
        if let Some(heartbeat) = self.lock.heartbeat_from(session) {
            return is_lost(&heartbeat.elector.node_id, heartbeat.received_at);
        }

        match &self.lock.known {
            // Without a heartbeat so far, the timeout runs from the last change of the lock.
            Some(lock) if lock.session == session => is_lost(&lock.node_id, self.lock.changed_at),
            // This node has no sign that the session holds the lock.
            _ => true,
        }
    }
}

impl LockHandler<'_> {
    /// Decides whether this node, which does not hold the elector lock, may take the lock or challenge its holder.
    pub(super) fn claim_on_lock(&mut self) -> Claim {
        if self.lifecycle.is_finishing() {
            return Claim::None; // A process that is about to exit would run no election.
        }
        let Some(lock) = self.failover.lock.known.clone() else {
            // Either the bucket has no lock, or no read has succeeded yet.
            return if self.failover.lock.absent { Claim::Take } else { Claim::None };
        };

        // A lock with this node's name is from an earlier process, or has expired in this process.
        let names_this_node = lock.node_id == self.config.me.node_id;
        let holder_has_stopped = self.nodes.is_stopped(&lock.node_id);
        let holder_has_resigned = self.failover.lock.resigned == Some(lock.session);
        if names_this_node || holder_has_stopped || holder_has_resigned {
            return Claim::Take;
        }

        if !self.failover.elector_is_gone(self.now, lock.session, self.config) {
            self.failover.lock.clear_suspicion_of_holder();
            return Claim::None;
        }
        self.claim_from_missed_holder(&lock)
    }

    /// Decides on a `lock` whose holder this node no longer hears. The lock may be taken once it has gone unrenewed for
    /// a timeout, or sooner if a majority of the other nodes miss the holder.
    fn claim_from_missed_holder(&mut self, lock: &ElectorLock) -> Claim {
        let now = self.now;
        let state = &mut self.failover.lock;
        self.steadiness.disturb(now);
        if state.missed_since.is_none() {
            // Nodes that have stopped since the last listing must not be queried or counted.
            self.nodes.refresh_soon(now);
        }
        let missed_since = *state.missed_since.get_or_insert(now);
        state.next_read = state.next_read.min(now + READ_MISSED);

        // The candidates include this node. A sole candidate has no peer to confirm that the holder is gone.
        let mut candidates: Vec<NodeId> = self.nodes.running().cloned().collect();
        candidates.retain(|node| *node != lock.node_id);
        let is_sole_candidate = candidates.len() <= 1;
        // The result may also be a challenge, which tests whether the holder is alive without taking the lock.
        let by_timeout = self.claim_by_timeout(lock, missed_since, is_sole_candidate);
        if is_sole_candidate || by_timeout == Claim::Take {
            return by_timeout;
        }

        self.query_candidates(&candidates, lock.session);
        let agreeing_peers = candidates.iter().filter(|node| self.failover.lock.missed_by.contains(*node)).count();
        let majority_misses_holder = (agreeing_peers + 1) * 2 > candidates.len();
        if !majority_misses_holder {
            return by_timeout;
        }

        let is_this_nodes_turn = now.saturating_sub(missed_since) >= self.delay_among(&candidates);
        if is_this_nodes_turn { Claim::Take } else { Claim::None }
    }

    /// Queries the other `candidates` whether they too miss the holder with `session`, at most once per interval.
    fn query_candidates(&mut self, candidates: &[NodeId], session: Session) {
        let state = &mut self.failover.lock;
        let has_queried = state.query_at != 0;
        if has_queried && self.now.saturating_sub(state.query_at) < QUERY_RETRY {
            return;
        }

        state.query_at = self.now;
        state.query += 1;
        for node in candidates {
            if *node != self.config.me.node_id {
                self.outbox.send(node, Message::ElectorGoneAsk { query: state.query, session });
            }
        }
    }

    /// How long this node leaves the lock to the reachable `candidates` before it, so that they do not all swap at
    /// once. They go in the order of their IDs. The Primary, and this node if it is shutting down, go last.
    fn delay_among(&self, candidates: &[NodeId]) -> Millis {
        let me = &self.config.me.node_id;
        let primary = self.replica.target.as_ref().map(|(_, primary)| &primary.node_id);
        let this_node_goes_last = primary == Some(me) || self.lifecycle.is_stopping();

        let mut delay = 0;
        for peer in candidates.iter().filter(|node| *node != me) {
            let peer_goes_last = primary == Some(peer);
            let peer_goes_first = (peer_goes_last, peer) < (this_node_goes_last, me);
            if peer_goes_first && !self.failover.peers.is_down(peer) {
                delay += CANDIDATE_DELAY;
            }
        }
        delay
    }

    /// What follows from how long `lock` has not been renewed. This node has missed its holder since `missed_since`.
    /// `is_sole_candidate` means that this node and the holder are the only running nodes.
    ///
    /// A holder that has seen no fault for a while is *steady* and rarely renews, so an unchanged lock alone
    /// does not show that the holder is gone.
    fn claim_by_timeout(&self, lock: &ElectorLock, missed_since: Millis, is_sole_candidate: bool) -> Claim {
        let state = &self.failover.lock;
        let timeout = if is_sole_candidate { LOCK_STALE_AFTER } else { self.config.settings.leader_timeout };
        // The lock is known to be unchanged only up to the last read.
        let time_unchanged_after = |start: Millis| state.read_at.saturating_sub(state.changed_at.max(start));
        let take_if = |has_expired| if has_expired { Claim::Take } else { Claim::None };

        // A holder that was in contact lately misses this node too, and so has been renewing the lock since then.
        let heartbeat = state.heartbeat_from(lock.session);
        let was_heard_lately =
            heartbeat.is_some_and(|last| self.now.saturating_sub(last.received_at) < self.steadiness.after / 2);
        let unchanged_for = time_unchanged_after(if was_heard_lately { missed_since } else { 0 });
        let has_timed_out = unchanged_for >= timeout;
        if was_heard_lately && is_sole_candidate {
            return take_if(has_timed_out);
        }

        // The holder may be steady. A challenge rewrites the lock's nonce, to which a live holder responds by renewing.
        let unanswered_challenge = state.challenged_at.filter(|challenged_at| *challenged_at >= state.changed_at);
        if let Some(challenged_at) = unanswered_challenge {
            let response_time = self.holder_read_interval(is_sole_candidate) + CHALLENGE_RESPONSE;
            let is_response_overdue = time_unchanged_after(challenged_at) >= response_time;
            return take_if(has_timed_out && is_response_overdue);
        }
        if unchanged_for >= LOCK_STALE_AFTER { Claim::Challenge(lock.clone()) } else { Claim::None }
    }
}

impl Engine {
    /// Handles a peer's response to the query whether the Elector is `gone`. Only the latest query counts.
    pub(crate) fn on_elector_gone(&mut self, from: NodeId, query: u64, gone: bool) {
        if query != self.failover.lock.query {
            return;
        }

        if gone {
            self.failover.lock.missed_by.insert(from);
        } else {
            self.failover.lock.missed_by.remove(&from);
            // The Elector is alive but sends this node no heartbeats, so it may consider this node stopped.
            self.report_to_elector();
        }
        self.lock_handler().tick();
    }
}
