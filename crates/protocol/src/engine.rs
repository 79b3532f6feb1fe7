//! The engine: all rules of one process, driven from outside.
//!
//! A driver calls [`Engine::handle`] and the direct methods below, each time followed by taking all commands with
//! [`Engine::next_command`]. How it must carry them out: `docs/decisions/0006-protocol-engine.md`.
//!
//! [`Engine`] is a set of sub-states. Logic that stays within one of them is a method of that sub-state and borrows what
//! else it needs. Handlers that span several are `impl Engine` blocks in the file of their rule: `manifest_view` (R1),
//! `promise` (R2), `take_over` (R4), `primary` (R5, R8), `election` (R6, R12), `streams` and `follower` (R7, R8), `reads`
//! (R9), `change` and `voter_plan` (R10), `witness` (R11), `lock`, `health`, `hand_over`, `steady` and `disk` (section 4), `snapshots` and
//! `watch_floor`.

use crate::command::Command;
use crate::config::{Config, Millis, Start};
use crate::disk::Disk;
use crate::event::{CallId, Event, LocalSeq, StoreResult, StreamId};
use crate::failover::Failover;
use crate::follower::Follower;
use crate::lifecycle::Lifecycle;
use crate::local_log::LocalLog;
use crate::manifest::Manifest;
use crate::manifest_view::ManifestView;
use crate::message::{Message, Receipt, ToPrimary};
use crate::mutant::mutant;
use crate::outbox::{Outbox, Purpose};
use crate::primary::Primary;
use crate::random::Random;
use crate::read::{ReadStart, ReadTicket};
use crate::reads::ReplicaReads;
use crate::registry::Registry;
use crate::steady::Steadiness;
use crate::store_health::StoreHealth;
use crate::watch_floor::WatchFloor;
use crate::witness::Witness;
use netsy_api::ids::{ChunkSeq, LogIndex, NodeId, Term};

/// Whether the writer may create entries now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Creating {
    /// Yes.
    Yes,
    /// Not now: a hand-over or a stop is under way. Requests wait; either this node goes on, or `StepDown` comes.
    Paused,
    /// Not in this term any more (R2).
    No,
}

/// Entries were not taken: this process may create none in that term any more. Nothing of the batch counts; it is
/// dropped before anything is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("no entry may be created in term {0} any more")]
pub struct NotPrimary(pub Term);

/// See the module.
pub struct Engine {
    pub(crate) config: Config,
    pub(crate) now: Millis,
    pub(crate) random: Random,
    pub(crate) outbox: Outbox,
    pub(crate) lifecycle: Lifecycle,
    pub(crate) log: LocalLog,
    pub(crate) disk: Disk,
    pub(crate) store: StoreHealth,
    pub(crate) steadiness: Steadiness,
    pub(crate) manifest: ManifestView,
    pub(crate) nodes: Registry,
    pub(crate) failover: Failover,
    pub(crate) follower: Follower,
    pub(crate) primary: Option<Box<Primary>>,
    pub(crate) reads: ReplicaReads,
    pub(crate) watches: WatchFloor,
    pub(crate) witness: Witness,
    #[cfg(feature = "mutants")]
    pub(crate) mutant: Option<crate::mutant::Mutant>,
}

impl Engine {
    /// Begins with what the local database holds. Commands are waiting at once.
    pub fn new(now: Millis, start: Start) -> Self {
        let mut engine = Self::with(now, start);
        engine.begin();
        engine
    }

    /// The same with a rule broken.
    #[cfg(feature = "mutants")]
    pub fn broken(now: Millis, start: Start, mutant: Option<crate::mutant::Mutant>) -> Self {
        let mut engine = Self::with(now, start);
        engine.mutant = mutant;
        engine.begin();
        engine
    }

    fn with(now: Millis, start: Start) -> Self {
        let Start { cluster_id, me, address, settings, stored, seed, nodes } = start;
        let mut random = Random::new(seed);
        let reads = ReplicaReads::new(random.next() >> 1);
        Self {
            now,
            random,
            outbox: Outbox::new(me.node_id.clone()),
            lifecycle: Lifecycle::new(&stored),
            log: LocalLog::new(stored),
            disk: Disk::default(),
            store: StoreHealth::default(),
            steadiness: Steadiness::new(now),
            manifest: ManifestView::new(now),
            nodes: Registry::new(now, &me, &address, nodes),
            failover: Failover::new(now),
            follower: Follower::default(),
            primary: None,
            reads,
            watches: WatchFloor::default(),
            witness: Witness::default(),
            config: Config { me, cluster_id, address, settings },
            #[cfg(feature = "mutants")]
            mutant: None,
        }
    }

