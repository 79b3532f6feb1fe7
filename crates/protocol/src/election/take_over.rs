//! The takeover of the object log at the start of a term (R4), and stepping down.

use crate::command::{BucketCall, Command, Report};
use crate::config::Millis;
use crate::delegation::authority::Delegating;
use crate::election::rules;
use crate::engine::Engine;
use crate::event::BucketResult;
use crate::message::Message;
use crate::outbox::{Outbox, Purpose};
use crate::read::rules::{lease_wait, must_wait_for_lease, waits_for_lease};
use crate::reconcile::Run;
use crate::replication::local_log::LocalLog;
use crate::replication::primary::{Phase, Primary, Seal};
use crate::replication::truncation;
use netsy_api::ids::{ChunkSeq, LogIndex, Term};
use netsy_mutants::{Mutant, is_mutant};

/// Delay before retrying a failed object storage request of the takeover.
const RETRY: Millis = 200;

impl Primary {
    /// Whether a chunk of `chunk_term` in the object log deposes this Primary-elect (R4). Either the chunk is from a
    /// later Primary, or the manifest was lost and recreated, and an earlier Primary led in this same term (R1).
    pub(crate) fn is_deposed_by(&self, chunk_term: Term) -> bool {
        if is_mutant(Mutant::SealAfterHigherTerm) {
            return false;
        }
        if is_mutant(Mutant::ResumeTerm) && chunk_term == self.term {
            return false;
        }

        // Until this process has tried to write its seal, no chunk can be its own.
        let is_term_reused = chunk_term == self.term && !self.seal_tried;
        chunk_term > self.term || is_term_reused
    }

    /// Whether this Primary-elect may continue after the attempt to create its `seal`. Another chunk in the seal's
    /// place deposes it only if that chunk has a later term (R4). A chunk that was garbage-collected shows no term
    /// (R3).
    fn survives(&self, seal: &BucketResult) -> Result<(), Deposed> {
        if is_mutant(Mutant::CleanedUpDeposes) && *seal == BucketResult::SealCleanedUp {
            return Err(Deposed(None));
        }
        match seal {
            BucketResult::SealTaken(other) if self.is_deposed_by(other.term) => Err(Deposed(Some(other.term))),
            _ => Ok(()),
        }
    }

    /// Starts to read the object log to its end, where the seal belongs.
    pub(crate) fn load_object_log(&mut self, outbox: &mut Outbox) {
        self.seal = Seal::Loading;
        outbox.call_bucket(Purpose::Load(Some(self.term)), BucketCall::LoadLog);
    }

    fn retry_load_later(&mut self, now: Millis) {
        self.seal = Seal::RetryLoadAt(now + RETRY);
    }
}

/// The Primary-elect must step down. Holds the term of the chunk that deposed it, if there is one.
struct Deposed(Option<Term>);

/// Creates a Primary-elect's seal and checks that it is valid (R4).
struct SealHandler<'a> {
    primary: &'a mut Primary,
    outbox: &'a mut Outbox,
    log: &'a LocalLog,
    now: Millis,
}

