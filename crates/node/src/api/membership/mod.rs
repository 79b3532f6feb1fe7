//! etcd's membership operations for nodes in etcd mode.
//!
//! Each such node has a [`Membership`] in its registration. MemberAdd writes the registration before the node exists, under
//! a new node id, and the node finds it by its peer URL. Votes are still the engine's business: a member gets one when it has
//! caught up, unless it is a learner, and gives it up if its stop would cost the quorum.

mod change;
mod flags;
mod join;
mod removed;

use crate::api::Node;
use crate::cluster::manifest_store::ManifestStore;
use crate::cluster::peer_call::PeerCall;
use crate::error::StartError;
use crate::host::random::nonce;
use bytes::Bytes;
use netsy_api::ids::{NODE_ID_CHARS_MAX, NodeId};
use netsy_objects::feature_level::FeatureLevel;
use netsy_objects::manifest::{Registration, SCHEMA_VERSION};
use netsy_objects::member::{Membership, UNSTARTED};
use std::time::Duration;

pub(crate) use crate::cluster::founding::share_a_url;
pub use change::MemberError;
#[doc(hidden)]
pub use flags::MemberFlags;
pub use join::{Join, Joined, cluster_id};

/// A node that misses the request learns of the change at its next periodic read.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);

impl Node {
    /// Resolves once MemberRemove has removed this member. It should then stop gracefully.
    pub async fn removed(&self) {
        self.0.registry.removed().await;
    }

    /// Whether this node runs in etcd mode.
    pub fn has_membership(&self) -> bool {
        self.0.registry.membership().is_some()
    }

    /// Whether MemberList reports this node as a learner.
    pub fn is_listed_as_learner(&self) -> bool {
        self.0.registry.membership().map_or_else(|| self.is_learner(), |member| member.learner)
    }

    /// etcd's `--name` of a node. A member that was added has a generated node id, so this is what its operator knows.
    #[doc(hidden)]
    pub fn member_name(&self, node_id: &NodeId) -> Option<String> {
        let known = self.0.registry.registrations();
        let member = known.iter().find(|r| r.node_id == *node_id)?.membership()?;
        Some(member.name).filter(|name| !name.is_empty())
    }

    /// The node with this member id, among the registrations last read.
    pub fn node_of_member(&self, id: u64) -> Option<NodeId> {
        let known = self.0.registry.registrations();
        known.iter().map(|r| &r.node_id).find(|node_id| self.0.registry.member_id(node_id) == id).cloned()
    }

    /// Makes this node and all connected ones read the registrations again.
    pub(super) async fn announce_membership(&self) {
        self.0.driver.refresh_registrations().await;
        let (peers, connected) = (&self.0.peers, self.0.peers.connected());
        let requests = connected
            .iter()
            .map(|to| peers.call(&to.node_id, PeerCall::RefreshMembership, Bytes::new(), REFRESH_TIMEOUT));
        futures::future::join_all(requests).await;
    }
}

/// The name that an operator knows a node by: etcd's `--name`, or else its node id.
pub(crate) fn name_of(registration: &Registration) -> String {
    registration.membership().map_or_else(|| registration.node_id.to_string(), |member| member.name)
}

/// Registers a member that has not started, unless the node id is already registered.
async fn reserve(
    store: &ManifestStore,
    cluster_id: &str,
    node_id: &NodeId,
    peer_urls: &[String],
    member: &Membership,
) -> Result<(), StartError> {
    let mut registration = Registration {
        schema_version: SCHEMA_VERSION,
        cluster_id: cluster_id.to_owned(),
        node_id: node_id.clone(),
        incarnation: UNSTARTED,
        boot: 1,
        stopped: true,
        client_urls: vec![],
        peer_urls: peer_urls.to_vec(),
        version: String::new(),
        nonce: nonce()?,
        extra: Default::default(),
    };
    registration.set_membership(member);
    registration.set_feature_level_max(FeatureLevel::MAX);
    while store.registration(node_id).await?.is_none() {
        store.swap_registration(None, &registration).await?;
    }
    Ok(())
}

/// Changes a node's membership and peer URLs by compare-and-swap.
async fn amend(
    store: &ManifestStore,
    node_id: &NodeId,
    change: impl Fn(&mut Membership, &mut Vec<String>),
) -> Result<(), StartError> {
    let change = |registration: &mut Registration| {
        let mut member = registration.membership().unwrap_or_default();
        change(&mut member, &mut registration.peer_urls);
        registration.set_membership(&member);
    };
    store.amend(node_id, change).await
}

/// A node id that resembles `text` and ends with `suffix` in hexadecimal.
fn node_id_like(text: &str, suffix: u32) -> Result<NodeId, StartError> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    let mut stem = words.collect::<Vec<_>>().join("-").to_ascii_lowercase();
    stem.truncate(NODE_ID_CHARS_MAX - "-00000000".len());
    let name = format!("{}-{suffix:08x}", stem.trim_end_matches('-'));
    NodeId::new(name.trim_start_matches('-')).map_err(|error| StartError::Config(error.to_string()))
}
