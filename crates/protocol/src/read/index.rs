//! Linearizable reads (R9): leadership confirmation and read leases on the Primary, read indexes on replicas.
//!
//! Reads are numbered in arrival order. One ID stands for all earlier reads, so the engine keeps no state per read.

use crate::command::{BucketCall, Command};
use crate::config::{Config, Millis};
use crate::engine::Engine;
use crate::manifest::Manifest;
use crate::manifest_view::READ_STALLED;
use crate::message::{Message, PeerMessage};
use crate::outbox::{Outbox, Purpose};
use crate::quorum::Voter;
use crate::read::rules::{self, round_confirms, voters_can_confirm};
use crate::read::{ReadConfirmation, ReadId, ReadStart, ReadTicket};
use crate::replication::local_log::LocalLog;
use crate::replication::primary::{Phase, Primary};
use crate::replication::replica::Replica;
use crate::replication::rules::counted_voter;
use crate::witness::Witness;
use netsy_api::ids::{Incarnation, LogIndex, NodeId, Session, Term};
use std::collections::{BTreeSet, VecDeque};

/// The retry interval of a replica's read index request.
const REQUEST_RETRY: Millis = 200;
/// A round that is not confirmed after this long is resent, and the manifest is read as well.
const ROUND_RETRY: Millis = 200;

/// A leadership confirmation round (R9 i).
#[derive(Clone, Debug)]
pub(crate) struct Round {
    number: u64,
    /// The newest read that arrived before the round was sent.
    covers: ReadId,
    sent: Millis,
    confirmed: BTreeSet<Voter>,
}

/// A replica's read index request. It waits for a confirmation that starts after its arrival.
#[derive(Clone, Debug)]
pub(crate) struct RemoteRequest {
    pub(crate) id: u64,
    pub(crate) session: Session,
    read: ReadId,
    /// The term that its sender confirmed with it.
    confirms: Option<Term>,
}

/// This node's waiting reads and, on a replica, its read index requests.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReplicaReads {
    /// The newest read ID. On a Primary, read index requests from replicas also get one.
    pub(crate) last: ReadId,
    /// The newest read that was released.
    served: ReadId,
    /// The newest of this node's own reads.
    own: ReadId,
    pending: Option<PendingRequest>,
    last_request: u64,
    /// Read indexes that are not applied yet: the oldest, and all later ones merged. The oldest stays separate so that
    /// new reads cannot starve earlier ones.
    granted: VecDeque<Grant>,
    retry_at: Millis,
}

/// Confirmed reads that wait for their read index to be applied.
#[derive(Clone, Copy, Debug)]
struct Grant {
    through: ReadId,
    index: LogIndex,
    /// The term of the Primary that confirmed them.
    term: Term,
}

/// The oldest grant, and one for all later reads.
const GRANTS_MAX: usize = 2;

#[derive(Clone, Copy, Debug)]
struct PendingRequest {
    id: u64,
    covers: ReadId,
    repeat_at: Millis,
}

impl ReplicaReads {
    /// Request IDs start after `first_request`. It differs for each process, so that a response to an earlier process is
    /// not mistaken for one to this process.
    pub(crate) fn new(first_request: u64) -> Self {
        Self { last_request: first_request, ..Self::default() }
    }

    fn next_read(&mut self) -> ReadId {
        self.last = ReadId(self.last.0 + 1);
        self.own = self.last;
        self.last
    }

    pub(crate) fn on_refused(&mut self, now: Millis, id: u64) {
        if self.pending.take_if(|pending| pending.id == id).is_some() {
            self.retry_at = now + REQUEST_RETRY / 4;
        }
    }

    /// Makes the next [`request_index`](Self::request_index) send its request, because an earlier Primary may have got it.
    pub(crate) fn repeat_at_once(&mut self) {
        self.retry_at = 0;
        if let Some(pending) = &mut self.pending {
            pending.repeat_at = 0;
        }
    }

    fn add_grant(&mut self, through: ReadId, index: LogIndex, term: Term) {
        let granted = &mut self.granted;
        match granted.back_mut().filter(|last| last.index >= index && last.term >= term) {
            Some(last) => last.through = last.through.max(through),
            None => {
                let later = if granted.len() < GRANTS_MAX { None } else { granted.pop_back() };
                granted.push_back(match later {
                    Some(l) => {
                        Grant { through: l.through.max(through), index: l.index.max(index), term: l.term.max(term) }
                    }
                    None => Grant { through, index, term },
                });
            }
        }
    }

