//! `netsy revert`.

use super::read::LiveCluster;
use super::recovery::announce_next_plan;
use super::run::Run;
use super::{UndoArgs, listing};
use crate::command::output::{count, text};
use crate::command::progress;
use crate::command::source::{self, point, subject};
use crate::command::terminal::say;
use crate::logs;
use anyhow::{Context, bail, ensure};
use clap::Args;
use netsy_backup::{Point, Timeline};
use netsy_runtime::progress::Progress;
use netsy_undo::{
    Action, DeletionReader, IfOutdated, Past, Planned, Prepared, ProblemReason, Revert, Review, Revisions, Scope,
    Subject, UndeleteTarget, Written, plan_revert,
};
use std::ffi::OsString;
use std::time::Duration;

/// The controller of a revived container is taken to be done once it has deleted nothing for this long.
const SWEEP_QUIET: Duration = Duration::from_secs(10);
const PLANS_MAX: usize = 6;

#[derive(Args)]
pub struct RevertArgs {
    /// Keys to revert, exactly as stored, or Kubernetes objects like deployment/web.
    #[arg(value_name = "KEY", required_unless_present_any = ["prefix", "namespace", "release"])]
    names: Vec<OsString>,
    /// Revert the keys that start with this; '' means all keys. Can be repeated.
    #[arg(long)]
    prefix: Vec<OsString>,
    /// A revision, a time like 08:50 or 2027-01-05T10:00Z, or "15m ago".
    #[arg(long, visible_alias = "at", value_name = "POINT", value_parser = point::parse)]
    to: Point,
    /// Revert only the keys that were written in these revisions. Takes several ranges, separated by commas.
    #[arg(long, value_name = "FIRST..LAST", value_delimiter = ',', value_parser = point::parse_range)]
    changed_in: Vec<Revisions>,
    #[command(flatten)]
    undo: UndoArgs,
}

pub fn run(args: &RevertArgs) -> anyhow::Result<()> {
    Run::of(&args.undo, |run| plan_and_write(args, run))
}

fn plan_and_write(args: &RevertArgs, run: &mut Run<'_>) -> anyhow::Result<()> {
    let undo = &args.undo;
    let mut to = args.to;
    for _ in 0..PLANS_MAX {
        let (subject, prepared, review) = propose(args, to, run)?;
        to = Point::Revision(prepared.plan.at.revision);
        run.recovery.add(&review);

        // Once volumes have been protected, the rest needs a new plan.
        if run.protect_volumes(&prepared, &review, |run| present(run, &subject, &prepared, &review))? {
            await_sweep(run);
            continue;
        }

        // A key that is written all the time would outdate every plan.
        present(run, &subject, &prepared, &review)?;
        let written = run.apply(&prepared, IfOutdated::WriteOthers)?;
        if undo.dry_run {
            return Ok(());
        }

        let has_created = prepared.plan.steps.iter().any(|step| step.action() == Action::Create);
        let has_revived = run.record_revivals(&prepared, &written)?;
        let may_be_deleted_again = has_revived || (has_created && !run.revived_containers().is_empty());
        // The controller of a revived container may still be deleting its contents, so wait and plan again.
        if may_be_deleted_again {
            announce_next_plan()?;
            await_sweep(run);
            continue;
        }

        run.print_reversal(&subject)?;
        let keys_checked = check_keys(undo, &subject, &prepared, &review, &written);
        return run.finish(&prepared, &review, keys_checked);
    }
    bail!("Kubernetes keeps deleting the reverted objects: run the command again when that has ceased")
}

fn await_sweep(run: &Run<'_>) {
    if !run.revived_containers().is_empty() {
        std::thread::sleep(SWEEP_QUIET);
    }
}

fn propose(args: &RevertArgs, to: Point, run: &mut Run<'_>) -> anyhow::Result<(Subject, Prepared, Review)> {
    let selection = args.undo.selection(&args.names, &args.prefix)?;
    let source = args.undo.source.find()?;
    let (subject, (prepared, review)) = progress::run(async |progress| {
        let timeline = args.undo.open(&source, progress).await?;
        run.is_source_live = args.undo.is_live(&timeline);
        let subject = args.undo.resolve(&timeline, selection).await?;
        let flag_selects_namespace = args.undo.subject.has_namespace() && !subject.namespaces.is_empty();
        let has_keys_or_prefixes = !args.names.is_empty() || !args.prefix.is_empty();
        ensure!(
            !(flag_selects_namespace && has_keys_or_prefixes),
            "--namespace would revert the whole namespace, beside the keys and prefixes: name its objects like deployment/web, \
             or leave out --namespace"
        );

        let planned = plan(args, to, &timeline, &subject, progress).await?;
        let prepared = args.undo.prepare(planned).await?;
        progress::warn_of_damage(&timeline);
        Ok((subject, prepared))
    })?;
    Ok((subject, prepared, review))
}

