//! What Kubernetes' keys and values say about its objects.

pub(crate) mod addresses;
pub(crate) mod cbor;
pub(crate) mod controllers;
pub(crate) mod declared;
pub(crate) mod edit;
pub(crate) mod frame;
pub(crate) mod helm;
pub(crate) mod lifecycle;
pub(crate) mod manager;
pub(crate) mod object;
pub(crate) mod protobuf;
pub(crate) mod schema;
pub(crate) mod selection;
pub(crate) mod served;
pub(crate) mod subject;
pub(crate) mod volume;
pub(crate) mod wire;
pub(crate) mod workload;

use crate::kubernetes::object::Object;
use crate::kubernetes::protobuf::Binary;
use crate::kubernetes::selection::Scope;
use serde_json::Value;

pub(crate) const CRDS: &str = "apiextensions.k8s.io/customresourcedefinitions";
pub(crate) const NAMESPACES: &str = "namespaces";
pub(crate) const SERVICES: &str = "services/specs";
pub(crate) const IP_ADDRESSES: &str = "ipaddresses";
pub(crate) const PODS: &str = "pods";
pub(crate) const CLAIMS: &str = "persistentvolumeclaims";
pub(crate) const VOLUMES: &str = "persistentvolumes";
pub(crate) const SLICES: &str = "endpointslices";
pub(crate) const EVENTS: &str = "events";
pub(crate) const JOBS: &str = "jobs";
pub(crate) const SECRETS: &str = "secrets";
pub(crate) const CONFIG_MAPS: &str = "configmaps";
pub(crate) const CRON_JOBS: &str = "cronjobs";
pub(crate) const DEPLOYMENTS: &str = "deployments";
pub(crate) const REPLICA_SETS: &str = "replicasets";
pub(crate) const ENDPOINTS: &str = "services/endpoints";
pub(crate) const LEASES: &str = "leases";
/// Objects of these resources have no status, and rarely a finalizer.
pub(crate) const PLAIN_DATA: [&str; 2] = [SECRETS, CONFIG_MAPS];
/// What the API server sets, and refuses or misreads in a new object.
const ASSIGNED_METADATA: [&str; 9] = [
    "creationTimestamp",
    "deletionGracePeriodSeconds",
    "deletionTimestamp",
    "generation",
    "managedFields",
    "ownerReferences",
    "resourceVersion",
    "selfLink",
    "uid",
];

/// The fields of a JSON, CBOR or Kubernetes protobuf value, which Kubernetes may have compressed. `None` for any other
/// value.
pub fn decode(value: &[u8]) -> Option<Value> {
    decode_with(value, Binary::Text)
}

/// An object's fields as Kubernetes' JSON has them. `None` for a value that is no object, or is encrypted.
pub(crate) fn decode_object(value: &[u8]) -> Option<Value> {
    decode_with(value, Binary::Base64).filter(is_object)
}

fn decode_with(value: &[u8], binary: Binary) -> Option<Value> {
    let value = &*frame::unframed(value)?;
    match value.trim_ascii_start().first()? {
        b'{' | b'[' => serde_json::from_slice(value).ok(),
        _ => protobuf::decode(value, binary).or_else(|| cbor::decode(value)),
    }
}

/// An object as `kubectl apply` accepts it: in a version that the API server serves, and without its status, its
/// owners and what the API server assigns.
pub fn manifest(value: &[u8]) -> Option<Value> {
    let mut object = decode_object(value)?;
    served::convert(&mut object);
    remove_fields(&mut object, "", &["status"]);
    remove_fields(&mut object, "/metadata", &ASSIGNED_METADATA);

    // A Job's generated selector and labels hold the old Job's UID, so the API server must generate them again.
    let has_generated_selector = object["apiVersion"] == "batch/v1" && object["spec"]["manualSelector"] != true;
    if has_generated_selector {
        remove_fields(&mut object, "/spec", &["selector"]);
        for labels in ["/metadata/labels", "/spec/template/metadata/labels"] {
            remove_fields(&mut object, labels, &["controller-uid", "batch.kubernetes.io/controller-uid"]);
        }
    }
    Some(object)
}

/// Removes the named fields of the object at the JSON pointer `parent`, if there is such an object.
fn remove_fields(document: &mut Value, parent: &str, names: &[&str]) {
    if let Some(Value::Object(fields)) = document.pointer_mut(parent) {
        fields.retain(|name, _| !names.contains(&name.as_str()));
    }
}

/// Whether the document has the fields that every Kubernetes object has.
pub(crate) fn is_object(document: &Value) -> bool {
    document["kind"].is_string() && document["apiVersion"].is_string() && document["metadata"].is_object()
}

/// Whether the API server encrypted the value, so that only its key describes it.
pub fn is_encrypted(value: &[u8]) -> bool {
    value.starts_with(b"k8s:enc:")
}

/// Whether the value starts as only an API server's do. If such a value does not decode, it is *opaque*: encrypted,
/// damaged, or in a newer format.
pub(crate) fn has_kubernetes_prefix(value: &[u8]) -> bool {
    is_encrypted(value) || value.starts_with(protobuf::MAGIC) || value.starts_with(frame::MAGIC)
}

/// Whether the value is a Kubernetes Secret. The key decides for a value that does not decode.
pub fn is_secret(key: &[u8], value: &[u8]) -> bool {
    if let Some(object) = Object::of(value) {
        return object.kind == "Secret";
    }

    // An API server may have any --etcd-prefix, and a decoder may decrypt its values.
    let is_from_kubernetes = value.starts_with(b"k8s") || value.starts_with(frame::MAGIC);
    let names_secrets = key.split(|byte| *byte == b'/').any(|part| part == b"secrets");
    key.starts_with(b"/registry/secrets/") || (is_from_kubernetes && names_secrets)
}

