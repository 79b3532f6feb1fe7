//! Reads Kubernetes' protobuf values as JSON, without their schemas.
//!
//! ```text
//! "k8s\0" | 1: { 1: apiVersion, 2: kind } | 2: { 1: metadata, 2…: the kind's own fields }
//! ```
//!
//! The envelope and `metadata` are the same for every kind, so their fields have names. The others keep their numbers.

use super::cbor::string;
use serde_json::{Map, Value};

const MAGIC: &[u8] = b"k8s\0";
const DEPTH_MAX: usize = 32;
/// The longest name that Kubernetes allows.
const LABEL_BYTES_MAX: usize = 253;

#[derive(Clone, Copy)]
enum Field<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

#[derive(Clone, Copy)]
enum Shape {
    Plain,
    Time,
    Map,
    List,
    Messages(&'static [(u64, &'static str, Shape)]),
}

const OWNER: &[(u64, &str, Shape)] = &[
    (1, "kind", Shape::Plain),
    (3, "name", Shape::Plain),
    (4, "uid", Shape::Plain),
    (5, "apiVersion", Shape::Plain),
    (6, "controller", Shape::Plain),
    (7, "blockOwnerDeletion", Shape::Plain),
];
const MANAGED_FIELDS: &[(u64, &str, Shape)] = &[
    (1, "manager", Shape::Plain),
    (2, "operation", Shape::Plain),
    (3, "apiVersion", Shape::Plain),
    (4, "time", Shape::Time),
    (6, "fieldsType", Shape::Plain),
    (7, "fieldsV1", Shape::Plain),
    (8, "subresource", Shape::Plain),
];
const METADATA: &[(u64, &str, Shape)] = &[
    (1, "name", Shape::Plain),
    (2, "generateName", Shape::Plain),
    (3, "namespace", Shape::Plain),
    (4, "selfLink", Shape::Plain),
    (5, "uid", Shape::Plain),
    (6, "resourceVersion", Shape::Plain),
    (7, "generation", Shape::Plain),
    (8, "creationTimestamp", Shape::Time),
    (9, "deletionTimestamp", Shape::Time),
    (10, "deletionGracePeriodSeconds", Shape::Plain),
    (11, "labels", Shape::Map),
    (12, "annotations", Shape::Map),
    (13, "ownerReferences", Shape::Messages(OWNER)),
    (14, "finalizers", Shape::List),
    (17, "managedFields", Shape::Messages(MANAGED_FIELDS)),
];

pub(super) fn decode(value: &[u8]) -> Option<Value> {
    let envelope = fields(value.strip_prefix(MAGIC)?)?;
    let (types, mut body) = (fields(bytes_of(&envelope, 1)?)?, fields(bytes_of(&envelope, 2)?)?);
    let kind = string(bytes_of(&types, 2)?);
    // A Secret's data may parse as a message by chance, and must not become part of a field's name.
    let depth = if kind == "Secret" { 1 } else { DEPTH_MAX };
    let mut object = Map::new();
    object.insert("apiVersion".to_owned(), string(bytes_of(&types, 1)?));
    object.insert("kind".to_owned(), kind);
    object.insert("metadata".to_owned(), named(bytes_of(&body, 1)?, METADATA)?);
    body.retain(|field| field.0 != 1);
    object.extend(numbered(&body, depth));
    Some(Value::Object(object))
}

fn varint(input: &mut &[u8]) -> Option<u64> {
    let length = input.iter().take(10).position(|byte| *byte < 0x80)? + 1;
    Some(take(input, length as u64)?.iter().rev().fold(0, |sum, byte| (sum << 7) | u64::from(*byte & 0x7f)))
}

fn fields(mut input: &[u8]) -> Option<Vec<(u64, Field<'_>)>> {
    let little_endian = |bytes: &[u8]| bytes.iter().rev().fold(0_u64, |sum, byte| (sum << 8) | u64::from(*byte));
    let mut fields = vec![];
    while !input.is_empty() {
        let tag = varint(&mut input).filter(|tag| *tag >= 8)?;
        let field = match tag & 7 {
            0 => Field::Number(varint(&mut input)?),
            1 => Field::Number(little_endian(take(&mut input, 8)?)),
            2 => {
                let length = varint(&mut input)?;
                Field::Bytes(take(&mut input, length)?)
            }
            5 => Field::Number(little_endian(take(&mut input, 4)?)),
            _ => return None,
        };
        fields.push((tag >> 3, field));
    }
    Some(fields)
}

fn take<'a>(input: &mut &'a [u8], length: u64) -> Option<&'a [u8]> {
    let whole: &'a [u8] = input;
    let (taken, rest) = whole.split_at_checked(usize::try_from(length).ok()?)?;
    *input = rest;
    Some(taken)
}

fn bytes_of<'a>(fields: &[(u64, Field<'a>)], wanted: u64) -> Option<&'a [u8]> {
    match fields.iter().find(|field| field.0 == wanted)?.1 {
        Field::Bytes(bytes) => Some(bytes),
        Field::Number(_) => None,
    }
}

