//! Protobuf's wire format, for messages without generated code.

#[derive(Clone, Copy)]
pub(super) enum Field<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

/// Each field with its number. `None` unless all of `input` is a message.
pub(super) fn fields(mut input: &[u8]) -> Option<Vec<(u64, Field<'_>)>> {
    let mut fields = vec![];
    while !input.is_empty() {
        fields.push(next(&mut input)?);
    }
    Some(fields)
}

/// Each field's number, and its encoding with the tag.
pub(super) fn encoded_fields(mut input: &[u8]) -> Option<Vec<(u64, &[u8])>> {
    let mut fields = vec![];
    while !input.is_empty() {
        let start = input;
        let (number, _) = next(&mut input)?;
        fields.push((number, &start[..start.len() - input.len()]));
    }
    Some(fields)
}

pub(super) fn bytes_of<'a>(fields: &[(u64, Field<'a>)], wanted: u64) -> Option<&'a [u8]> {
    match fields.iter().find(|field| field.0 == wanted)?.1 {
        Field::Bytes(bytes) => Some(bytes),
        Field::Number(_) => None,
    }
}

/// 0 if it is absent.
pub(super) fn number_of(fields: &[(u64, Field<'_>)], wanted: u64) -> i64 {
    match fields.iter().find(|field| field.0 == wanted) {
        Some((_, Field::Number(number))) => *number as i64,
        _ => 0,
    }
}

/// A field that holds a string or a message.
pub(super) fn encode(number: u32, bytes: &[u8]) -> Vec<u8> {
    let mut encoded = vec![];
    prost::encoding::encode_key(number, prost::encoding::WireType::LengthDelimited, &mut encoded);
    prost::encoding::encode_varint(bytes.len() as u64, &mut encoded);
    encoded.extend_from_slice(bytes);
    encoded
}

fn next<'a>(input: &mut &'a [u8]) -> Option<(u64, Field<'a>)> {
    let little_endian = |bytes: &[u8]| bytes.iter().rev().fold(0_u64, |sum, byte| (sum << 8) | u64::from(*byte));
    let tag = varint(input).filter(|tag| *tag >= 8)?;
    let field = match tag & 7 {
        0 => Field::Number(varint(input)?),
        1 => Field::Number(little_endian(take(input, 8)?)),
        2 => {
            let length = varint(input)?;
            Field::Bytes(take(input, length)?)
        }
        5 => Field::Number(little_endian(take(input, 4)?)),
        _ => return None,
    };
    Some((tag >> 3, field))
}

fn varint(input: &mut &[u8]) -> Option<u64> {
    let length = input.iter().take(10).position(|byte| *byte < 0x80)? + 1;
    Some(take(input, length as u64)?.iter().rev().fold(0, |sum, byte| (sum << 7) | u64::from(*byte & 0x7f)))
}

fn take<'a>(input: &mut &'a [u8], length: u64) -> Option<&'a [u8]> {
    let whole: &'a [u8] = input;
    let (taken, rest) = whole.split_at_checked(usize::try_from(length).ok()?)?;
    *input = rest;
    Some(taken)
}
