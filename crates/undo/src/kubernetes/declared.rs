//! What people declared in a namespace, as objects that `kubectl apply` accepts in another cluster.

use super::object::Object;
use super::workload::STATEFUL_SETS;
use super::{CLAIMS, CONFIG_MAPS, JOBS, KeyPath, Layout, NAMESPACES, PODS, SECRETS, SERVICES};
use super::{controllers, decode, list, manifest, remove_fields, workload};
use serde_json::{Value, json};
use std::collections::BTreeSet;

const SERVICE_ACCOUNTS: &str = "serviceaccounts";
/// Admission consults these when it creates a Pod or a claim, and a Pod needs them to start.
const APPLIED_FIRST: [&str; 6] = [NAMESPACES, "limitranges", SERVICE_ACCOUNTS, SECRETS, CONFIG_MAPS, CLAIMS];
/// A new quota refuses every object that it counts until its controller has added up the usage.
const APPLIED_LAST: &str = "resourcequotas";
/// The annotations that kubectl and Kubernetes' controllers write.
const RECORDED_ANNOTATIONS: [&str; 10] = [
    "deployment.kubernetes.io/revision",
    "deprecated.daemonset.template.generation",
    "kubectl.kubernetes.io/last-applied-configuration",
    "kubernetes.io/service-account.uid",
    "pv.kubernetes.io/bind-completed",
    "pv.kubernetes.io/bound-by-controller",
    "volume.beta.kubernetes.io/storage-provisioner",
    "volume.kubernetes.io/selected-node",
    "volume.kubernetes.io/storage-provisioner",
    "volume.kubernetes.io/storage-resizer",
];
/// Admission adds a volume with such a name to a Pod, for its token.
const TOKEN_VOLUME_PREFIX: &str = "kube-api-access-";

/// The objects of one namespace, with the Namespace itself.
pub struct Declarations<'a> {
    layout: &'a Layout,
    objects: Vec<(KeyPath<'a>, Value)>,
    /// The keys whose values are encrypted or do not decode.
    pub unreadable: Vec<&'a [u8]>,
    /// The keys of the Jobs and Pods that had finished, and would run again.
    pub finished: Vec<&'a [u8]>,
    /// The Namespace has a `deletionTimestamp`, so objects may be missing.
    pub is_terminating: bool,
}

impl<'a> Declarations<'a> {
    pub fn new(layout: &'a Layout) -> Self {
        Self { layout, objects: vec![], unreadable: vec![], finished: vec![], is_terminating: false }
    }

    /// Leaves out an object that a controller has created, or that is being deleted.
    pub fn add(&mut self, key: &'a [u8], value: &[u8]) {
        let Some(path) = self.layout.path(key) else { return };
        let summary = Object::of(value);
        if controllers::is_derived(path, value, summary.as_ref()) {
            return;
        }
        let (Some(summary), Some(stored), Some(mut object)) = (summary, decode(value), manifest(value)) else {
            self.unreadable.push(key);
            return;
        };

        self.is_terminating |= path.resource == NAMESPACES && summary.is_being_deleted;
        if summary.is_being_deleted || summary.controller().is_some() {
            return;
        }
        if has_finished(path, &stored) {
            self.finished.push(key);
            return;
        }

        // Removes what the old cluster assigned, such as finalizers, allocated addresses and a Pod's scheduled node.
        remove_assigned(path, &mut object, &stored);
        if !is_default_account(path, &object) {
            self.objects.push((path, object));
        }
    }

