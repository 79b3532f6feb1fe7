//! The takeover of the object log at the start of a term (R4), and stepping down.

use crate::command::{Command, Report, StoreCall};
use crate::config::{Config, Millis};
use crate::delegation::authority::Delegating;
use crate::election::rules;
use crate::engine::Engine;
use crate::event::StoreResult;
use crate::message::Message;
use crate::mutant::is_mutant;
use crate::outbox::{Outbox, Purpose};
use crate::read::rules::{lease_wait, must_wait_for_lease, waits_for_lease};
use crate::reconcile::Run;
use crate::replication::local_log::LocalLog;
use crate::replication::primary::{Phase, Primary, Seal};
use crate::replication::truncation;
use netsy_api::ids::{ChunkSeq, LogIndex, Term};

/// Delay before retrying a failed object storage request of the takeover.
const RETRY: Millis = 200;

impl Primary {
    /// Whether a chunk of term `chunk` deposes this Primary-elect (R4). Either it is from a later Primary, or the
    /// manifest was lost and recreated, and an earlier Primary led in this same term (R1).
    pub(crate) fn is_deposed_by(&self, chunk: Term, config: &Config) -> bool {
        if is_mutant!(config.mutant, SealAfterHigherTerm) || is_mutant!(config.mutant, ResumeTerm) && chunk == self.term
        {
            return false;
        }
        chunk > self.term || chunk == self.term && !self.seal_tried
    }

    /// R3, R4: losing the race for the seal deposes only if the winner has a later term. A deleted chunk has none.
    fn survives(&self, seal: &StoreResult, config: &Config) -> Result<(), Deposed> {
        if is_mutant!(config.mutant, CleanedUpDeposes) && *seal == StoreResult::SealCleanedUp {
            return Err(Deposed(None));
        }
        match seal {
            StoreResult::SealTaken(other) if self.is_deposed_by(other.term, config) => Err(Deposed(Some(other.term))),
            _ => Ok(()),
        }
    }

    pub(crate) fn load_object_log(&mut self, outbox: &mut Outbox) {
        self.seal = Seal::Loading;
        outbox.store(Purpose::Load(Some(self.term)), StoreCall::LoadLog);
    }
}

/// The Primary-elect must step down. Holds the term of the chunk that deposed it, if there is one.
struct Deposed(Option<Term>);

/// Creates a Primary-elect's seal and checks that it is valid (R4).
struct SealHandler<'a> {
    primary: &'a mut Primary,
    outbox: &'a mut Outbox,
    log: &'a LocalLog,
    config: &'a Config,
    now: Millis,
}

impl SealHandler<'_> {
    fn create_seal(&mut self) {
        if !rules::needs_seal(self.primary.seal, self.config.mutant) {
            return self.sealed();
        }
        // R2: a Primary that promised a later term creates no chunk. It waits to be replaced.
        let term = self.primary.term;
        let seq = self.primary.seq.next();
        if self.primary.promised_later_term(self.log, self.config) {
            return self.retry_later(true);
        }
        self.primary.seal = Seal::Creating;
        self.primary.seal_tried = true;
        self.outbox.store(Purpose::Seal(term), StoreCall::CreateSeal { seq, term });
    }

    fn on_seal(&mut self, result: StoreResult) -> Result<(), Deposed> {
        self.primary.survives(&result, self.config)?;
        let term = self.primary.term;
        match result {
            StoreResult::Sealed(seal) => self.check_seal(seal.seq),
            // Only this process writes in this term, so this is an earlier attempt at the same seal.
            StoreResult::SealTaken(other) if other.term == term => self.check_seal(other.seq),
            StoreResult::SealTaken(other) => {
                self.primary.seq = other.seq;
                self.primary.uploaded = self.primary.uploaded.max(other.last_index);
                self.primary.seal_losses += 1;
                let previous = self.primary.manifest.previous.clone();
                let notify = rules::notifies_previous(self.primary.seal_losses, self.config.mutant);
                self.outbox.report(Report::SealTaken(other.seq));
                if let Some(previous) = previous.filter(|_| notify) {
                    self.outbox.send(&previous.node_id, Message::HigherTerm { term, exists: true });
                }
                self.create_seal();
            }
            StoreResult::SealCleanedUp => self.primary.load_object_log(self.outbox),
            // The object log differs from what was loaded, so reload it. The same seal would be rejected again.
            StoreResult::Refused(_) => self.retry_later(false),
            _ => self.retry_later(true),
        }
        Ok(())
    }

    fn check_seal(&mut self, seq: ChunkSeq) {
        let term = self.primary.term;
        self.primary.seq = seq;
        if !rules::needs_check(self.primary.seal, self.config.mutant) {
            return self.sealed();
        }
        self.primary.seal = Seal::Checking;
        self.outbox.store(Purpose::CheckSeal(term, seq), StoreCall::CheckSeal { seq });
    }

    fn on_check_seal(&mut self, seq: ChunkSeq, result: StoreResult) {
        match result {
            StoreResult::AnythingAfter(false) => self.sealed(),
            StoreResult::AnythingAfter(true) => {
                // The seal is void: it was created in a hole left by garbage collection.
                self.outbox.report(Report::SealInHole(seq));
                self.primary.load_object_log(self.outbox);
            }
            _ => {
                self.outbox.store(Purpose::CheckSeal(self.primary.term, seq), StoreCall::CheckSeal { seq });
            }
        }
    }

    /// Starts uploading the log's tail once the seal is valid.
    fn sealed(&mut self) {
        let end = self.log.end().last_index;
        let term = self.primary.term;
        let after = self.primary.seq;
        let last_index = self.primary.uploaded;
        self.primary.seal = Seal::Valid;
        match &mut self.primary.tracker {
            // R18: the voters commit this Primary's log, so the object log commits nothing new.
            Some(tracker) => _ = tracker.record_uploaded(last_index.min(tracker.committed())),
            None => self.primary.phase = Phase::Tail { through: end },
        }
        self.outbox.push(Command::StartUploads { term, after, last_index });
        if last_index < end {
            self.outbox.push(Command::Flush(end));
        }
    }

    fn retry_later(&mut self, seal: bool) {
        self.primary.seal = Seal::Retry { at: self.now + RETRY, seal };
    }
}

