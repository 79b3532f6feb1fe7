//! What a node measures and reports about itself.

pub(crate) mod alarm_causes;
mod condition_kinds;
pub(crate) mod conditions;
pub(crate) mod elections;
pub(crate) mod etcd;
pub(crate) mod faults;
pub mod metrics;
pub(crate) mod operations;
pub(crate) mod outage;
pub(crate) mod probes;
pub(crate) mod rehearsals;
pub mod trace;

use crate::error::StartError;
use crate::telemetry::faults::Faults;
use crate::telemetry::outage::{Call, Outage, Restriction};
use netsy_objects::calls::{BucketMetrics, ObjectKind};
use std::sync::Arc;

const CONTROL_OBJECTS: &[ObjectKind] = &[ObjectKind::Cluster, ObjectKind::Elector, ObjectKind::Node];
/// A load of the object log may begin with a snapshot.
const LOG_OBJECTS: &[ObjectKind] = &[ObjectKind::Chunk, ObjectKind::Segment, ObjectKind::Snapshot];

/// Whether the bucket responds, and which requests it rejects.
pub(crate) struct BucketHealth {
    /// Requests for the manifest, the lock and registrations.
    pub(crate) control: Outage,
    /// Requests for the object log.
    pub(crate) log: Outage,
    pub(crate) faults: Faults,
}

impl BucketHealth {
    pub(crate) fn new(guard: Arc<dyn Restriction>, store: Arc<BucketMetrics>) -> Self {
        let control = Outage::new("the cluster's small objects", CONTROL_OBJECTS, guard.clone(), store.clone());
        let log = Outage::new("the object log", LOG_OBJECTS, guard, store);
        Self { control, log, faults: Faults::default() }
    }

    /// Describes the current outage, if there is one.
    pub(crate) fn outage(&self) -> Option<String> {
        self.log.current().or_else(|| self.control.current())
    }

    /// Why this node cannot use the bucket, if so.
    pub(crate) fn fault(&self) -> Option<String> {
        self.faults.of_bucket().or_else(|| self.outage())
    }
}

/// Records whether a request got a response. A rejection is a response.
pub(crate) fn record_outcome(request: &mut Call<'_>, error: Option<&StartError>) {
    match error.filter(|error| error.bucket_is_out()) {
        Some(error) => request.failed(error.to_string()),
        None => request.responded(),
    }
}
