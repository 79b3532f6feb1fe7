//! The connections to other nodes.

use super::Registry;
use super::peer_call::PeerCall;
use bytes::Bytes;
use netsy_api::ids::NodeId;
use netsy_objects::manifest::Registration;
use netsy_peer::tls::PeerTls;
use netsy_peer::{ForwardRequest, Outcome, Peers, Remote};
use netsy_protocol::config::RegisteredNode;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::time::Instant;

/// Empty until the node listens, and always on a node that runs alone.
#[derive(Default)]
pub(crate) struct PeerLinks {
    peers: OnceLock<Peers>,
    connected_since: Mutex<BTreeMap<NodeId, Instant>>,
    failures: Mutex<BTreeMap<NodeId, LinkFailures>>,
    /// The node that last responded at each stable peer URL of the settings.
    found: Mutex<BTreeMap<String, NodeId>>,
}

/// What went wrong with one peer since this node started.
#[derive(Clone, Copy, Default)]
pub(crate) struct LinkFailures {
    /// Times that its last connection closed.
    pub(crate) disconnects: u64,
    /// Messages and heartbeats that could not be sent.
    pub(crate) unsent: u64,
}

impl PeerLinks {
    /// Returns false if the peers were already set.
    pub(crate) fn set(&self, peers: Peers) -> bool {
        self.peers.set(peers).is_ok()
    }

    pub(crate) fn get(&self) -> Option<&Peers> {
        self.peers.get()
    }

    pub(crate) fn tls(&self) -> Option<&PeerTls> {
        self.get()?.tls()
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
        if self.connected_since.lock().remove(peer).is_some() {
            self.failures.lock().entry(peer.clone()).or_default().disconnects += 1;
        }
    }

    pub(crate) fn failures(&self, peer: &NodeId) -> LinkFailures {
        self.failures.lock().get(peer).copied().unwrap_or_default()
    }

    /// The nodes that are or should be connected. A member in etcd mode is one until it is removed, even while it is stopped.
    pub(crate) fn expected(&self, registry: &Registry) -> BTreeSet<NodeId> {
        let registrations = registry.registrations();
        let others = registrations.iter().filter(|other| other.node_id != registry.me.node_id);
        let members = others.filter(|other| other.membership().is_some_and(|member| !member.removed));
        let dialed = self.get().map(Peers::traffic).unwrap_or_default();
        members.map(|member| member.node_id.clone()).chain(dialed.into_iter().map(|(node_id, _)| node_id)).collect()
    }

    /// A heartbeat is due: counts it as unsent for each expected node that has no connection.
    pub(crate) fn count_unsent_heartbeats(&self, registry: &Registry) {
        for peer in self.expected(registry).iter().filter(|peer| self.connected_for(peer).is_none()) {
            self.count_unsent(peer);
        }
    }

    fn count_unsent(&self, peer: &NodeId) {
        self.failures.lock().entry(peer.clone()).or_default().unsent += 1;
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
            self.count_unsent(to);
        }
    }

    /// Whether the outgoing connection to `peer` is up.
    pub(crate) fn can_request(&self, peer: &NodeId) -> bool {
        self.get().and_then(|peers| peers.peer(peer)).is_some_and(|peer| peer.can_request())
    }

    pub(crate) fn found_at(&self, url: &str) -> Option<NodeId> {
        self.found.lock().get(url).cloned()
    }

    /// Returns whether that is news.
    pub(crate) fn set_found(&self, url: &str, node: NodeId) -> bool {
        self.found.lock().insert(url.to_owned(), node.clone()) != Some(node)
    }

    /// The `advertised` URLs of `node`, followed by the others at which it was found.
    pub(crate) fn urls_of(&self, node: &NodeId, advertised: &[String]) -> Vec<String> {
        let found = self.found.lock();
        let others = found.iter().filter(|(url, found)| *found == node && !advertised.contains(url));
        advertised.iter().chain(others.map(|(url, _)| url)).cloned().collect()
    }

    /// Connects to the nodes that have not stopped. The engine knows only the first URL of each.
    pub(crate) fn set_nodes(&self, nodes: Vec<RegisteredNode>, registry: &Registry) {
        let (Some(peers), registrations) = (self.get(), registry.registrations()) else { return };
        let running = nodes.into_iter().filter(|node| !node.stopped && !node.address.is_empty());
        peers.set_address_lists(running.map(|RegisteredNode { node_id, address, .. }| {
            // The engine has the address from the bucket or from the node, and either may predate a MemberUpdate.
            let is_current = |r: &&Registration| {
                r.peer_urls.first() == Some(&address) || r.membership().is_some_and(|member| member.peer_urls_updated)
            };
            let known = registrations.iter().find(|r| r.node_id == node_id).filter(is_current);
            let mut urls = known.map(|r| r.peer_urls.clone()).unwrap_or_default();
            if !urls.contains(&address) {
                urls.push(address);
            }
            let urls = self.urls_of(&node_id, &urls);
            (node_id, urls)
        }));
    }

    /// Makes a request on this node's own behalf. `None` if `to` is unreachable or refuses it.
    pub(crate) async fn call(&self, to: &NodeId, call: PeerCall, body: Bytes, timeout: Duration) -> Option<Bytes> {
        let path = call.path();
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
            Outcome::Answer { begin, rest } if rest.is_empty() => Some(begin),
            Outcome::Answer { begin, rest } => Some([vec![begin], rest].concat().concat().into()),
            Outcome::Status(_) => None,
        }
    }
}
