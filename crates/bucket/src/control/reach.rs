//! How far the object log is known to reach, so that a bucket without its newest objects is not taken for a whole one.
//!
//! A node records the end of the log that it knows in every write of `cluster.json` and `elector.json`. That costs no
//! request. The record is exact after a graceful stop, and otherwise a lower bound.

use crate::control::extras;
use crate::control::manifest::Extra;
use crate::format::LogPoint;
use netsy_api::ids::{LogIndex, Revision};
use serde::{Deserialize, Serialize};

/// An entry that was once in the object log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LogReach {
    /// The entry's index.
    pub last_index: LogIndex,
    /// The revision after it.
    pub revision: Revision,
}

impl From<&LogPoint> for LogReach {
    fn from(point: &LogPoint) -> Self {
        Self { last_index: point.last_index, revision: point.revision }
    }
}

impl LogReach {
    /// The reach among the additional fields of a manifest or a lock.
    pub fn of(fields: &Extra) -> Option<Self> {
        extras::LOG_REACH.get(fields)
    }

    /// Records this reach, unless a further one is recorded.
    pub fn record(self, fields: &mut Extra) {
        if Self::of(fields) < Some(self) {
            extras::LOG_REACH.set(fields, &self);
        }
    }
}
