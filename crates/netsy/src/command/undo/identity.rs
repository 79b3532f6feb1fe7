//! Keeps `netsy revert` from writing one cluster's keys into another.

use crate::command::node_connection::Connected;
use crate::command::output::text;
use crate::logs;
use anyhow::{Context, bail, ensure};
use netsy_api::ids::ClusterIdentity;
use netsy_api::operator::{ClusterRequest, ClusterView};
use netsy_backup::Timeline;
use netsy_undo::{IdentityMatch, OtherHistory, UndoPlan, shares_database};
use std::time::Duration;

const REMEDY: &str = "correct --endpoints or the bucket. To take keys from another cluster on purpose, such as the one \
                      that this cluster was restored from, pass --allow-other-cluster";
const STATUS_TIMEOUT: Duration = Duration::from_secs(20);

pub async fn check_identity(source: &Timeline, node: &Connected) -> anyhow::Result<()> {
    let name = source.name();
    let endpoint = &node.endpoint;
    match IdentityMatch::of(source, running_identity(node).await?) {
        IdentityMatch::Same => {}
        IdentityMatch::Different { stored, running } => bail!(
            "{name} holds the cluster with identity {stored}, and {endpoint} serves the one with identity {running}: {REMEDY}"
        ),
        IdentityMatch::Unknown => logs::on_stderr(&format!(
            "warning: {name} or {endpoint} has no cluster identity, so only their names and keys are compared"
        )),
        IdentityMatch::DependsOnDatabases => {
            let view: ClusterView = node.call("/netsy.operator.Operator/Cluster", &ClusterRequest {}).await?;
            ensure!(
                shares_database(source, &view),
                "{name} holds another cluster than {endpoint}, whose bucket is {}: {REMEDY}",
                view.store
            );
        }
    }
    Ok(())
}

/// `None` from a port that serves only gRPC.
pub async fn running_identity(node: &Connected) -> anyhow::Result<Option<ClusterIdentity>> {
    let context = || format!("reading /status of {}", node.endpoint);
    let response = tokio::time::timeout(STATUS_TIMEOUT, node.get("/status")).await.with_context(context)?;
    let status: serde_json::Value = serde_json::from_slice(&response.with_context(context)?.1).unwrap_or_default();
    Ok(status["cluster"]["uid"].as_str().and_then(|uid| uid.parse().ok()))
}

pub fn check_history(source: &Timeline, node: &Connected, plan: &UndoPlan) -> anyhow::Result<()> {
    let name = source.name();
    let endpoint = &node.endpoint;
    let cluster = source.cluster_id();
    let at = plan.at;
    match plan.check_history(cluster) {
        Ok(()) => Ok(()),
        Err(OtherHistory::OtherCluster) => {
            bail!("{name} holds cluster {cluster}, and {endpoint} belongs to another: {REMEDY}")
        }
        Err(OtherHistory::SourceAhead) => {
            bail!("{name} has {at}, and {endpoint} is only at revision {}: {REMEDY}", plan.cluster_revision)
        }
        Err(OtherHistory::Diverged { key }) => {
            bail!("{name} and {endpoint} have different histories: they disagree on {} at {at}: {REMEDY}", text(&key))
        }
    }
}
