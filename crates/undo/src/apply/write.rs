//! Writes the plan of a revert or an undelete.

use super::Prepared;
use super::addresses::allocate;
use super::cluster::Cluster;
use super::departures::Departure;
use super::error::{ApplyError, Result, WriteFailure};
use super::keys::{ATTEMPTS_MAX, WRITES_PARALLEL, write, write_each};
use super::owners::attach_all;
use crate::kubernetes::SERVICES;
use crate::kubernetes::lifecycle::declared;
use crate::kubernetes::object::is_terminating;
use crate::plan::Step;
use crate::plan::commits::Commit;
use crate::plan::value::Manner;
use futures::{StreamExt, TryStreamExt, stream};
use netsy_api::ids::Revision;
use netsy_api::mvccpb::KeyValue;
use netsy_api::plan::WritePlanRequest;
use netsy_api::plan::plan_conflict::Reason;
use netsy_runtime::progress::Progress;
use std::time::Duration;

/// See [`crate::Commit::needs_pause`].
const PAUSE: Duration = Duration::from_secs(2);
/// How long a finalizer keeps the plan from deleting other objects, which may be what that finalizer waits for.
const POSTPONEMENT_MAX: Duration = Duration::from_secs(30);

/// The result of a step.
#[derive(Clone, Debug)]
pub enum Written {
    /// A put was made at or before this revision.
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

/// The results so far of writing a plan.
struct Writing<'a, C> {
    prepared: &'a Prepared,
    cluster: &'a C,
    progress: &'a Progress,
    /// `None` for a step that its commit has yet to write.
    results: Vec<Option<Written>>,
    /// The steps whose objects are terminating, each with that object's create revision.
    marked: Vec<(usize, Revision)>,
    /// The deletions that wait for the marked objects, whose controller may be among the objects to delete.
    postponed: Vec<usize>,
}

impl Prepared {
    /// Returns the result of each step.
    pub async fn write(
        &self,
        cluster: &impl Cluster,
        if_outdated: IfOutdated,
        progress: &Progress,
    ) -> Result<Vec<Written>> {
        let results = vec![None; self.plan.steps.len()];
        let mut writing = Writing { prepared: self, cluster, progress, results, marked: vec![], postponed: vec![] };
        // If the plan removes objects, this may already write their deletion marks and wait for finalizers.
        writing.mark_leaving_objects().await?;

        progress.begin("writing");
        // Reserves the Services' addresses and node ports in the API server's allocation bitmaps.
        allocate(cluster, self).await?;
        for (number, commit) in self.commits.commits.iter().enumerate() {
            // Only the first commit can still leave the whole plan unwritten.
            writing.commit(number, commit, if number == 0 { if_outdated } else { IfOutdated::WriteOthers }).await?;
        }

        if !self.commits.detached.is_empty() {
            // The garbage collector must have seen the owners.
            tokio::time::sleep(PAUSE).await;
            let attached = attach_all(cluster, self, &writing.results).await;
            for (index, result) in attached.map_err(|error| ApplyError::NotAttached(error.into()))? {
                writing.results[index] = Some(result);
            }
        }
        writing.finish_departures().await
    }

    /// Whether the key has the object that the plan has seen, with nothing changed that people declare.
    pub(super) fn is_as_planned(&self, step: &Step, current: &KeyValue) -> Result<bool> {
        let Some((live, planned)) = step.live.zip(self.plan.live_value(step)?) else { return Ok(false) };
        if current.create_revision != live.create_revision.0 {
            return Ok(false);
        }

        let has_same_content = || declared(&planned).is_some_and(|planned| Some(planned) == declared(&current.value));
        Ok(current.mod_revision == step.mod_revision.0 || has_same_content())
    }

    /// Writes an update or a revival over whatever status the object's controllers have recorded meanwhile.
    async fn write_over_status(&self, cluster: &impl Cluster, index: usize) -> Result<Written> {
        let step = &self.plan.steps[index];
        for _ in 0..ATTEMPTS_MAX {
            let Some(current) = cluster.current(&step.key).await? else { break };
            let is_newly_marked = is_terminating(&current.value) && step.manner == Manner::Update;
            if is_newly_marked || !self.is_as_planned(step, &current)? {
                break;
            }

            let guard = Step::new(&step.key, Revision(current.mod_revision), step.wanted);
            match write(cluster, &guard, self.put_over(index, Some(&current.value))?).await? {
                Written::Changed => {}
                written => return Ok(written),
            }
        }
        Ok(Written::Changed)
    }

    /// Writes the earlier object in place of one that a controller has created as soon as the key was free.
    async fn outrun_controller(&self, cluster: &impl Cluster, index: usize) -> Result<Written> {
        let step = &self.plan.steps[index];
        for _ in 0..ATTEMPTS_MAX {
            let put = self.put(index)?;
            let Departure::Gone = self.dismiss(cluster, step).await? else { break };
            match write(cluster, step, put).await? {
                Written::Changed => {}
                written => return Ok(written),
            }
        }
        Ok(Written::Changed)
    }
}

