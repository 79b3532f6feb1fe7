//! Decides when a node that does not hold the elector lock may challenge the holder or take over.

use super::{CHALLENGE_RESPONSE, LOCK_STALE_AFTER, LockHandler, READ_MISSED};
use crate::config::{Config, Millis};
use crate::election::failover::Failover;
use crate::engine::Engine;
use crate::manifest::ElectorLock;
use crate::message::Message;
use netsy_api::ids::{NodeId, Session};

/// Delay between successive candidates for a takeover, so that one goes first.
const RANK: Millis = 150;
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
        if self.lock.held && session == config.me.session {
            return false;
        }
        let is_lost =
            |node: &NodeId, at: Millis| self.peers.is_down(node) || now.saturating_sub(at) > config.heartbeat_timeout();
        match &self.lock.heard {
            Some((process, _, at)) if process.session == session => is_lost(&process.node_id, *at),
            _ => {
                // Without a heartbeat so far, the timeout runs from the last change of the lock.
                let known = self.lock.known.as_ref().filter(|lock| lock.session == session);
                known.is_none_or(|lock| is_lost(&lock.node_id, self.lock.changed_at))
            }
        }
    }
}

impl LockHandler<'_> {
    pub(super) fn claim_on_lock(&mut self) -> Claim {
        if self.lifecycle.is_finishing() {
            return Claim::None; // It would run no election.
        }
        let now = self.now;
        let Some(lock) = self.failover.lock.known.clone() else {
            return if self.failover.lock.absent { Claim::Take } else { Claim::None };
        };
        // Take it at once from an earlier process of this node, or a holder that has shut down or resigned.
        let stopped = self.nodes.is_stopped(&lock.node_id);
        if lock.node_id == self.config.me.node_id || stopped || self.failover.lock.resigned == Some(lock.session) {
            return Claim::Take;
        }
        if !self.failover.elector_is_gone(self.now, lock.session, self.config) {
            self.failover.lock.missed_since = None;
            self.failover.lock.gone.clear();
            return Claim::None;
        }
        self.steadiness.disturb(now);
        if self.failover.lock.missed_since.is_none() {
            // Nodes that have stopped since the last listing must not be queried or counted.
            self.nodes.refresh_soon(now);
        }
        let since = *self.failover.lock.missed_since.get_or_insert(now);
        self.failover.lock.next_read = self.failover.lock.next_read.min(now + READ_MISSED);
        // The running nodes other than the holder, including this one.
        let others: Vec<NodeId> = self.nodes.running().filter(|n| **n != lock.node_id).cloned().collect();
        let by_timeout = self.claim_by_timeout(&lock, since, others.len() <= 1);
        if others.len() <= 1 || by_timeout == Claim::Take {
            return by_timeout;
        }
        if self.failover.lock.query_at == 0 || now.saturating_sub(self.failover.lock.query_at) >= QUERY_RETRY {
            self.failover.lock.query_at = now;
            self.failover.lock.query += 1;
            let query = self.failover.lock.query;
            for node in &others {
                if *node != self.config.me.node_id {
                    self.outbox.send(node, Message::ElectorGoneAsk { query, session: lock.session });
                }
            }
        }
        let agree = 1 + others.iter().filter(|n| self.failover.lock.gone.contains(*n)).count();
        // Stagger the candidates by node ID. The Primary, and this node if it is shutting down, go last.
        let primary = self.follower.target.as_ref().map(|(_, p)| &p.node_id);
        let last = |n: &NodeId| primary == Some(n) || *n == self.config.me.node_id && self.lifecycle.is_stopping();
        let mine = (last(&self.config.me.node_id), &self.config.me.node_id);
        let before = others.iter().filter(|n| !self.failover.peers.is_down(n) && (last(n), *n) < mine).count() as u64;
        match agree * 2 > others.len() {
            true if now.saturating_sub(since) >= before * RANK => Claim::Take,
            true => Claim::None,
            false => by_timeout,
        }
    }

    /// What follows from how long `lock` has not been renewed. This node has missed its holder since `missed_since`.
    fn claim_by_timeout(&self, lock: &ElectorLock, missed_since: Millis, is_only_other: bool) -> Claim {
        let state = &self.failover.lock;
        let timeout = if is_only_other { LOCK_STALE_AFTER } else { self.config.settings.leader_timeout };
        let unchanged_since = |since: Millis| state.read_at.saturating_sub(state.changed_at.max(since));
        let take_if = |expired| if expired { Claim::Take } else { Claim::None };
        let Some(steady_after) = self.steadiness.after else { return take_if(unchanged_since(0) >= timeout) };
        let heard = state.heard.as_ref().filter(|(process, ..)| process.session == lock.session);
        let was_heard = heard.is_some_and(|(.., at)| self.now.saturating_sub(*at) < steady_after / 2);
        let unchanged = unchanged_since(if was_heard { missed_since } else { 0 });
        if was_heard && is_only_other {
            // The holder misses this node too, and so has been renewing the lock since then.
            return take_if(unchanged >= timeout);
        }
        // The holder may be steady, and can then be challenged only through the lock itself.
        match state.challenged_at.filter(|at| *at >= state.changed_at) {
            Some(at) => take_if(
                unchanged >= timeout
                    && unchanged_since(at) >= self.holder_read_interval(is_only_other) + CHALLENGE_RESPONSE,
            ),
            None if unchanged >= LOCK_STALE_AFTER => Claim::Challenge(lock.clone()),
            None => Claim::None,
        }
    }
}

impl Engine {
    pub(crate) fn on_elector_gone(&mut self, from: NodeId, query: u64, gone: bool) {
        if query == self.failover.lock.query {
            if gone {
                self.failover.lock.gone.insert(from);
            } else {
                self.failover.lock.gone.remove(&from);
                // The Elector is alive but sends this node no heartbeats, so it may consider this node stopped.
                self.report_to_elector();
            }
            self.lock_handler().tick();
        }
    }
}
