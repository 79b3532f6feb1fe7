//! Moves nodes between the released and the current binary.

use crate::scenario::Build;
use crate::setup::Programs;
use anyhow::{Result, ensure};
use netsy_harness::{Cluster, name};
use std::time::Duration;

const REFUSAL_TIMEOUT: Duration = Duration::from_secs(30);

/// Restarts the nodes on `build`, one at a time.
pub async fn roll(cluster: &mut Cluster, programs: &Programs, nodes: &[usize], build: Build) -> Result<()> {
    for &node in nodes {
        if cluster.nodes[node].process.is_running() {
            cluster.stop(node, false).await?;
        }
        cluster.nodes[node].set_program(programs.of(build)?)?;
        cluster.start_some(&[node]).await?;
    }
    Ok(())
}

/// Checks that the released binary logs `text` and exits with an error on each of these stopped nodes.
pub async fn rollback_refused(cluster: &mut Cluster, programs: &Programs, nodes: &[usize], text: &str) -> Result<()> {
    for &node in nodes {
        let log_start = std::fs::read(cluster.nodes[node].process.log())?.len();
        cluster.nodes[node].set_program(programs.of(Build::Released)?)?;
        cluster.start(node)?;
        let process = &mut cluster.nodes[node].process;
        let status = process.wait(REFUSAL_TIMEOUT).await?;
        let log = std::fs::read(process.log())?;
        let log = String::from_utf8_lossy(&log[log_start..]);
        let failed = status.and_then(|status| status.code()).is_some_and(|code| code != 0);
        ensure!(
            failed && log.contains(text),
            "expected the released binary to refuse {} with {text:?}; exit status {status:?}, log: {log}",
            name(node)
        );
    }
    Ok(())
}
