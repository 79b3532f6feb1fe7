//! The identities of a process and of a voter, as the engine uses them and the manifest stores them.

use crate::ids::{Incarnation, LogIndex, NodeId, Session, Term};
use serde::{Deserialize, Serialize};

/// Identifies one process, the unit that acts in a term (R1).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ProcessId {
    /// The node.
    pub node_id: NodeId,
    /// Its database.
    pub incarnation: Incarnation,
    /// This start of the process.
    pub session: Session,
}

impl ProcessId {
    /// The voter identity of this process.
    pub fn voter(&self) -> Voter {
        Voter { node_id: self.node_id.clone(), incarnation: self.incarnation }
    }
}

/// A database whose durable copy counts toward a quorum (R5). The same node with another incarnation is a different
/// voter (R11).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Voter {
    /// The node.
    pub node_id: NodeId,
    /// The database that holds the vote.
    pub incarnation: Incarnation,
}

/// The record of a recovery, in which an operator declared voters permanently lost (R12).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Recovered {
    /// The term that the recovery started.
    pub term: Term,
    /// The last index of the log that was kept. Acknowledged entries after it are discarded, as are those of a later
    /// term than this entry's at any index, unless they are in the object log.
    pub index: LogIndex,
}
