//! A node whose id, addresses and certificates are known before it opens the bucket: every node but an etcd member.

use super::{Launch, Mode, Prepared, StartStatus};
use crate::config::ClusterConfig;
use anyhow::Context;
use async_trait::async_trait;
use netsy_api::ids::NodeId;
use netsy_net::Address;
use netsy_net::tls::TlsStore;
use netsy_node::{NextStart, PeerEndpoint, Side, open_files};
use netsy_objects::Buckets;
use netsy_server::{Endpoint, Endpoints, Security, Tls};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

/// A node's id, and its listen and advertised addresses.
pub struct Listen {
    pub node_id: NodeId,
    pub client: Option<SocketAddr>,
    pub health: Option<SocketAddr>,
    /// If it is empty, a URL is derived from the listen address.
    pub advertise_client: Vec<String>,
    /// TLS for clients and peers. With `None`, the node serves plain text on loopback only.
    pub tls: Option<Arc<TlsStore>>,
    /// The listen address for peers; `None` if the node runs alone.
    pub peer: Option<SocketAddr>,
    /// With `None`, it is derived from the listen address.
    pub advertise_peer: Option<String>,
}

impl Listen {
    /// A node that opens no port.
    pub fn new(node_id: NodeId) -> Self {
        Self {
            node_id,
            client: None,
            health: None,
            advertise_client: vec![],
            tls: None,
            peer: None,
            advertise_peer: None,
        }
    }

    pub fn endpoints(&self) -> Endpoints {
        let security = self.tls.as_ref().map_or(Security::Plain, |tls| Security::Tls(Tls::Netsy(tls.clients())));
        let mut endpoints = Endpoints::default();
        endpoints.clients.extend(self.client.map(|addr| Endpoint { address: Address::Tcp(addr), security }));
        endpoints
            .metrics
            .extend(self.health.map(|addr| Endpoint { address: Address::Tcp(addr), security: Security::Plain }));
        endpoints
    }

    /// The start of this node, for its rehearsal.
    pub fn next_start(&self, cluster: &ClusterConfig, data_dir: &Path) -> NextStart {
        let addresses = |address: Option<SocketAddr>| Vec::from_iter(address.map(Address::Tcp));
        let certificates = self.tls.clone().map(|tls| tls as _);
        NextStart {
            data_dir: Some(data_dir.to_owned()),
            clients: Side { listen: addresses(self.client), advertised: self.client_urls(), certificates },
            // Peers have the same certificates, and verify no host name.
            peers: Side { listen: addresses(self.peer), ..Side::default() },
            health: addresses(self.health),
            ..cluster.next_start()
        }
    }

    fn client_urls(&self) -> Vec<String> {
        match self.client {
            Some(client) if self.advertise_client.is_empty() => vec![self.url(client)],
            _ => self.advertise_client.clone(),
        }
    }

    /// The URL of a listen address. A wildcard address is replaced by the host name.
    fn url(&self, addr: SocketAddr) -> String {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        if !addr.ip().is_unspecified() {
            return format!("{scheme}://{addr}");
        }
        let system = rustix::system::uname();
        format!("{scheme}://{}:{}", system.nodename().to_string_lossy(), addr.port())
    }
}

#[async_trait]
impl Mode for Listen {
    async fn prepare(&self, launch: &Launch, _: &Buckets, _: &StartStatus) -> anyhow::Result<Prepared> {
        let mut settings = launch.settings(self.node_id.clone(), self.next_start(&launch.cluster, &launch.data_dir));
        settings.config.advertise_client = self.client_urls();
        settings.trusted_cas = self.tls.iter().flat_map(|tls| tls.ca_fingerprints()).collect();
        // Also without a peer port, startup may query the nodes that the bucket lists.
        settings.peer_tls = Some(self.tls.as_ref().map(|tls| tls.peers()));
        let Some(addr) = self.peer else { return Ok(Prepared { settings, peers: None }) };
        let listener = open_files::listen(addr).with_context(|| format!("cannot listen for other nodes on {addr}"))?;
        let bound = listener.local_addr().context("the peer port")?;
        settings.config.advertise_peer = vec![self.advertise_peer.clone().unwrap_or_else(|| self.url(bound))];
        let peers = PeerEndpoint { listeners: listener.into(), tls: self.tls.as_ref().map(|tls| tls.peers()) };
        Ok(Prepared { settings, peers: Some(peers) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_address_is_advertised_as_the_host_name() {
        let listen = Listen::new(NodeId::new("n").expect("valid"));
        assert_eq!(listen.url(SocketAddr::from(([127, 0, 0, 1], 1))), "http://127.0.0.1:1");
        let all = listen.url(SocketAddr::from(([0, 0, 0, 0], 2379)));
        assert!(all.ends_with(":2379") && !all.contains("0.0.0.0"), "{all}");
    }
}