impl SealHandler<'_> {
    /// Writes the seal: an empty chunk that takes the object log's next number, and so fences the previous Primary.
    fn create_seal(&mut self) {
        if !rules::needs_seal(self.primary.seal) {
            return self.sealed();
        }

        // R2: a Primary that promised a later term creates no chunk, and waits to be replaced.
        if self.primary.promised_later_term(self.log) {
            return self.retry_seal_later();
        }

        let term = self.primary.term;
        let seq = self.primary.seq.next();
        self.primary.seal = Seal::Creating;
        self.primary.seal_tried = true;
        self.outbox.call_bucket(Purpose::Seal(term), BucketCall::CreateSeal { seq, term });
    }

    /// Handles the result of the create-only write of the seal. Fails if a later term's chunk has taken the seal's
    /// number.
    fn on_seal(&mut self, result: BucketResult) -> Result<(), Deposed> {
        self.primary.survives(&result)?;

        // A Primary that the voters elected serves without its seal.
        let has_failed = matches!(result, BucketResult::Unknown | BucketResult::Refused(_));
        if !self.primary.replicates() {
            let failing_since = self.primary.uploads_failing_since.unwrap_or(self.now);
            self.primary.uploads_failing_since = has_failed.then_some(failing_since);
        }

        let term = self.primary.term;
        match result {
            // A seal fences earlier Primaries only if no chunk follows it, which `check_seal` starts to verify.
            BucketResult::Sealed(seal) => self.check_seal(seal.seq),
            // Only this process writes in this term, so the chunk is an earlier attempt at the same seal.
            BucketResult::SealTaken(other) if other.term == term => self.check_seal(other.seq),
            BucketResult::SealTaken(other) => self.seal_after_lost_race(other.seq, other.last_index),
            // The chunk with the seal's number was garbage-collected, so the object log ends later.
            BucketResult::SealCleanedUp => self.primary.load_object_log(self.outbox),
            // The object log differs from what was loaded, so reload it. The same seal would be rejected again.
            BucketResult::Refused(_) => self.primary.retry_load_later(self.now),
            // The outcome is unknown, and writing the same seal again is idempotent.
            _ => self.retry_seal_later(),
        }
        Ok(())
    }

    /// Tries the seal again after chunk `seq`, which an earlier Primary uploaded first and which ends at `last_index`.
    fn seal_after_lost_race(&mut self, seq: ChunkSeq, last_index: LogIndex) {
        self.primary.seq = seq;
        self.primary.uploaded = self.primary.uploaded.max(last_index);
        self.primary.seal_losses += 1;
        self.outbox.report(Report::SealTaken(seq));

        // Unless the previous Primary learns of this term and stops uploading, it could win every race.
        if rules::notifies_previous(self.primary.seal_losses)
            && let Some(previous) = &self.primary.manifest.previous
        {
            self.outbox.send(&previous.node_id, Message::HigherTerm { term: self.primary.term, exists: true });
        }

        self.create_seal();
    }

    /// Starts to check that no chunk follows the seal at `seq`. Garbage collection frees numbers in the middle of the
    /// object log, and a seal there fences nobody (R4).
    fn check_seal(&mut self, seq: ChunkSeq) {
        let term = self.primary.term;
        self.primary.seq = seq;
        if !rules::needs_check(self.primary.seal) {
            return self.sealed();
        }

        self.primary.seal = Seal::Checking;
        self.outbox.call_bucket(Purpose::CheckSeal(term, seq), BucketCall::CheckSeal { seq });
    }

    /// Handles the listing that shows whether any chunk follows the seal at `seq`. A failed listing is repeated.
    fn on_check_seal(&mut self, seq: ChunkSeq, result: BucketResult) {
        match result {
            BucketResult::AnythingAfter(false) => self.sealed(),
            BucketResult::AnythingAfter(true) => {
                // The seal is void: it was created in a hole left by garbage collection.
                self.outbox.report(Report::SealInHole(seq));
                self.primary.load_object_log(self.outbox);
            }
            _ => {
                self.outbox.call_bucket(Purpose::CheckSeal(self.primary.term, seq), BucketCall::CheckSeal { seq });
            }
        }
    }

    /// Starts uploading the log's tail, the entries that the object log lacks, once the seal is valid.
    fn sealed(&mut self) {
        let end = self.log.end().last_index;
        let term = self.primary.term;
        let after = self.primary.seq;
        let last_index = self.primary.uploaded;
        self.primary.seal = Seal::Valid;

        match &mut self.primary.tracker {
            // R18: a Primary that the voters elected already commits by quorum, so the object log commits nothing new.
            Some(tracker) => _ = tracker.record_uploaded(last_index.min(tracker.committed())),
            // R4: a Primary that the Elector chose serves only once its tail is uploaded.
            None => self.primary.phase = Phase::Tail { through: end },
        }

        self.outbox.push(Command::StartUploads { term, after, last_index });
        let has_tail = last_index < end;
        if has_tail {
            self.outbox.push(Command::Flush(end));
        }
    }

    fn retry_seal_later(&mut self) {
        self.primary.seal = Seal::RetryCreateAt(self.now + RETRY);
    }
}

