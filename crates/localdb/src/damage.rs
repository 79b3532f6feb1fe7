//! What a check can find wrong with the stored rows. It becomes the detail of `Error::Damaged`.

use netsy_api::ids::{LogIndex, Position, Term};
use rusqlite::types::Type;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Damage {
    #[error("checksum mismatch in row {0}")]
    RowChecksum(Position),
    #[error("checksum mismatch in the value of row {0}")]
    ValueChecksum(Position),
    #[error("column {column} holds {found:?} instead of an integer")]
    NotInteger { column: usize, found: Type },
    #[error("row {row} lacks a column that kind {kind} requires")]
    MissingColumn { row: Position, kind: i64 },
    #[error("row {row}: kind {kind} is not known")]
    UnknownKind { row: Position, kind: i64 },
    #[error("row {row}: alarm {alarm} is not known")]
    UnknownAlarm { row: Position, alarm: i64 },
    #[error("row {0} is out of order")]
    OutOfOrder(Position),
    #[error("row {row} of term {term} was deleted and has reappeared")]
    Reappeared { row: Position, term: Term },
    #[error("rows are missing: positions {first} to {last} have {count}, expected {expected}")]
    MissingRows { first: Position, last: Position, count: u64, expected: u64 },
    #[error("row {row} of entry {index} follows, expected row {expected_row} and entry {expected_index}")]
    Gap { row: Position, index: LogIndex, expected_row: Position, expected_index: LogIndex },
    #[error(
        "it has {found} of the {committed} transactions that were committed: its write-ahead log is damaged or missing, \
         or it was replaced with an older copy"
    )]
    LostCommits { found: u64, committed: u64 },
}
