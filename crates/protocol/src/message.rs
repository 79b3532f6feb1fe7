//! The messages between nodes. The engine handles only log positions, so entries travel alongside an [`Append`].
//!
//! A [`Message`] may be lost, delayed, duplicated or reordered. Stream frames ([`ToReplica`], [`ToPrimary`]) arrive in
//! order until the stream breaks, and later frames of a broken stream are ignored.

use crate::config::RegisteredNode;
use crate::delegation::DelegationMessage;
use crate::manifest::ProcessId;
use crate::reconcile::{Run, Runs};
use crate::witness::WitnessMessage;
use netsy_api::ids::{Incarnation, LogIndex, NodeId, Revision, Session, Term};

/// A node's report of its own state, to the Elector and to each node that connects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeReport {
    /// The sender.
    pub process: ProcessId,
    /// Its peer address.
    pub address: String,
    /// Its promised term.
    pub promised: Term,
    /// The end of its durable log.
    pub end: Run,
    /// The term in which it is Primary, if any, and whether its takeover is complete (R4).
    pub leads: Option<(Term, bool)>,
    /// The term of the Primary from which it has a live stream, if any.
    pub hears: Option<Term>,
    /// Milliseconds since it last reached object storage, or `None` if it never has.
    pub bucket_age: Option<u64>,
    /// It is shutting down.
    pub stopping: bool,
}

/// The Elector's heartbeat.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ElectorHeartbeat {
    /// The process that holds the lock.
    pub elector: ProcessId,
    /// Its peer address.
    pub address: String,
    /// The lock's renewal counter. Of two Electors, the one with the greater counter prevails.
    pub counter: u64,
    /// The newest term it knows, and its Primary.
    pub primary: Option<(Term, ProcessId)>,
    /// The nodes it knows.
    pub nodes: Vec<RegisteredNode>,
    /// Set while quorum loss prevents an election (R12).
    pub quorum_lost: Option<crate::status::QuorumLost>,
}

/// Why a Primary requests a leadership transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransferReason {
    /// A shutdown, an operator's request or a failing disk. The successor has the Primary's whole log.
    Planned,
    /// It cannot reach object storage.
    BucketUnreachable,
    /// An incomplete election left the Primary or another node with a promise for a later term.
    Refused,
}

/// A message outside the replication streams. It may be lost, delayed, duplicated or reordered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerMessage {
    /// R2 to R14.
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

/// A message about elections by the Elector, reads or membership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message {
    /// The Elector's heartbeat.
    Beat(ElectorHeartbeat),
    /// The response to `Beat`. A node also sends it unprompted when it starts or its state changes.
    Report(NodeReport),
    /// The Elector requests a promise (R2).
    PromiseAsk {
        /// The election's ID.
        election: u64,
        /// The proposed term.
        term: Term,
    },
    /// Grants a promise. The promise and the log that it reports are durable.
    Promised {
        /// The election's ID.
        election: u64,
        /// The promised term.
        term: Term,
        /// The sender.
        process: ProcessId,
        /// The end of its log, which is entirely durable.
        end: Run,
        /// It is shutting down.
        stopping: bool,
        /// Milliseconds since it last reached object storage.
        bucket_age: Option<u64>,
        /// Its state is still being built from a snapshot.
        building: bool,
    },
    /// Refuses a promise.
    PromiseRefused {
        /// The election's ID.
        election: u64,
        /// The term that the sender has already promised.
        promised: Term,
    },
    /// Before it deposes a Primary, the Elector queries whether the voters still hear it.
    HearsAsk {
        /// The query's ID.
        query: u64,
        /// The suspected Primary's term.
        term: Term,
    },
    /// The response to `HearsAsk`.
    Hears {
        /// The query's ID.
        query: u64,
        /// The sender's incarnation.
        incarnation: Incarnation,
        /// Whether it hears the Primary of that term.
        hears: bool,
        /// Milliseconds since that Primary last reached object storage, according to its heartbeats.
        primary_bucket_age: Option<u64>,
    },
    /// A node that has lost the Elector queries whether others have lost it too.
    ElectorGoneAsk {
        /// The query's ID.
        query: u64,
        /// The Elector's session.
        session: Session,
    },
    /// The response to `ElectorGoneAsk`.
    ElectorGone {
        /// The query's ID.
        query: u64,
        /// Whether the sender has also lost the Elector.
        gone: bool,
    },
    /// The Elector is shutting down, so the recipient may take the lock immediately.
    ElectorResigns {
        /// The Elector's session.
        session: Session,
    },
    /// Announces a new Primary, to the winner and to all other nodes.
    Elected {
        /// The new term.
        term: Term,
        /// Its Primary.
        primary: ProcessId,
    },
    /// A Primary requests a leadership transfer.
    HandOver {
        /// The sender's term.
        term: Term,
        /// The preferred successor.
        to: Option<NodeId>,
        /// The reason for the transfer.
        reason: TransferReason,
    },
    /// A Primary requests a leadership confirmation (R9 i).
    Confirm {
        /// Its term.
        term: Term,
        /// The confirmation round.
        round: u64,
    },
    /// The response to `Confirm`: the sender has promised nothing above that term.
    Confirmed {
        /// The Primary's term.
        term: Term,
        /// The confirmation round.
        round: u64,
        /// The sender's incarnation (R11).
        incarnation: Incarnation,
    },
    /// A later term is promised or exists. A Primary of an earlier term then reads the manifest.
    HigherTerm {
        /// That term.
        term: Term,
        /// The term is known to be in the manifest. Otherwise it is only promised.
        exists: bool,
    },
    /// A replica requests a read index.
    ReadIndexAsk {
        /// The request's ID, which increases within a process.
        id: u64,
        /// The sender's session.
        session: Session,
    },
    /// The response to `ReadIndexAsk`. The reads that it covers are linearizable once `index` is applied.
    ReadIndex {
        /// The request's ID.
        id: u64,
        /// The responding Primary's term.
        term: Term,
        /// The read index.
        index: LogIndex,
    },
    /// The sender cannot give a read index: it is not the Primary, is not ready, or has promised a later term.
    ReadIndexRefused {
        /// The request's ID.
        id: u64,
    },
    /// A replica that is shutting down requests its removal from the voters (R10).
    Leave {
        /// The sender.
        process: ProcessId,
    },
    /// The response to `Leave`: the replica is no longer a voter.
    Left {
        /// The replica that has left.
        process: ProcessId,
    },
}

