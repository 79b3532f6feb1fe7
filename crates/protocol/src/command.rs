//! The commands that the engine issues to its driver.

use crate::config::{Millis, RegisteredNode};
use crate::delegation::{DelegationRecord, Elections, NoOp};
use crate::event::{CallId, LocalSeq, StreamId};
use crate::manifest::{ElectorLock, Manifest, ProcessId};
use crate::message::{Hello, PeerMessage, ToPrimary, ToReplica};
use crate::read::ReadId;
use crate::rejection::Rejection;
use crate::witness::Stamp;
use netsy_api::ids::{ChunkSeq, Incarnation, LogIndex, NodeId, Nonce, Revision, Session, Term};

/// An operation on the local database.
///
/// The driver executes these, and stores the entries of [`Engine::appended`](crate::engine::Engine::appended), in
/// [`LocalSeq`] order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LocalOp {
    /// Persists the promised term (R2).
    Promise(Term),
    /// Deletes every entry after `after`. None of them has been applied.
    Truncate {
        /// The last index to keep.
        after: LogIndex,
    },
    /// Stores entries of the append, or the piece of the object log, that is being handled.
    Store {
        /// The first index to store. Earlier entries are already stored.
        from: LogIndex,
        /// The last index to store.
        through: LogIndex,
    },
    /// Loads the snapshot whose manifest is being handled, replacing the whole database. The applied state does not
    /// change until a `Show` reaches the snapshot's index.
    InstallSnapshot {
        /// The snapshot's index.
        index: LogIndex,
    },
    /// Records that this session finished the takeover of this term (R4) and waited out all earlier read leases (R9).
    /// The next process of this database then need not wait for this one's lease.
    Led(Session, Term),
}

/// An object storage request. Each ends with exactly one [`BucketDone`](crate::event::Event::BucketDone).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BucketCall {
    /// Reads `cluster.json`. Every attempt must be a new read that starts after this command (R9).
    ReadManifest,
    /// Compare-and-swaps `cluster.json`.
    SwapManifest {
        /// The nonce of the expected manifest, or `None` if there must be none.
        expected: Option<Nonce>,
        /// The new manifest.
        manifest: Box<Manifest>,
        /// Who elects the Primary. `None` keeps the setting of the manifest that is replaced.
        elections: Option<Elections>,
    },
    /// Reads `elector.json`.
    ReadLock,
    /// Compare-and-swaps `elector.json`.
    SwapLock {
        /// The nonce of the expected lock, or `None` if there must be none.
        expected: Option<Nonce>,
        /// The new lock.
        lock: Box<ElectorLock>,
    },
    /// Reads all registrations.
    ListNodes,
    /// Marks a registration as stopped, by compare-and-swap. The result is also `Done` if the registration is missing
    /// or has another incarnation.
    MarkStopped {
        /// The registered node.
        node_id: NodeId,
        /// The incarnation that the registration must have.
        incarnation: Incarnation,
    },
    /// Gives this node's registration a new nonce, to show that the bucket takes its writes. The result is also `Done` if
    /// the registration is missing or another write came first.
    TestWrite,
    /// Lists the object log to its end and reads what the local database lacks.
    ///
    /// The driver offers each part to the engine as a `LogPiece` and executes the resulting commands before storing it.
    /// If a chunk below the end is missing, a segment or a snapshot covers it.
    LoadLog,
    /// Creates a seal directly after the object log's last chunk (R4).
    CreateSeal {
        /// The seal's sequence number.
        seq: ChunkSeq,
        /// The term that the seal starts.
        term: Term,
    },
    /// Lists the keys above the seal (R4).
    CheckSeal {
        /// The seal's sequence number.
        seq: ChunkSeq,
    },
}

/// The outcome of an election.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ElectionEnd {
    /// The manifest names the winner.
    Won,
    /// Too few voters promised in time.
    NoQuorum,
    /// Another election, manifest write or Elector came first.
    Overtaken,
    /// The recovery was rejected (R12).
    Declined,
}

