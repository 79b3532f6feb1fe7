//! The protocol state machine of one process, without I/O.
//!
//! A driver passes an input to `Engine::step`, or calls [`Engine::appended`] or [`Engine::read_begin`], which return a
//! result. It then drains `Engine::next_output`. `docs/decisions/0006-protocol-engine.md` specifies how it must execute
//! the outputs.
//!
//! [`Engine`] is a set of sub-states. Logic that stays within one of them is a method of that sub-state and borrows
//! what else it needs. Logic that spans several is a handler struct, such as `CommitHandler`, whose fields show what it
//! can read and change. The `impl Engine` blocks build the handlers and orchestrate them, and only they change this
//! process's role. Each is in the folder of its subject: `election` (R2, R4, R6, R12, section 4), `replication` (R5,
//! R7, R8), `read` (R9), `membership` (R10, R11) and `delegation` (R15 to R18). `manifest_view` has those of R1.

use crate::boot::Boot;
use crate::bucket_health::BucketHealth;
use crate::command::BucketCall;
use crate::command::Command;
use crate::config::{Config, Millis, Start};
use crate::delegation::Delegations;
use crate::disk::Disk;
use crate::election::failover::Failover;
use crate::election::steady::Steadiness;
use crate::election::stop::BucketCheck;
use crate::event::{BucketResult, CallId, Event, LocalSeq};
use crate::invariants::Watermarks;
use crate::lifecycle::Lifecycle;
use crate::manifest::Manifest;
use crate::manifest_view::{ManifestRead, ManifestView};
use crate::membership::registry::Registry;
use crate::message::{Message, PeerMessage, ToPrimary};
use crate::outbox::{Outbox, Purpose};
use crate::random::Random;
use crate::read::index::{ReplicaReads, confirm_response};
use crate::read::{ReadStart, ReadTicket};
use crate::replication::local_log::LocalLog;
use crate::replication::primary::Primary;
use crate::replication::replica::Replica;
use crate::replication::watch_floor::WatchFloor;
use crate::witness::Witness;
use netsy_api::ids::{LogIndex, NodeId, Term};
use netsy_mutants::{Mutant, is_mutant};

/// Whether the writer may create entries now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Creating {
    /// Entries may be created.
    Yes,
    /// A leadership transfer or shutdown is in progress. Requests wait until writes resume or `StepDown` is issued.
    Paused,
    /// This process is not serving as that term's Primary, or has promised a later term (R2).
    No,
}

/// This process may not create entries in that term. The driver must drop the whole batch without storing it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("no entry may be created in term {0} any more")]
pub struct NotPrimary(pub Term);

/// The protocol state of one process. The module documentation describes how to drive it.
pub struct Engine {
    pub(crate) config: Config,
    pub(crate) now: Millis,
    pub(crate) random: Random,
    pub(crate) outbox: Outbox,
    pub(crate) lifecycle: Lifecycle,
    pub(crate) log: LocalLog,
    pub(crate) disk: Disk,
    pub(crate) bucket: BucketHealth,
    pub(crate) steadiness: Steadiness,
    pub(crate) manifest: ManifestView,
    pub(crate) nodes: Registry,
    pub(crate) failover: Failover,
    pub(crate) replica: Replica,
    pub(crate) primary: Option<Box<Primary>>,
    pub(crate) reads: ReplicaReads,
    pub(crate) watches: WatchFloor,
    pub(crate) witness: Witness,
    pub(crate) delegations: Delegations,
    pub(crate) watermarks: Watermarks,
}

/// R9: a Primary that serves has waited for the read leases of its predecessors.
fn has_waited_out_leases(primary: &Primary, now: Millis) -> bool {
    if is_mutant(Mutant::LeaseWaitForWritesOnly) {
        return now >= primary.lease_wait_until;
    }
    true
}

