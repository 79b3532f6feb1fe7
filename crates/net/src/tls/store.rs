//! The certificates of a node that uses netsy's identities, and their replacement while it runs.

use super::files::{Contents, TlsError, TlsFiles};
use super::material::{Expiry, ExpiryWarning, Material, Owner, ca_warning};
use super::not_before::valid_in;
use super::presented::{Presented, claims_identity};
use super::reload::{self, CertificateFiles, Reload, Reloadable};
use super::verify::{explained, identity_of};
use crate::identity::Identity;
use crate::net::{Socket, Stream};
use crate::security::PeerTls;
use netsy_api::ids::NodeId;
use rustls::CommonState;
use rustls::pki_types::{CertificateDer, ServerName};
use std::io;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector, server};

/// The certificates of one node. New connections use the latest valid files, and open ones are unaffected.
pub struct TlsStore {
    files: TlsFiles,
    owner: Owner,
    material: Reloadable<Material>,
}

impl TlsStore {
    /// Reads the files and checks that they are this node's and would be accepted by others. Blocks, for up to 30 s if
    /// a certificate is about to become valid.
    pub fn load(files: TlsFiles, cluster_id: &str, node_id: &NodeId) -> Result<Arc<Self>, TlsError> {
        Self::load_with_plain_ca(files, cluster_id, node_id, None)
    }

    /// Like [`load`](Self::load). If `plain_ca` is set, [`ClientTls::handshake`] also accepts certificates without a
    /// `netsy://` identity that this CA signed. Identities still have to come from the cluster's CA.
    pub fn load_with_plain_ca(
        files: TlsFiles,
        cluster_id: &str,
        node_id: &NodeId,
        plain_ca: Option<PathBuf>,
    ) -> Result<Arc<Self>, TlsError> {
        let owner = Owner { cluster_id: cluster_id.to_owned(), node_id: node_id.clone(), plain_ca };
        let contents = Contents::read(&files, owner.plain_ca.as_deref())?;
        if let Some(wait) = valid_in(&contents) {
            tracing::warn!(
                event = "certificate_not_yet_valid",
                seconds = wait.as_secs(),
                "waiting for the node's certificate to become valid; this machine's clock may be behind"
            );
            std::thread::sleep(wait);
        }
        let material = Reloadable::new(Material::load(&files, contents, &owner)?);
        let store = Self { files, owner, material };
        reload::warn(&store);
        Ok(Arc::new(store))
    }

    pub(crate) fn cluster_id(&self) -> &str {
        &self.owner.cluster_id
    }

    /// Rereads the files and uses them if they changed and are valid. Blocks.
    pub fn reload(&self) -> Reload {
        let result = self.material.update(|current| {
            let contents = Contents::read(&self.files, self.owner.plain_ca.as_deref())?;
            if contents == current.contents || valid_in(&contents).is_some() {
                return Ok(None);
            }
            Material::load(&self.files, contents, &self.owner).map(Some)
        });
        if result == Reload::Replaced {
            reload::warn(self);
        }
        result
    }

    /// Calls [`reload`](Self::reload) every `interval`, for as long as the future is polled. Warns daily about
    /// certificates that expire soon.
    pub async fn watch(self: Arc<Self>, interval: Duration) {
        reload::watch(self, interval).await;
    }

    /// The TLS settings for peer connections.
    pub fn peers(self: &Arc<Self>) -> PeerTls {
        PeerTls::identities(self.clone())
    }

    /// The TLS settings for client connections.
    pub fn clients(self: &Arc<Self>) -> ClientTls {
        ClientTls(self.clone())
    }

    /// Whether clients that know this node as `host` (a name or an address) accept its certificate.
    pub fn covers(&self, host: &str) -> bool {
        self.material.get().covers(host)
    }

    /// When the certificates in use expire.
    pub fn expiry(&self) -> Expiry {
        self.material.get().expiry
    }

