//! The engine's output: commands for the driver, in order, and the object storage calls that await a response.

use crate::command::{Command, LocalOp, Report, StoreCall};
use crate::config::Millis;
use crate::delegation::DelegationMessage;
use crate::event::{CallId, LocalSeq, StreamId};
use crate::manifest::{ElectorLock, Manifest};
use crate::message::Message;
use crate::read::ReadId;
use crate::witness::WitnessMessage;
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
}

pub(crate) struct Outbox {
    me: NodeId,
    commands: VecDeque<Command>,
    /// Messages to this node itself. The engine handles them before it returns to the driver.
    loopback: VecDeque<Message>,
    witness_messages: VecDeque<(NodeId, WitnessMessage)>,
    delegation_messages: VecDeque<(NodeId, DelegationMessage)>,
    calls: BTreeMap<CallId, Purpose>,
    last_call: CallId,
    last_stream: StreamId,
}

impl Outbox {
    pub(crate) fn new(me: NodeId) -> Self {
        Self {
            me,
            commands: VecDeque::new(),
            loopback: VecDeque::new(),
            witness_messages: VecDeque::new(),
            delegation_messages: VecDeque::new(),
            calls: BTreeMap::new(),
            last_call: CallId(0),
            last_stream: StreamId(0),
        }
    }

    pub(crate) fn push(&mut self, command: Command) {
        self.commands.push_back(command);
    }

    pub(crate) fn next_command(&mut self) -> Option<Command> {
        self.commands.pop_front()
    }

    pub(crate) fn send(&mut self, to: &NodeId, message: Message) {
        if *to == self.me {
            self.loopback.push_back(message);
        } else {
            self.push(Command::Send { to: to.clone(), message });
        }
    }

    pub(crate) fn next_loopback(&mut self) -> Option<Message> {
        self.loopback.pop_front()
    }

    pub(crate) fn send_witness(&mut self, to: &NodeId, message: WitnessMessage) {
        self.witness_messages.push_back((to.clone(), message));
    }

    pub(crate) fn next_witness_loopback(&mut self) -> Option<WitnessMessage> {
        let own = self.witness_messages.iter().position(|(to, _)| *to == self.me)?;
        self.witness_messages.remove(own).map(|(_, message)| message)
    }

    pub(crate) fn next_witness_message(&mut self) -> Option<(NodeId, WitnessMessage)> {
        self.witness_messages.pop_front()
    }

    pub(crate) fn send_delegation(&mut self, to: &NodeId, message: DelegationMessage) {
        self.delegation_messages.push_back((to.clone(), message));
    }

    pub(crate) fn next_delegation_loopback(&mut self) -> Option<DelegationMessage> {
        let own = self.delegation_messages.iter().position(|(to, _)| *to == self.me)?;
        self.delegation_messages.remove(own).map(|(_, message)| message)
    }

    pub(crate) fn next_delegation_message(&mut self) -> Option<(NodeId, DelegationMessage)> {
        self.delegation_messages.pop_front()
    }

    pub(crate) fn report(&mut self, report: Report) {
        self.push(Command::Report(report));
    }

    pub(crate) fn local(&mut self, (seq, op): (LocalSeq, LocalOp)) {
        self.push(Command::Local { seq, op });
    }

    /// Starts an object storage call. It is in flight until it is completed or abandoned.
    pub(crate) fn store(&mut self, purpose: Purpose, what: StoreCall) -> CallId {
        self.last_call = CallId(self.last_call.0 + 1);
        let call = self.last_call;
        self.calls.insert(call, purpose);
        self.push(Command::Store { call, what });
        call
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
        calls.into_iter().for_each(|call| self.abandon(call));
    }

    pub(crate) fn next_stream(&mut self) -> StreamId {
        self.last_stream = StreamId(self.last_stream.0 + 1);
        self.last_stream
    }
}
