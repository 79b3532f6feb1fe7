//! Linearizable reads (R9): leadership confirmation and read leases on the Primary, read indexes on replicas.
//!
//! Reads are numbered in arrival order. One ID stands for all earlier reads, so the engine keeps no state per read.

use crate::command::{Command, StoreCall};
use crate::config::Millis;
use crate::engine::Engine;
use crate::event::StoreResult;
use crate::manifest_view::READ_STALLED;
use crate::message::Message;
use crate::mutant::mutant;
use crate::outbox::{Outbox, Purpose};
use crate::quorum::Voter;
use crate::read::rules::{round_confirms, voters_can_confirm};
use crate::read::{ReadConfirmation, ReadId, ReadStart, ReadTicket};
use crate::replication::primary::Phase;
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
    at: Millis,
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

    /// Releases the reads through the newest grant that is `ready`.
    fn release(&mut self, ready: impl Fn(&Grant) -> bool, outbox: &mut Outbox) {
        // A later grant also covers all earlier reads. After a recovery (R12), its index may be the lower one.
        let Some(last) = self.granted.iter().rposition(ready) else { return };
        let Some(Grant { through, index, .. }) = self.granted.drain(..=last).next_back() else { return };
        if through > self.served {
            self.served = through;
            outbox.push(Command::ReadsReady { through, index });
        }
    }
}

impl Engine {
    pub(crate) fn on_read_begin(&mut self) -> ReadStart {
        let now = self.now;
        let bound = self.promised_later_term();
        let me = self.config.me.voter();
        let unchecked = mutant!(self.config, NoReadCheck);
        let early = mutant!(self.config, ReadBeforeReady)
            || mutant!(self.config, LeaseWaitForWritesOnly)
                && self.primary.as_ref().is_some_and(|p| matches!(p.phase, Phase::LeaseWait | Phase::Starting));
        let may_lease = !self.change_forbids_lease();
        if let Some(primary) = &mut self.primary {
            let ready = primary.phase == Phase::Ready || early;
            if !ready || bound && !unchecked {
                return self.wait_or_none();
            }
            let rule = primary.manifest.rule();
            let proof = ReadConfirmation::needed(rule, &primary.manifest.voters, &me);
            if (proof == ReadConfirmation::Own && primary.change.is_none()) || unchecked {
                return ReadStart::Now(ReadTicket::Own(primary.term));
            }
            if proof == ReadConfirmation::Manifest && may_lease && primary.lease.is_valid(now) {
                primary.lease_renewed_for_use = true;
                return ReadStart::Now(ReadTicket::Lease(primary.term));
            }
            let read = self.reads.next_read();
            self.start_reads();
            return ReadStart::Wait(read);
        }
        self.wait_or_none()
    }

    fn wait_or_none(&mut self) -> ReadStart {
        let known = self.primary.is_some() || self.follower.target.is_some();
        if !known {
            return ReadStart::NoPrimary;
        }
        let read = self.reads.next_read();
        self.request_read_index();
        ReadStart::Wait(read)
    }

    /// Whether a change is in progress, during which the read lease must not be used (R9 iii).
    fn change_forbids_lease(&self) -> bool {
        let changing = self.primary.as_ref().is_some_and(|p| p.change.is_some());
        changing && !mutant!(self.config, LeaseDuringChange)
    }

    // ---- on the Primary ----

    /// Starts a leadership confirmation for the waiting reads, by a round or a manifest read, unless one is in flight.
    pub(crate) fn start_reads(&mut self) {
        let bound = self.promised_later_term();
        let early = mutant!(self.config, ReadBeforeReady) || mutant!(self.config, LeaseWaitForWritesOnly);
        let Some(primary) = &mut self.primary else { return };
        let ready = primary.phase == Phase::Ready || early;
        if bound || !ready || self.reads.last <= primary.confirmed {
            return;
        }
        let counts = primary.tracker.as_ref().is_some_and(|tracker| voters_can_confirm(tracker, self.config.mutant));
        if counts && primary.round.is_none() {
            self.send_round();
        } else if !counts {
            self.confirm_by_manifest();
        }
    }

    fn send_round(&mut self) {
        let (now, covers) = (self.now, self.reads.last);
        let me = self.config.me.voter();
        let Some(primary) = &mut self.primary else { return };
        primary.last_round += 1;
        let number = primary.last_round;
        let term = primary.term;
        let mut confirmed = BTreeSet::new();
        // The Primary confirms itself: it would send no round if it had promised a later term.
        confirmed.insert(me);
        primary.round = Some(Round { number, covers, sent: now, confirmed });
        for node in self.round_voters() {
            self.outbox.send(&node, Message::Confirm { term, round: number });
        }
        self.advance_round();
    }

