//! Snapshot parts: rows that survived compaction, in position order.
//!
//! A part does not identify the snapshot that it was written for. Equal rows thus give equal content, which is named by
//! its SHA-256 and reused by later snapshots.

use super::error::FormatError;
use super::file::{Body, BodyWriter, BufferPool, EncodedFile, FileReader, assemble};
use super::record::read_row;
use crate::format::DataKey;
use bytes::Bytes;
use netsy_api::file::{FileHeader, Kind};
use netsy_api::ids::{LogIndex, Position};
use netsy_api::log::Row;
use netsy_runtime::low_priority::in_pieces;
use std::sync::Arc;

/// Builds a part. Rows are encoded immediately and not retained.
pub struct PartBuilder {
    cluster_id: String,
    body: BodyWriter,
    span: Option<Span>,
}

#[derive(Clone, Copy)]
struct Span {
    first: Position,
    last: Position,
    first_index: LogIndex,
    last_index: LogIndex,
}

impl PartBuilder {
    /// An empty part of this cluster.
    pub fn new(cluster_id: &str) -> Self {
        Self::with_capacity(cluster_id, 64 << 10)
    }

    /// Capacity that stays unused costs only address space, whereas growing copies the rows.
    pub(crate) fn with_capacity(cluster_id: &str, bytes: usize) -> Self {
        Self { cluster_id: cluster_id.to_string(), body: BodyWriter::with_capacity(bytes), span: None }
    }

    /// Appends a row, which must follow the previous one. Returns its encoded size in bytes.
    pub fn push(&mut self, row: &Row) -> Result<usize, FormatError> {
        check_row(row, self.span.map(|span| (span.last, span.last_index)))?;
        let before = self.body.len();
        self.body.row(row);
        let span = self.span.get_or_insert(Span {
            first: row.position,
            last: row.position,
            first_index: row.index,
            last_index: row.index,
        });
        span.last = row.position;
        span.last_index = row.index;
        Ok(self.body.len() - before)
    }

    /// Bytes so far, uncompressed.
    pub fn bytes(&self) -> usize {
        self.body.len()
    }

    /// Rows so far.
    pub fn rows(&self) -> u64 {
        self.body.records()
    }

    /// Like [`finish`](Self::finish), and leaves an empty part.
    pub(crate) fn take_finished(&mut self) -> Result<FinishedPart, FormatError> {
        let empty = Self::with_capacity(&self.cluster_id, 0);
        std::mem::replace(self, empty).finish()
    }

    /// Finishes the part. Fails if it is empty.
    pub fn finish(self) -> Result<FinishedPart, FormatError> {
        let span = self.span.ok_or_else(|| FormatError::invalid("a snapshot part without rows"))?;
        let body = self.body.finish(Vec::new())?;
        let sha256 = sha256(&body.bytes);
        Ok(FinishedPart { cluster_id: self.cluster_id, span, sha256, body })
    }
}

/// A part whose content and name are final. It is not compressed yet, as the bucket may already have it.
pub struct FinishedPart {
    cluster_id: String,
    span: Span,
    sha256: String,
    body: Body,
}

impl FinishedPart {
    /// SHA-256 of the uncompressed body, 64 hexadecimal digits.
    pub fn sha256(&self) -> &str {
        &self.sha256
    }

    /// Position of the first row.
    pub fn first_position(&self) -> Position {
        self.span.first
    }

    /// The summary of its rows that a manifest records.
    pub fn rows(&self) -> PartRows {
        PartRows {
            first_position: self.span.first,
            last_position: self.span.last,
            rows: self.body.records,
            rows_crc: self.body.records_crc,
            rows_bytes: self.body.records_bytes,
        }
    }

    /// Compresses and encodes the file.
    pub fn encode(&self) -> EncodedPart {
        let header = FileHeader {
            cluster_id: self.cluster_id.clone(),
            first_position: self.span.first.0,
            last_position: self.span.last.0,
            first_index: self.span.first_index.0,
            last_index: self.span.last_index.0,
            ..FileHeader::default()
        };
        let file = assemble(Kind::SnapshotPart, header, &self.body);
        EncodedPart { file, sha256: self.sha256.clone(), rows: self.rows() }
    }
}

/// A summary of a part's rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartRows {
    /// Position of the first row.
    pub first_position: Position,
    /// Position of the last row.
    pub last_position: Position,
    /// Number of rows.
    pub rows: u64,
    /// CRC-64/NVME over their stored frames, uncompressed.
    pub rows_crc: u64,
    /// Length of those frames in bytes.
    pub rows_bytes: u64,
}

/// A part as it is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EncodedPart {
    /// Bytes and checksum.
    pub file: EncodedFile,
    /// SHA-256 of the uncompressed body.
    pub sha256: String,
    /// A summary of its rows.
    pub rows: PartRows,
}

/// A decoded part, whose checksums are valid and whose rows ascend.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartFile {
    /// The cluster's name.
    pub cluster_id: String,
    body: Bytes,
    /// The file's checksum.
    pub checksum: u64,
    /// Stored size in bytes.
    pub bytes: u64,
    /// A summary of its rows.
    pub summary: PartRows,
    /// The rows, in position order. Keys and values are slices of the file's body.
    pub rows: Vec<Row>,
}

impl PartFile {
    /// SHA-256 of the uncompressed body, as in the part's name. Computed on demand, because it costs more than all the
    /// file's CRCs.
    pub fn sha256(&self) -> String {
        sha256(&self.body)
    }
}

