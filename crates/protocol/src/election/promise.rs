//! Promises (R2): granting them, making them durable, and their effect on a Primary.

use crate::bucket_health::BucketHealth;
use crate::config::{Config, Millis};
use crate::delegation::poll::Poll;
use crate::election::failover::Failover;
use crate::election::health::Peers;
use crate::election::rules;
use crate::engine::Engine;
use crate::event::LocalSeq;
use crate::lifecycle::Lifecycle;
use crate::message::Message;
use crate::outbox::Outbox;
use crate::reconcile::Run;
use crate::replication::local_log::LocalLog;
use crate::replication::primary::Primary;
use crate::replication::replica::Replica;
use crate::witness::{Witness, WitnessMessage};
use netsy_api::ids::{NodeId, Term};
use netsy_mutants::{Mutant, is_mutant};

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
    pub(crate) fn promised_later_term(&self, log: &LocalLog) -> bool {
        log.promised() > self.term && !is_mutant(Mutant::PrimaryIgnoresOwnPromise)
    }
}

/// Raises the promise, cuts off the Primary that it supersedes, and responds once it is durable.
pub(crate) struct PromiseHandler<'a> {
    log: &'a mut LocalLog,
    responses: &'a mut Vec<PromiseResponse>,
    replica: &'a mut Replica,
    primary: Option<&'a mut Primary>,
    peers: &'a mut Peers,
    poll: &'a mut Poll,
    outbox: &'a mut Outbox,
    lifecycle: &'a Lifecycle,
    witness: &'a Witness,
    /// Elections are delegated, so even an unregistered process relies on its disk (R11).
    trusts_disk: bool,
    bucket: &'a BucketHealth,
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
        self.outbox.local((seq, rules::stored_promise(promise)));

        self.replica.leave_old_primary(term, self.outbox);
        if let Some(primary) = &mut self.primary
            && primary.term < term
        {
            // A successor may be elected now, so neither the read lease nor a pending round may confirm a read.
            primary.lease.invalidate();
            primary.round = None;
        }
    }

    /// Whether anything of `term` may be accepted, which R2 forbids below the promise. Raises the promise to `term`.
    pub(crate) fn accepts(&mut self, term: Term) -> bool {
        self.raise(term);
        rules::may_accept(term, self.log.promised())
    }

    /// Handles an Elector's request to promise `term`, which is like a vote request in Raft.
    pub(crate) fn on_request(&mut self, from: NodeId, election: u64, term: Term) {
        // A stopping process that has left the cluster cannot lead, so it takes part in no election.
        if self.lifecycle.has_left() {
            return;
        }

        // R11: a process that started without the bucket has not checked that its database is no restored backup, which
        // would have forgotten promises. Only while the voters elect is such a disk trusted.
        let may_be_backup = self.witness.unregistered && !self.trusts_disk;
        if may_be_backup {
            return;
        }

        // Only a term below the promise is refused. The Elector compares the logs.
        let promised = self.log.promised();
        if !rules::may_grant(term, promised) {
            return self.outbox.send(&from, Message::PromiseRefused { election, promised });
        }
        self.grant(from, election, term);
    }

    /// Promises `term` to the `election` that node `from` runs, and responds once the promise is durable.
    pub(crate) fn grant(&mut self, from: NodeId, election: u64, term: Term) {
        // This node must not compete with a peer's election, either as a voter or as the Elector.
        if from != self.config.me.node_id {
            self.poll.wait_for(from.clone(), self.now, self.config);
            let is_new_promise = term > self.log.promised();
            if is_new_promise {
                self.peers.yield_to_other_election(self.now);
            }
        }

        let early = rules::end_before_sync(self.log.durable_end());
        self.raise(term);

        // A repeated request replaces its pending response. If requests outpace the disk, the oldest is dropped.
        self.responses.retain(|pending| pending.to != from || pending.election != election);
        if self.responses.len() >= RESPONSES_MAX {
            self.responses.remove(0);
        }
        self.responses.push(PromiseResponse { after: self.log.last_seq(), to: from, election, term, early });
        self.send_durable();
    }

    /// Sends each pending response once its promise, and everything accepted before the promise, is durable (R2).
    fn send_durable(&mut self) {
        // `early` is set only by a mutant, a rule that a test breaks on purpose.
        let durable_through = self.log.done_seq();
        let is_ready = |response: &mut PromiseResponse| response.after <= durable_through || response.early.is_some();

        for response in self.responses.extract_if(.., is_ready) {
            let message = Message::Promised {
                election: response.election,
                term: response.term,
                process: self.config.me.clone(),
                end: response.early.unwrap_or_else(|| self.log.durable_end()),
                stopping: self.lifecycle.is_stopping(),
                bucket_age: self.bucket.age(self.now),
                building: self.replica.building,
            };

            // R11: a promise carries this node's stamps, which expose a voter that runs on a restored backup.
            let stamps = self.witness.stamps.to_vec();
            if stamps.is_empty() {
                self.outbox.send(&response.to, message);
            } else {
                self.outbox.send(&response.to, WitnessMessage::Promised(Box::new(message), stamps));
            }
        }
    }
}

impl Engine {
    pub(crate) fn promise_handler(&mut self) -> PromiseHandler<'_> {
        // While elections are delegated to the voters, even a process that started without the bucket may promise.
        let trusts_disk = self.witness.unregistered && self.delegation().is_some();

        let Self { log, failover, replica, primary, outbox, lifecycle, witness, bucket, config, now, .. } = self;
        let Failover { promise_responses: responses, peers, poll, .. } = failover;
        let primary = primary.as_deref_mut();
        let now = *now;
        PromiseHandler {
            log,
            responses,
            replica,
            primary,
            peers,
            poll,
            outbox,
            lifecycle,
            witness,
            trusts_disk,
            bucket,
            config,
            now,
        }
    }

    /// Whether this process is a Primary that has promised a later term than its own, and so must not act as Primary.
    pub(crate) fn promised_later_term(&self) -> bool {
        self.primary.as_ref().is_some_and(|primary| primary.promised_later_term(&self.log))
    }

    /// Handles the news that all disk operations through `seq` are durable, and resumes whatever waited for them.
    pub(crate) fn on_local_done(&mut self, seq: LocalSeq) {
        self.log.done(seq);

        self.promise_handler().send_durable();
        self.witness.report_stored(&self.log, &self.config, &mut self.outbox);
        self.report_record_stored();

        // Only a Primary has a commit handler, and only a replica sends receipts.
        if let Some(mut handler) = self.commit_handler() {
            handler.count_own_copy();
        }
        self.advance_transfer_by_voters();
        self.log_handler().send_receipt();
    }
}
