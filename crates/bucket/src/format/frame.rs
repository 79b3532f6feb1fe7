//! The frame in which every message of a file is stored: `uvarint(length) message crc`.

use super::crc;
use super::error::FormatError;
use bytes::Bytes;
use prost::encoding::encode_varint;

/// Bytes of a stored checksum.
pub(super) const CRC_BYTES: usize = 8;
/// The smallest frame: a zero length and a checksum.
pub(super) const FRAME_BYTES_MIN: usize = 1 + CRC_BYTES;

/// Reads a LEB128 number and its length. Returns `None` if it is truncated, not minimal, or wider than 64 bits.
pub(super) fn read_varint(bytes: &[u8]) -> Option<(u64, usize)> {
    let mut value = 0u64;
    for (i, &byte) in bytes.iter().take(10).enumerate() {
        if i == 9 && byte > 1 {
            return None;
        }
        value |= u64::from(byte & 0x7f) << (7 * i);
        if byte < 0x80 {
            return if i > 0 && byte == 0 { None } else { Some((value, i + 1)) };
        }
    }
    None
}

/// Appends the frame of a message of `len` bytes that `write` appends.
pub(super) fn put_frame(buf: &mut Vec<u8>, len: usize, write: impl FnOnce(&mut Vec<u8>)) {
    buf.reserve(len + 10 + CRC_BYTES);
    let start = buf.len();
    encode_varint(len as u64, buf);
    let message = buf.len();
    write(buf);
    debug_assert_eq!(buf.len() - message, len, "a message is as long as was computed");
    let crc = crc::mask(crc::checksum(&buf[start..]));
    buf.extend_from_slice(&crc.to_le_bytes());
}

/// Reads consecutive frames.
pub(super) struct FrameReader {
    bytes: Bytes,
    at: usize,
}

impl FrameReader {
    pub(super) fn new(bytes: Bytes) -> Self {
        Self { bytes, at: 0 }
    }

    /// Bytes read so far.
    pub(super) fn at(&self) -> usize {
        self.at
    }

    pub(super) fn remaining(&self) -> usize {
        self.bytes.len() - self.at
    }

    /// Returns the next message after verifying its checksum. `what` names it in errors.
    pub(super) fn next(&mut self, what: impl Fn() -> String, len_max: usize) -> Result<Bytes, FormatError> {
        let rest = &self.bytes[self.at..];
        let damaged = |reason: String| FormatError::damaged(format!("{} at byte {}: {reason}", what(), self.at));

        let (len, len_bytes) =
            read_varint(rest).ok_or_else(|| damaged("its length is truncated or not a number".to_string()))?;
        let available = rest
            .len()
            .checked_sub(len_bytes + CRC_BYTES)
            .ok_or_else(|| damaged(format!("only {} bytes are left", rest.len())))?;
        if len > available as u64 {
            return Err(damaged(format!("it should have {len} bytes, {available} are left")));
        }
        if len > len_max as u64 {
            return Err(FormatError::too_large(format!(
                "{} at byte {} has {len} bytes, at most {len_max} are read",
                what(),
                self.at
            )));
        }

        let end = len_bytes + len as usize;
        let stored = u64::from_le_bytes(rest[end..end + CRC_BYTES].try_into().unwrap_or_default());
        let computed = crc::mask(crc::checksum(&rest[..end]));
        if stored != computed {
            return Err(damaged(format!("its checksum is {computed:016x}, expected {stored:016x}")));
        }

        let message = self.bytes.slice(self.at + len_bytes..self.at + end);
        self.at += end + CRC_BYTES;
        Ok(message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn varints_round_trip_and_are_canonical() {
        for value in [0, 1, 127, 128, 16_383, 16_384, u64::from(u32::MAX), u64::MAX] {
            let mut buf = Vec::new();
            encode_varint(value, &mut buf);
            assert_eq!(read_varint(&buf), Some((value, buf.len())));
            assert_eq!(read_varint(&buf[..buf.len() - 1]), None);
        }
        assert_eq!(read_varint(&[0x80, 0x00]), None, "0 in two bytes");
        assert_eq!(read_varint(&[0xff; 10]), None, "more than 64 bits");
        assert_eq!(read_varint(&[0xff; 11]), None);
    }
}