/// Decodes a part and validates everything except the SHA-256 in its name.
pub fn decode_part(bytes: &Bytes) -> Result<PartFile, FormatError> {
    decode_part_with(bytes, None)
}

/// Like [`decode_part`], with the key that an encrypted part needs.
pub fn decode_part_with(bytes: &Bytes, key: Option<&DataKey>) -> Result<PartFile, FormatError> {
    decode_opened(bytes, FileReader::open(bytes, Kind::SnapshotPart, key, None)?)
}

/// Like [`decode_part`], but decompresses into a pooled buffer, which stays in use until all the rows are dropped.
pub(crate) fn decode_part_in(
    bytes: &Bytes,
    key: Option<&DataKey>,
    pool: &Arc<BufferPool>,
) -> Result<PartFile, FormatError> {
    decode_opened(bytes, FileReader::open(bytes, Kind::SnapshotPart, key, Some(pool))?)
}

fn decode_opened(bytes: &Bytes, mut file: FileReader) -> Result<PartFile, FormatError> {
    let header = file.header.clone();
    netsy_api::ids::check_name("cluster id", &header.cluster_id).map_err(FormatError::invalid)?;

    let mut rows: Vec<Row> = Vec::with_capacity(file.records_count() as usize);
    while let Some((number, message)) = file.next_record()? {
        let row = read_row(message, number)?;
        check_row(&row, rows.last().map(|row| (row.position, row.index)))?;
        rows.push(row);
    }
    let rows_bytes = file.body_at() as u64;
    let footer = file.finish()?;

    let (Some(first), Some(last)) = (rows.first(), rows.last()) else {
        return Err(FormatError::invalid("a snapshot part without rows"));
    };
    let matches_header = (first.position.0, first.index.0) == (header.first_position, header.first_index)
        && (last.position.0, last.index.0) == (header.last_position, header.last_index);
    if !matches_header {
        return Err(FormatError::invalid("the rows are not those of the header"));
    }

    let summary = PartRows {
        first_position: first.position,
        last_position: last.position,
        rows: rows.len() as u64,
        rows_crc: footer.records_crc,
        rows_bytes,
    };
    Ok(PartFile {
        cluster_id: header.cluster_id,
        body: file.body().clone(),
        checksum: file.checksum,
        bytes: bytes.len() as u64,
        summary,
        rows,
    })
}

fn check_row(row: &Row, before: Option<(Position, LogIndex)>) -> Result<(), FormatError> {
    let (position, index) = before.unwrap_or((Position(0), LogIndex(0)));
    let first_of_entry = row.index > index;
    if row.position <= position || row.index < index || row.index.0 == 0 || row.term.0 == 0 {
        return Err(FormatError::invalid(format!(
            "the row at position {} of entry {} (term {}) after position {position} of entry {index}",
            row.position, row.index, row.term
        )));
    }
    // Every entry has at least one position.
    if first_of_entry && row.position.0 < row.index.0 {
        return Err(FormatError::invalid(format!("entry {} at position {}", row.index, row.position)));
    }
    Ok(())
}

pub(crate) fn sha256(bytes: &[u8]) -> String {
    let mut digest = ring::digest::Context::new(&ring::digest::SHA256);
    in_pieces(bytes).for_each(|piece| digest.update(piece));
    hex::encode(digest.finish().as_ref())
}

#[cfg(test)]
mod tests {
    use super::*;
    use netsy_api::ids::{LeaseId, Revision, Term, UnixMillis};
    use netsy_api::log::Mutation;

    /// A part that is large enough to be compressed, and spans several zstd blocks.
    fn part(byte: u8) -> EncodedPart {
        let mut part = PartBuilder::new("test");
        let mut state = u64::from(byte);
        let mut noise = std::iter::repeat_with(|| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (state >> 56) as u8
        });
        for at in 1..=100 {
            let put = Mutation::Put {
                key: at.to_string().into(),
                value: noise.by_ref().take(2048).chain([byte; 2048]).collect::<Vec<u8>>().into(),
                lease: LeaseId(0),
                create_revision: Revision(at as i64 + 1),
                version: 1,
            };
            let position = Position(at);
            let index = LogIndex(at);
            let revision = Revision(at as i64 + 1);
            let row = Row { position, index, term: Term(1), time: UnixMillis(0), revision, sub: 0, mutation: put };
            part.push(&row).expect("a row");
        }
        let part = part.finish().expect("a part").encode();
        assert!((150_000..300_000).contains(&part.file.bytes.len()), "{}", part.file.bytes.len());
        part
    }

    #[test]
    fn consecutive_parts_reuse_pooled_buffers() {
        let pool = Arc::default();
        let first = decode_part_in(&part(1).file.bytes, None, &pool).expect("the first");
        let second = decode_part_in(&part(2).file.bytes, None, &pool).expect("the second");
        let buffer = first.body.as_ptr();
        let rows = first.rows.clone();
        assert_ne!(buffer, second.body.as_ptr());
        drop(first);
        let third = decode_part_in(&part(3).file.bytes, None, &pool).expect("the third");
        assert_ne!(buffer, third.body.as_ptr(), "the first one's rows are still there");
        drop(rows);
        let fourth = decode_part_in(&part(4).file.bytes, None, &pool).expect("the fourth");
        assert_eq!(buffer, fourth.body.as_ptr());
        assert_eq!((third.sha256(), fourth.sha256()), (part(3).sha256, part(4).sha256));
    }
}
