//! What a node measures and reports about itself.

pub(crate) mod alarm_causes;
pub(crate) mod conditions;
pub(crate) mod elections;
pub(crate) mod etcd;
pub(crate) mod faults;
pub mod metrics;
pub(crate) mod operations;
pub(crate) mod outage;
pub(crate) mod quota;
pub mod trace;

use crate::error::StartError;
use crate::telemetry::faults::Faults;
use crate::telemetry::outage::{Call, Outage};

/// Whether the bucket responds, and which requests it rejects.
pub(crate) struct BucketHealth {
    /// Requests for the manifest, the lock and registrations.
    pub(crate) control: Outage,
    /// Requests for the object log.
    pub(crate) log: Outage,
    pub(crate) faults: Faults,
}

impl BucketHealth {
    pub(crate) fn new() -> Self {
        let control = Outage::of("the cluster's small objects");
        let log = Outage::of("the object log");
        Self { control, log, faults: Faults::default() }
    }

    /// Describes the current outage, if there is one.
    pub(crate) fn outage(&self) -> Option<String> {
        self.log.current().or_else(|| self.control.current())
    }
}

/// Records whether a request got a response. A rejection is a response.
pub(crate) fn settle(request: &mut Call<'_>, error: Option<&StartError>) {
    match error.filter(|error| error.storage_is_out()) {
        Some(error) => request.failed(error.to_string()),
        None => request.responded(),
    }
}