impl Engine {
    /// Creates an engine from the stored state. The first outputs are available immediately.
    pub fn boot(now: Millis, boot: Boot) -> Self {
        let Boot {
            start,
            stamps,
            delegation,
            initial_elections,
            keeps_vote,
            may_rest,
            log_end,
            unregistered,
            steady_after,
        } = boot;
        let Start { cluster_id, me, address, settings, stored, seed, nodes } = start;
        let mut random = Random::new(seed);
        let reads = ReplicaReads::new(random.next() >> 1);
        let mut engine = Self {
            now,
            random,
            outbox: Outbox::new(me.node_id.clone()),
            lifecycle: Lifecycle::new(&stored),
            log: LocalLog::new(stored),
            disk: Disk::default(),
            bucket: BucketHealth::new(now),
            steadiness: Steadiness::new(now, steady_after),
            manifest: ManifestView::new(now),
            nodes: Registry::new(now, &me, &address, nodes),
            failover: Failover::new(now),
            replica: Replica::default(),
            primary: None,
            reads,
            watches: WatchFloor::default(),
            witness: Witness::new(stamps, unregistered),
            delegations: Delegations::new(delegation, log_end),
            watermarks: Watermarks::default(),
            config: Config { me, cluster_id, address, settings, initial_elections, keeps_vote, may_rest },
        };
        if engine.nodes.has_peers() {
            engine.nodes.publish(&mut engine.outbox);
        }
        engine.step(now, Event::Tick);
        engine
    }

    /// Handles one event.
    pub fn step(&mut self, now: Millis, event: Event) {
        self.now = self.now.max(now);
        if self.lifecycle.ended {
            return;
        }

        self.on_event(event);
        self.end_step();
    }

    /// Takes the next output for the driver.
    pub fn next_output(&mut self) -> Option<Command> {
        self.outbox.next_output()
    }
}

impl Engine {
    fn on_event(&mut self, event: Event) {
        match event {
            Event::Tick => self.tick(),
            Event::Message { from, message } => self.on_peer_message(from, message),
            Event::PeerUp(node) => {
                self.steadiness.disturb(self.now);
                self.failover.peers.up(&node);
                self.nodes.resting.remove(&node);
                self.nodes.look_up(self.now, &node);
                // It may know only an earlier address of this node, and without the bucket no Elector tells it.
                let report = self.my_report();
                self.outbox.send(&node, Message::Report(report));
            }
            Event::PeerDown(node) => self.on_peer_down(node),
            Event::LocalDone(seq) => self.on_local_done(seq),
            Event::LogPiece { call, piece } => self.on_log_piece(call, piece),
            Event::BucketDone { call, result } => self.on_bucket_done(call, result),
            Event::StreamHello { stream, hello } => self.on_hello(stream, *hello),
            Event::FromReplica { stream, frame: ToPrimary::Receipt(receipt) } => self.on_receipt(stream, receipt),
            Event::FromReplica { stream, frame: ToPrimary::Alive(alive) } => {
                if let Some(primary) = &mut self.primary {
                    primary.on_alive(stream, alive, self.now, &self.config, &mut self.outbox);
                }
            }
            Event::FromPrimary { stream, frame } => self.on_frame(stream, frame),
            Event::StreamClosed(stream) => self.on_stream_closed(stream),
            Event::Leading(term) => self.on_leading(term),
            Event::Stop => self.on_stop(BucketCheck::Disabled),
            Event::Finish => self.on_finish(),
            Event::MovePrimary(to) => self.on_move_primary(to),
            Event::SetCluster { quorum, copies_min } => self.on_set_cluster(quorum, copies_min),
            Event::Recover { lost } => self.on_recover(lost),
            Event::RemoveNode(node) => self.on_remove_node(node),
            Event::DiskFull(full) => self.disk.set_full(self.now, full),
            Event::DiskTask(task) => self.disk.set_task(task),
            Event::Building(building) => self.replica_handler().on_building(building),
            Event::WatchLowest(lowest) => self.watches.set_lowest(lowest),
            Event::WatchFloorSet { floor, lowest } => self.on_watch_floor_set(floor, lowest),
            Event::CompactWanted(revision) => self.on_compact_wanted(revision),
            Event::SnapshotsFailed => {
                self.replica.decline_snapshots(self.now);
                self.replica_handler().send_alive();
            }
            Event::ManifestRead(call, state) => {
                if let Some(purpose) = self.outbox.complete(call) {
                    self.bucket.record_read(self.now);
                    self.on_manifest_read(purpose, ManifestRead::Found(state));
                }
            }
            Event::PrimaryHeard(stream) => {
                if let Some(current) = self.replica.stream.as_mut().filter(|s| s.id == stream) {
                    current.last_heard = self.now;
                }
            }
            Event::ChunkUploaded { term, seq, last } => {
                self.bucket.record_write(self.now);
                self.on_chunk_uploaded(term, seq, last);
            }
            Event::ChunkTaken { term, by } => self.on_chunk_taken(term, by),
            Event::ChunkFailed(term) => self.on_chunk_failed(term),
            Event::EntriesFrom(first) => self.log.entries_from = first,
            Event::EntryBytes(bytes) => self.log.entry_bytes = bytes,
            Event::Registered => self.on_registered(),
            Event::PublishNodes => self.nodes.publish(&mut self.outbox),
            Event::ListNodes => self.nodes.refresh_soon(self.now),
            Event::HoldLearner { node, held } => self.nodes.hold_learner(&node, held),
            Event::WithholdVote { node, withheld } => self.nodes.withhold_vote(node, withheld),
            Event::ForgetNodes(nodes) => self.nodes.forget(&nodes, &mut self.outbox),
            Event::SetElections(elections) => self.on_set_elections(elections),
            Event::RewriteManifest => {
                if let Some(primary) = &mut self.primary {
                    primary.wanted.rewrite = true;
                }
            }
            Event::StopWithBucketCheck => self.on_stop_with_bucket_check(),
            Event::BucketChecked(term) => self.on_bucket_checked(term),
            Event::GiveUpVote => self.config.may_rest = false,
            Event::KeepVote => self.config.keeps_vote = true,
            Event::BucketTested { term, passed } => self.on_bucket_tested(term, passed),
            Event::TermReused { source, term, first } => self.on_term_reused(source, term, first),
            Event::BucketAhead(term) => self.on_bucket_ahead(term),
            Event::Resume { delegation, promised } => self.on_resume(delegation, promised),
            Event::MoveBucket(destination) => self.on_move_bucket(destination),
            Event::FoundClaim(claim) => self.delegations.claim = claim,
        }
    }

