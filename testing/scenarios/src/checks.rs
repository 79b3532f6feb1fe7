//! Assertions that a scenario makes between its faults.

use crate::record::Shared;
use anyhow::{Result, bail, ensure};
use netsy_harness::{Cluster, Server, http, name};
use std::time::{Duration, Instant};

const PAUSE: Duration = Duration::from_millis(50);

/// Waits until the manifest names exactly these voters.
pub async fn voters(cluster: &Cluster, wanted: &[usize], within: f64) -> Result<()> {
    let start = Instant::now();
    loop {
        let found = cluster.voters();
        if found.as_deref() == Some(wanted) {
            return Ok(());
        }
        if start.elapsed() > Duration::from_secs_f64(within) {
            let names = |nodes: &[usize]| nodes.iter().map(|node| name(*node)).collect::<Vec<_>>().join(" ");
            let found = found.as_deref().map_or("unknown".to_owned(), names);
            bail!("after {within} s the voters are {found:?}, not {:?}", names(wanted));
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Waits until `text` appears in each node's log or in a response from its health port.
pub async fn await_text(cluster: &Cluster, nodes: &[usize], place: &str, text: &str, within: f64) -> Result<()> {
    let start = Instant::now();
    for node in nodes {
        loop {
            let found = read(&cluster.nodes[*node], place).await.unwrap_or_default();
            if found.contains(text) {
                break;
            }
            if start.elapsed() > Duration::from_secs_f64(within) {
                let end: String = found.chars().rev().take(600).collect::<Vec<_>>().into_iter().rev().collect();
                bail!("{} does not say {text:?} in {place}, which ends with: {end}", name(*node));
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
    Ok(())
}

/// Checks that `text` appears in no node's log or health port response.
pub async fn assert_no_text(cluster: &Cluster, nodes: &[usize], place: &str, text: &str) -> Result<()> {
    for node in nodes {
        let found = read(&cluster.nodes[*node], place).await?;
        if let Some(line) = found.lines().find(|line| line.contains(text)) {
            bail!("{} says in {place}: {line}", name(*node));
        }
    }
    Ok(())
}

/// The node's log, or the response to a path of its health port.
async fn read(node: &Server, place: &str) -> Result<String> {
    match place {
        "log" => Ok(String::from_utf8_lossy(&std::fs::read(node.process.log())?).into_owned()),
        path => http::get(node.health_address(), path).await,
    }
}

/// Waits until a write sent from now on is acknowledged.
///
/// An earlier write proves nothing: a replica may relay the Primary's response up to four seconds after the Primary is
/// gone (`CATCH_UP_MAX` in `service/src/forward/relay.rs`).
pub async fn serves(shared: &Shared, within: f64) -> Result<String> {
    let (start, from) = (Instant::now(), shared.now());
    while !shared.serves_since(from) {
        ensure!(start.elapsed() < Duration::from_secs_f64(within), "no write was acknowledged for {within} s");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    Ok(format!("a write was acknowledged after {:.2?}", start.elapsed()))
}

/// Checks that no write sent from now on is acknowledged for this long.
pub async fn halted(shared: &Shared, seconds: f64) -> Result<()> {
    let from = shared.now();
    tokio::time::sleep(Duration::from_secs_f64(seconds)).await;
    ensure!(!shared.serves_since(from), "a write was acknowledged by a cluster that should stand still");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_late_response_to_an_earlier_write_does_not_count_as_serving() {
        let shared = Shared::new(Vec::new());
        tokio::time::sleep(Duration::from_millis(2)).await;
        let late = async { shared.acknowledge(0) };
        let (served, halts, ()) = tokio::join!(serves(&shared, 0.05), halted(&shared, 0.05), late);
        assert!(served.is_err() && halts.is_ok(), "{served:?}, {halts:?}");
        let new = async { shared.acknowledge(shared.now()) };
        let (served, halts, ()) = tokio::join!(serves(&shared, 10.0), halted(&shared, 0.05), new);
        assert!(served.is_ok() && halts.is_err(), "{served:?}, {halts:?}");
    }
}
