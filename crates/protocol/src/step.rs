//! The engine's start, its input and its output. See `docs/decisions/0006-protocol-engine.md`.

use crate::command::Command;
use crate::config::{Millis, STEADY_AFTER, Start};
use crate::delegation::{Delegation, DelegationMessage, DelegationRecord, Elections, NoOp};
use crate::event::{CallId, Event, LocalSeq, StreamId};
use crate::manifest::Manifest;
use crate::message::Message;
use crate::witness::{Stamp, WitnessMessage};
use netsy_api::destination::Destination;
use netsy_api::ids::{ChunkSeq, LogIndex, NodeId, Nonce, Session, Term};

/// Everything that an engine starts from.
#[derive(Clone, Debug)]
pub struct Boot {
    /// This process, its settings and its log.
    pub start: Start,
    /// The last [`Note::Stamps`] of the local database.
    pub stamps: Vec<Stamp>,
    /// The last [`Note::Delegation`] of the local database.
    pub delegation: DelegationRecord,
    /// The setting for the first manifest, in case this node creates the cluster.
    pub initial_elections: Elections,
    /// A graceful stop keeps this node's vote while elections are delegated, even if the bucket is reachable.
    pub keeps_vote: bool,
    /// A graceful stop keeps this node's vote if the other voters form a quorum.
    pub may_rest: bool,
    /// An entry that the object log held when this process started. The voters' disks cannot lead without it (R25).
    pub log_end: LogIndex,
    /// The boot counter of a process that has not registered (R11). Every store call must then fail until
    /// [`Input::Registered`].
    pub unregistered: Option<u64>,
    /// How long all must be well before this node makes fewer requests to object storage.
    pub steady_after: Millis,
    /// The rule that this engine breaks.
    pub mutant: Option<crate::mutant::Mutant>,
}

impl From<Start> for Boot {
    fn from(start: Start) -> Self {
        Self {
            start,
            stamps: vec![],
            delegation: DelegationRecord::default(),
            initial_elections: Elections::Bucket,
            keeps_vote: false,
            may_rest: false,
            log_end: LogIndex(0),
            unregistered: None,
            steady_after: STEADY_AFTER,
            mutant: None,
        }
    }
}

/// A message outside the replication streams. It may be lost, delayed, duplicated or reordered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerMessage {
    /// Elections by the Elector, reads and membership.
    Core(Message),
    /// R11.
    Witness(WitnessMessage),
    /// R15 to R18.
    Delegation(DelegationMessage),
    /// A [`Message::ReadIndexAsk`] whose sender confirms `term` for the reads that it serves (R9).
    ConfirmingRead { id: u64, session: Session, term: Term },
}

impl From<Message> for PeerMessage {
    fn from(message: Message) -> Self {
        Self::Core(message)
    }
}

impl From<WitnessMessage> for PeerMessage {
    fn from(message: WitnessMessage) -> Self {
        Self::Witness(message)
    }
}

impl From<DelegationMessage> for PeerMessage {
    fn from(message: DelegationMessage) -> Self {
        Self::Delegation(message)
    }
}

/// What the engine uses of `cluster.json`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterState {
    /// The term, the Primary and the voters.
    pub manifest: Manifest,
    /// Who elects the Primary.
    pub elections: Elections,
    /// The move that brought the cluster to this bucket (R31).
    pub moved_here: Option<Destination>,
}

