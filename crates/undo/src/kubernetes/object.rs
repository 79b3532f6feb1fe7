//! The metadata of a stored Kubernetes object. A scan reads it from every value, so nothing else is decoded.

use super::cbor;
use super::frame::unframed;
use super::helm::Release;
use super::protobuf::MAGIC;
use super::wire::{Field, bytes_of, fields, number_of};
use serde::Deserialize;
use serde::de::IgnoredAny;

// Field numbers in Kubernetes' protobuf.
const TYPES: u64 = 1;
const BODY: u64 = 2;
const TYPES_KIND: u64 = 2;
const METADATA: u64 = 1;
const NAMESPACE: u64 = 3;
const UID: u64 = 5;
const DELETION_TIMESTAMP: u64 = 9;
const ANNOTATIONS: u64 = 12;
const OWNER_REFERENCES: u64 = 13;
const OWNER_KIND: u64 = 1;
const OWNER_NAME: u64 = 3;
const OWNER_UID: u64 = 4;
const OWNER_CONTROLLER: u64 = 6;

/// An entry of `metadata.ownerReferences`.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
#[serde(default)]
pub struct Owner {
    pub kind: String,
    pub name: String,
    pub uid: String,
    #[serde(rename = "controller")]
    pub(crate) is_controller: Option<bool>,
}

impl Owner {
    fn of_protobuf(message: &[u8]) -> Option<Self> {
        let owner = fields(message)?;
        Some(Self {
            kind: text_of(&owner, OWNER_KIND),
            name: text_of(&owner, OWNER_NAME),
            uid: text_of(&owner, OWNER_UID),
            is_controller: Some(number_of(&owner, OWNER_CONTROLLER) != 0),
        })
    }
}

/// The summary of an object. An absent string is empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Object {
    pub kind: String,
    pub namespace: String,
    pub uid: String,
    pub owners: Vec<Owner>,
    /// The object has a `deletionTimestamp`.
    pub is_being_deleted: bool,
    /// The Helm release that installed it.
    pub(crate) release: Option<Release>,
}

/// An object in JSON or CBOR.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Document {
    #[expect(dead_code, reason = "a document without it is no object")]
    api_version: String,
    kind: String,
    metadata: Metadata,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Metadata {
    namespace: Option<String>,
    uid: Option<String>,
    owner_references: Option<Vec<Owner>>,
    deletion_timestamp: Option<IgnoredAny>,
    annotations: Option<Annotations>,
}

#[derive(Default, Deserialize)]
struct Annotations {
    #[serde(rename = "meta.helm.sh/release-name")]
    release_name: Option<String>,
    #[serde(rename = "meta.helm.sh/release-namespace")]
    release_namespace: Option<String>,
}

impl Annotations {
    /// Takes an entry of the map in protobuf.
    fn add(&mut self, entry: &[u8]) -> Option<()> {
        let entry = fields(entry)?;
        match bytes_of(&entry, 1)? {
            b"meta.helm.sh/release-name" => self.release_name = Some(text_of(&entry, 2)),
            b"meta.helm.sh/release-namespace" => self.release_namespace = Some(text_of(&entry, 2)),
            _ => {}
        }
        Some(())
    }

    fn release(self) -> Option<Release> {
        Some(Release { namespace: self.release_namespace?, name: self.release_name? })
    }
}

impl Object {
    /// `None` for a value that is no Kubernetes object, or is encrypted.
    pub fn of(value: &[u8]) -> Option<Self> {
        let value = &*unframed(value)?;
        if let Some(envelope) = value.strip_prefix(MAGIC) {
            return Self::of_protobuf(envelope);
        }

        let Document { kind, metadata, .. } = if value.trim_ascii_start().starts_with(b"{") {
            serde_json::from_slice(value).ok()?
        } else {
            serde_json::from_value(cbor::decode(value)?).ok()?
        };
        Some(Self {
            kind,
            namespace: metadata.namespace.unwrap_or_default(),
            uid: metadata.uid.unwrap_or_default(),
            owners: metadata.owner_references.unwrap_or_default(),
            is_being_deleted: metadata.deletion_timestamp.is_some(),
            release: metadata.annotations.and_then(Annotations::release),
        })
    }