    /// The objects, in an order in which the API server accepts them.
    pub fn objects(&self) -> Vec<&Value> {
        let mut declared: Vec<&(KeyPath<'_>, Value)> = self.objects.iter().collect();
        declared.retain(|(path, _)| path.resource != CLAIMS || !self.is_claim_of_set(path.name));
        declared.sort_by_key(|(path, _)| {
            let position = APPLIED_FIRST.iter().position(|resource| *resource == path.resource);
            (position.unwrap_or(APPLIED_FIRST.len()), path.resource == APPLIED_LAST, path.resource == PODS)
        });
        declared.into_iter().map(|(_, object)| object).collect()
    }

    /// The names of the CRDs that the objects need.
    pub fn definitions(&self) -> BTreeSet<String> {
        // A custom resource is stored as `GROUP/PLURAL`, and only the name of a group has a dot.
        let parts = self.objects.iter().filter_map(|(path, _)| path.resource.split_once('/'));
        parts.filter(|(group, _)| group.contains('.')).map(|(group, plural)| format!("{plural}.{group}")).collect()
    }

    /// A StatefulSet creates its claims without becoming their owner.
    fn is_claim_of_set(&self, claim: &str) -> bool {
        let mut sets = self.objects.iter().filter(|(path, _)| path.resource == STATEFUL_SETS);
        sets.any(|(path, set)| has_claim(path.name, set, claim))
    }
}

/// A StatefulSet names its claims `TEMPLATE-SET-ORDINAL`.
fn has_claim(set_name: &str, set: &Value, claim: &str) -> bool {
    let Some((start, ordinal)) = claim.rsplit_once('-') else { return false };
    let templates = list(&set["spec"]["volumeClaimTemplates"]).iter();
    let mut names = templates.filter_map(|template| template["metadata"]["name"].as_str());
    ordinal.parse::<u32>().is_ok() && names.any(|template| start == format!("{template}-{set_name}"))
}

fn has_finished(path: KeyPath<'_>, stored: &Value) -> bool {
    match path.resource {
        JOBS => workload::is_finished(stored),
        PODS => matches!(stored["status"]["phase"].as_str(), Some("Succeeded" | "Failed")),
        _ => false,
    }
}

/// Whether the object is the ServiceAccount that Kubernetes gives each namespace, and nobody has changed it.
fn is_default_account(path: KeyPath<'_>, object: &Value) -> bool {
    let metadata = json!({ "name": "default", "namespace": path.namespace });
    *object == json!({ "apiVersion": "v1", "kind": "ServiceAccount", "metadata": metadata })
}

/// Removes what the old cluster has assigned, and [`manifest`] has kept.
fn remove_assigned(path: KeyPath<'_>, object: &mut Value, stored: &Value) {
    let was_bound_by_controller = !object["metadata"]["annotations"]["pv.kubernetes.io/bound-by-controller"].is_null();
    remove_fields(object, "/metadata", &["finalizers"]);
    remove_fields(object, "/metadata/annotations", &RECORDED_ANNOTATIONS);
    if object["metadata"]["annotations"] == json!({}) {
        remove_fields(object, "/metadata", &["annotations"]);
    }

    match path.resource {
        NAMESPACES => remove_fields(object, "", &["spec"]),
        SERVICES => remove_addresses(object, stored),
        PODS => remove_placement(object, stored),
        CLAIMS if was_bound_by_controller => remove_fields(object, "/spec", &["volumeName"]),
        SECRETS if object["type"] == "kubernetes.io/service-account-token" => remove_fields(object, "", &["data"]),
        STATEFUL_SETS => {
            for template in items(object, "/spec/volumeClaimTemplates") {
                remove_fields(template, "", &["status"]);
            }
        }
        _ => {}
    }
}

/// Whether a client has set the field at this pointer below `spec`, in the syntax of `managedFields`. The API server's
/// allocators and the scheduler's bindings leave no entry there.
fn is_declared(stored: &Value, field: &str) -> bool {
    let pointer = format!("/fieldsV1/f:spec/{field}");
    list(&stored["metadata"]["managedFields"]).iter().any(|entry| entry.pointer(&pointer).is_some())
}

fn remove_addresses(service: &mut Value, stored: &Value) {
    let is_headless = service["spec"]["clusterIP"] == "None";
    for field in ["clusterIP", "clusterIPs", "ipFamilies", "healthCheckNodePort"] {
        let is_kept = is_declared(stored, &format!("f:{field}")) || (is_headless && field == "clusterIP");
        if !is_kept {
            remove_fields(service, "/spec", &[field]);
        }
    }

    for port in items(service, "/spec/ports") {
        let name = json!({ "port": port["port"], "protocol": port["protocol"] });
        if !is_declared(stored, &format!("f:ports/k:{name}/f:nodePort")) {
            remove_fields(port, "", &["nodePort"]);
        }
    }
}

/// Removes a Pod's node, and what admission or `kubectl debug` has added.
fn remove_placement(pod: &mut Value, stored: &Value) {
    remove_fields(pod, "/spec", &["ephemeralContainers", "preemptionPolicy", "priority"]);
    if !is_declared(stored, "f:nodeName") {
        remove_fields(pod, "/spec", &["nodeName"]);
    }

    remove_token_volume(pod, "/spec/volumes");
    for containers in ["/spec/containers", "/spec/initContainers"] {
        for container in items(pod, containers) {
            remove_token_volume(container, "/volumeMounts");
        }
    }
}

fn remove_token_volume(parent: &mut Value, pointer: &str) {
    if let Some(Value::Array(volumes)) = parent.pointer_mut(pointer) {
        volumes.retain(|volume| !volume["name"].as_str().is_some_and(|name| name.starts_with(TOKEN_VOLUME_PREFIX)));
    }
}

/// The items of the list at a JSON pointer, if there is one.
fn items<'a>(document: &'a mut Value, pointer: &str) -> impl Iterator<Item = &'a mut Value> + use<'a> {
    document.pointer_mut(pointer).and_then(Value::as_array_mut).into_iter().flatten()
}