pub(crate) fn list(value: &Value) -> &[Value] {
    value.as_array().map(Vec::as_slice).unwrap_or_default()
}

/// Where an API server keeps its objects: `PREFIX/RESOURCE[/NAMESPACE]/NAME`.
#[derive(Clone, Debug)]
pub struct Layout {
    /// Ends with a slash.
    pub(crate) root: String,
}

/// The parts of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct KeyPath<'a> {
    /// Such as `pods`, `services/specs` or `example.com/dbs`.
    pub(crate) resource: &'a str,
    pub(crate) namespace: Option<&'a str>,
    pub(crate) name: &'a str,
}

impl<'a> KeyPath<'a> {
    /// The group and the plural of a custom resource, which is stored as `GROUP/PLURAL`.
    fn custom_resource(self) -> Option<(&'a str, &'a str)> {
        // These built-in resources have that form too.
        let built_in = ["services", "apiextensions.k8s.io", "apiregistration.k8s.io"];
        self.resource.split_once('/').filter(|(group, _)| !built_in.contains(group))
    }

    pub(crate) fn is_custom(self) -> bool {
        self.custom_resource().is_some()
    }
}

/// What kubectl calls a resource, given its name in the keys.
pub fn kubectl_resource(resource: &str) -> String {
    match resource {
        SERVICES => "services".to_owned(),
        ENDPOINTS => "endpoints".to_owned(),
        "minions" => "nodes".to_owned(),
        "ingress" => "ingresses".to_owned(),
        "controllers" => "replicationcontrollers".to_owned(),
        other => other.split_once('/').map_or(other.to_owned(), |(group, plural)| format!("{plural}.{group}")),
    }
}

impl Layout {
    /// The default of the API server's `--etcd-prefix`.
    pub const DEFAULT_PREFIX: &str = "/registry";

    /// From the API server's `--etcd-prefix`, to which it adds a missing first slash.
    pub fn new(etcd_prefix: &str) -> Self {
        let prefix = etcd_prefix.trim_matches('/');
        Self { root: if prefix.is_empty() { "/".to_owned() } else { format!("/{prefix}/") } }
    }

    pub(crate) fn key(&self, resource: &str, rest: &str) -> Vec<u8> {
        format!("{}{resource}/{rest}", self.root).into_bytes()
    }

    /// The keys of the namespace and the CRD whose deletion deletes this object. An object may have neither.
    pub(crate) fn containers(&self, path: KeyPath<'_>) -> impl Iterator<Item = Vec<u8>> + use<> {
        let namespace = path.namespace.map(|name| self.key(NAMESPACES, name));
        let definition = path.custom_resource().map(|(group, plural)| self.key(CRDS, &format!("{plural}.{group}")));
        namespace.into_iter().chain(definition)
    }

    /// The prefixes of all namespaces and CRDs.
    pub(crate) fn container_prefixes(&self) -> [Scope; 2] {
        [NAMESPACES, CRDS].map(|resource| Scope::Prefix(self.key(resource, "")))
    }

    /// Whether the key is that of a namespace or a CRD, whose deletion deletes other objects.
    pub(crate) fn is_container(&self, key: &[u8]) -> bool {
        [NAMESPACES, CRDS].contains(&self.resource(key))
    }

    /// The arguments with which kubectl names the key's object. Empty for a key that is not Kubernetes'.
    pub fn kubectl_arguments(&self, key: &[u8]) -> Vec<String> {
        let Some(path) = self.path(key) else { return vec![] };
        let namespace = path.namespace.into_iter().flat_map(|name| ["--namespace".to_owned(), name.to_owned()]);
        namespace.chain([format!("{}/{}", kubectl_resource(path.resource), path.name)]).collect()
    }

    /// Empty for a key that is not Kubernetes'.
    pub fn resource<'a>(&self, key: &'a [u8]) -> &'a str {
        self.path(key).map_or("", |path| path.resource)
    }

    /// The namespace that a key or prefix lies in, or that it is the key of.
    pub fn namespace<'a>(&self, key: &'a [u8]) -> Option<&'a str> {
        let path = self.path(key)?;
        // The prefix of all namespaces' keys has an empty name.
        let is_key_of_namespace = path.resource == NAMESPACES && !path.name.is_empty();
        path.namespace.or(is_key_of_namespace.then_some(path.name))
    }

    /// Splits a key of the form `PREFIX/RESOURCE[/NAMESPACE]/NAME`. `None` for any other key.
    pub(crate) fn path<'a>(&self, key: &'a [u8]) -> Option<KeyPath<'a>> {
        let path = std::str::from_utf8(key).ok()?.strip_prefix(self.root.as_str())?;
        let (first, rest) = path.split_once('/')?;

        // Examples are `services/specs` and `example.com/dbs`. Only the name of an API group has a dot.
        let resource_has_two_segments = first == "services" || first.contains('.');
        let rest = if resource_has_two_segments { rest.split_once('/')?.1 } else { rest };
        let resource = &path[..path.len() - rest.len() - 1];

        Some(match rest.split_once('/') {
            Some((namespace, name)) => KeyPath { resource, namespace: Some(namespace), name },
            None => KeyPath { resource, namespace: None, name: rest },
        })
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
