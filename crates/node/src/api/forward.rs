//! Finding the Primary and forwarding requests to it.

use crate::api::Node;
use futures::future::BoxFuture;
use netsy_api::ids::NodeId;
use netsy_peer::{ForwardReply, ForwardRequest, Remote};
use std::sync::Arc;
use std::time::Instant;

/// Runs requests that other nodes pass on: the server's part.
pub trait Forwarded: Send + Sync + 'static {
    /// Runs one; called only while this node is Primary.
    fn run(&self, from: Arc<Remote>, request: ForwardRequest) -> BoxFuture<'static, ForwardReply>;
}

impl Node {
    /// Who runs requests that other nodes pass on. To be called once, before this node can be Primary.
    pub fn set_forwarded(&self, forwarded: Arc<dyn Forwarded>) {
        if self.0.forwarded.set(forwarded).is_err() {
            tracing::error!(
                event = "forwarding_set_twice",
                "two servers registered for forwarded requests; the first handles them"
            );
        }
    }

    /// The Primary, if it is another node that is known to serve; `None` where this node is it.
    pub fn other_primary(&self) -> Option<NodeId> {
        self.0.driver.role().leader().filter(|primary| *primary != self.0.config.node_id)
    }

    /// Whether anybody is known as Primary, this node included.
    pub fn knows_primary(&self) -> bool {
        self.0.driver.role().has_leader()
    }

    /// Whether this node is Primary and takes requests.
    pub fn is_primary(&self) -> bool {
        self.0.driver.role().is_primary()
    }

    /// Waits until somebody is known to lead, or another than before.
    pub async fn leader_changed(&self, before: &Option<NodeId>) {
        self.0.driver.role().wait_leader(|leader| leader.is_some() && leader != before).await;
    }

    /// Resolves once nobody was known to lead for as long as a stream that wants a leader goes on without.
    pub async fn leader_lost(&self) {
        self.0.driver.role().leader_lost().await;
    }

    /// Whether nobody was known to lead for so long that streams that want a leader have ended.
    pub fn is_leaderless(&self) -> bool {
        self.0.state.hub.is_leaderless()
    }

    /// Passes a request on to the Primary `to`.
    pub async fn forward(
        &self,
        to: &NodeId,
        request: Box<ForwardRequest>,
    ) -> Result<netsy_peer::Outcome, netsy_peer::CallError> {
        let began = Instant::now();
        let peer = self.0.peers.get().and_then(|peers| peers.peer(to));
        let outcome = match peer {
            Some(peer) => peer.forward(request).await,
            None => Err(netsy_peer::NotSent::NotConnected.into()),
        };
        self.0.metrics.passed_on.ended(began, &outcome);
        outcome
    }
}
