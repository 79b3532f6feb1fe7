//! `netsy undelete`.

mod plan;

use super::recovery::announce_next_plan;
use super::run::Run;
use super::undelete::plan::{Planning, Proposal};
use super::{UndoArgs, listing};
use crate::command::output::{count, text};
use crate::command::progress;
use crate::command::source::point;
use crate::command::terminal::say;
use crate::logs;
use anyhow::{Context, bail, ensure};
use clap::Args;
use netsy_api::ids::Revision;
use netsy_backup::Point;
use netsy_undo::{ApplyError, IfOutdated, Layout, ProblemReason, Revisions, Scope, UndeleteTarget, Written};
use std::ffi::OsString;

/// Whatever keeps taking the plan's keys must be stopped.
const PLANS_MAX: usize = 3;

#[derive(Args)]
pub struct UndeleteArgs {
    /// Keys to recreate, exactly as stored, or Kubernetes objects like deployment/web.
    #[arg(value_name = "KEY", required_unless_present_any = ["prefix", "namespace", "crd", "release", "range"])]
    names: Vec<OsString>,
    /// Recreate the keys that start with this. Can be repeated.
    #[arg(long)]
    prefix: Vec<OsString>,
    /// Recreate this CustomResourceDefinition, such as dbs.example.com, and its objects. Can be repeated.
    #[arg(long, value_name = "NAME")]
    crd: Vec<String>,
    /// Undo the deletion with these revisions, as `netsy history --deleted` lists it. Defaults to the latest deletion.
    #[arg(long, value_name = "FIRST..LAST", value_parser = point::parse_range, conflicts_with_all = ["to", "since"])]
    range: Option<Revisions>,
    /// Recreate all selected keys that existed at this point: a revision, a time like 08:50 or 2027-01-05T10:00Z, or
    /// "15m ago".
    #[arg(long, visible_alias = "at", value_name = "POINT", value_parser = point::parse)]
    to: Option<Point>,
    /// Look for the latest deletion no further back than the last snapshot before this point.
    #[arg(long, value_name = "POINT", value_parser = point::parse_past, conflicts_with = "to")]
    since: Option<Point>,
    #[command(flatten)]
    undo: UndoArgs,
}

pub fn run(args: &UndeleteArgs) -> anyhow::Result<()> {
    let target = match (args.range, args.to) {
        (Some(revisions), _) => UndeleteTarget::Range(revisions),
        (None, Some(point)) => UndeleteTarget::Point(point),
        (None, None) => UndeleteTarget::Latest { since: args.since, until: Revision(i64::MAX) },
    };
    Run::of(&args.undo, |run| Undelete { args, target, run }.plan_and_write())
}

struct Undelete<'a, 'r> {
    args: &'a UndeleteArgs,
    target: UndeleteTarget,
    run: &'r mut Run<'a>,
}

/// What has become of a plan.
enum Outcome {
    Done,
    /// Nothing was written, because this key has changed.
    Outdated(Box<[u8]>),
    /// The plan is written, but the deletion may go on.
    Revived,
}

impl Undelete<'_, '_> {
    fn plan_and_write(&mut self) -> anyhow::Result<()> {
        let mut proposal = self.propose_with_safe_volumes()?;
        let mut plans_left = PLANS_MAX;
        loop {
            let key = match self.write(&proposal)? {
                Outcome::Done => return Ok(()),
                Outcome::Outdated(key) => key,
                Outcome::Revived => {
                    announce_next_plan()?;
                    proposal = self.propose_with_safe_volumes()?;
                    continue;
                }
            };

            plans_left -= 1;
            let outdated = format!("nothing was written, because {} changed after the plan was made", text(&key));
            ensure!(plans_left > 0, "{outdated}: stop whatever writes the selected keys, and run the command again");
            logs::on_stderr(&format!("{outdated}: planning again"));

            let next = self.propose()?;
            self.refuse_replaced_claim(&proposal, &next)?;
            proposal = next;
        }
    }

    fn propose_with_safe_volumes(&mut self) -> anyhow::Result<Proposal> {
        let mut proposal = self.propose()?;
        while self.run.protect_volumes(&proposal.prepared, &proposal.review, |run| present(run, &proposal))? {
            proposal = self.propose()?;
        }
        Ok(proposal)
    }

    fn propose(&mut self) -> anyhow::Result<Proposal> {
        let UndeleteArgs { names, prefix, crd, undo, .. } = self.args;
        let selection = undo.selection(names, prefix)?;
        let source = undo.source.find()?;

        let proposal = progress::run(async |progress| {
            let timeline = undo.open(&source, progress).await?;
            self.run.is_source_live = undo.is_live(&timeline);
            let mut subject = undo.resolve(&timeline, selection).await?;
            subject.crds.extend(crd.iter().cloned());
            if subject.named_scopes().is_empty() {
                subject.add(Scope::Prefix(vec![]));
            }

            let protection = self.run.protection.as_ref();
            let planning = Planning { args: undo, timeline: &timeline, subject: &subject, protection, progress };
            let proposal = planning.propose(&mut self.target).await?;
            progress::warn_of_damage(&timeline);
            Ok(proposal)
        })?;

        self.run.recovery.add(&proposal.review);
        Ok(proposal)
    }

