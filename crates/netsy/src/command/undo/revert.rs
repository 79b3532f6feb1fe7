//! `netsy revert`.

use super::read::LiveCluster;
use super::{Confirmation, UndoArgs, report};
use crate::command::output::{count, text};
use crate::command::progress;
use crate::command::source::shell::Commands;
use crate::command::source::{self, point};
use crate::command::terminal::say;
use crate::logs;
use anyhow::ensure;
use clap::Args;
use netsy_backup::{Point, Timeline};
use netsy_runtime::progress::Progress;
use netsy_undo::{IfOutdated, Past, Planned, Scope, Subject, Written, plan_revert};
use std::ffi::OsString;

#[derive(Args)]
pub struct RevertArgs {
    /// Keys to revert, exactly as stored, or Kubernetes objects like deployment/web.
    #[arg(value_name = "KEY", required_unless_present_any = ["prefix", "namespace"])]
    names: Vec<OsString>,
    /// Revert the keys that start with this; '' means all keys. Can be repeated.
    #[arg(long)]
    prefix: Vec<OsString>,
    /// A revision, a time like 08:50 or 2027-01-05T10:00Z, or "15m ago".
    #[arg(long, visible_alias = "at", value_name = "POINT", value_parser = point::parse)]
    to: Point,
    #[command(flatten)]
    undo: UndoArgs,
}

pub fn run(args: &RevertArgs) -> anyhow::Result<()> {
    let selection = args.undo.selection(&args.names, &args.prefix)?;
    let source = args.undo.source.find()?;
    let (subject, (prepared, review)) = progress::run(async |progress| {
        let timeline = args.undo.open(&source, progress).await?;
        let subject = args.undo.subject.resolve(&timeline, selection).await?;
        let flag_selects_namespace = args.undo.subject.has_namespace() && !subject.namespaces.is_empty();
        let has_keys_or_prefixes = !args.names.is_empty() || !args.prefix.is_empty();
        ensure!(
            !(flag_selects_namespace && has_keys_or_prefixes),
            "--namespace would revert the whole namespace, beside the keys and prefixes: name its objects like deployment/web, \
             or leave out --namespace"
        );

        let planned = plan(args, &timeline, &subject, progress).await?;
        let prepared = args.undo.prepare(planned, &subject.layout).await?;
        progress::warn_of_damage(&timeline);
        Ok((subject, prepared))
    })?;

    let plan = &prepared.plan;
    let scopes = subject.named_scopes();
    let names: Vec<String> = scopes.iter().map(|scope| text(scope.bytes())).collect();
    let keys = count(plan.steps.len(), "key");
    let lines = report::describe(plan, &review);
    say(&format!("Reverting {} to {}:\n{lines}{keys} to revert.\n", names.join(", "), plan.at))?;
    report::warn(&prepared, &review, &Commands::new(&args.undo.source, &args.undo.subject.etcd_prefix));

    // A key that is written all the time would outdate every plan.
    let Some(written) = args.undo.apply(&prepared, IfOutdated::WriteOthers, Confirmation::Needed)? else {
        return Ok(());
    };
    let mut left = vec![];
    for (step, written) in plan.steps.iter().zip(&written) {
        match written {
            Written::At(_) => {}
            Written::Changed => left.push((step, "it changed after the plan was made".to_owned())),
            Written::Failed(reason) => left.push((step, reason.to_string())),
        }
    }

    say(&format!("Reverted {}.\n", count(plan.steps.len() - left.len(), "key")))?;
    for (step, reason) in &left {
        logs::on_stderr(&format!("not reverted: {}: {reason}", text(&step.key)));
    }

    // A new plan helps only with the keys that have changed.
    let has_changed = written.iter().any(|written| matches!(written, Written::Changed));
    let remedy = if has_changed { "run the command again for those that changed" } else { "see above" };
    ensure!(left.is_empty(), "{} not reverted: {remedy}", count(left.len(), "key"));
    Ok(())
}

async fn plan(
    args: &RevertArgs,
    timeline: &Timeline,
    subject: &Subject,
    progress: &Progress,
) -> anyhow::Result<Planned> {
    timeline.require_current(args.to)?;
    let (past, earlier) = Past::at(timeline, args.to, subject.outer_scopes().common_prefix()).await?;
    if let Point::Revision(revision) = args.to {
        // Rounding down would delete a key that `netsy history` shows at that revision.
        ensure!(
            earlier.at.revision >= revision,
            "revision {revision} is inside the commit of an undelete or a revert: pass --to {} for the state before that \
             commit, or the revision of its last write for the state after it",
            earlier.at.revision
        );
    }

    let planned = plan_revert(subject, earlier, &past, &LiveCluster { args: &args.undo, progress }).await?;
    let Planned { plan, review, .. } = &planned;
    args.undo.check_source(timeline, plan, Some(args.to)).await?;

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
