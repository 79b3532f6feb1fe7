//! A cluster's durability, and the durability that a node's settings state, as its registration publishes it.

use crate::control::extras;
use crate::control::manifest::Registration;
use serde::{Deserialize, Serialize};

const MAJORITY: i32 = -1;

/// The settings that decide when a write is acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Durability {
    /// -1 for a majority, 0 for object storage, or N for receipts from N replicas.
    pub quorum: i32,
    /// The fewest disks that may commit a write.
    pub copies_min: usize,
}

impl Durability {
    /// The least change that meets what a node has `stated`, in a cluster with this number of `voters`.
    pub fn meeting(self, stated: StatedDurability, voters: usize) -> Self {
        let required = Self { quorum: stated.quorum.unwrap_or(MAJORITY), copies_min: stated.copies_min.unwrap_or(1) };
        let raised = Self { copies_min: self.copies_min.max(required.copies_min), ..self };

        // Every quorum is a majority of its own voters, so a stated majority requires only its `copies_min`.
        let has_enough_copies = raised.copies(voters) >= required.copies(1);
        if has_enough_copies { raised } else { Self { quorum: required.quorum, ..raised } }
    }

    /// How many disks acknowledge a write that is not in the bucket. With `quorum` 0, no number is enough.
    pub fn copies(self, voters: usize) -> usize {
        match usize::try_from(self.quorum) {
            Ok(0) => usize::MAX,
            Ok(receipts) => receipts + 1,
            Err(_) => self.copies_min.max(voters / 2 + 1),
        }
    }
}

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

#[cfg(test)]
mod tests {
    use super::*;

    fn meeting(present: (i32, usize), voters: usize, quorum: Option<i32>, copies_min: Option<usize>) -> (i32, usize) {
        let present = Durability { quorum: present.0, copies_min: present.1 };
        let met = present.meeting(StatedDurability { quorum, copies_min }, voters);
        (met.quorum, met.copies_min)
    }

    #[test]
    fn a_stronger_statement_applies() {
        assert_eq!(meeting((-1, 2), 3, Some(0), None), (0, 2));
        assert_eq!(meeting((-1, 2), 3, Some(2), None), (2, 2));
        assert_eq!(meeting((-1, 1), 1, None, Some(2)), (-1, 2));
        assert_eq!(meeting((1, 2), 3, None, Some(3)), (-1, 3), "a quorum of receipts ignores copies_min");
    }

    #[test]
    fn a_weaker_statement_changes_nothing() {
        assert_eq!(meeting((0, 2), 3, Some(-1), Some(1)), (0, 2));
        assert_eq!(meeting((0, 2), 3, Some(2), None), (0, 2));
        assert_eq!(meeting((-1, 2), 7, Some(2), None), (-1, 2), "a majority of seven is four copies");
        assert_eq!(meeting((1, 2), 3, Some(-1), Some(2)), (1, 2));
        assert_eq!(meeting((-1, 1), 1, None, None), (-1, 1));
    }

    #[test]
    fn meeting_a_statement_never_weakens_and_needs_one_change() {
        let all = || (-1..=4).flat_map(|quorum| (1..=5).map(move |copies_min| Durability { quorum, copies_min }));
        for voters in 0..=7 {
            for (present, other) in all().flat_map(|present| all().map(move |other| (present, other))) {
                let stated = StatedDurability { quorum: Some(other.quorum), copies_min: Some(other.copies_min) };
                let met = present.meeting(stated, voters);
                assert!(met.copies(voters) >= present.copies(voters), "{present:?}, {stated:?}, {voters}");
                assert_eq!(met.meeting(stated, voters), met, "{present:?}, {stated:?}, {voters}");
            }
        }
    }
}