/// An occurrence for the driver to log, count or display.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Report {
    /// This node became the Elector.
    BecameElector,
    /// This node is no longer the Elector.
    NoElector,
    /// This node started an election.
    ElectionBegan {
        /// The proposed term.
        term: Term,
        /// The reason for the election.
        why: &'static str,
    },
    /// An election ended.
    ElectionOver {
        /// The outcome.
        end: ElectionEnd,
        /// Nodes that promised.
        promised: usize,
        /// Nodes that refused because they had promised a later term.
        refused: usize,
        /// Nodes that did not respond.
        silent: usize,
    },
    /// An election failed. Another follows if one is still needed.
    ElectionFailed {
        /// The proposed term.
        term: Term,
        /// The reason for the failure.
        why: &'static str,
    },
    /// An election that this node ran has succeeded.
    Elected {
        /// The new term.
        term: Term,
        /// The winner.
        primary: ProcessId,
    },
    /// No election is possible until more voters respond (R12).
    QuorumLost {
        /// The number of promises required.
        needed: usize,
        /// Voters that responded.
        answered: Vec<NodeId>,
        /// Voters that did not respond.
        missing: Vec<NodeId>,
    },
    /// An election succeeded after a quorum loss (R12).
    QuorumBack,
    /// The quorum missed `quorum_timeout`, so writes commit through the bucket (R8).
    QuorumLate,
    /// The quorum has caught up and commits writes again.
    QuorumInTime,
    /// The seal was created in a hole left by garbage collection, so the takeover restarts (R4).
    SealInHole(ChunkSeq),
    /// Another chunk took the seal's sequence number.
    SealTaken(ChunkSeq),
    /// A change of the voters, `quorum` or `copies_min` started (R10).
    ChangeBegan,
    /// The change took effect.
    ChangeDone,
    /// The change was abandoned: another manifest write won, or it timed out before its swap.
    ChangeLost,
    /// A swap with an unknown outcome turned out to have succeeded.
    LateSwap,
    /// An operator recovered the cluster from quorum loss (R12).
    Recovered {
        /// The term that the recovery started.
        term: Term,
        /// The last index of the log that was kept. Acknowledged entries may be lost if they are after this index, or
        /// of a later term than the entry at this index.
        index: LogIndex,
    },
    /// An operator's request was rejected.
    Declined(Rejection),
    /// A replica holds less than it acknowledged. It is refused, and restarts with a new database (R11).
    Forgetful(NodeId),
    /// A replica is so far behind that it is directed to load the object log.
    FarBehind(NodeId),
    /// A local database operation has stalled for seconds (true), or the stalled one has finished (false).
    DiskHangs(bool),
    /// A non-voter was silent for `elector.deregistration_timeout`, so its registration is marked as stopped.
    Deregistered(NodeId),
}

/// State that the local database keeps beside the promise. Each replaces the previous one of its kind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Note {
    /// The newest stamp of each node (R11).
    Stamps(Vec<Stamp>),
    /// The newest delegation or revocation (R15, R16).
    Delegation(DelegationRecord),
}

