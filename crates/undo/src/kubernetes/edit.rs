//! Changes one field of a stored object, and leaves the rest of its value as it is.

use super::protobuf::MAGIC;
use super::wire;
use serde_json::Value;

const BODY: u32 = 2;
const METADATA: u32 = 1;
const OWNER_REFERENCES: u64 = 13;
const SPEC: u32 = 2;
const RECLAIM_POLICY: u32 = 5;

/// A PersistentVolume with another reclaim policy. `None` unless the value is protobuf or JSON, and has a policy.
pub(crate) fn with_reclaim_policy(volume: &[u8], policy: &str) -> Option<Vec<u8>> {
    let Some(envelope) = volume.strip_prefix(MAGIC) else {
        let mut object: Value = serde_json::from_slice(volume).ok()?;
        *object.pointer_mut("/spec/persistentVolumeReclaimPolicy")? = policy.into();
        return serde_json::to_vec(&object).ok();
    };

    let body = child(envelope, BODY)?;
    let spec = child(body, SPEC)?;
    child(spec, RECLAIM_POLICY)?;

    let spec = with_child(spec, RECLAIM_POLICY, policy.as_bytes())?;
    let envelope = with_child(envelope, BODY, &with_child(body, SPEC, &spec)?)?;
    Some([MAGIC, &envelope].concat())
}

/// `None` unless the value is an object in protobuf or JSON.
pub(crate) fn without_owners(value: &[u8]) -> Option<Vec<u8>> {
    replace_owners(value, None)
}

/// `value` with the owners of `original`, which must have the same encoding.
pub(crate) fn with_owners_of(value: &[u8], original: &[u8]) -> Option<Vec<u8>> {
    // Encoding the object again might not yield the original's exact bytes.
    let is_otherwise_unchanged = without_owners(original)? == value;
    if is_otherwise_unchanged { Some(original.to_vec()) } else { replace_owners(value, Some(original)) }
}

/// Gives `value` the owner references of `original`, or none. Kubernetes' protobuf values start with `MAGIC`.
fn replace_owners(value: &[u8], original: Option<&[u8]>) -> Option<Vec<u8>> {
    match value.strip_prefix(MAGIC) {
        Some(envelope) => replace_protobuf_owners(envelope, original),
        None => replace_json_owners(value, original),
    }
}

/// Gives a JSON object the owner references of `original`, or none.
fn replace_json_owners(value: &[u8], original: Option<&[u8]>) -> Option<Vec<u8>> {
    let mut object: Value = serde_json::from_slice(value).ok()?;
    let metadata = object.get_mut("metadata")?.as_object_mut()?;
    metadata.shift_remove("ownerReferences");

    if let Some(original) = original {
        let original: Value = serde_json::from_slice(original).ok()?;
        let owners = original.pointer("/metadata/ownerReferences")?;
        metadata.insert("ownerReferences".to_owned(), owners.clone());
    }
    serde_json::to_vec(&object).ok()
}

/// Gives a protobuf object the owner references of `original`, or none. `envelope` is the value after its `MAGIC`.
fn replace_protobuf_owners(envelope: &[u8], original: Option<&[u8]>) -> Option<Vec<u8>> {
    let body = child(envelope, BODY)?;
    let mut fields = wire::encoded_fields(child(body, METADATA)?)?;
    fields.retain(|(number, _)| *number != OWNER_REFERENCES);

    if let Some(original) = original {
        let original_body = child(original.strip_prefix(MAGIC)?, BODY)?;
        let original_fields = wire::encoded_fields(child(original_body, METADATA)?)?;
        fields.extend(original_fields.into_iter().filter(|(number, _)| *number == OWNER_REFERENCES));
        // The order matters, because the API server compares bytes to detect an update that changes nothing.
        fields.sort_by_key(|(number, _)| *number);
    }

    let metadata: Vec<u8> = fields.into_iter().flat_map(|(_, encoded)| encoded).copied().collect();
    let body = with_child(body, METADATA, &metadata)?;
    let envelope = with_child(envelope, BODY, &body)?;
    Some([MAGIC, &envelope].concat())
}

fn child(message: &[u8], number: u32) -> Option<&[u8]> {
    wire::bytes_of(&wire::fields(message)?, number.into())
}

/// A protobuf message with the content of field `number` replaced by `child`. The other fields keep their bytes.
fn with_child(message: &[u8], number: u32, child: &[u8]) -> Option<Vec<u8>> {
    let replacement = wire::encode(number, child);
    let mut rewritten = vec![];
    for (field_number, encoded) in wire::encoded_fields(message)? {
        let is_replaced = field_number == u64::from(number);
        rewritten.extend_from_slice(if is_replaced { &replacement } else { encoded });
    }
    Some(rewritten)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kubernetes::protobuf::tests::{envelope, message};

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
