//! Released items that others have superseded.
//!
//! They include the ways to drive an [`Engine`], as wrappers of its one input and one output.

use crate::command::{Command, LocalOp, StoreCall};
use crate::commit::{CommitTracker, VoterConfig};
use crate::config::{Millis, Settings, Start};
use crate::engine::Engine;
use crate::event::{Event, LocalSeq, StreamId};
use crate::manifest::Manifest;
use crate::message::{Receipt, ToPrimary};
use crate::quorum::Voter;
use crate::read::ReadLease;
use crate::step::{Input, Note, Output, PeerMessage};
use crate::witness::{Stamp, WitnessMessage};
use netsy_api::ids::{ChunkSeq, LogIndex, NodeId, Term};
use std::collections::VecDeque;

/// The outputs, sorted by the released method that returns them.
#[derive(Default)]
pub(crate) struct ReleasedOutputs {
    commands: VecDeque<Command>,
    witness_messages: VecDeque<(NodeId, WitnessMessage)>,
    unsaved_stamps: Option<Vec<Stamp>>,
}

impl ReleasedOutputs {
    fn push(&mut self, output: Output) {
        self.commands.push_back(match output {
            Output::Command(command) => command,
            Output::Send(to, PeerMessage::Core(message)) => Command::Send { to, message },
            Output::Send(to, PeerMessage::Witness(message)) => return self.witness_messages.push_back((to, message)),
            Output::Send(to, PeerMessage::ConfirmingRead { id, session, .. }) => {
                Command::Send { to, message: crate::message::Message::ReadIndexAsk { id, session } }
            }
            Output::Note { seq, promised, note } => {
                if let Note::Stamps(stamps) = note {
                    self.unsaved_stamps = Some(stamps);
                }
                Command::Local { seq, op: LocalOp::Promise(promised) }
            }
            Output::SwapManifest { call, expected, manifest, .. } => {
                Command::Store { call, what: StoreCall::SwapManifest { expected, manifest } }
            }
            // The released inputs cannot start elections by the voters.
            Output::Send(_, PeerMessage::Delegation(_)) | Output::NoOp(_) | Output::TestBucket(_) => return,
        });
    }
}

impl Engine {
    fn released_outputs(&mut self) -> &mut ReleasedOutputs {
        while let Some(output) = self.next_output() {
            self.released.push(output);
        }
        &mut self.released
    }

    /// Creates an engine from the stored state. The first commands are available immediately.
    pub fn new(now: Millis, start: Start) -> Self {
        Self::boot(now, start.into())
    }

    /// Like [`new`](Self::new), but with one rule deliberately broken.
    #[cfg(feature = "mutants")]
    pub fn broken(now: Millis, start: Start, mutant: Option<crate::mutant::Mutant>) -> Self {
        Self::boot(now, crate::step::Boot { mutant, ..start.into() })
    }

    /// Restores the stamps of the local database. Call it before any event.
    pub fn restore_stamps(&mut self, stamps: Vec<Stamp>) {
        self.witness.stamps.extend(stamps);
    }

    /// Declares that this process, with the boot counter `boot`, has not registered. Call it before any event. Every
    /// store call must fail until [`registered`](Self::registered).
    pub fn start_unregistered(&mut self, boot: u64) {
        self.witness.start_unregistered(boot, self.config.mutant);
    }

    /// Takes the next command for the driver.
    pub fn next_command(&mut self) -> Option<Command> {
        self.released_outputs().commands.pop_front()
    }

    /// The next witness message to send, with its recipient.
    pub fn next_witness_message(&mut self) -> Option<(NodeId, WitnessMessage)> {
        self.released_outputs().witness_messages.pop_front()
    }

    /// All stamps, if they have changed since the last call. They must become durable with the next
    /// [`LocalOp::Promise`].
    pub fn take_unsaved_stamps(&mut self) -> Option<Vec<Stamp>> {
        self.released_outputs().unsaved_stamps.take()
    }

    /// Handles one event.
    pub fn handle(&mut self, now: Millis, event: Event) {
        self.step(now, event.into());
    }

    /// Handles a peer's witness message.
    pub fn witness_message(&mut self, now: Millis, from: NodeId, message: WitnessMessage) {
        self.step(now, Input::Message(from, message.into()));
    }

    /// This process has now registered (R11).
    pub fn registered(&mut self) {
        self.step(self.now, Input::Registered);
    }

    /// Reports all local operations through `seq` as durable. Equivalent to `Event::LocalDone`.
    pub fn local_done(&mut self, now: Millis, seq: LocalSeq) {
        self.handle(now, Event::LocalDone(seq));
    }

