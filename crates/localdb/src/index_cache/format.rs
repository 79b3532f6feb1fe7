//! The encoding of the index cache and of its deletion log. Both are sequences of frames:
//!
//! ```text
//! frame     | 4 length | 8 XXH3-64 of the payload, with the format version as seed | payload |      little-endian
//! rows      | row ... |
//! row       | 11 columns | 8 checksum | bytes shared with the previous key | length | rest of the key | record value |
//! deletion  | commit count | position ... |
//! ```
//!
//! Numbers without a size are varints. A column is the zigzag-encoded difference from the previous row of its frame.

use crate::row_codec::{Columns, RowHead};
use bytes::Buf;
use netsy_api::ids::{LogIndex, Position, Revision, Term, UnixMillis};
use prost::encoding::{decode_varint, encode_varint};
use std::fs::File;
use std::io::{self, BufReader, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// A file of another version has no valid frame, and is built again.
const VERSION: u64 = 1;
const HEADER_BYTES: usize = 12;
const READ_BYTES: usize = 256 << 10;

/// Appends frames to a file.
pub(super) struct FrameWriter {
    file: File,
    last_start: u64,
    pub end: u64,
}

impl FrameWriter {
    /// Creates the file if needed, and cuts it off at `end`.
    pub(super) fn open(path: &Path, end: u64) -> io::Result<Self> {
        let file = File::options().write(true).create(true).truncate(false).open(path)?;
        file.set_len(end).map(|()| Self { file, last_start: end, end })
    }

    pub(super) fn append(&mut self, payload: &[u8]) -> io::Result<()> {
        let length = u32::try_from(payload.len()).map_err(io::Error::other)?;
        let frame = [&length.to_le_bytes()[..], &xxh3_64_with_seed(payload, VERSION).to_le_bytes(), payload].concat();
        self.file.write_all_at(&frame, self.end)?;
        self.last_start = self.end;
        self.end += frame.len() as u64;
        Ok(())
    }

    pub(super) fn remove_last(&mut self) -> io::Result<()> {
        self.end = self.last_start;
        self.file.set_len(self.end)
    }
}

/// Reads a file's frames up to the first that is torn, damaged or unreadable.
pub(super) struct FrameReader {
    file: BufReader<File>,
    payload: Vec<u8>,
    /// The end of the last frame returned.
    pub end: u64,
}

impl FrameReader {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        Ok(Self { file: BufReader::with_capacity(READ_BYTES, File::open(path)?), payload: Vec::new(), end: 0 })
    }

    pub(super) fn next(&mut self) -> Option<&[u8]> {
        let mut header = [0; HEADER_BYTES];
        self.file.read_exact(&mut header).ok()?;
        let mut header = &header[..];
        let length = header.get_u32_le();
        let checksum = header.get_u64_le();
        self.payload.clear();
        self.file.by_ref().take(length.into()).read_to_end(&mut self.payload).ok()?;
        (self.payload.len() == length as usize && xxh3_64_with_seed(&self.payload, VERSION) == checksum).then(|| {
            self.end += (HEADER_BYTES + self.payload.len()) as u64;
            &self.payload[..]
        })
    }
}

/// Encodes or decodes the rows of one frame. It holds the previous row.
#[derive(Default)]
pub(super) struct RowCodec {
    columns: [i64; 11],
    key: Vec<u8>,
}

impl RowCodec {
    /// Appends a row: its numbers as zigzag differences from the previous row, and its key without the common prefix.
    pub(super) fn encode(&mut self, row: &Columns<'_>, checksum: u64, out: &mut Vec<u8>) {
        let RowHead { position, index, term, time, revision, sub } = row.head;
        let columns = [
            position.0 as i64,
            index.0 as i64,
            term.0 as i64,
            time.0,
            revision.0,
            sub.into(),
            row.kind,
            row.create_revision.unwrap_or(0),
            row.version.unwrap_or(0),
            row.lease.unwrap_or(0),
            row.value_bytes as i64,
        ];
        for (column, previous) in columns.into_iter().zip(std::mem::replace(&mut self.columns, columns)) {
            let difference = column.wrapping_sub(previous);
            encode_varint((difference << 1 ^ difference >> 63) as u64, out);
        }
        out.extend(checksum.to_le_bytes());

        let key = row.key.unwrap_or_default();
        let prefix_len = key.iter().zip(&self.key).take_while(|(new, old)| new == old).count();
        encode_varint(prefix_len as u64, out);
        encode_varint((key.len() - prefix_len) as u64, out);
        out.extend_from_slice(&key[prefix_len..]);
        key.clone_into(&mut self.key);

        if row.is_record() {
            out.extend_from_slice(row.value.unwrap_or_default());
        }
    }

    /// Takes the next row and its checksum from `bytes`. NULL columns come back as 0, or as an empty key.
    pub(super) fn decode<'a, 'b: 'a>(&'a mut self, bytes: &mut &'b [u8]) -> Option<(Columns<'a>, u64)> {
        for column in &mut self.columns {
            let zigzag = decode_varint(bytes).ok()?;
            *column = column.wrapping_add((zigzag >> 1) as i64 ^ -((zigzag & 1) as i64));
        }
        let checksum = bytes.try_get_u64_le().ok()?;

        let prefix_len = decode_varint(bytes).ok()?;
        let suffix_len = decode_varint(bytes).ok()?;
        self.key.truncate(prefix_len as usize);
        self.key.extend_from_slice(bytes.split_off(..suffix_len as usize)?);

        let [position, index, term, time, revision, sub, kind, create, version, lease, value_bytes] = self.columns;
        let mut row = Columns {
            head: RowHead {
                position: Position(position as u64),
                index: LogIndex(index as u64),
                term: Term(term as u64),
                time: UnixMillis(time),
                revision: Revision(revision),
                sub: sub as u32,
            },
            kind,
            key: Some(&self.key),
            create_revision: Some(create),
            version: Some(version),
            lease: Some(lease),
            value_bytes: value_bytes as u64,
            value: None,
        };

        if row.is_record() {
            row.value = Some(bytes.split_off(..value_bytes as usize)?);
        }
        Some((row, checksum))
    }
}

/// `commits` is the database's commit count once the rows are deleted.
pub(super) fn encode_deletion(commits: u64, positions: &[Position]) -> Vec<u8> {
    let mut out = Vec::new();
    encode_varint(commits, &mut out);
    for position in positions {
        encode_varint(position.0, &mut out);
    }
    out
}

pub(super) fn decode_deletion(mut bytes: &[u8]) -> Option<(u64, impl Iterator<Item = u64>)> {
    let mut numbers = std::iter::from_fn(move || decode_varint(&mut bytes).ok());
    Some((numbers.next()?, numbers))
}
