//! What a running netsy cluster reports of itself, and its snapshot does not record.

use crate::command::node_client::NodeArgs;
use anyhow::ensure;
use netsy_bucket::control::replication::Replication;
use netsy_node::Elections;
use serde_json::Value;
use tokio::time::error::Elapsed;

#[derive(Default)]
pub struct RunningSource {
    pub replication: Option<Replication>,
    pub encrypts: bool,
}

impl RunningSource {
    /// Nothing is known of etcd, which has no status, and whose 3.4 resets the request. A node that is only slow or
    /// unavailable is an error, because it may encrypt.
    pub async fn read(node: &NodeArgs) -> anyhow::Result<Self> {
        const REMEDY: &str = "the source's status shows whether it encrypts, and how it replicates: try again";

        let (endpoint, code, body) = match node.get("/status").await {
            Err(error) if error.is::<Elapsed>() => return Err(error.context(REMEDY)),
            Err(_) => return Ok(Self::default()),
            Ok(response) => response,
        };
        let status: Value = serde_json::from_slice(&body).unwrap_or_default();
        let cluster = &status["cluster"];
        ensure!(
            cluster.is_object() || !code.is_server_error(),
            "{endpoint} responded to /status with {code}, but {REMEDY}"
        );
        Ok(Self { replication: replication(cluster), encrypts: cluster["encryption"].is_object() })
    }
}

fn replication(cluster: &Value) -> Option<Replication> {
    Some(Replication {
        quorum: cluster["quorum"].as_i64()?.try_into().ok()?,
        copies_min: cluster["copies_min"].as_u64()?.try_into().ok()?,
        voters_elect: cluster["elections"].as_str().map(|name| name == Elections::Voters.name()),
    })
}
