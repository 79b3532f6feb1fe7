//! Reads CBOR (RFC 8949) as JSON, for display.

use serde_json::{Map, Value};

/// The tag "self-described CBOR", with which Kubernetes starts its values.
const MAGIC: &[u8] = &[0xd9, 0xd9, 0xf7];
const BREAK: u8 = 0xff;
const INDEFINITE: u8 = 31;
const DEPTH_MAX: usize = 100;

/// `None` unless the whole value is one map or one self-described item. Much else is valid CBOR by chance.
pub(super) fn decode(mut value: &[u8]) -> Option<Value> {
    if !value.starts_with(MAGIC) && *value.first()? >> 5 != 5 {
        return None;
    }
    let decoded = item(&mut value, DEPTH_MAX)?;
    value.is_empty().then_some(decoded)
}

pub(super) fn take<'a>(input: &mut &'a [u8], length: u64) -> Option<&'a [u8]> {
    let whole: &'a [u8] = input;
    let (taken, rest) = whole.split_at_checked(usize::try_from(length).ok()?)?;
    *input = rest;
    Some(taken)
}

fn item(input: &mut &[u8], depth: usize) -> Option<Value> {
    let (depth, head) = (depth.checked_sub(1)?, take(input, 1)?[0]);
    let (major, info) = (head >> 5, head & 31);
    let argument: u64 = match info {
        0..24 => u64::from(info),
        24..28 => take(input, 1_u64 << (info - 24))?.iter().fold(0, |sum, byte| (sum << 8) | u64::from(*byte)),
        INDEFINITE if (2..=5).contains(&major) => 0,
        _ => return None,
    };
    let length = (info != INDEFINITE).then_some(argument);
    Some(match (major, info) {
        (0, _) => Value::from(argument),
        (1, _) => Value::from(-1 - i64::try_from(argument).ok()?),
        (2 | 3, INDEFINITE) => {
            let chunks = items(input, None, depth)?;
            Value::from(chunks.iter().map(Value::as_str).collect::<Option<String>>()?)
        }
        // Kubernetes writes its strings as byte strings.
        (2 | 3, _) => string(take(input, argument)?),
        (4, _) => Value::Array(items(input, length, depth)?),
        (5, _) => {
            let mut flat = items(input, length.map(|pairs| pairs.saturating_mul(2)), depth)?.into_iter();
            let mut map = Map::new();
            while let Some(name) = flat.next() {
                // Each level of nested names would double the length of the escaped text.
                if name.is_object() || name.is_array() {
                    return None;
                }
                map.insert(name.as_str().map_or_else(|| name.to_string(), str::to_owned), flat.next()?);
            }
            Value::Object(map)
        }
        (6, _) => item(input, depth)?,
        (_, 20 | 21) => Value::Bool(info == 21),
        (_, 22 | 23) => Value::Null,
        (_, 25) => Value::from(half(argument)),
        (_, 26) => Value::from(f32::from_bits(argument as u32)),
        (_, 27) => Value::from(f64::from_bits(argument)),
        _ => return None,
    })
}

/// Without a length, the items end at a break.
fn items(input: &mut &[u8], length: Option<u64>, depth: usize) -> Option<Vec<Value>> {
    let mut items = vec![];
    while length != Some(items.len() as u64) {
        if length.is_none() && input.first() == Some(&BREAK) {
            take(input, 1)?;
            break;
        }
        items.push(item(input, depth)?);
    }
    Some(items)
}

/// Bytes that are not UTF-8 are escaped.
pub(super) fn string(bytes: &[u8]) -> Value {
    Value::String(std::str::from_utf8(bytes).map_or_else(|_| bytes.escape_ascii().to_string(), str::to_owned))
}

/// An IEEE 754 number of 16 bits.
fn half(bits: u64) -> f64 {
    let (exponent, fraction) = (((bits >> 10) & 31) as i32, (bits & 1023) as f64);
    let magnitude = match exponent {
        0 => fraction * 2_f64.powi(-24),
        31 => f64::NAN,
        _ => (fraction + 1024.0) * 2_f64.powi(exponent - 25),
    };
    if bits >> 15 == 0 { magnitude } else { -magnitude }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_whole_value_is_decoded_and_a_cut_one_is_not() {
        let value = b"\xd9\xd9\xf7\xa3\x41a\x83\x19\x03\xe8\x20\xf9\x3e\x00\x61b\x9f\xf5\xf6\xff\x01\x7f\x61x\x61y\xff";
        assert_eq!(decode(value), Some(json!({ "a": [1000, -1, 1.5], "b": [true, null], "1": "xy" })));
        assert!((0..value.len()).all(|length| decode(&value[..length]).is_none()));
        assert_eq!(decode(&[0xa1; 10_000]), None);
        assert_eq!(decode(&[&[0xa1; 40][..], &[0; 41]].concat()), None);
        assert_eq!(decode(b"\xbb\xff\xff\xff\xff\xff\xff\xff\xff"), None);
    }
}
