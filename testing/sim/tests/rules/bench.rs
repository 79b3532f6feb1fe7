//! A test bench that drives a single engine, shared by the scripted schedules.

use netsy_api::ids::{ChunkSeq, Incarnation, LogIndex, NodeId, Nonce, Session, Term};
use netsy_mutants::{Mutant, with_mutant};
use netsy_protocol::boot::Boot;
use netsy_protocol::command::{BucketCall, Command, LocalOp, Note};
use netsy_protocol::config::{RegisteredNode, Settings, Start, Stored};
use netsy_protocol::delegation::{DelegationMessage, DelegationRecord, Elections, NoOp};
use netsy_protocol::engine::Engine;
use netsy_protocol::event::{BucketResult, CallId, ChunkMeta, ClusterState, Event, LocalSeq, LogPiece, StreamId};
use netsy_protocol::manifest::{ElectorLock, Manifest, ProcessId};
use netsy_protocol::message::{Hello, Message, PeerMessage, Receipt, ToPrimary, ToReplica, Welcome};
use netsy_protocol::read::ReadStart;
use netsy_protocol::reconcile::{Run, Runs};
use netsy_protocol::witness::WitnessMessage;
use std::collections::BTreeMap;

pub(crate) fn node(n: u8) -> NodeId {
    NodeId::new(format!("n{n}")).expect("valid")
}

pub(crate) fn process(n: u8) -> ProcessId {
    ProcessId { node_id: node(n), incarnation: Incarnation(u128::from(n) + 1), session: Session(u128::from(n) + 100) }
}

pub(crate) fn registered(n: u8, stopped: bool) -> RegisteredNode {
    RegisteredNode { node_id: node(n), incarnation: process(n).incarnation, stopped, address: String::new() }
}

pub(crate) fn run(term: u64, last: u64) -> Run {
    Run { term: Term(term), last_index: LogIndex(last) }
}

pub(crate) fn runs(list: &[(u64, u64)]) -> Runs {
    Runs::new(list.iter().map(|&(t, i)| run(t, i))).expect("rising")
}

pub(crate) fn manifest(term: u64, primary: u8, voters: &[u8], quorum: i32) -> Manifest {
    Manifest {
        cluster_id: "c".into(),
        term: Term(term),
        primary: process(primary),
        previous: Some(process(9)),
        released: None,
        voters: voters.iter().map(|v| process(*v).voter()).collect(),
        quorum,
        copies_min: 2,
        read_lease: Some(2_000),
        config_version: 10,
        nonce: Nonce(7),
        members: BTreeMap::from_iter((0..4).map(|n| (node(n), u64::from(n) + 1))),
        recovered: None,
        kept: None,
    }
}

/// The initial state of n0.
pub(crate) fn start(stored: &[(u64, u64)], visible: u64) -> Start {
    Start {
        cluster_id: "c".into(),
        me: process(0),
        address: String::new(),
        settings: Settings::default(),
        stored: Stored { promised: Term(0), runs: runs(stored), visible: LogIndex(visible), led: None },
        seed: 1,
        nodes: (0..4).map(|n| registered(n, false)).collect(),
    }
}

