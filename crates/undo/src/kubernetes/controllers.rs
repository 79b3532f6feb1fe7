//! The objects that Kubernetes' controllers create and record, and that no person declares.

use super::object::Object;
use super::workload::{has_time_to_live, is_finished};
use super::{
    CONFIG_MAPS, ENDPOINTS, EVENTS, IP_ADDRESSES, JOBS, KeyPath, LEASES, PODS, REPLICA_SETS, SLICES, decode,
    decode_object, list,
};

/// The allocators' bitmaps, and the API servers' addresses.
const API_SERVER_RECORDS: [&str; 3] = ["ranges", "masterleases", "peerserverleases"];
/// A workload's earlier versions. Nothing can rebuild them, and a paused Deployment has Pods only through them.
pub(crate) const ROLLOUT_HISTORY: [&str; 2] = [REPLICA_SETS, "controllerrevisions"];
pub(crate) const ROOT_CA: (&str, &str) = (CONFIG_MAPS, "kube-root-ca.crt");
/// Kubernetes creates these in every active namespace, so they stay absent only in a terminating one.
pub(crate) const FIXTURES: [(&str, &str); 2] = [("serviceaccounts", "default"), ROOT_CA];
const API_SERVICES: &str = "apiregistration.k8s.io/apiservices";
/// The label of an APIService that the API server registers by itself, such as that of a CRD's group.
pub(crate) const AUTOMANAGED: &str = "kube-aggregator.kubernetes.io/automanaged";

/// Whether every object of the resource is [transient](is_transient).
pub(crate) fn is_always_transient(resource: &str) -> bool {
    [EVENTS, IP_ADDRESSES, LEASES].contains(&resource) || API_SERVER_RECORDS.contains(&resource)
}

/// Whether Kubernetes replaces the object, or does not need it. `object` is that of `value`, and `None` if it is opaque.
pub(crate) fn is_transient(path: KeyPath<'_>, value: &[u8], object: Option<&Object>) -> bool {
    let controller = object.and_then(Object::controller);
    match path.resource {
        PODS | SLICES => controller.is_some(),
        JOBS => controller.is_some_and(|owner| owner.kind == "CronJob"),
        ENDPOINTS => has_managed_endpoints(value),
        API_SERVICES => decode(value).is_some_and(|document| document["metadata"]["labels"][AUTOMANAGED].is_string()),
        resource => is_always_transient(resource),
    }
}

/// Whether a controller derives the object from other objects, or may replace or delete it at any time. An opaque object is
/// assumed to be as most of its resource are.
pub(crate) fn is_derived(path: KeyPath<'_>, value: &[u8], object: Option<&Object>) -> bool {
    match path.resource {
        PODS | SLICES | ENDPOINTS if object.is_none() => true,
        JOBS if decode_object(value).is_some_and(|job| has_time_to_live(&job) && is_finished(&job)) => true,
        resource => (resource, path.name) == ROOT_CA || is_transient(path, value, object),
    }
}

/// People write the Endpoints of a Service without a selector. The label exists only from Kubernetes 1.33 on.
fn has_managed_endpoints(value: &[u8]) -> bool {
    let document = decode(value).unwrap_or_default();
    let metadata = &document["metadata"];
    let has_label = metadata["labels"]["endpoints.kubernetes.io/managed-by"].is_string();
    let has_annotation = metadata["annotations"]["endpoints.kubernetes.io/last-change-trigger-time"].is_string();
    let lists_api_servers = metadata["namespace"] == "default" && metadata["name"] == "kubernetes";

    let mut addresses = list(&document["subsets"]).iter().flat_map(|subset| list(&subset["addresses"]));
    let lists_pods = addresses.any(|address| address["targetRef"]["kind"] == "Pod");
    has_label || has_annotation || lists_api_servers || lists_pods
}