impl Engine {
    /// Starts the takeover (R4), once this process has read a manifest that names its own session.
    pub(crate) fn take_over(&mut self) {
        let Some(manifest) = self.manifest.latest().cloned() else { return };
        let is_exiting = self.lifecycle.ended || self.lifecycle.has_left();
        if is_exiting {
            return;
        }

        let term = manifest.term;
        self.promise_handler().raise(term);
        self.replica.stop(&mut self.outbox);
        self.lifecycle.last_led = term;

        let mut primary = Primary::new(manifest, self.now, self.config.settings.read_lease);
        primary.delegating = Delegating::new(self.manifest.elections(), self.manifest.moved_here().cloned());
        // R9: the previous Primary may still serve reads under a lease, which must expire before this Primary serves.
        if must_wait_for_lease(&primary.manifest, &self.config.me, self.lifecycle.lease_waited_by) {
            let wait = lease_wait(&primary.manifest, self.config.settings.read_lease);
            primary.lease_wait_until = self.now + wait;
        }

        primary.load_object_log(&mut self.outbox);
        self.primary = Some(Box::new(primary));
    }

    /// Handles the end of a load of the object log, which the Primary of `term` then seals. A replica's load has no
    /// term.
    pub(crate) fn on_loaded(&mut self, term: Option<Term>, result: BucketResult) {
        let Some(term) = term else { return self.replica_handler().on_loaded(&result) };
        let Some(primary) = &mut self.primary else { return };
        let is_awaited = primary.term == term && primary.seal == Seal::Loading;
        if !is_awaited {
            return;
        }
        let BucketResult::Loaded(last_chunk) = result else { return self.on_load_failed(&result) };

        // R4: a later term in the object log deposes this Primary. The load skips a snapshot that the local log already
        // covers, so only the last chunk may reveal that term.
        if let Some(last_chunk) = last_chunk {
            let last_term = rules::snapshot_term(last_chunk.term);
            if primary.is_deposed_by(last_term) {
                return self.step_down_for_term(last_term);
            }
        }
        primary.seq = last_chunk.map_or(ChunkSeq(0), |chunk| chunk.seq);
        primary.uploaded = last_chunk.map_or(LogIndex(0), |chunk| chunk.last_index);

        // A Primary that the voters elected already replicates its log, and so must not truncate it. Any other Primary
        // first drops the entries that a recovery discarded.
        let is_log_final = primary.replicates();
        let may_seal = is_log_final || self.truncate_discarded(term);
        if may_seal {
            self.create_seal();
        }
    }

    /// Retries a Primary's failed load of the object log, or steps down if another Primary could do better.
    fn on_load_failed(&mut self, result: &BucketResult) {
        let voters_can_elect = self.delegation().is_some();
        let Some(primary) = &mut self.primary else { return };

        // A replica with a longer log may not need the damaged object, and can then repair the bucket.
        let rank = |end: Run| (end.term, end.last_index);
        let local_rank = rank(self.log.end());
        let longer_log_waits = primary.waiting_hellos.values().any(|hello| rank(hello.runs.end()) > local_rank);

        // A Primary that the voters elect replicates without loading the object log, and can seal beyond a gap (R29).
        let was_chosen_by_elector = !primary.replicates();
        let yields_to_voters = voters_can_elect && was_chosen_by_elector;

        let is_permanent_failure = matches!(result, BucketResult::Refused(_));
        if is_permanent_failure && (longer_log_waits || yields_to_voters) {
            return self.step_down();
        }
        primary.retry_load_later(self.now);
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
        let Some(primary) = &self.primary else { return false };
        let Some(recovery) = primary.manifest.recovered else { return true };
        let truncate_after = truncation::after_recovery(self.log.runs(), primary.uploaded, recovery);
        let Some(last_kept) = truncate_after else {
            return true; // This log has no discarded entries.
        };

        // The truncation is rejected if this node has already applied some of those entries.
        if let Err(rejected) = self.log_handler().truncate(last_kept, term) {
            self.end_if_diverged(rejected);
            return false;
        }
        true
    }