/// One engine, n0, with a disk and a bucket that respond immediately by default.
pub(crate) struct Bench {
    pub(crate) engine: Engine,
    pub(crate) now: u64,
    pub(crate) manifest: Manifest,
    pub(crate) elections: Elections,
    /// Overrides the result of manifest swaps, which then have no effect.
    pub(crate) swap: Option<BucketResult>,
    pub(crate) swaps: Vec<Manifest>,
    pub(crate) hold_disk: bool,
    pub(crate) held: Vec<LocalSeq>,
    /// The term that n0 will lead once the held disk writes complete.
    held_lead: Option<Term>,
    pub(crate) hold_uploads: bool,
    /// Swaps of the manifest and the lock time out without effect.
    pub(crate) read_only: bool,
    /// All store calls time out.
    pub(crate) bucket_down: bool,
    pub(crate) hold_reads: bool,
    pub(crate) held_reads: Vec<CallId>,
    /// Delays reads of the elector lock, as `hold_reads` does for the manifest.
    pub(crate) hold_lock_reads: bool,
    pub(crate) held_lock_reads: Vec<CallId>,
    /// Whether each successive listing after a seal finds a later chunk. False once these are used up.
    pub(crate) after_seal: Vec<bool>,
    /// The results of the first attempts to create a seal. Later attempts succeed.
    pub(crate) seal_results: Vec<BucketResult>,
    pub(crate) seals: Vec<ChunkSeq>,
    pub(crate) pieces: Vec<LogPiece>,
    pub(crate) log_end: ChunkMeta,
    /// n0 acquires and keeps the elector lock.
    pub(crate) elector: bool,
    /// Nodes whose registrations are marked as stopped.
    pub(crate) stopped: Vec<u8>,
    /// The outputs, as the commands that correspond to them.
    pub(crate) seen: Vec<Command>,
    pub(crate) witness_messages: Vec<(NodeId, WitnessMessage)>,
    pub(crate) delegation_messages: Vec<DelegationMessage>,
    /// The terms that read index requests have confirmed.
    pub(crate) confirming_reads: Vec<Term>,
    pub(crate) notes: Vec<Note>,
    pub(crate) no_op: Option<NoOp>,
}

impl Bench {
    pub(crate) fn new(manifest: Manifest, stored: &[(u64, u64)], visible: u64) -> Self {
        Self::with(manifest, stored, visible, |_| {})
    }

    pub(crate) fn with(
        manifest: Manifest,
        stored: &[(u64, u64)],
        visible: u64,
        adjust: impl FnOnce(&mut Bench),
    ) -> Self {
        let uploaded = stored.last().map_or(0, |(_, i)| *i);
        let mut bench = Self {
            engine: Engine::boot(1_000, start(stored, visible).into()),
            now: 1_000,
            manifest,
            elections: Elections::Bucket,
            swap: None,
            swaps: vec![],
            hold_disk: false,
            held: vec![],
            held_lead: None,
            hold_uploads: false,
            read_only: false,
            bucket_down: false,
            hold_reads: false,
            held_reads: vec![],
            hold_lock_reads: false,
            held_lock_reads: vec![],
            after_seal: vec![],
            seal_results: vec![],
            seals: vec![],
            pieces: vec![],
            elector: false,
            stopped: vec![],
            log_end: ChunkMeta { seq: ChunkSeq(3), term: Term(1), last_index: LogIndex(uploaded) },
            seen: vec![],
            witness_messages: vec![],
            delegation_messages: vec![],
            confirming_reads: vec![],
            notes: vec![],
            no_op: None,
        };
        adjust(&mut bench);
        bench.pump();
        bench
    }

    /// Replaces the engine with one whose database holds `delegation`.
    pub(crate) fn boot_with(&mut self, start: Start, delegation: DelegationRecord) {
        self.engine = Engine::boot(self.now, Boot { delegation, ..start.into() });
    }

    pub(crate) fn handle(&mut self, event: Event) {
        self.engine.step(self.now, event);
        self.pump();
    }

    pub(crate) fn message(&mut self, from: u8, message: Message) {
        self.handle(Event::Message { from: node(from), message: message.into() });
    }

    pub(crate) fn advance(&mut self, ms: u64) {
        for _ in 0..ms.div_ceil(50) {
            self.now += 50;
            self.handle(Event::Tick);
        }
    }

