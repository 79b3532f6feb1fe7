//! Protobuf's wire format, for messages without generated code.

use bytes::Buf;
use prost::encoding::{WireType, decode_key, decode_varint, encode_key, encode_varint};

#[derive(Clone, Copy)]
pub(crate) enum Field<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

/// Each field with its number. `None` unless all of `input` is a message.
pub(crate) fn fields(mut input: &[u8]) -> Option<Vec<(u64, Field<'_>)>> {
    let mut fields = vec![];
    while !input.is_empty() {
        fields.push(next(&mut input)?);
    }
    Some(fields)
}

/// Each field's number, and its encoding with the tag.
pub(crate) fn encoded_fields(mut input: &[u8]) -> Option<Vec<(u64, &[u8])>> {
    let mut fields = vec![];
    while !input.is_empty() {
        let start = input;
        let (number, _) = next(&mut input)?;
        fields.push((number, &start[..start.len() - input.len()]));
    }
    Some(fields)
}

/// The string or message in the first field with the `wanted` number.
pub(crate) fn bytes_of<'a>(fields: &[(u64, Field<'a>)], wanted: u64) -> Option<&'a [u8]> {
    let (_, field) = fields.iter().find(|(number, _)| *number == wanted)?;
    match *field {
        Field::Bytes(bytes) => Some(bytes),
        Field::Number(_) => None,
    }
}

/// The integer in the first field with the `wanted` number, or protobuf's default of 0.
pub(crate) fn number_of(fields: &[(u64, Field<'_>)], wanted: u64) -> i64 {
    match fields.iter().find(|(number, _)| *number == wanted) {
        Some((_, Field::Number(value))) => *value as i64,
        _ => 0,
    }
}

/// A field that holds a string or a message.
pub(crate) fn encode(number: u32, bytes: &[u8]) -> Vec<u8> {
    let mut encoded = vec![];
    encode_key(number, WireType::LengthDelimited, &mut encoded);
    encode_varint(bytes.len() as u64, &mut encoded);
    encoded.extend_from_slice(bytes);
    encoded
}

/// A field that holds an integer.
pub(crate) fn encode_number(number: u32, value: i64) -> Vec<u8> {
    let mut encoded = vec![];
    encode_key(number, WireType::Varint, &mut encoded);
    encode_varint(value as u64, &mut encoded);
    encoded
}

/// Consumes one field, and returns it with its number. `None` if it is malformed or a group, which Kubernetes never
/// uses.
fn next<'a>(input: &mut &'a [u8]) -> Option<(u64, Field<'a>)> {
    let (number, wire_type) = decode_key(input).ok()?;
    let field = match wire_type {
        WireType::Varint => Field::Number(decode_varint(input).ok()?),
        WireType::SixtyFourBit => Field::Number(input.try_get_u64_le().ok()?),
        WireType::ThirtyTwoBit => Field::Number(input.try_get_u32_le().ok()?.into()),
        WireType::LengthDelimited => {
            let length = usize::try_from(decode_varint(input).ok()?).ok()?;
            Field::Bytes(input.split_off(..length)?)
        }
        WireType::StartGroup | WireType::EndGroup => return None,
    };
    Some((number.into(), field))
}
