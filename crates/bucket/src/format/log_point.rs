//! A position between two chunks.

use netsy_api::ids::{ChunkSeq, LogIndex, Position, Revision, Term};
use serde::{Deserialize, Serialize};

/// A point in the object log: just after a chunk, or before the first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogPoint {
    /// The chunk; 0 before the first.
    pub seq: ChunkSeq,
    /// The term that wrote it.
    pub term: Term,
    /// Its last entry, or that of the nearest chunk before it that has entries.
    pub last_index: LogIndex,
    /// The term of that entry.
    pub last_term: Term,
    /// The position of the next mutation.
    pub next_position: Position,
    /// The store's revision at this point.
    pub revision: Revision,
}

impl LogPoint {
    /// Before the first chunk.
    pub const START: LogPoint = LogPoint {
        seq: ChunkSeq(0),
        term: Term(0),
        last_index: LogIndex(0),
        last_term: Term(0),
        next_position: Position(1),
        revision: Revision(1),
    };
}