    /// Records what the tests look for apart from `seen`, and returns the command in the form that they match.
    fn simplified(&mut self, command: Command) -> Option<Command> {
        match command {
            Command::Send { to, message: PeerMessage::Witness(message) } => self.witness_messages.push((to, message)),
            Command::Send { message: PeerMessage::Delegation(message), .. } => self.delegation_messages.push(message),
            Command::Send { to, message: PeerMessage::ConfirmingRead { id, session, term } } => {
                self.confirming_reads.push(term);
                return Some(Command::Send { to, message: PeerMessage::Core(Message::ReadIndexAsk { id, session }) });
            }
            Command::Note { seq, promised, note } => {
                self.notes.push(note);
                return Some(Command::Local { seq, op: LocalOp::Promise(promised) });
            }
            Command::TestBucket(term) => {
                let passed = !self.bucket_down && !self.read_only;
                self.engine.step(self.now, Event::BucketTested { term, passed });
            }
            Command::NoOp(no_op) => {
                self.no_op = Some(no_op);
                let op = LocalOp::Store { from: no_op.index, through: no_op.index };
                return Some(Command::Local { seq: no_op.seq, op });
            }
            command => return Some(command),
        }
        None
    }

    pub(crate) fn pump(&mut self) {
        while let Some(output) = self.engine.next_output() {
            let Some(command) = self.simplified(output) else { continue };
            self.seen.push(command.clone());
            match command {
                Command::Local { seq, .. } if self.hold_disk => self.held.push(seq),
                Command::Local { seq, .. } => self.engine.step(self.now, Event::LocalDone(seq)),
                Command::Bucket { call, what } => self.respond(call, what),
                Command::StartUploads { term, after, .. } => {
                    self.log_end = ChunkMeta { seq: after, term, ..self.log_end }
                }
                Command::Flush(to) if !self.hold_uploads && to > self.log_end.last_index => {
                    self.log_end.seq = self.log_end.seq.next();
                    self.log_end.last_index = to;
                    self.engine.step(
                        self.now,
                        Event::ChunkUploaded { term: self.log_end.term, seq: self.log_end.seq, last: to },
                    );
                }
                Command::Lead { term } if self.hold_disk => self.held_lead = Some(term),
                Command::Lead { term } => self.engine.step(self.now, Event::Leading(term)),
                _ => {}
            }
        }
    }

    pub(crate) fn respond(&mut self, call: CallId, what: BucketCall) {
        let result = match what {
            _ if self.bucket_down => BucketResult::Unknown,
            BucketCall::ReadManifest if self.hold_reads => return self.held_reads.push(call),
            BucketCall::ReadManifest => {
                let state =
                    ClusterState { manifest: self.manifest.clone(), elections: self.elections, moved_here: None };
                return self.engine.step(self.now, Event::ManifestRead(call, state));
            }
            BucketCall::SwapManifest { .. } | BucketCall::SwapLock { .. } | BucketCall::TestWrite if self.read_only => {
                BucketResult::Unknown
            }
            BucketCall::SwapManifest { expected, manifest, .. } => {
                self.swaps.push((*manifest).clone());
                match self.swap.clone() {
                    Some(result) => result,
                    None if expected == Some(self.manifest.nonce) => {
                        self.manifest = *manifest;
                        BucketResult::Done
                    }
                    None => BucketResult::Lost,
                }
            }
            BucketCall::ReadLock if self.hold_lock_reads => return self.held_lock_reads.push(call),
            BucketCall::ReadLock => BucketResult::Lock(Some(ElectorLock {
                node_id: node(u8::from(!self.elector)),
                session: process(u8::from(!self.elector)).session,
                address: String::new(),
                counter: self.now,
                nonce: Nonce(u128::from(self.now)),
            })),
            BucketCall::SwapLock { .. } if self.elector => BucketResult::Done,
            BucketCall::SwapLock { .. } => BucketResult::Lost,
            BucketCall::ListNodes => BucketResult::Nodes(self.stopped.iter().map(|n| registered(*n, true)).collect()),
            BucketCall::MarkStopped { .. } | BucketCall::TestWrite => BucketResult::Done,
            BucketCall::LoadLog => {
                for piece in std::mem::take(&mut self.pieces) {
                    self.engine.step(self.now, Event::LogPiece { call, piece });
                    self.pump();
                }
                BucketResult::Loaded(Some(self.log_end))
            }
            BucketCall::CreateSeal { .. } if !self.seal_results.is_empty() => self.seal_results.remove(0),
            BucketCall::CreateSeal { seq, term } => {
                self.seals.push(seq);
                BucketResult::Sealed(ChunkMeta { seq, term, last_index: self.log_end.last_index })
            }
            BucketCall::CheckSeal { .. } => {
                let more = if self.after_seal.is_empty() { false } else { self.after_seal.remove(0) };
                BucketResult::AnythingAfter(more)
            }
        };
        self.engine.step(self.now, Event::BucketDone { call, result });
    }

