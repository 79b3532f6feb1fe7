//! Makes the running nodes learn of a rewrapped data key. A node that refills an emptied bucket writes the wrappings that it
//! knows, which would otherwise lock out a new wrapping key, or readmit a dropped one.

use super::node_client::NodeArgs;
use super::progress;
use super::undo::identity::running_identity;
use crate::logs;
use anyhow::{bail, ensure};
use netsy_api::operator::{SetDataKeyRequest, SetDataKeyResponse};
use netsy_bucket::control::placeholder::ClusterObject;
use netsy_bucket::encryption::manage;
use netsy_node::BUCKET_CHECK_INTERVAL_MAX;
use netsy_objects::Bucket;
use netsy_runtime::progress::Progress;
use std::time::Duration;

/// Added to the interval of the nodes' checks, for the time that a check takes.
const CHECK_ALLOWANCE: Duration = Duration::from_secs(10);

/// Asks the nodes to read the current data key. If they cannot be asked, waits for their next periodic check, which reads it.
pub async fn await_nodes(bucket: &dyn Bucket, credentials: &NodeArgs, progress: &Progress) -> anyhow::Result<()> {
    let mut nodes = manage::registered_nodes(bucket).await?;
    nodes.retain(|node| node.log_end_at_stop().is_none());
    if nodes.is_empty() {
        return Ok(());
    }

    progress.begin("informing the nodes");
    let urls: Vec<_> = nodes.into_iter().flat_map(|node| node.client_urls).collect();
    // A password goes only to the endpoints that the operator has named.
    let cluster = if credentials.has_endpoints() { credentials.clone() } else { credentials.for_member(&urls) };
    let Err(error) = ask_nodes(bucket, &cluster).await else { return Ok(()) };

    let wait = BUCKET_CHECK_INTERVAL_MAX + CHECK_ALLOWANCE;
    progress::clear();
    logs::on_stderr(&format!(
        "waiting {wait:?} until the nodes have read the new wrappings by themselves, because asking them failed: {error:#}"
    ));
    progress.begin("waiting for the nodes");
    tokio::time::sleep(wait).await;
    Ok(())
}

/// Another cluster would confirm the request too, so the node must have the bucket's identity.
async fn ask_nodes(bucket: &dyn Bucket, cluster: &NodeArgs) -> anyhow::Result<()> {
    let Some((ClusterObject::Manifest(manifest), _)) = ClusterObject::read(bucket).await? else {
        bail!("{} has no cluster manifest", bucket.describe());
    };

    let node = cluster.connect().await?;
    let identity = running_identity(&node).await?;
    ensure!(identity.is_some() && identity == manifest.cluster_uid(), "{} serves another cluster", node.endpoint);

    let _: SetDataKeyResponse = node.call("/netsy.operator.Operator/SetDataKey", &SetDataKeyRequest::default()).await?;
    Ok(())
}
