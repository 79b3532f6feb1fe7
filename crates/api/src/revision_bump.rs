//! Raising the revision past all that a lost or abandoned history can have issued.
//!
//! A bump is an entry of exactly two compactions: to the revision before it, then to its own. The first keeps the entry
//! reversible while it is uncommitted; the second cancels every older watch.

use crate::ids::{LogIndex, Revision, Term, UnixMillis};
use crate::log::{Entry, Mutation};

/// More than any cluster commits: a million revisions a second.
const REVISIONS_PER_MILLISECOND: i64 = 1_000;
/// Covers clocks that differ by a quarter of an hour.
const MARGIN: i64 = 1_000_000_000;

/// A revision that a cluster cannot have reached by `now` if it was at `revision` at `then`. It grows with time, so a
/// second restore of one backup also passes the revisions of the first. It may fall short of a history that was bumped
/// twice since `then`, by one margin for each further bump.
pub fn unreachable_revision(revision: Revision, then: UnixMillis, now: UnixMillis) -> Revision {
    let elapsed = now.0.saturating_sub(then.0).max(0);
    Revision(revision.0.saturating_add(MARGIN).saturating_add(elapsed.saturating_mul(REVISIONS_PER_MILLISECOND)))
}

impl Entry {
    /// The entry that raises the revision from `from` to `to`.
    pub fn bump(index: LogIndex, term: Term, time: UnixMillis, from: Revision, to: Revision) -> Self {
        let mutations = [from, to].map(|revision| Mutation::Compact { revision }).into();
        Self { index, term, time, revision: to, mutations }
    }

    /// The revision before this entry, if it is a bump.
    pub fn bumped_from(&self) -> Option<Revision> {
        match self.mutations[..] {
            [Mutation::Compact { revision: from }, Mutation::Compact { revision: to }]
                if from < to && to == self.revision =>
            {
                Some(from)
            }
            _ => None,
        }
    }

    /// Whether this entry's revision may follow `previous`.
    pub fn follows_revision(&self, previous: Revision) -> bool {
        match self.bumped_from() {
            Some(from) => from == previous,
            None if self.is_plan() => self.revision_before() == previous,
            None => matches!(self.revision.0.checked_sub(previous.0), Some(0 | 1)),
        }
    }
}
