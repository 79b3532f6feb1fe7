//! The two checksums of a row, both XXH3-64 over little-endian 64-bit words.
//!
//! ```text
//! value_checksum = xxh3(value, seed: xxh3(position, idx, term, has value))
//! checksum       = xxh3(key,   seed: xxh3(position, idx, term, time_ms, revision, sub, kind,
//!                                         create_revision, version, lease, value length, value_checksum))
//! ```
//!
//! They are separate so that startup can verify keys without reading values, and a get can verify a value without
//! decoding the rest of its row. NULL counts as 0 or as no bytes; `kind` determines which columns are NULL.

use netsy_api::ids::{LogIndex, Position, Term};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// Identifies a row's content: a position can be reused after a truncation, but never with the same index and term.
#[derive(Clone, Copy)]
pub(crate) struct RowId {
    pub position: Position,
    pub index: LogIndex,
    pub term: Term,
}

pub(crate) fn of_words<const N: usize>(words: [u64; N]) -> u64 {
    xxh3_64(words.map(u64::to_le_bytes).as_flattened())
}

pub(crate) fn of_value(id: RowId, value: Option<&[u8]>) -> u64 {
    let seed = of_words([id.position.0, id.index.0, id.term.0, u64::from(value.is_some())]);
    xxh3_64_with_seed(value.unwrap_or_default(), seed)
}

/// The row's checksum. `columns` are the words of the seed, in the order given above.
pub(crate) fn of_row(key: Option<&[u8]>, columns: [u64; 12]) -> u64 {
    xxh3_64_with_seed(key.unwrap_or_default(), of_words(columns))
}
