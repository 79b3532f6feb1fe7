//! The names and numbers by which clients know a node.

use crate::config::NodeConfig;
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
    pub(super) fn new(config: &NodeConfig) -> Self {
        Self {
            cluster_name: config.cluster_id.clone(),
            cluster_id: Self::etcd_cluster_id(&config.cluster_id),
            node_id: config.node_id.clone(),
            client_urls: config.advertise_client.clone(),
            peer_urls: config.advertise_peer.clone(),
            member_id: AtomicU64::new(default_member_id(&config.cluster_id, &config.node_id)),
        }
    }

    /// The number that response headers carry for the cluster of this name.
    pub fn etcd_cluster_id(name: &str) -> u64 {
        fnv1a(name.as_bytes())
    }

    /// etcd's member id.
    pub fn member_id(&self) -> u64 {
        self.member_id.load(Ordering::Relaxed)
    }

    pub(super) fn set_member_id(&self, id: u64) {
        self.member_id.store(id, Ordering::Relaxed);
    }
}

/// FNV-1a, 64 bit.
pub(crate) fn fnv1a(bytes: &[u8]) -> u64 {
    const OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
    const PRIME: u64 = 0x0100_0000_01b3;
    bytes.iter().fold(OFFSET_BASIS, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(PRIME))
}

#[cfg(test)]
mod tests {
    use super::*;
    #[test]
    fn fnv_of_known_texts() {
        assert_eq!(fnv1a(b""), 0xcbf2_9ce4_8422_2325);
        assert_eq!(fnv1a(b"a"), 0xaf63_dc4c_8601_ec8c);
    }
}
