//! Changes the local log to match a Primary's log or the object log (R7), then acknowledges (R5) and applies it (R8).

use crate::command::Command;
use crate::commit::receipt_index;
use crate::config::{Config, Millis};
use crate::election::rules::may_accept;
use crate::engine::Engine;
use crate::manifest_view::ManifestView;
use crate::message::{Append, PrimaryHeartbeat, Receipt, ToPrimary, Welcome};
use crate::outbox::Outbox;
use crate::read::index::ReplicaReads;
use crate::reconcile::{Run, Runs, with_object_log};
use crate::replication::local_log::LocalLog;
use crate::replication::primary::Primary;
use crate::replication::replica::Replica;
use crate::replication::watch_floor::WatchFloor;
use crate::replication::{rules, truncation};
use crate::witness::Witness;
use netsy_api::ids::{LogIndex, Term};
use std::ops::RangeInclusive;

/// Why another log's entries were not accepted. The caller passes it to [`Engine::end_if_diverged`].
pub(crate) enum Rejected {
    /// They do not follow the local log.
    Mismatch,
    /// They conflict with applied entries, and only a newer manifest shows whether a recovery discarded those (R12).
    AwaitsManifest,
    /// They conflict with applied entries that a recovery discarded, so the node must rebuild (R12).
    Discarded(String),
    /// They conflict with these committed entries, so the node must halt (R7).
    LostCommits(RangeInclusive<LogIndex>, String),
}

/// Advances the applied index to `index` (R8), and releases the reads that waited for it.
pub(super) fn apply(
    index: LogIndex,
    log: &mut LocalLog,
    reads: &mut ReplicaReads,
    replica: &Replica,
    primary: Option<&Primary>,
    outbox: &mut Outbox,
) {
    if log.apply(index) {
        outbox.push(Command::Show(index));
        reads.release(log, replica, primary, outbox);
    }
}

/// The only handler that truncates the log or stores entries that this process did not create.
pub(crate) struct LogHandler<'a> {
    log: &'a mut LocalLog,
    replica: &'a mut Replica,
    reads: &'a mut ReplicaReads,
    manifest: &'a mut ManifestView,
    outbox: &'a mut Outbox,
    primary: Option<&'a Primary>,
    witness: &'a Witness,
    watches: &'a WatchFloor,
    config: &'a Config,
    now: Millis,
}

