//! `netsy revert`.

use super::output::{count, text};
use super::revert_write::{IfOutdated, Written};
use super::undo::UndoArgs;
use super::{point, progress, revert_read, source, undo_report};
use crate::command::terminal::say;
use crate::logs;
use anyhow::ensure;
use clap::Args;
use netsy_api::mvccpb::KeyValue;
use netsy_backup::undo::{Plan, Review, Scope, Subject};
use netsy_backup::{Point, Progress, Timeline};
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
    let (subject, (prepared, hazards)) = progress::run(async |progress| {
        let mut timeline = source.open(progress).await?;
        // The cluster's revision shows whether the bucket is stale.
        timeline.allow_stale();

        let subject = args.undo.subject.resolve(&timeline, selection).await?;
        let flag_selects_namespace = args.undo.subject.has_namespace() && !subject.namespaces.is_empty();
        let has_keys_or_prefixes = !args.names.is_empty() || !args.prefix.is_empty();
        ensure!(
            !(flag_selects_namespace && has_keys_or_prefixes),
            "--namespace would revert the whole namespace, beside the keys and prefixes: name its objects like deployment/web, \
             or leave out --namespace"
        );

        let plan = plan(args, &timeline, &subject, progress).await?;
        let values = plan.values(&timeline).await?;
        let prepared = args.undo.prepare(plan, values, &subject.layout, progress).await?;
        progress::warn_of_damage(&timeline);
        Ok((subject, prepared))
    })?;

    let plan = &prepared.plan;
    let scopes = subject.named_scopes();
    let names: Vec<String> = scopes.iter().map(|scope| text(scope.bytes())).collect();
    let keys = count(plan.steps.len(), "key");
    let lines = undo_report::describe(plan);
    say(&format!("Reverting {} to {}:\n{lines}{keys} to revert.\n", names.join(", "), plan.at))?;
    undo_report::warn(&prepared, &Review { hazards, ..Review::default() });

    // A key that is written all the time would outdate every plan.
    let Some(written) = args.undo.apply(&prepared, IfOutdated::WriteOthers)? else { return Ok(()) };
    let mut left = vec![];
    for (step, written) in plan.steps.iter().zip(&written) {
        match written {
            Written::At(_) => {}
            Written::Changed => left.push((step, "it changed after the plan was made")),
            Written::Failed(reason) => left.push((step, reason.as_str())),
        }
    }

    say(&format!("Reverted {}.\n", count(plan.steps.len() - left.len(), "key")))?;
    for (step, reason) in &left {
        logs::on_stderr(&format!("not reverted: {}: {reason}", text(&step.key)));
    }
    ensure!(left.is_empty(), "{} not reverted: run the command again for a new plan", count(left.len(), "key"));
    Ok(())
}

async fn plan(args: &RevertArgs, timeline: &Timeline, subject: &Subject, progress: &Progress) -> anyhow::Result<Plan> {
    let outer = subject.outer_scopes();
    let mut earlier = timeline.state(args.to, outer.common_prefix()).await?;
    if let Point::Revision(revision) = args.to {
        // Rounding down would delete a key that `netsy history` shows at that revision.
        ensure!(
            earlier.at.revision >= revision,
            "revision {revision} is inside the commit of an undelete or a revert: pass --to {} for the state before that \
             commit, or the revision of its last write for the state after it",
            earlier.at.revision
        );
    }
    let mut empty = subject.named_scopes();
    empty.retain(|scope| !earlier.keys.keys().any(|key| scope.contains(key)));
    let mut unused = subject.selection.excluded.clone();
    unused.retain(|prefix| !earlier.keys.keys().any(|key| key.starts_with(prefix)));
    earlier.keys.retain(|key, _| subject.contains(key));
    let observe = |current: &KeyValue| {
        empty.retain(|scope| !scope.contains(&current.key));
        unused.retain(|prefix| !current.key.starts_with(prefix));
        subject.contains(&current.key)
    };
    args.undo.check_identity(timeline).await?;
    let node = args.undo.connect().await?;
    let mut plan = revert_read::plan(&node, &outer, earlier, observe, progress).await?;
    args.undo.check_source(timeline, &node, &plan, Some(args.to)).await?;
    plan.skip_released_locks(&subject.selection);
    // A mistyped exclusion would revert the keys that it was meant to protect, and an unknown key may be the rest of an
    // unquoted --to.
    let (mut fatal, empty): (Vec<_>, Vec<_>) = empty.into_iter().partition(|scope| matches!(scope, Scope::Key(_)));
    fatal.extend(unused.into_iter().map(Scope::Prefix));
    let point = Point::Revision(plan.at.revision);
    let mistakes = source::unmatched(timeline, point, &fatal).await?;
    ensure!(
        mistakes.is_empty(),
        "{}. Correct the keys and exclusions, and quote a --to with spaces",
        mistakes.join("; ")
    );
    source::warn_of_unmatched(timeline, point, &empty).await?;
    Ok(plan)
}
