//! Removes and restores the `ownerReferences` of a stored object, and leaves the rest of its value as it is.

use super::protobuf::MAGIC;
use super::wire;
use serde_json::Value;

const BODY: u32 = 2;
const METADATA: u32 = 1;
const OWNER_REFERENCES: u64 = 13;

/// `None` unless the value is an object in protobuf or JSON.
pub fn without_owners(value: &[u8]) -> Option<Vec<u8>> {
    replace_owners(value, None)
}

/// `value` with the owners of `original`, which must have the same encoding.
pub fn with_owners_of(value: &[u8], original: &[u8]) -> Option<Vec<u8>> {
    if without_owners(original)? == value { Some(original.to_vec()) } else { replace_owners(value, Some(original)) }
}

fn replace_owners(value: &[u8], original: Option<&[u8]>) -> Option<Vec<u8>> {
    let Some(envelope) = value.strip_prefix(MAGIC) else {
        let mut object: Value = serde_json::from_slice(value).ok()?;
        let metadata = object.get_mut("metadata")?.as_object_mut()?;
        metadata.shift_remove("ownerReferences");
        if let Some(original) = original {
            let owners = serde_json::from_slice::<Value>(original).ok()?.pointer("/metadata/ownerReferences")?.clone();
            metadata.insert("ownerReferences".to_owned(), owners);
        }
        return serde_json::to_vec(&object).ok();
    };
    let body = child(envelope, BODY)?;
    let mut fields = wire::encoded_fields(child(body, METADATA)?)?;
    fields.retain(|field| field.0 != OWNER_REFERENCES);
    if let Some(original) = original {
        let theirs = wire::encoded_fields(child(child(original.strip_prefix(MAGIC)?, BODY)?, METADATA)?)?;
        fields.extend(theirs.into_iter().filter(|field| field.0 == OWNER_REFERENCES));
        // The API server compares bytes to detect an update that changes nothing.
        fields.sort_by_key(|field| field.0);
    }
    let metadata: Vec<u8> = fields.iter().flat_map(|field| field.1).copied().collect();
    Some([MAGIC, &with_child(envelope, BODY, &with_child(body, METADATA, &metadata)?)?].concat())
}

fn child(message: &[u8], number: u32) -> Option<&[u8]> {
    wire::bytes_of(&wire::fields(message)?, number.into())
}

fn with_child(message: &[u8], number: u32, child: &[u8]) -> Option<Vec<u8>> {
    let fields = wire::encoded_fields(message)?;
    let new = wire::encode(number, child);
    Some(fields.iter().flat_map(|field| if field.0 == u64::from(number) { &new } else { field.1 }).copied().collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::undo::protobuf::tests::{envelope, message};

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
