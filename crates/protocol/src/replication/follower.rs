//! Following a Primary (R7, R8) and loading the object log (section 5).

use crate::command::{Command, StoreCall};
use crate::commit::receipt_index;
use crate::config::{Config, Millis};
use crate::election::health::Peers;
use crate::engine::Engine;
use crate::event::{CallId, LogPiece, StoreResult, StreamId};
use crate::manifest::{Manifest, ProcessId, Recovered};
use crate::message::{
    Append, Hello, Message, PrimaryHeartbeat, Receipt, ReplicaHeartbeat, ToPrimary, ToReplica, Welcome,
};
use crate::mutant::mutant;
use crate::outbox::{Outbox, Purpose};
use crate::random::Random;
use crate::reconcile::{Run, Runs, with_object_log};
use crate::replication::truncation;
use netsy_api::ids::{LogIndex, Term};
use std::ops::RangeInclusive;

/// Delay before reopening a stream that this node closed, and the bound of the backoff's jitter.
const RETRY: Millis = 50;
/// The initial backoff. It is short because a Primary that was just elected may not know it yet.
const RETRY_FIRST: Millis = 10;
/// The maximum backoff.
const RETRY_MAX: Millis = 1_000;

/// A stream to a Primary.
#[derive(Clone, Debug)]
pub(crate) struct Stream {
    pub(crate) id: StreamId,
    pub(crate) term: Term,
    pub(crate) primary: ProcessId,
    pub(crate) welcomed: bool,
    pub(crate) last_heard: Millis,
}

/// A replica's replication state.
#[derive(Clone, Debug, Default)]
pub(crate) struct Follower {
    /// The newest term that this node knows of, and its Primary.
    pub(crate) target: Option<(Term, ProcessId)>,
    pub(crate) stream: Option<Stream>,
    pub(crate) retry_at: Millis,
    pub(crate) backoff: Millis,
    /// The log through this index matches that of the Primary of `verified_term`.
    pub(crate) verified: LogIndex,
    pub(crate) verified_term: Term,
    /// The commit index that the Primary of `verified_term` reported.
    pub(crate) primary_commit: LogIndex,
    /// The index in the last receipt sent on this stream.
    receipted: LogIndex,
    /// The time since the Primary last reached object storage, and when that was reported.
    pub(crate) primary_store: Option<(u64, Millis)>,
    /// The Primary has delegated snapshots to this node.
    pub(crate) snapshots: bool,
    /// After a failed snapshot, this node delegates snapshots until then.
    pub(crate) no_snapshots_until: Millis,
    /// The in-memory state is still being built from an installed snapshot.
    pub(crate) building: bool,
    next_alive: Millis,
    load: Option<CallId>,
    /// The load of which a piece was rejected. Its later pieces do not follow the local log.
    refused: Option<CallId>,
    load_wanted: bool,
    /// The object log was loaded since the last `Welcome`, so whatever is still missing should be streamed.
    loaded: bool,
    recovered: Option<Recovered>,
    lost_commits: Option<RangeInclusive<LogIndex>>,
}

impl Follower {
    /// Stops following a Primary of a term below `term`, which is now promised or known to exist.
    pub(crate) fn leave_old_primary(&mut self, term: Term, outbox: &mut Outbox) {
        if let Some(stream) = self.stream.take_if(|s| s.term < term) {
            outbox.push(Command::CloseStream(stream.id));
            let exists = self.target.as_ref().is_some_and(|(known, _)| *known >= term);
            outbox.send(&stream.primary.node_id, Message::HigherTerm { term, exists });
        }
    }

    pub(crate) fn stop(&mut self, outbox: &mut Outbox) {
        if let Some(stream) = self.stream.take() {
            outbox.push(Command::CloseStream(stream.id));
        }
        if let Some(call) = self.load.take() {
            outbox.abandon(call);
        }
        self.load_wanted = false;
    }

    fn back_off(&mut self, now: Millis, random: &mut Random) {
        self.backoff = (self.backoff * 2).clamp(RETRY_FIRST, RETRY_MAX);
        self.retry_at = now + self.backoff + random.below(RETRY.min(self.backoff));
    }

    /// Whether this node has a live stream from the Primary of `term`.
    pub(crate) fn hears(&self, term: Term, now: Millis, peers: &Peers, config: &Config) -> bool {
        self.stream.as_ref().is_some_and(|s| {
            let broken = peers.is_down(&s.primary.node_id);
            s.welcomed && s.term == term && !broken && now.saturating_sub(s.last_heard) <= config.heartbeat_timeout()
        })
    }
}

