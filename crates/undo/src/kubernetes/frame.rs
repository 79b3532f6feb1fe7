//! The frame in which an API server stores a compressed value, from Kubernetes 1.38 on.
//!
//! ```text
//! "\0k8s" | algorithm, 1 byte | CRC-32C of all other bytes, 4 bytes, little-endian | body
//!
//! algorithm 0: the body is the value
//! algorithm 1: the body is the value's length as a varint, and then a raw DEFLATE stream
//! ```
//!
//! An API server reads values with and without a frame, so an edited value is written without one.

use crc_fast::{CrcAlgorithm, Digest};
use flate2::bufread::DeflateDecoder;
use prost::encoding::decode_varint;
use std::borrow::Cow;
use std::io::Read;

pub(crate) const MAGIC: &[u8] = b"\0k8s";
const STORED: u8 = 0;
const DEFLATE: u8 = 1;
/// The length has at most three bytes.
const PLAIN_BYTES_MAX: u64 = 1 << 21;

/// The value without its frame, if it has one. `None` for a damaged frame, and for an unknown algorithm.
pub(crate) fn unframed(value: &[u8]) -> Option<Cow<'_, [u8]>> {
    let Some(rest) = value.strip_prefix(MAGIC) else { return Some(value.into()) };
    let (algorithm, rest) = rest.split_first()?;
    let (stated_checksum, body) = rest.split_first_chunk()?;
    if u32::from_le_bytes(*stated_checksum) != checksum(*algorithm, body) {
        return None;
    }

    match *algorithm {
        STORED => Some(body.into()),
        DEFLATE => inflate(body).map(Cow::Owned),
        _ => None,
    }
}

fn checksum(algorithm: u8, body: &[u8]) -> u32 {
    let mut digest = Digest::new(CrcAlgorithm::Crc32Iscsi);
    for part in [MAGIC, &[algorithm], body] {
        digest.update(part);
    }
    digest.finalize() as u32
}

fn inflate(mut body: &[u8]) -> Option<Vec<u8>> {
    let length = decode_varint(&mut body).ok().filter(|length| *length <= PLAIN_BYTES_MAX)?;
    let mut plain = Vec::with_capacity(length as usize);

    // One more byte shows a stream that is longer than it states.
    DeflateDecoder::new(body).take(length + 1).read_to_end(&mut plain).ok()?;
    (plain.len() as u64 == length).then_some(plain)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use flate2::Compression;
    use flate2::bufread::DeflateEncoder;

    pub(crate) fn frame(algorithm: u8, body: &[u8]) -> Vec<u8> {
        [MAGIC, &[algorithm], &checksum(algorithm, body).to_le_bytes(), body].concat()
    }

    fn deflated(plain: &[u8], stated_length: usize) -> Vec<u8> {
        let mut body = vec![];
        prost::encoding::encode_varint(stated_length as u64, &mut body);
        DeflateEncoder::new(plain, Compression::fast()).read_to_end(&mut body).unwrap();
        frame(DEFLATE, &body)
    }

    pub(crate) fn compressed(plain: &[u8]) -> Vec<u8> {
        deflated(plain, plain.len())
    }

    #[test]
    fn both_algorithms_yield_the_value() {
        let plain = b"text ".repeat(300);
        for value in [plain.clone(), frame(STORED, &plain), compressed(&plain)] {
            assert_eq!(unframed(&value).as_deref(), Some(&plain[..]));
        }
    }

    #[test]
    fn a_frame_that_an_api_server_would_refuse_has_no_value() {
        let whole = compressed(b"value");
        assert!((MAGIC.len()..whole.len()).all(|length| unframed(&whole[..length]).is_none()));

        let mut damaged = frame(STORED, b"value");
        damaged[9] ^= 1;
        let huge = vec![0; 3 << 20];
        for value in [damaged, frame(2, b"value"), deflated(b"value", 4), deflated(b"value", 6), compressed(&huge)] {
            assert_eq!(unframed(&value), None);
        }
    }

    #[test]
    fn fuzz_frames() {
        let seed = compressed(&b"text ".repeat(300));
        let decode = |body: &[u8]| netsy_fuzz::Verdict::from(&unframed(&frame(DEFLATE, body)).ok_or(()));
        let report = netsy_fuzz::run("Kubernetes frame", &[seed[9..].to_vec()], 2000, decode);
        assert!(report.accepted > 0 && report.accepted < report.inputs);
    }
}