fn named(message: &[u8], known: &[(u64, &str, Shape)]) -> Option<Value> {
    let (mut object, mut unknown) = (Map::new(), vec![]);
    for (number, field) in fields(message)? {
        let Some(&(_, name, shape)) = known.iter().find(|known| known.0 == number) else {
            unknown.push((number, field));
            continue;
        };
        let slot = object.entry(name).or_insert(Value::Null);
        match (shape, field) {
            (Shape::Time, Field::Bytes(time)) => *slot = timestamp(time)?,
            (Shape::Map, Field::Bytes(entry)) => {
                let entry = fields(entry)?;
                let (name, value) = (string(bytes_of(&entry, 1)?), string(bytes_of(&entry, 2).unwrap_or_default()));
                if slot.is_null() {
                    *slot = Value::Object(Map::new());
                }
                slot.as_object_mut()?.insert(name.as_str()?.to_owned(), value);
            }
            (Shape::List, Field::Bytes(item)) => push(slot, string(item)),
            (Shape::Messages(known), Field::Bytes(item)) => push(slot, named(item, known)?),
            _ => *slot = guessed(field, 0),
        }
    }
    object.extend(numbered(&unknown, DEPTH_MAX));
    Some(Value::Object(object))
}

fn push(list: &mut Value, item: Value) {
    match list {
        Value::Array(items) => items.push(item),
        _ => *list = Value::Array(vec![item]),
    }
}

/// An empty message is no time.
fn timestamp(message: &[u8]) -> Option<Value> {
    let Some((1, Field::Number(seconds))) = fields(message)?.first().copied() else { return Some(Value::Null) };
    Some(Value::from(jiff::Timestamp::from_second(seconds as i64).ok()?.to_string()))
}

/// Map entries and most list items start with their name. As a label, it keeps them apart when others come and go.
fn numbered(fields: &[(u64, Field<'_>)], depth: usize) -> Map<String, Value> {
    let (mut object, mut repeats) = (Map::new(), std::collections::HashMap::<String, usize>::new());
    for &(number, field) in fields {
        let value = guessed(field, depth);
        let label =
            value.as_object().filter(|message| message.len() > 1).and_then(|message| message.get("1")?.as_str());
        let name = match label {
            Some(label) if (1..=LABEL_BYTES_MAX).contains(&label.len()) => format!("{number}[{label}]"),
            _ => number.to_string(),
        };
        let earlier = repeats.entry(name.clone()).or_default();
        object.insert(if *earlier == 0 { name } else { format!("{name}[{earlier}]") }, value);
        *earlier += 1;
    }
    object
}

/// The encoding does not tell a string from a message. Most messages start with field 1, whose tag is a line feed.
fn guessed(field: Field<'_>, depth: usize) -> Value {
    let bytes = match field {
        Field::Number(number) => return Value::from(number as i64),
        Field::Bytes(bytes) => bytes,
    };
    let is_legible = |text: &str| text.chars().all(|c| !c.is_control() || matches!(c, '\n' | '\r' | '\t'));
    let is_text = !bytes.starts_with(b"\n") && std::str::from_utf8(bytes).is_ok_and(is_legible);
    let message = if is_text || depth == 0 { None } else { fields(bytes) };
    message.map_or_else(|| string(bytes), |message| Value::Object(numbered(&message, depth - 1)))
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use serde_json::json;

    /// Of fields with numbers below 16.
    pub(in crate::undo) fn message(fields: &[(u8, &[u8])]) -> Vec<u8> {
        let mut encoded = vec![];
        for (number, bytes) in fields {
            encoded.push(number * 8 + 2);
            prost::encode_length_delimiter(bytes.len(), &mut encoded).unwrap();
            encoded.extend_from_slice(bytes);
        }
        encoded
    }

    pub(in crate::undo) fn envelope(kind: &str, metadata: &[u8], second_field: &[u8]) -> Vec<u8> {
        let types = message(&[(1, b"v1"), (2, kind.as_bytes())]);
        [MAGIC, &message(&[(1, &types), (2, &message(&[(1, metadata), (2, second_field)]))])[..]].concat()
    }

    #[test]
    fn metadata_has_names_and_other_fields_have_numbers() {
        let (label, owner) = (message(&[(1, b"app"), (2, b"web")]), message(&[(1, b"Job"), (4, b"u")]));
        let metadata = message(&[(1, b"p"), (9, b"\x08\x3c"), (11, &label), (13, &owner)]);
        let spec = message(&[(2, &message(&[(1, b"web"), (2, b"nginx:1"), (3, b"sh"), (3, b"-c")]))]);
        let value = envelope("Pod", &metadata, &spec);
        let expected = json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {
                "name": "p",
                "deletionTimestamp": "1970-01-01T00:01:00Z",
                "labels": { "app": "web" },
                "ownerReferences": [{ "kind": "Job", "uid": "u" }],
            },
            "2": { "2[web]": { "1": "web", "2": "nginx:1", "3": "sh", "3[1]": "-c" } },
        });
        assert_eq!(decode(&value), Some(expected));
        assert!((0..value.len()).all(|length| decode(&value[..length]).is_none()));
    }
}
