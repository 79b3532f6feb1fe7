//! `netsy revert`, and what `netsy undelete` shares with it.

use super::output::{count, text};
use super::revert_write::Left;
use super::source::{self, Source, SourceArgs};
use super::{point, progress, revert_identity, revert_read, revert_write};
use crate::command::terminal::say;
use crate::logs;
use anyhow::{Context, ensure};
use clap::Args;
use netsy_api::mvccpb::KeyValue;
use netsy_backup::undo::{self, Layout, Plan, Scope, Selection, Step, Wave};
use netsy_backup::{Point, Progress, State, Timeline, Values};
use std::ffi::OsString;
use std::io::Write;

#[derive(Args)]
pub struct RevertArgs {
    /// Keys to revert, exactly as stored.
    #[arg(value_name = "KEY", required_unless_present = "prefix")]
    names: Vec<OsString>,
    /// Revert the keys that start with this; '' means all keys. Can be repeated.
    #[arg(long)]
    prefix: Vec<OsString>,
    #[command(flatten)]
    undo: UndoArgs,
}

#[derive(Args)]
pub struct UndoArgs {
    /// Leave the keys that start with this. Can be repeated.
    #[arg(long, value_name = "PREFIX")]
    exclude: Vec<OsString>,
    /// A revision, a time like 08:50 or 2027-01-05T10:00Z, or "15m ago".
    #[arg(long, value_name = "POINT", value_parser = point::parse)]
    to: Point,
    /// The --etcd-prefix of Kubernetes' API server.
    #[arg(long, value_name = "PREFIX", default_value = Layout::DEFAULT_PREFIX)]
    etcd_prefix: String,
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
    pub source: SourceArgs,
}

/// The steps that were not applied as planned.
type NotApplied<'a> = Vec<(&'a Step, Left)>;

pub fn run(args: &RevertArgs) -> anyhow::Result<()> {
    let (selection, source) = (args.undo.selection(&args.names, &args.prefix)?, args.undo.source.find()?);
    let (plan, values, waves) = progress::run(async |progress| {
        let (timeline, mut earlier) = args.undo.earlier(&source, selection.common_prefix(), progress).await?;
        let mut empty = selection.scopes.clone();
        empty.retain(|scope| !earlier.keys.keys().any(|key| scope.contains(key)));
        let mut unused = selection.excluded.clone();
        unused.retain(|prefix| !earlier.keys.keys().any(|key| key.starts_with(prefix)));
        earlier.keys.retain(|key, _| selection.contains(key));
        let mut observe = |current: &KeyValue| {
            empty.retain(|scope| !scope.contains(&current.key));
            unused.retain(|prefix| !current.key.starts_with(prefix));
        };
        let plan = args.undo.plan(&timeline, &selection, earlier, &mut observe, progress).await?;
        // A mistyped exclusion would revert the keys that it was meant to protect, and an unknown key may be the rest of an
        // unquoted --to.
        let (mut fatal, empty): (Vec<_>, Vec<_>) = empty.into_iter().partition(|scope| matches!(scope, Scope::Key(_)));
        fatal.extend(unused.into_iter().map(Scope::Prefix));
        let point = Point::Revision(plan.at.revision);
        let mistakes = source::unmatched(&timeline, point, &fatal).await?;
        ensure!(
            mistakes.is_empty(),
            "{}. Correct the keys and exclusions, and quote a --to with spaces",
            mistakes.join("; ")
        );
        source::warn_of_unmatched(&timeline, point, &empty).await?;
        let values = plan.values(&timeline).await?;
        let waves = undo::order(&plan.steps, &values, &args.undo.layout())?;
        progress::warn_of_damage(&timeline);
        Ok((plan, values, waves))
    })?;
    let names: Vec<String> = selection.scopes.iter().map(|scope| text(scope.bytes())).collect();
    let keys = count(plan.steps.len(), "key");
    say(&format!("Reverting {} to {}:\n{}{keys} to revert.\n", names.join(", "), plan.at, describe(&plan)))?;
    let Some(left) = args.undo.apply(&plan, &waves, &values)? else { return Ok(()) };
    say(&format!("Reverted {}.\n", count(plan.steps.len() - left.len(), "key")))?;
    for (step, reason) in &left {
        let reason = match reason {
            Left::Changed => "it changed after the plan was made",
            Left::Failed(reason) => reason.as_str(),
        };
        logs::on_stderr(&format!("not reverted: {}: {reason}", text(&step.key)));
    }
    ensure!(left.is_empty(), "{} not reverted: run the command again for a new plan", count(left.len(), "key"));
    Ok(())
}