    fn seal_handler(&mut self) -> Option<SealHandler<'_>> {
        let Self { primary, outbox, log, now, .. } = self;
        Some(SealHandler { primary: primary.as_mut()?, outbox, log, now: *now })
    }

    /// Writes the seal that fences the previous Primary, if this process is still a Primary.
    fn create_seal(&mut self) {
        let Some(mut handler) = self.seal_handler() else { return };
        handler.create_seal();
        self.advance_after_tail_upload();
    }

    /// Handles the result of writing the seal of `term`, unless this process has stepped down since.
    pub(crate) fn on_seal(&mut self, term: Term, result: BucketResult) {
        let Some(mut handler) = self.seal_handler() else { return };
        let is_awaited = handler.primary.term == term && handler.primary.seal == Seal::Creating;
        if !is_awaited {
            return;
        }

        match handler.on_seal(result) {
            Ok(()) => self.advance_after_tail_upload(),
            Err(Deposed(Some(later_term))) => self.step_down_for_term(later_term),
            Err(Deposed(None)) => self.step_down(),
        }
    }

    /// Handles the check that no chunk follows the seal of `term`, unless this process has stepped down since.
    pub(crate) fn on_check_seal(&mut self, term: Term, seq: ChunkSeq, result: BucketResult) {
        let Some(mut handler) = self.seal_handler() else { return };
        let is_awaited = handler.primary.term == term && handler.primary.seal == Seal::Checking;
        if !is_awaited {
            return;
        }

        handler.on_check_seal(seq, result);
        self.advance_after_tail_upload();
    }

    /// Completes the takeover once the whole log is uploaded and earlier read leases have expired (R4, R9).
    pub(crate) fn advance_after_tail_upload(&mut self) {
        self.revoke_after_seal();

        let Some(primary) = &mut self.primary else { return };
        let Phase::Tail { through } = primary.phase else { return };
        // R16: until a predecessor's delegation is revoked, the voters could elect a second Primary without the bucket.
        let awaits_revocation = primary.delegating.authority.voters_may_elect();
        if !rules::is_tail_uploaded(primary.uploaded, through) || awaits_revocation {
            return;
        }

        if waits_for_lease(self.now, primary.lease_wait_until) {
            primary.phase = Phase::LeaseWait;
            return;
        }
        self.lead();
    }

    /// Ends the takeover: commits the whole log, and admits the replicas that are waiting.
    fn lead(&mut self) {
        let Some(primary) = &mut self.primary else { return };
        // R2: a Primary-elect that promised a later term must not serve. It idles in `LeaseWait` until it is replaced.
        if primary.promised_later_term(&self.log) {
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

    /// Handles the driver's response to `Lead`, after which the Primary of `term` may serve reads.
    pub(crate) fn on_leading(&mut self, term: Term) {
        let Some(primary) = &mut self.primary else { return };
        let is_awaited = primary.term == term && primary.phase == Phase::Starting;
        if !is_awaited {
            return;
        }

        primary.phase = Phase::Ready;
        self.report_to_elector();
        if let Some(mut handler) = self.read_handler() {
            handler.start_reads();
        }
    }

    /// Retries a failed step of the takeover, or completes the takeover once earlier read leases have expired.
    pub(crate) fn tick_take_over(&mut self) {
        let now = self.now;
        let Some(primary) = &mut self.primary else { return };
        primary.request_relief_if_stalled(now, &self.failover.lock, &self.config, &mut self.outbox);
        match primary.seal {
            // R18: a Primary that the voters elected writes its term into the manifest before it seals.
            Seal::Announcing { .. } => self.announce_term(),
            Seal::RetryCreateAt(at) if now >= at => self.create_seal(),
            Seal::RetryLoadAt(at) if now >= at => primary.load_object_log(&mut self.outbox),
            Seal::Valid if primary.phase == Phase::LeaseWait && now >= primary.lease_wait_until => self.lead(),
            _ => {}
        }
    }

    /// Ends this process's term as Primary, and returns to following.
    pub(crate) fn step_down(&mut self) {
        let Some(primary) = self.primary.take() else { return };
        self.outbox.abandon_take_over();
        self.lifecycle.unuploaded_after = primary.unuploaded_after();

        for stream in primary.streams.keys().chain(primary.waiting_hellos.keys()) {
            self.outbox.push(Command::CloseStream(*stream));
        }
        self.outbox.push(Command::StepDown { term: primary.term, shown: self.log.applied() });
        for (reader, request) in &primary.remote_reads {
            self.outbox.send(reader, Message::ReadIndexRefused { id: request.id });
        }
        self.lifecycle.clear_transfer();

        // Only the applied entries are known to be committed. The rest must be verified with the next Primary.
        self.replica.verified = self.log.applied();
        self.replica.verified_term = Term(0);
        self.replica.primary_commit = self.log.applied();
        self.replica.retry_at = self.now;

        self.report_to_elector();
        self.replica_handler().tick();
        self.request_read_index();
    }
}
