//! Whether a shortage of CPU causes elections although no node has failed.

use super::Bench;
use super::pulse::Pulse;
use super::table::{Goal, Measured, Row};
use crate::faults::primary;
use crate::scenario::ServerKind;
use anyhow::{Context, Result};
use netsy_harness::Cluster;
use std::time::{Duration, Instant};

const SPINNERS_PER_CORE: usize = 32;
const ROUND: Duration = Duration::from_secs(12);
/// The interval between writes to each node.
const EVERY: Duration = Duration::from_millis(10);
/// The pause after the start, in which every node becomes a voter.
const SETTLE: Duration = Duration::from_secs(3);

/// Measures each server in turn.
pub async fn row(bench: &Bench) -> Result<Row> {
    let what = format!("{SPINNERS_PER_CORE} busy threads per core for {ROUND:?}: increase of the term");
    let mut row = Row { what, unit: "terms", netsy: None, etcd: None, goal: Goal::None };
    for kind in &bench.servers {
        row.set(*kind, rounds(bench, *kind).await.with_context(|| format!("a busy CPU at {kind:?}"))?);
    }
    Ok(row)
}

async fn rounds(bench: &Bench, kind: ServerKind) -> Result<Measured> {
    let mut measured = Measured::default();
    let mut cluster = bench.cluster(kind, 3).await?;
    cluster.start_all().await?;
    tokio::time::sleep(SETTLE).await;
    let spinners = SPINNERS_PER_CORE * std::thread::available_parallelism()?.get();
    for number in 1..=bench.rounds {
        let before = term(&cluster).await?;
        let pulse = Pulse::start(&cluster.views(), EVERY)?;
        tokio::task::spawn_blocking(move || spin(spinners)).await?;
        measured.failures.extend(pulse.finish().await?.into_iter().filter_map(|beat| beat.took.err()));
        let increase = term(&cluster).await? - before;
        println!("    {kind:?} busy CPU {number}: {increase} terms");
        measured.values.push(increase as f64);
    }
    Ok(measured)
}

fn spin(threads: usize) {
    let end = Instant::now() + ROUND;
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| while Instant::now() < end {});
        }
    });
}

async fn term(cluster: &Cluster) -> Result<u64> {
    let client = cluster.nodes[primary(cluster).await?].client().await;
    Ok(client.status().await?.raft_term)
}
