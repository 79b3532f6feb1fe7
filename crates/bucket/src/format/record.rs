//! Encodes entries and rows directly from their types.
//!
//! The bytes are those that `prost` would write, without building intermediate messages: a chunk holds thousands of
//! small entries.

use super::error::FormatError;
use bytes::Bytes;
use netsy_api::fields::{bytes_len, field_len, number_len, put_bytes, put_length, put_number};
use netsy_api::file;
use netsy_api::log::{Entry, Mutation, Row};
use prost::Message;

/// The variant's field number in `Mutation`, and the length of its message.
fn kind_len(mutation: &Mutation) -> (u8, usize) {
    match mutation {
        Mutation::Put { key, value, create_revision, version, lease } => (
            1,
            bytes_len(key)
                + bytes_len(value)
                + number_len(create_revision.0 as u64)
                + number_len(*version as u64)
                + number_len(lease.0 as u64),
        ),
        Mutation::Delete { key } => (2, bytes_len(key)),
        Mutation::LeaseGrant { id, ttl_seconds } => (3, number_len(id.0 as u64) + number_len(*ttl_seconds as u64)),
        Mutation::LeaseRevoke { id } => (4, number_len(id.0 as u64)),
        Mutation::LeaseCheckpoint { id, remaining_seconds } => {
            (5, number_len(id.0 as u64) + number_len(*remaining_seconds as u64))
        }
        Mutation::Compact { revision } => (6, number_len(revision.0 as u64)),
        Mutation::Alarm { member_id, alarm, active } => {
            (7, number_len(*member_id) + number_len(*alarm as i32 as u64) + number_len(u64::from(*active)))
        }
    }
}

fn mutation_len(mutation: &Mutation) -> usize {
    field_len(kind_len(mutation).1)
}

fn put_mutation(buf: &mut Vec<u8>, mutation: &Mutation) {
    let (field, len) = kind_len(mutation);
    put_length(field, len, buf);

    match mutation {
        Mutation::Put { key, value, create_revision, version, lease } => {
            put_bytes(1, key, buf);
            put_bytes(2, value, buf);
            put_number(3, create_revision.0 as u64, buf);
            put_number(4, *version as u64, buf);
            put_number(5, lease.0 as u64, buf);
        }
        Mutation::Delete { key } => put_bytes(1, key, buf),
        Mutation::LeaseGrant { id, ttl_seconds } => {
            put_number(1, id.0 as u64, buf);
            put_number(2, *ttl_seconds as u64, buf);
        }
        Mutation::LeaseRevoke { id } => put_number(1, id.0 as u64, buf),
        Mutation::LeaseCheckpoint { id, remaining_seconds } => {
            put_number(1, id.0 as u64, buf);
            put_number(2, *remaining_seconds as u64, buf);
        }
        Mutation::Compact { revision } => put_number(1, revision.0 as u64, buf),
        Mutation::Alarm { member_id, alarm, active } => {
            put_number(1, *member_id, buf);
            put_number(2, *alarm as i32 as u64, buf);
            put_number(3, u64::from(*active), buf);
        }
    }
}

pub(super) fn entry_len(entry: &Entry) -> usize {
    number_len(entry.index.0)
        + number_len(entry.term.0)
        + number_len(entry.time.0 as u64)
        + number_len(entry.revision.0 as u64)
        + entry.mutations.iter().map(|m| field_len(mutation_len(m))).sum::<usize>()
}

pub(super) fn put_entry(buf: &mut Vec<u8>, entry: &Entry) {
    put_number(1, entry.index.0, buf);
    put_number(2, entry.term.0, buf);
    put_number(3, entry.time.0 as u64, buf);
    put_number(4, entry.revision.0 as u64, buf);
    for mutation in &entry.mutations {
        put_length(5, mutation_len(mutation), buf);
        put_mutation(buf, mutation);
    }
}

pub(super) fn row_len(row: &Row) -> usize {
    number_len(row.position.0)
        + number_len(row.index.0)
        + number_len(row.term.0)
        + number_len(row.time.0 as u64)
        + number_len(row.revision.0 as u64)
        + number_len(u64::from(row.sub))
        + field_len(mutation_len(&row.mutation))
}

pub(super) fn put_row(buf: &mut Vec<u8>, row: &Row) {
    put_number(1, row.position.0, buf);
    put_number(2, row.index.0, buf);
    put_number(3, row.term.0, buf);
    put_number(4, row.time.0 as u64, buf);
    put_number(5, row.revision.0 as u64, buf);
    put_number(6, u64::from(row.sub), buf);
    put_length(7, mutation_len(&row.mutation), buf);
    put_mutation(buf, &row.mutation);
}

/// An entry from its message; keys and values are slices of it.
pub(crate) fn read_entry(message: Bytes, number: u64) -> Result<Entry, FormatError> {
    let entry = file::Entry::decode(message)
        .map_err(|e| FormatError::invalid(format!("record {number} is not an entry: {e}")))?;
    Entry::try_from(entry).map_err(|e| FormatError::invalid(format!("record {number}: {e}")))
}

/// A row from its message; key and value are slices of it.
pub(crate) fn read_row(message: Bytes, number: u64) -> Result<Row, FormatError> {
    let row =
        file::Row::decode(message).map_err(|e| FormatError::invalid(format!("record {number} is not a row: {e}")))?;
    Row::try_from(row).map_err(|e| FormatError::invalid(format!("record {number}: {e}")))
}
