//! Routes incoming peer traffic to the node's components.

use super::admission::Admission;
use crate::api::status::{health, member_list, primary_view};
use crate::api::{Components, Node};
use crate::cluster::authority::Authority;
use crate::cluster::description::Description;
use crate::cluster::peer_call::PeerCall;
use crate::cluster::{clock_skew, encryption, founding};
use crate::error::StartError;
use crate::host::open_files::ConnectionCaps;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use netsy_api::ids::ClusterUid;
use netsy_api::peer::{NotRun, not_run};
use netsy_peer::net::Listeners;
use netsy_peer::tls::PeerTls;
use netsy_peer::{
    DialError, FollowerStream, ForwardReply, ForwardRequest, Handler, LocalNode, Lost, PeerConfig, PeerEvent, Peers,
    Remote, message_wire,
};
use netsy_protocol::manifest::ProcessId;
use std::future::ready;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::net::TcpListener;

/// The endpoint on which a node accepts peer connections.
pub struct PeerListen {
    /// The bound listener.
    pub listener: TcpListener,
    /// May be `None` only on loopback.
    pub tls: Option<PeerTls>,
}

/// Like [`PeerListen`], with any number of listeners of any kind.
pub struct PeerEndpoint {
    /// The bound listeners.
    pub listeners: Listeners,
    /// May be `None` only on loopback.
    pub tls: Option<PeerTls>,
}

impl From<PeerListen> for PeerEndpoint {
    fn from(PeerListen { listener, tls }: PeerListen) -> Self {
        Self { listeners: listener.into(), tls }
    }
}

#[derive(Default)]
pub(crate) struct PeerHandler {
    /// Weak, because the node owns its connections.
    node: Weak<Components>,
    admission: Arc<Admission>,
}

/// Listens for other nodes, and connects to them.
pub(crate) fn listen(Node(node): &Node, listen: PeerEndpoint) -> Result<(), StartError> {
    let ProcessId { node_id, incarnation, session } = node.registry.me.clone();
    let local = LocalNode { cluster_id: node.config.cluster_id.clone(), node_id, incarnation, session };
    let handler = Arc::new(PeerHandler { node: Arc::downgrade(node), admission: Arc::default() });
    let mut config = PeerConfig::default();
    config.connections_max = config.connections_max.min(ConnectionCaps::current().peers);
    let peers = Peers::start_with(config, local, listen.listeners, listen.tls, handler);
    if !node.peers.set(peers.map_err(|error| StartError::Peers(error.to_string()))?) {
        return Err(StartError::Local("peers were started twice".to_string()));
    }
    node.driver.dial_peers();
    Ok(())
}

fn run_in_service(node: &Components, from: &Arc<Remote>, request: ForwardRequest) -> BoxFuture<'static, ForwardReply> {
    let service = node.forwarded.read().clone();
    service.map_or_else(|| not_primary(node), |service| service.run(from.clone(), request))
}

fn not_primary(node: &Components) -> BoxFuture<'static, ForwardReply> {
    let role = node.driver.role();
    let primary = role.leader().map(|primary| primary.as_str().to_owned()).unwrap_or_default();
    let not_run = NotRun { reason: not_run::Reason::NotPrimary as i32, primary, term: role.term().0 };
    ready(ForwardReply::NotRun(not_run)).boxed()
}

