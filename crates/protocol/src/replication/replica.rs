//! Following a Primary (R7, R8) and loading the object log (section 5).

use crate::bucket_health::BucketHealth;
use crate::command::{BucketCall, Command};
use crate::config::{Config, Millis};
use crate::election::health::Peers;
use crate::election::rules::{may_accept, snapshot_term};
use crate::engine::Engine;
use crate::event::{BucketResult, CallId, LogPiece, LogSource, StreamId};
use crate::lifecycle::Lifecycle;
use crate::manifest::{ProcessId, Recovered};
use crate::message::{Append, Hello, Message, ReplicaHeartbeat, ToPrimary, ToReplica, Welcome};
use crate::outbox::{Outbox, Purpose};
use crate::random::Random;
use crate::replication::local_log::LocalLog;
use crate::replication::log_handler::Rejected;
use crate::replication::watch_floor::WatchFloor;
use crate::replication::{rules, truncation};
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

/// The role in which this node reads the object log.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reader {
    Replica,
    PrimaryElect(Term),
}

/// A replica's replication state.
#[derive(Clone, Debug, Default)]
pub(crate) struct Replica {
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
    pub(super) receipted: LogIndex,
    /// The time since the Primary last reached object storage, and when that was reported.
    pub(crate) primary_bucket: Option<(u64, Millis)>,
    /// The term of the Primary that reported it.
    pub(crate) primary_bucket_term: Term,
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
    pub(super) recovered: Option<Recovered>,
    lost_commits: Option<RangeInclusive<LogIndex>>,
}

impl Replica {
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

    fn close_stream(&mut self, retry_at: Millis, outbox: &mut Outbox) {
        if let Some(stream) = self.stream.take() {
            outbox.push(Command::CloseStream(stream.id));
        }
        self.retry_at = retry_at;
    }

    /// The time since the Primary last reached object storage, according to its heartbeats.
    pub(crate) fn primary_bucket_age(&self, now: Millis) -> Option<u64> {
        self.primary_bucket.map(|(age, at)| age.saturating_add(now.saturating_sub(at)))
    }
}

/// Keeps a replica connected: opens its stream, sends its heartbeats and starts loads of the object log.
pub(crate) struct ReplicaHandler<'a> {
    replica: &'a mut Replica,
    outbox: &'a mut Outbox,
    log: &'a LocalLog,
    lifecycle: &'a Lifecycle,
    bucket: &'a BucketHealth,
    watches: &'a WatchFloor,
    is_primary: bool,
    config: &'a Config,
    now: Millis,
}

