//! The takeover of the object log at the start of a term (R4), and stepping down.

use crate::command::{Command, Report, StoreCall};
use crate::config::Millis;
use crate::engine::Engine;
use crate::event::StoreResult;
use crate::message::Message;
use crate::mutant::mutant;
use crate::outbox::Purpose;
use crate::read::rules::{lease_wait, must_wait_for_lease};
use crate::reconcile::Run;
use crate::replication::primary::{Phase, Primary};
use crate::replication::truncation;
use netsy_api::ids::{ChunkSeq, LogIndex, Term};

/// Delay before retrying a failed object storage request of the takeover.
const RETRY: Millis = 200;
/// After losing the race for the seal this many times, notify the old Primary that it is deposed.
const SEAL_LOSSES_BEFORE_NOTICE: u32 = 1;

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
        if must_wait_for_lease(&primary.manifest, &self.config.me, self.lifecycle.lease_waited_by, self.config.mutant) {
            let wait = lease_wait(&primary.manifest, self.config.settings.read_lease, self.config.mutant);
            primary.lease_wait_until = self.now + wait;
        }
        self.primary = Some(Box::new(primary));
        self.load_object_log();
        if mutant!(self.config, ServeBeforeSeal)
            && let Some(mut handler) = self.handshake_handler()
        {
            handler.welcome_waiting_replicas();
        }
    }

    fn taking_over(&mut self, term: Term) -> Option<&mut Box<Primary>> {
        self.primary.as_mut().filter(|p| p.term == term)
    }

    fn load_object_log(&mut self) {
        let Some(primary) = &mut self.primary else { return };
        let term = primary.term;
        primary.phase = Phase::Loading;
        self.outbox.store(Purpose::Load(Some(term)), StoreCall::LoadLog);
    }

    pub(crate) fn on_loaded(&mut self, term: Option<Term>, result: StoreResult) {
        let Some(term) = term else { return self.follower_handler().on_loaded(&result) };
        let past = mutant!(self.config, SealAfterHigherTerm) || mutant!(self.config, SnapshotWithoutTerm);
        let rank = |end: Run| (end.term, end.last_index);
        let own = rank(self.log.end());
        let Some(primary) = self.taking_over(term).filter(|p| p.phase == Phase::Loading) else { return };
        let StoreResult::Loaded(end) = result else {
            // A node with a longer log may not need the damaged object, and can then repair the bucket.
            let overtaken = primary.waiting_hellos.values().any(|hello| rank(hello.runs.end()) > own);
            if overtaken && matches!(result, StoreResult::Refused(_)) {
                return self.step_down();
            }
            primary.phase = Phase::Retry { at: 0, seal: false };
            return self.retry_later(RETRY, false);
        };
        // R4: a snapshot that the local log already covers is not read, so only the end may reveal a later term.
        if let Some(end) = end.filter(|end| !past && self.is_deposed_by(end.term)) {
            return self.step_down_for_term(end.term);
        }
        let Some(primary) = self.taking_over(term) else { return };
        (primary.seq, primary.uploaded) = end.map_or((ChunkSeq(0), LogIndex(0)), |end| (end.seq, end.last_index));
        if self.truncate_discarded(term) {
            self.create_seal();
        }
    }

    /// Whether a chunk of term `chunk` deposes this Primary-elect (R4). Either it is from a later Primary, or the
    /// manifest was lost and recreated, and an earlier Primary led in this same term (R1).
    pub(crate) fn is_deposed_by(&self, chunk: Term) -> bool {
        let resumes = mutant!(self.config, ResumeTerm);
        self.primary.as_ref().is_some_and(|p| chunk > p.term || chunk == p.term && !p.seal_tried && !resumes)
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
        truncation::after_recovery(self.log.runs(), primary.uploaded, recovered, self.config.mutant).is_none_or(
            |after| self.log_handler().truncate(after, term).map_err(|why| self.end_if_diverged(why)).is_ok(),
        )
    }

    fn retry_later(&mut self, pause: Millis, seal: bool) {
        let at = self.now + pause;
        if let Some(primary) = &mut self.primary {
            primary.phase = Phase::Retry { at, seal };
        }
    }

    fn create_seal(&mut self) {
        if mutant!(self.config, NoSeal) {
            return self.sealed();
        }
        let Some(primary) = &mut self.primary else { return };
        // R2: a Primary that promised a later term creates no chunk. It waits to be replaced.
        let (term, seq) = (primary.term, primary.seq.next());
        if self.promised_later_term() {
            return self.retry_later(RETRY, true);
        }
        if let Some(primary) = &mut self.primary {
            primary.phase = Phase::Sealing;
            primary.seal_tried = true;
        }
        self.outbox.store(Purpose::Seal(term), StoreCall::CreateSeal { seq, term });
    }

    pub(crate) fn on_seal(&mut self, term: Term, result: StoreResult) {
        let past = mutant!(self.config, SealAfterHigherTerm);
        let (untold, deposed) = (mutant!(self.config, SealRaceUntold), mutant!(self.config, CleanedUpDeposes));
        let Some(primary) = self.taking_over(term).filter(|p| p.phase == Phase::Sealing) else { return };
        match result {
            StoreResult::Sealed(seal) => self.check_seal(seal.seq),
            StoreResult::SealTaken(other) if other.term > term && !past => {
                self.step_down_for_term(other.term);
            }
            // Only this process writes in this term, so this is an earlier attempt at the same seal.
            StoreResult::SealTaken(other) if other.term == term => self.check_seal(other.seq),
            StoreResult::SealTaken(other) => {
                primary.seq = other.seq;
                primary.uploaded = primary.uploaded.max(other.last_index);
                primary.seal_losses += 1;
                let previous = primary.manifest.previous.clone();
                let tell = primary.seal_losses >= SEAL_LOSSES_BEFORE_NOTICE && !untold;
                self.outbox.report(Report::SealTaken(other.seq));
                if let Some(previous) = previous.filter(|_| tell) {
                    // The old Primary is still uploading. Unless it is notified, it could win the race forever.
                    self.outbox.send(&previous.node_id, Message::HigherTerm { term, exists: true });
                }
                self.create_seal();
            }
            StoreResult::SealCleanedUp if deposed => self.step_down(),
            StoreResult::SealCleanedUp => self.load_object_log(),
            // The object log differs from what was loaded, so reload it. The same seal would be rejected again.
            StoreResult::Refused(_) => self.retry_later(RETRY, false),
            _ => self.retry_later(RETRY, true),
        }
    }

    fn check_seal(&mut self, seq: ChunkSeq) {
        let Some(primary) = &mut self.primary else { return };
        let term = primary.term;
        primary.seq = seq;
        if mutant!(self.config, NoCheckAfterSeal) {
            return self.sealed();
        }
        primary.phase = Phase::CheckingSeal;
        self.outbox.store(Purpose::CheckSeal(term, seq), StoreCall::CheckSeal { seq });
    }

    pub(crate) fn on_check_seal(&mut self, term: Term, seq: ChunkSeq, result: StoreResult) {
        if self.taking_over(term).filter(|p| p.phase == Phase::CheckingSeal).is_none() {
            return;
        }
        match result {
            StoreResult::AnythingAfter(false) => self.sealed(),
            StoreResult::AnythingAfter(true) => {
                // The seal is void: it was created in a hole left by garbage collection.
                self.outbox.report(Report::SealInHole(seq));
                self.load_object_log();
            }
            _ => {
                self.outbox.store(Purpose::CheckSeal(term, seq), StoreCall::CheckSeal { seq });
            }
        }
    }

    /// Starts uploading the log's tail once the seal is valid.
    fn sealed(&mut self) {
        let end = self.log.end().last_index;
        let Some(primary) = &mut self.primary else { return };
        let (term, after, last_index) = (primary.term, primary.seq, primary.uploaded);
        primary.phase = Phase::Tail { through: end };
        self.outbox.push(Command::StartUploads { term, after, last_index });
        if last_index < end {
            self.outbox.push(Command::Flush(end));
        }
        self.advance_after_tail_upload();
    }

    /// Completes the takeover once the whole log is uploaded and earlier read leases have expired (R4, R9).
    pub(crate) fn advance_after_tail_upload(&mut self) {
        let skip = mutant!(self.config, NoTailUpload) || mutant!(self.config, NoTailNoTermCheck);
        let now = self.now;
        let Some(primary) = &mut self.primary else { return };
        let Phase::Tail { through } = primary.phase else { return };
        if primary.uploaded < through && !skip {
            return;
        }
        if now < primary.lease_wait_until && !mutant!(self.config, LeaseWaitForWritesOnly) {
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
        let Some(primary) = &self.primary else { return };
        match primary.phase {
            Phase::Retry { at, seal } if now >= at => {
                if seal {
                    self.create_seal();
                } else {
                    self.load_object_log();
                }
            }
            Phase::LeaseWait if now >= primary.lease_wait_until && !self.promised_later_term() => self.lead(),
            _ => {}
        }
    }

    /// Cancels the takeover's load or seal, so that it cannot interfere with this node's loading as a replica.
    pub(crate) fn abandon_take_over(&mut self) {
        self.outbox.abandon_all(|purpose| matches!(purpose, Purpose::Load(Some(_)) | Purpose::Seal(_)));
    }

    /// Ends this process's term as Primary, and returns to following.
    pub(crate) fn step_down(&mut self) {
        let Some(primary) = self.primary.take() else { return };
        self.abandon_take_over();
        let (term, shown) = (primary.term, self.log.applied());
        for stream in primary.streams.keys().chain(primary.waiting_hellos.keys()) {
            self.outbox.push(Command::CloseStream(*stream));
        }
        self.outbox.push(Command::StepDown { term, shown });
        for (asker, ask) in &primary.remote_reads {
            self.outbox.send(asker, Message::ReadIndexRefused { id: ask.id });
        }
        self.clear_transfer(term);
        self.follower.verified = self.log.applied();
        self.follower.verified_term = Term(0);
        self.follower.primary_commit = self.log.applied();
        self.follower.retry_at = self.now;
        self.report_to_elector();
        self.follower_handler().tick();
        self.reads.request_index(self.now, &self.follower, &self.config, &mut self.outbox);
    }
}