    /// Handles a replica's receipt. Equivalent to `Event::FromReplica` with a receipt.
    pub fn receipt(&mut self, now: Millis, stream: StreamId, receipt: Receipt) {
        self.handle(now, Event::FromReplica { stream, frame: ToPrimary::Receipt(receipt) });
    }

    /// Records that the Primary of `stream` is alive: part of a frame arrived, or a frame is waiting to be handled.
    pub fn primary_heard(&mut self, now: Millis, stream: StreamId) {
        self.step(now, Input::PrimaryHeard(stream));
    }

    /// Reports that chunk `seq` of `term`, which ends at index `last`, was uploaded.
    pub fn chunk_uploaded(&mut self, now: Millis, term: Term, seq: ChunkSeq, last: LogIndex) {
        self.step(now, Input::ChunkUploaded { term, seq, last });
    }

    /// Reports that another chunk took the next sequence number, which ends `term` (R3). `by` is that chunk's term, or
    /// `None` if it has been garbage-collected.
    pub fn chunk_taken(&mut self, now: Millis, term: Term, by: Option<Term>) {
        self.step(now, Input::ChunkTaken { term, by });
    }

    /// Reports that an upload of `term` failed and will be retried.
    pub fn chunk_failed(&mut self, now: Millis, term: Term) {
        self.step(now, Input::ChunkFailed(term));
    }

    /// Sets the first index that can still be streamed to replicas.
    pub fn set_entries_from(&mut self, first: LogIndex) {
        self.step(self.now, Input::EntriesFrom(first));
    }

    /// Sets the average entry size in bytes, from which a Primary estimates how far behind a replica is.
    pub fn set_entry_bytes(&mut self, bytes: u64) {
        self.step(self.now, Input::EntryBytes(bytes));
    }

    /// Issues [`Command::Nodes`] now. Otherwise it is issued when the known nodes change.
    pub fn publish_nodes(&mut self) {
        self.step(self.now, Input::PublishNodes);
    }

    /// The driver could not read the registrations, so the engine does, with retries.
    pub fn list_nodes_soon(&mut self, now: Millis) {
        self.step(now, Input::ListNodes);
    }

    /// Sets whether `node` stays a learner after catching up. This only delays a promotion: a voter keeps its vote.
    pub fn hold_learner(&mut self, node: &NodeId, held: bool) {
        self.step(self.now, Input::HoldLearner { node: node.clone(), held });
    }

    /// Enables the behaviour that needs feature level 2 on every node: leadership transfers without the Elector, and fewer
    /// requests to object storage once all has been well for `steady_after`.
    pub fn enable_level_2(&mut self, steady_after: Millis) {
        self.step(self.now, Input::Level2 { steady_after });
    }

    /// Makes a Primary write the manifest again under R10, with the same voters and quorum, so that the driver can
    /// update fields that the engine does not know. Best effort: the caller repeats it until the write is visible.
    pub fn request_manifest_rewrite(&mut self) {
        self.step(self.now, Input::RewriteManifest);
    }

    /// Like [`Event::Stop`], but the last Primary keeps its vote until [`bucket_checked`](Self::bucket_checked).
    pub fn stop_with_bucket_check(&mut self, now: Millis) {
        self.step(now, Input::StopWithBucketCheck);
    }

    /// The check requested in `term` found that the bucket can be restored from.
    pub fn bucket_checked(&mut self, now: Millis, term: Term) {
        self.step(now, Input::BucketChecked(term));
    }

    /// The former name of [`publish_nodes`](Self::publish_nodes).
    #[deprecated(note = "renamed to `publish_nodes`")]
    pub fn tell_nodes(&mut self) {
        self.publish_nodes();
    }

    /// The former name of [`primary_heard`](Self::primary_heard).
    #[deprecated(note = "renamed to `primary_heard`")]
    pub fn heard(&mut self, now: Millis, stream: StreamId) {
        self.primary_heard(now, stream);
    }

    /// The former name of [`chunk_uploaded`](Self::chunk_uploaded).
    #[deprecated(note = "renamed to `chunk_uploaded`")]
    pub fn chunk_landed(&mut self, now: Millis, term: Term, seq: ChunkSeq, last: LogIndex) {
        self.chunk_uploaded(now, term, seq, last);
    }

    /// The former name of [`durable_index_of`](Self::durable_index_of).
    #[deprecated(note = "renamed to `durable_index_of`")]
    pub fn held_by_replica(&self, node: &NodeId) -> Option<LogIndex> {
        self.durable_index_of(node)
    }

    /// The former name of [`writes_snapshots`](Self::writes_snapshots).
    #[deprecated(note = "renamed to `writes_snapshots`")]
    pub fn makes_snapshots(&self) -> bool {
        self.writes_snapshots()
    }
}

