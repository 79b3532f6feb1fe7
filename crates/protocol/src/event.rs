//! The events that a driver reports to the engine.

use crate::config::RegisteredNode;
use crate::delegation::{Delegation, Elections};
use crate::manifest::{ElectorLock, Manifest};
use crate::message::{Hello, PeerMessage, ToPrimary, ToReplica};
use crate::reconcile::{Run, Runs};
use netsy_api::destination::Destination;
use netsy_api::ids::{ChunkSeq, LogIndex, NodeId, Nonce, Revision, Term};

/// The sequence number of a local operation. Operations execute and become durable in this order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LocalSeq(pub u64);

/// The ID of an object storage request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct CallId(pub u64);

/// The local ID of a replication stream. The replica and the Primary each have their own ID for it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct StreamId(pub u64);

/// The metadata of a chunk that the protocol uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChunkMeta {
    /// The chunk's sequence number.
    pub seq: ChunkSeq,
    /// The term that wrote it.
    pub term: Term,
    /// The object log's last index as of this chunk. A seal repeats that of the previous chunk.
    pub last_index: LogIndex,
}

/// A part of the object log that was read. Parts are reported in log order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogPiece {
    /// Consecutive chunks, read individually or from a segment.
    Chunks {
        /// In ascending order, without gaps.
        chunks: Vec<ChunkMeta>,
        /// The entry before the first of `runs`.
        prev: Run,
        /// The term runs of their entries, continuing from `prev`. Empty if all chunks are seals.
        runs: Vec<Run>,
    },
    /// A snapshot's manifest, before its parts are read.
    Snapshot {
        /// The last chunk it covers.
        covers: ChunkMeta,
        /// The term runs of all entries through the snapshot's index.
        runs: Runs,
    },
}

/// The result of an object storage request.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(clippy::large_enum_variant)] // Few exist at a time.
pub enum BucketResult {
    /// The result of `ReadManifest`, or `None` if there is no manifest.
    Manifest(Option<Manifest>),
    /// The result of `ReadLock`, or `None` if there is no lock.
    Lock(Option<ElectorLock>),
    /// A swap, `MarkStopped` or `TestWrite` succeeded.
    Done,
    /// A swap failed because the object is not the expected version.
    Lost,
    /// The result of `ListNodes`.
    Nodes(Vec<RegisteredNode>),
    /// `LoadLog` has offered every [`LogPiece`] through this chunk, the last in a LIST that started after the command.
    /// `None` if there are no chunks.
    Loaded(Option<ChunkMeta>),
    /// `CreateSeal` created the seal.
    Sealed(ChunkMeta),
    /// `CreateSeal` found another chunk at that sequence number, and offered it as a [`LogPiece`].
    SealTaken(ChunkMeta),
    /// `CreateSeal` conflicted with a chunk that has since been garbage-collected (R3).
    SealCleanedUp,
    /// The result of `CheckSeal`: whether any key exists above the seal.
    AnythingAfter(bool),
    /// There was no response, or an ambiguous one. A write may still take effect.
    Unknown,
    /// The store rejected the request, or the object is unusable, with the reason. The error is not transient.
    Refused(String),
}

