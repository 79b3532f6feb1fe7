//! What a running netsy cluster reports of itself, and its snapshot does not record.

use crate::command::node_client::NodeArgs;
use netsy_node::Elections;
use netsy_objects::replication::Replication;
use serde_json::Value;

#[derive(Default)]
pub struct RunningSource {
    pub replication: Option<Replication>,
    pub encrypts: bool,
}

impl RunningSource {
    /// Nothing is known of etcd, which has no status, and whose 3.4 resets the request.
    pub async fn read(node: &NodeArgs) -> Self {
        let Ok((_, _, body)) = node.get("/status").await else { return Self::default() };
        let status: Value = serde_json::from_slice(&body).unwrap_or_default();
        let cluster = &status["cluster"];
        Self { replication: replication(cluster), encrypts: cluster["encryption"].is_object() }
    }
}

fn replication(cluster: &Value) -> Option<Replication> {
    Some(Replication {
        quorum: cluster["quorum"].as_i64()?.try_into().ok()?,
        copies_min: cluster["copies_min"].as_u64()?.try_into().ok()?,
        voters_elect: cluster["elections"].as_str().map(|name| name == Elections::Voters.name()),
    })
}
