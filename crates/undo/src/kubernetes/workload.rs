//! What the status of a workload says of its Pods.

use super::{DEPLOYMENTS, JOBS, REPLICA_SETS, decode_object, list};
use serde_json::Value;

pub(crate) const STATEFUL_SETS: &str = "statefulsets";
const DAEMON_SETS: &str = "daemonsets";
const REPLICATION_CONTROLLERS: &str = "controllers";
/// The resources that people declare to keep Pods running.
pub(crate) const WORKLOADS: [&str; 5] =
    [DEPLOYMENTS, STATEFUL_SETS, DAEMON_SETS, REPLICA_SETS, REPLICATION_CONTROLLERS];
/// Their controllers create no Pod while they expect one that they have asked for. A terminating namespace refuses such
/// a Pod without ending that wait.
pub(crate) const EXPECTING: [&str; 4] = [REPLICA_SETS, DAEMON_SETS, REPLICATION_CONTROLLERS, JOBS];

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Workload {
    /// The status describes the present spec.
    pub is_observed: bool,
    pub desired: u64,
    pub existing: u64,
    pub available: u64,
    /// The Pods of the present template.
    pub(crate) updated: u64,
    /// The Pods of other templates that the controller has yet to replace.
    pub outdated: u64,
    /// Why the controller cannot create Pods, if it has recorded that.
    pub failure: Option<String>,
}

impl Workload {
    /// `None` for a value that is opaque, or no object.
    pub(crate) fn of(resource: &str, value: &[u8]) -> Option<Self> {
        let object = decode_object(value)?;
        let status = &object["status"];
        let count = |field: &str| status[field].as_u64().unwrap_or(0);

        let generation = object["metadata"]["generation"].as_u64().unwrap_or(0);
        let is_observed = count("observedGeneration") >= generation;
        let failure = holding(&object, "ReplicaFailure").and_then(|condition| condition["message"].as_str());
        let failure = failure.map(str::to_owned);

        let (desired, [existing, available, updated]) = match resource {
            DAEMON_SETS => (
                count("desiredNumberScheduled"),
                ["currentNumberScheduled", "numberAvailable", "updatedNumberScheduled"].map(count),
            ),
            _ => (
                object["spec"]["replicas"].as_u64().unwrap_or(1),
                ["replicas", "availableReplicas", "updatedReplicas"].map(count),
            ),
        };
        let outdated = if replaces_all_pods(resource, &object["spec"]) { existing.saturating_sub(updated) } else { 0 };
        Some(Self { is_observed, desired, existing, available, updated, outdated, failure })
    }

    /// Whether as many Pods are available as earlier, or all that are desired now but at least one, and no rollout is
    /// under way.
    pub(crate) fn has_recovered(&self, available_earlier: u64) -> bool {
        self.is_observed && self.available >= available_earlier.min(self.desired.max(1)) && self.outdated == 0
    }
}

/// Whether the controller gives every Pod the present template without being asked.
fn replaces_all_pods(resource: &str, spec: &Value) -> bool {
    let strategy = &spec["updateStrategy"];
    let is_partitioned = strategy["rollingUpdate"]["partition"].as_u64().is_some_and(|partition| partition > 0);
    match resource {
        DEPLOYMENTS => spec["paused"] != true,
        STATEFUL_SETS | DAEMON_SETS => strategy["type"] != "OnDelete" && !is_partitioned,
        _ => false,
    }
}

/// Whether an object of one of the [`EXPECTING`] resources should have more Pods than it has.
pub(crate) fn lacks_pods(resource: &str, value: &[u8]) -> bool {
    if resource != JOBS {
        return Workload::of(resource, value).is_some_and(|workload| workload.existing < workload.desired);
    }

    let Some(job) = decode_object(value) else { return false };
    let is_idle = job["status"]["active"].as_u64().unwrap_or(0) == 0;
    is_idle && job["spec"]["suspend"] != true && !is_finished(&job)
}

/// Whether the Pod is the StatefulSet's, of another version than the wanted one, and not ready. The controller waits for
/// such a Pod to become ready before it replaces it, so a broken version stays. Any other rollout than an automatic one
/// is in somebody else's hands.
pub(crate) fn blocks_rollout(pod: &Value, stateful_set: &Value) -> bool {
    let owners = list(&pod["metadata"]["ownerReferences"]);
    let is_own = owners.iter().any(|owner| owner["uid"] == stateful_set["metadata"]["uid"]);
    let is_outdated = pod["metadata"]["labels"]["controller-revision-hash"] != stateful_set["status"]["updateRevision"];
    let is_automatic = replaces_all_pods(STATEFUL_SETS, &stateful_set["spec"]);
    is_automatic && is_own && is_outdated && holding(pod, "Ready").is_none()
}

/// Whether Kubernetes deletes the Job some time after it has finished.
pub(crate) fn has_time_to_live(job: &Value) -> bool {
    !job["spec"]["ttlSecondsAfterFinished"].is_null()
}

/// Whether the value is that of a Job that is not known to have finished.
pub(crate) fn may_be_running_job(resource: &str, value: &[u8]) -> bool {
    resource == JOBS && decode_object(value).is_none_or(|job| !is_finished(&job))
}

pub(crate) fn is_finished(job: &Value) -> bool {
    holding(job, "Complete").or(holding(job, "Failed")).is_some()
}

/// The object's condition of this type, if it is true.
fn holding<'a>(object: &'a Value, kind: &str) -> Option<&'a Value> {
    let mut conditions = list(&object["status"]["conditions"]).iter();
    conditions.find(|condition| condition["type"] == kind && condition["status"] == "True")
}
