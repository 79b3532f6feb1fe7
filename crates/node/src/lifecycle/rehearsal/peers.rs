//! Opens a new connection to each peer, as the next process would have to.

use crate::cluster::peers::call::PeerCall;
use crate::cluster::peers::description::{DescribeError, Description, probe};
use crate::handle::{Components, Node};
use crate::telemetry::conditions::{Kind, Occurrence};
use bytes::Bytes;
use futures::future::{join_all, select_ok};
use netsy_api::ids::NodeId;
use netsy_mutants::{Mutant, is_mutant};
use netsy_net::tls::PeerTls;
use netsy_peer::{ForwardReply, Remote};
use std::time::Duration;

/// Long enough that a busy peer does not look unreachable.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// The time in which a peer that has closed its port also closes its connections.
const PAUSE: Duration = Duration::from_secs(1);

/// Dials the peers and the entries of `peer_list`, with the `changed_tls` if the settings name other certificates now.
pub(super) async fn check(node: &Node, changed_tls: Option<&PeerTls>, peer_list: &[String]) {
    let dialer = Dialer { node: &node.components, changed_tls };
    tokio::join!(check_peers(dialer), check_peer_list(dialer, peer_list));
    check_members(node);
}

#[derive(Clone, Copy)]
struct Dialer<'a> {
    node: &'a Components,
    changed_tls: Option<&'a PeerTls>,
}

/// What a new connection between this node and a connected peer depends on.
enum Reconnection {
    /// This node can dial the peer.
    Direct,
    /// Only the peer can dial. The error is that of this node's dial.
    OnlyByPeer(Unreachable),
    /// Neither can dial the other.
    Impossible(Unreachable),
}

