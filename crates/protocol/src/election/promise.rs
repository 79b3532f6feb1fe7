//! Promises (R2): granting them, making them durable, and their effect on a Primary.

use crate::config::Config;
use crate::engine::Engine;
use crate::event::LocalSeq;
use crate::message::Message;
use crate::mutant::mutant;
use crate::reconcile::Run;
use crate::replication::local_log::LocalLog;
use crate::replication::primary::Primary;
use crate::witness::WitnessMessage;
use netsy_api::ids::{NodeId, Term};

/// A response that is sent once the promise, and everything accepted before it, is durable.
#[derive(Clone, Debug)]
pub(crate) struct PromiseResponse {
    after: LocalSeq,
    to: NodeId,
    election: u64,
    term: Term,
    /// The log end that the `PromiseBeforeSync` mutant reports.
    early: Option<Run>,
}

/// The bound on pending responses. If requests outpace the disk, the oldest are dropped.
const RESPONSES_MAX: usize = 64;

impl Primary {
    /// Whether this Primary has promised a later term. It then creates no entry, confirms no read and starts no chunk.
    pub(crate) fn promised_later_term(&self, log: &LocalLog, config: &Config) -> bool {
        log.promised() > self.term && !mutant!(config, PrimaryIgnoresOwnPromise)
    }
}

impl Engine {
    /// Raises the promise to `term`. From then on, nothing of an earlier term is accepted.
    pub(crate) fn raise_promise(&mut self, term: Term) {
        if term <= self.log.promised() {
            return;
        }
        let op = self.log.promise(term);
        if mutant!(self.config, PromiseNotDurable) {
            self.outbox.local((op.0, crate::command::LocalOp::Promise(Term(0))));
        } else {
            self.outbox.local(op);
        }
        self.follower.leave_old_primary(term, &mut self.outbox);
        if let Some(primary) = &mut self.primary
            && primary.term < term
        {
            primary.lease.invalidate();
            primary.round = None;
        }
    }

    pub(crate) fn promised_later_term(&self) -> bool {
        self.primary.as_ref().is_some_and(|primary| primary.promised_later_term(&self.log, &self.config))
    }

    pub(crate) fn on_promise_request(&mut self, from: NodeId, election: u64, term: Term) {
        // A process that has left is not a voter and cannot lead, so it takes part in no election.
        // R11: an unregistered database may be a backup.
        if self.lifecycle.has_left() || self.witness.unregistered {
            return;
        }
        // The same term may be promised again. Otherwise a lost response would block the election forever.
        if term < self.log.promised() || mutant!(self.config, PromiseOnce) && term == self.log.promised() {
            let promised = self.log.promised();
            return self.outbox.send(&from, Message::PromiseRefused { election, promised });
        }
        let early = mutant!(self.config, PromiseBeforeSync).then(|| self.log.durable_end());
        if from != self.config.me.node_id && term > self.log.promised() {
            self.failover.peers.yield_to_other_election(self.now);
        }
        self.raise_promise(term);
        self.failover.promise_responses.retain(|a| a.to != from || a.election != election);
        if self.failover.promise_responses.len() >= RESPONSES_MAX {
            self.failover.promise_responses.remove(0);
        }
        self.failover.promise_responses.push(PromiseResponse {
            after: self.log.last_seq(),
            to: from,
            election,
            term,
            early,
        });
        self.send_durable_promises();
    }

    pub(crate) fn send_durable_promises(&mut self) {
        let done = self.log.done_seq();
        let mut ready = vec![];
        self.failover.promise_responses.retain(|answer| {
            let durable = answer.after <= done || answer.early.is_some();
            if durable {
                ready.push(answer.clone());
            }
            !durable
        });
        for answer in ready {
            let message = Message::Promised {
                election: answer.election,
                term: answer.term,
                process: self.config.me.clone(),
                end: answer.early.unwrap_or_else(|| self.log.durable_end()),
                stopping: self.lifecycle.is_stopping(),
                store_age: self.store.age(self.now),
                building: self.follower.building,
            };
            match self.witness.stamps.to_vec() {
                stamps if stamps.is_empty() => self.outbox.send(&answer.to, message),
                stamps => self.outbox.send_witness(&answer.to, WitnessMessage::Promised(Box::new(message), stamps)),
            }
        }
    }

    pub(crate) fn on_local_done(&mut self, seq: LocalSeq) {
        self.log.done(seq);
        self.send_durable_promises();
        self.report_stored_stamps();
        self.count_own_copy();
        self.send_receipt();
    }
}
