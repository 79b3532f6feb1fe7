//! Routes incoming peer traffic to the node's components.

use super::admission::Admission;
use crate::cluster::manifest::authority::Authority;
use crate::cluster::peers::call::PeerCall;
use crate::cluster::peers::clock_skew;
use crate::cluster::peers::description::Description;
use crate::cluster::{encryption, founding};
use crate::error::StartError;
use crate::handle::{Components, Node};
use crate::host::open_files::ConnectionCaps;
use crate::lifecycle::rehearsal;
use crate::status::{health, member_list, primary_view};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use netsy_api::ids::{ClusterIdentity, NodeId};
use netsy_api::peer::{NotRun, not_run};
use netsy_net::Listeners;
use netsy_net::tls::PeerTls;
use netsy_peer::{
    DialError, ForwardReply, ForwardRequest, Handler, LocalNode, Lost, PeerConfig, PeerEvent, Peers, Remote,
    ReplicaStream, message_wire,
};
use netsy_protocol::manifest::ProcessId;
use netsy_protocol::quorum::Voter;
use std::error::Error;
use std::future::ready;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Where a node accepts peer connections.
pub struct PeerEndpoint {
    /// The bound listeners.
    pub listeners: Listeners,
    /// May be `None` only on loopback.
    pub tls: Option<PeerTls>,
}

#[derive(Default)]
pub(crate) struct PeerHandler {
    /// Weak, because the node owns its connections.
    node: Weak<Components>,
    admission: Arc<Admission>,
}

/// Listens for other nodes, and connects to them.
pub(crate) fn listen(Node { components: node }: &Node, listen: PeerEndpoint) -> Result<(), StartError> {
    let ProcessId { node_id, incarnation, session } = node.registry.me.clone();
    // Peers know each other by the name in their certificates, which a restored cluster need not have.
    let certified_name = listen.tls.as_ref().and_then(PeerTls::cluster_id);
    let cluster_id = certified_name.unwrap_or(&node.config.cluster_id).to_owned();
    let local = LocalNode { cluster_id, node_id, incarnation, session };
    let handler = Arc::new(PeerHandler { node: Arc::downgrade(node), admission: Arc::default() });
    let mut config = PeerConfig::default();
    config.connections_max = config.connections_max.min(ConnectionCaps::current().peers);

    let peers = Peers::start_with(config, local, listen.listeners, listen.tls, handler)
        .map_err(|error| StartError::Peers(error.to_string()))?;
    let is_first_start = node.peers.set(peers);
    if !is_first_start {
        return Err(StartError::Local("peers were started twice".to_string()));
    }

    node.driver.dial_peers();
    Ok(())
}

/// Passes a forwarded request to the client-facing service, which is absent while the node starts and after it stops.
fn run_in_service(node: &Components, from: &Arc<Remote>, request: ForwardRequest) -> BoxFuture<'static, ForwardReply> {
    let service = node.forwarded.read().clone();
    match service {
        Some(service) => service.run(from.clone(), request),
        None => not_primary(node),
    }
}

/// The response that a request was not run, with the Primary that this node knows, if any.
fn not_primary(node: &Components) -> BoxFuture<'static, ForwardReply> {
    let role = node.driver.role();
    let primary = match role.leader() {
        Some(primary) => primary.as_str().to_owned(),
        None => String::new(),
    };
    let not_run = NotRun { reason: not_run::Reason::NotPrimary as i32, primary, term: role.term().0 };
    ready(ForwardReply::NotRun(not_run)).boxed()
}

/// This node's description, for a process that may not be in its cluster yet.
fn describe_node(node: &Components) -> Description {
    // By reporting its disk, a node with `keep_vote_on_stop` agrees to resume a stopped cluster without the bucket
    // (R21).
    let disk = node.keeps_vote.then(|| node.driver.disk_state());
    Description::of(&node.registry, &node.peers, disk)
}

/// Replicates the log to `replica` until its stream ends.
async fn serve_replica(node: Arc<Components>, replica: Arc<Remote>, stream: ReplicaStream) {
    node.driver.adopt_member_list();

    // In etcd mode, an unknown replica may have been added as a learner. The engine must know that before the replica
    // catches up and would get a vote, so the registrations are read again.
    let is_unknown = node.registry.members().get(&replica.node_id).is_none();
    if is_unknown && node.registry.is_etcd_mode() {
        node.driver.recent_members(Duration::ZERO).await;
    }

    node.streams.serve_replica(&*node.driver, &replica, stream).await;
}

/// Brings the keys that sign auth tokens up to date with a `peer` that has just connected.
fn sync_token_keys(node: Arc<Components>, peer: NodeId) {
    // The keys are kept only in memory, so a peer that has restarted has none.
    if !node.token_keys.is_empty() {
        let host = node.host.clone();
        host.spawn_until_stop("token keys", async move { node.token_keys.exchange(&peer).await });
    }
}

/// Announcements are kept only in memory, so a `peer` that has restarted has none.
fn announce_moves(node: Arc<Components>, peer: NodeId) {
    if !node.registry.moves.is_empty() {
        let host = node.host.clone();
        host.spawn_until_stop("announcing moves", async move { node.registry.moves.send(&node.peers, &peer).await });
    }
}

