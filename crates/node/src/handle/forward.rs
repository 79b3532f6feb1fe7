//! Finding the Primary and forwarding requests to it.

use crate::cluster::peers::call::PeerCall;
use crate::handle::Node;
use bytes::Bytes;
use futures::future::BoxFuture;
use netsy_api::ids::NodeId;
use netsy_peer::{ForwardReply, ForwardRequest, Remote};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(2);

/// Executes requests that other nodes forward. The server implements it.
pub trait Forwarded: Send + Sync + 'static {
    /// Executes one request. A client's request arrives only while this node is Primary.
    fn run(&self, from: Arc<Remote>, request: ForwardRequest) -> BoxFuture<'static, ForwardReply>;
}

impl Node {
    /// Sets the handler for forwarded requests. Call it once, before this node can become Primary.
    pub fn set_forwarded(&self, forwarded: Arc<dyn Forwarded>) {
        let mut handler = self.components.forwarded.write();
        if handler.is_none() {
            *handler = Some(forwarded);
        } else {
            tracing::error!(
                event = "forwarding_set_twice",
                "two servers registered for forwarded requests; the first handles them"
            );
        }
    }

    /// The Primary, if it is known and is another node.
    pub fn other_primary(&self) -> Option<NodeId> {
        self.components.driver.role().leader().filter(|primary| *primary != self.components.config.node_id)
    }

    /// Whether a Primary is known, which may be this node.
    pub fn knows_primary(&self) -> bool {
        self.components.driver.role().has_leader()
    }

    /// Whether this node is Primary and accepts requests.
    pub fn is_primary(&self) -> bool {
        self.components.driver.role().is_primary()
    }

    /// Waits until a leader other than `before` is known.
    pub async fn leader_changed(&self, before: &Option<NodeId>) {
        self.components.driver.role().wait_leader(|leader| leader.is_some() && leader != before).await;
    }

    /// Resolves once no leader has been known for as long as a stream that requires a leader tolerates.
    pub async fn leader_lost(&self) {
        self.components.driver.role().leader_lost().await;
    }

    /// Whether no leader has been known for so long that streams that require a leader were closed.
    pub fn is_leaderless(&self) -> bool {
        self.components.state.hub.is_leaderless()
    }

    /// Forwards a request to the Primary `to`.
    pub async fn forward(
        &self,
        to: &NodeId,
        request: Box<ForwardRequest>,
    ) -> Result<netsy_peer::Outcome, netsy_peer::CallError> {
        if self.components.registry.lacks_durability() {
            Box::pin(self.announce_durability(to)).await?;
        }

        let began = Instant::now();
        let peer = self.components.peers.get().and_then(|peers| peers.peer(to));
        let outcome = match peer {
            Some(peer) => peer.forward(request).await,
            None => Err(netsy_peer::NotSent::NotConnected.into()),
        };
        self.components.metrics.passed_on.ended(began, &outcome);
        outcome
    }

    /// Makes the Primary `to` read the registrations, once in each term, so that it knows of the durability that they
    /// state before it evaluates a write from this node.
    async fn announce_durability(&self, to: &NodeId) -> Result<(), netsy_peer::NotSent> {
        let registry = &self.components.registry;
        let term = self.term();
        if *registry.durability_announced_in.lock() == Some(term) {
            return Ok(());
        }
        if !registry.is_registered() {
            return Err(netsy_peer::NotSent::NotConnected);
        }

        let refreshed =
            self.components.peers.call(to, PeerCall::RefreshMembership, Bytes::new(), ANNOUNCE_TIMEOUT).await;
        refreshed.ok_or(netsy_peer::NotSent::NotConnected)?;
        *registry.durability_announced_in.lock() = Some(term);
        Ok(())
    }
}