impl Engine {
    /// Starts the takeover (R4), once this process has read a manifest that names its own session.
    pub(crate) fn take_over(&mut self) {
        let Some(manifest) = self.manifest.latest().cloned() else { return };
        if self.lifecycle.ended || self.lifecycle.has_left() {
            return;
        }
        let term = manifest.term;
        self.promise_handler().raise(term);
        self.follower.stop(&mut self.outbox);
        self.lifecycle.last_led = term;
        let mut primary = Primary::new(manifest, self.now, self.config.settings.read_lease);
        primary.delegating = Delegating::new(self.manifest.elections());
        if must_wait_for_lease(&primary.manifest, &self.config.me, self.lifecycle.lease_waited_by, self.config.mutant) {
            let wait = lease_wait(&primary.manifest, self.config.settings.read_lease, self.config.mutant);
            primary.lease_wait_until = self.now + wait;
        }
        primary.load_object_log(&mut self.outbox);
        self.primary = Some(Box::new(primary));
    }

    pub(crate) fn on_loaded(&mut self, term: Option<Term>, result: StoreResult) {
        let Some(term) = term else { return self.follower_handler().on_loaded(&result) };
        let rank = |end: Run| (end.term, end.last_index);
        let own = rank(self.log.end());
        let is_delegated = self.delegation().is_some();
        let Some(primary) = self.primary.as_mut().filter(|p| p.term == term && p.seal == Seal::Loading) else {
            return;
        };
        let StoreResult::Loaded(end) = result else {
            // A node with a longer log may not need the damaged object, and can then repair the bucket.
            let overtaken = primary.waiting_hellos.values().any(|hello| rank(hello.runs.end()) > own);
            // A Primary that the voters elect does not need it either (R29).
            let yields_to_voters = is_delegated && !primary.replicates();
            if (overtaken || yields_to_voters) && matches!(result, StoreResult::Refused(_)) {
                return self.step_down();
            }
            primary.seal = Seal::Retry { at: self.now + RETRY, seal: false };
            return;
        };
        // R4: a snapshot that the local log already covers is not read, so only the end may reveal a later term.
        let last_term = end.map(|end| rules::snapshot_term(end.term, self.config.mutant));
        if let Some(later) = last_term.filter(|last| primary.is_deposed_by(*last, &self.config)) {
            return self.step_down_for_term(later);
        }
        (primary.seq, primary.uploaded) = end.map_or((ChunkSeq(0), LogIndex(0)), |end| (end.seq, end.last_index));
        if primary.replicates() || self.truncate_discarded(term) {
            self.create_seal();
        }
    }

    /// Steps down, and makes the next election use a term above `term`, which was found in the object log.
    pub(crate) fn step_down_for_term(&mut self, term: Term) {
        self.manifest.logged_term = self.manifest.logged_term.max(term);
        self.step_down();
        self.manifest.refresh_for(self.now, term, &mut self.outbox);
    }