impl Engine {
    /// After [`Command::Halt`]: the committed entries that this node has and the cluster's log lacks (R7).
    /// `None` if the engine halted for another reason.
    pub fn lost_commits(&self) -> Option<RangeInclusive<LogIndex>> {
        self.follower.lost_commits.clone()
    }

    pub(crate) fn hears(&self, term: Term) -> bool {
        self.follower.hears(term, self.now, &self.failover.peers, &self.config)
    }

    fn close_stream(&mut self, pause: Millis) {
        if let Some(stream) = self.follower.stream.take() {
            self.outbox.push(Command::CloseStream(stream.id));
        }
        self.follower.retry_at = self.now + pause;
    }

    pub(crate) fn tick_follower(&mut self) {
        if let Some(stream) = &self.follower.stream
            && self.now.saturating_sub(stream.last_heard) > self.config.heartbeat_timeout()
        {
            self.close_stream(RETRY);
        }
        if self.follower.load_wanted && self.follower.load.is_none() && self.follower.stream.is_none() {
            self.follower.load = Some(self.outbox.store(Purpose::Load(None), StoreCall::LoadLog));
        }
        self.follow();
        if self.follower.stream.as_ref().is_some_and(|s| s.welcomed) && self.now >= self.follower.next_alive {
            self.send_alive();
        }
    }

    pub(crate) fn send_alive(&mut self) {
        self.follower.next_alive = self.now + self.config.settings.heartbeat_interval;
        let Some(stream) = self.follower.stream.as_ref().filter(|s| s.welcomed) else { return };
        let alive = ReplicaHeartbeat {
            watch_lowest: self.watches.lowest(),
            watch_floor: self.watches.floor(),
            stopping: self.lifecycle.is_stopping(),
            no_snapshots: self.no_snapshots(),
            building: self.follower.building,
        };
        self.outbox.push(Command::ToPrimary { stream: stream.id, frame: ToPrimary::Alive(alive) });
    }

    /// Reports a change in whether the state is being built from a snapshot. Receipts show only durability.
    pub(crate) fn on_building(&mut self, building: bool) {
        if std::mem::replace(&mut self.follower.building, building) != building {
            self.send_alive();
        }
    }

    /// Opens a stream to the Primary of the newest term, if there is none.
    fn follow(&mut self) {
        let busy = self.primary.is_some()
            || self.follower.stream.is_some()
            || self.follower.load.is_some()
            || self.follower.load_wanted
            || self.now < self.follower.retry_at;
        let Some((term, primary)) = self.follower.target.clone().filter(|_| !busy) else { return };
        let below = term < self.log.promised() && !mutant!(self.config, AcceptBelowPromise);
        if primary.node_id == self.config.me.node_id || below {
            return;
        }
        let id = self.outbox.next_stream();
        let hello = Hello {
            process: self.config.me.clone(),
            term,
            session: primary.session,
            promised: self.log.promised(),
            runs: self.log.runs().clone(),
            stopping: self.lifecycle.is_stopping(),
            may_load: !self.follower.loaded && !self.lifecycle.is_stopping() && !self.store.is_failing(),
            building: self.follower.building,
        };
        self.follower.stream =
            Some(Stream { id, term, primary: primary.clone(), welcomed: false, last_heard: self.now });
        self.outbox.push(Command::Follow { stream: id, primary: primary.node_id, hello: Box::new(hello) });
    }

    pub(crate) fn on_stream_closed(&mut self, stream: StreamId) {
        if self.follower.stream.as_ref().is_some_and(|s| s.id == stream) {
            self.follower.stream = None;
            self.follower.back_off(self.now, &mut self.random);
        }
        if let Some(primary) = &mut self.primary {
            primary.on_replica_gone(stream);
        }
    }

