//! A node whose id, addresses and certificates are known before it opens the bucket: every node but an etcd member.

use super::{Identified, Launch, Mode, StartStatus};
use crate::config::ClusterConfig;
use anyhow::Context;
use async_trait::async_trait;
use netsy_api::ids::NodeId;
use netsy_net::tls::TlsStore;
use netsy_net::{Accepts, Address, ListenAddress, Listeners};
use netsy_node::{NextStart, PeerEndpoint, Side};
use netsy_objects::Buckets;
use netsy_server::Tls;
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

    /// Prepares the `start` of this node, which comes from [`next_start`](Self::next_start).
    pub fn prepare(&self, cluster: ClusterConfig, start: NextStart) -> anyhow::Result<Launch> {
        let prepared = netsy_node::prepare(start)?;
        Launch::new(cluster, prepared, self.tls.as_ref().map(|tls| Tls::Netsy(tls.clients())).as_ref())
    }

    pub fn next_start(&self, cluster: &ClusterConfig, data_dir: &Path) -> NextStart {
        let listen = |address: Option<SocketAddr>, accepts| {
            Vec::from_iter(address.map(|address| ListenAddress { address: Address::Tcp(address), accepts }))
        };
        let accepts = Accepts::only(self.tls.is_some());
        let certificates = self.tls.clone().map(|tls| tls as _);
        NextStart {
            data_dir: Some(data_dir.to_owned()),
            clients: Side { listen: listen(self.client, accepts), advertised: self.client_urls(), certificates },
            // Peers have the same certificates, and verify no host name.
            peers: Side { listen: listen(self.peer, accepts), ..Side::default() },
            health: listen(self.health, Accepts::Plain),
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
    async fn identify(&self, launch: &Launch, _: &Buckets, _: &StartStatus) -> anyhow::Result<Identified> {
        let mut settings = launch.settings(self.node_id.clone());
        settings.trusted_cas = self.tls.iter().flat_map(|tls| tls.ca_fingerprints()).collect();
        // Also without a peer port, startup may query the nodes that the bucket lists.
        settings.peer_tls = Some(self.tls.as_ref().map(|tls| tls.peers()));

        let Some((listener, _)) = launch.listen_for_peers()?.pop() else {
            return Ok(Identified { settings, peers: None });
        };
        let bound = listener.address().context("the peer port")?.socket_addr();
        settings.config.advertise_peer = vec![self.advertise_peer.clone().unwrap_or_else(|| self.url(bound))];
        let peers =
            PeerEndpoint { listeners: Listeners::from_iter([listener]), tls: self.tls.as_ref().map(|tls| tls.peers()) };
        Ok(Identified { settings, peers: Some(peers) })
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