    /// Releases the reads that are ready. Called when the applied index advances, a read index arrives or the log is
    /// verified.
    ///
    /// The applied state may be past the read index and yet diverge from the Primary's log, if a recovery discarded
    /// entries while this node was away (R12). So a read also waits until the log is verified in the term that
    /// confirmed it.
    pub(crate) fn release(
        &mut self,
        log: &LocalLog,
        replica: &Replica,
        primary: Option<&Primary>,
        outbox: &mut Outbox,
    ) {
        // A Primary's own log is the reference, and needs no verification.
        let serves = primary.is_some_and(Primary::serves);
        let is_verified = |term| serves || rules::is_verified(term, replica.verified_term);
        let ready = |grant: &Grant| grant.index <= log.applied() && is_verified(grant.term);
        // A later grant also covers all earlier reads. After a recovery (R12), its index may be the lower one.
        let Some(last) = self.granted.iter().rposition(ready) else { return };
        let Some(Grant { through, index, .. }) = self.granted.drain(..=last).next_back() else { return };
        if through > self.served {
            self.served = through;
            outbox.push(Command::ReadsReady { through, index });
        }
    }

    /// On a replica, requests one read index for all waiting reads, unless a request is in flight.
    ///
    /// A request without a response is resent to the current Primary. It keeps its ID, so that a slow confirmation that
    /// started after its first arrival still serves it. `confirms` is the term whose Primary the request also confirms.
    fn request_index(
        &mut self,
        now: Millis,
        confirms: Option<Term>,
        replica: &Replica,
        config: &Config,
        outbox: &mut Outbox,
    ) {
        if now < self.retry_at {
            return;
        }
        let Some((_, primary)) = replica.target.clone() else { return };
        if primary.node_id == config.me.node_id {
            return;
        }
        let pending = match self.pending {
            Some(pending) if now < pending.repeat_at => return,
            Some(pending) => PendingRequest { repeat_at: now + REQUEST_RETRY, ..pending },
            None => {
                let last_granted = self.granted.back().map_or(self.served, |grant| grant.through);
                // `own` is this node's newest read, so every read already has its read index.
                if self.own <= last_granted {
                    return;
                }
                self.last_request += 1;
                PendingRequest { id: self.last_request, covers: self.own, repeat_at: now + REQUEST_RETRY }
            }
        };
        self.pending = Some(pending);
        let id = pending.id;
        let session = config.me.session;
        match confirms {
            Some(term) => outbox.send(&primary.node_id, PeerMessage::ConfirmingRead { id, session, term }),
            None => outbox.send(&primary.node_id, Message::ReadIndexAsk { id, session }),
        }
    }
}

/// Confirms the leadership of `term`, unless this node has promised a later one (R2, R9 i).
pub(crate) fn confirm_response(
    term: Term,
    round: u64,
    log: &LocalLog,
    replica: &Replica,
    witness: &Witness,
    config: &Config,
) -> Option<Message> {
    let promised = log.promised();
    if !rules::may_confirm(term, promised) {
        let exists = replica.target.as_ref().is_some_and(|(known, _)| *known >= promised);
        return Some(Message::HigherTerm { term: promised, exists });
    }
    witness.counts_in(term).then_some(Message::Confirmed { term, round, incarnation: config.me.incarnation })
}

impl Primary {
    /// Whether `confirmed` is a quorum together with the process `session`, which follows this Primary and has confirmed
    /// `term` for one request (R9 i).
    fn is_confirmed_with(&self, confirmed: &BTreeSet<Voter>, session: Session, term: Term, config: &Config) -> bool {
        let replica = self.streams.values().find(|replica| replica.process.session == session);
        let (Some(replica), Some(tracker)) = (replica, &self.tracker) else { return false };
        let mut confirmed = confirmed.clone();
        confirmed.insert(rules::requesting_voter(replica.process.voter(), &self.manifest, config));
        term == self.term && round_confirms(tracker, &confirmed)
    }
}

/// Confirms a Primary's leadership for its own reads and for those of its replicas.
pub(crate) struct ReadHandler<'a> {
    primary: &'a mut Primary,
    reads: &'a mut ReplicaReads,
    outbox: &'a mut Outbox,
    log: &'a LocalLog,
    replica: &'a Replica,
    config: &'a Config,
    now: Millis,
}

