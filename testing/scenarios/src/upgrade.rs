//! Moves nodes between released binaries and the current one.

use crate::scenario::Build;
use crate::setup::Programs;
use anyhow::{Context, Result, ensure};
use netsy_harness::{Cluster, name};
use serde_json::Value;
use std::time::{Duration, Instant};

const REFUSAL_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const LEVEL_VARIABLE: &str = "NETSY_FEATURE_LEVEL_MAX";

/// The upgrade of one cluster.
pub struct Upgrade {
    programs: Programs,
    /// The first identity seen in the manifest.
    cluster_uid: Option<String>,
}

impl Upgrade {
    pub fn new(programs: &Programs) -> Self {
        Self { programs: programs.clone(), cluster_uid: None }
    }

    /// Restarts the nodes on `build`, one at a time.
    pub async fn roll(
        &mut self,
        cluster: &mut Cluster,
        nodes: &[usize],
        build: Build,
        level_max: Option<u32>,
    ) -> Result<()> {
        for &node in nodes {
            if cluster.nodes[node].process.is_running() {
                cluster.stop(node, false).await?;
            }
            self.manifest(cluster)?;
            cluster.nodes[node].set_binary(self.programs.of(build)?)?;
            let variables = &mut cluster.nodes[node].options_mut().env;
            variables.retain(|(name, _)| name != LEVEL_VARIABLE);
            variables.extend(level_max.map(|level| (LEVEL_VARIABLE.into(), level.to_string())));
            cluster.start_some(&[node]).await?;
        }
        Ok(())
    }

    /// Checks that `release` logs `text` and exits with an error on each of these stopped nodes.
    pub async fn rollback_refused(
        &self,
        cluster: &mut Cluster,
        nodes: &[usize],
        release: Build,
        text: &str,
    ) -> Result<()> {
        for &node in nodes {
            let log_start = std::fs::read(cluster.nodes[node].process.log())?.len();
            cluster.nodes[node].set_binary(self.programs.of(release)?)?;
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

    /// Waits until the manifest has this feature level and a cluster identity.
    pub async fn completes(&mut self, cluster: &Cluster, level: u32, within: f64) -> Result<()> {
        let start = Instant::now();
        loop {
            let manifest = self.manifest(cluster)?;
            if manifest["feature_level"] == level && self.cluster_uid.is_some() {
                return Ok(());
            }
            ensure!(
                start.elapsed() < Duration::from_secs_f64(within),
                "after {within} s, cluster.json lacks feature level {level} or a cluster_uid: {manifest}"
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Reads the manifest, and checks that no binary has dropped or replaced the cluster's identity.
    fn manifest(&mut self, cluster: &Cluster) -> Result<Value> {
        let bytes = cluster.store.object("cluster.json").context("the store has no cluster.json")?;
        let manifest: Value = serde_json::from_slice(&bytes).context("parse cluster.json")?;
        let uid = manifest["cluster_uid"].as_str().map(str::to_owned);
        ensure!(
            self.cluster_uid.is_none() || self.cluster_uid == uid,
            "cluster_uid changed from {:?} to {uid:?}",
            self.cluster_uid
        );
        self.cluster_uid = uid;
        Ok(manifest)
    }
}
