//! A node's self-description for a process that is not, or not yet, in its cluster.

use crate::cluster::Registry;
use crate::cluster::founding::has_formed;
use crate::cluster::guard::position;
use crate::cluster::peers::PeerLinks;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use netsy_api::ids::{ClusterUid, Incarnation, LogIndex, NodeId, Session, Term};
use netsy_objects::manifest::Registration;
use netsy_peer::tls::PeerTls;
use netsy_protocol::quorum::Voter;
use serde::{Deserialize, Serialize};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Description {
    pub(crate) cluster_uid: Option<ClusterUid>,
    pub(crate) node_id: NodeId,
    pub(crate) incarnation: Incarnation,
    pub(crate) session: Session,
    /// Where its bucket is, for messages.
    pub(crate) store: String,
    /// Whether its cluster has elected a Primary.
    pub(crate) formed: bool,
    /// The nodes that it is connected with, and their processes.
    pub(crate) connected: Vec<(NodeId, Session)>,
    /// It started without its bucket, and has not registered since.
    #[serde(default)]
    pub(crate) unregistered: bool,
    /// Its database's boot counter.
    #[serde(default)]
    pub(crate) boot: Option<u64>,
    /// The peer URLs of its cluster's members.
    #[serde(default)]
    pub(crate) member_urls: Vec<String>,
    /// The [`position`] of the newest manifest that it knows.
    #[serde(default)]
    pub(crate) manifest: Option<(Term, u64)>,
    /// What is wrong with its bucket (R19).
    #[serde(default)]
    pub(crate) mismatch: Option<String>,
    /// See [`Registry::leads_under`].
    #[serde(default)]
    pub(crate) leads_under: Option<u64>,
    /// Set if it is unregistered and has `keep_vote_on_stop`, so that it agrees to a start from the disks (R21).
    #[serde(default)]
    pub(crate) disk: Option<DiskState>,
}

/// What a node's database shows about the terms since its cluster stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DiskState {
    /// The latest term in which clients may have been served.
    pub(crate) served: Term,
    pub(crate) promised: Term,
    /// Its last entry.
    pub(crate) end: (Term, LogIndex),
}

impl Description {
    pub(crate) fn of(registry: &Registry, peers: &PeerLinks, disk: Option<DiskState>) -> Self {
        let registrations = registry.registrations();
        let unregistered = !registry.is_registered();
        let newest = registry.store.newest();
        Self {
            cluster_uid: registry.store.cluster_uid(),
            node_id: registry.me.node_id.clone(),
            incarnation: registry.me.incarnation,
            session: registry.me.session,
            store: registry.store.describe(),
            formed: has_formed(newest.as_ref()),
            connected: peers.connected().iter().map(|remote| (remote.node_id.clone(), remote.session)).collect(),
            unregistered,
            boot: Some(registry.boot()),
            member_urls: registrations.iter().filter(|r| !r.is_removed()).flat_map(|r| r.peer_urls.clone()).collect(),
            manifest: newest.as_ref().map(position),
            mismatch: registry.store.guard.problem(),
            leads_under: registry.leads_under(),
            disk: disk.filter(|_| unregistered),
        }
    }
}

/// A node that responded at a registered peer address.
pub(crate) struct Response<'a> {
    pub(crate) registration: &'a Registration,
    /// `None` from an older release.
    pub(crate) description: Option<Description>,
}

/// Requests the descriptions of `nodes`, and returns the responses that arrive in time.
pub(crate) async fn survey<'a>(tls: Option<&PeerTls>, nodes: Vec<&'a Registration>) -> Vec<Response<'a>> {
    let requests: Vec<_> = nodes.into_iter().map(|registration| request(tls, registration)).collect();
    futures::future::join_all(requests).await.into_iter().flatten().collect()
}

async fn request<'a>(tls: Option<&PeerTls>, registration: &'a Registration) -> Option<Response<'a>> {
    let mut requests: FuturesUnordered<_> = registration.peer_urls.iter().map(|url| request_at(tls, url)).collect();
    loop {
        if let Some(description) = requests.next().await? {
            return Some(Response { registration, description });
        }
    }
}

/// `Some(None)` from an older release.
async fn request_at(tls: Option<&PeerTls>, url: &str) -> Option<Option<Description>> {
    let response = netsy_peer::describe(tls, url, TIMEOUT).await;
    let body = response.inspect_err(|error| tracing::debug!(%error, "a node did not describe itself")).ok()?;
    body.map(|body| serde_json::from_slice(&body)).transpose().ok()
}

/// The descriptions that arrive in time from these peer URLs.
pub(crate) async fn describe_all(tls: Option<&PeerTls>, urls: &[String]) -> Vec<Description> {
    let requests: Vec<_> = urls.iter().map(|url| request_at(tls, url)).collect();
    futures::future::join_all(requests).await.into_iter().flatten().flatten().collect()
}

/// The descriptions of `nodes`, which are asked at their registered URLs and wherever they were found since.
pub(crate) async fn describe_nodes(peers: &PeerLinks, nodes: &[&Registration]) -> Vec<Description> {
    let located =
        |r: &&Registration| Registration { peer_urls: peers.urls_of(&r.node_id, &r.peer_urls), ..(*r).clone() };
    let nodes: Vec<_> = nodes.iter().map(located).collect();
    survey(peers.tls(), nodes.iter().collect()).await.into_iter().filter_map(|r| r.description).collect()
}

/// Those of `voters` that respond with the database that holds their vote.
pub(crate) async fn responding_voters(registry: &Registry, peers: &PeerLinks, voters: &[&Voter]) -> Vec<Description> {
    let registrations = registry.registrations();
    let is_asked =
        |r: &&Registration| r.node_id != registry.me.node_id && voters.iter().any(|v| v.node_id == r.node_id);
    let urls: Vec<_> =
        registrations.iter().filter(is_asked).flat_map(|r| peers.urls_of(&r.node_id, &r.peer_urls)).collect();
    let mut found = describe_all(peers.tls(), &urls).await;
    found.retain(|other| voters.iter().any(|voter| voter.incarnation == other.incarnation));
    found
}