impl ReadHandler<'_> {
    fn begin(&mut self) -> ReadStart {
        let ready = rules::serves_own_reads(self.primary.phase);
        let confirmation = self.confirmation_needed();
        let bound = self.promised_later_term();
        if ready && rules::confirms_alone(confirmation, self.primary.change.is_some(), bound) {
            return ReadStart::Now(ReadTicket::Own(self.primary.term));
        }
        if !ready || bound {
            return ReadStart::Wait(self.reads.next_read());
        }
        if confirmation == ReadConfirmation::Manifest && self.may_lease() && self.primary.lease.is_valid(self.now) {
            self.primary.lease_renewed_for_use = true;
            return ReadStart::Now(ReadTicket::Lease(self.primary.term));
        }
        let read = self.reads.next_read();
        self.start_reads();
        ReadStart::Wait(read)
    }

    fn promised_later_term(&self) -> bool {
        self.primary.promised_later_term(self.log)
    }

    fn confirmation_needed(&self) -> ReadConfirmation {
        let manifest = &self.primary.manifest;
        ReadConfirmation::needed(manifest.rule(), &manifest.voters, &self.config.me.voter())
    }

    fn may_lease(&self) -> bool {
        rules::may_lease(self.primary.change.is_some())
    }

    /// Starts a leadership confirmation for the waiting reads, by a round or a manifest read, unless one is in flight.
    pub(crate) fn start_reads(&mut self) {
        let ready = rules::starts_confirmations(self.primary.phase);
        if self.promised_later_term() || !ready || self.reads.last <= self.primary.confirmed {
            return;
        }
        let counts = self.primary.tracker.as_ref().is_some_and(voters_can_confirm);
        if counts && self.primary.round.is_none() {
            self.send_round();
        } else if !counts {
            self.confirm_by_manifest();
        }
    }

    fn send_round(&mut self) {
        self.primary.last_round += 1;
        let term = self.primary.term;
        let number = self.primary.last_round;
        // The Primary confirms itself: it would send no round if it had promised a later term.
        let confirmed = BTreeSet::from([self.config.me.voter()]);
        self.primary.round = Some(Round { number, covers: self.reads.last, sent: self.now, confirmed });
        for node in self.round_voters() {
            self.outbox.send(&node, Message::Confirm { term, round: number });
        }
        self.advance_round();
    }

    /// Resends the round, as messages may be lost. It keeps its number while reads wait for it, or voters slower than
    /// the retry interval could never confirm one.
    fn repeat_round(&mut self) {
        let term = self.primary.term;
        let confirmed = self.primary.confirmed;
        let Some(round) = self.primary.round.as_mut().filter(|round| round.covers > confirmed) else {
            return self.send_round();
        };
        round.sent = self.now;
        let number = round.number;
        for node in self.round_voters() {
            self.outbox.send(&node, Message::Confirm { term, round: number });
        }
    }

    /// The other voters' nodes, including the new voters of a joint change.
    fn round_voters(&self) -> Vec<NodeId> {
        let tracker = self.primary.tracker.as_ref();
        let voters = tracker
            .into_iter()
            .flat_map(|t| t.current().voters.iter().chain(t.joint().into_iter().flat_map(|j| &j.voters)));
        let nodes: BTreeSet<&NodeId> = voters.map(|v| &v.node_id).filter(|n| **n != self.config.me.node_id).collect();
        nodes.into_iter().cloned().collect()
    }

    pub(crate) fn on_confirmed(&mut self, from: NodeId, term: Term, round: u64, incarnation: Incarnation) {
        if self.primary.term != term {
            return;
        }
        let voter = counted_voter(Voter { node_id: from, incarnation }, &self.primary.manifest);
        let Some(current) = self.primary.round.as_mut().filter(|r| r.number == round) else { return };
        current.confirmed.insert(voter);
        self.advance_round();
    }

    fn advance_round(&mut self) {
        if self.promised_later_term() {
            return;
        }
        let (Some(round), Some(tracker)) = (&self.primary.round, &self.primary.tracker) else { return };
        if round_confirms(tracker, &round.confirmed) {
            let covers = rules::confirmed_reads(round.covers, self.reads.last);
            self.primary.round = None;
            return self.confirmed(covers);
        }
        // A replica's request needs one confirmation fewer, because it is one itself.
        let is_confirmed = |request: &RemoteRequest| {
            let counts = |term| self.primary.is_confirmed_with(&round.confirmed, request.session, term, self.config);
            request.read <= round.covers && request.confirms.is_some_and(counts)
        };
        let requests = self.primary.remote_reads.iter().filter(|(_, request)| is_confirmed(request));
        let confirmed: Vec<_> = requests.map(|(node, request)| (node.clone(), request.id)).collect();
        for (node, id) in confirmed {
            self.primary.remote_reads.remove(&node);
            self.outbox
                .send(&node, Message::ReadIndex { id, term: self.primary.term, index: self.primary.committed() });
        }
    }

    fn manifest_can_confirm(&self) -> bool {
        rules::manifest_can_confirm(self.primary.delegating.authority.voters_may_elect())
    }

    /// Confirms leadership by a manifest read that starts after the waiting reads arrived (R9 ii).
    fn confirm_by_manifest(&mut self) {
        let now = self.now;
        let covers = self.reads.last;
        let term = self.primary.term;
        if !self.manifest_can_confirm() {
            return;
        }
        // One read at a time, unless the newest has stalled.
        if !self.outbox.in_flight(|p| matches!(p, Purpose::ReadConfirmation { sent, .. } if now < *sent + READ_STALLED))
        {
            self.outbox.call_bucket(Purpose::ReadConfirmation { term, covers, sent: now }, BucketCall::ReadManifest);
        }
    }

    /// R9 (ii): a manifest that still names this Primary confirms the reads through `covers`, which arrived before the
    /// read of the manifest was `sent`.
    ///
    /// It confirms nothing while the voters may elect, because the manifest may not show their choice (R16).
    pub(crate) fn on_manifest_confirmation(
        &mut self,
        term: Term,
        covers: ReadId,
        sent: Millis,
        stored: Option<&Manifest>,
    ) {
        let me = self.config.me.session;
        if self.primary.term != term {
            return;
        }
        if let Some(stored) = stored
            && stored.term == term
            && stored.primary.session == me
            && self.manifest_can_confirm()
            && !self.promised_later_term()
        {
            // R9 (iii): take the lease only if the election quorum is 0, because only then does a successor wait.
            let is_current = stored.nonce == self.primary.manifest.nonce && !rules::has_released(stored, me);
            if stored.rule().election == 0 && is_current && self.may_lease() && self.primary.phase == Phase::Ready {
                self.primary.lease.renewed(rules::lease_start(sent, self.now), stored.read_lease.unwrap_or(0));
            }
            self.confirmed(covers);
        }
        self.start_reads();
    }

    /// Confirms the reads through `covers`, with the current commit index as their read index.
    fn confirmed(&mut self, covers: ReadId) {
        let index = self.primary.committed();
        if covers > self.primary.confirmed {
            self.primary.confirmed = covers;
            let term = self.primary.term;
            let mut responses = vec![];
            self.primary.remote_reads.retain(|node, request| {
                let done = request.read <= covers;
                if done {
                    responses.push((node.clone(), request.id));
                }
                !done
            });
            for (node, id) in responses {
                self.outbox.send(&node, Message::ReadIndex { id, term, index });
            }
            self.reads.add_grant(covers, index, Term(0));
            self.reads.release(self.log, self.replica, Some(self.primary), self.outbox);
        }
        self.start_reads();
    }

    /// Responds at once if this Primary's leadership is confirmed already, and otherwise queues the request.
    fn on_read_index_request(&mut self, from: NodeId, id: u64, session: Session, confirms: Option<Term>) {
        let ready = rules::gives_read_index(self.primary.phase);
        // A Primary that replicates is about to serve, and then confirms the requests that wait.
        if !(ready || self.primary.replicates()) || self.promised_later_term() {
            return self.outbox.send(&from, Message::ReadIndexRefused { id });
        }
        let confirmation = self.confirmation_needed();
        let confirms_alone = confirmation == ReadConfirmation::Own && self.primary.change.is_none();
        let has_lease =
            confirmation == ReadConfirmation::Manifest && self.may_lease() && self.primary.lease.is_valid(self.now);
        let me = BTreeSet::from([self.config.me.voter()]);
        let has_quorum = confirms.is_some_and(|term| self.primary.is_confirmed_with(&me, session, term, self.config));
        if ready && (confirms_alone || has_lease || has_quorum) {
            self.primary.lease_renewed_for_use |= has_lease;
            let term = self.primary.term;
            let index = self.primary.committed();
            return self.outbox.send(&from, Message::ReadIndex { id, term, index });
        }
        // A retried request keeps its place.
        if self.primary.remote_reads.get(&from).is_some_and(|request| (request.session, request.id) == (session, id)) {
            return;
        }
        self.reads.last = ReadId(self.reads.last.0 + 1);
        self.primary.remote_reads.insert(from, RemoteRequest { id, session, read: self.reads.last, confirms });
        self.start_reads();
    }

    fn tick(&mut self) {
        self.reads.pending = None;
        let renew = self.confirmation_needed() == ReadConfirmation::Manifest
            && self.primary.phase == Phase::Ready
            && self.may_lease()
            && self.primary.lease_renewed_for_use
            && self.primary.lease.wants_renewal(self.now);
        let waiting = self.reads.last > self.primary.confirmed;
        let late = self.primary.round.as_ref().is_some_and(|r| self.now.saturating_sub(r.sent) >= ROUND_RETRY);
        if renew {
            self.primary.lease_renewed_for_use = false;
        }
        if late && waiting && !self.promised_later_term() {
            // The voters are slow or gone, so also try to confirm through the manifest (R9 ii).
            self.repeat_round();
            self.confirm_by_manifest();
        } else if waiting {
            self.start_reads();
        }
        if renew {
            self.confirm_by_manifest();
        }
    }
}

