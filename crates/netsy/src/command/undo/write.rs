//! Writes the plan of a revert or an undelete.

use super::keys::write_each;
use super::owners::attach_all;
use super::{Prepared, space};
use crate::command::node_connection::{CallError, Cause, Connected};
use crate::command::output::text;
use anyhow::Context;
use netsy_api::ids::Revision;
use netsy_api::plan::plan_conflict::Reason;
use netsy_api::plan::{WritePlanRequest, WritePlanResponse};
use netsy_runtime::progress::Progress;
use std::time::Duration;

const WRITE_PLAN: &str = "/netsy.plan.Plans/WritePlan";
const UNKNOWN_WRITE: &str = "the response names a write that the plan does not have";
/// See [`netsy_undo::Commit::needs_pause`].
const PAUSE: Duration = Duration::from_secs(2);

/// The result of a step.
#[derive(Clone)]
pub enum Written {
    /// At or before this revision.
    At(Revision),
    /// The key changed after the plan was made.
    Changed,
    Failed(String),
}

/// What becomes of a plan with a key that has changed since it was made.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum IfOutdated {
    WriteOthers,
    /// Fail with [`Outdated`], unless some of it is written already.
    WriteNothing,
}

/// Nothing was written, because the key of this step has changed or its lease has ended.
#[derive(Debug)]
pub struct Outdated(pub usize);

impl std::fmt::Display for Outdated {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("the plan is outdated")
    }
}

impl std::error::Error for Outdated {}

/// Whether the cluster can commit many keys at once. An empty plan writes nothing.
pub async fn accepts_plans(node: &Connected) -> anyhow::Result<bool> {
    match node.call::<WritePlanResponse>(WRITE_PLAN, &WritePlanRequest::default()).await {
        Err(error) if CallError::is_unimplemented(&error) => Ok(false),
        response => response.map(|_| true),
    }
}

/// Returns the result of each step.
pub async fn write_plan(
    node: &Connected,
    prepared: &Prepared,
    if_outdated: IfOutdated,
    progress: &Progress,
) -> anyhow::Result<Vec<Written>> {
    progress.begin("writing");
    let mut results = vec![Written::Changed; prepared.plan.steps.len()];

    for (number, commit) in prepared.commits.commits.iter().enumerate() {
        if commit.needs_pause {
            tokio::time::sleep(PAUSE).await;
        }

        let indexes = commit.groups.concat();
        let mut written = vec![];
        if prepared.is_atomic {
            let if_outdated = if number == 0 { if_outdated } else { IfOutdated::WriteOthers };
            let result = write_at_once(node, prepared, &indexes, if_outdated, progress).await;
            written = result.map_err(|error| with_remedy(error, prepared, number))?;
        } else {
            for group in &commit.groups {
                let own = write_each(node, prepared, group, progress).await;
                written.extend(own.context("some keys may be reverted already; run the command again for the rest")?);
            }
        }

        for (index, result) in indexes.into_iter().zip(written) {
            results[index] = result;
        }
    }

    if !prepared.commits.detached.is_empty() {
        // The garbage collector must have seen the owners.
        tokio::time::sleep(PAUSE).await;
        let attached = attach_all(node, prepared, &results).await;
        for (index, result) in attached.context("the plan is written, but some objects may lack their owners")? {
            results[index] = result;
        }
    }

    Ok(results)
}

/// Adds what to do after the commit with this index has failed.
fn with_remedy(error: anyhow::Error, Prepared { plan, commits, .. }: &Prepared, number: usize) -> anyhow::Error {
    let count = commits.commits.len();
    let at = plan.at.revision;
    let which = if count == 1 { "the plan".to_owned() } else { format!("part {} of {count}", number + 1) };
    let again = format!("run the command again with --to {at} for what is missing");

    let is_refused = error.downcast_ref::<CallError>().is_some_and(CallError::is_about_request);
    let mut remedy = if Cause::of(&error) == Cause::NoSpace {
        format!("{which} was not written: {}. Then {again}", space::REMEDY)
    } else if is_refused {
        format!("{which} was refused; remove the cause, and then {again}")
    } else {
        format!("{which} is written either whole or not at all; {again}")
    };
    for index in commits.detached.keys() {
        remedy +=
            &format!("\n{} may lack its owners: pass it to `netsy revert --to {at}`", text(&plan.steps[*index].key));
    }
    error.context(remedy)
}

async fn write_at_once(
    node: &Connected,
    prepared: &Prepared,
    indexes: &[usize],
    if_outdated: IfOutdated,
    progress: &Progress,
) -> anyhow::Result<Vec<Written>> {
    let mut request = WritePlanRequest { writes: vec![], skip_conflicts: if_outdated == IfOutdated::WriteOthers };
    for index in indexes {
        let write = prepared.plan.steps[*index].planned_write(prepared.put(*index)?);
        progress.add(write.key.len() + write.value.len());
        request.writes.push(write);
    }

    let mut response: WritePlanResponse = node.upload(WRITE_PLAN, &request).await?;
    if !request.skip_conflicts && !response.conflicts.is_empty() {
        if let Some(conflict) = response.conflicts.iter().find(|conflict| conflict.reason() != Reason::TooLarge) {
            return Err(Outdated(*indexes.get(conflict.index as usize).context(UNKNOWN_WRITE)?).into());
        }
        // No new plan would make these values fit.
        request.skip_conflicts = true;
        response = node.upload(WRITE_PLAN, &request).await?;
    }

    let mut results = vec![Written::At(Revision(response.revision)); indexes.len()];
    for conflict in &response.conflicts {
        *results.get_mut(conflict.index as usize).context(UNKNOWN_WRITE)? = match conflict.reason() {
            Reason::Changed => Written::Changed,
            Reason::LeaseNotFound => Written::Failed("its lease has ended".to_owned()),
            Reason::TooLarge => Written::Failed("etcdserver: request is too large".to_owned()),
        };
    }
    Ok(results)
}
