//! What `netsy revert` and `netsy undelete` share: their flags, and the steps from an earlier state to the writes.

mod connection;
pub mod identity;
mod listing;
mod read;
mod recovery;
pub(crate) mod report;
pub mod revert;
mod run;
pub mod undelete;

use super::history::value_view::ChangeViewArgs;
use super::output::text;
use super::source::shell::Commands;
use super::source::subject::SubjectArgs;
use super::source::{Source, SourceArgs};
use crate::config::values;
use anyhow::{Context, bail, ensure};
use clap::Args;
use connection::Connection;
use netsy_backup::{Point, Timeline};
use netsy_runtime::progress::Progress;
use netsy_undo::{Planned, Prepared, Release, Review, Scope, Selection, Subject, UndoPlan};
use std::ffi::OsString;
use std::io::Write;
use std::time::Duration;

#[derive(Args)]
pub struct UndoArgs {
    #[command(flatten)]
    pub subject: SubjectArgs,
    /// A Helm release with its objects, in the namespace that --namespace names or else in `default`. Can be repeated.
    #[arg(long, value_name = "NAME")]
    release: Vec<String>,
    /// Leave the keys that start with this. Can be repeated.
    #[arg(long, value_name = "PREFIX")]
    exclude: Vec<OsString>,
    /// Apply the plan without asking.
    #[arg(long, short)]
    yes: bool,
    /// Only print the plan.
    #[arg(long, conflicts_with = "yes")]
    pub dry_run: bool,
    /// Fail once Kubernetes has gone this long without finishing a deletion or starting a Pod that the plan needs.
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = values::duration)]
    wait: Duration,
    /// Accept the bucket or backup of another cluster, such as the one that this cluster was restored from.
    #[arg(long)]
    pub allow_other_cluster: bool,
    /// Write values that Kubernetes encrypted with a key that no live value uses, or that it left
    /// unencrypted although every live value of their resource is encrypted now.
    #[arg(long)]
    allow_retired_key: bool,
    #[command(flatten)]
    view: ChangeViewArgs,
    #[command(flatten)]
    pub source: SourceArgs,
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

    /// The selection with the namespaces and releases. Beside a release, `--namespace` only says where it is.
    pub async fn resolve(&self, timeline: &Timeline, selection: Selection) -> anyhow::Result<Subject> {
        let mut subject = self.subject.resolve(timeline, selection).await?;
        if self.release.is_empty() {
            return Ok(subject);
        }

        let namespace = match self.subject.namespaces() {
            [] => "default",
            [namespace] => namespace,
            _ => bail!("--release may be in any of several namespaces: pass --namespace once"),
        };
        if self.subject.has_namespace() {
            subject.namespaces.retain(|name| name != namespace);
        }
        for name in &self.release {
            ensure!(!name.is_empty() && !name.contains('/'), "--release {name:?} is not a name: write one like web");
            subject.releases.push(Release { namespace: namespace.to_owned(), name: name.clone() });
        }
        Ok(subject)
    }

    pub fn commands(&self) -> Commands {
        Commands::new(&self.source, &self.subject.etcd_prefix)
    }

    /// Whether the source is the cluster's own bucket, which will receive its writes.
    pub fn is_live(&self, timeline: &Timeline) -> bool {
        !timeline.is_backup() && !self.allow_other_cluster
    }

    /// Each step connects again, because a long step or a question may have outlasted the token.
    pub async fn connect(&self) -> anyhow::Result<Connection<'_>> {
        Connection::open(&self.source.node).await
    }

    /// Fails for the bucket of another cluster.
    pub async fn open(&self, source: &Source<'_>, progress: &Progress) -> anyhow::Result<Timeline> {
        let mut timeline = source.open(progress).await?;
        // The cluster's revision shows whether the bucket is stale.
        timeline.allow_stale();

        if !self.allow_other_cluster {
            identity::check_identity(&timeline, &self.connect().await?.node).await?;
        }
        Ok(timeline)
    }

    /// Checks that `timeline` is the cluster's past, up to the requested point if there is one.
    pub async fn check_source(
        &self,
        timeline: &Timeline,
        plan: &UndoPlan,
        requested: Option<Point>,
    ) -> anyhow::Result<()> {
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
            identity::check_history(timeline, &self.connect().await?.node, plan)?;
        }
        Ok(())
    }

    /// Refuses values that Kubernetes may be unable to read, and divides the plan into commits.
    pub async fn prepare(&self, planned: Planned) -> anyhow::Result<(Prepared, Review)> {
        let Planned { plan, values, review } = planned;
        if let Some(refusal) = report::retired_keys(&review.hazards) {
            ensure!(self.allow_retired_key || self.dry_run, "{refusal}");
        }

        let commits = netsy_undo::commits(&plan.steps, &values, &plan.layout)?;
        let is_atomic = plan.steps.is_empty() || self.connect().await?.accepts_plans().await?;
        Ok((Prepared { plan, values, commits, is_atomic, stall_max: self.wait }, review))
    }

    pub fn confirm(&self) -> anyhow::Result<()> {
        ensure!(self.yes || confirmed()?, "nothing was changed by this plan; confirm with y, or pass --yes");
        Ok(())
    }
}

fn confirmed() -> anyhow::Result<bool> {
    let _ = write!(std::io::stderr(), "Apply this plan? [y/N] ");
    let mut line = String::new();
    std::io::stdin().read_line(&mut line).context("reading the confirmation")?;
    Ok(matches!(line.trim().to_ascii_lowercase().as_str(), "y" | "yes"))
}
