//! What `netsy revert` and `netsy undelete` share: their flags, and the steps from an earlier state to the writes.

pub mod identity;
mod keys;
mod owners;
mod read;
pub(crate) mod report;
pub mod revert;
mod space;
pub mod undelete;
mod write;

use super::output::text;
use super::progress;
use super::source::subject::SubjectArgs;
use super::source::{Source, SourceArgs};
use crate::command::node_connection::Connected;
use crate::logs;
use anyhow::{Context, ensure};
use clap::Args;
use netsy_api::etcdserverpb::PutRequest;
use netsy_backup::{Point, Timeline, Values};
use netsy_runtime::progress::Progress;
use netsy_undo::{
    Commits, Layout, Plan, Planned, RETAIN, Review, Scope, Selection, with_reclaim_policy, without_owners,
};
use std::ffi::OsString;
use std::io::Write;
use write::{IfOutdated, Written};

#[derive(Args)]
pub struct UndoArgs {
    #[command(flatten)]
    pub subject: SubjectArgs,
    /// Leave the keys that start with this. Can be repeated.
    #[arg(long, value_name = "PREFIX")]
    exclude: Vec<OsString>,
    /// Apply the plan without asking.
    #[arg(long, short)]
    yes: bool,
    /// Only print the plan.
    #[arg(long, conflicts_with = "yes")]
    pub dry_run: bool,
    /// Accept the bucket or backup of another cluster, such as the one that this cluster was restored from.
    #[arg(long)]
    pub allow_other_cluster: bool,
    /// Write values that Kubernetes encrypted with a key that no live value uses, or that it left
    /// unencrypted although every live value of their resource is encrypted now.
    #[arg(long)]
    allow_retired_key: bool,
    #[command(flatten)]
    pub source: SourceArgs,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Confirmation {
    Needed,
    /// The operator has confirmed a plan that had all these keys.
    Given,
}

/// A plan that is ready to be written.
pub struct Prepared {
    pub plan: Plan,
    pub values: Values,
    pub commits: Commits,
    /// The cluster writes each commit at once. Otherwise it gets one key at a time.
    pub is_atomic: bool,
}

impl Prepared {
    /// What a step writes in its commit; `None` for a deletion.
    pub fn put(&self, index: usize) -> anyhow::Result<Option<PutRequest>> {
        let step = &self.plan.steps[index];
        let mut put = step.put(&self.values)?;
        if self.plan.retained.contains(&step.key)
            && let Some(put) = &mut put
        {
            put.value = with_reclaim_policy(&put.value, RETAIN).context("its reclaim policy cannot be set")?.into();
        }

        let is_detached = self.commits.detached.contains_key(&index);
        if is_detached && let Some(put) = &mut put {
            put.value = without_owners(&put.value).context("its owners cannot be removed")?.into();
        }
        Ok(put)
    }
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

    /// Each step connects again, because a long step or a question may have outlasted the token.
    pub async fn connect(&self) -> anyhow::Result<Connected> {
        Ok(self.source.node.connect().await?.accepting_largest_values())
    }

    /// Fails for the bucket of another cluster.
    pub async fn open(&self, source: &Source<'_>, progress: &Progress) -> anyhow::Result<Timeline> {
        let mut timeline = source.open(progress).await?;
        // The cluster's revision shows whether the bucket is stale.
        timeline.allow_stale();

        if !self.allow_other_cluster {
            identity::check_identity(&timeline, &self.connect().await?).await?;
        }
        Ok(timeline)
    }

    /// Checks that `timeline` is the cluster's past, up to the requested point if there is one.
    pub async fn check_source(&self, timeline: &Timeline, plan: &Plan, requested: Option<Point>) -> anyhow::Result<()> {
        if let Some(requested) = requested {
            ensure!(
                !plan.is_source_stale(timeline, requested).await?,
                "{} ends at {}, and the cluster is at revision {}: wait for the upload, correct the bucket, or give --to \
                 as a revision",
                timeline.name(),
                plan.at,
                plan.cluster_revision
            );
        }
        if !self.allow_other_cluster {
            identity::check_history(timeline, &self.connect().await?, plan)?;
        }
        Ok(())
    }

    /// Refuses values that Kubernetes may be unable to read, and divides the plan into commits.
    pub async fn prepare(&self, planned: Planned, layout: &Layout) -> anyhow::Result<(Prepared, Review)> {
        let Planned { plan, values, review } = planned;
        if let Some(refusal) = report::retired_keys(&review.hazards) {
            ensure!(self.allow_retired_key || self.dry_run, "{refusal}");
        }

        let commits = netsy_undo::commits(&plan.steps, &values, layout)?;
        let is_atomic = plan.steps.is_empty() || write::accepts_plans(&self.connect().await?).await?;
        Ok((Prepared { plan, values, commits, is_atomic }, review))
    }

    pub fn confirm(&self) -> anyhow::Result<()> {
        ensure!(self.yes || confirmed()?, "nothing was changed by this plan; confirm with y, or pass --yes");
        Ok(())
    }

    /// Asks, and writes. Returns the result of each step; `None` for a dry run and for an empty plan.
    pub fn apply(
        &self,
        prepared: &Prepared,
        if_outdated: IfOutdated,
        confirmation: Confirmation,
    ) -> anyhow::Result<Option<Vec<Written>>> {
        if prepared.plan.steps.is_empty() {
            return Ok(None);
        }

        let has_space = progress::run(async |_| space::require(self, prepared).await);
        if self.dry_run {
            // A dry run succeeds with any plan, so that scripts can list it.
            if let Err(error) = has_space {
                logs::on_stderr(&format!("warning: {error:#}"));
            }
            return Ok(None);
        }
        has_space?;

        if confirmation == Confirmation::Needed {
            self.confirm()?;
        }
        progress::run(async |progress| write::write_plan(&self.connect().await?, prepared, if_outdated, progress).await)
            .map(Some)
    }
}

fn confirmed() -> anyhow::Result<bool> {
    let _ = write!(std::io::stderr(), "Apply this plan? [y/N] ");
    let mut line = String::new();
    std::io::stdin().read_line(&mut line).context("reading the confirmation")?;
    Ok(matches!(line.trim().to_ascii_lowercase().as_str(), "y" | "yes"))
}