    /// Handles the messages that this node sent to itself, then checks the invariants.
    fn end_step(&mut self) {
        while let Some(message) = self.outbox.next_loopback() {
            self.on_peer_message(self.config.me.node_id.clone(), message);
        }
        self.check_invariants();
    }

    fn on_peer_message(&mut self, from: NodeId, message: PeerMessage) {
        match message {
            PeerMessage::Core(message) => self.on_message(from, message),
            PeerMessage::Witness(message) => self.on_witness_message(from, message),
            PeerMessage::Delegation(message) => self.on_delegation_message(from, message),
            PeerMessage::ConfirmingRead { id, session, term } => {
                self.on_read_index_request(from, id, session, Some(term))
            }
        }
    }

    fn on_message(&mut self, from: NodeId, message: Message) {
        match message {
            Message::Beat(beat) => self.on_beat(from, beat),
            Message::Report(report) => self.on_report(from, report),
            Message::PromiseAsk { election, term } => self.on_elector_request(from, election, term, 0),
            promised @ Message::Promised { .. } => self.election_handler().on_promise_message(from, promised, vec![]),
            Message::PromiseRefused { election, promised } => self.on_promise_refused(from, election, promised),
            Message::HearsAsk { query, term } => self.on_hears_request(from, query, term),
            Message::Hears { query, incarnation, hears, primary_bucket_age } => {
                self.on_hears(from, query, incarnation, hears, primary_bucket_age);
            }
            Message::ElectorGoneAsk { query, session } => {
                let gone = self.failover.elector_is_gone(self.now, session, &self.config);
                self.outbox.send(&from, Message::ElectorGone { query, gone });
            }
            Message::ElectorGone { query, gone } => self.on_elector_gone(from, query, gone),
            Message::ElectorResigns { session } => self.lock_handler().on_elector_resigns(session),
            Message::Elected { term, primary } => {
                // Only news of an election shows that the node is running. An old manifest does not.
                if self.replica.target.as_ref().is_none_or(|(known, _)| *known < term) {
                    self.nodes.mark_running(&primary.node_id, &mut self.outbox);
                }
                self.failover.poll.hear(term, self.now, self.log.promised());
                self.report_later_promise(&from, term);
                self.on_elected(term, primary);
            }
            Message::HandOver { term, to, reason } => self.on_transfer_request(from, term, to, reason),
            Message::Confirm { term, round } => {
                let response = confirm_response(term, round, &self.log, &self.replica, &self.witness, &self.config);
                if let Some(response) = response {
                    self.outbox.send(&from, response);
                }
            }
            Message::Confirmed { term, round, incarnation } => {
                if let Some(mut handler) = self.read_handler() {
                    handler.on_confirmed(from, term, round, incarnation);
                }
            }
            Message::HigherTerm { term, exists } => self.on_higher_term(term, exists),
            Message::ReadIndexAsk { id, session } => self.on_read_index_request(from, id, session, None),
            Message::ReadIndex { id, term, index } => self.on_read_index(id, index, term),
            Message::ReadIndexRefused { id } => self.reads.on_refused(self.now, id),
            Message::Leave { process } => self.on_leave(from, process),
            Message::Left { process } => self.on_left(process),
        }
    }

