//! The public handles to this node's peers. Start reading here.

use crate::config::PeerConfig;
use crate::error::{CallError, NotSent, Outcome, SendError, StartError};
use crate::handler::{ForwardRequest, Handler, LocalNode, Remote};
use crate::hub::{Hub, Slot};
use crate::replicate::PrimaryStream;
use crate::traffic::Traffic;
use crate::{dial, listen};
use bytes::Bytes;
use netsy_api::ids::NodeId;
use netsy_net::tls::{Expiry, PeerTls};
use netsy_net::{Address, Listeners};
use netsy_runtime::schedulable;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::task::JoinSet;

/// The connections to and from all peers. Clones share them.
#[derive(Clone)]
pub struct Peers(Arc<Inner>);

struct Inner {
    hub: Arc<Hub>,
    addr: SocketAddr,
    runtime: Handle,
    tasks: Mutex<JoinSet<()>>,
}

impl Peers {
    /// Listens on `bind` and delivers the peers' messages to `handler`. Dials no peer until [`Self::set_addresses`].
    ///
    /// `tls` should be `None` only on loopback. Must be called in a Tokio runtime.
    pub async fn start(
        config: PeerConfig,
        local: LocalNode,
        bind: SocketAddr,
        tls: Option<PeerTls>,
        handler: Arc<dyn Handler>,
    ) -> Result<Self, StartError> {
        let failed = |source| StartError::Bind { addr: bind, source };
        let listener = TcpListener::bind(bind).await.map_err(failed)?;
        Self::start_on(config, local, listener, tls, handler)
    }

    /// Like [`start`](Self::start), with an existing listener.
    pub fn start_on(
        config: PeerConfig,
        local: LocalNode,
        listener: TcpListener,
        tls: Option<PeerTls>,
        handler: Arc<dyn Handler>,
    ) -> Result<Self, StartError> {
        Self::start_with(config, local, listener.into(), tls, handler)
    }

    /// Like [`start_on`](Self::start_on), with any number of listeners.
    pub fn start_with(
        config: PeerConfig,
        local: LocalNode,
        listeners: Listeners,
        tls: Option<PeerTls>,
        handler: Arc<dyn Handler>,
    ) -> Result<Self, StartError> {
        let first = listeners.as_slice().first().map(|listener| listener.address()).transpose();
        let first = first.map_err(|source| StartError::Bind { addr: SocketAddr::from(([0, 0, 0, 0], 0)), source })?;
        let addr = first.map_or(Address::UNIX, |address| address.socket_addr());
        let hub = Hub::new(config, local, tls, handler);
        let mut tasks = JoinSet::new();
        tasks.spawn(schedulable(listen::run(hub.clone(), listeners)));
        Ok(Self(Arc::new(Inner { hub, addr, runtime: Handle::current(), tasks: Mutex::new(tasks) })))
    }

    /// The address on which this node listens for peers.
    pub fn addr(&self) -> SocketAddr {
        self.0.addr
    }

    /// Sets the peers to dial and their addresses (`HOST:PORT`, with an optional scheme).
    ///
    /// A connection is maintained to each, and outgoing connections to all other nodes are closed. This node's own ID
    /// is ignored. May be called from any thread.
    pub fn set_addresses(&self, nodes: impl IntoIterator<Item = (NodeId, String)>) {
        self.set_address_lists(nodes.into_iter().map(|(node_id, address)| (node_id, vec![address])));
    }

    /// Like [`set_addresses`](Self::set_addresses), with several addresses for a peer. They are tried in turn.
    pub fn set_address_lists(&self, nodes: impl IntoIterator<Item = (NodeId, Vec<String>)>) {
        let hub = &self.0.hub;
        let mut named: BTreeMap<NodeId, Vec<String>> = nodes.into_iter().collect();
        named.remove(&hub.local.node_id);

        for slot in hub.slots() {
            if !named.contains_key(&slot.node_id) && !slot.addresses.send_replace(vec![]).is_empty() {
                // The dialing task closes the connection.
                tracing::debug!(peer = %slot.node_id, "no longer dialing the peer");
            }
        }

        for (node_id, addresses) in named {
            let Some(slot) = hub.slot_or_new(&node_id) else {
                tracing::error!(event = "peer_not_called", peer = %node_id, "not dialing the peer: too many node IDs are known");
                continue;
            };
            slot.addresses.send_if_modified(|old| std::mem::replace(old, addresses.clone()) != addresses);

            let was_dialing = std::mem::replace(&mut *slot.is_dialing.lock(), true);
            if !was_dialing {
                let mut tasks = self.0.tasks.lock();
                // Reap finished tasks.
                while tasks.try_join_next().is_some() {}
                tasks.spawn_on(schedulable(dial::maintain(hub.clone(), slot)), &self.0.runtime);
            }
        }
    }