    /// Resends the round, as messages may be lost. It keeps its number while reads wait for it, or voters slower than
    /// the retry interval could never confirm one.
    fn repeat_round(&mut self) {
        let now = self.now;
        let Some(primary) = &mut self.primary else { return };
        let (term, confirmed) = (primary.term, primary.confirmed);
        let Some(round) = primary.round.as_mut().filter(|round| round.covers > confirmed) else {
            return self.send_round();
        };
        round.sent = now;
        let number = round.number;
        for node in self.round_voters() {
            self.outbox.send(&node, Message::Confirm { term, round: number });
        }
    }

    /// The other voters' nodes, including the new voters of a joint change.
    fn round_voters(&self) -> Vec<NodeId> {
        let tracker = self.primary.as_ref().and_then(|p| p.tracker.as_ref());
        let voters = tracker
            .into_iter()
            .flat_map(|t| t.current().voters.iter().chain(t.joint().into_iter().flat_map(|j| &j.voters)));
        let nodes: BTreeSet<&NodeId> = voters.map(|v| &v.node_id).filter(|n| **n != self.config.me.node_id).collect();
        nodes.into_iter().cloned().collect()
    }

    pub(crate) fn on_confirmed(&mut self, from: NodeId, term: Term, round: u64, incarnation: Incarnation) {
        let ignore = mutant!(self.config, IgnoreIncarnation);
        let Some(primary) = self.primary.as_mut().filter(|p| p.term == term) else { return };
        let named = primary.manifest.voters.iter().find(|v| v.node_id == from).cloned();
        let Some(current) = primary.round.as_mut().filter(|r| r.number == round) else { return };
        match named {
            Some(voter) if ignore => current.confirmed.insert(voter),
            _ => current.confirmed.insert(Voter { node_id: from, incarnation }),
        };
        self.advance_round();
    }

    fn advance_round(&mut self) {
        if self.promised_later_term() {
            return;
        }
        let later = mutant!(self.config, RoundServesLaterReads);
        let last = self.reads.last;
        let Some(primary) = &mut self.primary else { return };
        let (Some(round), Some(tracker)) = (&primary.round, &primary.tracker) else { return };
        if round_confirms(tracker, &round.confirmed, self.config.mutant) {
            let covers = if later { last } else { round.covers };
            primary.round = None;
            self.confirmed(covers);
        }
    }

    /// Confirms leadership by a manifest read that starts after the waiting reads arrived (R9 ii).
    fn confirm_by_manifest(&mut self) {
        let (now, covers) = (self.now, self.reads.last);
        let Some(primary) = &self.primary else { return };
        let term = primary.term;
        // One read at a time, unless the newest has stalled.
        if !self.outbox.in_flight(|p| matches!(p, Purpose::ReadConfirmation { sent, .. } if now < *sent + READ_STALLED))
        {
            self.outbox.store(Purpose::ReadConfirmation { term, covers, sent: now }, StoreCall::ReadManifest);
        }
    }

    pub(crate) fn on_manifest_confirmation(&mut self, term: Term, covers: ReadId, sent: Millis, result: &StoreResult) {
        let now = self.now;
        let bound = self.promised_later_term();
        let may_lease = !self.change_forbids_lease();
        let late = mutant!(self.config, LeaseFromAnswer);
        let me = self.config.me.session;
        let Some(primary) = self.primary.as_mut().filter(|p| p.term == term) else { return };
        if let StoreResult::Manifest(Some(found)) = result
            && found.term == term
            && found.primary.session == me
            && !bound
        {
            // R9 (iii): take the lease only if the election quorum is 0, because only then does a successor wait for
            // it. A session that the manifest records as having released its lease takes none until that record is
            // removed.
            let released = found.released == Some(me) && !mutant!(self.config, ReleasedLeaseUsed);
            let current = found.nonce == primary.manifest.nonce && !released;
            if found.rule().election == 0 && current && may_lease && primary.phase == Phase::Ready {
                primary.lease.renewed(if late { now } else { sent }, found.read_lease.unwrap_or(0));
            }
            self.confirmed(covers);
        }
        self.start_reads();
    }

    /// Confirms the reads through `covers`, with the current commit index as their read index.
    fn confirmed(&mut self, covers: ReadId) {
        let index = self.committed();
        let Some(primary) = &mut self.primary else { return };
        if covers > primary.confirmed {
            primary.confirmed = covers;
            let term = primary.term;
            let mut responses = vec![];
            primary.remote_reads.retain(|node, ask| {
                let done = ask.read <= covers;
                if done {
                    responses.push((node.clone(), ask.id));
                }
                !done
            });
            for (node, id) in responses {
                self.outbox.send(&node, Message::ReadIndex { id, term, index });
            }
            self.grant(covers, index, Term(0));
        }
        self.start_reads();
    }

