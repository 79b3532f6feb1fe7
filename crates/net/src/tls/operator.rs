//! Client-side TLS for operator commands, which connect to a node's client port.

use super::authorities::Authorities;
use super::etcd::{KeyPairFiles, Trust, Verifier, client_config};
use super::files::{TlsError, certificates, key, read};
use super::provider::provider;
use super::verify::{Admission, OutgoingVerifier, explained, identity_of};
use crate::identity::{Identity, Role};
use crate::net::{Socket, Stream};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use std::io;
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// A TLS connector for operator commands. By default it presents one certificate and accepts only nodes of the same
/// cluster, at any address.
pub struct OperatorTls {
    config: Arc<ClientConfig>,
    /// The server is verified by host name instead of by netsy identity.
    by_host: bool,
}

impl OperatorTls {
    /// Reads the files. The certificate may have any identity of the cluster. An error names the file. Blocks.
    pub fn load(ca_cert: &Path, cert: &Path, cert_key: &Path) -> Result<Self, TlsError> {
        let provider = provider();
        let authorities = Authorities::parse(ca_cert, &read(ca_cert)?)?;
        let chain = certificates(cert, &read(cert)?)?;
        let own = chain.first().ok_or_else(|| TlsError::new(cert, "holds no certificate"))?;
        let own: Identity = identity_of(own).map_err(|e| TlsError::new(cert, e))?;
        let nodes = Admission { cluster_id: own.cluster_id, roles: &[Role::Peer] };
        let verifier = OutgoingVerifier::new(authorities, &provider, nodes);
        let mut config = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(|e| TlsError::new(cert, e))?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_client_auth_cert(chain, key(cert_key, &read(cert_key)?)?)
            .map_err(|e| TlsError::new(cert_key, format!("does not match {}: {e}", cert.display())))?;
        config.alpn_protocols = vec![b"h2".to_vec()];
        config.enable_sni = false;
        Ok(Self { config: Arc::new(config), by_host: false })
    }

    /// Like [`load`](Self::load), for a server that may be etcd. If `cert` has no netsy identity, the server is
    /// verified by host name, as etcd's clients do.
    pub fn load_for_any(ca_cert: &Path, cert: &Path, cert_key: &Path) -> Result<Self, TlsError> {
        let chain = certificates(cert, &read(cert)?)?;
        if chain.first().is_some_and(|own| identity_of(own).is_ok()) {
            return Self::load(ca_cert, cert, cert_key);
        }
        Self::load_by_host(Some(ca_cert), Some(&KeyPairFiles { cert: cert.to_owned(), key: cert_key.to_owned() }))
    }

    /// Verifies servers by host name against `ca_cert`, or not at all if that is `None`. Presents `own`, if given.
    pub fn load_by_host(ca_cert: Option<&Path>, own: Option<&KeyPairFiles>) -> Result<Self, TlsError> {
        let trust = ca_cert.map(|ca| Trust::new(certificates(ca, &read(ca)?)?).map_err(|e| TlsError::new(ca, e)));
        let mut config = client_config(trust.transpose()?.map_or_else(Verifier::accept_any, Verifier::new), own)?;
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(Self { config: Arc::new(config), by_host: true })
    }

    /// Runs the TLS handshake with a node.
    pub async fn connect(&self, tcp: TcpStream) -> io::Result<TlsStream<TcpStream>> {
        // The name is neither sent nor checked: the verifier checks the identity.
        let name = ServerName::IpAddress(Ipv4Addr::LOCALHOST.into());
        TlsConnector::from(self.config.clone()).connect(name, tcp).await.map_err(explained)
    }

    /// Runs the TLS handshake with the server at `address`, which is `HOST:PORT`.
    pub async fn connect_to(&self, address: &str, tcp: TcpStream) -> io::Result<TlsStream<TcpStream>> {
        if !self.by_host {
            return self.connect(tcp).await;
        }
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let host = host.trim_start_matches('[').trim_end_matches(']');
        TlsConnector::from(self.config.clone()).connect(server_name(host)?, tcp).await.map_err(explained)
    }

    /// Like [`connect_to`](Self::connect_to), for any kind of socket and a host without a port.
    pub async fn handshake(&self, host: &str, stream: Stream) -> io::Result<Socket> {
        let name = if self.by_host { server_name(host)? } else { ServerName::IpAddress(Ipv4Addr::LOCALHOST.into()) };
        Ok(Socket::tls(TlsConnector::from(self.config.clone()).connect(name, stream).await.map_err(explained)?))
    }
}

fn server_name(host: &str) -> io::Result<ServerName<'static>> {
    ServerName::try_from(host.to_owned()).map_err(|e| io::Error::other(format!("{host}: {e}")))
}
