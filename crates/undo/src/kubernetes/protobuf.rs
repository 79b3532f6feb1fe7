//! Reads Kubernetes' protobuf values as JSON.
//!
//! ```text
//! "k8s\0" | 1: { 1: apiVersion, 2: kind } | 2: { 1: metadata, 2…: the kind's own fields }
//! ```
//!
//! Fields that the [`schema`] lacks keep their numbers.

use super::cbor::string;
use super::schema::{self, FieldSchema, Shape};
use super::wire::{Field, bytes_of, fields, number_of};
use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Map, Value};

pub(crate) const MAGIC: &[u8] = b"k8s\0";
const DEPTH_MAX: usize = 32;
/// The longest name that Kubernetes allows.
const LABEL_BYTES_MAX: usize = 253;

/// How to write a field of bytes, such as a Secret's data.
#[derive(Clone, Copy)]
pub(crate) enum Binary {
    /// For people.
    Text,
    /// As Kubernetes' JSON does.
    Base64,
}

/// Decodes a Kubernetes protobuf value as JSON. `None` for any other value.
pub(crate) fn decode(value: &[u8], binary: Binary) -> Option<Value> {
    let envelope = fields(value.strip_prefix(MAGIC)?)?;
    let types = fields(bytes_of(&envelope, 1)?)?;
    let body = bytes_of(&envelope, 2)?;
    let api_version = string(bytes_of(&types, 1)?);
    let kind = string(bytes_of(&types, 2)?);

    // Every object has metadata.
    bytes_of(&fields(body)?, 1)?;
    let known = schema::of_object(api_version.as_str()?, kind.as_str()?);

    // A Secret's data may parse as a message by chance, and must not become part of a field's name.
    let guessed_depth = if kind == "Secret" { 1 } else { DEPTH_MAX };
    let decoder = Decoder { binary, guessed_depth };
    let Value::Object(content) = decoder.message(body, known, DEPTH_MAX)? else { return None };

    let mut object = Map::from_iter([("apiVersion".to_owned(), api_version), ("kind".to_owned(), kind)]);
    object.extend(content);
    Some(Value::Object(object))
}

struct Decoder {
    binary: Binary,
    /// How many levels of a field without a schema may be read as nested messages.
    guessed_depth: usize,
}

impl Decoder {
    /// Decodes a message. A field that is not `known`, or does not match its schema, is listed under its number.
    fn message(&self, bytes: &[u8], known: &[FieldSchema], depth: usize) -> Option<Value> {
        let mut object = Map::new();
        let mut unknown = vec![];
        for (number, field) in fields(bytes)? {
            let schema = known.iter().find(|schema| schema.number == number);
            let added = schema.and_then(|schema| self.add(&mut object, schema, field, depth));
            if added.is_none() {
                unknown.push((number, field));
            }
        }
        object.extend(numbered(&unknown, self.guessed_depth));

        // A message with an unnamed field only wraps a list, and its JSON is that list.
        let wraps_list = matches!(known, [FieldSchema { name: "", shape: Shape::List, .. }]);
        if wraps_list {
            return Some(object.shift_remove("").unwrap_or(Value::Array(vec![])));
        }
        Some(Value::Object(object))
    }

    /// Adds a field to `object` as Kubernetes' JSON would have it. `None` if the field does not match its schema.
    fn add(&self, object: &mut Map<String, Value>, schema: &FieldSchema, field: Field<'_>, depth: usize) -> Option<()> {
        // Protobuf repeats a map's field for each entry, as a message of the name (1) and the value (2).
        if schema.shape == Shape::Map {
            let Field::Bytes(entry) = field else { return None };
            let entry = fields(entry)?;
            let name = std::str::from_utf8(bytes_of(&entry, 1)?).ok()?;
            let value = self.value(&schema.type_name, Field::Bytes(bytes_of(&entry, 2).unwrap_or_default()), depth)?;

            let map = object.entry(schema.name).or_insert_with(|| Map::new().into());
            map.as_object_mut()?.insert(name.into(), value);
            return Some(());
        }

        let is_inlined = schema.name.is_empty();
        let is_zero = matches!(field, Field::Number(0) | Field::Bytes([]));
        match (schema.shape, self.value(&schema.type_name, field, depth)?) {
            (Shape::List, item) => {
                let list = object.entry(schema.name).or_insert(Value::Array(vec![]));
                list.as_array_mut()?.push(item);
            }
            (_, Value::Object(children)) if is_inlined => object.extend(children),
            // Go's `omitempty` leaves out a zero scalar, but not an empty struct.
            (Shape::UnlessZero, value) if is_zero && !value.is_object() => {}
            (_, Value::Null) => {}
            (_, value) => {
                object.insert(schema.name.to_owned(), value);
            }
        }
        Some(())
    }

