//! A node's self-description for a process that is not, or not yet, in its cluster.

use crate::cluster::Registry;
use crate::cluster::founding::has_formed;
use crate::cluster::manifest::guard::position;
use crate::cluster::members::registrations::keeps_name;
use crate::cluster::peers::PeerLinks;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use netsy_api::ids::{ClusterIdentity, Incarnation, LogIndex, NodeId, Session, Term};
use netsy_bucket::control::manifest::{ClusterManifest, Registration};
use netsy_net::tls::PeerTls;
use netsy_peer::DialError;
use netsy_protocol::quorum::Voter;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use thiserror::Error;

const TIMEOUT: Duration = Duration::from_secs(1);
/// The most nodes that have left whose URLs a description has.
const DEPARTED_NODES_MAX: usize = 32;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Description {
    pub(crate) cluster_uid: Option<ClusterIdentity>,
    pub(crate) node_id: NodeId,
    pub(crate) incarnation: Incarnation,
    pub(crate) session: Session,
    /// Where the node's bucket is, for messages.
    pub(crate) store: String,
    /// Whether the node's cluster has elected a Primary.
    pub(crate) formed: bool,
    /// The node's connected peers, and their processes.
    pub(crate) connected: Vec<(NodeId, Session)>,
    /// The node started without its bucket, and has not registered since.
    pub(crate) unregistered: bool,
    /// The boot counter of the node's database.
    pub(crate) boot: u64,
    /// The peer URLs of the cluster's members.
    pub(crate) member_urls: Vec<String>,
    /// The members that have a tombstone.
    pub(crate) removed: Vec<NodeId>,
    /// The [`position`] of the newest manifest that the node knows.
    pub(crate) manifest: Option<(Term, u64)>,
    /// How the node's bucket differs from what the node knows it to have held (R19).
    pub(crate) mismatch: Option<String>,
    /// See [`Registry::leads_under`].
    pub(crate) leads_under: Option<u64>,
    /// Set if the node is unregistered and has `keep_vote_on_stop`, so that it agrees to a start from the disks (R21).
    pub(crate) disk: Option<DiskState>,
    /// The highest feature level that the node accepts. 0 from an older release, whose running nodes must still keep a
    /// restore from replacing their cluster.
    #[serde(default)]
    pub(crate) feature_level_max: u32,
    /// How often the cluster had moved when it began to use the node's bucket (R31). `None` without a manifest.
    pub(crate) moves: Option<u64>,
}

/// What a node's database shows about the terms since its cluster stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DiskState {
    /// The latest term in which clients may have been served.
    pub(crate) served: Term,
    pub(crate) promised: Term,
    /// The database's last entry.
    pub(crate) end: (Term, LogIndex),
}

impl Description {
    /// Describes this node. `disk` signals consent to resume a stopped cluster without the bucket (R21), which only a
    /// process that has not registered in the bucket may give.
    pub(crate) fn of(registry: &Registry, peers: &PeerLinks, disk: Option<DiskState>) -> Self {
        let registrations = registry.known_registrations();
        let unregistered = !registry.is_registered();
        let newest = registry.store.newest();
        let members = described_members(&registrations, newest.as_ref());
        let removed = registrations.iter().filter(|node| node.is_removed());

        Self {
            cluster_uid: registry.store.cluster_uid(),
            node_id: registry.me.node_id.clone(),
            incarnation: registry.me.incarnation,
            session: registry.me.session,
            store: registry.store.describe(),
            formed: has_formed(newest.as_ref()),
            connected: peers.connected().iter().map(|remote| (remote.node_id.clone(), remote.session)).collect(),
            unregistered,
            boot: registry.boot(),
            member_urls: members.iter().flat_map(|member| member.peer_urls.clone()).collect(),
            removed: removed.map(|member| member.node_id.clone()).collect(),
            manifest: newest.as_ref().map(position),
            mismatch: registry.store.guard.problem(),
            leads_under: registry.leads_under(),
            disk: if unregistered { disk } else { None },
            feature_level_max: registry.store.feature_level_max.0,
            moves: newest.as_ref().map(ClusterManifest::moves),
        }
    }
}

/// The members whose URLs a description has. Its size is limited, so it has only some of the nodes that have left.
fn described_members<'a>(known: &'a [Registration], manifest: Option<&ClusterManifest>) -> Vec<&'a Registration> {
    let has_vote = |node: &Registration| manifest.is_some_and(|m| keeps_name(m, &node.node_id, node.incarnation));

    let mut members = Vec::new();
    let mut departed = 0;
    for node in known.iter().filter(|node| !node.is_removed()) {
        let has_departed = node.stopped && node.membership().is_none() && !has_vote(node);
        departed += usize::from(has_departed);
        if !has_departed || departed <= DEPARTED_NODES_MAX {
            members.push(node);
        }
    }
    members
}