impl LogHandler<'_> {
    /// Reconciles the local log with the Primary's (R7).
    pub(super) fn reconcile(&mut self, welcome: &Welcome) -> Result<(), Rejected> {
        self.replica.recovered = welcome.recovered;
        let Welcome { term, common, end, commit, .. } = *welcome;
        // R8: nothing is applied before the log is verified. Only a mutant takes this branch.
        if let Some(index) = rules::applicable_unverified(self.log, commit) {
            self.apply(index);
        }
        if common > self.log.end().last_index || common > end.last_index {
            return Err(Rejected::Mismatch); // It does not match the log in the Hello.
        }
        // Truncate entries that conflict with the Primary's log, or lie past its end and have an earlier term.
        if let Some(after) = truncation::against_primary(self.log.runs(), term, common, end.last_index) {
            // R7: an entry of the Primary's own term never conflicts.
            if self.log.runs().term_at(after.next()).is_some_and(|t| t >= term) {
                return Err(Rejected::Mismatch);
            }
            // This fails, and deletes nothing, if one of those entries has been applied.
            self.truncate(after, term)?;
        }
        if let Some(stream) = &mut self.replica.stream {
            stream.welcomed = true;
        }
        self.replica.verified = common;
        self.replica.verified_term = term;
        self.replica.primary_commit = commit;
        self.replica.snapshots = false;
        self.replica.receipted = LogIndex(0);
        Ok(())
    }

    /// Truncates the log after `after`, where it conflicts with the log of term `source_term` (R7).
    ///
    /// Fails, and deletes nothing, if an applied entry is affected. The node then halts or rebuilds, or first
    /// reads the manifest of that term.
    pub(crate) fn truncate(&mut self, after: LogIndex, source_term: Term) -> Result<(), Rejected> {
        if after < self.log.applied() {
            return Err(self.judge_applied_conflict(after.next(), source_term));
        }
        self.outbox.local(self.log.truncate(after));
        self.replica.verified = self.replica.verified.min(after);
        Ok(())
    }

    /// Decides what it means that the log of `source_term` lacks the applied entries from `first` on.
    fn judge_applied_conflict(&mut self, first: LogIndex, source_term: Term) -> Rejected {
        let applied = self.log.applied();
        let term = self.log.runs().term_at(first).unwrap_or_default();
        let text = format!(
            "entry {first} of term {term} was applied as committed (up to {applied}), but is not in the \
             cluster's current log"
        );
        let manifest = self.manifest.latest();
        let recovered = self.replica.recovered.max(manifest.and_then(|m| m.recovered));
        let known_term = self.replica.stream.as_ref().map(|s| s.term).max(manifest.map(|m| m.term));
        if !truncation::may_judge_conflict(source_term, known_term) {
            // R12: only the manifest shows whether a recovery discarded these entries.
            self.manifest.refresh_for(self.now, source_term, self.outbox);
            return Rejected::AwaitsManifest;
        }
        if truncation::was_discarded(term, recovered) {
            return Rejected::Discarded(text);
        }
        Rejected::LostCommits(first..=applied, text)
    }

    /// Stores the entries of `append` that the local log lacks, after truncating any that conflict (R7). Fails if that
    /// would remove an applied entry.
    pub(super) fn append(&mut self, append: &Append) -> Result<(), Rejected> {
        // Log matching: the append's predecessor must be in the log and verified, so that no gap can arise.
        let merge = self.log.merge(append.prev, &append.runs).ok_or(Rejected::Mismatch)?;
        let is_predecessor_verified = append.prev.last_index <= self.replica.verified;
        if !is_predecessor_verified {
            return Err(Rejected::Mismatch);
        }

        if let Some(after) = merge.truncate_after {
            let conflicting = self.log.runs().term_at(after.next());
            let is_from_earlier_term = conflicting.is_some_and(|term| term < append.term);
            if !is_from_earlier_term {
                return Err(Rejected::Mismatch);
            }
            self.truncate(after, append.term)?;
        }
        if let Some(from) = merge.store_from {
            self.outbox.local(self.log.store(from, &append.runs).map_err(|_| Rejected::Mismatch)?);
        }

        self.replica.verified = self.replica.verified.max(append.last().last_index);
        self.replica.primary_commit = self.replica.primary_commit.max(append.commit);
        // This also applies what has committed. The receipt covers only durable entries, so not yet the new entries.
        self.send_receipt();
        Ok(())
    }

    /// Reconciles the local log with the object log (R7). Truncates only from where their terms differ.
    pub(super) fn merge_chunks(&mut self, prev: Run, runs: &[Run], source_term: Term) -> Result<(), Rejected> {
        let merge = self.log.merge(prev, runs).ok_or(Rejected::Mismatch)?;
        let end = runs.last().map_or(prev.last_index, |run| run.last_index);
        if let Some(after) = truncation::against_object_log(self.log.runs(), self.log.applied(), merge, end) {
            self.truncate(after, source_term)?;
        }
        if let Some(from) = merge.store_from {
            self.outbox.local(self.log.store(from, runs).map_err(|_| Rejected::Mismatch)?);
        }
        Ok(())
    }

    pub(super) fn install_snapshot(&mut self, runs: Runs, source_term: Term) -> Result<(), Rejected> {
        let met = with_object_log(self.log.runs(), &runs);
        if met.fetch_from.is_none() {
            return Ok(()); // The local log already covers the snapshot.
        }
        if met.common < self.log.applied() && met.delete_from.is_some() {
            return self.truncate(met.common, source_term);
        }
        let op = self.log.install(runs, met.common);
        self.replica.verified = self.replica.verified.min(met.common);
        self.outbox.local(op);
        Ok(())
    }

    pub(super) fn on_primary_beat(&mut self, beat: PrimaryHeartbeat) {
        let following = self.replica.stream.as_ref().is_some_and(|s| s.welcomed && s.term == beat.term);
        if !following || self.log.promised() > beat.term {
            return;
        }
        self.replica.primary_commit = self.replica.primary_commit.max(beat.commit);
        self.replica.snapshots = beat.snapshots;
        self.replica.primary_bucket = beat.bucket_age.map(|age| (age, self.now));
        self.replica.primary_bucket_term = beat.term;
        self.apply_committed();
        self.watches.on_announced(beat.watch_floor, self.outbox);
    }

    /// Applies the entries that the Primary reported as committed, as far as they are verified here (R8).
    fn apply_committed(&mut self) {
        if self.primary.is_none() {
            let index = self.replica.primary_commit.min(self.replica.verified).min(rules::applicable(self.log));
            self.apply(index);
        }
    }

    pub(crate) fn apply(&mut self, index: LogIndex) {
        apply(index, self.log, self.reads, self.replica, self.primary, self.outbox);
    }

    /// Applies what has committed, then sends the durable, verified index to the Primary (R5) if it has advanced.
    pub(crate) fn send_receipt(&mut self) {
        self.apply_committed();
        let Some(stream) = self.replica.stream.as_ref().filter(|s| s.welcomed) else { return };
        let held = receipt_index(self.replica.verified, self.log.durable());
        let kept = may_accept(stream.term, self.log.promised());
        if held > self.replica.receipted && kept && self.witness.counts_in(stream.term) {
            let receipt = Receipt { term: stream.term, incarnation: self.config.me.incarnation, held };
            self.replica.receipted = held;
            let stream = stream.id;
            let frame = ToPrimary::Receipt(receipt);
            self.outbox.push(Command::ToPrimary { stream, frame });
        }
    }
}

impl Engine {
    pub(crate) fn log_handler(&mut self) -> LogHandler<'_> {
        let Self { log, replica, reads, manifest, outbox, primary, witness, watches, config, now, .. } = self;
        let primary = primary.as_deref();
        let now = *now;
        LogHandler { log, replica, reads, manifest, outbox, primary, witness, watches, config, now }
    }
}
