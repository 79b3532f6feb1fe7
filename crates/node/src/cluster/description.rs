//! A node's self-description for a process that is not, or not yet, in its cluster.

use crate::cluster::Registry;
use crate::cluster::founding::has_formed;
use crate::cluster::peers::PeerLinks;
use netsy_api::ids::{ClusterUid, Incarnation, NodeId, Session};
use netsy_objects::manifest::Registration;
use netsy_peer::tls::PeerTls;
use serde::{Deserialize, Serialize};
use std::sync::atomic::Ordering;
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
}

impl Description {
    pub(crate) fn of(registry: &Registry, peers: &PeerLinks) -> Self {
        Self {
            cluster_uid: registry.store.cluster_uid(),
            node_id: registry.me.node_id.clone(),
            incarnation: registry.me.incarnation,
            session: registry.me.session,
            store: registry.store.describe(),
            formed: has_formed(registry.store.newest().as_ref()),
            connected: peers.connected().iter().map(|remote| (remote.node_id.clone(), remote.session)).collect(),
            unregistered: !registry.is_registered.load(Ordering::Relaxed),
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
    let response = netsy_peer::describe(tls, registration.peer_urls.first()?, TIMEOUT).await;
    let body = response.inspect_err(|error| tracing::debug!(%error, "a node did not describe itself")).ok()?;
    let description = body.map(|body| serde_json::from_slice(&body)).transpose().ok()?;
    Some(Response { registration, description })
}
