//! `netsy revert`.

use super::location::BucketArgs;
use super::output::{count, text};
use super::{point, progress, revert_identity, revert_read, revert_write};
use crate::command::node_client::{NodeArgs, say};
use crate::logs;
use anyhow::{Context, ensure};
use clap::Args;
use netsy_backup::Point;
use netsy_backup::revert::{Action, Plan};
use std::ffi::OsString;
use std::io::Write;

#[derive(Args)]
pub struct RevertArgs {
    /// Revert the keys that start with this; '' means all keys.
    #[arg(long)]
    prefix: OsString,
    /// A revision, a time like 2027-01-05T10:00Z, or "15m ago".
    #[arg(long, value_name = "POINT", value_parser = point::parse)]
    to: Point,
    /// Apply the plan without asking.
    #[arg(long, short)]
    yes: bool,
    /// Only print the plan.
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
    /// Accept the bucket or backup of another cluster, such as the one that this cluster was restored from.
    #[arg(long)]
    allow_other_cluster: bool,
    #[command(flatten)]
    source: BucketArgs,
    #[command(flatten)]
    node: NodeArgs,
}

pub fn run(args: &RevertArgs) -> anyhow::Result<()> {
    let (prefix, location) = (args.prefix.as_encoded_bytes(), args.source.location()?);
    let (plan, values) = progress::run(async |progress| {
        let mut timeline = location.open_timeline(progress).await?;
        // The check of the cluster's revision below detects a stale bucket.
        timeline.allow_stale();
        let earlier = timeline.state(args.to, prefix).await?;
        let node = args.node.connect().await?.accepting_largest_values();
        if !args.allow_other_cluster {
            revert_identity::check_identity(&timeline, &node).await?;
        }
        let plan = revert_read::plan(&node, prefix, earlier, progress).await?;
        ensure!(
            !plan.is_source_stale(&timeline, args.to).await?,
            "{} ends at {}, and the cluster is at revision {}: wait for the upload, correct the bucket, or give --to as \
             a revision",
            timeline.name(),
            plan.at,
            plan.cluster_revision
        );
        if !args.allow_other_cluster {
            revert_identity::check_history(&timeline, &node, &plan)?;
        }
        let values = plan.values(&timeline).await?;
        progress::warn_of_damage(&timeline);
        Ok((plan, values))
    })?;
    say(&describe(&plan, prefix))?;
    if plan.steps.is_empty() || args.dry_run {
        return Ok(());
    }
    ensure!(args.yes || confirmed()?, "nothing was changed; confirm with y, or pass --yes");
    // A new connection, because the question may have outlasted the token.
    let left = progress::run(async |progress| {
        revert_write::apply(&args.node.connect().await?, &plan.steps, &values, progress).await
    })
    .context("some keys may be reverted already; run the command again for the rest")?;
    say(&format!("Reverted {}.\n", count(plan.steps.len() - left.len(), "key")))?;
    for (step, reason) in &left {
        logs::on_stderr(&format!("not reverted: {}: {reason}", text(&step.key)));
    }
    ensure!(left.is_empty(), "{} not reverted: run the command again for a new plan", count(left.len(), "key"));
    Ok(())
}

fn describe(plan: &Plan, prefix: &[u8]) -> String {
    let mut lines = format!("Reverting {} to {}:\n", text(prefix), plan.at);
    for step in &plan.steps {
        let action = match step.action() {
            Action::Delete => "delete",
            Action::Create => "create",
            Action::Update => "update",
        };
        lines += &format!("  {action}  {}\n", text(&step.key));
    }
    for step in &plan.skipped {
        lines += &format!("  skip    {} (its lease has ended)\n", text(&step.key));
    }
    lines + &format!("{} to revert.\n", count(plan.steps.len(), "key"))
}

fn confirmed() -> anyhow::Result<bool> {
    let _ = write!(std::io::stderr(), "Apply this plan? [y/N] ");
    let mut line = String::new();
    std::io::stdin().read_line(&mut line).context("reading the confirmation")?;
    Ok(matches!(line.trim().to_ascii_lowercase().as_str(), "y" | "yes"))
}