impl Settings {
    /// The former name of [`heartbeat_timeout`](Self::heartbeat_timeout).
    #[deprecated(note = "renamed to `heartbeat_timeout`")]
    pub fn silence(&self) -> Millis {
        self.heartbeat_timeout()
    }
}

impl Manifest {
    /// The former name of [`election_participants`](Self::election_participants).
    #[deprecated(note = "renamed to `election_participants`")]
    pub fn waited_for(&self) -> impl Iterator<Item = &Voter> {
        self.election_participants()
    }

    /// The former name of [`is_voter`](Self::is_voter).
    #[deprecated(note = "renamed to `is_voter`")]
    pub fn names(&self, voter: &Voter) -> bool {
        self.is_voter(voter)
    }
}

impl ReadLease {
    /// The former name of [`invalidate`](Self::invalidate).
    #[deprecated(note = "renamed to `invalidate`")]
    pub fn ended(&mut self) {
        self.invalidate();
    }

    /// The former name of [`is_valid`](Self::is_valid).
    #[deprecated(note = "renamed to `is_valid`")]
    pub fn holds(&self, now_ms: u64) -> bool {
        self.is_valid(now_ms)
    }
}

impl CommitTracker {
    /// The former name of [`record_durable`](Self::record_durable).
    #[deprecated(note = "renamed to `record_durable`")]
    #[must_use]
    pub fn held(&mut self, voter: &Voter, through: LogIndex) -> Option<LogIndex> {
        self.record_durable(voter, through)
    }

    /// The former name of [`record_uploaded`](Self::record_uploaded).
    #[deprecated(note = "renamed to `record_uploaded`")]
    #[must_use]
    pub fn landed(&mut self, last_index: LogIndex) -> Option<LogIndex> {
        self.record_uploaded(last_index)
    }

    /// The former name of [`end_joint`](Self::end_joint).
    #[deprecated(note = "renamed to `end_joint`")]
    #[must_use]
    pub fn settle(&mut self, new: VoterConfig) -> Option<LogIndex> {
        self.end_joint(new)
    }

    /// The former name of [`durable_index_of`](Self::durable_index_of).
    #[deprecated(note = "renamed to `durable_index_of`")]
    pub fn held_by(&self, voter: &Voter) -> Option<LogIndex> {
        self.durable_index_of(voter)
    }

    /// The former name of [`quorum_index_of`](Self::quorum_index_of).
    #[deprecated(note = "renamed to `quorum_index_of`")]
    pub fn counted_by(&self, voter_config: &VoterConfig) -> Option<LogIndex> {
        self.quorum_index_of(voter_config)
    }

    /// The former name of [`quorum_index`](Self::quorum_index).
    #[deprecated(note = "renamed to `quorum_index`")]
    pub fn counted(&self) -> Option<LogIndex> {
        self.quorum_index()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{process, start};

    #[test]
    fn a_released_driver_stores_a_stamp_with_a_promise_and_then_sends_the_response() {
        let mut engine = Engine::new(1_000, start("a"));
        while engine.next_command().is_some() {}
        let primary = process("b").node_id;
        let stamped = process("c");
        let stamp = Stamp { voter: stamped.voter(), term: Term(1), number: 1 };
        let store = WitnessMessage::Store { stamp: stamp.clone(), session: stamped.session, known: vec![] };
        engine.witness_message(1_000, primary.clone(), store);

        assert_eq!(engine.next_witness_message(), None);
        let Some(Command::Local { seq, op: LocalOp::Promise(_) }) = engine.next_command() else { panic!("no promise") };
        assert_eq!(engine.take_unsaved_stamps(), Some(vec![stamp.clone()]));
        assert_eq!(engine.take_unsaved_stamps(), None);

        engine.local_done(1_000, seq);
        assert_eq!(engine.next_command(), None);
        let stored = WitnessMessage::Stored { stamp, witness: process("a"), registered: true };
        assert_eq!(engine.next_witness_message(), Some((primary, stored)));
    }

    #[test]
    fn a_released_driver_gets_messages_as_commands() {
        let mut engine = Engine::new(1_000, start("a"));
        let peer = process("b");
        while engine.next_command().is_some() {}
        let message = crate::message::Message::ReadIndexAsk { id: 7, session: peer.session };
        engine.handle(1_000, Event::Message { from: peer.node_id.clone(), message });
        let message = crate::message::Message::ReadIndexRefused { id: 7 };
        assert_eq!(engine.next_command(), Some(Command::Send { to: peer.node_id, message }));
    }
}
