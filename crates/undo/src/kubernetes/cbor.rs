//! Reads CBOR (RFC 8949) as JSON, for display.

use ciborium::Value as Cbor;
use serde_json::{Map, Number, Value};

/// The tag "self-described CBOR", with which Kubernetes starts its values.
const MAGIC: &[u8] = &[0xd9, 0xd9, 0xf7];
/// An item's major type is in the top three bits of its first byte.
const MAJOR_TYPE_MAP: u8 = 5;
const DEPTH_MAX: usize = 100;

/// `None` unless the whole value is one map or one self-described item. Much else is valid CBOR by chance.
pub(crate) fn decode(value: &[u8]) -> Option<Value> {
    let is_self_described = value.starts_with(MAGIC);
    let is_map = *value.first()? >> 5 == MAJOR_TYPE_MAP;
    if !is_self_described && !is_map {
        return None;
    }

    let mut unread = value;
    let item: Cbor = ciborium::de::from_reader_with_recursion_limit(&mut unread, DEPTH_MAX).ok()?;
    if unread.is_empty() { to_json(item) } else { None }
}

/// `None` if JSON cannot represent the item.
fn to_json(item: Cbor) -> Option<Value> {
    Some(match item {
        Cbor::Integer(number) => Value::Number(Number::from_i128(i128::from(number))?),
        Cbor::Float(number) => Value::from(number),
        Cbor::Bool(flag) => Value::Bool(flag),
        Cbor::Null => Value::Null,
        Cbor::Text(text) => Value::String(text),
        // Kubernetes writes its strings as byte strings.
        Cbor::Bytes(bytes) => string(&bytes),
        Cbor::Tag(_, tagged) => to_json(*tagged)?,
        Cbor::Array(items) => Value::Array(items.into_iter().map(to_json).collect::<Option<Vec<Value>>>()?),
        Cbor::Map(pairs) => map_to_json(pairs)?,
        _ => return None,
    })
}

/// JSON's names are strings, so another scalar name becomes its text. `None` if a name is a map or an array.
fn map_to_json(pairs: Vec<(Cbor, Cbor)>) -> Option<Value> {
    let mut map = Map::new();
    for (name, value) in pairs {
        let name = match to_json(name)? {
            Value::String(name) => name,
            // Each level of nested names would double the length of the escaped text.
            Value::Object(_) | Value::Array(_) => return None,
            scalar => scalar.to_string(),
        };
        map.insert(name, to_json(value)?);
    }
    Some(Value::Object(map))
}

/// Bytes that are not UTF-8 are escaped.
pub(crate) fn string(bytes: &[u8]) -> Value {
    Value::String(std::str::from_utf8(bytes).map_or_else(|_| bytes.escape_ascii().to_string(), str::to_owned))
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
        assert_eq!(decode(b"\xa1\x00\x5b\x7f\xff\xff\xff\xff\xff\xff\xff"), None);
        assert_eq!(decode(&MAGIC.repeat(10_000)), None);
        assert_eq!(decode(b"\xa0\x00"), None);
    }
}
