//! Writes the plan of a revert or an undelete.

use super::Prepared;
use super::cluster::Cluster;
use super::error::{ApplyError, Result, WriteFailure};
use super::keys::write_each;
use super::owners::attach_all;
use netsy_api::ids::Revision;
use netsy_api::plan::WritePlanRequest;
use netsy_api::plan::plan_conflict::Reason;
use netsy_runtime::progress::Progress;
use std::time::Duration;

/// See [`crate::Commit::needs_pause`].
const PAUSE: Duration = Duration::from_secs(2);

/// The result of a step.
#[derive(Clone, Debug)]
pub enum Written {
    /// At or before this revision.
    At(Revision),
    /// The key changed after the plan was made.
    Changed,
    Failed(WriteFailure),
}

/// What becomes of a plan with a key that has changed since it was made.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum IfOutdated {
    WriteOthers,
    /// Fail with [`ApplyError::Outdated`], unless some of it is written already.
    WriteNothing,
}

impl Prepared {
    /// Returns the result of each step.
    pub async fn write(
        &self,
        cluster: &impl Cluster,
        if_outdated: IfOutdated,
        progress: &Progress,
    ) -> Result<Vec<Written>> {
        progress.begin("writing");
        let mut results = vec![Written::Changed; self.plan.steps.len()];

        for (number, commit) in self.commits.commits.iter().enumerate() {
            if commit.needs_pause {
                tokio::time::sleep(PAUSE).await;
            }

            let indexes = commit.groups.concat();
            let mut written = vec![];
            if self.is_atomic {
                let if_outdated = if number == 0 { if_outdated } else { IfOutdated::WriteOthers };
                let result = write_at_once(cluster, self, &indexes, if_outdated, progress).await;
                written = result.map_err(|error| match error {
                    ApplyError::Outdated(_) => error,
                    _ => ApplyError::Commit { index: number, source: error.into() },
                })?;
            } else {
                for group in &commit.groups {
                    let own = write_each(cluster, self, group, progress).await;
                    written.extend(own.map_err(|error| ApplyError::PartlyWritten(error.into()))?);
                }
            }

            for (index, result) in indexes.into_iter().zip(written) {
                results[index] = result;
            }
        }

        if !self.commits.detached.is_empty() {
            // The garbage collector must have seen the owners.
            tokio::time::sleep(PAUSE).await;
            let attached = attach_all(cluster, self, &results).await;
            for (index, result) in attached.map_err(|error| ApplyError::NotAttached(error.into()))? {
                results[index] = result;
            }
        }

        Ok(results)
    }
}

async fn write_at_once(
    cluster: &impl Cluster,
    prepared: &Prepared,
    indexes: &[usize],
    if_outdated: IfOutdated,
    progress: &Progress,
) -> Result<Vec<Written>> {
    let mut request = WritePlanRequest { writes: vec![], skip_conflicts: if_outdated == IfOutdated::WriteOthers };
    for index in indexes {
        let write = prepared.plan.steps[*index].planned_write(prepared.put(*index)?);
        progress.add(write.key.len() + write.value.len());
        request.writes.push(write);
    }

    let mut response = cluster.write_plan(&request).await?;
    if !request.skip_conflicts && !response.conflicts.is_empty() {
        if let Some(conflict) = response.conflicts.iter().find(|conflict| conflict.reason() != Reason::TooLarge) {
            let step = indexes.get(conflict.index as usize).ok_or(ApplyError::UnknownWrite)?;
            return Err(ApplyError::Outdated(*step));
        }
        // No new plan would make these values fit.
        request.skip_conflicts = true;
        response = cluster.write_plan(&request).await?;
    }

    let mut results = vec![Written::At(Revision(response.revision)); indexes.len()];
    for conflict in &response.conflicts {
        *results.get_mut(conflict.index as usize).ok_or(ApplyError::UnknownWrite)? = match conflict.reason() {
            Reason::Changed => Written::Changed,
            Reason::LeaseNotFound => Written::Failed(WriteFailure::LeaseEnded),
            Reason::TooLarge => Written::Failed(WriteFailure::TooLarge),
        };
    }
    Ok(results)
}
