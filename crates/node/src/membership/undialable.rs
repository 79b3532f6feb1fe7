//! A node that nobody can dial learns only from the bucket that a peer has started, so it lists the registrations often.

use crate::cluster::peers::PeerLinks;
use crate::driver::Driver;
use std::sync::Arc;
use std::time::Duration;

/// Longer than a peer takes to dial back.
const INTERVAL: Duration = Duration::from_secs(3);

pub(crate) async fn run(peers: Arc<PeerLinks>, driver: Arc<Driver>) {
    let mut is_hidden = false;
    loop {
        tokio::time::sleep(INTERVAL).await;

        // Without a lasting connection there is no new evidence, and the earlier conclusion stands.
        let connected = peers.connected();
        let has_lasted = |peer| peers.connected_for(peer).is_some_and(|time| time >= INTERVAL);
        if connected.iter().any(|peer| peers.has_incoming(&peer.node_id)) {
            is_hidden = false;
        } else if connected.iter().any(|peer| has_lasted(&peer.node_id)) {
            is_hidden = true;
        }

        if is_hidden {
            driver.request_listing();
        }
    }
}
