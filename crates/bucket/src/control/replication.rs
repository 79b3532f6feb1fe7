//! The replication settings that a restore inherits from its source.

use crate::control::durability::Durability;
use crate::control::manifest::ClusterManifest;
use crate::control::{elections, extras};
use serde::{Deserialize, Serialize};

/// A cluster's `replication.quorum`, `copies_min` and `elections`. A backup's placeholder records them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replication {
    /// -1 for a majority, 0 for object storage, or N for N replica receipts.
    pub quorum: i32,
    /// The fewest disks that commit a write without the bucket.
    pub copies_min: u32,
    /// Whether the voters elect. `None` if the cluster has had no choice yet.
    pub voters_elect: Option<bool>,
}

impl Replication {
    /// Its `quorum` and `copies_min`.
    pub fn durability(self) -> Durability {
        Durability { quorum: self.quorum, copies_min: self.copies_min as usize }
    }
}

impl ClusterManifest {
    /// The settings of this cluster.
    pub fn replication(&self) -> Replication {
        let has_started = !self.members.is_empty();
        let has_chosen = has_started && self.feature_level() >= elections::LEVEL;
        let voters_elect = if has_chosen { Some(self.voters_elect()) } else { self.restored_voters_elect() };
        Replication {
            quorum: i32::try_from(self.quorum).unwrap_or(i32::MAX),
            copies_min: self.copies_min,
            voters_elect,
        }
    }

    /// The elections that a restore has left to the first Primary, whose own settings take precedence.
    pub fn restored_voters_elect(&self) -> Option<bool> {
        extras::RESTORED_VOTERS_ELECT.get(&self.extra)
    }

    /// See [`Self::restored_voters_elect`].
    pub fn set_restored_voters_elect(&mut self, voters_elect: bool) {
        extras::RESTORED_VOTERS_ELECT.set(&mut self.extra, &voters_elect);
    }
}
