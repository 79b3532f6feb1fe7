//! Applies `replication.elections` to a new cluster whose first manifest a restore or an import wrote.

use super::Opened;
use crate::cluster::founding::has_formed;
use crate::cluster::manifest::convert::elections_of;
use crate::handle::Node;
use netsy_bucket::control::manifest::ClusterManifest;
use netsy_protocol::delegation::Elections;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns whether this node must run [`let_voters_elect`]. Warns if its user chose a setting that cannot apply.
pub(super) fn check(opened: &Opened) -> bool {
    let manifest = opened.current.as_ref();
    let voters_elect = manifest.and_then(ClusterManifest::restored_voters_elect);
    let restored = voters_elect.map(|voters_elect| if voters_elect { Elections::Voters } else { Elections::Bucket });
    let wanted = opened.settings.elections.or(restored).unwrap_or(opened.settings.initial_elections());
    let has_had_primary = has_formed(manifest);

    // Only a new cluster takes this node's setting.
    let actual = match manifest {
        Some(manifest) if has_had_primary => elections_of(manifest),
        _ => wanted,
    };

    let is_users_choice = opened.settings.elections.is_some();
    if actual != wanted && is_users_choice {
        tracing::warn!(
            event = "elections_differ",
            "the cluster has elections {:?}, but this node's configuration has {:?}: the cluster's value applies; change it \
             with netsy cluster set",
            actual.name(),
            wanted.name()
        );
    }

    // A node that creates the first manifest puts the setting there. After a restore or an import, a Primary must
    // change it.
    let is_restored_or_imported = manifest.is_some() && !has_had_primary;
    is_restored_or_imported && actual == Elections::Voters
}

/// Switches a restored or imported cluster to elections by the voters. Every node
/// that started before the cluster formed runs this, and whichever is Primary makes the change.
pub(super) async fn let_voters_elect(node: Node) {
    while node.elections() != Elections::Voters {
        if node.is_primary() {
            let outcome = tokio::time::timeout(POLL_INTERVAL, node.set_elections(Elections::Voters)).await;
            if let Ok(Err(why)) = outcome {
                tracing::debug!(%why, "could not set replication.elections; retrying");
            }
        }

        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
