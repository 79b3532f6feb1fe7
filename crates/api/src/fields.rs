//! Encodes protobuf fields directly, for paths where building a message for `prost` would cost more than encoding it.
//!
//! The bytes are those that `prost` writes. Field numbers must be below 16, so that a field's key is one byte.

use bytes::BufMut;
use prost::encoding::{WireType, encode_varint, encoded_len_varint};

#[inline]
fn put_key(field: u8, wire_type: WireType, out: &mut impl BufMut) {
    out.put_u8(field << 3 | wire_type as u8);
}

/// The size of what [`put_number`] writes.
#[inline]
pub fn number_len(number: u64) -> usize {
    if number == 0 { 0 } else { 1 + encoded_len_varint(number) }
}

/// Writes a varint field, unless it is 0. Cast a signed number.
#[inline]
pub fn put_number(field: u8, number: u64, out: &mut impl BufMut) {
    if number != 0 {
        put_key(field, WireType::Varint, out);
        encode_varint(number, out);
    }
}

/// The size of a length-delimited field with `length` bytes of content.
#[inline]
pub fn field_len(length: usize) -> usize {
    1 + encoded_len_varint(length as u64) + length
}

/// Begins a length-delimited field, even an empty one. Its `length` bytes must follow.
#[inline]
pub fn put_length(field: u8, length: usize, out: &mut impl BufMut) {
    put_key(field, WireType::LengthDelimited, out);
    encode_varint(length as u64, out);
}

/// The size of what [`put_bytes`] writes.
#[inline]
pub fn bytes_len(bytes: &[u8]) -> usize {
    if bytes.is_empty() { 0 } else { field_len(bytes.len()) }
}

/// Writes a bytes field, unless it is empty.
#[inline]
pub fn put_bytes(field: u8, bytes: &[u8], out: &mut impl BufMut) {
    if !bytes.is_empty() {
        put_length(field, bytes.len(), out);
        out.put_slice(bytes);
    }
}