    fn begin(&mut self) {
        if self.nodes.has_peers() {
            self.tell_nodes();
        }
        self.tick();
        self.drain_loopback();
    }

    /// Takes in what happened.
    pub fn handle(&mut self, now: Millis, event: Event) {
        self.now = self.now.max(now);
        if self.lifecycle.ended {
            return;
        }
        match event {
            Event::Tick => self.tick(),
            Event::Message { from, message } => self.on_message(from, message),
            Event::PeerUp(node) => {
                self.steadiness.disturb(self.now);
                self.failover.peers.up(&node);
                self.nodes.look_up(self.now, &node);
            }
            Event::PeerDown(node) => self.on_peer_down(node),
            Event::LocalDone(seq) => self.on_local_done(seq),
            Event::LogPiece { call, piece } => self.on_log_piece(call, piece),
            Event::StoreDone { call, result } => self.on_store(call, result),
            Event::StreamHello { stream, hello } => self.on_hello(stream, *hello),
            Event::FromReplica { stream, frame: ToPrimary::Receipt(receipt) } => self.on_receipt(stream, receipt),
            Event::FromReplica { stream, frame: ToPrimary::Alive(alive) } => self.on_alive(stream, alive),
            Event::FromPrimary { stream, frame } => self.on_frame(stream, frame),
            Event::StreamClosed(stream) => self.on_stream_closed(stream),
            Event::Leading(term) => self.on_leading(term),
            Event::Stop => self.on_stop(),
            Event::Finish => self.on_finish(),
            Event::MovePrimary(to) => self.on_move_primary(to),
            Event::SetCluster { quorum, copies_min } => self.on_set_cluster(quorum, copies_min),
            Event::Recover { lost } => self.on_recover(lost),
            Event::RemoveNode(node) => self.on_remove_node(node),
            Event::DiskFull(full) => self.on_disk_full(full),
            Event::DiskTask(task) => self.on_disk_task(task),
            Event::Building(building) => self.on_building(building),
            Event::WatchLowest(lowest) => self.watches.set_lowest(lowest),
            Event::WatchFloorSet { floor, lowest } => self.on_watch_floor_set(floor, lowest),
            Event::CompactWanted(revision) => self.on_compact_wanted(revision),
            Event::SnapshotsFailed => self.on_snapshots_failed(),
        }
        self.drain_loopback();
    }

    pub(crate) fn drain_loopback(&mut self) {
        loop {
            if let Some(message) = self.outbox.next_loopback() {
                self.on_message(self.config.me.node_id.clone(), message);
            } else if let Some(message) = self.outbox.next_witness_loopback() {
                self.on_witness_message(self.config.me.node_id.clone(), message);
            } else {
                return;
            }
        }
    }

    /// The next thing to do.
    pub fn next_command(&mut self) -> Option<Command> {
        self.outbox.next_command()
    }

    fn on_message(&mut self, from: NodeId, message: Message) {
        match message {
            Message::Beat(beat) => self.on_beat(from, beat),
            Message::Report(report) => self.on_report(from, report),
            Message::PromiseAsk { election, term } => self.on_promise_ask(from, election, term),
            promised @ Message::Promised { .. } => self.on_promise_message(from, promised, vec![]),
            Message::PromiseRefused { election, promised } => self.on_promise_refused(from, election, promised),
            Message::HearsAsk { query, term } => self.on_hears_ask(from, query, term),
            Message::Hears { query, incarnation, hears, primary_store_age } => {
                self.on_hears(from, query, incarnation, hears, primary_store_age);
            }
            Message::ElectorGoneAsk { query, session } => self.on_elector_gone_ask(from, query, session),
            Message::ElectorGone { query, gone } => self.on_elector_gone(from, query, gone),
            Message::ElectorResigns { session } => self.on_elector_resigns(session),
            Message::Elected { term, primary } => {
                // Just now; what an old manifest says tells nothing of who runs.
                if self.follower.target.as_ref().is_none_or(|(known, _)| *known < term) {
                    self.nodes.mark_running(&primary.node_id, &mut self.outbox);
                }
                self.on_elected(term, primary);
            }
            Message::HandOver { term, to, reason } => self.on_hand_over_wish(from, term, to, reason),
            Message::Confirm { term, round } => self.on_confirm(from, term, round),
            Message::Confirmed { term, round, incarnation } => self.on_confirmed(from, term, round, incarnation),
            Message::HigherTerm { term, exists } => self.on_higher_term(term, exists),
            Message::ReadIndexAsk { id, session } => self.on_read_index_ask(from, id, session),
            Message::ReadIndex { id, term, index } => self.on_read_index(id, index, term),
            Message::ReadIndexRefused { id } => self.on_read_index_refused(id),
            Message::Leave { process } => self.on_leave(from, process),
            Message::Left { process } => self.on_left(process),
        }
    }

