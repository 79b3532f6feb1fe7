//! The values that an API server would store when an object is created, updated or deleted.
//!
//! People declare an object's spec, data, labels and annotations. Its status and its finalizers are its controllers'.

use super::edit::Editor;
use super::{
    CLAIMS, CRDS, CRON_JOBS, DEPLOYMENTS, JOBS, NAMESPACES, PODS, SERVICES, VOLUMES, decode_object, list, remove_fields,
};
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

/// Nothing can rebuild their status, such as a binding, a result or an issued certificate.
const LASTING_STATUS: [&str; 8] =
    [CLAIMS, VOLUMES, JOBS, PODS, NAMESPACES, CRDS, "minions", "certificatesigningrequests"];
/// These name the versions in a workload's rollout history.
const LASTING_STATUS_FIELDS: [&str; 2] = ["status.collisionCount", "status.currentRevision"];
const UNDECLARED_METADATA: [&str; 8] = [
    "creationTimestamp",
    "deletionGracePeriodSeconds",
    "deletionTimestamp",
    "finalizers",
    "generation",
    "managedFields",
    "resourceVersion",
    "uid",
];
const ROLLOUT_NUMBER: &str = "deployment.kubernetes.io/revision";
/// What an update leaves as it is.
const KEPT_BY_UPDATE: [&str; 4] = ["status", "metadata.finalizers", "metadata.uid", "metadata.creationTimestamp"];
const CRD_FINALIZER: &str = "customresourcecleanup.apiextensions.k8s.io";
const POD_GRACE_SECONDS_DEFAULT: i64 = 30;

/// What people have declared of an object. `None` for a value that is opaque, or no object.
pub(crate) fn declared(value: &[u8]) -> Option<Value> {
    let mut object = decode_object(value)?;
    remove_fields(&mut object, "", &["status"]);
    remove_fields(&mut object, "/metadata", &UNDECLARED_METADATA);
    remove_fields(&mut object, "/metadata/annotations", &[ROLLOUT_NUMBER]);

    let has_no_annotations = object["metadata"]["annotations"].as_object().is_some_and(|all| all.is_empty());
    if has_no_annotations {
        remove_fields(&mut object, "/metadata", &["annotations"]);
    }
    Some(object)
}

/// Whether an object can stand in for an earlier one of the same name. False if either is opaque.
pub(crate) fn is_equivalent(resource: &str, earlier: &[u8], newer: &[u8]) -> bool {
    let content = |value: &[u8]| {
        let mut object = declared(value)?;
        remove_fields(&mut object, "/metadata", &["ownerReferences"]);
        if resource == SERVICES {
            remove_fields(&mut object, "/spec", &["clusterIP", "clusterIPs"]);
        }
        Some(object)
    };
    content(earlier).is_some_and(|earlier| Some(earlier) == content(newer))
}

/// An earlier object as it returns: without what its controllers must build again. `marked` is its present value, if
/// it is still terminating.
pub(crate) fn restored(resource: &str, earlier: &[u8], marked: Option<&[u8]>, now: Timestamp) -> Option<Vec<u8>> {
    let mut editor = Editor::of(earlier)?;
    if is_status_rebuilt(resource, earlier)? {
        editor.remove("status");
        editor.remove("metadata.finalizers");

        let original = Editor::of(earlier)?;
        for field in LASTING_STATUS_FIELDS {
            editor.copy(field, &original)?;
        }
    }

    // Without a status, a CronJob counts its missed runs from its creation. It may have made those runs.
    if resource == CRON_JOBS {
        editor.set("metadata.creationTimestamp", whole_seconds(now))?;
    }
    if let Some(marked) = marked.and_then(decode_object) {
        raise_generation(&mut editor, &marked)?;
    }
    editor.finish()
}