    pub(crate) fn tick(&mut self) {
        self.manifest.tick(self.now, &mut self.outbox);
        self.tick_steadiness();
        self.nodes.tick(self.now, self.failover.lock.held, self.steadiness.is_steady(self.now), &mut self.outbox);
        self.lock_handler().tick();
        self.election_handler().tick();
        self.tick_poll();
        self.tick_health();
        self.replica_handler().tick();
        self.tick_take_over();
        self.tick_primary();
        self.tick_change();
        self.tick_authority();
        self.tick_disk();
        self.tick_transfer();
        self.tick_stop();
        self.tick_reads();
        if let Some(primary) = &mut self.primary {
            primary.advance_floor(self.now, &self.config, &mut self.outbox);
        }
        self.tick_witness();
        self.revoke_if_wanted();
        self.test_write_if_due();
    }

    fn test_write_if_due(&mut self) {
        // The test rewrites the registration, which a stopping node is about to mark.
        let may_test = self.bucket.is_test_due(self.now) && !self.lifecycle.is_stopping();
        if may_test && !self.outbox.in_flight(|purpose| matches!(purpose, Purpose::TestWrite)) {
            self.outbox.call_bucket(Purpose::TestWrite, BucketCall::TestWrite);
        }
    }

    // ---- object storage responses ----

    fn on_bucket_done(&mut self, call: CallId, result: BucketResult) {
        let Some(purpose) = self.outbox.complete(call) else { return };
        self.bucket.record(self.now, purpose.access(), &result);
        match purpose {
            Purpose::RefreshManifest
            | Purpose::ReadConfirmation { .. }
            | Purpose::ChangeRead(_)
            | Purpose::ElectionRead(_) => {
                self.on_manifest_read(purpose, result.into());
            }
            Purpose::ChangeSwap(nonce) => self.on_change_swap(nonce, result),
            Purpose::FirstManifest(manifest) => self.on_first_manifest(*manifest, result),
            Purpose::Announce(manifest) => self.on_announced(*manifest, &result),
            Purpose::ElectionSwap(election) => self.on_election_swap(election, result),
            Purpose::LockRead => self.on_lock_read(result),
            Purpose::LockSwap(lock) => self.on_lock_swap(*lock, result),
            Purpose::Nodes => self.nodes.on_listed(self.now, result, &mut self.outbox),
            Purpose::Load(term) => self.on_loaded(term, result),
            Purpose::Seal(term) => self.on_seal(term, result),
            Purpose::CheckSeal(term, seq) => self.on_check_seal(term, seq, result),
            Purpose::MarkSelf => self.on_marked_self(result),
            Purpose::MarkOther | Purpose::TestWrite => {}
        }
    }

    /// Passes a read of the manifest to whatever requested it. A plain refresh resumes the work that waits for one.
    fn on_manifest_read(&mut self, purpose: Purpose, read: ManifestRead) {
        match purpose {
            Purpose::ChangeRead(nonce) => self.on_change_read(nonce, read),
            Purpose::ElectionRead(election) => self.on_election_read(election, read),
            Purpose::ReadConfirmation { term, covers, sent } => {
                let manifest = read.manifest().cloned();
                self.observe_read(read);
                if let Some(mut handler) = self.read_handler() {
                    handler.on_manifest_confirmation(term, covers, sent, manifest.as_ref());
                }
            }
            _ => {
                self.observe_read(read);
                self.manifest.refresh_if_behind(self.now, &mut self.outbox);
                if self.primary.as_ref().is_some_and(|primary| !primary.leaving.is_empty())
                    && let Some(mut handler) = self.change_handler()
                {
                    handler.plan_voters();
                }
                self.announce_term();
                self.revoke_if_wanted();
                self.check_poll();
            }
        }
    }

