//! Rows whose keys and values share one buffer.

use netsy_api::ids::{LeaseId, Position, Revision};
use netsy_api::log::{Mutation, RowMutation};
use std::ops::Range;

const PREALLOCATED_BYTES_MAX: usize = 512 << 10;

/// A borrowed row, with or without its value.
pub type RowMeta<'a> = netsy_api::log::RowMeta<RowMutation<'a>>;

/// A put or a delete; never [`RowMutation::Other`].
pub type KeyChange<'a> = RowMeta<'a>;

/// Rows in the order in which they were read.
pub struct RowBatch {
    buffer: Vec<u8>,
    rows: Vec<netsy_api::log::RowMeta<Stored>>,
    /// Of the system records, which are not in the buffer.
    record_bytes: usize,
}

/// A [`RowMutation`] whose key and value are ranges of the buffer.
enum Stored {
    Put {
        key: Range<usize>,
        create_revision: Revision,
        version: i64,
        lease: LeaseId,
        value_bytes: u32,
        value: Option<Range<usize>>,
    },
    Delete {
        key: Range<usize>,
    },
    Other(Mutation),
}

impl RowBatch {
    /// A batch with capacity for `bytes` of keys and values, up to a limit. Growing would copy them.
    pub(crate) fn preallocated(bytes: usize) -> Self {
        Self {
            buffer: Vec::with_capacity(bytes.min(PREALLOCATED_BYTES_MAX)),
            rows: Vec::with_capacity(1 << 10),
            record_bytes: 0,
        }
    }

    pub(crate) fn push(&mut self, row: RowMeta<'_>) {
        let stored = match row.what {
            RowMutation::Put { key, create_revision, version, lease, value_bytes, value } => {
                let key = self.keep(key);
                let value = value.map(|value| self.keep(value));
                Stored::Put { key, create_revision, version, lease, value_bytes, value }
            }
            RowMutation::Delete { key } => Stored::Delete { key: self.keep(key) },
            RowMutation::Other(mutation) => {
                self.record_bytes += mutation.payload_bytes();
                Stored::Other(mutation.clone())
            }
        };
        self.rows.push(row.with(stored));
    }

    fn keep(&mut self, bytes: &[u8]) -> Range<usize> {
        let start = self.buffer.len();
        self.buffer.extend_from_slice(bytes);
        start..self.buffer.len()
    }

    pub(crate) fn len(&self) -> usize {
        self.rows.len()
    }

    /// Of the keys and values that it holds.
    pub(crate) fn bytes(&self) -> usize {
        self.buffer.len() + self.record_bytes
    }

    /// The position of the last row, unless the batch is empty.
    pub fn end(&self) -> Option<Position> {
        self.rows.last().map(|row| row.position)
    }

    pub fn iter(&self) -> impl Iterator<Item = RowMeta<'_>> {
        let slice = |range: &Range<usize>| &self.buffer[range.clone()];
        self.rows.iter().map(move |row| {
            row.with(match &row.what {
                &Stored::Put { ref key, create_revision, version, lease, value_bytes, ref value } => {
                    let value = value.as_ref().map(slice);
                    RowMutation::Put { key: slice(key), create_revision, version, lease, value_bytes, value }
                }
                Stored::Delete { key } => RowMutation::Delete { key: slice(key) },
                Stored::Other(mutation) => RowMutation::Other(mutation),
            })
        })
    }
}
