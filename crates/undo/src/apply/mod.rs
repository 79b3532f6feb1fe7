//! Writes a plan to a [`Cluster`](cluster::Cluster), and checks the result.

mod addresses;
pub(crate) mod calm;
pub(crate) mod check;
pub(crate) mod cluster;
mod departures;
pub(crate) mod error;
mod keys;
mod owners;
pub(crate) mod space;
mod stalls;
pub(crate) mod volumes;
pub(crate) mod workloads;
pub(crate) mod write;

use crate::kubernetes::edit::{with_reclaim_policy, without_owners};
use crate::kubernetes::volume::RETAIN;
use crate::plan::UndoPlan;
use crate::plan::commits::Commits;
use error::{ApplyError, Result};
use netsy_api::etcdserverpb::PutRequest;
use netsy_backup::Values;
use std::time::Duration;

/// A plan that is ready to be written.
pub struct Prepared {
    pub plan: UndoPlan,
    pub values: Values,
    pub commits: Commits,
    /// The cluster writes each commit at once. Otherwise it gets one key at a time.
    pub is_atomic: bool,
    /// How long Kubernetes may make no progress in removing objects or in starting Pods.
    pub stall_max: Duration,
}

impl Prepared {
    /// What a step writes in its commit; `None` for a deletion.
    fn put(&self, index: usize) -> Result<Option<PutRequest>> {
        let live = self.plan.live_value(&self.plan.steps[index])?;
        self.put_over(index, live.as_deref())
    }

    /// Like [`put`](Self::put), for the value that the key has now.
    fn put_over(&self, index: usize, live: Option<&[u8]>) -> Result<Option<PutRequest>> {
        let step = &self.plan.steps[index];
        let Some((wanted, mut value)) = step.wanted.zip(self.plan.new_value(step, &self.values, live)?) else {
            return Ok(None);
        };

        if self.plan.retained.contains(&step.key) {
            value = with_reclaim_policy(&value, RETAIN).ok_or(ApplyError::PolicyNotSet)?;
        }
        if self.commits.detached.contains_key(&index) {
            value = without_owners(&value).ok_or(ApplyError::OwnersNotRemoved)?;
        }
        Ok(Some(PutRequest {
            key: step.key.to_vec().into(),
            value: value.into(),
            lease: wanted.lease.0,
            ..Default::default()
        }))
    }
}
