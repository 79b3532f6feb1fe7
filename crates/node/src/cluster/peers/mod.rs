//! The connections to other nodes.

pub(crate) mod broadcast;
pub(crate) mod call;
pub(crate) mod clock_skew;
pub(crate) mod description;
pub(crate) mod token_keys;

use crate::cluster::Registry;
use crate::cluster::members::Members;
use crate::cluster::peers::call::PeerCall;
use bytes::Bytes;
use netsy_api::ids::NodeId;
use netsy_net::tls::PeerTls;
use netsy_peer::{ForwardRequest, Outcome, Peers, Remote};
use netsy_protocol::config::RegisteredNode;
use netsy_protocol::manifest::Manifest;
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
    /// The removed members that the last call of [`Self::set_nodes`] left out.
    left_out: Mutex<BTreeSet<NodeId>>,
}

/// What went wrong with one peer since this node started.
#[derive(Clone, Copy, Default)]
pub(crate) struct LinkFailures {
    /// Times that the peer's last connection closed.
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

    /// Records that `peer` has no connection left. Counts a disconnect only if the peer was connected.
    pub(crate) fn peer_down(&self, peer: &NodeId) {
        if self.connected_since.lock().remove(peer).is_some() {
            self.failures.lock().entry(peer.clone()).or_default().disconnects += 1;
        }
    }

    pub(crate) fn failures(&self, peer: &NodeId) -> LinkFailures {
        self.failures.lock().get(peer).copied().unwrap_or_default()
    }

    /// The nodes that are or should be connected: those that this node dials, and the other etcd-mode members. A member
    /// counts until it is removed, even while it is stopped.
    pub(crate) fn expected(&self, registry: &Registry) -> BTreeSet<NodeId> {
        let members = registry.members();
        let etcd_members = members.current().filter(|other| other.is_etcd_member() && other.id != registry.me.node_id);
        let mut expected: BTreeSet<_> = etcd_members.map(|member| member.id.clone()).collect();

        let dialed = self.get().map(Peers::traffic).unwrap_or_default();
        expected.extend(dialed.into_iter().map(|(node_id, _)| node_id).filter(|node| !members.is_removed(node)));
        expected
    }

    /// The removed members that are not to be dialed. A removed member needs its connections only to give up its vote, and to
    /// receive its tombstone while it is still connected.
    fn gone_for_good(&self, registry: &Registry) -> BTreeSet<NodeId> {
        let members = registry.members();
        let removed = members.known().filter(|member| member.is_removed()).map(|member| &member.id);
        removed.filter(|node| !self.is_in_use(node, registry)).cloned().collect()
    }

    /// Whether `node` is connected, or an election may need it.
    pub(crate) fn is_in_use(&self, node: &NodeId, registry: &Registry) -> bool {
        let takes_part = |manifest: Arc<Manifest>| {
            let mut participants = manifest.voters.iter().chain(&manifest.kept);
            participants.any(|voter| voter.node_id == *node)
        };
        self.connected_for(node).is_some() || registry.manifest().is_some_and(takes_part)
    }

    /// Whether [`Self::set_nodes`] would now leave out other members than it last did.
    pub(crate) fn dials_outdated_members(&self, registry: &Registry) -> bool {
        let gone = self.gone_for_good(registry);
        *self.left_out.lock() != gone
    }

    /// Drops what is recorded about a node that has departed.
    pub(crate) fn forget(&self, node: &NodeId) {
        self.failures.lock().remove(node);
        if let Some(peers) = self.get() {
            peers.forget(node);
        }
    }

    /// A heartbeat is due: counts it as unsent for each expected node that has no connection.
    pub(crate) fn count_unsent_heartbeats(&self, registry: &Registry) {
        for peer in self.expected(registry) {
            let is_connected = self.connected_for(&peer).is_some();
            if !is_connected {
                self.count_unsent(&peer);
            }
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
    pub(crate) fn has_outgoing(&self, peer: &NodeId) -> bool {
        let Some(peers) = self.get() else { return false };
        peers.peer(peer).is_some_and(|peer| peer.has_outgoing())
    }

    /// Whether the connection that `peer` opens is up.
    pub(crate) fn has_incoming(&self, peer: &NodeId) -> bool {
        let Some(peers) = self.get() else { return false };
        peers.peer(peer).is_some_and(|peer| peer.has_incoming())
    }

    /// The node that last responded at `url`.
    pub(crate) fn found_at(&self, url: &str) -> Option<NodeId> {
        self.found.lock().get(url).cloned()
    }

    /// Records that `node` responded at `url`. Returns whether another node, or no node, was known there before.
    pub(crate) fn set_found(&self, url: &str, node: NodeId) -> bool {
        let previous = self.found.lock().insert(url.to_owned(), node.clone());
        previous != Some(node)
    }

    /// The `advertised` URLs of `node`, followed by the others at which it was found.
    pub(crate) fn with_discovered_urls(&self, node: &NodeId, advertised: &[String]) -> Vec<String> {
        let found = self.found.lock();
        let mut urls = advertised.to_vec();
        for (url, responder) in found.iter() {
            if responder == node && !advertised.contains(url) {
                urls.push(url.clone());
            }
        }
        urls
    }

    /// Connects to the nodes that have a peer address, unless they have stopped or are gone for good. Does nothing until this
    /// node listens.
    pub(crate) fn set_nodes(&self, nodes: Vec<RegisteredNode>, registry: &Registry) {
        let members = registry.members();
        let gone = self.gone_for_good(registry);
        self.left_out.lock().clone_from(&gone);
        let Some(peers) = self.get() else { return };

        let is_dialed =
            |node: &RegisteredNode| !node.stopped && !node.address.is_empty() && !gone.contains(&node.node_id);
        let running = nodes.into_iter().filter(is_dialed);
        peers.set_address_lists(running.map(|RegisteredNode { node_id, address, .. }| {
            let urls = self.urls_to_dial(&node_id, address, &members);
            (node_id, urls)
        }));
    }

    /// All URLs at which to dial `node`. The engine knows only its first URL, `address`, from the bucket or from the node.
    fn urls_to_dial(&self, node: &NodeId, address: String, members: &Members) -> Vec<String> {
        let mut urls = Vec::new();
        if let Some(cached) = members.get(node).map(|member| &member.decided) {
            // A registration with another first URL is stale, unless a MemberUpdate set its URLs: `address` may predate that.
            let matches_address = cached.peer_urls.first() == Some(&address);
            if matches_address || cached.has_updated_urls {
                urls.clone_from(&cached.peer_urls);
            }
        }

        if !urls.contains(&address) {
            urls.push(address);
        }
        self.with_discovered_urls(node, &urls)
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
        let outcome = outcome.inspect_err(|error| tracing::debug!(peer = %to, path, %error, "a peer request failed"));

        // A large response arrives in pieces, which are joined. A single piece needs no copy.
        match outcome.ok()? {
            Outcome::Answer { begin, rest } if rest.is_empty() => Some(begin),
            Outcome::Answer { begin, rest } => Some([vec![begin], rest].concat().concat().into()),
            Outcome::Status(_) => None,
        }
    }
}
