//! Applies `replication.elections` to a new cluster whose first manifest a restore or an import wrote.

use super::Opened;
use crate::api::Node;
use crate::cluster::convert::elections_of;
use crate::cluster::founding::has_formed;
use netsy_objects::elections;
use netsy_protocol::delegation::Elections;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns whether this node must run [`let_voters_elect`]. Warns if its user chose a setting that cannot apply.
pub(super) fn check(opened: &Opened) -> bool {
    let wanted = opened.settings.initial_elections();
    let current = opened.current.as_ref();
    let is_new = !has_formed(current);
    let actual = match current {
        Some(manifest) if !is_new => elections_of(manifest),
        Some(_) if opened.manifest.feature_level_max >= elections::LEVEL => wanted,
        None if opened.manifest.initial_feature_level >= elections::LEVEL => wanted,
        _ => Elections::Bucket,
    };
    if actual != wanted && opened.settings.elections.is_some() {
        tracing::warn!(
            event = "elections_differ",
            "the cluster has elections {:?}, but this node's configuration has {:?}: the cluster's value applies; change it \
             with netsy cluster set, which needs feature level {}",
            actual.name(),
            wanted.name(),
            elections::LEVEL
        );
    }
    is_new && current.is_some() && actual == Elections::Voters
}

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
