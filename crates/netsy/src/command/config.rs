//! `netsy config check`.

use super::cluster_args::ClusterArgs;
use super::node_client::say;
use crate::config::{self, Source};
use crate::logs;
use anyhow::Context;
use clap::Subcommand;

#[derive(Subcommand)]
pub enum ConfigCommand {
    /// Validate a cluster file and print each effective value with its source.
    Check(ClusterArgs),
}

pub fn run(command: ConfigCommand) -> anyhow::Result<()> {
    let ConfigCommand::Check(cluster) = command;
    let loaded = cluster.load()?;
    let width = loaded.effective.iter().map(|e| e.key.len()).max().unwrap_or(0);
    let mut lines = String::new();
    for line in &loaded.effective {
        let source = match line.source {
            Source::Default if line.key == "replication.elections" => "default; \"voters\" with `netsy etcd`",
            Source::Default => "default",
            Source::File => "file",
            Source::Variable(name) => name,
        };
        lines.push_str(&format!("{:width$}  {:24}  ({source})\n", line.key, line.value));
    }
    say(&lines)?;
    logs::config_warnings(&loaded.warnings);
    Ok(())
}

/// Runs [`keep_existing`](config::location::keep_existing) outside a Tokio runtime, and logs its warning.
pub fn keep_existing_location(loaded: &mut config::Loaded) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("starting the runtime")?;
    let warning = runtime.block_on(config::location::keep_existing(loaded));
    runtime.shutdown_background();
    crate::logs::config_warnings(warning?.as_slice());
    Ok(())
}