impl Engine {
    pub(crate) fn read_handler(&mut self) -> Option<ReadHandler<'_>> {
        let Self { primary, reads, outbox, log, replica, config, now, .. } = self;
        Some(ReadHandler { primary: primary.as_mut()?, reads, outbox, log, replica, config, now: *now })
    }

    /// The term of the Primary that this replica would confirm now (R9 i).
    pub fn confirmed_term(&self) -> Option<Term> {
        if self.lifecycle.ended {
            return None;
        }

        let (term, _) = self.replica.target.as_ref()?;
        let confirms = rules::request_confirms(*term, self.log.promised());
        (confirms && self.witness.counts_in(*term)).then_some(*term)
    }

    /// Whether this node serves `term`, and forms a quorum with the replica whose process is `session` (R9 i).
    pub fn is_confirmed_with(&self, session: Session, term: Term) -> bool {
        let me = BTreeSet::from([self.config.me.voter()]);
        let primary = self.primary.as_ref().filter(|primary| primary.phase == Phase::Ready);
        !self.promised_later_term() && primary.is_some_and(|p| p.is_confirmed_with(&me, session, term, &self.config))
    }

    pub(crate) fn request_read_index(&mut self) {
        self.reads.request_index(self.now, self.confirmed_term(), &self.replica, &self.config, &mut self.outbox);
    }

    pub(crate) fn on_read_index_request(&mut self, from: NodeId, id: u64, session: Session, confirms: Option<Term>) {
        match self.read_handler() {
            Some(mut handler) => handler.on_read_index_request(from, id, session, confirms),
            None => self.outbox.send(&from, Message::ReadIndexRefused { id }),
        }
    }

    pub(crate) fn on_read_begin(&mut self) -> ReadStart {
        if let Some(mut handler) = self.read_handler() {
            return handler.begin();
        }
        if self.replica.target.is_none() {
            return ReadStart::NoPrimary;
        }
        let read = self.reads.next_read();
        self.request_read_index();
        ReadStart::Wait(read)
    }

    pub(crate) fn on_read_index(&mut self, id: u64, index: LogIndex, term: Term) {
        let Some(pending) = self.reads.pending.take_if(|pending| pending.id == id) else { return };
        self.reads.add_grant(pending.covers, index, term);
        self.reads.release(&self.log, &self.replica, self.primary.as_deref(), &mut self.outbox);
        if self.primary.is_none() {
            self.request_read_index();
        }
    }

    pub(crate) fn tick_reads(&mut self) {
        match self.read_handler() {
            Some(mut handler) => handler.tick(),
            None => self.request_read_index(),
        }
    }
}
