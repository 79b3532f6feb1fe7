//! The engine's outputs for the driver, in order, and the object storage calls that await a response.

use crate::bucket_health::Access;
use crate::command::{BucketCall, Command, LocalOp, Note, Report};
use crate::config::Millis;
use crate::delegation::{Elections, NoOp};
use crate::event::{CallId, LocalSeq, StreamId};
use crate::manifest::{ElectorLock, Manifest};
use crate::message::PeerMessage;
use crate::read::ReadId;
use crate::replication::local_log::LocalLog;
use netsy_api::ids::{ChunkSeq, NodeId, Nonce, Term};
use std::collections::{BTreeMap, VecDeque};

/// Why an object storage call was made. It selects the handler of the response.
#[derive(Clone, Debug)]
pub(crate) enum Purpose {
    RefreshManifest,
    ReadConfirmation {
        term: Term,
        covers: ReadId,
        sent: Millis,
    },
    ChangeSwap(Nonce),
    ChangeRead(Nonce),
    FirstManifest(Box<Manifest>),
    Announce(Box<Manifest>),
    ElectionSwap(u64),
    ElectionRead(u64),
    LockRead,
    LockSwap(Box<ElectorLock>),
    Nodes,
    /// For the takeover of a term, or (`None`) for a replica that is catching up.
    Load(Option<Term>),
    Seal(Term),
    CheckSeal(Term, ChunkSeq),
    MarkSelf,
    MarkOther,
    TestWrite,
}

impl Purpose {
    pub(crate) fn access(&self) -> Access {
        match self {
            Self::RefreshManifest
            | Self::ReadConfirmation { .. }
            | Self::ChangeRead(_)
            | Self::ElectionRead(_)
            | Self::LockRead
            | Self::Nodes
            | Self::Load(_)
            | Self::CheckSeal(..) => Access::Read,
            Self::ChangeSwap(_)
            | Self::FirstManifest(_)
            | Self::Announce(_)
            | Self::ElectionSwap(_)
            | Self::LockSwap(_)
            | Self::Seal(_)
            | Self::MarkSelf
            | Self::MarkOther => Access::Write,
            Self::TestWrite => Access::TestWrite,
        }
    }
}

pub(crate) struct Outbox {
    me: NodeId,
    outputs: VecDeque<Command>,
    /// Messages to this node itself. The engine handles them before it returns to the driver.
    loopback: VecDeque<PeerMessage>,
    calls: BTreeMap<CallId, Purpose>,
    last_call: CallId,
    last_stream: StreamId,
}

impl Outbox {
    pub(crate) fn new(me: NodeId) -> Self {
        Self {
            me,
            outputs: VecDeque::new(),
            loopback: VecDeque::new(),
            calls: BTreeMap::new(),
            last_call: CallId(0),
            last_stream: StreamId(0),
        }
    }

    pub(crate) fn push(&mut self, command: Command) {
        self.outputs.push_back(command);
    }

    pub(crate) fn next_output(&mut self) -> Option<Command> {
        self.outputs.pop_front()
    }

    pub(crate) fn send(&mut self, to: &NodeId, message: impl Into<PeerMessage>) {
        if *to == self.me {
            self.loopback.push_back(message.into());
        } else {
            self.outputs.push_back(Command::Send { to: to.clone(), message: message.into() });
        }
    }

    pub(crate) fn next_loopback(&mut self) -> Option<PeerMessage> {
        self.loopback.pop_front()
    }

    pub(crate) fn report(&mut self, report: Report) {
        self.push(Command::Report(report));
    }

    pub(crate) fn local(&mut self, (seq, op): (LocalSeq, LocalOp)) {
        self.push(Command::Local { seq, op });
    }

    /// Stores `note`, and returns the local operation that does.
    pub(crate) fn note(&mut self, log: &mut LocalLog, note: Note) -> LocalSeq {
        let promised = log.promised();
        let (seq, _) = log.promise(promised);
        self.outputs.push_back(Command::Note { seq, promised, note });
        seq
    }

    pub(crate) fn no_op(&mut self, no_op: NoOp) {
        self.outputs.push_back(Command::NoOp(no_op));
    }

    pub(crate) fn test_bucket(&mut self, term: Term) {
        self.outputs.push_back(Command::TestBucket(term));
    }

    /// Starts an object storage call. It is in flight until it is completed or abandoned.
    pub(crate) fn call_bucket(&mut self, purpose: Purpose, what: BucketCall) -> CallId {
        self.last_call = CallId(self.last_call.0 + 1);
        let call = self.last_call;
        self.calls.insert(call, purpose);
        self.push(Command::Bucket { call, what });
        call
    }

    /// Starts a [`BucketCall::SwapManifest`].
    pub(crate) fn swap_manifest(
        &mut self,
        purpose: Purpose,
        expected: Option<Nonce>,
        manifest: Manifest,
        elections: Option<Elections>,
    ) {
        self.call_bucket(purpose, BucketCall::SwapManifest { expected, manifest: Box::new(manifest), elections });
    }

    pub(crate) fn in_flight(&self, which: impl Fn(&Purpose) -> bool) -> bool {
        self.calls.values().any(which)
    }

    pub(crate) fn purpose(&self, call: CallId) -> Option<&Purpose> {
        self.calls.get(&call)
    }

    /// Returns `None` for an abandoned call, whose response must be ignored.
    pub(crate) fn complete(&mut self, call: CallId) -> Option<Purpose> {
        self.calls.remove(&call)
    }

    pub(crate) fn abandon(&mut self, call: CallId) {
        if self.calls.remove(&call).is_some() {
            self.push(Command::Abandon(call));
        }
    }

    /// Cancels the takeover's load or seal, so that it cannot interfere with this node's loading as a replica.
    pub(crate) fn abandon_take_over(&mut self) {
        let which = |purpose: &Purpose| matches!(purpose, Purpose::Load(Some(_)) | Purpose::Seal(_));
        let calls: Vec<CallId> = self.calls.iter().filter(|(_, p)| which(p)).map(|(call, _)| *call).collect();
        for call in calls {
            self.abandon(call);
        }
    }

    pub(crate) fn next_stream(&mut self) -> StreamId {
        self.last_stream = StreamId(self.last_stream.0 + 1);
        self.last_stream
    }
}
