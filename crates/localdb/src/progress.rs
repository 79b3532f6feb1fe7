//! The end of the stored log, its terms, and how much of it is applied, uploaded and compacted.

use netsy_api::ids::{ChunkSeq, LogIndex, Position, Revision, Term};

/// The last entry of the stored log, whether or not its rows survived compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogEnd {
    /// The entry's index; 0 for an empty log.
    pub index: LogIndex,
    /// Its term; 0 for an empty log.
    pub term: Term,
    /// The position of its last mutation; 0 for an empty log.
    pub position: Position,
    /// Its revision; 1 in an empty store.
    pub revision: Revision,
}

impl LogEnd {
    /// The end of an empty log.
    pub const EMPTY: LogEnd =
        LogEnd { index: LogIndex(0), term: Term(0), position: Position(0), revision: Revision(1) };
}

/// The last chunk of the object log that this node knows to be uploaded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Uploaded {
    /// Its sequence number; 0 if there is none.
    pub seq: ChunkSeq,
    /// Its term.
    pub term: Term,
    /// The last entry it covers.
    pub index: LogIndex,
}

/// Watermarks that are stored with the rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Entries up to this index may be applied (R8).
    pub visible_index: LogIndex,
    /// The known end of the object log.
    pub uploaded: Uploaded,
    /// The last entry that lost a row to compaction or came from a snapshot. Later entries are complete.
    pub partial_through: LogIndex,
}

/// A run of consecutive entries with the same term (R7). It ends where the next run begins, or at the end of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TermRun {
    /// The term.
    pub term: Term,
    /// The index of the run's first entry.
    pub first_index: LogIndex,
}

/// The term of the run that contains `index`.
pub(crate) fn term_at(runs: &[TermRun], index: LogIndex) -> Option<Term> {
    runs[..runs.partition_point(|run| run.first_index <= index)].last().map(|run| run.term)
}