    /// A controller that has created one claim again has probably bound it to a new, empty volume.
    fn refuse_replaced_claim(&self, outdated: &Proposal, next: &Proposal) -> anyhow::Result<()> {
        let was_planned = |key: &[u8]| outdated.prepared.plan.step_for(key).is_some();
        let Some(key) = next.review.existing.iter().find(|key| is_claim(&self.run.layout, key) && was_planned(key))
        else {
            return Ok(());
        };

        bail!(
            "nothing was written, because a new claim has replaced {}: stop whatever creates it, delete it, and run the \
             command again with --to {}",
            text(key),
            next.prepared.plan.at.revision
        )
    }

    fn write(&mut self, proposal: &Proposal) -> anyhow::Result<Outcome> {
        let Proposal { prepared, review, .. } = proposal;
        present(self.run, proposal)?;

        let applied = self.run.apply(prepared, IfOutdated::WriteNothing);
        if let Some(ApplyError::Outdated(index)) = applied.as_ref().err().and_then(|error| error.downcast_ref()) {
            return Ok(Outcome::Outdated(prepared.plan.steps[*index].key.clone()));
        }

        let written = applied?;
        if self.args.undo.dry_run {
            return Ok(Outcome::Done);
        }
        if self.run.record_revivals(prepared, &written)? {
            return Ok(Outcome::Revived);
        }

        let objects_checked = self.check_objects(proposal, &written);
        self.run.finish(prepared, review, objects_checked).map(|()| Outcome::Done)
    }

    fn check_objects(&self, proposal: &Proposal, written: &[Written]) -> anyhow::Result<()> {
        let Proposal { prepared, review, subject, .. } = proposal;
        let plan = &prepared.plan;
        let written_earlier = self.run.protection.iter().flat_map(|protection| protection.written.keys());
        let total = plan.steps.len() + written_earlier.filter(|key| plan.step_for(key).is_none()).count();
        if total == 0 {
            return Ok(());
        }

        self.run.print_reversal(subject)?;
        let mut problems = progress::run(async |progress| {
            Ok(netsy_undo::problems(&self.args.undo.connect().await?, prepared, written, review, progress).await?)
        })
        .context("the plan was written, but it is not known whether the objects have stayed")?;

        // The operator who names a key wants that very object.
        for problem in &mut problems {
            problem.is_derived &= !subject.selection.names(problem.key);
        }

        let undeleted = total - problems.iter().filter(|problem| plan.step_for(problem.key).is_some()).count();
        say(&format!("Undeleted {}.\n", count(undeleted, "key")))?;
        for problem in &problems {
            let verdict = if problem.is_derived { "left to its controller" } else { "not undeleted" };
            logs::on_stderr(&format!("{verdict}: {}: {}", text(problem.key), problem.reason));
        }

        problems.retain(|problem| !problem.is_derived);
        let failed = count(problems.len(), "key");
        let has_other_writer = problems.iter().any(|problem| !matches!(problem.reason, ProblemReason::Failed(_)));
        ensure!(
            !has_other_writer,
            "{failed} not undeleted: stop whatever writes or deletes them, remove any replacements, and run the command \
             again with --to {}",
            plan.at.revision
        );
        ensure!(problems.is_empty(), "{failed} not undeleted: see above");
        Ok(())
    }
}

fn is_claim(layout: &Layout, key: &[u8]) -> bool {
    layout.resource(key) == "persistentvolumeclaims"
}

fn present(run: &Run<'_>, proposal: &Proposal) -> anyhow::Result<()> {
    let Proposal { prepared, review, notes, .. } = proposal;
    let plan = &prepared.plan;
    if run.is_first_plan() {
        for note in notes {
            logs::on_stderr(note);
        }
    }

    let mut lines = format!("Undeleting from {}:\n{}", plan.at, listing::keys(prepared, review, &run.args.view)?);
    for key in &review.existing {
        lines += &format!("  leave   {} (it exists again)\n", text(key));
    }
    lines += &run.list_endangered(review);
    say(&format!("{lines}{}{} to undelete.\n", listing::totals(plan), count(plan.steps.len(), "key")))?;

    run.warn(prepared, review);
    for key in review.existing.iter().filter(|key| is_claim(&run.layout, key)) {
        let name = text(key);
        logs::on_stderr(&format!("warning: {name} exists again, and may be a new claim without the old volume"));
    }
    Ok(())
}
