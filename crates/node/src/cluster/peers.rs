//! The connections to other nodes.

use bytes::Bytes;
use netsy_api::ids::NodeId;
use netsy_peer::Outcome;
use netsy_peer::{ForwardRequest, Peers, Remote};
use netsy_protocol::config::RegisteredNode;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::time::Instant;

/// Empty until the node listens, and always on a node that runs alone.
#[derive(Default)]
pub(crate) struct PeerLinks {
    peers: OnceLock<Peers>,
    connected_since: Mutex<BTreeMap<NodeId, Instant>>,
}

impl PeerLinks {
    /// Returns false if the peers were already set.
    pub(crate) fn set(&self, peers: Peers) -> bool {
        self.peers.set(peers).is_ok()
    }

    pub(crate) fn get(&self) -> Option<&Peers> {
        self.peers.get()
    }

    pub(crate) fn connected(&self) -> Vec<Arc<Remote>> {
        self.get().map(Peers::connected).unwrap_or_default()
    }

    pub(crate) fn any_connected(&self) -> bool {
        !self.connected().is_empty()
    }

    pub(crate) fn peer_up(&self, peer: &NodeId) {
        self.connected_since.lock().entry(peer.clone()).or_insert_with(Instant::now);
    }

    pub(crate) fn peer_down(&self, peer: &NodeId) {
        self.connected_since.lock().remove(peer);
    }

    /// How long `peer` has been connected without interruption.
    pub(crate) fn connected_for(&self, peer: &NodeId) -> Option<Duration> {
        self.connected_since.lock().get(peer).map(Instant::elapsed)
    }

    /// Sends one of the engine's messages, which may be lost.
    pub(crate) fn send(&self, to: &NodeId, message: Bytes) {
        if let Some(peers) = self.get()
            && let Err(error) = peers.send_engine(to, message)
        {
            tracing::trace!(%to, %error, "a message was not sent");
        }
    }

    /// Connects to the nodes that have not stopped.
    pub(crate) fn set_nodes(&self, nodes: Vec<RegisteredNode>) {
        if let Some(peers) = self.get() {
            let running = nodes.into_iter().filter(|node| !node.stopped && !node.address.is_empty());
            peers.set_addresses(running.map(|node| (node.node_id, node.address)));
        }
    }

    /// Makes a request on this node's own behalf. `None` if `to` is unreachable or refuses it.
    pub(crate) async fn call(&self, to: &NodeId, path: &str, body: Bytes, timeout: Duration) -> Option<Bytes> {
        let request = ForwardRequest {
            path: path.to_owned(),
            body,
            deadline: tokio::time::Instant::now() + timeout,
            client: String::new(),
            require_leader: false,
            token: String::new(),
            trace: Default::default(),
        };
        let outcome = self.get()?.peer(to)?.forward(Box::new(request)).await;
        match outcome.inspect_err(|error| tracing::debug!(peer = %to, path, %error, "a peer request failed")).ok()? {
            Outcome::Answer { begin, .. } => Some(begin),
            Outcome::Status(_) => None,
        }
    }
}
