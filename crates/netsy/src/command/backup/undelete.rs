//! `netsy undelete`.

use super::output::{count, escaped, text};
use super::revert::{UndoArgs, describe};
use super::revert_write::Left;
use super::{progress, source};
use crate::command::terminal::say;
use crate::logs;
use anyhow::{bail, ensure};
use clap::Args;
use netsy_api::mvccpb::KeyValue;
use netsy_backup::Point;
use netsy_backup::undo::{self, Review, Scope, Undelete, Undeleter};
use std::ffi::OsString;

/// Of a longer list, a message names only the start.
const NAMED_MAX: usize = 5;

#[derive(Args)]
pub struct UndeleteArgs {
    /// Keys to recreate, exactly as stored.
    #[arg(value_name = "KEY", required_unless_present_any = ["prefix", "namespace", "crd"])]
    names: Vec<OsString>,
    /// Recreate the keys that start with this. Can be repeated.
    #[arg(long)]
    prefix: Vec<OsString>,
    /// Recreate this Kubernetes namespace and its objects. Can be repeated.
    #[arg(long, value_name = "NAME")]
    namespace: Vec<String>,
    /// Recreate this CustomResourceDefinition, such as dbs.example.com, and its objects. Can be repeated.
    #[arg(long, value_name = "NAME")]
    crd: Vec<String>,
    #[command(flatten)]
    undo: UndoArgs,
}

pub fn run(args: &UndeleteArgs) -> anyhow::Result<()> {
    let (selection, layout) = (args.undo.selection(&args.names, &args.prefix)?, args.undo.layout());
    let request = Undelete { selection, namespaces: args.namespace.clone(), crds: args.crd.clone(), layout };
    let source = args.undo.source.find()?;
    let (plan, values, waves, review) = progress::run(async |progress| {
        let (timeline, mut earlier) = args.undo.earlier(&source, &request.state_prefix(), progress).await?;
        let mut empty: Vec<Scope> = request.named_scopes();
        // A mistyped exclusion would recreate the keys that it was meant to leave.
        empty.extend(request.selection.excluded.iter().cloned().map(Scope::Prefix));
        empty.retain(|scope| !earlier.keys.keys().any(|key| scope.contains(key)));
        let mistakes = source::unmatched(&timeline, Point::Revision(earlier.at.revision), &empty).await?;
        ensure!(
            mistakes.is_empty(),
            "{}. Correct the selection, or choose a point before the deletion",
            mistakes.join("; ")
        );
        let (mut undeleter, read) = Undeleter::new(request.clone(), &mut earlier);
        let mut observe = |current: &KeyValue| undeleter.observe(current);
        let mut plan = args.undo.plan(&timeline, &read, earlier, &mut observe, progress).await?;
        undeleter.keep_absent(&mut plan);
        let values = plan.values(&timeline).await?;
        let review = undeleter.finish(&mut plan, &values)?;
        if !review.being_deleted.is_empty() {
            let before = review.before_deletions(&timeline).await?;
            bail!(
                "at {}, Kubernetes was already deleting {}, and would do so again: choose an earlier point, such as \
                 --to {before}, or pass --exclude",
                plan.at,
                listed(review.being_deleted.keys().map(|key| text(key)).collect())
            );
        }
        ensure!(
            review.terminating.is_empty(),
            "{} is still terminating, so Kubernetes would delete its objects again: wait until it is gone",
            listed(review.terminating.iter().map(|key| text(key)).collect())
        );
        let waves = undo::order(&plan.steps, &values, &request.layout)?;
        progress::warn_of_damage(&timeline);
        Ok((plan, values, waves, review))
    })?;
    let mut lines = format!("Undeleting from {}:\n{}", plan.at, describe(&plan));
    for key in &review.existing {
        lines += &format!("  leave   {} (it exists again)\n", text(key));
    }
    if review.transient > 0 {
        lines +=
            &format!("  skip    {} (Events, and Pods that a controller replaces)\n", count(review.transient, "key"));
    }
    say(&format!("{lines}{} to undelete.\n", count(plan.steps.len(), "key")))?;
    for warning in warnings(&review) {
        logs::on_stderr(&format!("warning: {warning}"));
    }
    let Some(left) = args.undo.apply(&plan, &waves, &values)? else { return Ok(()) };
    say(&format!("Undeleted {}.\n", count(plan.steps.len() - left.len(), "key")))?;
    let mut failed = 0;
    for (step, reason) in &left {
        match reason {
            Left::Changed => logs::on_stderr(&format!("left {}: it exists again", text(&step.key))),
            Left::Failed(reason) => {
                failed += 1;
                logs::on_stderr(&format!("not undeleted: {}: {reason}", text(&step.key)));
            }
        }
    }
    ensure!(failed == 0, "{} not undeleted: run the command again for a new plan", count(failed, "key"));
    Ok(())
}

fn listed(mut names: Vec<String>) -> String {
    let more = names.len().saturating_sub(NAMED_MAX);
    names.truncate(NAMED_MAX);
    if more == 0 { names.join(", ") } else { format!("{} and {more} more", names.join(", ")) }
}

pub fn warnings(review: &Review) -> Vec<String> {
    let mut warnings = vec![];
    if !review.missing.is_empty() {
        let keys = listed(review.missing.iter().map(|key| text(key)).collect());
        warnings.push(format!("objects of the plan need {keys}, which the cluster lacks: add --namespace or --crd"));
    }
    if !review.unknown_owners.is_empty() {
        let names = review.unknown_owners.iter().map(|owner| format!("{} {}", owner.kind, owner.name));
        warnings.push(format!(
            "the plan lacks the owners {}: if one is gone or has a new UID, Kubernetes deletes its dependents again",
            listed(names.map(|name| escaped(name.as_bytes())).collect())
        ));
    }
    if review.has_claims {
        warnings.push(
            "a claim's PersistentVolume may have been deleted, and a volume's data does not come back".to_owned(),
        );
    }
    if review.has_services {
        warnings.push("another Service may have taken a restored Service's address or node port".to_owned());
    }
    warnings
}
