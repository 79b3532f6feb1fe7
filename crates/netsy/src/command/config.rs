//! `netsy config check`.

use super::cluster_args::{ClusterArgs, as_url};
use super::status_text::aligned;
use super::terminal::say;
use super::{config_live, rehearsal};
use crate::command::etcd;
use crate::config::{self, Effective, SettingSource};
use crate::logs;
use clap::{Args, Subcommand};
use netsy_node::Depth;

#[derive(Subcommand)]
pub enum ConfigCommand {
    /// Validate a cluster file and print each effective value with its source.
    Check(CheckArgs),
}

#[derive(Args)]
pub struct CheckArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Check a member of `netsy etcd`; implied by etcd's flags or ETCD_* variables.
    #[arg(long)]
    etcd: bool,
    /// Rehearse the whole start on this machine, test the bucket thoroughly, and estimate the monthly cost.
    #[arg(long)]
    live: bool,
    /// The member's flags, as for `netsy etcd`.
    #[arg(last = true, value_name = "ETCD_FLAG")]
    flags: Vec<String>,
}

pub fn run(command: ConfigCommand) -> anyhow::Result<()> {
    let ConfigCommand::Check(args) = command;
    let implies_etcd_mode = args.cluster.cluster_id.is_none() && etcd::check::is_members_environment(args.live);
    let is_etcd_mode = args.etcd || !args.flags.is_empty() || implies_etcd_mode;
    let (config, next_start) = if is_etcd_mode {
        let mut warnings = vec![];
        let (config, effective, next_start) = etcd::check::settings(&args.cluster, &args.flags, &mut warnings)?;
        say(&table(&effective))?;
        logs::config_warnings(&warnings);
        logs::on_stderr("These are the settings of `netsy etcd`.");
        (config, next_start)
    } else {
        let mut loaded = args.cluster.load().inspect_err(|_| {
            logs::on_stderr(
                "The settings were read as for `netsy server`. For `netsy etcd`, which needs fewer, add --etcd.",
            );
        })?;
        say(&table(&loaded.effective))?;
        logs::config_warnings(&loaded.warnings);
        logs::on_stderr(
            "These are the settings of `netsy server`. For `netsy etcd`, whose defaults differ, add --etcd.",
        );

        if args.live {
            keep_existing_location(&mut loaded)?;
        }
        let has_file = args.cluster.config.as_deref().is_some_and(|value| as_url(value).is_none());
        let mut next_start = loaded.config.next_start();
        let is_cluster_named = has_file || args.cluster.cluster_id.is_some();
        if !is_cluster_named {
            next_start.cluster_id = None;
        }
        (loaded.config, next_start)
    };

    if args.live {
        return config_live::run(&config, Some(&next_start));
    }
    // With `--live`, the step for etcd's files tests this.
    if is_etcd_mode && let Some(data_dir) = &next_start.data_dir {
        crate::import::check_fence(data_dir)?;
    }
    // Rehearses only the settings, certificates and log files of a start, without contacting the store.
    rehearsal::check(&next_start, Depth::Files)?;
    logs::config_warnings(config.storage.endpoint_warning().as_slice());
    Ok(())
}

fn table(effective: &[Effective]) -> String {
    let mut rows = vec![];
    for line in effective {
        let source = match line.source {
            SettingSource::Default => "default",
            SettingSource::File => "file",
            SettingSource::Variable(name) => name,
        };
        // The source has no column of its own, because one long value would widen every line.
        rows.push(vec![line.key.clone(), format!("{:24}  ({source})", line.value)]);
    }
    aligned(rows)
}

/// Runs [`keep_existing`](config::location::keep_existing) outside a Tokio runtime, and logs its warning.
pub fn keep_existing_location(loaded: &mut config::Loaded) -> anyhow::Result<()> {
    let warning = super::runtime::block_on(config::location::keep_existing(loaded))?;
    crate::logs::config_warnings(warning?.as_slice());
    Ok(())
}
