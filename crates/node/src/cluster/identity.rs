//! The names and numbers by which clients know a node.

use crate::config::NodeConfig;
use netsy_api::hash::etcd_cluster_id;
use netsy_api::ids::NodeId;
use netsy_protocol::manifest::default_member_id;
use std::sync::atomic::{AtomicU64, Ordering};

/// This node's names, ids and addresses.
#[derive(Debug)]
pub struct Identity {
    /// The cluster's name.
    pub cluster_name: String,
    /// etcd's numeric cluster id: FNV-1a of the name.
    pub cluster_id: u64,
    /// This node's name.
    pub node_id: NodeId,
    /// URLs for clients.
    pub client_urls: Vec<String>,
    /// URLs for other nodes.
    pub peer_urls: Vec<String>,
    /// Derived from the names until the manifest assigns an id.
    member_id: AtomicU64,
}

impl Identity {
    pub(crate) fn new(config: &NodeConfig) -> Self {
        Self {
            cluster_name: config.cluster_id.clone(),
            cluster_id: etcd_cluster_id(&config.cluster_id),
            node_id: config.node_id.clone(),
            client_urls: config.advertise_client.clone(),
            peer_urls: config.advertise_peer.clone(),
            member_id: AtomicU64::new(default_member_id(&config.cluster_id, &config.node_id)),
        }
    }

    /// etcd's member id.
    pub fn member_id(&self) -> u64 {
        self.member_id.load(Ordering::Relaxed)
    }

    pub(crate) fn set_member_id(&self, id: u64) {
        self.member_id.store(id, Ordering::Relaxed);
    }
}
