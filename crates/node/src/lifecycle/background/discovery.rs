//! Finds nodes at the stable peer URLs in the settings. Only the bucket could otherwise tell where a node has moved.

use crate::cluster::Registry;
use crate::cluster::description::describe_all;
use crate::cluster::peers::PeerLinks;
use crate::driver::Driver;
use futures::future::join_all;
use std::sync::Arc;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(1);

/// While a node is out of reach, asks who is at each of the `urls` that leads to no connected node.
pub(crate) async fn run(urls: Vec<String>, registry: Arc<Registry>, peers: Arc<PeerLinks>, driver: Arc<Driver>) {
    let is_reached = |node: &_| *node == registry.me.node_id || peers.can_request(node);
    loop {
        tokio::time::sleep(INTERVAL).await;
        if peers.expected(&registry).iter().all(is_reached) {
            continue;
        }
        let open: Vec<_> =
            urls.iter().filter(|url| !peers.found_at(url).is_some_and(|node| is_reached(&node))).collect();
        let responses = join_all(open.iter().map(|url| describe_all(peers.tls(), std::slice::from_ref(*url)))).await;
        for (url, mut found) in open.into_iter().zip(responses) {
            // The handshake still decides whether that process is admitted.
            if let Some(found) = found.pop().filter(|found| found.cluster_uid == registry.store.cluster_uid())
                && peers.set_found(url, found.node_id)
            {
                driver.dial_peers();
            }
        }
    }
}