    pub(crate) fn leads(&self) -> bool {
        self.seen.iter().any(|c| matches!(c, Command::Lead { .. }))
    }

    pub(crate) fn has_stepped_down(&self) -> bool {
        self.seen.iter().any(|c| matches!(c, Command::StepDown { .. }))
    }

    /// Connects a replica, which acknowledges everything up to `held`.
    pub(crate) fn follow(&mut self, n: u8, stream: u64, log: &[(u64, u64)], held: u64) {
        self.hello(n, stream, log, false);
        self.receipt(n, stream, held);
    }

    /// Opens a replica's stream with its handshake.
    pub(crate) fn hello(&mut self, n: u8, stream: u64, log: &[(u64, u64)], may_load: bool) {
        let hello = Hello { may_load, ..self.hello_of(n, log) };
        self.handle(Event::StreamHello { stream: StreamId(stream), hello: Box::new(hello) });
    }

    pub(crate) fn hello_of(&self, n: u8, log: &[(u64, u64)]) -> Hello {
        let (term, session, runs) = (self.manifest.term, process(0).session, runs(log));
        Hello {
            process: process(n),
            term,
            session,
            promised: term,
            runs,
            stopping: false,
            may_load: false,
            building: false,
        }
    }

    pub(crate) fn receipt(&mut self, n: u8, stream: u64, held: u64) {
        let receipt = Receipt { term: self.manifest.term, incarnation: process(n).incarnation, held: LogIndex(held) };
        self.handle(Event::FromReplica { stream: StreamId(stream), frame: ToPrimary::Receipt(receipt) });
    }

    pub(crate) fn append(&mut self, last: u64) -> bool {
        let term = self.manifest.term;
        let Ok(seq) = self.engine.appended(self.now, term, LogIndex(last)) else { return false };
        if self.hold_disk {
            self.held.push(seq);
        } else {
            self.engine.step(self.now, Event::LocalDone(seq));
        }
        self.pump();
        true
    }

    pub(crate) fn sync(&mut self) {
        for seq in std::mem::take(&mut self.held) {
            self.engine.step(self.now, Event::LocalDone(seq));
        }
        if let Some(term) = self.held_lead.take() {
            self.engine.step(self.now, Event::Leading(term));
        }
        self.pump();
    }

    pub(crate) fn read(&mut self) -> ReadStart {
        let read = self.engine.read_begin(self.now);
        self.pump();
        read
    }

    /// The highest read that the engine has allowed to proceed.
    pub(crate) fn served(&self) -> u64 {
        self.seen
            .iter()
            .filter_map(|c| match c {
                Command::ReadsReady { through, .. } => Some(through.0),
                _ => None,
            })
            .max()
            .unwrap_or(0)
    }

    pub(crate) fn rounds(&self) -> Vec<u64> {
        self.seen
            .iter()
            .filter_map(|c| match c {
                Command::Send { message: PeerMessage::Core(Message::Confirm { round, .. }), .. } => Some(*round),
                _ => None,
            })
            .collect()
    }

    pub(crate) fn promised(&self) -> Option<(Run, Term)> {
        self.seen.iter().rev().find_map(|c| match c {
            Command::Send { message: PeerMessage::Core(Message::Promised { end, term, .. }), .. } => {
                Some((*end, *term))
            }
            _ => None,
        })
    }