/// Why a new connection does not reach the expected node.
#[derive(Debug, thiserror::Error)]
enum Unreachable {
    #[error(transparent)]
    Probe(#[from] DescribeError),
    #[error("{found} responds at {url}")]
    OtherNode { found: NodeId, url: String },
    #[error("a node of another cluster responds at {url}")]
    OtherCluster { url: String },
    #[error("it has no address")]
    NoAddress,
}

/// Opens a new connection to each connected peer. A peer that is down is no fault of this node.
async fn check_peers(dialer: Dialer<'_>) {
    let node = dialer.node;
    let connected = node.peers.connected();
    let results = join_all(connected.iter().map(|peer| reconnect(dialer, &peer.node_id))).await;

    // A peer that stops closes its port before its connections.
    if results.iter().any(|result| !matches!(result, Reconnection::Direct)) {
        tokio::time::sleep(PAUSE).await;
    }

    let mut not_dialable = Vec::new();
    let mut not_reconnectable = Vec::new();
    for (peer, result) in connected.iter().zip(results) {
        if !is_still_connected(node, peer) {
            continue;
        }

        let name = &peer.node_id;
        match result {
            Reconnection::Direct => {}
            Reconnection::OnlyByPeer(error) => not_dialable.push(Occurrence {
                subject: name.to_string(),
                message: format!("{name} can dial this node, but this node cannot dial it: {error}"),
                ..Occurrence::default()
            }),
            Reconnection::Impossible(error) => not_reconnectable.push(Occurrence {
                subject: name.to_string(),
                message: format!("{name} is connected, but a new connection to it fails: {error}"),
                private_error: None,
                // A restart of either end closes the connections that still work.
                blocks_restart_of: vec![node.config.node_id.clone(), name.clone()],
            }),
        }
    }

    node.conditions.set(Kind::PeerNotDialable, not_dialable);
    // Only a mutant skips this.
    if reports_unreconnectable_peers() {
        node.conditions.set(Kind::PeerNotReconnectable, not_reconnectable);
    }
}

fn reports_unreconnectable_peers() -> bool {
    !is_mutant(Mutant::HidesUnreconnectablePeer)
}

fn is_still_connected(node: &Components, peer: &Remote) -> bool {
    node.peers.connected().iter().any(|remote| remote.session == peer.session)
}

async fn reconnect(dialer: Dialer<'_>, peer: &NodeId) -> Reconnection {
    let node = dialer.node;
    // This node does not dial a peer that is stopping, or whose start it has not heard of yet.
    let urls = dialed_urls(node, peer);
    if urls.is_empty() {
        return Reconnection::Direct;
    }

    let Err(error) = dial(dialer, peer, &urls).await else { return Reconnection::Direct };
    // The peer would meet the certificates that this process has, not those of the next.
    if dialer.changed_tls.is_some() {
        return Reconnection::Impossible(error);
    }

    let response = node.peers.call(peer, PeerCall::DialBack, Bytes::new(), DIAL_TIMEOUT + PAUSE).await;
    let peer_can_dial = response.is_some_and(|its_error| its_error.is_empty());
    if peer_can_dial { Reconnection::OnlyByPeer(error) } else { Reconnection::Impossible(error) }
}

/// Responds to a `peer` that cannot dial this node, and asks whether the other direction works.
pub(crate) async fn dial_back(node: &Components, peer: &NodeId) -> ForwardReply {
    let urls = dialed_urls(node, peer);
    let dialer = Dialer { node, changed_tls: None };
    let dialed = if urls.is_empty() { Err(Unreachable::NoAddress) } else { dial(dialer, peer, &urls).await };
    ForwardReply::Answer(dialed.err().map(|error| error.to_string()).unwrap_or_default().into())
}

fn dialed_urls(node: &Components, peer: &NodeId) -> Vec<String> {
    let link = node.peers.get().and_then(|peers| peers.peer(peer));
    link.map(|link| link.addresses()).unwrap_or_default()
}

/// Fails unless `peer` itself responds at one of its `urls`, which must not be empty.
async fn dial(dialer: Dialer<'_>, peer: &NodeId, urls: &[String]) -> Result<(), Unreachable> {
    let attempts = urls.iter().map(|url| {
        Box::pin(async move {
            let found = find_node(dialer, url).await?.node_id;
            if found != *peer {
                return Err(Unreachable::OtherNode { found, url: url.clone() });
            }
            Ok(())
        })
    });
    select_ok(attempts).await.map(drop)
}

/// The node of this cluster at `url`.
async fn find_node(Dialer { node, changed_tls }: Dialer<'_>, url: &str) -> Result<Description, Unreachable> {
    let found = probe(changed_tls.or(node.peers.tls()), url, DIAL_TIMEOUT).await?;
    if found.cluster_uid != node.registry.store.cluster_uid() {
        return Err(Unreachable::OtherCluster { url: url.to_owned() });
    }
    Ok(found)
}

/// Opens a new connection to each entry of `NETSY_PEERS`.
async fn check_peer_list(dialer: Dialer<'_>, urls: &[String]) {
    let node = dialer.node;
    let connected = node.peers.connected();
    let results = join_all(urls.iter().map(|url| find_node(dialer, url))).await;

    let mut dead_entries = Vec::new();
    let mut leads_to_a_peer = false;
    for (url, result) in urls.iter().zip(results) {
        match result {
            Ok(responder) if responder.node_id == node.config.node_id => {}
            Ok(_) => leads_to_a_peer = true,
            Err(error) => dead_entries.push(Occurrence {
                subject: url.clone(),
                message: format!("the entry {url} of NETSY_PEERS leads to no node of this cluster: {error}"),
                ..Occurrence::default()
            }),
        }
    }
    node.conditions.set(Kind::PeerEntryDead, dead_entries);

    let has_peer_throughout = connected.iter().any(|peer| is_still_connected(node, peer));
    let misses_running_peers = !urls.is_empty() && !leads_to_a_peer && has_peer_throughout;
    let occurrence = misses_running_peers.then(|| Occurrence {
        subject: "NETSY_PEERS".to_owned(),
        message: "no entry of NETSY_PEERS leads to a peer, so only the bucket can tell this node where its peers are"
            .to_owned(),
        ..Occurrence::default()
    });
    node.conditions.set(Kind::PeerListDead, occurrence);
}

/// On the Primary, finds the etcd-mode members that neither run nor vote. The status reports missing voters itself.
fn check_members(node: &Node) {
    let Components { registry, peers, conditions, .. } = &*node.components;
    if !node.is_primary() || !node.has_membership() {
        conditions.set(Kind::MemberAbsent, []);
        return;
    }

    let mut running_or_voting = vec![registry.member_id(&registry.me.node_id)];
    for peer in peers.connected() {
        running_or_voting.push(registry.member_id(&peer.node_id));
    }
    if let Some(manifest) = registry.manifest() {
        running_or_voting.extend(manifest.voters.iter().map(|voter| registry.member_id(&voter.node_id)));
    }

    let mut members = node.members_of(&registry.members());
    members.retain(|member| !running_or_voting.contains(&member.id));
    let occurrences = members.iter().map(|member| Occurrence {
        subject: format!("{:x}", member.id),
        message: format!("member {:x} at {} is listed, but does not run", member.id, member.peer_urls.join(",")),
        ..Occurrence::default()
    });
    conditions.set(Kind::MemberAbsent, occurrences);
}
