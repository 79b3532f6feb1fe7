//! Finds the bucket whose history a command reads: by its name, in a data directory, or from a running node.

pub mod location;
pub mod point;
pub mod shell;
pub mod subject;
pub mod time;

use super::output::text;
use super::progress;
use super::undo::identity;
use crate::command::node_client::NodeArgs;
use crate::logs;
use anyhow::{Context, bail, ensure};
use clap::Args;
use location::{BucketArgs, Location};
use netsy::launch::BUCKET_URL_FILE;
use netsy_api::operator::{ClusterRequest, ClusterView};
use netsy_backup::{Point, Timeline};
use netsy_node::ClusterCache;
use netsy_objects::layout;
use netsy_runtime::progress::Progress;
use netsy_undo::Scope;
use shell::Commands;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};

#[derive(Args)]
pub struct SourceArgs {
    #[command(flatten)]
    bucket: BucketArgs,
    /// Read the bucket of the node with this data directory. If no bucket is named, the node at --endpoints names it.
    #[arg(long, value_name = "DIR", conflicts_with_all = ["bucket", "config"])]
    data_dir: Option<PathBuf>,
    #[command(flatten)]
    pub node: NodeArgs,
}

pub struct Source<'a> {
    location: Location,
    args: &'a SourceArgs,
    is_from_node: bool,
}

impl SourceArgs {
    /// The flag that names the bucket, and its value.
    pub fn given_flag(&self) -> Option<(&'static str, &OsStr)> {
        self.data_dir.as_deref().map(|directory| ("--data-dir", directory.as_os_str())).or(self.bucket.given_flag())
    }

    /// Must not be called within a runtime.
    pub fn find(&self) -> anyhow::Result<Source<'_>> {
        let names_node = self.node.with_endpoints("").is_none();
        let is_from_node =
            self.data_dir.is_none() && !self.bucket.is_named() && (names_node || !location::has_dev_store());
        let location = if let Some(directory) = &self.data_dir {
            location::parse_as_member(&recorded_in(directory)?)?
        } else if is_from_node {
            let view = self.node.call::<ClusterView>("Cluster", &ClusterRequest {}).context(
                "no bucket is named: pass --bucket URL, --config FILE, --data-dir DIR, or a running node's --endpoints",
            )?;
            logs::on_stderr(&format!("no bucket is named: reading {}, the bucket of the running node", view.store));
            location::parse(&view.store)?
        } else {
            self.bucket.location()?
        };
        Ok(Source { location, args: self, is_from_node })
    }
}

/// A node of an older release recorded nothing, but may keep its store in the directory.
fn recorded_in(directory: &Path) -> anyhow::Result<String> {
    let file = directory.join(BUCKET_URL_FILE);
    let store = directory.join("store");
    let has_store = store.join(layout::CLUSTER).exists();
    match std::fs::read_to_string(&file) {
        // The directory may have been moved or mounted elsewhere, together with its store.
        Ok(url) if !has_store || !url.starts_with("file://") || !url.trim_end().ends_with("/store") => Ok(url),
        Err(error) if !has_store => bail!(
            "{}: {error}: name the data directory of a node that this release has started, or pass --bucket",
            file.display()
        ),
        _ => Ok(store.display().to_string()),
    }
}

impl Source<'_> {
    /// On this machine, the URL that a node uses can lead to another cluster's bucket.
    pub async fn open(&self, progress: &Progress) -> anyhow::Result<Timeline> {
        let mut timeline = self.location.open_timeline(progress).await?;
        timeline.tune_for_queries();

        let expected = match &self.args.data_dir {
            Some(directory) => ClusterCache::read(directory).and_then(|cache| cache.manifest.cluster_uid()),
            None if self.is_from_node => identity::running_identity(&self.args.node.connect().await?).await?,
            None => None,
        };
        if let (Some(expected), Some(found)) = (expected, timeline.cluster_uid()) {
            ensure!(
                expected == found,
                "{} holds the cluster with identity {found}, and the node belongs to the one with identity {expected}: \
                 pass --bucket or --config, or set the provider's endpoint variable as the node has it",
                timeline.name()
            );
        }
        Ok(timeline)
    }

    /// Writes commands for the node that the operator has named, or else for the nodes that the bucket names.
    pub fn commands(&self, timeline: &Timeline, etcd_prefix: &str) -> Commands {
        let node = &self.args.node;
        let registered = node.for_urls(timeline.client_urls());
        let keeps_node = self.knows_node() || timeline.client_urls().is_empty();
        Commands::for_node(self.args, if keeps_node { node } else { &registered }, etcd_prefix)
    }

    /// Whether the operator has named a node, or the default endpoint has named this bucket.
    pub fn knows_node(&self) -> bool {
        self.is_from_node || self.args.node.has_endpoints()
    }
}

/// A sentence for each scope that has no key at `point`, with the nearest scope that has one. Reads every key.
pub async fn unmatched(timeline: &Timeline, point: Point, scopes: &[Scope]) -> anyhow::Result<Vec<String>> {
    let mut sentences = vec![];
    if scopes.is_empty() {
        return Ok(sentences);
    }
    let state = timeline.state(point, b"").await?;
    let name = |scope: &Scope| match scope {
        Scope::Prefix(prefix) => format!("prefix {}", text(prefix)),
        Scope::Key(key) => format!("key {}", text(key)),
    };
    for scope in scopes.iter().filter(|scope| !state.keys.keys().any(|key| scope.contains(key))) {
        let hint = match scope.nearest(state.keys.keys().map(|key| &key[..])) {
            Some(nearest) => format!("the nearest match is the {}", name(&nearest)),
            None => "there are no keys".to_owned(),
        };
        sentences.push(format!("the {} matches nothing at {}: {hint}", name(scope), state.at));
    }
    Ok(sentences)
}

pub async fn warn_of_unmatched(timeline: &Timeline, point: Point, scopes: &[Scope]) -> anyhow::Result<()> {
    for sentence in unmatched(timeline, point, scopes).await? {
        progress::clear();
        logs::on_stderr(&sentence);
    }
    Ok(())
}