    pub(crate) fn on_frame(&mut self, stream: StreamId, frame: ToReplica) {
        let Some(current) = self.follower.stream.as_mut().filter(|s| s.id == stream) else {
            if let (true, ToReplica::Append(append)) = (mutant!(self.config, OldMessageTruncates), frame) {
                self.truncate_for_old_message(&append);
            }
            return; // The frame is from a closed stream.
        };
        current.last_heard = self.now;
        match frame {
            ToReplica::Refused { forgetful: true, .. } => {
                // R11: rejoin as a new incarnation, which has no vote and so has acknowledged nothing.
                let text = "the Primary has receipts from this database for entries that it does not hold: it is a \
                            copy of an earlier state, or its disk lost synced writes";
                self.terminate();
                self.outbox.push(Command::Rebuild(text.into()));
            }
            ToReplica::Refused { higher, .. } => {
                let known = current.term;
                self.close_stream(0);
                self.follower.back_off(self.now, &mut self.random);
                if let Some(higher) = higher.filter(|higher| *higher > known) {
                    self.manifest.refresh_for(self.now, higher, &mut self.outbox);
                }
            }
            ToReplica::LoadObjectLog => {
                self.close_stream(0);
                self.follower.load_wanted = true;
                self.tick_follower();
            }
            ToReplica::Welcome(welcome) => self.on_welcome(welcome),
            ToReplica::Append(append) => self.on_append(append),
            ToReplica::Beat(beat) => self.on_primary_beat(beat),
        }
    }

    /// Whether anything of `term` may be accepted (R2). If so, raises the promise to it.
    fn accepts(&mut self, term: Term) -> bool {
        if term < self.log.promised() {
            return mutant!(self.config, AcceptBelowPromise);
        }
        self.raise_promise(term);
        true
    }

    /// Reconciles the local log with the Primary's (R7).
    fn on_welcome(&mut self, welcome: Welcome) {
        let Some(stream) = self.follower.stream.clone() else { return };
        let ours = stream.term == welcome.term && stream.primary.session == welcome.session && !stream.welcomed;
        if !ours || !self.accepts(welcome.term) {
            return self.close_stream(RETRY);
        }
        (self.follower.backoff, self.follower.loaded) = (0, false);
        self.follower.recovered = welcome.recovered;
        let Welcome { term, common, end, commit, .. } = welcome;
        if mutant!(self.config, CommitUnverified) {
            let shown = commit.min(self.log.durable());
            self.apply(shown);
        }
        let own_end = self.log.end().last_index;
        if common > own_end || common > end.last_index {
            return self.close_stream(RETRY_MAX); // It does not match the log in the Hello.
        }
        if let Some(after) =
            truncation::against_primary(self.log.runs(), term, common, end.last_index, self.config.mutant)
        {
            // R7: an entry of the Primary's own term never conflicts.
            if self.log.runs().term_at(after.next()).is_some_and(|t| t >= term) {
                return self.close_stream(RETRY_MAX);
            }
            if !self.truncate(after, term) {
                return;
            }
        }
        if let Some(stream) = &mut self.follower.stream {
            stream.welcomed = true;
        }
        self.failover.peers.up(&stream.primary.node_id);
        self.follower.verified = common;
        self.follower.verified_term = term;
        self.follower.primary_commit = commit;
        self.follower.snapshots = false;
        self.follower.receipted = LogIndex(0);
        self.send_alive();
        self.request_stamp();
        self.send_receipt();
        self.apply_committed();
        self.reads.release(&self.log, &self.follower, self.primary.as_deref(), &self.config, &mut self.outbox);
        self.reads.request_index(self.now, &self.follower, &self.config, &mut self.outbox);
    }

    /// Truncates the log after `after`, where it conflicts with the log of term `told` (R7).
    ///
    /// Returns false, and deletes nothing, if an applied entry is affected. The node then halts or rebuilds, or first
    /// reads the manifest of that term.
    pub(crate) fn truncate(&mut self, after: LogIndex, told: Term) -> bool {
        let applied = self.log.applied();
        if after < applied {
            let first = after.next();
            let term = self.log.runs().term_at(first).unwrap_or_default();
            let text = format!(
                "entry {first} of term {term} was applied as committed (up to {applied}), but is not in the \
                 cluster's current log"
            );
            let learned = self.manifest.latest();
            let recovered = self.follower.recovered.max(learned.and_then(|m| m.recovered));
            let welcomed = self.follower.stream.as_ref().is_some_and(|s| s.term >= told);
            if !welcomed && learned.is_none_or(|m| m.term < told) && !mutant!(self.config, HaltUnlearned) {
                // R12: only the manifest shows whether a recovery discarded these entries.
                self.manifest.refresh_for(self.now, told, &mut self.outbox);
                return false;
            }
            if recovered.is_some_and(|recovered| term < recovered.term) && !mutant!(self.config, HaltOnRecovered) {
                // R12: a recovery discarded these entries.
                self.terminate();
                self.outbox.push(Command::Rebuild(text));
            } else {
                self.follower.lost_commits = Some(first..=applied);
                self.halt(text);
            }
            return false;
        }
        let op = self.log.truncate(after);
        self.outbox.local(op);
        self.follower.verified = self.follower.verified.min(after);
        true
    }

