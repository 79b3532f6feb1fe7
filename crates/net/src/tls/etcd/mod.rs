//! TLS with etcd's rules: any certificate of a trusted CA is accepted, and servers are verified by host name.

mod chain;
mod chain_error;
#[cfg(test)]
mod chain_tests;
mod config;
mod host_name;
mod loaded;
mod name_constraints;
mod policies;
mod remote_address;
mod subtrees;
mod suites;
mod verify;

pub use config::{Allowed, EtcdTlsConfig, KeyPairFiles, Side};
pub use suites::{Protocols, ProtocolsError, TlsVersion};

pub(super) use chain::Trust;
pub(super) use loaded::client_config;
pub(super) use verify::Verifier;

use super::files::TlsError;
use super::fingerprint::ca_fingerprints;
use super::material::{Expiry, ExpiryWarning, ca_warning};
use super::presented::Presented;
use super::reload::{self, CertificateFiles, Reload, Reloadable};
use super::verify::explained;
use crate::net::{Socket, Stream};
use loaded::{Contents, Loaded};
use rustls::pki_types::ServerName;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio_rustls::{TlsAcceptor, TlsConnector};

/// The certificates of one side of a member, clients' or peers'. New connections use the last valid state of the files.
pub struct EtcdTls {
    config: EtcdTlsConfig,
    loaded: Reloadable<Loaded>,
}

impl EtcdTls {
    /// Reads and checks the files. Blocks.
    pub fn load(config: EtcdTlsConfig) -> Result<Arc<Self>, TlsError> {
        let loaded = Reloadable::new(Loaded::new(&config, Contents::read(&config)?)?);
        let this = Self { config, loaded };
        reload::warn(&this);
        Ok(Arc::new(this))
    }

    /// Rereads the files and uses them if they changed and are valid. Blocks.
    pub fn reload(&self) -> Reload {
        let result = self.loaded.update(|current| {
            let contents = Contents::read(&self.config)?;
            (contents != current.contents).then(|| Loaded::new(&self.config, contents)).transpose()
        });
        if result == Reload::Replaced {
            reload::warn(self);
        }
        result
    }

    /// Calls [`reload`](Self::reload) every `interval`, for as long as the future is polled.
    pub async fn watch(self: Arc<Self>, interval: Duration) {
        reload::watch(self, interval).await;
    }

    pub fn config(&self) -> &EtcdTlsConfig {
        &self.config
    }

    /// When the certificates in use expire. Without a CA, `ca` is the server certificate's expiry.
    pub fn expiry(&self) -> Expiry {
        self.loaded.get().expiry
    }

    /// Identifies the trusted CAs by their keys.
    pub fn ca_fingerprints(&self) -> Vec<String> {
        self.loaded.get().contents.trusted_ca.as_deref().map(ca_fingerprints).unwrap_or_default()
    }

    /// Runs the server's handshake. Returns the client's certificate only if
    /// [`identifies`](EtcdTlsConfig::identifies) is set. The caller bounds the time.
    pub async fn accept(&self, stream: Stream) -> io::Result<(Socket, Option<Presented>)> {
        self.accept_among(stream, &[]).await
    }

    /// Like [`accept`](Self::accept), for a member whose peers are at `peer_hosts`.
    pub(crate) async fn accept_among(
        &self,
        stream: Stream,
        peer_hosts: &[String],
    ) -> io::Result<(Socket, Option<Presented>)> {
        let remote = match &stream {
            Stream::Tcp(tcp) if self.config.checks_remote_address => Some(tcp.peer_addr()?.ip()),
            _ => None,
        };

        let stream = TlsAcceptor::from(self.loaded.get().server.clone()).accept(stream).await.map_err(explained)?;
        let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        if let (Some(certificate), Some(remote)) = (certificate, remote) {
            remote_address::check(certificate, remote, peer_hosts).await?;
        }

        let presented = match certificate {
            Some(certificate) if self.config.identifies => Some(Presented::plain(certificate)?),
            _ => None,
        };
        Ok((Socket::tls(stream), presented))
    }

    /// Runs the client's handshake with a peer whose certificate must cover `host`. The caller bounds the time.
    pub async fn connect(&self, host: &str, stream: Stream) -> io::Result<Socket> {
        let config = self.loaded.get().client.clone();
        let config = config.ok_or_else(|| io::Error::other("a listener for clients makes no connections"))?;
        let name = ServerName::try_from(host.to_owned()).map_err(|e| io::Error::other(format!("{host:?}: {e}")))?;
        Ok(Socket::tls(TlsConnector::from(config).connect(name, stream).await.map_err(explained)?))
    }
}

impl CertificateFiles for EtcdTls {
    fn reload(&self) -> Reload {
        Self::reload(self)
    }

    fn check(&self) -> Result<(), TlsError> {
        // A start generates a self-signed certificate if one of its files is missing.
        if self.config.self_signed && matches!(self.config.server.exist(), Ok(false)) {
            return Ok(());
        }

        if let Reload::Rejected(error) = self.reload() {
            return Err(error);
        }

        // No peer verifies a self-signed certificate, and clients rarely do.
        if self.config.self_signed {
            return Ok(());
        }
        self.loaded.get().contents.check_unexpired(&self.config)
    }

    fn covers(&self, host: &str) -> bool {
        self.config.self_signed || host_name::covers(&self.loaded.get().server_key.cert[0], host)
    }

    fn is_from_trusted_ca(&self) -> bool {
        let loaded = self.loaded.get();
        loaded.verifier.as_ref().is_some_and(|verifier| verifier.trusts_server(&loaded.server_key.cert))
    }

    fn warnings(&self, now: i64) -> Vec<ExpiryWarning> {
        let outgoing = self.config.outgoing.as_ref().unwrap_or(&self.config.server);
        let expiry = self.expiry();
        let mut warnings = expiry.warnings(&self.config.server.cert, &outgoing.cert, now);
        warnings.extend(self.config.trusted_ca.as_deref().and_then(|path| ca_warning(path, expiry.ca, now)));
        warnings
    }
}
