//! `netsy revert`.

use super::read::LiveCluster;
use super::recovery::{Recovery, announce_next_plan};
use super::{Confirmation, UndoArgs, listing, report};
use crate::command::output::{count, text};
use crate::command::progress;
use crate::command::source::{self, point, subject};
use crate::command::terminal::say;
use crate::logs;
use anyhow::{Context, bail, ensure};
use clap::Args;
use netsy_api::ids::Revision;
use netsy_backup::{Point, Timeline};
use netsy_runtime::progress::Progress;
use netsy_undo::{
    Action, DeletionReader, IfOutdated, Past, Planned, Prepared, ProblemReason, Revert, Review, Scope, Subject,
    UndeleteTarget, Written, plan_revert,
};
use std::collections::BTreeSet;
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
    /// Revert only the keys that changed between --to and this revision.
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(i64).range(1..))]
    until: Option<i64>,
    #[command(flatten)]
    undo: UndoArgs,
}

pub fn run(args: &RevertArgs) -> anyhow::Result<()> {
    let undo = &args.undo;
    let mut to = args.to;
    let mut recovery = Recovery::default();
    let mut revived = BTreeSet::new();

    for _ in 0..PLANS_MAX {
        let (subject, prepared, review) = propose(args, to)?;
        present(undo, &subject, &prepared, &review)?;

        // A key that is written all the time would outdate every plan.
        let written = undo.apply(&prepared, IfOutdated::WriteOthers, Confirmation::Needed)?.unwrap_or_default();
        if undo.dry_run {
            return Ok(());
        }
        recovery.add(&review);
        recovery.note_written(&prepared.plan);

        let revived_before = revived.len();
        revived.extend(prepared.revived_containers(&written)?);
        let has_created = prepared.plan.steps.iter().any(|step| step.action() == Action::Create);
        let may_be_swept = revived.len() > revived_before || (has_created && !revived.is_empty());
        if may_be_swept {
            announce_next_plan()?;
            std::thread::sleep(SWEEP_QUIET);
            to = Point::Revision(prepared.plan.at.revision);
            continue;
        }

        // Every check reports its findings before the first failure ends the command.
        recovery.print_reversal(undo, &subject)?;
        let keys_checked = check_keys(undo, &subject, &prepared, &review, &written);
        let faults = recovery.claim_faults(undo, &subject.layout)?;
        let recovered = recovery.check(undo, &prepared, &review, &revived);

        ensure!(faults.is_empty(), "the data of {} is lost or in danger: see above", count(faults.len(), "claim"));
        return keys_checked.and(recovered);
    }
    bail!("Kubernetes keeps deleting the reverted objects: run the command again when that has ceased")
}

fn propose(args: &RevertArgs, to: Point) -> anyhow::Result<(Subject, Prepared, Review)> {
    let selection = args.undo.selection(&args.names, &args.prefix)?;
    let source = args.undo.source.find()?;
    let (subject, (prepared, review)) = progress::run(async |progress| {
        let timeline = args.undo.open(&source, progress).await?;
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

fn present(undo: &UndoArgs, subject: &Subject, prepared: &Prepared, review: &Review) -> anyhow::Result<()> {
    let plan = &prepared.plan;
    let lines = listing::keys(prepared, review, &undo.view)? + &listing::totals(plan);
    let keys = count(plan.steps.len(), "key");
    say(&format!("Reverting {} to {}:\n{lines}{keys} to revert.\n", subject::name(subject), plan.at))?;

    if !review.claims.is_empty() {
        logs::on_stderr(report::VOLUME_NOTE);
    }
    report::warn(prepared, review, &undo.commands());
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

    let mut left = progress::run(async |progress| {
        Ok(netsy_undo::problems(&undo.connect().await?, prepared, written, review, progress).await?)
    })
    .context("the plan was written, but it is not known whether the objects have stayed")?;

    say(&format!("Reverted {}.\n", count(prepared.plan.steps.len() - left.len(), "key")))?;
    left.retain(|problem| !problem.is_derived || subject.selection.names(problem.key));
    for problem in &left {
        logs::on_stderr(&format!("not reverted: {}: {}", text(problem.key), problem.reason));
    }

    // A new plan helps only with the keys that have changed.
    let has_changed = left.iter().any(|problem| matches!(problem.reason, ProblemReason::Changed));
    let remedy = if has_changed { "run the command again for those that changed" } else { "see above" };
    ensure!(left.is_empty(), "{} not reverted: {remedy}", count(left.len(), "key"));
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
    let revision = match (args.until, to) {
        (Some(until), _) => Revision(until),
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

/// The keys that changed between `--to` and `--until`. `None` without that flag.
async fn changed_keys(
    args: &RevertArgs,
    to: Point,
    timeline: &Timeline,
    prefix: &[u8],
) -> anyhow::Result<Option<BTreeSet<Box<[u8]>>>> {
    let Some(until) = args.until else { return Ok(None) };
    let diff = netsy_backup::diff(timeline, to, Point::Revision(Revision(until)), prefix).await?;
    ensure!(diff.from.revision.0 <= until, "--until {until} is before --to, at {}: give a later revision", diff.from);
    Ok(Some(diff.changes.into_iter().map(|change| change.key).collect()))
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
    let prefix = subject.state_prefix();
    let changed = changed_keys(args, to, timeline, &prefix).await?;
    let (past, earlier) = Past::at(timeline, to, &prefix).await?;
    if let Point::Revision(revision) = to {
        // Rounding down would delete a key that `netsy history` shows at that revision.
        ensure!(
            earlier.at.revision >= revision,
            "revision {revision} is inside the commit of an undelete or a revert: pass --to {} for the state before that \
             commit, or the revision of its last write for the state after it",
            earlier.at.revision
        );
    }

    let request = Revert { subject, only: changed.as_ref() };
    let planned = plan_revert(request, earlier, &past, &LiveCluster { args: &args.undo, progress }).await?;
    let Planned { plan, review, .. } = &planned;
    args.undo.check_source(timeline, plan, Some(to)).await?;

    // A mistyped exclusion would revert the keys that it was meant to protect, and an unknown key may be the rest of an
    // unquoted --to.
    let (mut fatal, empty): (Vec<_>, Vec<_>) =
        review.unmatched.iter().cloned().partition(|scope| matches!(scope, Scope::Key(_)));
    fatal.extend(review.unused_exclusions.iter().cloned().map(Scope::Prefix));
    let point = Point::Revision(plan.at.revision);
    let mistakes = source::unmatched(timeline, point, &fatal).await?;
    ensure!(
        mistakes.is_empty(),
        "{}. Correct the keys and exclusions, and quote a --to with spaces",
        mistakes.join("; ")
    );
    source::warn_of_unmatched(timeline, point, &empty).await?;
    Ok(planned)
}