    /// Decodes a field of the named type. `None` if the encoding does not fit the type, or messages nest deeper than
    /// `depth`.
    fn value(&self, type_name: &str, field: Field<'_>, depth: usize) -> Option<Value> {
        let bytes = match (type_name, field) {
            ("int", Field::Number(number)) => return Some(Value::from(number as i64)),
            ("bool", Field::Number(number)) => return Some(Value::from(number != 0)),
            (_, Field::Number(_)) => return None,
            (_, Field::Bytes(bytes)) => bytes,
        };

        Some(match (type_name, self.binary) {
            ("string", _) | ("bytes", Binary::Text) => string(bytes),
            ("bytes", Binary::Base64) => BASE64_STANDARD.encode(bytes).into(),
            // Kubernetes encodes an unset value of these types as an empty message.
            ("Time" | "MicroTime" | "RawExtension" | "FieldsV1", _) if bytes.is_empty() => Value::Null,
            ("Time" | "MicroTime", _) => {
                let parts = fields(bytes)?;
                let time = jiff::Timestamp::new(number_of(&parts, 1), number_of(&parts, 2) as i32).ok()?;
                let fraction_digits = if type_name == "Time" { 0 } else { 6 };
                format!("{time:.fraction_digits$}").into()
            }
            ("Duration", _) => format!("{}s", number_of(&fields(bytes)?, 1) as f64 / 1e9).into(),
            ("Quantity", _) => string(bytes_of(&fields(bytes)?, 1)?),
            ("IntOrString", _) => {
                let parts = fields(bytes)?;
                let is_int = number_of(&parts, 1) == 0;
                if is_int { number_of(&parts, 2).into() } else { string(bytes_of(&parts, 3)?) }
            }
            ("RawExtension" | "FieldsV1", _) => {
                let raw = bytes_of(&fields(bytes)?, 1)?;
                serde_json::from_slice(raw).unwrap_or_else(|_| string(raw))
            }
            _ => self.message(bytes, schema::message(type_name)?, depth.checked_sub(1)?)?,
        })
    }
}

