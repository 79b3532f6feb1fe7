//! Cluster benchmarks of netsy and etcd: failover and restore.
//!
//! They use default settings and the file store with added latency, on one machine's loopback or network namespaces.

mod busy;
mod failover;
mod pulse;
mod restore;
mod table;

use crate::scenario::{Scenario, ServerKind};
use crate::setup::{self, Programs};
use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use failover::Event;
use netsy_harness::Cluster;
use netsy_harness::net::Isolation;
use std::path::PathBuf;

/// What is to be measured, and how.
#[derive(Args, Clone, Debug)]
pub struct BenchArgs {
    /// Rows: kill-primary, kill-both, cut-primary, kill-elector, hand-over, stop-primary, busy-cpu, restore; or all.
    #[arg(long, value_delimiter = ',', default_value = "all")]
    rows: Vec<String>,
    /// What is measured.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "netsy,etcd")]
    servers: Vec<ServerKind>,
    /// Rounds of each failover row, and of busy-cpu.
    #[arg(long, default_value_t = 20)]
    rounds: u32,
    /// Rounds of the restoring rows; of etcd's a quarter.
    #[arg(long, default_value_t = 3)]
    restore_rounds: u32,
    /// A folder on another disk, or in memory, for the new node's database: nodes of a real cluster share no disk.
    #[arg(long, value_name = "DIR")]
    new_node_disk: Option<PathBuf>,
    /// Remove databases that were wiped after each of those rounds, and not at the end: for a `--data-root` in memory, which has no
    /// room for many. A disk would be busy with it in the next round.
    #[arg(long)]
    remove_aside: bool,
    /// Size of what is restored.
    #[arg(long, default_value_t = 1.0)]
    gib: f64,
    /// Time added to each call of the object store, milliseconds.
    #[arg(long, default_value_t = 30)]
    store_latency_ms: u64,
    /// netsy's replication.elections.
    #[arg(long, default_value = "bucket", value_parser = ["bucket", "voters"])]
    elections: String,
    /// Write the table here, too.
    #[arg(long)]
    markdown: Option<PathBuf>,
    /// Write all figures here as JSON.
    #[arg(long)]
    json: Option<PathBuf>,
}

/// The benchmark's settings and binaries.
pub struct Bench {
    servers: Vec<ServerKind>,
    rounds: u32,
    restore_rounds: u32,
    new_node_disk: Option<PathBuf>,
    remove_aside: bool,
    gib: f64,
    store_latency_ms: u64,
    elections: String,
    programs: Programs,
    isolation: Isolation,
    data_root: PathBuf,
    seed: u64,
}

impl Bench {
    /// A cluster that is not started yet, in its own network. Only one can exist at a time, as it takes the addresses.
    async fn cluster(&self, kind: ServerKind, nodes: usize) -> Result<Cluster> {
        let mut scenario = Scenario::plain(nodes);
        scenario.store_latency_ms = self.store_latency_ms;
        // Restores netsy's default. In scenarios, only clients compact.
        scenario.config =
            serde_json::json!({ "compaction_interval": "5m", "replication": { "elections": self.elections } });
        setup::cluster(kind, &self.programs, &scenario, &self.isolation, &self.data_root).await
    }
}

/// Measures the selected rows, prints the table and writes the output files.
pub async fn run(args: &BenchArgs, programs: Programs, isolation: Isolation, data_root: PathBuf) -> Result<()> {
    ensure!((1..=1000).contains(&args.rounds) && args.restore_rounds >= 1, "rounds: 1 to 1000");
    ensure!((0.001..=16.0).contains(&args.gib), "--gib: 0.001 to 16");
    let bench = Bench {
        servers: args.servers.clone(),
        rounds: args.rounds,
        restore_rounds: args.restore_rounds,
        new_node_disk: args.new_node_disk.clone(),
        remove_aside: args.remove_aside,
        gib: args.gib,
        store_latency_ms: args.store_latency_ms,
        elections: args.elections.clone(),
        programs,
        isolation,
        data_root,
        seed: 1,
    };
    let known: Vec<&str> = Event::ALL.iter().map(|(_, name, ..)| *name).chain(["busy-cpu", "restore", "all"]).collect();
    for name in &args.rows {
        if !known.contains(&name.as_str()) {
            bail!("there is no row {name:?}; there are: {}", known.join(", "));
        }
    }
    let wanted = |name: &str| args.rows.iter().any(|row| row == name || row == "all");
    let mut rows = Vec::new();
    for (event, name, what, goal) in Event::ALL {
        if !wanted(name) {
            continue;
        }
        if let (Event::CutPrimary, Isolation::None(why)) = (event, &bench.isolation) {
            println!("    {name} is left out: {why}");
            continue;
        }
        rows.push(failover::row(&bench, event, what, goal).await?);
    }
    if wanted("busy-cpu") {
        rows.push(busy::row(&bench).await?);
    }
    if wanted("restore") {
        rows.extend(restore::rows(&bench).await?);
    }
    let text = table::markdown(&rows);
    println!("\n{text}");
    if let Some(path) = &args.markdown {
        std::fs::write(path, &text).with_context(|| format!("write {}", path.display()))?;
    }
    if let Some(path) = &args.json {
        std::fs::write(path, format!("{:#}\n", table::json(&rows)))
            .with_context(|| format!("write {}", path.display()))?;
    }
    Ok(())
}
