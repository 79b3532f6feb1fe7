//! Finds nodes at the stable peer URLs in the settings. Only the bucket could otherwise tell where a node has moved.

use crate::cluster::Registry;
use crate::cluster::peers::PeerLinks;
use crate::cluster::peers::description::describe_at;
use crate::driver::Driver;
use futures::future::join_all;
use std::sync::Arc;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(1);

/// While a node is out of reach, asks who is at each of the `urls` that leads to no connected node.
pub(crate) async fn run(urls: Vec<String>, registry: Arc<Registry>, peers: Arc<PeerLinks>, driver: Arc<Driver>) {
    let is_reached = |node: &_| *node == registry.me.node_id || peers.has_outgoing(node);
    loop {
        tokio::time::sleep(INTERVAL).await;

        if peers.expected(&registry).iter().all(is_reached) {
            continue;
        }

        let leads_to_reached_node = |url: &str| peers.found_at(url).is_some_and(|node| is_reached(&node));
        let urls_to_probe: Vec<_> = urls.iter().filter(|url| !leads_to_reached_node(url)).collect();
        let requests = urls_to_probe.iter().map(|url| describe_at(peers.tls(), url));
        let responses = join_all(requests).await;

        for (url, description) in urls_to_probe.into_iter().zip(responses) {
            let Some(responder) = description else { continue };
            if responder.cluster_uid != registry.store.cluster_uid() {
                continue;
            }

            // The handshake still decides whether the responder is admitted.
            let is_new_at_url = peers.set_found(url, responder.node_id);
            if is_new_at_url {
                driver.dial_peers();
            }
        }
    }
}
