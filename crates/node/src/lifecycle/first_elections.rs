//! Applies `replication.elections` to a cluster whose first manifest a restore or an import wrote.

use crate::api::Node;
use netsy_objects::elections;
use netsy_protocol::delegation::Elections;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Every node that started before the cluster formed runs this, and whichever is Primary makes the change.
pub(super) async fn let_voters_elect(node: Node) {
    while node.elections() != Elections::Voters {
        if node.is_primary()
            && node.feature_level() >= elections::LEVEL
            && let Ok(Err(why)) = tokio::time::timeout(POLL_INTERVAL, node.set_elections(Elections::Voters)).await
        {
            tracing::debug!(%why, "could not set replication.elections; retrying");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