    fn of_protobuf(envelope: &[u8]) -> Option<Self> {
        let envelope = fields(envelope)?;
        let types = fields(bytes_of(&envelope, TYPES)?)?;
        let body = fields(bytes_of(&envelope, BODY)?)?;
        let metadata = fields(bytes_of(&body, METADATA)?)?;

        let mut owners = vec![];
        let mut annotations = Annotations::default();
        for field in &metadata {
            match *field {
                (OWNER_REFERENCES, Field::Bytes(owner)) => owners.push(Owner::of_protobuf(owner)?),
                (ANNOTATIONS, Field::Bytes(entry)) => annotations.add(entry)?,
                _ => {}
            }
        }

        Some(Self {
            kind: text_of(&types, TYPES_KIND),
            namespace: text_of(&metadata, NAMESPACE),
            uid: text_of(&metadata, UID),
            owners,
            is_being_deleted: bytes_of(&metadata, DELETION_TIMESTAMP).is_some(),
            release: annotations.release(),
        })
    }

    /// The owner that manages the object.
    pub(crate) fn controller(&self) -> Option<&Owner> {
        self.owners.iter().find(|owner| owner.is_controller == Some(true))
    }
}

fn text_of(message: &[(u64, Field<'_>)], number: u64) -> String {
    String::from_utf8_lossy(bytes_of(message, number).unwrap_or_default()).into_owned()
}

/// Whether the value is an object with a `deletionTimestamp`.
pub(crate) fn is_terminating(value: &[u8]) -> bool {
    Object::of(value).is_some_and(|object| object.is_being_deleted)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kubernetes::decode;
    use crate::kubernetes::frame::tests::compressed;
    use crate::kubernetes::protobuf::tests::{envelope, message};

    #[test]
    fn every_encoding_gives_the_same_summary() {
        let owner = [&message(&[(1, b"Job"), (3, b"j"), (4, b"owner")])[..], b"\x30\x01"].concat();
        let name = message(&[(1, b"meta.helm.sh/release-name"), (2, b"web")]);
        let namespace = message(&[(1, b"meta.helm.sh/release-namespace"), (2, b"ops")]);
        let metadata =
            message(&[(3, b"shop"), (5, b"u"), (9, b"\x08\x01"), (12, &name), (12, &namespace), (13, &owner)]);
        let protobuf = envelope("Pod", &metadata, b"");
        let object = Object::of(&protobuf).unwrap();
        assert!(object.is_being_deleted && object.namespace == "shop" && object.uid == "u", "{object:?}");
        assert_eq!(object.controller().unwrap().uid, "owner");
        assert_eq!(object.release, Some(Release { namespace: "ops".to_owned(), name: "web".to_owned() }));
        assert_eq!(Object::of(&compressed(&protobuf)).as_ref(), Some(&object));

        let document = decode(&protobuf).unwrap();
        let mut cbor = vec![];
        ciborium::into_writer(&document, &mut cbor).unwrap();
        assert_eq!(Object::of(&cbor).as_ref(), Some(&object));
        assert_eq!(Object::of(document.to_string().as_bytes()), Some(object));
    }

    #[test]
    fn null_fields_are_absent_and_other_values_are_no_objects() {
        let value = br#"{"apiVersion":"v1","kind":"K","metadata":{"deletionTimestamp":null,"ownerReferences":null}}"#;
        assert!(!Object::of(value).unwrap().is_being_deleted);

        for value in [&br#"{"kind":"K","metadata":{}}"#[..], b"[]", b"k8s\0", b"k8s:enc:aescbc:v1:key:x", b""] {
            assert_eq!(Object::of(value), None);
        }
    }
}
