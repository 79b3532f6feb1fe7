//! Netsy 1.0's data files (schema 0), which are read but never written.
//!
//! The header, each record and the footer are `uvarint(length) message`. With compression, everything after the header
//! is one zstd stream. A checksum is the CRC-64/XZ of the message, re-encoded without its `crc` field.

use super::error::FormatError;
use super::frame::read_varint;
use bytes::Bytes;
use crc_fast::CrcAlgorithm;
use netsy_api::legacy::{FileFooter, FileHeader, Record};
use prost::Message;
use std::io::{self, Read};

/// The largest message Netsy 1.0 itself reads, in bytes.
pub const MESSAGE_BYTES_MAX: usize = 4 << 20;
/// The largest body that is decompressed, in bytes.
const BODY_BYTES_MAX: usize = 1 << 30;
/// The values of a header's `compression`.
const UNCOMPRESSED: i32 = 1;
const ZSTD: i32 = 2;

/// A Netsy 1.0 file and its errors, so that `netsy inspect` can print damaged files too.
#[derive(Clone, Debug)]
pub struct LegacyFile {
    /// First message.
    pub header: FileHeader,
    /// The records, up to the first undecodable one.
    pub records: Vec<Record>,
    /// Last message, if it could be read.
    pub footer: Option<FileFooter>,
    /// Every error found; empty for a valid file.
    pub faults: Vec<String>,
}

/// Whether the bytes begin with a schema 0 header.
pub fn is_legacy(bytes: &[u8]) -> bool {
    let Some((len, len_bytes)) = read_varint(bytes) else { return false };
    let Some(message) = (len_bytes as u64)
        .checked_add(len)
        .filter(|&end| len > 0 && end <= bytes.len() as u64)
        .and_then(|end| bytes.get(len_bytes..end as usize))
    else {
        return false;
    };
    FileHeader::decode(message).is_ok_and(|h| h.schema_version == 0 && (1..=2).contains(&h.kind))
}

/// Reads as much of a Netsy 1.0 file as possible. Fails only if the header is unreadable.
pub fn read_legacy(bytes: &Bytes) -> Result<LegacyFile, FormatError> {
    let mut at = 0;
    let message = next(bytes, &mut at).map_err(|e| FormatError::damaged(format!("header: {e}")))?;
    let header = FileHeader::decode(message)
        .map_err(|e| FormatError::invalid(format!("header is no schema 0 header message: {e}")))?;

    let mut file = LegacyFile { header, records: Vec::new(), footer: None, faults: Vec::new() };
    file.check("the header's checksum", file.header.crc, crc(&FileHeader { crc: 0, ..file.header.clone() }));

    let rest = bytes.slice(at..);
    let body = match file.header.compression {
        UNCOMPRESSED => rest,
        ZSTD => match decompress(&rest) {
            Ok(body) => body,
            Err(fault) => {
                file.faults.push(fault.to_string());
                return Ok(file);
            }
        },
        other => {
            file.faults.push(format!("compression {other} is not known"));
            return Ok(file);
        }
    };

    file.read_body(&body);
    Ok(file)
}

impl LegacyFile {
    fn check(&mut self, what: &str, stored: u64, computed: u64) {
        if stored != computed {
            self.faults.push(format!("{what} is {computed:016x}, stored is {stored:016x}"));
        }
    }

    /// Reads the records and the footer. A wrong checksum only adds to `faults`, but an undecodable message ends the
    /// read.
    fn read_body(&mut self, body: &Bytes) {
        let mut at = 0;
        let mut digest = crc_fast::Digest::new(CrcAlgorithm::Crc64Xz);
        let count = self.header.records_count;
        if count < 0 || count as u64 > body.len() as u64 {
            self.faults.push(format!("the header names {count} records in {} bytes", body.len()));
            return;
        }

        for number in 0..count {
            let start = at;
            let record =
                match next(body, &mut at).and_then(|message| Record::decode(message).map_err(BodyError::NoRecord)) {
                    Ok(record) => record,
                    Err(e) => {
                        self.faults.push(format!("record {number} at byte {start}: {e}"));
                        return;
                    }
                };
            let without_crc = Record { crc: 0, ..record.clone() }.encode_to_vec();
            digest.update(&without_crc);
            self.check(&format!("record {number}'s checksum"), record.crc, xz(&without_crc));
            self.records.push(record);
        }

        let footer =
            match next(body, &mut at).and_then(|message| FileFooter::decode(message).map_err(BodyError::NoFooter)) {
                Ok(footer) => footer,
                Err(e) => {
                    self.faults.push(format!("footer: {e}"));
                    return;
                }
            };

        self.check("the footer's checksum", footer.crc, crc(&FileFooter { crc: 0, ..footer }));
        self.check("the records' checksum", footer.records_crc, digest.finalize());
        let first = self.records.first().map_or(0, |record| record.revision);
        let last = self.records.last().map_or(0, |record| record.revision);
        if (first, last) != (footer.first_revision, footer.last_revision) {
            self.faults.push(format!(
                "the footer names revisions {} to {}, the records are {first} to {last}",
                footer.first_revision, footer.last_revision
            ));
        }
        if at < body.len() {
            self.faults.push(format!("{} bytes behind the footer", body.len() - at));
        }

        self.footer = Some(footer);
    }
}

pub(super) fn xz(bytes: &[u8]) -> u64 {
    crc_fast::checksum(CrcAlgorithm::Crc64Xz, bytes)
}

pub(super) fn crc(message: &impl Message) -> u64 {
    xz(&message.encode_to_vec())
}

/// Why the rest of a file cannot be read.
#[derive(Debug, thiserror::Error)]
enum BodyError {
    #[error("its length is cut off or not a number")]
    NoLength,
    #[error("it should have {len} bytes, {available} are left")]
    Truncated { len: u64, available: usize },
    #[error("it has {len} bytes, at most {max} are read", max = MESSAGE_BYTES_MAX)]
    MessageTooLarge { len: u64 },
    #[error("no record: {0}")]
    NoRecord(prost::DecodeError),
    #[error("no footer: {0}")]
    NoFooter(prost::DecodeError),
    #[error("the compressed body: {0}")]
    Decoder(io::Error),
    #[error("the compressed body after {after} bytes: {error}")]
    Compressed { after: usize, error: io::Error },
    #[error("the body has more than {max} bytes", max = BODY_BYTES_MAX)]
    TooLarge,
}

fn next(bytes: &Bytes, at: &mut usize) -> Result<Bytes, BodyError> {
    let rest = &bytes[*at..];
    let (len, len_bytes) = read_varint(rest).ok_or(BodyError::NoLength)?;
    let available = rest.len() - len_bytes;
    if len > available as u64 {
        return Err(BodyError::Truncated { len, available });
    }
    if len > MESSAGE_BYTES_MAX as u64 {
        return Err(BodyError::MessageTooLarge { len });
    }
    let start = *at + len_bytes;
    *at = start + len as usize;
    Ok(bytes.slice(start..*at))
}

/// Go's encoder writes streams without a content size, so the size is found by decompressing.
fn decompress(stored: &[u8]) -> Result<Bytes, BodyError> {
    let mut body = Vec::new();
    let decoder = zstd::stream::read::Decoder::new(stored).map_err(BodyError::Decoder)?;
    decoder
        .take(BODY_BYTES_MAX as u64 + 1)
        .read_to_end(&mut body)
        .map_err(|error| BodyError::Compressed { after: body.len(), error })?;
    if body.len() > BODY_BYTES_MAX {
        return Err(BodyError::TooLarge);
    }
    Ok(body.into())
}