    pub(crate) fn on_read_index_request(&mut self, from: NodeId, id: u64, session: Session) {
        let bound = self.promised_later_term();
        let early = mutant!(self.config, ReadBeforeReady);
        let now = self.now;
        let may_lease = !self.change_forbids_lease();
        let ready = self.primary.as_ref().is_some_and(|p| p.phase == Phase::Ready || early) && !bound;
        if !ready {
            return self.outbox.send(&from, Message::ReadIndexRefused { id });
        }
        let committed = self.committed();
        let me = self.config.me.voter();
        let Some(primary) = &mut self.primary else { return };
        let proof = ReadConfirmation::needed(primary.manifest.rule(), &primary.manifest.voters, &me);
        let own = proof == ReadConfirmation::Own && primary.change.is_none();
        let leased = proof == ReadConfirmation::Manifest && may_lease && primary.lease.is_valid(now);
        if own || leased {
            primary.lease_renewed_for_use |= leased;
            let term = primary.term;
            return self.outbox.send(&from, Message::ReadIndex { id, term, index: committed });
        }
        // A retried request keeps its place.
        if primary.remote_reads.get(&from).is_some_and(|ask| (ask.session, ask.id) == (session, id)) {
            return;
        }
        self.reads.last = ReadId(self.reads.last.0 + 1);
        let read = self.reads.last;
        primary.remote_reads.insert(from, RemoteRequest { id, session, read });
        self.start_reads();
    }

    /// Confirms the leadership of `term`, unless this node has promised a later one (R2, R9 i).
    pub(crate) fn on_confirm(&mut self, from: NodeId, term: Term, round: u64) {
        let promised = self.log.promised();
        if promised > term && !mutant!(self.config, ConfirmBelowPromise) {
            let exists = self.follower.target.as_ref().is_some_and(|(known, _)| *known >= promised);
            return self.outbox.send(&from, Message::HigherTerm { term: promised, exists });
        }
        if self.witness.counts_in(term) {
            self.outbox.send(&from, Message::Confirmed { term, round, incarnation: self.config.me.incarnation });
        }
    }

    // ---- on a replica ----

    /// Requests one read index for all waiting reads, unless a request is in flight.
    ///
    /// A request without a response is resent to the current Primary. It keeps its ID, so that a slow confirmation that
    /// started after its first arrival still serves it.
    pub(crate) fn request_read_index(&mut self) {
        let now = self.now;
        if self.primary.is_some() || now < self.reads.retry_at {
            return;
        }
        let Some((_, primary)) = self.follower.target.clone() else { return };
        if primary.node_id == self.config.me.node_id {
            return;
        }
        let pending = match self.reads.pending {
            Some(pending) if now.saturating_sub(pending.at) < REQUEST_RETRY => return,
            Some(pending) => PendingRequest { at: now, ..pending },
            None => {
                let granted = self.reads.granted.back().map_or(self.reads.served, |grant| grant.through);
                let covers = self.reads.own;
                if covers <= granted {
                    return;
                }
                self.reads.last_request += 1;
                PendingRequest { id: self.reads.last_request, covers, at: now }
            }
        };
        self.reads.pending = Some(pending);
        self.outbox.send(&primary.node_id, Message::ReadIndexAsk { id: pending.id, session: self.config.me.session });
    }

    pub(crate) fn on_read_index(&mut self, id: u64, index: LogIndex, term: Term) {
        if let Some(pending) = self.reads.pending.take_if(|pending| pending.id == id) {
            self.grant(pending.covers, index, term);
            self.request_read_index();
        }
    }

    /// Releases the reads up to `through` once `index` is applied.
    fn grant(&mut self, through: ReadId, index: LogIndex, term: Term) {
        self.reads.add_grant(through, index, term);
        self.release_reads();
    }

    /// Releases the reads that are ready. Called when the applied index advances, a read index arrives or the log is
    /// verified.
    ///
    /// The applied state may be past the read index and yet diverge from the Primary's log, if a recovery discarded
    /// entries while this node was away (R12). So a read also waits until the log is verified in the term that
    /// confirmed it.
    pub(crate) fn release_reads(&mut self) {
        let (applied, verified) = (self.log.applied(), self.follower.verified_term);
        // A Primary's own log is the reference, and needs no verification.
        let unverified = self.primary.as_ref().is_some_and(|p| p.serves()) || mutant!(self.config, ReadsUnverified);
        self.reads.release(|grant| grant.index <= applied && (grant.term <= verified || unverified), &mut self.outbox);
    }

    pub(crate) fn tick_reads(&mut self) {
        let now = self.now;
        if self.primary.is_none() {
            return self.request_read_index();
        }
        self.reads.pending = None;
        let me = self.config.me.voter();
        let may_lease = !self.change_forbids_lease();
        let Some(primary) = &mut self.primary else { return };
        let proof = ReadConfirmation::needed(primary.manifest.rule(), &primary.manifest.voters, &me);
        let renew = proof == ReadConfirmation::Manifest
            && primary.phase == Phase::Ready
            && may_lease
            && primary.lease_renewed_for_use
            && primary.lease.wants_renewal(now);
        let waiting = self.reads.last > primary.confirmed;
        let late = primary.round.as_ref().is_some_and(|r| now.saturating_sub(r.sent) >= ROUND_RETRY);
        if renew {
            primary.lease_renewed_for_use = false;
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