    /// Warnings about the node's own certificates and trusted CAs that have expired or soon will. `now` is in seconds of Unix time.
    pub fn warnings(&self, now: i64) -> Vec<String> {
        CertificateFiles::warnings(self, now).into_iter().map(|warning| warning.message).collect()
    }

    /// Identifies the trusted CAs by their keys.
    pub fn ca_fingerprints(&self) -> Vec<String> {
        super::fingerprint::ca_fingerprints(&self.material.get().contents.ca_cert)
    }

    pub(crate) async fn connect_peer(&self, stream: Stream) -> io::Result<(Socket, Identity)> {
        // The name is neither sent nor checked: the verifier checks the identity.
        let name = ServerName::IpAddress(Ipv4Addr::LOCALHOST.into());
        let connector = TlsConnector::from(self.material.get().to_peers.clone());
        let stream = connector.connect(name, stream).await.map_err(explained)?;
        let identity = identity(stream.get_ref().1)?;
        Ok((Socket::tls(stream), identity))
    }

    pub(crate) async fn accept_peer(&self, stream: Stream) -> io::Result<(Socket, Identity)> {
        let acceptor = TlsAcceptor::from(self.material.get().from_peers.clone());
        let stream = acceptor.accept(stream).await.map_err(explained)?;
        let identity = identity(stream.get_ref().1)?;
        Ok((Socket::tls(stream), identity))
    }
}

impl CertificateFiles for TlsStore {
    fn reload(&self) -> Reload {
        Self::reload(self)
    }

    fn check(&self) -> Result<(), TlsError> {
        if let Reload::Rejected(error) = self.reload() {
            return Err(error);
        }

        // A reload skips files that have not changed, but they may have expired.
        let contents = self.material.get().contents.clone();
        Material::load(&self.files, contents, &self.owner).map(drop)
    }

    fn covers(&self, host: &str) -> bool {
        Self::covers(self, host)
    }

    /// No other certificate loads.
    fn is_from_trusted_ca(&self) -> bool {
        true
    }

    fn warnings(&self, now: i64) -> Vec<ExpiryWarning> {
        let material = self.material.get();
        let mut warnings = material.expiry.warnings(&self.files.server_cert, &self.files.client_cert, now);
        warnings.extend(material.ca_ends.iter().filter_map(|(path, end)| ca_warning(path, *end, now)));
        warnings
    }
}

/// Accepts connections of clients, operators and nodes on the client port.
#[derive(Clone)]
pub struct ClientTls(Arc<TlsStore>);

impl ClientTls {
    /// Runs the handshake with a client that has an identity, and returns that.
    pub async fn accept(&self, tcp: TcpStream) -> io::Result<(server::TlsStream<TcpStream>, Identity)> {
        let stream = self.acceptor().accept(tcp).await.map_err(explained)?;
        let identity = identity(stream.get_ref().1)?;
        Ok((stream, identity))
    }

    /// Like [`accept`](Self::accept), but also for unix sockets and for the plain certificates that
    /// [`TlsStore::load_with_plain_ca`] allows.
    pub async fn handshake(&self, stream: Stream) -> io::Result<(Socket, Presented)> {
        let stream = self.acceptor().accept(stream).await.map_err(explained)?;
        let state = stream.get_ref().1;
        let presented = match leaf(state)? {
            certificate if claims_identity(certificate) => Presented::Netsy(identity(state)?),
            certificate => Presented::plain(certificate)?,
        };
        Ok((Socket::tls(stream), presented))
    }

    fn acceptor(&self) -> TlsAcceptor {
        TlsAcceptor::from(self.0.material.get().from_clients.clone())
    }
}

fn leaf(state: &CommonState) -> io::Result<&CertificateDer<'static>> {
    let leaf = state.peer_certificates().and_then(<[_]>::first);
    leaf.ok_or_else(|| io::Error::other("the other side presented no certificate"))
}

/// Reads the identity from a certificate that the verifier has already accepted.
fn identity(state: &CommonState) -> io::Result<Identity> {
    identity_of(leaf(state)?).map_err(io::Error::other)
}