    fn on_append(&mut self, append: Append) {
        let following = self.follower.stream.as_ref().is_some_and(|s| s.welcomed && s.term == append.term);
        if !following || !self.accepts(append.term) {
            return self.close_stream(RETRY);
        }
        // Log matching: the append's predecessor must be in the log and verified, so that no gap can arise.
        let Some(merge) =
            self.log.merge(append.prev, &append.runs).filter(|_| append.prev.last_index <= self.follower.verified)
        else {
            return self.close_stream(RETRY);
        };
        if let Some(after) = merge.truncate_after {
            let conflicting = self.log.runs().term_at(after.next());
            if conflicting.is_none_or(|t| t >= append.term) || !self.truncate(after, append.term) {
                return self.close_stream(RETRY);
            }
        }
        if let Some(from) = merge.store_from {
            match self.log.store(from, &append.runs) {
                Ok(op) => {
                    self.outbox.local(op);
                }
                Err(_) => return self.close_stream(RETRY),
            }
        }
        self.follower.verified = self.follower.verified.max(append.last().last_index);
        self.follower.primary_commit = self.follower.primary_commit.max(append.commit);
        self.send_receipt();
        self.apply_committed();
    }

    fn truncate_for_old_message(&mut self, append: &Append) {
        let end = append.last().last_index;
        if self.log.promised() == append.term && end < self.log.end().last_index && end >= self.log.applied() {
            self.truncate(end, append.term);
        }
    }

    fn on_primary_beat(&mut self, beat: PrimaryHeartbeat) {
        let following = self.follower.stream.as_ref().is_some_and(|s| s.welcomed && s.term == beat.term);
        if !following || self.log.promised() > beat.term {
            return;
        }
        self.follower.primary_commit = self.follower.primary_commit.max(beat.commit);
        self.follower.snapshots = beat.snapshots;
        self.follower.primary_store = beat.store_age.map(|age| (age, self.now));
        self.apply_committed();
        self.watches.on_announced(beat.watch_floor, &mut self.outbox);
    }

    /// Applies the entries that the Primary reported as committed, as far as they are verified and durable here (R8).
    pub(crate) fn apply_committed(&mut self) {
        if self.primary.is_none() {
            let index = self.follower.primary_commit.min(self.follower.verified).min(self.log.durable());
            self.apply(index);
        }
    }

    pub(crate) fn apply(&mut self, index: LogIndex) {
        if self.log.apply(index) {
            self.outbox.push(Command::Show(index));
            self.reads.release(&self.log, &self.follower, self.primary.as_deref(), &self.config, &mut self.outbox);
        }
    }

    /// Sends the durable, verified index to the Primary (R5) if it has advanced.
    pub(crate) fn send_receipt(&mut self) {
        self.apply_committed();
        let Some(stream) = self.follower.stream.as_ref().filter(|s| s.welcomed) else { return };
        let held = receipt_index(self.follower.verified, self.log.durable(), self.config.mutant);
        let kept = self.log.promised() <= stream.term || mutant!(self.config, AcceptBelowPromise);
        if held > self.follower.receipted && kept && self.witness.counts_in(stream.term) {
            let receipt = Receipt { term: stream.term, incarnation: self.config.me.incarnation, held };
            self.follower.receipted = held;
            let (stream, frame) = (stream.id, ToPrimary::Receipt(receipt));
            self.outbox.push(Command::ToPrimary { stream, frame });
        }
    }

    // ---- the object log ----