fn present(run: &Run<'_>, subject: &Subject, prepared: &Prepared, review: &Review) -> anyhow::Result<()> {
    let plan = &prepared.plan;
    let lines =
        listing::keys(prepared, review, &run.args.view)? + &run.list_endangered(review) + &listing::totals(plan);
    let keys = count(plan.steps.len(), "key");
    say(&format!("Reverting {} to {}:\n{lines}{keys} to revert.\n", subject::name(subject), plan.at))?;

    run.warn(prepared, review);
    Ok(())
}

/// Fails for the keys that were not written, and for the objects that did not stay.
fn check_keys(
    undo: &UndoArgs,
    subject: &Subject,
    prepared: &Prepared,
    review: &Review,
    written: &[Written],
) -> anyhow::Result<()> {
    if written.is_empty() {
        return Ok(());
    }

    let mut problems = progress::run(async |progress| {
        Ok(netsy_undo::problems(&undo.connect().await?, prepared, written, review, progress).await?)
    })
    .context("the plan was written, but it is not known whether the objects have stayed")?;

    let unwritten = problems.iter().filter(|problem| prepared.plan.step_for(problem.key).is_some()).count();
    say(&format!("Reverted {}.\n", count(prepared.plan.steps.len() - unwritten, "key")))?;
    // A controller recreates a derived object, so its problem counts only if the operator named the key.
    problems.retain(|problem| !problem.is_derived || subject.selection.names(problem.key));
    for problem in &problems {
        logs::on_stderr(&format!("not reverted: {}: {}", text(problem.key), problem.reason));
    }

    // A new plan helps only with the keys that have changed.
    let has_changed = problems.iter().any(|problem| matches!(problem.reason, ProblemReason::Changed));
    let remedy = if has_changed { "run the command again for those that changed" } else { "see above" };
    ensure!(problems.is_empty(), "{} not reverted: {remedy}", count(problems.len(), "key"));
    Ok(())
}

/// A revision that was printed a moment ago may not be in the bucket yet.
async fn await_upload(
    args: &RevertArgs,
    to: Point,
    timeline: &Timeline,
    subject: &Subject,
    progress: &Progress,
) -> anyhow::Result<()> {
    let revision = match (args.changed_in.iter().map(|range| range.last).max(), to) {
        (Some(last), _) => last,
        (None, Point::Revision(revision)) => revision,
        (None, _) => return Ok(()),
    };

    let is_uploaded = timeline.ranges().await?.last().is_some_and(|range| range.last.revision >= revision);
    if !is_uploaded {
        let reader = DeletionReader { timeline, subject, progress, is_live: args.undo.is_live(timeline) };
        reader.await_upload(&args.undo.connect().await?, UndeleteTarget::Point(to)).await?;
    }
    Ok(())
}

async fn plan(
    args: &RevertArgs,
    to: Point,
    timeline: &Timeline,
    subject: &Subject,
    progress: &Progress,
) -> anyhow::Result<Planned> {
    timeline.require_current(to)?;
    await_upload(args, to, timeline, subject, progress).await?;
    let (past, earlier) = Past::at(timeline, to, &subject.state_prefix()).await?;
    if let Point::Revision(revision) = to {
        // Rounding down would delete a key that `netsy history` shows at that revision.
        ensure!(
            earlier.at.revision >= revision,
            "revision {revision} is inside the commit of an undelete or a revert: pass --to {} for the state before that \
             commit, or the revision of its last write for the state after it",
            earlier.at.revision
        );
    }

    if let Some(range) = args.changed_in.iter().find(|range| range.first <= earlier.at.revision) {
        bail!(
            "--changed-in {range} does not follow --to, at {}: give later revisions, or an earlier point",
            earlier.at
        );
    }
    let changed = if args.changed_in.is_empty() { None } else { Some(past.changed_in(&args.changed_in).await?) };

    let request = Revert { subject, only: changed.as_ref() };
    let planned = plan_revert(request, earlier, &past, &LiveCluster { args: &args.undo, progress }).await?;
    let Planned { plan, review, .. } = &planned;
    // Fails if the bucket is too stale for `to`, or has another history without --allow-other-cluster.
    args.undo.check_source(timeline, plan, Some(to)).await?;

    // A mistyped exclusion would revert the keys that it was meant to protect, and an unknown key may be the rest of an
    // unquoted --to.
    let is_given_prefix = |scope: &Scope| matches!(scope, Scope::Prefix(_)) && subject.selection.scopes.contains(scope);
    let (empty_prefixes, mut mistyped): (Vec<_>, Vec<_>) = review.unmatched.iter().cloned().partition(is_given_prefix);
    mistyped.extend(review.unused_exclusions.iter().cloned().map(Scope::Prefix));
    let point = Point::Revision(plan.at.revision);
    let mistakes = source::unmatched(timeline, point, &mistyped).await?;
    ensure!(mistakes.is_empty(), "{}. Correct the selection, and quote a --to with spaces", mistakes.join("; "));
    source::warn_of_unmatched(timeline, point, &empty_prefixes).await?;
    Ok(planned)
}
