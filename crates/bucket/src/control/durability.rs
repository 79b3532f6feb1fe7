//! The durability that a node's settings state, as its registration publishes it.

use crate::control::extras;
use crate::control::manifest::Registration;
use serde::{Deserialize, Serialize};

/// `replication.quorum` and `replication.copies_min`, as far as a file or a flag states them. A default states nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatedDurability {
    /// -1 for a majority, 0 for object storage, or N for receipts from N replicas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quorum: Option<i32>,
    /// The fewest disks that may commit a write.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copies_min: Option<usize>,
}

/// What one start of a database states. A release that does not know the field copies it, so it names the start.
#[derive(Serialize, Deserialize)]
pub(crate) struct Statement {
    #[serde(flatten)]
    durability: StatedDurability,
    start: String,
}

impl Registration {
    /// What the node's settings stated when it last started.
    pub fn stated_durability(&self) -> StatedDurability {
        let statement = extras::DURABILITY.get(&self.extra).filter(|statement| statement.start == self.start());
        statement.map(|statement| statement.durability).unwrap_or_default()
    }

    /// Records what the settings of this start state. The field is left out if they state nothing.
    pub fn set_stated_durability(&mut self, durability: StatedDurability) {
        if durability == StatedDurability::default() {
            self.extra.shift_remove(extras::DURABILITY.name);
            return;
        }

        let statement = Statement { durability, start: self.start() };
        extras::DURABILITY.set(&mut self.extra, &statement);
    }
}