impl Handler for PeerHandler {
    fn admit(&self, remote: &Remote) -> BoxFuture<'static, Result<(), String>> {
        // Without a node, nothing that arrives has an effect.
        let Some(node) = self.node.upgrade() else { return ready(Ok(())).boxed() };
        let admission = self.admission.clone();
        let remote = remote.clone();
        async move { admission.check(&node, &remote).await }.boxed()
    }

    fn cluster_uid(&self) -> Option<ClusterUid> {
        self.node.upgrade()?.registry.store.cluster_uid()
    }

    fn claimed(&self, by: &Remote, cluster_uid: ClusterUid) {
        let Some(node) = self.node.upgrade() else { return };
        if let Some(why) = founding::yield_to_claim(&node.registry, node.driver.status().end.0 > 0, by, cluster_uid) {
            node.driver.halt(why);
        }
    }

    fn describe(&self) -> Bytes {
        let description = self.node.upgrade().map(|node| {
            // The caller may be starting, and about to miss an object that no read of this node has missed yet (R20).
            if node.registry.store.authority() == Authority::Disks {
                node.registry.store.guard.suspected.notify_one();
            }
            Description::of(&node.registry, &node.peers, node.keeps_vote.then(|| node.driver.disk_state()))
        });
        serde_json::to_vec(&description).unwrap_or_default().into()
    }

    fn members(&self) -> BoxFuture<'static, Option<Bytes>> {
        let node = self.node.upgrade().map(Node);
        async move { Some(member_list::to_json(&node?.members().await)) }.boxed()
    }

    fn engine(&self, from: &Arc<Remote>, message: Bytes) {
        let Some(node) = self.node.upgrade() else { return };
        match message_wire::decode(message) {
            Ok(message) => node.driver.peer_message(from.node_id.clone(), message),
            Err(error) => tracing::error!(
                event = "peer_message_unknown",
                peer = %from.node_id,
                %error,
                "could not decode a peer message"
            ),
        }
    }

    fn forward(&self, from: &Arc<Remote>, request: ForwardRequest) -> BoxFuture<'static, ForwardReply> {
        let Some(node) = self.node.upgrade() else {
            return ready(ForwardReply::NotRun(NotRun::default())).boxed();
        };
        match PeerCall::of_path(&request.path) {
            Some(PeerCall::Clock) => ready(clock_skew::serve()).boxed(),
            Some(PeerCall::Digest) => async move { node.integrity.serve(request).await }.boxed(),
            Some(PeerCall::Health) => ready(health::serve(&Node(node))).boxed(),
            Some(PeerCall::LastChunk) => async move { node.driver.serve_last_chunk(request.body).await }.boxed(),
            Some(PeerCall::Latency) => ready(node.latency.serve(request.body)).boxed(),
            Some(PeerCall::LoadKey) => {
                async move { encryption::serve(&node.registry.store, &request.body).await }.boxed()
            }
            Some(PeerCall::PrimaryView) => primary_view::serve(node).boxed(),
            Some(PeerCall::RefreshMembership) => async move {
                node.driver.refresh_registrations().await;
                ForwardReply::Answer(Bytes::new())
            }
            .boxed(),
            Some(PeerCall::SnapshotPage) => {
                let from = from.clone();
                async move { node.driver.serve_snapshot(&from.node_id, request.body).await }.boxed()
            }
            Some(PeerCall::TokenKeys) => ready(node.token_keys.serve(request.body)).boxed(),
            Some(PeerCall::CheckEtcd) => run_in_service(&node, from, request),
            None if node.driver.role().is_primary() => run_in_service(&node, from, request),
            None => not_primary(&node),
        }
    }

    fn replicate(&self, from: &Arc<Remote>, stream: FollowerStream) -> BoxFuture<'static, ()> {
        let Some(node) = self.node.upgrade() else { return ready(()).boxed() };
        // Not the connection's future: the engine must learn of the stream's end even if the connection closes first.
        let from = from.clone();
        node.host.clone().spawn_inline("a follower's stream", async move {
            // An unknown replica may be a learner, which the engine must know before it catches up.
            node.driver.member_list();
            let is_unknown = node.registry.registrations().iter().all(|r| r.node_id != from.node_id);
            if is_unknown && node.registry.membership().is_some() {
                node.driver.registrations(Duration::ZERO).await;
            }
            node.streams.serve_replica(&*node.driver, &from, stream).await;
        });
        ready(()).boxed()
    }

    fn event(&self, event: PeerEvent) {
        let Some(node) = self.node.upgrade() else { return };
        match event {
            PeerEvent::RoundTrip { node_id, took } => node.metrics.round_trips(&node_id).observe_duration(took),
            PeerEvent::Up { remote, direction } => {
                tracing::info!(event = "peer_up", peer = %remote.node_id, ?direction, "connected");
                node.peers.peer_up(&remote.node_id);
                node.registry.changed.notify_one();
                node.driver.peer_up(remote.node_id.clone());
                // If it is the last node to be upgraded, it already refuses tokens under the stored key.
                if node.state.store.records().is_auth_enabled() && Node(node.clone()).uses_stored_token_key() {
                    let driver = node.driver.clone();
                    node.host
                        .spawn_until_stop("registrations", async move { drop(driver.refresh_registrations().await) });
                }
                // The peer may have restarted, and then has no keys.
                if !node.token_keys.is_empty() {
                    let host = node.host.clone();
                    host.spawn_until_stop("token keys", async move { node.token_keys.exchange(&remote.node_id).await });
                }
            }
            PeerEvent::Down { remote, lost, last, .. } => {
                tracing::info!(event = "peer_down", peer = %remote.node_id, %lost, last, "connection lost");
                if last {
                    node.peers.peer_down(&remote.node_id);
                    node.registry.changed.notify_one();
                }
                if last && matches!(lost, Lost::Broken(_) | Lost::Goodbye(_)) {
                    node.driver.peer_down(remote.node_id.clone());
                }
            }
            PeerEvent::Unreachable { node_id, error, connected } => {
                tracing::debug!(peer = %node_id, %error, connected, "not reachable");
                if !connected && matches!(error, DialError::ConnectionRefused { .. }) {
                    node.driver.peer_down(node_id);
                }
            }
        }
    }
}
