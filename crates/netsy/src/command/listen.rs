//! The addresses and certificates of a node started by `netsy server` or `netsy dev`.

use super::run_node::{Mode, Prepared, StartStatus};
use crate::config::ClusterConfig;
use crate::input;
use anyhow::Context;
use netsy_api::ids::NodeId;
use netsy_net::Address;
use netsy_net::tls::{RELOAD_INTERVAL, TlsStore};
use netsy_node::{NodeConfig, PeerListen, open_files};
use netsy_objects::Buckets;
use netsy_server::{Endpoint, Endpoints, Security, Tls};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

/// A node's listen and advertised addresses.
pub struct Listen {
    pub client: SocketAddr,
    pub health: Option<SocketAddr>,
    /// With `None`, it is derived from the listen address.
    pub advertise_client: Option<String>,
    /// TLS for clients and peers. With `None`, the node serves plain text on loopback only.
    pub tls: Option<Arc<TlsStore>>,
    /// The listen address for peers; `None` if the node runs alone.
    pub peer: Option<SocketAddr>,
    /// With `None`, it is derived from the listen address.
    pub advertise_peer: Option<String>,
}

impl Listen {
    pub fn endpoints(&self) -> Endpoints {
        let security = self.tls.as_ref().map_or(Security::Plain, |tls| Security::Tls(Tls::Netsy(tls.clients())));
        let mut endpoints = Endpoints::default();
        endpoints.clients.push(Endpoint { address: Address::Tcp(self.client), security });
        endpoints
            .metrics
            .extend(self.health.map(|addr| Endpoint { address: Address::Tcp(addr), security: Security::Plain }));
        endpoints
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

/// The host in a URL.
fn host_of(url: &str) -> Option<&str> {
    let (_, rest) = url.split_once("://")?;
    let authority = rest.split('/').next()?;
    match authority.strip_prefix('[') {
        Some(rest) => rest.split_once(']').map(|(host, _)| host),
        None => Some(authority.rsplit_once(':').map_or(authority, |(host, _)| host)),
    }
}

/// A node whose id and addresses are all known before it opens the bucket.
pub struct NetsyMode<'a> {
    pub cluster: &'a ClusterConfig,
    pub node_id: NodeId,
    pub data_dir: &'a Path,
    pub listen: Listen,
}

impl Mode for NetsyMode<'_> {
    fn name(&self) -> &str {
        self.node_id.as_str()
    }

    fn trusted_cas(&self) -> Vec<String> {
        self.listen.tls.iter().flat_map(|tls| tls.ca_fingerprints()).collect()
    }

    fn watch_certificates(&self) {
        if let Some(tls) = &self.listen.tls {
            tokio::spawn(tls.clone().watch(RELOAD_INTERVAL));
        }
    }

    async fn prepare(&self, _: &Buckets, _: &StartStatus) -> anyhow::Result<Prepared> {
        let listen = &self.listen;
        let bind = |addr| open_files::listen(addr).with_context(|| format!("cannot listen for other nodes on {addr}"));
        let peers = listen.peer.map(bind).transpose()?;
        let client_urls = listen.advertise_client.clone().unwrap_or_else(|| listen.url(listen.client));
        let advertise_peer = match (&listen.advertise_peer, &peers) {
            (Some(url), _) => vec![url.clone()],
            (None, Some(listener)) => vec![listen.url(listener.local_addr().context("the peer port")?)],
            (None, None) => vec![],
        };
        if let Some(tls) = &listen.tls
            && let Some(host) = input::list(&client_urls).filter_map(host_of).find(|host| !tls.covers(host))
        {
            tracing::warn!(
                event = "certificate_for_other_host",
                host,
                url = client_urls,
                "the server certificate does not cover this host: clients will reject it"
            );
        }
        let config = NodeConfig {
            advertise_client: input::items(&[client_urls]),
            advertise_peer,
            ..self.cluster.node_config(self.node_id.clone(), self.data_dir.to_path_buf())
        };
        let peers =
            peers.map(|listener| PeerListen { listener, tls: listen.tls.as_ref().map(|tls| tls.peers()) }.into());
        Ok(Prepared { config, peers })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_found_in_urls() {
        for (url, host) in [
            ("https://n1:2379", Some("n1")),
            ("https://n1", Some("n1")),
            ("https://10.0.0.1:2379/", Some("10.0.0.1")),
            ("https://[::1]:2379", Some("::1")),
            ("n1:2379", None),
        ] {
            assert_eq!(host_of(url), host, "{url}");
        }
    }

    #[test]
    fn a_wildcard_address_is_advertised_as_the_host_name() {
        let listen = Listen {
            client: SocketAddr::from(([127, 0, 0, 1], 1)),
            health: None,
            advertise_client: None,
            tls: None,
            peer: None,
            advertise_peer: None,
        };
        assert_eq!(listen.url(listen.client), "http://127.0.0.1:1");
        let all = listen.url(SocketAddr::from(([0, 0, 0, 0], 2379)));
        assert!(all.ends_with(":2379") && !all.contains("0.0.0.0"), "{all}");
    }
}
