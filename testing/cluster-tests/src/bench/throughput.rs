//! Throughput, latency and CPU use of three nodes, measured by one concurrent `netsy-bench` per node.

use super::Bench;
use super::table::{Goal, Measured, Row};
use crate::faults::primary;
use crate::scenario::ServerKind;
use anyhow::{Context, Result, bail, ensure};
use netsy_harness::Cluster;
use serde_json::Value;
use std::process::Stdio;
use std::time::Duration;
use tokio::process::Command;

/// One load.
#[derive(Clone, Copy)]
struct Load {
    mode: &'static str,
    /// Clients per loaded node.
    clients: usize,
    /// Whether all nodes get load, or only the Primary.
    everywhere: bool,
}

/// The result of one round, over all nodes.
#[derive(Clone, Copy)]
struct Sample {
    per_second: f64,
    p50_ms: f64,
    cpu_us: f64,
}

/// The loads, with their names on the command line and the rows that they fill.
const LOADS: [(&str, Load, &[usize]); 3] = [
    ("put-1", Load { mode: "put", clients: 1, everywhere: false }, &[0]),
    ("put-1000", Load { mode: "put", clients: 333, everywhere: true }, &[1, 2]),
    ("get-300", Load { mode: "get", clients: 100, everywhere: true }, &[3, 4]),
];

/// The command-line names of the loads.
pub fn names() -> impl Iterator<Item = &'static str> {
    LOADS.iter().map(|(name, ..)| *name)
}

/// Rounds on one server before switching to the other.
const ROUNDS_IN_TURN: u32 = 2;

fn measured(row: &mut Row, kind: ServerKind) -> &mut Option<Measured> {
    match kind {
        ServerKind::Netsy => &mut row.netsy,
        ServerKind::Etcd => &mut row.etcd,
    }
}

/// Measures the selected loads.
pub async fn rows(bench: &Bench, wanted: impl Fn(&str) -> bool) -> Result<Vec<Row>> {
    let mut rows: Vec<Row> = [
        ("put 256 B, 3 nodes, 1 client: p50", "ms", Goal::RatioAtMost(0.8)),
        ("put 256 B, 3 nodes, 1,000 clients over all nodes", "op/s", Goal::RatioAtLeast(3.0)),
        ("CPU per put, all nodes together, 1,000 clients", "µs", Goal::RatioAtMost(0.4)),
        ("linearizable get over all nodes, 300 clients", "op/s", Goal::RatioAtLeast(3.0)),
        ("CPU per linearizable get, all nodes together", "µs", Goal::None),
    ]
    .map(|(what, unit, goal)| Row { what: what.to_owned(), unit, netsy: None, etcd: None, goal })
    .into();
    // The servers alternate, because the machine's speed varies from minute to minute.
    for first in (0..bench.load_rounds).step_by(ROUNDS_IN_TURN as usize) {
        for kind in &bench.servers {
            let mut cluster = bench.cluster(*kind, 3).await?;
            cluster.start_all().await?;
            for number in first..bench.load_rounds.min(first + ROUNDS_IN_TURN) {
                for (_, load, fields) in LOADS.into_iter().filter(|(name, ..)| wanted(name)) {
                    let sample =
                        round(bench, &cluster, load).await.with_context(|| format!("{} at {kind:?}", load.mode))?;
                    println!(
                        "    {kind:?} {} × {} {}: {:.0} op/s, p50 {:.2} ms, {:.0} µs CPU",
                        load.mode,
                        load.clients,
                        number + 1,
                        sample.per_second,
                        sample.p50_ms,
                        sample.cpu_us
                    );
                    let values = match load.clients {
                        1 => [sample.p50_ms, 0.0],
                        _ => [sample.per_second, sample.cpu_us],
                    };
                    for (field, value) in fields.iter().zip(values) {
                        measured(&mut rows[*field], *kind).get_or_insert_default().values.push(value);
                    }
                }
            }
        }
    }
    rows.retain(|row| row.netsy.is_some() || row.etcd.is_some());
    Ok(rows)
}

async fn round(bench: &Bench, cluster: &Cluster, load: Load) -> Result<Sample> {
    tokio::time::sleep(Duration::from_millis(500)).await;
    let nodes = match load.everywhere {
        true => (0..cluster.nodes.len()).collect(),
        false => vec![primary(cluster).await?],
    };
    let mut running = Vec::new();
    for node in &nodes {
        let mut command = Command::new(&bench.netsy_bench);
        command.args(["run", load.mode, "--rounds=1", "--json=-", "--name=node"]);
        command.arg(format!("--endpoint={}", cluster.nodes[*node].view.address));
        command.arg(format!("--clients={}", load.clients));
        command.arg(format!("--seconds={}", bench.seconds));
        // Each generator measures its own node's CPU. A single generator measures all nodes.
        for (other, one) in cluster.nodes.iter().enumerate() {
            if other == *node || !load.everywhere {
                command.arg(format!("--server-pid={}", one.process.pid().context("a node is not running")?));
            }
        }
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        let child = command.spawn().with_context(|| format!("start {}", bench.netsy_bench.display()))?;
        running.push(child);
    }
    let (mut operations, mut per_second, mut p50, mut cpu) = (0.0, 0.0, 0.0, 0.0);
    for child in running {
        let output = child.wait_with_output().await?;
        ensure!(output.status.success(), "netsy-bench: {}", String::from_utf8_lossy(&output.stderr));
        let text = String::from_utf8_lossy(&output.stdout);
        let json = text.find("\n{").or(text.starts_with('{').then_some(0)).context("netsy-bench printed no JSON")?;
        let value: Value = serde_json::from_str(text[json..].trim())?;
        let figures = &value["servers"][0]["rounds"][0];
        let figure =
            |name: &str| figures[name].as_f64().with_context(|| format!("netsy-bench says no {name:?}: {figures}"));
        let done = figure("operations")?;
        if figure("failed calls")? > 0.0 {
            bail!("calls failed: {figures}");
        }
        operations += done;
        per_second += figure("operations/s")?;
        p50 += figure("p50 ms")? * done;
        cpu += figure("server CPU µs/op")? * done;
    }
    Ok(Sample { per_second, p50_ms: p50 / operations, cpu_us: cpu / operations })
}