/// An action for the driver. Commands start in order, and may run concurrently unless their description says otherwise.
#[derive(Clone, Debug, PartialEq)]
pub enum Command {
    /// Sends a message, which may be lost.
    Send {
        /// The recipient.
        to: NodeId,
        /// The message.
        message: PeerMessage,
    },
    /// Queues an operation on the local database. The driver reports `LocalDone` once it is durable.
    Local {
        /// The operation's position in the queue.
        seq: LocalSeq,
        /// The operation.
        op: LocalOp,
    },
    /// A local operation that stores `note`. `promised` is the current promise.
    Note { seq: LocalSeq, promised: Term, note: Note },
    /// A local operation that stores the first entry of a term. From here on, this node acts as the Primary of that
    /// term, and streams to replicas.
    NoOp(NoOp),
    /// Tests whether the bucket takes writes and has the end of the log, for the Primary of this term. Ends with
    /// `Event::BucketTested`.
    TestBucket(Term),
    /// Starts an object storage request.
    Bucket {
        /// Identifies the request in its `BucketDone`.
        call: CallId,
        /// The request.
        what: BucketCall,
    },
    /// A hint that a takeover's `LoadLog` will probably follow the manifest read, so its first LIST may start now.
    ///
    /// `LoadLog` lists again if this listing is old, failed, or ends before the part of the object log that the local
    /// log is known to match (decision 0012).
    ListAhead,
    /// Cancels a `LoadLog` or `CreateSeal`. It still ends with `BucketDone`.
    Abandon(CallId),
    /// Replica: opens a stream to the Primary, closing any older one.
    Follow {
        /// This node's ID for the stream.
        stream: StreamId,
        /// The Primary's node.
        primary: NodeId,
        /// The first frame.
        hello: Box<Hello>,
    },
    /// Primary: sends a frame. After `Welcome`, the driver streams entries from `common + 1` as they are appended.
    ToReplica {
        /// The stream.
        stream: StreamId,
        /// The frame.
        frame: ToReplica,
    },
    /// Replica: sends a frame.
    ToPrimary {
        /// The stream.
        stream: StreamId,
        /// The frame.
        frame: ToPrimary,
    },
    /// Closes a stream, on either side.
    CloseStream(StreamId),
    /// Applies entries through this index, making them visible to reads and watches (R8).
    Show(LogIndex),
    /// Primary: the seal is valid, so uploads may start, beginning at once with the whole local log. Chunks are created
    /// one at a time, each after checking [`may_start_chunk`](crate::engine::Engine::may_start_chunk).
    StartUploads {
        /// The Primary's term.
        term: Term,
        /// The seal, which is the object log's last chunk.
        after: ChunkSeq,
        /// The last index in the object log.
        last_index: LogIndex,
    },
    /// Primary: uploads everything through this index now.
    Flush(LogIndex),
    /// Primary: whether to upload entries immediately (R5 b, R8), or in batches by size and age.
    UploadAtOnce(bool),
    /// Primary: the takeover is complete (R4), and the whole log is committed. The driver applies it, restarts the
    /// lease timers, commits any revision bump that is due (R32), responds with `Leading` and accepts requests.
    Lead {
        /// The Primary's term.
        term: Term,
    },
    /// This node is no longer the Primary.
    ///
    /// The driver creates no more entries, fails pending writes with an unknown outcome, starts no further upload,
    /// rolls back to the applied state (`Store::rollback`) and closes the streams to replicas. The stored log is kept.
    StepDown {
        /// The term that ended.
        term: Term,
        /// The applied index (the last `Show`), to which the state is rolled back.
        shown: LogIndex,
    },
    /// Reads up to `through` may be served once `index` is applied.
    ReadsReady {
        /// The newest read that is released.
        through: ReadId,
        /// The read index.
        index: LogIndex,
    },
    /// Reads up to `through` cannot be confirmed now. They wait for a Primary again, or fail.
    ReadsFailed {
        /// The newest read that is affected.
        through: ReadId,
    },
    /// The known nodes and their addresses, replacing the previous list.
    Nodes(Vec<RegisteredNode>),
    /// Rejects new watches below this revision. The driver responds with `WatchFloorSet`.
    RefuseWatchesBelow(Revision),
    /// Primary: compacts at this revision, on which all reachable nodes have agreed.
    Compact(Revision),
    /// Quarantines the database and restarts the node with a new one. Either it holds entries that a recovery discarded
    /// (R12), or it has lost state, as a restored backup has (R11).
    Rebuild(String),
    /// The engine halts with this error: a committed entry would have to be deleted (R7), or an invariant of its own
    /// state does not hold.
    Halt(String),
    /// The cluster no longer needs this process, which is shutting down.
    ///
    /// It is not a voter. If it is still the Primary, it is the last one and has uploaded everything. It keeps
    /// following while the driver drains its requests and then sends `Event::Finish`.
    Left,
    /// The graceful shutdown has ended, and the process may exit.
    Stopped {
        /// What was left undone. `None` after a clean shutdown.
        undone: Option<String>,
    },
    /// Reports an occurrence for logs, metrics or status.
    Report(Report),
    /// Requests a `Tick` by this time.
    Wake(Millis),
}