    /// Frees what is held for a node that has departed, unless it is dialed or connected.
    pub fn forget(&self, node_id: &NodeId) {
        self.0.hub.forget(node_id);
    }

    /// A handle to a peer, or `None` if it was never dialed or connected.
    pub fn peer(&self, node_id: &NodeId) -> Option<Peer> {
        self.0.hub.slot(node_id).map(Peer)
    }

    /// The peers with a connection in either direction.
    pub fn connected(&self) -> Vec<Arc<Remote>> {
        self.0.hub.slots().iter().filter_map(|slot| slot.newest()).map(|link| link.remote.clone()).collect()
    }

    /// Whether the limit on distinct node IDs is reached, so that no further node can connect or be dialed.
    pub fn is_full(&self) -> bool {
        self.0.hub.is_full()
    }

    /// The traffic counters of each peer that is dialed or connected.
    pub fn traffic(&self) -> Vec<(NodeId, Arc<Traffic>)> {
        let slots = self.0.hub.slots();
        let known = slots.iter().filter(|slot| !slot.addresses.borrow().is_empty() || slot.newest().is_some());
        known.map(|slot| (slot.node_id.clone(), slot.traffic.clone())).collect()
    }

    /// The TLS settings of the peer connections.
    pub fn tls(&self) -> Option<&PeerTls> {
        self.0.hub.tls.as_ref()
    }

    /// When the certificates in use expire, or `None` without TLS.
    pub fn certificate_expiry(&self) -> Option<Expiry> {
        self.0.hub.tls.as_ref().and_then(PeerTls::expiry)
    }

    /// Sends an engine message to `to` over any connection. It is lost if the connection ends or the queue is full.
    pub fn send_engine(&self, to: &NodeId, message: Bytes) -> Result<(), SendError> {
        self.peer(to).ok_or(SendError::Closed)?.send_engine(message)
    }

    /// Closes all connections with a Goodbye and stops listening. Calls in flight fail.
    pub async fn stop(&self, reason: &str) {
        self.0.hub.stop(reason);
        let mut tasks = std::mem::take(&mut *self.0.tasks.lock());
        while tasks.join_next().await.is_some() {}
    }
}

/// A handle to one peer. Clones share its state.
#[derive(Clone)]
pub struct Peer(Arc<Slot>);

impl Peer {
    /// The peer's node ID.
    pub fn node_id(&self) -> &NodeId {
        &self.0.node_id
    }

    /// The connected process, or `None` if there is no connection.
    pub fn remote(&self) -> Option<Arc<Remote>> {
        self.0.newest().map(|link| link.remote.clone())
    }

    /// Whether requests can be sent. A connection in either direction will do.
    pub fn can_request(&self) -> bool {
        self.0.for_requests().is_some()
    }

    /// Whether the connection that this node opens is up.
    pub fn has_outgoing(&self) -> bool {
        self.0.outgoing().is_some()
    }

    /// Whether the connection that the peer opens is up.
    pub fn has_incoming(&self) -> bool {
        self.0.has_incoming()
    }

    /// The addresses at which it is dialed.
    pub fn addresses(&self) -> Vec<String> {
        self.0.addresses.borrow().clone()
    }

    /// Connections that were closed because a message from it could not be decoded.
    pub fn receive_failures(&self) -> u64 {
        self.0.traffic.undecodable.load(std::sync::atomic::Ordering::Relaxed)
    }

    /// Interrupts the backoff, if any, to connect now.
    pub fn connect_now(&self) {
        self.0.nudge.notify_one();
    }

    /// See [`Peers::send_engine`].
    pub fn send_engine(&self, message: Bytes) -> Result<(), SendError> {
        self.0.newest().ok_or(SendError::Closed)?.send_engine(message)
    }

    /// Forwards a client's request at most once. The error shows whether it was sent.
    ///
    /// Dropping the future, or reaching the deadline, cancels the request on the peer.
    pub async fn forward(&self, request: Box<ForwardRequest>) -> Result<Outcome, CallError> {
        let link = self.0.for_requests().ok_or(NotSent::NotConnected)?;
        let client_side = link.client_side.get().ok_or(NotSent::NotConnected)?;
        client_side.caller.forward(request).await
    }

    /// Opens a replication stream on which this node follows the peer. The first frame sent must be a
    /// [`Follow`](netsy_api::peer::Follow).
    pub async fn follow(&self) -> Result<PrimaryStream, SendError> {
        self.0.for_requests().ok_or(SendError::Closed)?.follow().await
    }
}
