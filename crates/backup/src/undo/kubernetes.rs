//! What Kubernetes' keys and values say about its objects.

use super::{cbor, protobuf};
use serde_json::Value;

pub(super) const CRDS: &str = "apiextensions.k8s.io/customresourcedefinitions";
pub(super) const NAMESPACES: &str = "namespaces";
pub(super) const SERVICES: &str = "services/specs";
pub(super) const IP_ADDRESSES: &str = "ipaddresses";
pub(super) const PODS: &str = "pods";

/// The fields of a JSON, CBOR or Kubernetes protobuf value. `None` for any other value.
pub fn decode(value: &[u8]) -> Option<Value> {
    match value.trim_ascii_start().first()? {
        b'{' | b'[' => serde_json::from_slice(value).ok(),
        _ => protobuf::decode(value).or_else(|| cbor::decode(value)),
    }
}

/// Whether the API server encrypted the value, so that only its key describes it.
pub fn is_encrypted(value: &[u8]) -> bool {
    value.starts_with(b"k8s:enc:")
}

/// The key decides for a value that does not decode.
pub fn is_secret(key: &[u8], value: &[u8]) -> bool {
    Object::of(value).map_or_else(|| key.starts_with(b"/registry/secrets/"), |object| object.kind == "Secret")
}

/// An entry of `metadata.ownerReferences`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Owner {
    pub kind: String,
    pub name: String,
    pub uid: String,
}

/// The summary of an object. An absent string is empty.
#[derive(Clone, Debug)]
pub struct Object {
    pub kind: String,
    pub namespace: String,
    pub uid: String,
    /// The field manager with the newest time. The API server changes that time only when the manager's fields change.
    pub manager: Option<String>,
    pub owners: Vec<Owner>,
    pub has_controller: bool,
    /// It has a `deletionTimestamp`.
    pub is_being_deleted: bool,
    /// For an IPAddress: `NAMESPACE/NAME` of its Service.
    pub service: Option<String>,
}

impl Object {
    /// `None` for a value that is no Kubernetes object, or is encrypted.
    pub fn of(value: &[u8]) -> Option<Self> {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let document = decode(value)?;
        let (kind, metadata) = (document["kind"].as_str()?, &document["metadata"]);
        if !document["apiVersion"].is_string() || !metadata.is_object() {
            return None;
        }
        let (references, managers) = (list(&metadata["ownerReferences"]), list(&metadata["managedFields"]));
        let newest = managers.iter().max_by_key(|entry| text(&entry["time"]));
        let owner =
            |owner: &Value| Owner { kind: text(&owner["kind"]), name: text(&owner["name"]), uid: text(&owner["uid"]) };
        // `spec.parentRef`, by number and by name.
        let parent = |paths: [&str; 2]| paths.into_iter().find_map(|path| document.pointer(path)).map(text);
        let service = parent(["/2/1/3", "/spec/parentRef/namespace"]).zip(parent(["/2/1/4", "/spec/parentRef/name"]));
        Some(Self {
            kind: kind.to_owned(),
            namespace: text(&metadata["namespace"]),
            uid: text(&metadata["uid"]),
            manager: newest.map(|entry| text(&entry["manager"])),
            owners: references.iter().map(owner).collect(),
            has_controller: references.iter().any(|owner| owner["controller"] == true || owner["controller"] == 1),
            is_being_deleted: !metadata["deletionTimestamp"].is_null(),
            service: service.filter(|_| kind == "IPAddress").map(|(namespace, name)| format!("{namespace}/{name}")),
        })
    }
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map(Vec::as_slice).unwrap_or_default()
}

/// Where an API server keeps its objects: `PREFIX/RESOURCE[/NAMESPACE]/NAME`.
#[derive(Clone, Debug)]
pub struct Layout {
    /// Ends with a slash.
    pub(super) root: String,
}

/// The parts of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct KeyPath<'a> {
    /// Such as `pods`, `services/specs` or `example.com/dbs`.
    pub(super) resource: &'a str,
    pub(super) namespace: Option<&'a str>,
    pub(super) name: &'a str,
}

impl Layout {
    /// The default of the API server's `--etcd-prefix`.
    pub const DEFAULT_PREFIX: &str = "/registry";

    /// From the API server's `--etcd-prefix`, to which it adds a missing first slash.
    pub fn new(etcd_prefix: &str) -> Self {
        let prefix = etcd_prefix.trim_matches('/');
        Self { root: if prefix.is_empty() { "/".to_owned() } else { format!("/{prefix}/") } }
    }

    pub(super) fn key(&self, resource: &str, rest: &str) -> Vec<u8> {
        format!("{}{resource}/{rest}", self.root).into_bytes()
    }

    pub(super) fn path<'a>(&self, key: &'a [u8]) -> Option<KeyPath<'a>> {
        let path = std::str::from_utf8(key).ok()?.strip_prefix(self.root.as_str())?;
        let (first, rest) = path.split_once('/')?;
        // Only the name of an API group has a dot.
        let rest = if first == "services" || first.contains('.') { rest.split_once('/')?.1 } else { rest };
        let (namespace, name) = rest.split_once('/').map_or((None, rest), |(namespace, name)| (Some(namespace), name));
        Some(KeyPath { resource: &path[..path.len() - rest.len() - 1], namespace, name })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_names_its_resource_and_namespace() {
        let layout = Layout::new("registry/");
        for (key, resource, namespace) in [
            ("/registry/pods/shop/a", "pods", Some("shop")),
            ("/registry/services/specs/shop/a", SERVICES, Some("shop")),
            ("/registry/example.com/dbs/shop/a", "example.com/dbs", Some("shop")),
            ("/registry/example.com/shop/a", "example.com/shop", None),
            ("/registry/minions/a", "minions", None),
        ] {
            assert_eq!(layout.path(key.as_bytes()), Some(KeyPath { resource, namespace, name: "a" }));
        }
        assert_eq!(layout.path(b"/registry2/pods/shop/a"), None);
    }
}