impl ReplicaHandler<'_> {
    pub(crate) fn tick(&mut self) {
        if let Some(stream) = &self.replica.stream
            && self.now.saturating_sub(stream.last_heard) > self.config.heartbeat_timeout()
        {
            self.replica.close_stream(self.now + RETRY, self.outbox);
        }
        if self.replica.load_wanted && self.replica.load.is_none() && self.replica.stream.is_none() {
            self.replica.load = Some(self.outbox.call_bucket(Purpose::Load(None), BucketCall::LoadLog));
        }
        self.follow();
        if self.replica.stream.as_ref().is_some_and(|s| s.welcomed) && self.now >= self.replica.next_alive {
            self.send_alive();
        }
    }

    pub(crate) fn send_alive(&mut self) {
        self.replica.next_alive = self.now + self.config.settings.heartbeat_interval;
        let Some(stream) = self.replica.stream.as_ref().filter(|s| s.welcomed) else { return };
        let alive = ReplicaHeartbeat {
            watch_lowest: self.watches.lowest(),
            watch_floor: self.watches.floor(),
            stopping: self.lifecycle.is_stopping(),
            no_snapshots: self.replica.no_snapshots(self.now),
            building: self.replica.building,
        };
        self.outbox.push(Command::ToPrimary { stream: stream.id, frame: ToPrimary::Alive(alive) });
    }

    /// Reports a change in whether the state is being built from a snapshot. Receipts show only durability.
    pub(crate) fn on_building(&mut self, building: bool) {
        if std::mem::replace(&mut self.replica.building, building) != building {
            self.send_alive();
        }
    }

    /// Opens a stream to the Primary of the newest term, if there is none.
    fn follow(&mut self) {
        let is_loading = self.replica.load.is_some() || self.replica.load_wanted;
        let is_backing_off = self.now < self.replica.retry_at;
        if self.is_primary || self.replica.stream.is_some() || is_loading || is_backing_off {
            return;
        }

        let Some((term, primary)) = self.replica.target.clone() else { return };
        let is_below_promise = !may_accept(term, self.log.promised());
        if primary.node_id == self.config.me.node_id || is_below_promise {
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
            may_load: !self.replica.loaded && !self.lifecycle.is_stopping() && !self.bucket.is_failing(),
            building: self.replica.building,
        };
        self.replica.stream =
            Some(Stream { id, term, primary: primary.clone(), welcomed: false, last_heard: self.now });
        self.outbox.push(Command::Follow { stream: id, primary: primary.node_id, hello: Box::new(hello) });
    }

    pub(crate) fn on_loaded(&mut self, result: &BucketResult) {
        self.replica.load = None;
        self.replica.load_wanted = false;
        // Set after a failure too, because the Primary may still have all the entries.
        self.replica.loaded = true;
        self.replica.retry_at = match result {
            BucketResult::Loaded(_) => self.now,
            _ => self.now + RETRY_MAX,
        };
        self.tick();
    }
}