/// A node that responded at a registered peer address.
pub(crate) struct Response<'a> {
    pub(crate) registration: &'a Registration,
    pub(crate) description: Description,
}

/// Requests the descriptions of `nodes`, and returns the responses that arrive in time.
pub(crate) async fn survey<'a>(tls: Option<&PeerTls>, nodes: Vec<&'a Registration>) -> Vec<Response<'a>> {
    let requests: Vec<_> = nodes.into_iter().map(|registration| request(tls, registration)).collect();
    futures::future::join_all(requests).await.into_iter().flatten().collect()
}

/// Tries all of a node's peer URLs at once, and returns the first response. `None` if every request fails.
async fn request<'a>(tls: Option<&PeerTls>, registration: &'a Registration) -> Option<Response<'a>> {
    let mut requests: FuturesUnordered<_> = registration.peer_urls.iter().map(|url| describe_at(tls, url)).collect();
    while let Some(outcome) = requests.next().await {
        if let Some(description) = outcome {
            return Some(Response { registration, description });
        }
    }
    None
}

/// Why a URL yields no description.
#[derive(Debug, Error)]
pub(crate) enum DescribeError {
    #[error(transparent)]
    Dial(#[from] DialError),
    #[error("{url} sent an invalid description: {source}")]
    Invalid { url: String, source: serde_json::Error },
}

/// Tests a new connection to `url`, and returns the description of the node there. Unlike the other requests, this one does
/// not make that node read its bucket.
pub(crate) async fn probe(tls: Option<&PeerTls>, url: &str, timeout: Duration) -> Result<Description, DescribeError> {
    decode(url, netsy_peer::probe(tls, url, timeout).await)
}

fn decode(url: &str, response: Result<Bytes, DialError>) -> Result<Description, DescribeError> {
    serde_json::from_slice(&response?).map_err(|source| DescribeError::Invalid { url: url.to_owned(), source })
}

/// The description of the node at a peer URL. `None` if none arrives in time.
pub(crate) async fn describe_at(tls: Option<&PeerTls>, url: &str) -> Option<Description> {
    let response = decode(url, netsy_peer::describe(tls, url, TIMEOUT).await);
    response.inspect_err(|error| tracing::debug!(%error, "a node did not describe itself")).ok()
}

/// The descriptions that arrive in time from these peer URLs.
pub(crate) async fn describe_all(tls: Option<&PeerTls>, urls: &[String]) -> Vec<Description> {
    let requests: Vec<_> = urls.iter().map(|url| describe_at(tls, url)).collect();
    let responses = futures::future::join_all(requests).await;
    responses.into_iter().flatten().collect()
}

/// The descriptions of `nodes`, which are asked at their registered URLs and wherever they were found since.
pub(crate) async fn describe_nodes(peers: &PeerLinks, nodes: &[&Registration]) -> Vec<Description> {
    let with_all_urls = |node: &&Registration| Registration {
        peer_urls: peers.with_discovered_urls(&node.node_id, &node.peer_urls),
        ..(*node).clone()
    };
    let nodes: Vec<_> = nodes.iter().map(with_all_urls).collect();

    let responses = survey(peers.tls(), nodes.iter().collect()).await;
    responses.into_iter().map(|response| response.description).collect()
}

/// The descriptions of those `voters`, other than this node, that respond with the database that holds their vote.
pub(crate) async fn responding_voters(registry: &Registry, peers: &PeerLinks, voters: &[&Voter]) -> Vec<Description> {
    let registrations = registry.known_registrations();
    let mut urls = Vec::new();
    for node in registrations.iter() {
        let is_voter = voters.iter().any(|voter| voter.node_id == node.node_id);
        if is_voter && node.node_id != registry.me.node_id {
            urls.extend(peers.with_discovered_urls(&node.node_id, &node.peer_urls));
        }
    }

    // R11: a vote belongs to a database, so a node that has returned with a new database does not count.
    let mut descriptions = describe_all(peers.tls(), &urls).await;
    descriptions.retain(|node| voters.iter().any(|voter| voter.incarnation == node.incarnation));
    descriptions
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_nodes::registration;

    #[test]
    fn a_description_has_every_running_node_however_many_have_left() {
        let mut known = vec![Registration { stopped: true, ..registration(1, 1) }; 5_000];
        known.push(registration(2, 1));

        let described = described_members(&known, None);
        assert_eq!(described.len(), DEPARTED_NODES_MAX + 1);
        assert_eq!(described.last(), known.last().as_ref());
    }
}