    /// Handles a piece of the object log that a replica or a Primary-elect has read.
    pub(crate) fn on_log_piece(&mut self, call: CallId, piece: LogPiece) {
        self.store.record_success(self.now);
        let taking_over = match self.outbox.purpose(call) {
            Some(Purpose::Load(term)) => *term,
            Some(Purpose::Seal(term)) => Some(*term),
            _ => return,
        };
        let wanted = match taking_over {
            Some(term) => self.primary.as_ref().is_some_and(|p| p.term == term && !p.serves()),
            None => self.follower.load == Some(call) && self.primary.is_none(),
        };
        if !wanted || self.follower.refused == Some(call) {
            self.outbox.push(Command::Abandon(call));
            return;
        }
        let chunk_term = match &piece {
            LogPiece::Chunks { chunks, .. } => chunks.iter().map(|c| c.term).max().unwrap_or_default(),
            LogPiece::Snapshot { .. } if mutant!(self.config, SnapshotWithoutTerm) => Term(0),
            LogPiece::Snapshot { covers, .. } => covers.term,
        };
        match taking_over {
            // R4: a chunk of a later term, or a snapshot that covers one, deposes this Primary-elect.
            Some(_) if self.is_deposed_by(chunk_term) && !mutant!(self.config, SealAfterHigherTerm) => {
                self.outbox.push(Command::Abandon(call));
                return self.step_down_for_term(chunk_term);
            }
            Some(_) => {}
            // R2: accepting anything of a term first raises the promise to it.
            None if !mutant!(self.config, AdoptWithoutPromise) => self.raise_promise(chunk_term),
            None => {}
        }
        let taken = match piece {
            LogPiece::Chunks { prev, runs, .. } => self.merge_chunks(prev, &runs, chunk_term),
            LogPiece::Snapshot { runs, .. } => self.install_snapshot(runs, chunk_term),
        };
        if !taken {
            // Pieces that were already read may arrive before the load is cancelled, and must be rejected too. Their
            // predecessor would be looked up in the local log, which lacks the rejected entries.
            self.follower.refused = Some(call);
            self.outbox.push(Command::Abandon(call));
        } else if mutant!(self.config, ReplicaAheadOfPrimary) && taking_over.is_none() {
            let end = self.log.end().last_index;
            self.apply(end);
        }
    }

    /// Reconciles the local log with the object log (R7). Truncates only from where their terms differ.
    fn merge_chunks(&mut self, prev: Run, runs: &[Run], told: Term) -> bool {
        let Some(merge) = self.log.merge(prev, runs) else { return false };
        let end = runs.last().map_or(prev.last_index, |run| run.last_index);
        if let Some(after) =
            truncation::against_object_log(self.log.runs(), self.log.applied(), merge, end, self.config.mutant)
            && !self.truncate(after, told)
        {
            return false;
        }
        let Some(from) = merge.store_from else { return true };
        match self.log.store(from, runs) {
            Ok(op) => {
                self.outbox.local(op);
                true
            }
            Err(_) => false,
        }
    }

    fn install_snapshot(&mut self, runs: Runs, told: Term) -> bool {
        let met = with_object_log(self.log.runs(), &runs);
        if met.fetch_from.is_none() {
            return true; // The local log already covers the snapshot.
        }
        if met.common < self.log.applied() && met.delete_from.is_some() {
            return self.truncate(met.common, told);
        }
        let op = self.log.install(runs, met.common);
        self.follower.verified = self.follower.verified.min(met.common);
        self.outbox.local(op);
        true
    }

    pub(crate) fn on_replica_loaded(&mut self, result: &StoreResult) {
        self.follower.load = None;
        self.follower.load_wanted = false;
        // Set after a failure too, because the Primary may still have all the entries.
        self.follower.loaded = true;
        self.follower.retry_at = match result {
            StoreResult::Loaded(_) => self.now,
            _ => self.now + RETRY_MAX,
        };
        self.tick_follower();
    }

    pub(crate) fn on_elected(&mut self, term: Term, primary: ProcessId) {
        let mine = primary == self.config.me;
        let news = self.follower.target.as_ref().is_none_or(|(known, _)| *known < term);
        // Step down before the manifest is read, so that waiting requests can go to the new Primary at once.
        if self.primary.as_ref().is_some_and(|p| p.term < term) {
            self.step_down();
            self.manifest.refresh_for(self.now, term, &mut self.outbox);
        }
        if news && self.failover.lock.held && self.manifest.is_behind(term) {
            self.failover.peers.yield_to_other_election(self.now);
            self.manifest.refresh_for(self.now, term, &mut self.outbox);
        }
        self.observe_primary(term, primary);
        if mine
            && mutant!(self.config, ActsUnread)
            && let Some(known) = self.manifest.latest().cloned()
        {
            self.observe_manifest(Manifest { term, primary: self.config.me.clone(), ..known });
        }
        // R1: a process acts in a term only after it has read the manifest itself.
        if mine && self.lifecycle.last_led < term && self.manifest.is_behind(term) {
            self.manifest.refresh_for(self.now, term, &mut self.outbox);
            if news && !self.lifecycle.has_left() {
                // Listing ahead is safe. The Elector announces a term only once its swap is certain, and the LIST is
                // just a guess at the log's end: the seal and the LIST after it decide (R4).
                self.outbox.push(Command::ListAhead);
            }
        }
    }
}
