//! The time until which the object log holds every acknowledged write.
//!
//! Without it, the bucket of an idle cluster looks like that of a cluster that can no longer upload. The Elector records
//! it whenever it renews `elector.json`, which costs no request.

use crate::control::extras;
use crate::control::feature_level::FeatureLevel;
use crate::control::manifest::Extra;
use crate::control::reach::LogReach;
use netsy_api::ids::UnixMillis;

/// Every write that was acknowledged until `time` is in the object log, at or before `reach`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CompleteUntil {
    /// On the Elector's clock.
    pub time: UnixMillis,
    /// A log that ends earlier is not complete.
    pub reach: LogReach,
}

impl CompleteUntil {
    /// A cluster below this feature level did not renew the time.
    pub const LEVEL: FeatureLevel = FeatureLevel(3);

    /// The record among the additional fields of a lock.
    pub fn of(fields: &Extra) -> Option<Self> {
        Some(Self { time: extras::LOG_COMPLETE_UNTIL.get(fields)?, reach: LogReach::of(fields)? })
    }

    /// Replaces even a later time, which may come from a wrong clock.
    pub fn record(self, fields: &mut Extra) {
        self.reach.record(fields);
        extras::LOG_COMPLETE_UNTIL.set(fields, &self.time);
    }
}
