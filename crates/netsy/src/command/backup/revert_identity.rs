//! Keeps `netsy revert` from writing one cluster's keys into another.

use super::output::text;
use super::revert_plan::Plan;
use crate::command::node_connection::Connected;
use crate::logs;
use anyhow::{Context, bail, ensure};
use netsy_api::ids::ClusterUid;
use netsy_api::operator::{ClusterRequest, ClusterView};
use netsy_backup::{Moment, Timeline};
use std::time::Duration;

const REMEDY: &str = "correct --endpoints or the bucket. To take keys from another cluster on purpose, such as the one \
                      that this cluster was restored from, pass --allow-other-cluster";
const STATUS_TIMEOUT: Duration = Duration::from_secs(20);

pub async fn check_identity(source: &Timeline, node: &Connected) -> anyhow::Result<()> {
    let (name, endpoint) = (source.name(), &node.endpoint);
    match (source.cluster_uid(), running_identity(node).await?) {
        (Some(stored), Some(running)) => ensure!(
            stored == running,
            "{name} holds the cluster with identity {stored}, and {endpoint} serves the one with identity {running}: {REMEDY}"
        ),
        _ if source.databases().is_empty() => logs::on_stderr(&format!(
            "warning: {name} or {endpoint} has no cluster identity, so only their names and keys are compared"
        )),
        // Without identities, a cluster's own bucket is the one that names its nodes' databases.
        _ => {
            let view: ClusterView = node.call("/netsy.operator.Operator/Cluster", &ClusterRequest {}).await?;
            let stored: Vec<_> = source.databases().iter().map(ToString::to_string).collect();
            ensure!(
                view.nodes.iter().any(|node| stored.contains(&node.database) || stored.contains(&node.voting_database)),
                "{name} holds another cluster than {endpoint}, whose bucket is {}: {REMEDY}",
                view.store
            );
        }
    }
    Ok(())
}

/// `None` from an older release, and from a port that serves only gRPC.
async fn running_identity(node: &Connected) -> anyhow::Result<Option<ClusterUid>> {
    let context = || format!("reading /status of {}", node.endpoint);
    let response = tokio::time::timeout(STATUS_TIMEOUT, node.get("/status")).await.with_context(context)?;
    let status: serde_json::Value = serde_json::from_slice(&response.with_context(context)?.1).unwrap_or_default();
    Ok(status["cluster"]["uid"].as_str().and_then(|uid| uid.parse().ok()))
}

/// Copies of a bucket share its identity, and can still diverge.
pub fn check_history(source: &Timeline, node: &Connected, plan: &Plan, at: Moment) -> anyhow::Result<()> {
    let (name, endpoint, cluster) = (source.name(), &node.endpoint, source.cluster_id());
    ensure!(
        plan.cluster.cluster_id == netsy_node::Identity::etcd_cluster_id(cluster),
        "{name} holds cluster {cluster}, and {endpoint} belongs to another: {REMEDY}"
    );
    ensure!(
        at.revision.0 <= plan.cluster.revision,
        "{name} has {at}, and {endpoint} is only at revision {}: {REMEDY}",
        plan.cluster.revision
    );
    if let Some(key) = &plan.contradiction {
        bail!("{name} and {endpoint} have different histories: they disagree on {} at {at}: {REMEDY}", text(key));
    }
    Ok(())
}