    fn tick(&mut self) {
        self.manifest.tick(self.now, &mut self.outbox);
        self.tick_steadiness();
        self.nodes.tick(self.now, self.failover.lock.held, self.steadiness.is_steady(self.now), &mut self.outbox);
        self.tick_lock();
        self.tick_election();
        self.tick_health();
        self.tick_follower();
        self.tick_take_over();
        self.tick_primary();
        self.tick_change();
        self.tick_disk();
        self.tick_hand_over();
        self.tick_stop();
        self.tick_reads();
        self.tick_watch_floor();
        self.tick_witness();
    }

    // ---- object-store answers ----

    fn on_store(&mut self, call: CallId, result: StoreResult) {
        let Some(purpose) = self.outbox.complete(call) else { return };
        self.store.record(self.now, &result);
        match purpose {
            Purpose::Learn => {
                self.on_manifest_read(&result);
                self.manifest.refresh_if_behind(self.now, &mut self.outbox);
                if self.primary.as_ref().is_some_and(|primary| !primary.leaving.is_empty()) {
                    self.plan_voters();
                }
            }
            Purpose::ReadProof { term, covers, sent } => {
                self.on_manifest_read(&result);
                self.on_read_proof(term, covers, sent, &result);
            }
            Purpose::ChangeSwap(nonce) => self.on_change_swap(nonce, result),
            Purpose::ChangeRead(nonce) => self.on_change_read(nonce, result),
            Purpose::FirstManifest(manifest) => self.on_first_manifest(*manifest, result),
            Purpose::ElectionSwap(election) => self.on_election_swap(election, result),
            Purpose::ElectionRead(election) => self.on_election_read(election, result),
            Purpose::LockRead => self.on_lock_read(result),
            Purpose::LockSwap(lock) => self.on_lock_swap(*lock, result),
            Purpose::Nodes => self.nodes.on_listed(self.now, result, &mut self.outbox),
            Purpose::Load(term) => self.on_loaded(term, result),
            Purpose::Seal(term) => self.on_seal(term, result),
            Purpose::CheckSeal(term, seq) => self.on_check_seal(term, seq, result),
            Purpose::MarkSelf => self.on_marked_self(result),
            Purpose::MarkOther => {}
        }
    }

    // ---- the direct methods ----

    /// Tells the nodes that are known: otherwise that is done when something of them changes.
    pub fn tell_nodes(&mut self) {
        self.nodes.publish(&mut self.outbox);
    }

    /// Whether the writer may create entries in `term`. Asked before a batch is evaluated.
    pub fn may_create(&self, term: Term) -> Creating {
        match &self.primary {
            Some(primary) if primary.term == term && primary.serves() => {
                if self.is_bound() || self.lifecycle.has_left() {
                    return Creating::No;
                }
                let paused = mutant!(self, LeaseWaitForWritesOnly) && self.now < primary.lease_wait_until
                    || self.lifecycle.writes_paused();
                if paused { Creating::Paused } else { Creating::Yes }
            }
            _ => Creating::No,
        }
    }

    /// The writer created entries of `term` up to `last` and is about to store them as the local operation returned.
    /// From here on they go down the streams. An error also where creating was paused since it was asked for.
    pub fn appended(&mut self, now: Millis, term: Term, last: LogIndex) -> Result<LocalSeq, NotPrimary> {
        self.now = self.now.max(now);
        if self.may_create(term) != Creating::Yes {
            return Err(NotPrimary(term));
        }
        let seq = self.log.append_own(term, last).map_err(|_| NotPrimary(term))?;
        self.on_appended(last);
        Ok(seq)
    }

    /// All local operations up to this one are durable: the same as `Event::LocalDone`.
    pub fn local_done(&mut self, now: Millis, seq: LocalSeq) {
        self.now = self.now.max(now);
        if !self.lifecycle.ended {
            self.on_local_done(seq);
            self.drain_loopback();
        }
    }

    /// A receipt came up a stream: the same as `Event::FromReplica` with one.
    pub fn receipt(&mut self, now: Millis, stream: StreamId, receipt: Receipt) {
        self.now = self.now.max(now);
        if !self.lifecycle.ended {
            self.on_receipt(stream, receipt);
            self.drain_loopback();
        }
    }

