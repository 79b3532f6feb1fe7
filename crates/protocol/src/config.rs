//! The settings and stored state from which an [`Engine`](crate::engine::Engine) starts.

use crate::delegation::Elections;
use crate::manifest::ProcessId;
use crate::reconcile::Runs;
use netsy_api::ids::{LogIndex, NodeId, Session, Term};

/// Milliseconds on a monotonic clock that counts suspended time. Only differences are meaningful.
pub type Millis = u64;

/// How long all must be well before the cluster counts as steady.
pub const STEADY_AFTER: Millis = 40_000;

/// The configuration that the protocol uses. It should be the same on every node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// `replication.quorum`. Used only to create the cluster.
    pub quorum: i32,
    /// `replication.copies_min`. Used only to create the cluster.
    pub copies_min: usize,
    /// `replication.voters_max`.
    pub voters_max: usize,
    /// `replication.quorum_timeout`: how long a write waits for the quorum before it commits through the bucket (R8).
    pub quorum_timeout: Millis,
    /// `replication.read_lease` (R9 iii). 0 disables the read lease.
    pub read_lease: Millis,
    /// `heartbeat_interval`.
    pub heartbeat_interval: Millis,
    /// `elector.degradation_count`: the number of missed heartbeats after which a node is considered lost.
    pub degradation_count: u32,
    /// `elector.deregistration_timeout`. 0 disables the automatic removal of nodes.
    pub deregistration_timeout: Millis,
    /// `elector.leader_timeout`: how long the elector lock must go without renewal before any node may take it.
    pub leader_timeout: Millis,
    /// `drain_timeout`: the time limit of a graceful shutdown.
    pub drain_timeout: Millis,
    /// A replica that lacks more than this many bytes of uploaded entries loads them from object storage (section 5).
    ///
    /// The Primary has this much in memory, so streaming it is cheap, whereas loading takes about six object storage
    /// requests before the first entry. Streaming more would read from the disk that the Primary's writes wait for.
    pub stream_bytes_max: u64,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            quorum: -1,
            copies_min: 2,
            voters_max: 5,
            quorum_timeout: 500,
            read_lease: 2_000,
            heartbeat_interval: 500,
            degradation_count: 2,
            deregistration_timeout: 180_000,
            leader_timeout: 10_000,
            drain_timeout: 30_000,
            stream_bytes_max: 64 << 20,
        }
    }
}

impl Settings {
    /// The heartbeat timeout, after which a node is considered lost.
    pub fn heartbeat_timeout(&self) -> Millis {
        self.heartbeat_interval.saturating_mul(u64::from(self.degradation_count.max(1)))
    }
}

/// The state of the local database at startup.
///
/// Registration comes before the engine is created: it raises the boot counter in the database, then in
/// `nodes/{id}.json` (R11).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stored {
    /// The durable promise (R2).
    pub promised: Term,
    /// The terms of the whole stored log.
    pub runs: Runs,
    /// The applied index (R8).
    pub visible: LogIndex,
    /// The latest session of this database that completed a takeover (R4), and its term
    /// ([`LocalOp::Led`](crate::command::LocalOp)).
    pub led: Option<(Session, Term)>,
}

/// The inputs of a new engine.
#[derive(Clone, Debug)]
pub struct Start {
    /// The cluster's name, for the first manifest.
    pub cluster_id: String,
    /// This process.
    pub me: ProcessId,
    /// This node's peer address, which is published in the elector lock and to other nodes.
    pub address: String,
    /// The settings.
    pub settings: Settings,
    /// The state of the local database.
    pub stored: Stored,
    /// The source of all nonces, IDs and jitter. It must be random and never reused.
    pub seed: u128,
    /// The registrations read at startup, including this node's. May be empty.
    pub nodes: Vec<RegisteredNode>,
}

/// What never changes after the start.
pub(crate) struct Config {
    pub(crate) me: ProcessId,
    pub(crate) cluster_id: String,
    pub(crate) address: String,
    pub(crate) settings: Settings,
    /// The setting for the first manifest.
    pub(crate) initial_elections: Elections,
    /// This node never leaves the voters when it stops.
    pub(crate) keeps_vote: bool,
    /// This node stays a voter when it stops, if the others form a quorum.
    pub(crate) may_rest: bool,
}

impl Config {
    pub(crate) fn heartbeat_timeout(&self) -> Millis {
        self.settings.heartbeat_timeout()
    }
}

/// The part of a registration that the protocol uses (R11).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegisteredNode {
    /// The node.
    pub node_id: NodeId,
    /// The incarnation that it registered with.
    pub incarnation: netsy_api::ids::Incarnation,
    /// It shut down gracefully, or was removed from the cluster.
    pub stopped: bool,
    /// Its peer address.
    pub address: String,
}
