//! Changes fields of a stored object, and leaves the rest of its value as it is.
//!
//! A field is named by its path in the object's JSON, such as `metadata.generation`, whatever the encoding is.

use super::frame::unframed;
use super::protobuf::MAGIC;
use super::schema::{self, FieldSchema};
use super::{decode, wire};
use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Map, Value};

// Field numbers in the envelope of Kubernetes' protobuf.
const TYPES: u64 = 1;
const BODY: u64 = 2;
const OWNERS: &str = "metadata.ownerReferences";

/// An object that is being changed. A method that returns `None` has changed nothing.
pub(crate) struct Editor<'a> {
    stored: &'a [u8],
    content: Content,
    is_changed: bool,
}

enum Content {
    /// Also from CBOR. An API server that stores CBOR reads JSON too.
    Json(Value),
    Protobuf {
        envelope: Vec<u8>,
        body: Vec<u8>,
        schema: &'static [FieldSchema],
    },
}

impl<'a> Editor<'a> {
    /// `None` for a value that does not decode.
    pub(crate) fn of(stored: &'a [u8]) -> Option<Self> {
        let plain = unframed(stored)?;
        let content = match plain.strip_prefix(MAGIC) {
            None => Content::Json(decode(&plain).filter(Value::is_object)?),
            Some(envelope) => {
                let types = child(envelope, TYPES)?;
                let text = |number| std::str::from_utf8(child(types, number)?).ok();
                let schema = schema::of_object(text(1)?, text(2)?);
                Content::Protobuf { envelope: envelope.to_vec(), body: child(envelope, BODY)?.to_vec(), schema }
            }
        };
        Some(Self { stored, content, is_changed: false })
    }

    /// Does nothing if the object lacks the field.
    pub(crate) fn remove(&mut self, path: &str) {
        match &mut self.content {
            Content::Json(object) => {
                let (parents, name) = path.rsplit_once('.').unwrap_or(("", path));
                let parent = object.pointer_mut(&pointer(parents)).and_then(Value::as_object_mut);
                self.is_changed |= parent.and_then(|parent| parent.shift_remove(name)).is_some();
            }
            Content::Protobuf { body, schema, .. } => {
                if encoded_at(body, schema, path).is_some() {
                    self.splice(path, |_| Some(vec![]));
                }
            }
        }
    }

    /// `value` is as in JSON. In protobuf, only a number, a string, a time, bytes or a list of those can be set.
    pub(crate) fn set(&mut self, path: &str, value: impl Into<Value>) -> Option<()> {
        let value = value.into();
        let Content::Json(object) = &mut self.content else { return self.splice(path, |field| encode(field, &value)) };

        let mut field = object;
        for name in path.split('.') {
            if field.is_null() {
                *field = Map::new().into();
            }
            field = field.as_object_mut()?.entry(name).or_insert(Value::Null);
        }
        self.is_changed |= *field != value;
        *field = value;
        Some(())
    }

    /// Gives the field the content that it has in `source`, which may be none. `None` for another encoding.
    pub(crate) fn copy(&mut self, path: &str, source: &Editor<'_>) -> Option<()> {
        match (&self.content, &source.content) {
            (Content::Json(_), Content::Json(object)) => match object.pointer(&pointer(path)) {
                Some(value) => return self.set(path, value.clone()),
                None => self.remove(path),
            },
            (Content::Protobuf { .. }, Content::Protobuf { body, schema, .. }) => {
                match encoded_at(body, schema, path) {
                    Some(encoded) => return self.splice(path, |_| Some(encoded)),
                    None => self.remove(path),
                }
            }
            _ => return None,
        }
        Some(())
    }

    fn splice(&mut self, path: &str, encode: impl FnOnce(&FieldSchema) -> Option<Vec<u8>>) -> Option<()> {
        let Content::Protobuf { body, schema, .. } = &mut self.content else { return None };
        let edited = spliced(body, schema, path, encode)?;
        self.is_changed |= edited != *body;
        *body = edited;
        Some(())
    }

    /// The value to store. Without a change, it has the same bytes as before.
    pub(crate) fn finish(self) -> Option<Vec<u8>> {
        if !self.is_changed {
            return Some(self.stored.to_vec());
        }

        match self.content {
            Content::Json(object) => serde_json::to_vec(&object).ok(),
            Content::Protobuf { envelope, body, .. } => {
                Some([MAGIC, &with_field(&envelope, BODY, &wire::encode(BODY as u32, &body))?].concat())
            }
        }
    }
}