    /// A part of a frame came down a stream, or one waits to be taken: its Primary is not silent.
    pub fn heard(&mut self, now: Millis, stream: StreamId) {
        self.now = self.now.max(now);
        if let Some(current) = self.follower.stream.as_mut().filter(|s| s.id == stream) {
            current.last_heard = self.now;
        }
    }

    /// Whether a chunk may be started in `term` (R2, R3). Asked before each creation, not before the repetition of one.
    pub fn may_start_chunk(&self, term: Term) -> bool {
        let primary = self.primary.as_ref();
        primary.is_some_and(|p| p.term == term && p.uploads() && self.now >= p.doubted_until) && !self.is_bound()
    }

    /// A chunk of `term` landed.
    pub fn chunk_landed(&mut self, now: Millis, term: Term, seq: ChunkSeq, last: LogIndex) {
        self.now = self.now.max(now);
        if !self.lifecycle.ended {
            self.store.record_success(self.now);
            self.on_chunk_landed(term, seq, last);
            self.drain_loopback();
        }
    }

    /// The number of the next chunk of `term` was taken by a chunk of term `by`, or (`None`) by one that is cleaned up
    /// by now: this term is over (R3).
    pub fn chunk_taken(&mut self, now: Millis, term: Term, by: Option<Term>) {
        self.now = self.now.max(now);
        if !self.lifecycle.ended && self.primary.as_ref().is_some_and(|p| p.term == term) {
            self.step_down();
            self.manifest.refresh_for(self.now, by.unwrap_or(term), &mut self.outbox);
            self.drain_loopback();
        }
    }

    /// A chunk of `term` did not land; it will be tried again.
    pub fn chunk_failed(&mut self, now: Millis, term: Term) {
        self.now = self.now.max(now);
        self.store.record_upload_failure(self.now);
        if let Some(primary) = self.primary.as_mut().filter(|p| p.term == term) {
            primary.uploads_failing_since.get_or_insert(self.now);
        }
    }

    /// A linearizable read arrived (R9).
    pub fn read_begin(&mut self, now: Millis) -> ReadStart {
        self.now = self.now.max(now);
        if self.lifecycle.ended {
            return ReadStart::NoPrimary;
        }
        let start = self.on_read_begin();
        self.drain_loopback();
        start
    }

    /// Whether what was read after [`read_begin`](Self::read_begin) said `Now` may be answered. If not, begin again.
    pub fn read_end(&self, now: Millis, ticket: ReadTicket) -> bool {
        let now = self.now.max(now);
        let Some(primary) = self.primary.as_ref().filter(|_| !self.is_bound()) else { return false };
        match ticket {
            ReadTicket::Own(term) => primary.term == term,
            ReadTicket::Lease(term) => primary.term == term && primary.lease.holds(now),
        }
    }

    /// Entries before this one are not at hand for followers any more.
    pub fn set_entries_from(&mut self, first: LogIndex) {
        self.log.entries_from = first;
    }

    /// What an entry takes on average, in bytes: by that a Primary tells how much a replica lacks.
    pub fn set_entry_bytes(&mut self, bytes: u64) {
        self.log.entry_bytes = bytes;
    }

    /// Greatest index known to be committed here: as the Primary, or as its replica.
    pub fn committed(&self) -> LogIndex {
        match &self.primary {
            Some(primary) => primary.committed(),
            None => self.follower.told_commit.max(self.log.visible()),
        }
    }

    /// The last entry that this node may report as durable (R2).
    pub fn durable(&self) -> LogIndex {
        self.log.durable()
    }

    /// The end of the accepted log: what goes down the streams.
    pub fn log_end(&self) -> crate::reconcile::Run {
        self.log.end()
    }

    /// The runs of the accepted log from after `after` to `through`: what the driver's sender puts into an `Append`.
    pub fn runs_between(&self, after: LogIndex, through: LogIndex) -> Vec<crate::reconcile::Run> {
        self.log.runs().between(after, through)
    }

    /// The term of the accepted entry at `index`; `None` past the end.
    pub fn term_at(&self, index: LogIndex) -> Option<Term> {
        self.log.runs().term_at(index)
    }

    /// The last entry here of the terms before `term`.
    pub fn log_before(&self, term: Term) -> LogIndex {
        self.log.runs().before(term)
    }

    /// The promise (R2), durable or on its way.
    pub fn promised(&self) -> Term {
        self.log.promised()
    }

    /// The newest manifest that was read or written here.
    pub fn manifest(&self) -> Option<&Manifest> {
        self.manifest.latest()
    }
}