/// An input to [`Engine::step`](crate::engine::Engine::step).
#[derive(Clone, Debug, PartialEq)]
pub enum Input {
    /// Any input that has no variant below.
    Event(Event),
    /// A message from this peer.
    Message(NodeId, PeerMessage),
    /// A `ReadManifest` found the manifest.
    ManifestRead(CallId, ClusterState),
    /// The Primary of this stream is alive: part of a frame arrived, or a frame is waiting to be handled.
    PrimaryHeard(StreamId),
    /// Chunk `seq` of `term`, which ends at index `last`, was uploaded.
    ChunkUploaded { term: Term, seq: ChunkSeq, last: LogIndex },
    /// Another chunk took the next sequence number, which ends `term` (R3). `by` is that chunk's term, or `None` if it
    /// has been garbage-collected.
    ChunkTaken { term: Term, by: Option<Term> },
    /// An upload of this term failed and will be retried.
    ChunkFailed(Term),
    /// The first index that can still be streamed to replicas.
    EntriesFrom(LogIndex),
    /// The average entry size in bytes, from which a Primary estimates how far behind a replica is.
    EntryBytes(u64),
    /// A process that started without the bucket has now registered (R11).
    Registered,
    /// Requests `Command::Nodes`, which is otherwise issued when the known nodes change.
    PublishNodes,
    /// The driver could not read the registrations, so the engine does, with retries.
    ListNodes,
    /// Whether `node` stays a learner after catching up. This only delays a promotion: a voter keeps its vote.
    HoldLearner { node: NodeId, held: bool },
    /// Whether a Primary takes the vote of `node` even while it runs, and gives it none. The driver withholds the vote
    /// of a member that is being removed, or has been (R26).
    WithholdVote { node: NodeId, withheld: bool },
    /// An operator changes who elects the Primary (R10).
    SetElections(Elections),
    /// A Primary is to write the manifest again under R10, so that the driver can update fields that the engine does not
    /// know. Best effort: the driver repeats it until the write is visible.
    RewriteManifest,
    /// Like `Event::Stop`, but the last Primary keeps its vote until `BucketChecked`.
    StopWithBucketCheck,
    /// The check requested in this term found that the bucket can be restored from.
    BucketChecked(Term),
    /// A stop is to leave the voters even if the others form a quorum, because this database will not be used again.
    GiveUpVote,
    /// The result of [`Output::TestBucket`].
    BucketTested { term: Term, passed: bool },
    /// The bucket has entries or a term that the Primary of this term lacks (R28).
    BucketAhead(Term),
    /// The local entries of `term`, which begin at `first`, are from another election than those of `source` (R22).
    TermReused { source: LogSource, term: Term, first: LogIndex },
    /// The last Primary of a stopped cluster is to lead these voters, in a term after `promised` (R21).
    Resume { delegation: Delegation, promised: Term },
    /// An operator moves the cluster to the bucket that holds `claim` (R31).
    MoveBucket { claim: Nonce, url: String },
    /// The claim that this process has last found in its bucket, or that the bucket was filled under.
    FoundClaim(Option<Nonce>),
}

/// Where a node reads the cluster's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogSource {
    /// The Primary of this stream.
    Primary(StreamId),
    /// The object log, in this call.
    Bucket(CallId),
}

impl From<Event> for Input {
    fn from(event: Event) -> Self {
        Self::Event(event)
    }
}

/// State that the local database keeps beside the promise. Each replaces the previous one of its kind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Note {
    /// The newest stamp of each node (R11).
    Stamps(Vec<Stamp>),
    /// The newest delegation or revocation (R15, R16).
    Delegation(DelegationRecord),
}

/// An action for the driver. Outputs start in order.
#[derive(Clone, Debug, PartialEq)]
pub enum Output {
    /// Any action that has no variant below.
    Command(Command),
    /// Sends a message to this peer.
    Send(NodeId, PeerMessage),
    /// A local operation that stores `note`. `promised` is the current promise.
    Note { seq: LocalSeq, promised: Term, note: Note },
    /// A local operation that stores the first entry of a term. From here on, this node acts as the Primary of that
    /// term, and streams to replicas.
    NoOp(NoOp),
    /// Tests whether the bucket takes writes and has the end of the log, for the Primary of this term. Ends with
    /// [`Input::BucketTested`].
    TestBucket(Term),
    /// Compare-and-swaps `cluster.json`, and ends with `Event::BucketDone`.
    SwapManifest {
        call: CallId,
        /// The nonce of the expected manifest, or `None` if there must be none.
        expected: Option<Nonce>,
        manifest: Box<Manifest>,
        /// `None` keeps the setting of the manifest that is replaced.
        elections: Option<Elections>,
    },
}