impl UndoArgs {
    pub fn selection(&self, keys: &[OsString], prefixes: &[OsString]) -> anyhow::Result<Selection> {
        ensure!(keys.iter().all(|key| !key.is_empty()), "a key is empty: name it, or pass --prefix '' for all keys");
        ensure!(
            self.exclude.iter().all(|prefix| !prefix.is_empty()),
            "--exclude is empty, and would exclude every key"
        );
        let bytes = |word: &OsString| word.as_encoded_bytes().to_vec();
        for key in keys.iter().map(bytes) {
            ensure!(
                !prefixes.iter().any(|prefix| key.starts_with(&bytes(prefix))),
                "--prefix already selects the key {}: leave it out, or give it an --exclude of its own to protect it",
                text(&key)
            );
        }
        let scopes = keys.iter().map(bytes).map(Scope::Key).chain(prefixes.iter().map(bytes).map(Scope::Prefix));
        Ok(Selection { scopes: scopes.collect(), excluded: self.exclude.iter().map(bytes).collect() })
    }

    pub fn layout(&self) -> Layout {
        Layout::new(&self.etcd_prefix)
    }

    /// Opens the source, and reads its keys with this prefix at the requested point.
    pub async fn earlier(
        &self,
        source: &Source<'_>,
        prefix: &[u8],
        progress: &Progress,
    ) -> anyhow::Result<(Timeline, State)> {
        let mut timeline = source.open(progress).await?;
        // `plan` detects a stale bucket by the cluster's revision.
        timeline.allow_stale();
        let earlier = timeline.state(self.to, prefix).await?;
        Ok((timeline, earlier))
    }

    /// Compares the cluster's selected keys with `earlier`, and checks that `timeline` is that cluster's past. `observe`
    /// also gets the excluded keys.
    pub async fn plan(
        &self,
        timeline: &Timeline,
        selection: &Selection,
        earlier: State,
        observe: &mut dyn FnMut(&KeyValue),
        progress: &Progress,
    ) -> anyhow::Result<Plan> {
        let node = self.source.node.connect().await?.accepting_largest_values();
        if !self.allow_other_cluster {
            revert_identity::check_identity(timeline, &node).await?;
        }
        let plan = revert_read::plan(&node, selection, earlier, observe, progress).await?;
        ensure!(
            !plan.is_source_stale(timeline, self.to).await?,
            "{} ends at {}, and the cluster is at revision {}: wait for the upload, correct the bucket, or give --to as \
             a revision",
            timeline.name(),
            plan.at,
            plan.cluster_revision
        );
        if !self.allow_other_cluster {
            revert_identity::check_history(timeline, &node, &plan)?;
        }
        Ok(plan)
    }

    /// Asks, and writes. `None` for a dry run and for an empty plan.
    pub fn apply<'a>(&self, plan: &'a Plan, waves: &[Wave], values: &Values) -> anyhow::Result<Option<NotApplied<'a>>> {
        if plan.steps.is_empty() || self.dry_run {
            return Ok(None);
        }
        ensure!(self.yes || confirmed()?, "nothing was changed; confirm with y, or pass --yes");
        // A new connection, because the question may have outlasted the token.
        let left = progress::run(async |progress| {
            revert_write::apply(&self.source.node.connect().await?, &plan.steps, waves, values, progress).await
        })
        .context("some keys may be reverted already; run the command again for the rest")?;
        Ok(Some(left.into_iter().map(|(index, reason)| (&plan.steps[index], reason)).collect()))
    }
}

/// One line for each key.
pub fn describe(plan: &Plan) -> String {
    let mut lines = String::new();
    for step in &plan.steps {
        let action = step.action().name();
        lines += &format!("  {action}  {}\n", text(&step.key));
    }
    for step in &plan.skipped {
        lines += &format!("  skip    {} (its lease has ended)\n", text(&step.key));
    }
    lines
}

fn confirmed() -> anyhow::Result<bool> {
    let _ = write!(std::io::stderr(), "Apply this plan? [y/N] ");
    let mut line = String::new();
    std::io::stdin().read_line(&mut line).context("reading the confirmation")?;
    Ok(matches!(line.trim().to_ascii_lowercase().as_str(), "y" | "yes"))
}