impl Engine {
    pub(crate) fn replica_handler(&mut self) -> ReplicaHandler<'_> {
        let Self { replica, outbox, log, lifecycle, bucket, watches, primary, config, now, .. } = self;
        let is_primary = primary.is_some();
        let now = *now;
        ReplicaHandler { replica, outbox, log, lifecycle, bucket, watches, is_primary, config, now }
    }

    /// After [`Command::Halt`]: the committed entries that this node has and the cluster's log lacks (R7).
    /// `None` if the engine halted for another reason.
    pub fn lost_commits(&self) -> Option<RangeInclusive<LogIndex>> {
        self.replica.lost_commits.clone()
    }

    pub(crate) fn hears(&self, term: Term) -> bool {
        self.replica.hears(term, self.now, &self.failover.peers, &self.config)
    }

    pub(crate) fn on_stream_closed(&mut self, stream: StreamId) {
        if self.replica.stream.as_ref().is_some_and(|s| s.id == stream) {
            self.replica.stream = None;
            self.replica.back_off(self.now, &mut self.random);
        }
        if let Some(primary) = &mut self.primary {
            primary.on_replica_gone(stream);
        }
    }

    pub(crate) fn on_frame(&mut self, stream: StreamId, frame: ToReplica) {
        let Some(current) = self.replica.stream.as_mut().filter(|s| s.id == stream) else {
            // R7: a frame from a closed stream is ignored. Only a mutant truncates here.
            if let ToReplica::Append(append) = frame
                && let Some(after) = truncation::against_closed_stream(&self.log, &append)
            {
                let _ = self.log_handler().truncate(after, append.term);
            }
            return;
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
                let followed_term = current.term;
                self.replica.close_stream(self.now, &mut self.outbox);
                self.replica.back_off(self.now, &mut self.random);
                if let Some(higher) = higher.filter(|higher| *higher > followed_term) {
                    self.manifest.refresh_for(self.now, higher, &mut self.outbox);
                }
            }
            ToReplica::LoadObjectLog => {
                self.replica.close_stream(self.now, &mut self.outbox);
                self.replica.load_wanted = true;
                self.replica_handler().tick();
            }
            ToReplica::Welcome(welcome) => self.on_welcome(welcome),
            ToReplica::Append(append) => self.on_append(append),
            ToReplica::Beat(beat) => self.log_handler().on_primary_beat(beat),
        }
    }

    fn on_welcome(&mut self, welcome: Welcome) {
        let Some(stream) = self.replica.stream.clone() else { return };
        let ours = stream.term == welcome.term && stream.primary.session == welcome.session && !stream.welcomed;
        if !ours || !self.promise_handler().accepts(welcome.term) {
            return self.replica.close_stream(self.now + RETRY, &mut self.outbox);
        }
        self.replica.backoff = 0;
        self.replica.loaded = false;
        self.witness.trusted_in = Term(0);
        match self.log_handler().reconcile(&welcome) {
            Ok(()) => {}
            Err(Rejected::Mismatch) => return self.replica.close_stream(self.now + RETRY_MAX, &mut self.outbox),
            Err(rejected) => return self.end_if_diverged(rejected),
        }
        self.failover.peers.up(&stream.primary.node_id);
        self.replica_handler().send_alive();
        self.witness.request_stamp(&self.replica, &self.config, &mut self.outbox);
        self.log_handler().send_receipt();
        self.reads.release(&self.log, &self.replica, self.primary.as_deref(), &mut self.outbox);
        self.reads.repeat_at_once();
        self.request_read_index();
    }

    fn on_append(&mut self, append: Append) {
        let following = self.replica.stream.as_ref().is_some_and(|s| s.welcomed && s.term == append.term);
        if !following || !self.promise_handler().accepts(append.term) {
            return self.replica.close_stream(self.now + RETRY, &mut self.outbox);
        }
        if let Err(rejected) = self.log_handler().append(&append) {
            self.end_if_diverged(rejected);
            self.replica.close_stream(self.now + RETRY, &mut self.outbox);
        }
    }

    /// R22: the entries conflict as if their terms differed (R7).
    pub(crate) fn on_term_reused(&mut self, source: LogSource, term: Term, first: LogIndex) {
        let is_current = match source {
            LogSource::Primary(stream) => self.replica.stream.as_ref().is_some_and(|s| s.id == stream),
            LogSource::Bucket(call) => self.reader_of(call).is_some_and(|reader| self.wants_piece(call, reader)),
        };
        if !is_current || self.log.runs().term_at(first) != Some(term) {
            return;
        }
        if self.primary.as_ref().is_some_and(|primary| primary.replicates()) {
            // R18: its log is final.
            self.abandon_delegation();
        } else if let Err(rejected) = self.log_handler().truncate(LogIndex(first.0 - 1), term) {
            self.end_if_diverged(rejected);
        }
    }

    /// Ends the engine if the rejected log conflicts with entries that this node has applied.
    pub(crate) fn end_if_diverged(&mut self, rejected: Rejected) {
        match rejected {
            Rejected::Mismatch | Rejected::AwaitsManifest => {}
            Rejected::Discarded(why) => {
                self.terminate();
                self.outbox.push(Command::Rebuild(why));
            }
            Rejected::LostCommits(entries, why) => {
                self.replica.lost_commits = Some(entries);
                self.halt(why);
            }
        }
    }

    // ---- the object log ----

    /// `None` unless `call` reads the object log.
    fn reader_of(&self, call: CallId) -> Option<Reader> {
        match self.outbox.purpose(call)? {
            Purpose::Load(None) => Some(Reader::Replica),
            Purpose::Load(Some(term)) | Purpose::Seal(term) => Some(Reader::PrimaryElect(*term)),
            _ => None,
        }
    }

    fn wants_piece(&self, call: CallId, reader: Reader) -> bool {
        let is_current = match reader {
            Reader::PrimaryElect(term) => self.primary.as_ref().is_some_and(|p| p.term == term && !p.uploads()),
            Reader::Replica => self.replica.load == Some(call) && self.primary.is_none(),
        };
        is_current && self.replica.refused != Some(call)
    }

    /// Handles a piece of the object log that a replica or a Primary-elect has read.
    pub(crate) fn on_log_piece(&mut self, call: CallId, piece: LogPiece) {
        // Without the bucket, the piece is from a peer.
        if !self.lacks_bucket() && !self.witness.unregistered {
            self.bucket.record_read(self.now);
        }
        let Some(reader) = self.reader_of(call) else { return };
        if !self.wants_piece(call, reader) {
            return self.outbox.push(Command::Abandon(call));
        }
        let chunk_term = match &piece {
            LogPiece::Chunks { chunks, .. } => chunks.iter().map(|c| c.term).max().unwrap_or_default(),
            LogPiece::Snapshot { covers, .. } => snapshot_term(covers.term),
        };
        let deposed = self.primary.as_ref().is_some_and(|p| p.is_deposed_by(chunk_term));
        match reader {
            // R4: a chunk of a later term, or a snapshot that covers one, deposes this Primary-elect.
            Reader::PrimaryElect(_) if deposed => {
                self.outbox.push(Command::Abandon(call));
                return self.step_down_for_term(chunk_term);
            }
            // R18: the log of a Primary that the voters chose is final, and must already hold the piece.
            Reader::PrimaryElect(_) if self.primary.as_ref().is_some_and(|primary| primary.replicates()) => {
                if rules::is_deposed_by_piece(self.log.holds(&piece)) {
                    // The local log lacks the piece, so step down. Only an election through the bucket adopts it.
                    self.abandon_delegation();
                }
                return;
            }
            // R2: accepting a chunk first raises the promise to its term.
            Reader::Replica if rules::raises_promise(chunk_term, self.log.promised()) => {
                self.promise_handler().raise(chunk_term)
            }
            _ => {}
        }
        let merged = match piece {
            LogPiece::Chunks { prev, runs, .. } => self.log_handler().merge_chunks(prev, &runs, chunk_term),
            LogPiece::Snapshot { runs, .. } => self.log_handler().install_snapshot(runs, chunk_term),
        };
        if let Err(rejected) = merged {
            // A conflict with applied entries can halt or rebuild the node. A plain mismatch only abandons this load.
            self.end_if_diverged(rejected);
            // Pieces that were already read may arrive before the load is cancelled, and must be rejected too. Their
            // predecessor would be looked up in the local log, which lacks the rejected entries.
            self.replica.refused = Some(call);
            self.outbox.push(Command::Abandon(call));
        } else if let Some(index) = rules::applicable_after_load(&self.log, reader == Reader::Replica) {
            // R8: what is loaded is stored, but not applied. Only a mutant takes this branch.
            self.log_handler().apply(index);
        }
    }

    /// Handles a peer's report that `primary` was elected in `term`.
    pub(crate) fn on_elected(&mut self, term: Term, primary: ProcessId) {
        let is_this_process = primary == self.config.me;
        let is_new_term = self.replica.target.as_ref().is_none_or(|(known, _)| *known < term);
        // Step down before the manifest is read, so that waiting requests can go to the new Primary at once.
        if self.primary.as_ref().is_some_and(|p| p.term < term) {
            self.step_down();
            self.manifest.refresh_for(self.now, term, &mut self.outbox);
        }
        // An Elector must not compete with an election that it did not run.
        if is_new_term && self.failover.lock.held && self.manifest.is_behind(term) {
            self.failover.peers.yield_to_other_election(self.now);
            self.manifest.refresh_for(self.now, term, &mut self.outbox);
        }
        self.observe_primary(term, primary.clone());
        // Only a mutant lets the report stand in for the manifest.
        if let Some(manifest) = rules::reported_manifest(self.manifest.latest(), term, &primary, &self.config) {
            self.observe_manifest(manifest);
        }
        // R1: a process acts in a term only after it has read the manifest itself.
        if is_this_process && self.lifecycle.last_led < term && self.manifest.is_behind(term) {
            self.manifest.refresh_for(self.now, term, &mut self.outbox);
            if is_new_term && !self.lifecycle.has_left() {
                // Listing ahead is safe. The Elector announces a term only once its swap is certain, and the LIST is
                // just a guess at the log's end: the seal and the LIST after it decide (R4).
                self.outbox.push(Command::ListAhead);
            }
        }
    }
}
