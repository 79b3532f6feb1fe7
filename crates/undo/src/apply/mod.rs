//! Writes a plan to a [`Cluster`](cluster::Cluster), and checks the result.

pub(crate) mod calm;
pub(crate) mod check;
pub(crate) mod cluster;
pub(crate) mod error;
mod keys;
mod owners;
pub(crate) mod space;
pub(crate) mod volumes;
pub(crate) mod write;

use crate::kubernetes::edit::{with_reclaim_policy, without_owners};
use crate::kubernetes::volume::RETAIN;
use crate::plan::UndoPlan;
use crate::plan::commits::Commits;
use error::{ApplyError, Result};
use netsy_api::etcdserverpb::PutRequest;
use netsy_backup::Values;

/// A plan that is ready to be written.
pub struct Prepared {
    pub plan: UndoPlan,
    pub values: Values,
    pub commits: Commits,
    /// The cluster writes each commit at once. Otherwise it gets one key at a time.
    pub is_atomic: bool,
}

impl Prepared {
    /// What a step writes in its commit; `None` for a deletion.
    fn put(&self, index: usize) -> Result<Option<PutRequest>> {
        let step = &self.plan.steps[index];
        let mut put = step.put(&self.values)?;
        if self.plan.retained.contains(&step.key)
            && let Some(put) = &mut put
        {
            put.value = with_reclaim_policy(&put.value, RETAIN).ok_or(ApplyError::PolicyNotSet)?.into();
        }

        let is_detached = self.commits.detached.contains_key(&index);
        if is_detached && let Some(put) = &mut put {
            put.value = without_owners(&put.value).ok_or(ApplyError::OwnersNotRemoved)?.into();
        }
        Ok(put)
    }
}
