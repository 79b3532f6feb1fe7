//! A cluster is never less durable than a member's settings state.
//!
//! Each node publishes what its settings state in its registration. The Primary strengthens the manifest to meet all those
//! statements, and evaluates no client's write until it has. Only an operator weakens the manifest.

use netsy_bucket::control::durability::StatedDurability;
use netsy_protocol::manifest::Manifest;

const MAJORITY: i32 = -1;

/// The settings that decide when a write is acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Durability {
    pub(crate) quorum: i32,
    pub(crate) copies_min: usize,
}

impl Durability {
    pub(crate) fn of(manifest: &Manifest) -> Self {
        Self { quorum: manifest.quorum, copies_min: manifest.copies_min }
    }

    /// The least change that meets what a node has `stated`, in a cluster with this number of `voters`.
    pub(crate) fn meeting(self, stated: StatedDurability, voters: usize) -> Self {
        let required = Self { quorum: stated.quorum.unwrap_or(MAJORITY), copies_min: stated.copies_min.unwrap_or(1) };
        let raised = Self { copies_min: self.copies_min.max(required.copies_min), ..self };

        // Every quorum is a majority of its own voters, so a stated majority requires only its `copies_min`.
        let has_enough_copies = raised.copies(voters) >= required.copies(1);
        if has_enough_copies { raised } else { Self { quorum: required.quorum, ..raised } }
    }

    /// How many disks acknowledge a write that is not in the bucket. With `quorum` 0, no number is enough.
    fn copies(self, voters: usize) -> usize {
        match usize::try_from(self.quorum) {
            Ok(0) => usize::MAX,
            Ok(receipts) => receipts + 1,
            Err(_) => self.copies_min.max(voters / 2 + 1),
        }
    }
}

/// The settings that `manifest` must change to, or `None` if it meets all `statements`.
pub(crate) fn required(manifest: &Manifest, statements: impl Iterator<Item = StatedDurability>) -> Option<Durability> {
    let present = Durability::of(manifest);
    let required = statements.fold(present, |durability, stated| durability.meeting(stated, manifest.voters.len()));
    (required != present).then_some(required)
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
