//! What an engine starts from. See `docs/decisions/0006-protocol-engine.md`.

use crate::config::{Millis, STEADY_AFTER, Start};
use crate::delegation::{DelegationRecord, Elections};
use crate::witness::Stamp;
use netsy_api::ids::LogIndex;

/// Everything that an engine starts from.
#[derive(Clone, Debug)]
pub struct Boot {
    /// This process, its settings and its log.
    pub start: Start,
    /// The last `Note::Stamps` of the local database.
    pub stamps: Vec<Stamp>,
    /// The last `Note::Delegation` of the local database.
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
    /// `Event::Registered`.
    pub unregistered: Option<u64>,
    /// How long all must be well before this node makes fewer requests to object storage.
    pub steady_after: Millis,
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
        }
    }
}