/// The replica's handshake, which is the first frame of a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hello {
    /// The replica.
    pub process: ProcessId,
    /// The term that it wants to follow.
    pub term: Term,
    /// The session that it expects that term's Primary to have.
    pub session: Session,
    /// Its promised term.
    pub promised: Term,
    /// The term runs of its whole log, including entries that are not durable yet.
    pub runs: Runs,
    /// It is shutting down.
    pub stopping: bool,
    /// It can read the object log now, so the Primary may direct it there instead of streaming.
    pub may_load: bool,
    /// Its state is still being built from a snapshot, and it cannot lead until that is done.
    pub building: bool,
}

/// The Primary's response to a [`Hello`] that it accepts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Welcome {
    /// The Primary's term.
    pub term: Term,
    /// The Primary's session.
    pub session: Session,
    /// The greatest index at which both logs have the same term. Appends continue after it.
    pub common: LogIndex,
    /// The current end of the Primary's log (R7).
    pub end: Run,
    /// The commit index.
    pub commit: LogIndex,
    /// The most recent recovery from quorum loss (R12).
    pub recovered: Option<crate::manifest::Recovered>,
}

/// Describes a batch of consecutive entries. The entries themselves travel alongside it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Append {
    /// The Primary's term.
    pub term: Term,
    /// Index and term of the entry before the first.
    pub prev: Run,
    /// The term runs of the entries, continuing from `prev` without a gap. Never empty.
    pub runs: Vec<Run>,
    /// The Primary's commit index.
    pub commit: LogIndex,
}

impl Append {
    /// Index and term of the batch's last entry.
    pub fn last(&self) -> Run {
        self.runs.last().copied().unwrap_or(self.prev)
    }
}

/// The Primary's heartbeat. It is also sent when the commit index advances and there are no entries to send.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PrimaryHeartbeat {
    /// The Primary's term.
    pub term: Term,
    /// The commit index.
    pub commit: LogIndex,
    /// Milliseconds since the Primary last reached object storage.
    pub bucket_age: Option<u64>,
    /// New watches below this revision must be rejected.
    pub watch_floor: Option<Revision>,
    /// The recipient is to write the snapshots, and to merge and garbage-collect the object log (section 6).
    pub snapshots: bool,
}

/// A stream frame from the Primary to a replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ToReplica {
    /// Accepts the stream.
    Welcome(Welcome),
    /// Refuses the stream, usually because the sender is not the expected Primary, or not yet.
    Refused {
        /// A later term than the requested one, if the sender knows of one.
        higher: Option<Term>,
        /// The replica's database holds less than it acknowledged, so it must rejoin as a new incarnation (R11).
        forgetful: bool,
    },
    /// The missing entries are no longer available, or too many to stream. The replica loads the object log and
    /// reconnects.
    LoadObjectLog,
    /// A batch of entries.
    Append(Append),
    /// A heartbeat.
    Beat(PrimaryHeartbeat),
}

/// A stream frame from a replica to the Primary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ToPrimary {
    /// Acknowledges entries that are durable and verified against this term's Primary.
    Receipt(Receipt),
    /// A heartbeat.
    Alive(ReplicaHeartbeat),
}

/// A replica's heartbeat.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicaHeartbeat {
    /// The lowest revision that its watches need, if any.
    pub watch_lowest: Option<Revision>,
    /// The announced floor for new watches that was in force when `watch_lowest` was measured.
    pub watch_floor: Option<Revision>,
    /// It is shutting down.
    pub stopping: bool,
    /// It recently failed to write a snapshot, so another node should write them.
    pub no_snapshots: bool,
    /// Its state is still being built from a snapshot.
    pub building: bool,
}

/// A replica's acknowledgment that entries are durable (R5).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Receipt {
    /// The Primary's term.
    pub term: Term,
    /// The replica's incarnation (R11).
    pub incarnation: Incarnation,
    /// The durable index: all entries through it are synced and verified.
    pub held: LogIndex,
}
