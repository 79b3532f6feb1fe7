//! The points that the write path has reached on a Primary. [The parent module](super) draws their order.

use netsy_api::ids::{LogIndex, Position};
use netsy_localdb::LogEnd;

/// Read each point before those that it must not pass, because they advance meanwhile.
#[derive(Clone, Copy, Debug)]
pub(super) struct Points {
    /// `None` unless the object log ends in this term. A later term's entries are not this Primary's.
    pub(super) uploaded: Option<LogIndex>,
    pub(super) applied: LogIndex,
    pub(super) committed: LogIndex,
    pub(super) evictable: Position,
    pub(super) durable: LogEnd,
    pub(super) evaluated: LogIndex,
}

/// The points are out of order, which only a bug causes.
#[derive(Debug, thiserror::Error)]
#[error("{violation}: {points:?}")]
pub(super) struct BrokenRule {
    violation: &'static str,
    points: Points,
}

impl Points {
    /// Names the first rule that is broken.
    pub(super) fn check(&self) -> Result<(), BrokenRule> {
        let rules = [
            (self.applied <= self.committed, "an uncommitted entry is applied"),
            (self.committed <= self.evaluated, "a committed entry is not in the state"),
            (self.evictable <= self.durable.position, "a value that is not stored may leave memory"),
            (self.durable.index <= self.evaluated, "a stored entry is not in the state"),
            (self.uploaded <= Some(self.evaluated), "an uploaded entry is not in the state"),
        ];
        match rules.iter().find(|(holds, _)| !holds) {
            Some((_, violation)) => Err(BrokenRule { violation, points: *self }),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_disk_the_quorum_and_the_bucket_may_each_be_ahead_but_nothing_else() {
        let durable = |index| LogEnd { index: LogIndex(index), position: Position(index), ..LogEnd::EMPTY };
        let level = Points {
            uploaded: Some(LogIndex(5)),
            applied: LogIndex(5),
            committed: LogIndex(5),
            evictable: Position(5),
            durable: durable(5),
            evaluated: LogIndex(7),
        };
        let moved = |to: u64| {
            let index = LogIndex(to);
            [
                Points { durable: durable(to), ..level },
                Points { committed: index, ..level },
                Points { uploaded: Some(index), ..level },
                Points { applied: index, ..level },
                Points { evictable: Position(to), ..level },
            ]
        };

        assert_eq!(moved(7).map(|points| points.check().is_ok()), [true, true, true, false, false]);
        assert!(moved(8).iter().all(|points| points.check().is_err()));
    }
}