fn pointer(path: &str) -> String {
    path.split_terminator('.').flat_map(|name| ["/", name]).collect()
}

fn child(message: &[u8], number: u64) -> Option<&[u8]> {
    wire::bytes_of(&wire::fields(message)?, number)
}

/// The field with which a path starts, and the rest of the path.
fn first_of<'p>(schema: &'static [FieldSchema], path: &'p str) -> Option<(&'static FieldSchema, &'p str)> {
    let (name, rest) = path.split_once('.').unwrap_or((path, ""));
    Some((schema.iter().find(|field| field.name == name)?, rest))
}

/// All occurrences of a field, with their tags. `None` without any.
fn encoded_at(message: &[u8], schema: &'static [FieldSchema], path: &str) -> Option<Vec<u8>> {
    let (field, rest) = first_of(schema, path)?;
    if !rest.is_empty() {
        return encoded_at(child(message, field.number)?, schema::message(&field.type_name)?, rest);
    }

    let mut occurrences = wire::encoded_fields(message)?;
    occurrences.retain(|(number, _)| *number == field.number);
    (!occurrences.is_empty()).then(|| joined(occurrences))
}

/// The message with the result of `encode` in place of all occurrences of a field.
fn spliced(
    message: &[u8],
    schema: &'static [FieldSchema],
    path: &str,
    encode: impl FnOnce(&FieldSchema) -> Option<Vec<u8>>,
) -> Option<Vec<u8>> {
    let (field, rest) = first_of(schema, path)?;
    if rest.is_empty() {
        return with_field(message, field.number, &encode(field)?);
    }

    let inner = child(message, field.number).unwrap_or_default();
    let inner = spliced(inner, schema::message(&field.type_name)?, rest, encode)?;
    with_field(message, field.number, &wire::encode(field.number as u32, &inner))
}

fn with_field(message: &[u8], number: u64, encoded: &[u8]) -> Option<Vec<u8>> {
    let mut fields = wire::encoded_fields(message)?;
    fields.retain(|(other, _)| *other != number);
    fields.push((number, encoded));

    // The order matters, because the API server compares bytes to detect an update that changes nothing.
    fields.sort_by_key(|(number, _)| *number);
    Some(joined(fields))
}

fn joined(fields: Vec<(u64, &[u8])>) -> Vec<u8> {
    let encodings: Vec<&[u8]> = fields.into_iter().map(|(_, encoded)| encoded).collect();
    encodings.concat()
}

fn encode(field: &FieldSchema, value: &Value) -> Option<Vec<u8>> {
    let number = field.number as u32;
    Some(match (field.type_name.as_str(), value) {
        (_, Value::Array(items)) => items.iter().map(|item| encode(field, item)).collect::<Option<Vec<_>>>()?.concat(),
        ("int", Value::Number(integer)) => wire::encode_number(number, integer.as_i64()?),
        ("string", Value::String(text)) => wire::encode(number, text.as_bytes()),
        ("bytes", Value::String(text)) => wire::encode(number, &BASE64_STANDARD.decode(text).ok()?),
        ("Time", Value::String(text)) => {
            let seconds = text.parse::<jiff::Timestamp>().ok()?.as_second();
            wire::encode(number, &[wire::encode_number(1, seconds), wire::encode_number(2, 0)].concat())
        }
        _ => return None,
    })
}

/// A PersistentVolume with another reclaim policy. `None` unless the value decodes, and has a policy.
pub(crate) fn with_reclaim_policy(volume: &[u8], policy: &str) -> Option<Vec<u8>> {
    decode(volume)?.pointer("/spec/persistentVolumeReclaimPolicy")?;
    let mut editor = Editor::of(volume)?;
    editor.set("spec.persistentVolumeReclaimPolicy", policy)?;
    editor.finish()
}

/// `None` unless the value decodes.
pub(crate) fn without_owners(value: &[u8]) -> Option<Vec<u8>> {
    let mut editor = Editor::of(value)?;
    editor.remove(OWNERS);
    editor.finish()
}

