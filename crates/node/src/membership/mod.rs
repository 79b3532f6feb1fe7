//! Lists, adds, promotes and removes members, changes the quorum, and recovers from its loss.
//!
//! In etcd mode, each node has a [`Membership`] in the member list. MemberAdd lists the node before it exists, under a new node id, and
//! the node finds the copy of that record in the bucket by its peer URL. Votes are still the engine's business: a member gets
//! one when it has caught up, unless it is a learner, and gives it up if its stop would cost the quorum.

mod change;
mod copies;
mod departed;
pub(crate) mod discovery;
pub(crate) mod durability;
pub(crate) mod feature_level;
mod flags;
mod join;
pub(crate) mod members;
pub(crate) mod operator;
mod operator_error;
mod record;
pub(crate) mod recover;
mod remove;
pub(crate) mod undialable;

use crate::cluster::members::MemberRole;
use crate::error::StartError;
use crate::handle::Node;
use netsy_api::ids::{NODE_ID_CHARS_MAX, NodeId, Nonce};
use netsy_bucket::control::feature_level::FeatureLevel;
use netsy_bucket::control::manifest::{Registration, SCHEMA_VERSION};
use netsy_bucket::control::member::{Membership, UNSTARTED};

pub(crate) use crate::cluster::founding::share_a_url;
pub use change::MemberError;
pub use flags::MemberFlags;
pub use join::{Join, Joined, cluster_id};
pub use operator_error::OperatorError;

impl Node {
    /// Resolves once MemberRemove has removed this member. It should then stop gracefully.
    pub async fn removed(&self) {
        self.components.registry.removed().await;
    }

    /// Whether this node runs in etcd mode.
    pub fn has_membership(&self) -> bool {
        self.components.registry.is_etcd_mode()
    }

    /// Whether MemberList reports this node as a learner.
    pub fn is_listed_as_learner(&self) -> bool {
        let registry = &self.components.registry;
        let role = registry.members().get(&registry.me.node_id).map(|member| member.decided.role);
        match role {
            Some(MemberRole::Learner) => true,
            Some(MemberRole::Full) => false,
            Some(MemberRole::Automatic) | None => self.is_learner(),
        }
    }

    /// etcd's `--name` of a node. A member that was added has a generated node id, so this is what its operator knows.
    pub fn member_name(&self, node_id: &NodeId) -> Option<String> {
        let members = self.components.registry.members();
        let member = members.get(node_id)?;
        let has_name = member.is_etcd_member() && !member.announced.name.is_empty();
        has_name.then(|| member.announced.name.clone())
    }

    /// How commands and metrics name a node: by its member name, or else by its node ID.
    pub fn name_for_operator(&self, node_id: &NodeId) -> String {
        self.components.registry.members().name(node_id).to_owned()
    }

    /// The member with this name that a recovery has declared lost, unless the name is a node's ID. No listing has such a
    /// member, so a command cannot look it up.
    pub fn lost_member_named(&self, name: &str) -> Option<NodeId> {
        let members = self.components.registry.members();
        if members.known().any(|member| member.id.as_str() == name) {
            return None;
        }
        let named = members.lost().find(|member| member.announced.name.eq_ignore_ascii_case(name));
        named.map(|member| member.id.clone())
    }

    /// The node with this member id, among the registrations last read.
    pub fn node_of_member(&self, id: u64) -> Option<NodeId> {
        let members = self.components.registry.members();
        members
            .known()
            .map(|member| &member.id)
            .find(|node_id| self.components.registry.member_id(node_id) == id)
            .cloned()
    }
}

/// The name that an operator knows a node by: etcd's `--name`, or else its node id.
pub(crate) fn name_of(registration: &Registration) -> String {
    registration.membership().map_or_else(|| registration.node_id.to_string(), |member| member.name)
}

/// The registration of a member that has not started.
fn unstarted(cluster_id: &str, node_id: NodeId, peer_urls: &[String], member: &Membership) -> Registration {
    let mut registration = Registration {
        schema_version: SCHEMA_VERSION,
        cluster_id: cluster_id.to_owned(),
        node_id,
        incarnation: UNSTARTED,
        boot: 1,
        stopped: true,
        client_urls: vec![],
        peer_urls: peer_urls.to_vec(),
        version: String::new(),
        nonce: Nonce(0),
        extra: Default::default(),
    };
    registration.set_membership(member);
    registration.set_feature_level_max(FeatureLevel::MAX);
    registration
}

/// A node id that resembles `text` and ends with `suffix` in hexadecimal.
fn node_id_like(text: &str, suffix: u32) -> Result<NodeId, StartError> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    let mut stem = words.collect::<Vec<_>>().join("-").to_ascii_lowercase();
    stem.truncate(NODE_ID_CHARS_MAX - "-00000000".len());
    let name = format!("{}-{suffix:08x}", stem.trim_end_matches('-'));
    NodeId::new(name.trim_start_matches('-')).map_err(|error| StartError::Config(error.to_string()))
}