impl Handler for PeerHandler {
    fn admit(&self, remote: &Remote) -> BoxFuture<'static, Result<(), Box<dyn Error + Send + Sync>>> {
        // Without a node, nothing that arrives has an effect.
        let Some(node) = self.node.upgrade() else { return ready(Ok(())).boxed() };
        let admission = self.admission.clone();
        let remote = remote.clone();
        async move { Ok(admission.check(&node, &remote).await?) }.boxed()
    }

    fn cluster_uid(&self) -> Option<ClusterIdentity> {
        self.node.upgrade()?.registry.store.cluster_uid()
    }

    /// Another cluster expects this node as its member. The node halts if it is alone in a cluster without data (R13).
    fn claimed(&self, by: &Remote, cluster_uid: ClusterIdentity) {
        let Some(node) = self.node.upgrade() else { return };
        let has_entries = node.driver.status().end.0 > 0;
        if let Some(why) = founding::yield_to_claim(&node.registry, has_entries, by, cluster_uid) {
            node.driver.halt(why);
        }
    }

    fn describe(&self) -> Bytes {
        // The caller may be starting on a bucket that has lost objects without this node having noticed (R20). Where the
        // voters elect, the node can refill the bucket, so it compares the bucket now.
        if let Some(node) = self.node.upgrade()
            && node.registry.store.authority() == Authority::Disks
        {
            node.registry.store.guard.suspected.notify_one();
        }
        self.describe_for_probe()
    }

    fn describe_for_probe(&self) -> Bytes {
        let description = self.node.upgrade().map(|node| describe_node(&node));
        serde_json::to_vec(&description).unwrap_or_default().into()
    }

    fn members(&self) -> BoxFuture<'static, Option<Bytes>> {
        let node = self.node.upgrade().map(|components| Node { components });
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

    /// Serves a peer's request: an internal call, which any node accepts, or a client's request that a replica has
    /// forwarded.
    fn forward(&self, from: &Arc<Remote>, request: ForwardRequest) -> BoxFuture<'static, ForwardReply> {
        let Some(node) = self.node.upgrade() else {
            return ready(ForwardReply::NotRun(NotRun::default())).boxed();
        };

        match PeerCall::of_path(&request.path) {
            Some(PeerCall::AnnounceMoves) => {
                node.registry.moves.receive(&request.body);
                ready(ForwardReply::Answer(Bytes::new())).boxed()
            }
            Some(PeerCall::Clock) => ready(clock_skew::serve()).boxed(),
            Some(PeerCall::DialBack) => {
                let from = from.clone();
                async move { rehearsal::dial_back(&node, &from.node_id).await }.boxed()
            }
            Some(PeerCall::Digest) => async move { node.integrity.serve(request).await }.boxed(),
            Some(PeerCall::Health) => ready(health::serve(&Node { components: node }, &request.body)).boxed(),
            Some(PeerCall::LastChunk) => async move { node.driver.serve_last_chunk(request.body).await }.boxed(),
            Some(PeerCall::Latency) => ready(node.latency.serve(request.body)).boxed(),
            Some(PeerCall::LoadKey) => {
                async move { encryption::serve(&node.registry.store, &request.body).await }.boxed()
            }
            Some(PeerCall::PrimaryView) => primary_view::serve(node).boxed(),
            Some(PeerCall::ReachedClaim) => {
                let from = Voter { node_id: from.node_id.clone(), incarnation: from.incarnation };
                async move { Node { components: node }.serve_reached_claim(from, &request.body).await }.boxed()
            }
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
            // Any other path is a client's request, which only the Primary runs.
            None if node.driver.role().is_primary() => run_in_service(&node, from, request),
            None => not_primary(&node),
        }
    }

    fn replicate(&self, from: &Arc<Remote>, stream: ReplicaStream) -> BoxFuture<'static, ()> {
        let Some(node) = self.node.upgrade() else { return ready(()).boxed() };

        // The stream gets its own task, because the engine must learn of its end even if the connection closes first.
        let host = node.host.clone();
        host.spawn_inline("a follower's stream", serve_replica(node, from.clone(), stream));
        ready(()).boxed()
    }

    /// Reports a change in a peer's connections to the node's components.
    fn event(&self, event: PeerEvent) {
        let Some(node) = self.node.upgrade() else { return };

        match event {
            PeerEvent::RoundTrip { node_id, took } => node.metrics.round_trips(&node_id).observe_duration(took),
            PeerEvent::Up { remote, direction } => {
                tracing::info!(event = "peer_up", peer = %remote.node_id, ?direction, "connected");
                node.peers.peer_up(&remote.node_id);
                node.registry.changed.notify_one();
                node.driver.peer_up(remote.node_id.clone());
                announce_moves(node.clone(), remote.node_id.clone());
                sync_token_keys(node, remote.node_id.clone());
            }
            PeerEvent::Down { remote, lost, last, .. } => {
                tracing::info!(event = "peer_down", peer = %remote.node_id, %lost, last, "connection lost");
                if !last {
                    // Another connection with the peer remains.
                    return;
                }

                node.peers.peer_down(&remote.node_id);
                node.registry.changed.notify_one();

                // The engine learns at once of what looks like a crash or a shutdown. Otherwise missed heartbeats
                // decide.
                let seems_to_have_exited = matches!(lost, Lost::Broken(_) | Lost::Goodbye(_));
                if seems_to_have_exited {
                    node.driver.peer_down(remote.node_id.clone());
                }
            }
            PeerEvent::Unreachable { node_id, error, connected } => {
                tracing::debug!(peer = %node_id, %error, connected, "not reachable");
                node.driver.dial_failed(&node_id, &error);

                // A refused dial shows that the process is gone, unless a connection that the peer opened is still up.
                if !connected && matches!(error, DialError::ConnectionRefused { .. }) {
                    node.driver.peer_down(node_id);
                }
            }
        }
    }
}