/// A custom resource's status may be its only record, such as that of a finished run. But if it had finalizers, they
/// have torn down what the status describes.
fn is_status_rebuilt(resource: &str, earlier: &[u8]) -> Option<bool> {
    if LASTING_STATUS.contains(&resource) {
        return Some(false);
    }

    let is_custom = resource.contains('.');
    Some(!is_custom || !finalizers(&decode_object(earlier)?).is_empty())
}

/// The live object with what people had declared earlier.
pub(crate) fn updated(resource: &str, earlier: &[u8], live: &[u8]) -> Option<Vec<u8>> {
    let mut editor = Editor::of(earlier)?;
    let source = Editor::of(live)?;
    for field in KEPT_BY_UPDATE.into_iter().chain(["metadata.generation"]) {
        editor.copy(field, &source)?;
    }
    if resource == PODS {
        editor.copy("spec.nodeName", &source)?;
    }

    if generation_content(resource, earlier)? != generation_content(resource, live)? {
        raise_generation(&mut editor, &decode_object(live)?)?;
    }
    editor.finish()
}

/// The part of an object whose change raises its generation.
fn generation_content(resource: &str, value: &[u8]) -> Option<Value> {
    let mut object = declared(value)?;
    let annotations = object["metadata"]["annotations"].take();
    object["metadata"] = if resource == DEPLOYMENTS { annotations } else { Value::Null };
    Some(object)
}

/// Some kinds have no generation.
fn raise_generation(editor: &mut Editor<'_>, live: &Value) -> Option<()> {
    match live["metadata"]["generation"].as_i64() {
        Some(generation @ 1..) => editor.set("metadata.generation", generation.saturating_add(1)),
        _ => Some(()),
    }
}

/// How `kubectl delete` makes an object leave.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Exit {
    /// Its key is deleted at once.
    Delete,
    /// It gets this value, and its controllers or its kubelet finish the deletion.
    Mark(Vec<u8>),
    /// It is terminating already.
    Pending,
}

impl Exit {
    /// `None` for a value that is opaque, or no object.
    pub(crate) fn of(resource: &str, live: &[u8], now: Timestamp) -> Option<Self> {
        let object = decode_object(live)?;
        if !object["metadata"]["deletionTimestamp"].is_null() {
            return Some(Self::Pending);
        }

        let grace_seconds = if resource == PODS { grace_seconds(&object) } else { 0 };
        let mut finalizers = finalizers(&object);
        if resource == CRDS && !finalizers.contains(&CRD_FINALIZER) {
            finalizers.push(CRD_FINALIZER);
        }
        let is_swept = resource == NAMESPACES && !list(&object["spec"]["finalizers"]).is_empty();
        if finalizers.is_empty() && grace_seconds == 0 && !is_swept {
            return Some(Self::Delete);
        }

        let mut editor = Editor::of(live)?;
        let deadline = now.checked_add(SignedDuration::from_secs(grace_seconds)).unwrap_or(now);
        editor.set("metadata.deletionTimestamp", whole_seconds(deadline))?;
        editor.set("metadata.deletionGracePeriodSeconds", grace_seconds)?;
        raise_generation(&mut editor, &object)?;
        match resource {
            NAMESPACES => editor.set("status.phase", "Terminating")?,
            CRDS => editor.set("metadata.finalizers", finalizers)?,
            _ => {}
        }
        editor.finish().map(Self::Mark)
    }
}

/// How long a Pod's kubelet may take to stop it. 0 if nothing runs.
fn grace_seconds(pod: &Value) -> i64 {
    let is_scheduled = pod["spec"]["nodeName"].as_str().is_some_and(|node| !node.is_empty());
    let has_ended = matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed"));
    if !is_scheduled || has_ended {
        return 0;
    }
    pod["spec"]["terminationGracePeriodSeconds"].as_i64().unwrap_or(POD_GRACE_SECONDS_DEFAULT)
}

pub(crate) fn finalizers(object: &Value) -> Vec<&str> {
    list(&object["metadata"]["finalizers"]).iter().filter_map(Value::as_str).collect()
}

fn whole_seconds(time: Timestamp) -> String {
    format!("{time:.0}")
}
