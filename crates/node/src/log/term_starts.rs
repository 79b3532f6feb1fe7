//! Tells apart two terms with the same number, by their first entries (R22).
//!
//! Voters that run on older disks, or an older bucket, elect a number again. Each entry carries its Primary's clock, in every
//! log and every release, so a term's first entry identifies the election.

use netsy_api::ids::{LogIndex, Position, Term, UnixMillis};
use netsy_api::log::Entry;
use netsy_localdb as localdb;
use netsy_mutants::{Mutant, is_mutant};
use parking_lot::Mutex;
use std::sync::Arc;

/// The newest terms of the log that are compared. Each costs a start one search of the database.
const TERMS_MAX: usize = 4;

/// The first entry of a term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TermStart {
    pub(crate) term: Term,
    pub(crate) index: LogIndex,
    pub(crate) time: UnixMillis,
}

impl TermStart {
    pub(crate) fn of(entry: &Entry) -> Self {
        Self { term: entry.term, index: entry.index, time: entry.time }
    }
}

/// How the newest terms of the local database began, in order. A term is missing if its first entry was compacted before this
/// process started, or before a snapshot that it installed.
#[derive(Default)]
pub(crate) struct TermStarts(Mutex<Vec<TermStart>>);

impl TermStarts {
    pub(crate) fn read(db: &localdb::Writer, readers: &localdb::Readers) -> Result<Self, localdb::Error> {
        let runs = db.term_runs();
        let mut starts = vec![];
        for run in runs.iter().skip(runs.len().saturating_sub(TERMS_MAX)) {
            let time = readers.time_of(run.first_index)?;
            starts.extend(time.map(|time| TermStart { term: run.term, index: run.first_index, time }));
        }
        Ok(Self(Mutex::new(starts)))
    }

    /// Call it after `entries` were appended to a log that ended in term `before`.
    pub(crate) fn appended(&self, mut before: Term, entries: &[(Position, Arc<Entry>)]) {
        for (_, entry) in entries.iter().filter(|(_, entry)| std::mem::replace(&mut before, entry.term) != entry.term) {
            let mut starts = self.0.lock();
            if starts.len() == TERMS_MAX {
                starts.remove(0);
            }
            starts.push(TermStart::of(entry));
        }
    }

    /// Call it after the entries that follow `after` were deleted.
    pub(crate) fn truncated(&self, after: LogIndex) {
        self.0.lock().retain(|start| start.index <= after);
    }

    /// Call it after a snapshot has replaced the database. Damage is reported by the readers.
    pub(crate) fn replaced(&self, db: &localdb::Writer, readers: &localdb::Readers) {
        *self.0.lock() = Self::read(db, readers).unwrap_or_default().0.into_inner();
    }

    pub(crate) fn all(&self) -> Vec<TermStart> {
        self.0.lock().clone()
    }

    /// This log's start of the first term that starts otherwise among `others`, which are in order.
    pub(crate) fn conflict_with(&self, others: impl IntoIterator<Item = TermStart>) -> Option<TermStart> {
        others.into_iter().find_map(|other| {
            self.0.lock().iter().find(|own| own.term == other.term && is_other_election(own, &other)).copied()
        })
    }

    /// Like [`conflict_with`](Self::conflict_with), for consecutive entries of the object log. A term that starts at another
    /// index there already conflicts under R7.
    pub(crate) fn conflict_in(&self, entries: &[Arc<Entry>]) -> Option<TermStart> {
        let first = entries.first()?.index;
        let at = |index: LogIndex| entries.get(usize::try_from(index.0.checked_sub(first.0)?).ok()?);
        let differs = |own: &&TermStart| {
            at(own.index).is_some_and(|entry| entry.term == own.term && is_other_election(own, &TermStart::of(entry)))
        };
        self.0.lock().iter().find(differs).copied()
    }
}

/// R22: two logs share a term only if it starts with the same entry in both.
fn is_other_election(own: &TermStart, other: &TermStart) -> bool {
    own != other && !is_mutant(Mutant::ReusedTermTrusted)
}

#[cfg(test)]
mod tests {
    use super::*;
    use netsy_api::ids::Revision;
    use netsy_api::log::Mutation;

    /// Entries from index 1, as (term, time).
    fn log(entries: &[(u64, i64)]) -> Vec<(Position, Arc<Entry>)> {
        let entry = |(index, &(term, time))| {
            let term = Term(term);
            let time = UnixMillis(time);
            let mutations = vec![Mutation::Compact { revision: Revision(1) }];
            (Position(index), Arc::new(Entry { index: LogIndex(index), term, time, revision: Revision(1), mutations }))
        };
        (1..).zip(entries).map(entry).collect()
    }

    fn start(term: u64, index: u64, time: i64) -> TermStart {
        TermStart { term: Term(term), index: LogIndex(index), time: UnixMillis(time) }
    }

    #[test]
    fn a_term_conflicts_only_if_it_starts_with_another_entry() {
        let starts = TermStarts::default();
        starts.appended(Term(0), &log(&[(1, 10), (1, 11), (3, 30), (3, 31)]));
        let own = Some(start(3, 3, 30));
        for (other, conflict) in [((3, 3, 30), None), ((3, 3, 35), own), ((3, 2, 30), own), ((5, 3, 35), None)] {
            assert_eq!(
                starts.conflict_with([start(1, 1, 10), start(other.0, other.1, other.2)]),
                conflict,
                "{other:?}"
            );
        }
        for (third, conflict) in [((3, 30), None), ((3, 35), own), ((1, 35), None)] {
            let entries: Vec<_> = log(&[(1, 10), (1, 11), third]).into_iter().map(|(_, entry)| entry).collect();
            (0..3).for_each(|skipped| assert_eq!(starts.conflict_in(&entries[skipped..]), conflict, "{third:?}"));
            assert_eq!(starts.conflict_in(&entries[..2]), None);
        }
        starts.truncated(LogIndex(2));
        assert_eq!(starts.all(), [start(1, 1, 10)]);
    }

    #[test]
    fn a_restart_finds_the_same_starts() {
        let directory = tempfile::tempdir().expect("a directory");
        let (mut db, readers, _) =
            localdb::LocalDb::open(directory.path(), &localdb::OpenOptions::new("c")).expect("open");
        let running = TermStarts::default();
        let entries = log(&[1, 2, 2, 3, 4, 4, 5, 6].map(|term| (term, term as i64 * 10)));
        for batch in entries.chunks(2) {
            let before = db.end().term;
            db.commit(&localdb::Batch { entries: batch, ..localdb::Batch::default() }).expect("stored");
            running.appended(before, batch);
        }
        let restarted = TermStarts::read(&db, &readers).expect("read").0.into_inner();
        assert_eq!(restarted, [start(3, 4, 30), start(4, 5, 40), start(5, 7, 50), start(6, 8, 60)]);
        assert_eq!(restarted, running.0.into_inner());
    }
}
