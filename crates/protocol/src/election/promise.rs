//! Promises (R2): granting them, making them durable, and their effect on a Primary.

use crate::config::{Config, Millis};
use crate::delegation::poll::Poll;
use crate::election::failover::Failover;
use crate::election::health::Peers;
use crate::election::rules;
use crate::engine::Engine;
use crate::event::LocalSeq;
use crate::lifecycle::Lifecycle;
use crate::message::Message;
use crate::mutant::is_mutant;
use crate::outbox::Outbox;
use crate::reconcile::Run;
use crate::replication::follower::Follower;
use crate::replication::local_log::LocalLog;
use crate::replication::primary::Primary;
use crate::store_health::StoreHealth;
use crate::witness::{Witness, WitnessMessage};
use netsy_api::ids::{NodeId, Term};

/// A response that is sent once the promise, and everything accepted before it, is durable.
#[derive(Clone, Debug)]
pub(crate) struct PromiseResponse {
    after: LocalSeq,
    to: NodeId,
    election: u64,
    term: Term,
    /// See [`rules::end_before_sync`].
    early: Option<Run>,
}

/// The bound on pending responses. If requests outpace the disk, the oldest are dropped.
const RESPONSES_MAX: usize = 64;

impl Primary {
    /// Whether this Primary has promised a later term. It then creates no entry, confirms no read and starts no chunk.
    pub(crate) fn promised_later_term(&self, log: &LocalLog, config: &Config) -> bool {
        log.promised() > self.term && !is_mutant!(config.mutant, PrimaryIgnoresOwnPromise)
    }
}

/// Raises the promise, cuts off the Primary that it supersedes, and responds once it is durable.
pub(crate) struct PromiseHandler<'a> {
    log: &'a mut LocalLog,
    responses: &'a mut Vec<PromiseResponse>,
    follower: &'a mut Follower,
    primary: Option<&'a mut Primary>,
    peers: &'a mut Peers,
    poll: &'a mut Poll,
    outbox: &'a mut Outbox,
    lifecycle: &'a Lifecycle,
    witness: &'a Witness,
    /// Elections are delegated, so even an unregistered process relies on its disk (R11).
    trusts_disk: bool,
    store: &'a StoreHealth,
    config: &'a Config,
    now: Millis,
}

impl PromiseHandler<'_> {
    /// Raises the promise to `term`. From then on, nothing of an earlier term is accepted.
    pub(crate) fn raise(&mut self, term: Term) {
        if term <= self.log.promised() {
            return;
        }
        let (seq, promise) = self.log.promise(term);
        self.outbox.local((seq, rules::stored_promise(promise, self.config.mutant)));
        self.follower.leave_old_primary(term, self.outbox);
        if let Some(primary) = &mut self.primary
            && primary.term < term
        {
            primary.lease.invalidate();
            primary.round = None;
        }
    }

    /// Whether anything of `term` may be accepted (R2). If so, raises the promise to it.
    pub(crate) fn accepts(&mut self, term: Term) -> bool {
        self.raise(term);
        rules::may_accept(term, self.log.promised(), self.config.mutant)
    }

    pub(crate) fn on_request(&mut self, from: NodeId, election: u64, term: Term) {
        // A process that has left is not a voter and cannot lead, so it takes part in no election.
        // R11: an unregistered database may be a backup.
        if self.lifecycle.has_left() || self.witness.unregistered && !self.trusts_disk {
            return;
        }
        let promised = self.log.promised();
        if !rules::may_grant(term, promised, self.config.mutant) {
            return self.outbox.send(&from, Message::PromiseRefused { election, promised });
        }
        self.grant(from, election, term);
    }

    /// Promises `term`, and responds once that is durable.
    pub(crate) fn grant(&mut self, from: NodeId, election: u64, term: Term) {
        if from != self.config.me.node_id {
            self.poll.wait_for(from.clone(), self.now, self.config);
        }
        let early = rules::end_before_sync(self.log.durable_end(), self.config.mutant);
        if from != self.config.me.node_id && term > self.log.promised() {
            self.peers.yield_to_other_election(self.now);
        }
        self.raise(term);
        self.responses.retain(|a| a.to != from || a.election != election);
        if self.responses.len() >= RESPONSES_MAX {
            self.responses.remove(0);
        }
        self.responses.push(PromiseResponse { after: self.log.last_seq(), to: from, election, term, early });
        self.send_durable();
    }

    fn send_durable(&mut self) {
        let done = self.log.done_seq();
        let mut ready = vec![];
        self.responses.retain(|response| {
            let durable = response.after <= done || response.early.is_some();
            if durable {
                ready.push(response.clone());
            }
            !durable
        });
        for response in ready {
            let message = Message::Promised {
                election: response.election,
                term: response.term,
                process: self.config.me.clone(),
                end: response.early.unwrap_or_else(|| self.log.durable_end()),
                stopping: self.lifecycle.is_stopping(),
                store_age: self.store.age(self.now),
                building: self.follower.building,
            };
            match self.witness.stamps.to_vec() {
                stamps if stamps.is_empty() => self.outbox.send(&response.to, message),
                stamps => self.outbox.send(&response.to, WitnessMessage::Promised(Box::new(message), stamps)),
            }
        }
    }
}

impl Engine {
    pub(crate) fn promise_handler(&mut self) -> PromiseHandler<'_> {
        let trusts_disk = self.witness.unregistered && self.delegation().is_some();
        let Self { log, failover, follower, primary, outbox, lifecycle, witness, store, config, now, .. } = self;
        let Failover { promise_responses: responses, peers, poll, .. } = failover;
        let primary = primary.as_deref_mut();
        let now = *now;
        PromiseHandler {
            log,
            responses,
            follower,
            primary,
            peers,
            poll,
            outbox,
            lifecycle,
            witness,
            trusts_disk,
            store,
            config,
            now,
        }
    }

    pub(crate) fn promised_later_term(&self) -> bool {
        self.primary.as_ref().is_some_and(|primary| primary.promised_later_term(&self.log, &self.config))
    }

    pub(crate) fn on_local_done(&mut self, seq: LocalSeq) {
        self.log.done(seq);
        self.promise_handler().send_durable();
        self.witness.report_stored(&self.log, &self.config, &mut self.outbox);
        self.delegations.report_stored(self.now, &self.log, &self.store, &self.config, &mut self.outbox);
        if let Some(mut handler) = self.commit_handler() {
            handler.count_own_copy();
        }
        self.advance_transfer_by_voters();
        self.log_handler().send_receipt();
    }
}