impl<C: Cluster> Writing<'_, C> {
    /// Marks the objects that have finalizers, while all that those need still exists. Waits for those whose names or
    /// addresses the plan needs.
    async fn mark_leaving_objects(&mut self) -> Result<()> {
        let prepared = self.prepared;
        let steps = &prepared.plan.steps;
        let mut indexes = vec![];
        for (index, step) in steps.iter().enumerate() {
            indexes.extend(prepared.needs_mark(step)?.then_some(index));
        }
        self.dismiss_all(indexes).await?;

        let is_in_the_way = |step: &Step| step.is_replacement() || prepared.plan.layout.resource(&step.key) == SERVICES;
        let awaited = self.marked.extract_if(.., |(index, _)| is_in_the_way(&steps[*index])).collect();
        self.await_departures(awaited).await?;

        if !self.marked.is_empty() {
            for (index, step) in steps.iter().enumerate() {
                if step.manner == Manner::Leave && self.results[index].is_none() && !is_in_the_way(step) {
                    self.results[index] = Some(Written::Changed);
                    self.postponed.push(index);
                }
            }
        }
        Ok(())
    }

    /// Returns the result of each step.
    async fn finish_departures(mut self) -> Result<Vec<Written>> {
        let Self { prepared, cluster, progress, .. } = self;
        if !self.postponed.is_empty() {
            let stall_max = prepared.stall_max.min(POSTPONEMENT_MAX);
            prepared.await_departures(cluster, self.marked.clone(), stall_max, progress).await?;

            let postponed = std::mem::take(&mut self.postponed);
            self.dismiss_all(postponed).await?;
        }

        let marked = std::mem::take(&mut self.marked);
        self.await_departures(marked).await?;
        Ok(self.results.into_iter().map(|result| result.unwrap_or(Written::Changed)).collect())
    }

    async fn await_departures(&mut self, marked: Vec<(usize, Revision)>) -> Result<()> {
        let Self { prepared, cluster, progress, .. } = *self;
        for (index, failure) in prepared.await_departures(cluster, marked, prepared.stall_max, progress).await? {
            self.results[index] = Some(Written::Failed(failure));
        }
        Ok(())
    }

    /// Settles the result of each step, except for a replacement that can go on.
    async fn dismiss_all(&mut self, indexes: Vec<usize>) -> Result<()> {
        let plan = &self.prepared.plan;
        let each = stream::iter(&indexes).map(|index| self.prepared.dismiss(self.cluster, &plan.steps[*index]));
        let departures: Vec<Departure> = each.buffered(WRITES_PARALLEL).try_collect().await?;

        for (index, departure) in indexes.into_iter().zip(departures) {
            if let Departure::Marked(created) = departure {
                self.marked.push((index, created));
            }
            self.results[index] = match departure {
                Departure::Refused(written) => Some(written),
                _ if plan.steps[index].is_replacement() => None,
                _ => Some(Written::At(plan.cluster_revision)),
            };
        }
        Ok(())
    }

    /// Writes the steps of one commit that have no result yet, and records their results.
    async fn commit(&mut self, number: usize, commit: &Commit, if_outdated: IfOutdated) -> Result<()> {
        let Self { prepared, cluster, progress, .. } = *self;
        if commit.needs_pause {
            tokio::time::sleep(PAUSE).await;
        }

        let mut replaced = self.unsettled(&commit.groups.concat());
        replaced.retain(|index| prepared.plan.steps[*index].is_replacement());
        // Removes the live objects that are in the way. A step whose object cannot be removed gets its result here.
        self.dismiss_all(replaced).await?;

        // A server that takes only single writes gets the groups one after the other.
        let groups = if prepared.is_atomic { &[commit.groups.concat()] } else { &commit.groups[..] };
        for group in groups {
            let indexes = self.unsettled(group);
            let written = if prepared.is_atomic {
                let result = write_at_once(cluster, prepared, &indexes, if_outdated, progress).await;
                result.map_err(|error| match error {
                    ApplyError::Outdated(_) => error,
                    _ => ApplyError::Commit { index: number, source: error.into() },
                })?
            } else {
                let result = write_each(cluster, prepared, &indexes, progress).await;
                result.map_err(|error| ApplyError::PartlyWritten(error.into()))?
            };

            for (index, result) in indexes.into_iter().zip(written) {
                self.results[index] = Some(result.clone());
                if matches!(result, Written::Changed) {
                    // Writes the step after all if the change was only the work of Kubernetes' controllers.
                    self.retry(index).await.map_err(|error| ApplyError::PartlyWritten(error.into()))?;
                }
            }
        }
        Ok(())
    }

    fn unsettled(&self, indexes: &[usize]) -> Vec<usize> {
        indexes.iter().copied().filter(|index| self.results[*index].is_none()).collect()
    }

    /// Writes a step whose key has changed, if that was only the work of Kubernetes' controllers.
    async fn retry(&mut self, index: usize) -> Result<()> {
        let Self { prepared, cluster, .. } = *self;
        let written = match prepared.plan.steps[index].manner {
            Manner::Verbatim => return Ok(()),
            Manner::Leave => return self.dismiss_all(vec![index]).await,
            Manner::Replace => prepared.outrun_controller(cluster, index).await?,
            Manner::Update | Manner::Restore => prepared.write_over_status(cluster, index).await?,
        };
        self.results[index] = Some(written);
        Ok(())
    }
}

/// Writes the steps in one atomic request, and returns a result for each of `indexes`. With `IfOutdated::WriteNothing`,
/// a conflict other than an oversized value fails the call and writes nothing.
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