/// `value` with the owners of `original`, which must have the same encoding.
pub(crate) fn with_owners_of(value: &[u8], original: &[u8]) -> Option<Vec<u8>> {
    // Encoding the object again might not yield the original's exact bytes.
    let is_otherwise_unchanged = without_owners(original)? == value;
    if is_otherwise_unchanged {
        return Some(original.to_vec());
    }

    let mut editor = Editor::of(value)?;
    editor.copy(OWNERS, &Editor::of(original)?)?;
    editor.finish()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kubernetes::frame::tests::compressed;
    use crate::kubernetes::protobuf::tests::{envelope, message};
    use serde_json::json;

    #[test]
    fn an_edit_has_the_same_effect_in_every_encoding() {
        let metadata = message(&[(1, b"web"), (14, b"first"), (14, b"second")]);
        let protobuf = envelope("Service", &metadata, &message(&[(3, b"192.0.2.1")]));
        let document = decode(&protobuf).unwrap();
        let mut cbor = vec![];
        ciborium::into_writer(&document, &mut cbor).unwrap();

        for stored in [compressed(&protobuf), protobuf, cbor, document.to_string().into_bytes()] {
            let mut editor = Editor::of(&stored).unwrap();
            editor.remove("status.loadBalancer");
            editor.copy("spec", &Editor::of(&stored).unwrap()).unwrap();
            assert_eq!(editor.finish().as_ref(), Some(&stored));

            let mut editor = Editor::of(&stored).unwrap();
            editor.remove("spec.clusterIP");
            editor.set("metadata.generation", 300).unwrap();
            editor.set("metadata.finalizers", json!(["a", "b", "c"])).unwrap();
            editor.set("metadata.deletionTimestamp", "2027-01-05T10:00:00Z").unwrap();

            let edited = decode(&editor.finish().unwrap()).unwrap();
            let expected = json!({
                "name": "web",
                "generation": 300,
                "deletionTimestamp": "2027-01-05T10:00:00Z",
                "finalizers": ["a", "b", "c"],
            });
            assert_eq!((&edited["metadata"], &edited["spec"]), (&expected, &json!({})));
        }
    }

    #[test]
    fn only_the_reclaim_policy_of_a_volume_changes() {
        let volume = |policy: &[u8]| envelope("PersistentVolume", b"", &message(&[(3, b"a"), (5, policy), (6, b"b")]));
        assert_eq!(with_reclaim_policy(&volume(b"Delete"), "Retain"), Some(volume(b"Retain")));

        let json = |policy: &str| format!(r#"{{"spec":{{"persistentVolumeReclaimPolicy":"{policy}","a":1}}}}"#);
        assert_eq!(with_reclaim_policy(json("Delete").as_bytes(), "Retain"), Some(json("Retain").into_bytes()));
        assert_eq!(with_reclaim_policy(&envelope("PersistentVolume", b"", b""), "Retain"), None);
        assert_eq!(with_reclaim_policy(b"k8s:enc:x", "Retain"), None);
    }

    #[test]
    fn owners_return_to_a_value_that_changed_meanwhile() {
        let one = message(&[(4, b"one")]);
        let two = message(&[(4, b"two")]);
        let owned = |data: &[u8]| envelope("Secret", &message(&[(1, b"s"), (13, &one), (13, &two), (14, b"f")]), data);
        let detached = |data: &[u8]| envelope("Secret", &message(&[(1, b"s"), (14, b"f")]), data);
        assert_eq!(without_owners(&owned(b"old")), Some(detached(b"old")));
        assert_eq!(with_owners_of(&detached(b"new"), &owned(b"old")), Some(owned(b"new")));

        let original = b"{\"metadata\":{\"ownerReferences\":[1],\"uid\":\"u\"}}\n";
        assert_eq!(without_owners(original).unwrap(), br#"{"metadata":{"uid":"u"}}"#);
        assert_eq!(with_owners_of(br#"{"metadata":{"uid":"u"}}"#, original).unwrap(), original);
        let changed = with_owners_of(br#"{"metadata":{},"a":1}"#, original).unwrap();
        assert_eq!(changed, br#"{"metadata":{"ownerReferences":[1]},"a":1}"#);
        assert_eq!(without_owners(b"k8s:enc:x"), None);
    }
}