    /// Truncates entries that a recovery discarded, so that they do not return when their holder becomes Primary (R12).
    /// Returns false if the takeover must stop.
    fn truncate_discarded(&mut self, term: Term) -> bool {
        let Some(primary) = self.primary.as_ref() else { return false };
        let Some(recovered) = primary.manifest.recovered else { return true };
        let after = truncation::after_recovery(self.log.runs(), primary.uploaded, recovered, self.config.mutant);
        let Some(Err(rejected)) = after.map(|after| self.log_handler().truncate(after, term)) else { return true };
        self.end_if_diverged(rejected);
        false
    }

    fn seal_handler(&mut self) -> Option<SealHandler<'_>> {
        let Self { primary, outbox, log, config, now, .. } = self;
        Some(SealHandler { primary: primary.as_mut()?, outbox, log, config, now: *now })
    }

    fn create_seal(&mut self) {
        let Some(mut handler) = self.seal_handler() else { return };
        handler.create_seal();
        self.advance_after_tail_upload();
    }

    pub(crate) fn on_seal(&mut self, term: Term, result: StoreResult) {
        let expected = |h: &SealHandler| h.primary.term == term && h.primary.seal == Seal::Creating;
        let Some(mut handler) = self.seal_handler().filter(expected) else { return };
        match handler.on_seal(result) {
            Ok(()) => self.advance_after_tail_upload(),
            Err(Deposed(Some(term))) => self.step_down_for_term(term),
            Err(Deposed(None)) => self.step_down(),
        }
    }

    pub(crate) fn on_check_seal(&mut self, term: Term, seq: ChunkSeq, result: StoreResult) {
        let expected = |h: &SealHandler| h.primary.term == term && h.primary.seal == Seal::Checking;
        let Some(mut handler) = self.seal_handler().filter(expected) else { return };
        handler.on_check_seal(seq, result);
        self.advance_after_tail_upload();
    }

    /// Completes the takeover once the whole log is uploaded and earlier read leases have expired (R4, R9).
    pub(crate) fn advance_after_tail_upload(&mut self) {
        self.revoke_after_seal();
        let now = self.now;
        let mutant = self.config.mutant;
        let Some(primary) = &mut self.primary else { return };
        let Phase::Tail { through } = primary.phase else { return };
        if !rules::is_tail_uploaded(primary.uploaded, through, mutant)
            || primary.delegating.authority.voters_may_elect()
        {
            return;
        }
        if waits_for_lease(now, primary.lease_wait_until, mutant) {
            primary.phase = Phase::LeaseWait;
            return;
        }
        self.lead();
    }

    fn lead(&mut self) {
        let Some(primary) = &mut self.primary else { return };
        if primary.promised_later_term(&self.log, &self.config) {
            primary.phase = Phase::LeaseWait;
            return;
        }
        if let Some(mut handler) = self.commit_handler() {
            handler.lead();
        }
        if let Some(mut handler) = self.handshake_handler() {
            handler.welcome_waiting_replicas();
        }
        if let Some(primary) = &mut self.primary {
            primary.update_upload_mode(&mut self.outbox);
        }
    }

    pub(crate) fn on_leading(&mut self, term: Term) {
        let Some(primary) = self.primary.as_mut().filter(|p| p.term == term && p.phase == Phase::Starting) else {
            return;
        };
        primary.phase = Phase::Ready;
        self.report_to_elector();
        if let Some(mut handler) = self.read_handler() {
            handler.start_reads();
        }
    }

    pub(crate) fn tick_take_over(&mut self) {
        let now = self.now;
        let Some(primary) = &mut self.primary else { return };
        match primary.seal {
            Seal::Announcing { .. } => self.announce_term(),
            Seal::Retry { at, seal: true } if now >= at => self.create_seal(),
            Seal::Retry { at, seal: false } if now >= at => primary.load_object_log(&mut self.outbox),
            Seal::Valid if primary.phase == Phase::LeaseWait && now >= primary.lease_wait_until => self.lead(),
            _ => {}
        }
    }

    /// Ends this process's term as Primary, and returns to following.
    pub(crate) fn step_down(&mut self) {
        let Some(primary) = self.primary.take() else { return };
        self.outbox.abandon_take_over();
        let term = primary.term;
        let shown = self.log.applied();
        for stream in primary.streams.keys().chain(primary.waiting_hellos.keys()) {
            self.outbox.push(Command::CloseStream(*stream));
        }
        self.outbox.push(Command::StepDown { term, shown });
        for (reader, request) in &primary.remote_reads {
            self.outbox.send(reader, Message::ReadIndexRefused { id: request.id });
        }
        self.lifecycle.clear_transfer();
        self.follower.verified = self.log.applied();
        self.follower.verified_term = Term(0);
        self.follower.primary_commit = self.log.applied();
        self.follower.retry_at = self.now;
        self.report_to_elector();
        self.follower_handler().tick();
        self.request_read_index();
    }
}
