//! A file of schema 3: one of schema 2 whose stored body is encrypted.
//!
//! ```text
//! frame(header)  frame(key ID)  encrypted body  crc
//! ```
//!
//! Both frames are the associated data. The checksum covers the ciphertext, so damage is found without a key.

use super::error::FormatError;
use super::file::{EncodedFile, read_header};
use super::frame::{CRC_BYTES, FrameReader, put_frame};
use super::{SCHEMA_VERSION, crc};
use crate::format::{DataKey, stream};
use bytes::Bytes;
use netsy_api::file::FileHeader;
use netsy_objects::layout::KeyId;
use prost::Message;

pub(crate) const ENCRYPTED_SCHEMA_VERSION: u32 = 3;

/// What a file's header shows of its content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protection {
    /// It has no records, like a seal, and needs no encryption.
    Empty,
    Plaintext,
    Encrypted(KeyId),
}

impl Protection {
    /// `bytes` may be only a prefix of the file.
    pub(crate) fn of(bytes: &Bytes) -> Result<Self, FormatError> {
        let (header, end) = read_header(bytes)?;
        Ok(match header.schema_version {
            ENCRYPTED_SCHEMA_VERSION => Self::Encrypted(read_key_id(bytes, end)?.0),
            _ if header.records_count == 0 => Self::Empty,
            _ => Self::Plaintext,
        })
    }

    pub(crate) fn key_id(self) -> Option<KeyId> {
        if let Self::Encrypted(id) = self { Some(id) } else { None }
    }
}

/// The key ID that follows the header, and where the body begins.
fn read_key_id(bytes: &Bytes, header_end: usize) -> Result<(KeyId, usize), FormatError> {
    let mut frames = FrameReader::new(bytes.slice(header_end..));
    let id = frames.next(|| "key ID".to_owned(), size_of::<KeyId>())?;
    let id = id[..].try_into().map_err(|_| FormatError::invalid(format!("a key ID of {} bytes", id.len())))?;
    Ok((KeyId(id), header_end + frames.at()))
}

/// Encrypts a file of schema 2, or returns it if there is no key. No two calls give the same bytes.
pub(crate) fn encrypt(file: EncodedFile, key: Option<&DataKey>) -> Result<EncodedFile, FormatError> {
    let Some(key) = key else { return Ok(file) };
    let (header, header_end) = read_header(&file.bytes)?;
    let mut frames = header_frame(header, ENCRYPTED_SCHEMA_VERSION);
    put_frame(&mut frames, size_of::<KeyId>(), |buf| buf.extend_from_slice(&key.id().0));
    let stored = &file.bytes[header_end..file.bytes.len() - CRC_BYTES];
    let mut buf = Vec::with_capacity(frames.len() + stored.len() + stream::overhead(stored.len()) + CRC_BYTES);
    buf.extend_from_slice(&frames);
    stream::encrypt(key.content(), &frames, stored, &mut buf).map_err(FormatError::invalid)?;
    Ok(with_checksum(buf))
}

/// Appends the stored body of `content`, a file without its checksum, to `out`.
pub(super) fn decrypt_body(
    content: &Bytes,
    header_end: usize,
    key: Option<&DataKey>,
    out: &mut Vec<u8>,
) -> Result<(), FormatError> {
    let (id, body_start) = read_key_id(content, header_end)?;
    let key = key.filter(|key| key.id() == id);
    let key = key.ok_or_else(|| FormatError::unsupported(format!("it is encrypted with data key {id}")))?;
    let (frames, body) = content.split_at(body_start);
    stream::decrypt(key.content(), frames, body, out)
        .map_err(|_| FormatError::invalid("its checksum matches, but it fails authentication: it was changed"))
}

/// The file of schema 2 that was encrypted. The caller has verified the checksum.
pub(crate) fn decrypt(bytes: &Bytes, key: &DataKey) -> Result<Bytes, FormatError> {
    let content = bytes.slice(..bytes.len().saturating_sub(CRC_BYTES));
    let (header, header_end) = read_header(&content)?;
    let mut buf = header_frame(header, SCHEMA_VERSION);
    decrypt_body(&content, header_end, Some(key), &mut buf)?;
    Ok(with_checksum(buf).bytes)
}

pub(super) fn header_frame(header: FileHeader, schema_version: u32) -> Vec<u8> {
    let header = FileHeader { schema_version, ..header };
    let mut buf = vec![];
    put_frame(&mut buf, header.encoded_len(), |buf| header.encode_raw(buf));
    buf
}

pub(super) fn with_checksum(mut buf: Vec<u8>) -> EncodedFile {
    let checksum = crc::checksum(&buf);
    buf.extend_from_slice(&checksum.to_le_bytes());
    EncodedFile { bytes: buf.into(), checksum }
}