    fn on_chunk_taken(&mut self, term: Term, by: Option<Term>) {
        if self.primary.as_ref().is_some_and(|p| p.term == term) {
            self.step_down();
            self.manifest.refresh_for(self.now, by.unwrap_or(term), &mut self.outbox);
        }
    }

    fn on_chunk_failed(&mut self, term: Term) {
        self.bucket.record_upload_failure(self.now);
        if let Some(primary) = self.primary.as_mut().filter(|p| p.term == term) {
            primary.uploads_failing_since.get_or_insert(self.now);
        }
    }

    // ---- calls that return a result ----

    /// Whether the writer may create entries in `term`. Call it before evaluating a batch.
    pub fn may_create(&self, term: Term) -> Creating {
        match &self.primary {
            Some(primary) if primary.term == term && primary.serves() => {
                if self.promised_later_term() || self.lifecycle.has_left() {
                    return Creating::No;
                }
                let paused = self.lifecycle.writes_paused() || !has_waited_out_leases(primary, self.now);
                if paused { Creating::Paused } else { Creating::Yes }
            }
            _ => Creating::No,
        }
    }

    /// Records that the writer created entries of `term` through `last`, which may be replicated from now on.
    ///
    /// Returns the local operation as which the driver must store them. Also fails if writes were paused since
    /// [`may_create`](Self::may_create) was checked.
    pub fn appended(&mut self, now: Millis, term: Term, last: LogIndex) -> Result<LocalSeq, NotPrimary> {
        self.now = self.now.max(now);
        if self.may_create(term) != Creating::Yes {
            return Err(NotPrimary(term));
        }
        let seq = self.log.append_own(term, last).map_err(|_| NotPrimary(term))?;
        if let Some(primary) = &mut self.primary {
            primary.on_appended(self.now, last);
        }
        Ok(seq)
    }

    /// Whether a new chunk may be uploaded in `term` (R2, R3). Check it before each chunk, but not before a retry.
    pub fn may_start_chunk(&self, term: Term) -> bool {
        let primary = self.primary.as_ref();
        primary.is_some_and(|p| p.term == term && p.uploads() && self.now >= p.uploads_paused_until)
            && !self.promised_later_term()
    }

    /// Starts a linearizable read (R9).
    pub fn read_begin(&mut self, now: Millis) -> ReadStart {
        self.now = self.now.max(now);
        if self.lifecycle.ended {
            return ReadStart::NoPrimary;
        }
        let start = self.on_read_begin();
        self.end_step();
        start
    }

    /// Whether a read for which [`read_begin`](Self::read_begin) returned `Now` may return its result. If not, restart
    /// it.
    pub fn read_end(&self, now: Millis, ticket: ReadTicket) -> bool {
        let now = self.now.max(now);
        let Some(primary) = &self.primary else { return false };
        if self.promised_later_term() {
            return false;
        }

        match ticket {
            ReadTicket::Own(term) => primary.term == term,
            ReadTicket::Lease(term) => primary.term == term && primary.lease.is_valid(now),
        }
    }

    /// The commit index known to this node, whether Primary or replica.
    pub fn committed(&self) -> LogIndex {
        match &self.primary {
            Some(primary) => primary.committed(),
            None => self.replica.primary_commit.max(self.log.applied()),
        }
    }

    /// The last entry that this node may report as durable (R2).
    pub fn durable(&self) -> LogIndex {
        self.log.durable()
    }

    /// The last accepted entry, which may not be durable yet. Replication streams send up to it.
    pub fn log_end(&self) -> crate::reconcile::Run {
        self.log.end()
    }

    /// The term of the accepted entry at `index`; `None` past the end.
    pub fn term_at(&self, index: LogIndex) -> Option<Term> {
        self.log.runs().term_at(index)
    }

    /// The last index in the local log whose term is below `term`.
    pub fn log_before(&self, term: Term) -> LogIndex {
        self.log.runs().before(term)
    }

    /// The promised term (R2), which may not be durable yet.
    pub fn promised(&self) -> Term {
        self.log.promised()
    }

    /// The newest manifest that this process read or wrote.
    pub fn manifest(&self) -> Option<&Manifest> {
        self.manifest.latest()
    }
}