/// An input to the engine.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// Time has passed. Send it at least twice per heartbeat interval and 20 times per heartbeat timeout, and by each `Wake`
    /// deadline.
    Tick,
    /// A peer's message arrived.
    Message {
        /// The sender.
        from: NodeId,
        /// The message.
        message: PeerMessage,
    },
    /// A connection to this peer was established.
    PeerUp(NodeId),
    /// The connection to this peer broke or was refused, so its process appears to be gone. Do not report mere packet
    /// loss.
    PeerDown(NodeId),
    /// All local operations up to this one are durable.
    LocalDone(LocalSeq),
    /// `LoadLog` read a part of the object log, or `CreateSeal` found a conflicting chunk.
    LogPiece {
        /// The request that read it.
        call: CallId,
        /// The part that was read.
        piece: LogPiece,
    },
    /// An object storage request ended.
    BucketDone {
        /// The request.
        call: CallId,
        /// Its result.
        result: BucketResult,
    },
    /// Primary: a replica opened a stream.
    StreamHello {
        /// This node's ID for the stream. It must be new.
        stream: StreamId,
        /// The replica's handshake.
        hello: Box<Hello>,
    },
    /// Primary: a frame arrived from a replica.
    FromReplica {
        /// The stream.
        stream: StreamId,
        /// The frame.
        frame: ToPrimary,
    },
    /// Replica: a frame arrived from the Primary.
    FromPrimary {
        /// The stream.
        stream: StreamId,
        /// The frame.
        frame: ToReplica,
    },
    /// A stream broke, or could not be opened.
    StreamClosed(StreamId),
    /// The response to `Lead`: the whole log is applied, and the node accepts requests in this term.
    Leading(Term),
    /// Starts a graceful shutdown, as on SIGTERM.
    Stop,
    /// The response to `Left`: all requests in flight have finished.
    Finish,
    /// An operator requests a leadership transfer to this node or, with `None`, to the best candidate.
    MovePrimary(Option<NodeId>),
    /// An operator changes the quorum settings (R10). `None` keeps the current value.
    SetCluster {
        /// -1 for a majority, 0 for object storage, or N for receipts from N replicas.
        quorum: Option<i32>,
        /// The least number of disk copies that commit a write. At least 1.
        copies_min: Option<usize>,
    },
    /// An operator declares the voting databases of these nodes permanently lost (R12). The nodes may be running again
    /// with new databases.
    Recover {
        /// The lost voters.
        lost: Vec<NodeId>,
    },
    /// An operator removes a node that is not running from the cluster.
    RemoveNode(NodeId),
    /// The local disk is full (true), or is writable again (false).
    DiskFull(bool),
    /// The log thread's current task other than the engine's operations, such as deleting rows. Each task has its own
    /// number, and `None` means no task. Send it before each tick.
    DiskTask(Option<u64>),
    /// The in-memory state is still to be built from an installed snapshot (true), or has been built (false). Send true
    /// before reporting the snapshot as durable.
    Building(bool),
    /// The lowest revision that this node's watches need, if any. Send it before each tick.
    WatchLowest(Option<Revision>),
    /// The response to `RefuseWatchesBelow`: the floor is in force, and `lowest` was measured afterwards.
    WatchFloorSet {
        /// The revision below which new watches are rejected.
        floor: Revision,
        /// The lowest revision that watches still need.
        lowest: Option<Revision>,
    },
    /// Primary: the retention period allows a compaction at this revision.
    CompactWanted(Revision),
    /// This node failed to write a snapshot, and delegates snapshots to another node.
    SnapshotsFailed,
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
    /// These nodes have departed, and their registrations are gone.
    ForgetNodes(Vec<NodeId>),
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
    /// A stop is to keep the vote whatever the settings say, because the next process may start on a claimed bucket (R31).
    KeepVote,
    /// The result of `Command::TestBucket`.
    BucketTested { term: Term, passed: bool },
    /// The bucket has entries or a term that the Primary of this term lacks (R28).
    BucketAhead(Term),
    /// The local entries of `term`, which begin at `first`, are from another election than those of `source` (R22).
    TermReused { source: LogSource, term: Term, first: LogIndex },
    /// The last Primary of a stopped cluster is to lead these voters, in a term after `promised` (R21).
    Resume { delegation: Delegation, promised: Term },
    /// A voter has reached this claim by its own settings, so the cluster is to move there (R31).
    MoveBucket(Destination),
    /// The claim that this process has last found in its bucket, or that the bucket was filled under.
    FoundClaim(Option<Nonce>),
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

/// Where a node reads the cluster's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogSource {
    /// The Primary of this stream.
    Primary(StreamId),
    /// The object log, in this call.
    Bucket(CallId),
}