    pub(crate) fn confirm(&mut self, from: u8, round: u64) {
        let (term, incarnation) = (self.manifest.term, process(from).incarnation);
        self.message(from, Message::Confirmed { term, round, incarnation });
    }

    pub(crate) fn applied(&self) -> u64 {
        self.seen
            .iter()
            .filter_map(|c| match c {
                Command::Show(index) => Some(index.0),
                _ => None,
            })
            .max()
            .unwrap_or(0)
    }
}

/// n0 is Primary of term 5 with voters n0, n1, n2, all caught up.
pub(crate) fn primary() -> Bench {
    let mut bench = Bench::new(manifest(5, 0, &[0, 1, 2], -1), &[(1, 10)], 10);
    assert!(bench.leads());
    bench.follow(1, 1, &[(1, 10)], 10);
    bench.follow(2, 2, &[(1, 10)], 10);
    bench
}

/// n0 follows n1, the Primary of term 5.
pub(crate) fn replica(log: &[(u64, u64)], visible: u64, common: u64, end: Run, commit: u64) -> (Bench, StreamId) {
    let mut bench = Bench::new(manifest(5, 1, &[0, 1, 2], -1), log, visible);
    let stream = bench.seen.iter().find_map(|c| match c {
        Command::Follow { stream, .. } => Some(*stream),
        _ => None,
    });
    let stream = stream.expect("it follows");
    bench.handle(welcome(stream, common, end, commit));
    (bench, stream)
}

pub(crate) fn welcome(stream: StreamId, common: u64, end: Run, commit: u64) -> Event {
    let welcome = Welcome {
        term: Term(5),
        session: process(1).session,
        common: LogIndex(common),
        end,
        commit: LogIndex(commit),
        recovered: None,
    };
    Event::FromPrimary { stream, frame: ToReplica::Welcome(welcome) }
}

/// Asserts that the rule holds in the real engine and fails with the mutant.
pub(crate) fn holds(mutant: Mutant, rule: impl Fn() -> bool) {
    assert!(rule(), "the rule does not hold");
    assert!(!with_mutant(Some(mutant), &rule), "{mutant:?} is not caught");
}

/// n0 is the Elector and loses n1, the Primary of term 5. The other nodes promise, with the given log ends.
pub(crate) fn election(quorum: i32, own: &[(u64, u64)], promises: &[(u8, Run)]) -> Bench {
    election_with(quorum, own, promises, |_| {})
}

pub(crate) fn election_with(
    quorum: i32,
    own: &[(u64, u64)],
    promises: &[(u8, Run)],
    adjust: impl FnOnce(&mut Manifest),
) -> Bench {
    let mut manifest = manifest(5, 1, &[0, 1, 2, 3], quorum);
    adjust(&mut manifest);
    let mut bench = Bench::with(manifest, own, 5, |bench| bench.elector = true);
    assert!(bench.engine.status(bench.now).is_elector);
    bench.handle(Event::PeerDown(node(1)));
    let sent = |bench: &Bench, want: fn(&Message) -> Option<u64>| {
        bench.seen.iter().rev().find_map(|c| match c {
            Command::Send { message: PeerMessage::Core(message), .. } => want(message),
            _ => None,
        })
    };
    let query = sent(&bench, |m| if let Message::HearsAsk { query, .. } = m { Some(*query) } else { None });
    for n in [2, 3] {
        let incarnation = process(n).incarnation;
        let query = query.expect("asked");
        bench.message(n, Message::Hears { query, incarnation, hears: false, primary_bucket_age: None });
    }
    let id = sent(&bench, |m| if let Message::PromiseAsk { election, .. } = m { Some(*election) } else { None });
    for (n, end) in promises {
        let (term, process) = (Term(6), process(*n));
        let election = id.expect("an election began");
        let (end, stopping, bucket_age, building) = (*end, false, Some(1), false);
        bench.message(*n, Message::Promised { election, term, process, end, stopping, bucket_age, building });
    }
    bench.advance(100);
    bench
}