/// Decodes fields that have no schema, and names them by their numbers, such as `2` or `2[web]`. A name that repeats
/// gets a counter.
fn numbered(fields: &[(u64, Field<'_>)], depth: usize) -> Map<String, Value> {
    let mut object = Map::new();
    let mut uses = std::collections::HashMap::<String, usize>::new();
    for &(number, field) in fields {
        let value = guessed(field, depth);
        let name = match label(&value) {
            Some(label) => format!("{number}[{label}]"),
            None => number.to_string(),
        };

        let earlier_uses = uses.entry(name.clone()).or_default();
        let unique_name = if *earlier_uses == 0 { name } else { format!("{name}[{earlier_uses}]") };
        object.insert(unique_name, value);
        *earlier_uses += 1;
    }
    object
}

/// Map entries and most list items have their name in field 1. That name identifies an item when others come and go.
fn label(item: &Value) -> Option<&str> {
    let message = item.as_object()?;
    let name = message.get("1")?.as_str()?;

    // A message's only field is its content, not its name.
    let has_other_fields = message.len() > 1;
    let has_length_of_name = (1..=LABEL_BYTES_MAX).contains(&name.len());
    (has_other_fields && has_length_of_name).then_some(name)
}

/// Decodes a field without a schema, as at most `depth` levels of messages. The encoding does not tell a string from a
/// message, so the content decides.
fn guessed(field: Field<'_>, depth: usize) -> Value {
    let bytes = match field {
        Field::Number(number) => return Value::from(number as i64),
        Field::Bytes(bytes) => bytes,
    };

    // Most messages start with field 1, whose tag is a line feed.
    let starts_like_message = bytes.starts_with(b"\n");
    let is_legible = |text: &str| text.chars().all(|c| !c.is_control() || matches!(c, '\n' | '\r' | '\t'));
    let is_text = !starts_like_message && std::str::from_utf8(bytes).is_ok_and(is_legible);
    if is_text || depth == 0 {
        return string(bytes);
    }

    match fields(bytes) {
        Some(message) => Value::Object(numbered(&message, depth - 1)),
        None => string(bytes),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use serde_json::json;

    pub(crate) fn message(fields: &[(u32, &[u8])]) -> Vec<u8> {
        fields.iter().flat_map(|(number, bytes)| crate::kubernetes::wire::encode(*number, bytes)).collect()
    }

    pub(crate) fn envelope(kind: &str, metadata: &[u8], second_field: &[u8]) -> Vec<u8> {
        let types = message(&[(1, b"v1"), (2, kind.as_bytes())]);
        [MAGIC, &message(&[(1, &types), (2, &message(&[(1, metadata), (2, second_field)]))])[..]].concat()
    }

    #[test]
    fn a_known_kind_reads_as_its_json() {
        let limit = message(&[(1, b"cpu"), (2, &message(&[(1, b"500m")]))]);
        let probe = message(&[(1, &message(&[(3, &message(&[(1, b"\x08\x00\x10\x50")]))]))]);
        let web =
            message(&[(1, b"web"), (3, b"sh"), (5, b""), (8, &message(&[(1, &limit)])), (10, &probe), (99, b"x")]);
        // A pointer's zero is a value, unlike that of `hostNetwork`.
        let spec = [&message(&[(2, &web)])[..], b"\x20\x00\x58\x00"].concat();
        let expected = json!({
            "containers": [{
                "name": "web",
                "command": ["sh"],
                "resources": { "limits": { "cpu": "500m" } },
                "livenessProbe": { "tcpSocket": { "port": 80 } },
                "99": "x",
            }],
            "terminationGracePeriodSeconds": 0,
        });
        assert_eq!(decode(&envelope("Pod", b"", &spec), Binary::Text).unwrap()["spec"], expected);
        let secret = envelope("Secret", b"", &message(&[(1, b"password"), (2, b"\xff")]));
        assert_eq!(decode(&secret, Binary::Base64).unwrap()["data"], json!({ "password": "/w==" }));
    }

    #[test]
    fn an_unknown_kind_has_names_only_in_its_metadata() {
        let label = message(&[(1, b"app"), (2, b"web")]);
        let owner = message(&[(1, b"Job"), (4, b"u")]);
        let metadata = message(&[(1, b"p"), (9, b"\x08\x3c"), (11, &label), (13, &owner)]);
        let spec = message(&[(2, &message(&[(1, b"web"), (2, b"nginx:1"), (3, b"sh"), (3, b"-c")]))]);
        let value = envelope("Future", &metadata, &spec);
        let expected = json!({
            "apiVersion": "v1",
            "kind": "Future",
            "metadata": {
                "name": "p",
                "deletionTimestamp": "1970-01-01T00:01:00Z",
                "labels": { "app": "web" },
                "ownerReferences": [{ "kind": "Job", "uid": "u" }],
            },
            "2": { "2[web]": { "1": "web", "2": "nginx:1", "3": "sh", "3[1]": "-c" } },
        });
        assert_eq!(decode(&value, Binary::Text), Some(expected));
        assert!((0..value.len()).all(|length| decode(&value[..length], Binary::Text).is_none()));
    }

    #[test]
    fn a_wrapped_list_is_a_list_even_if_it_is_empty() {
        let decoder = Decoder { binary: Binary::Base64, guessed_depth: DEPTH_MAX };
        let list = |bytes: &[u8]| decoder.value("certificates/v1.ExtraValue", Field::Bytes(bytes), DEPTH_MAX);
        assert_eq!(list(&message(&[(1, b"a")])), Some(json!(["a"])));
        assert_eq!(list(b""), Some(json!([])));
    }
}
