//! Builds and validates the TLS configurations from the certificate files.

use super::authorities::Authorities;
use super::etcd::{Trust, Verifier};
use super::files::{Contents, TlsError, TlsFiles, certificates, key};
use super::provider::provider;
use super::verify::{Admission, IncomingVerifier, OutgoingVerifier, identity_of, plain_text};
use crate::identity::{Identity, Role};
use netsy_api::ids::NodeId;
use rustls::client::Resumption;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier};
use rustls::version::{TLS12, TLS13};
use rustls::{CertificateError, ClientConfig, Error, RootCertStore, ServerConfig, SupportedProtocolVersion};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A certificate that expires within this many days causes a warning.
const EXPIRY_WARNING_DAYS: i64 = 7;
/// The same for a trusted CA, whose replacement involves every node and client.
const CA_EXPIRY_WARNING_DAYS: i64 = 30;

/// The node that the certificates must identify.
#[derive(Clone, Debug)]
pub(super) struct Owner {
    pub(super) cluster_id: String,
    pub(super) node_id: NodeId,
    /// The CA of clients without an identity; `None` refuses them.
    pub(super) plain_ca: Option<PathBuf>,
}

/// When the certificates expire, in seconds of Unix time. For a file with several, it is the earliest expiry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Expiry {
    /// The certificate presented to clients and to peers that connect to this node.
    pub server: i64,
    /// The certificate presented to the peers that this node dials.
    pub client: i64,
    /// The CA certificate.
    pub ca: i64,
}

/// A certificate that has expired or soon will.
pub struct ExpiryWarning {
    pub path: PathBuf,
    /// Includes the path and the remedy.
    pub message: String,
}

impl ExpiryWarning {
    fn new(path: &Path, problem: &str) -> Self {
        Self { path: path.to_owned(), message: format!("{}: {problem}", path.display()) }
    }
}

impl Expiry {
    /// Describes the node's own certificates that expire soon. `now` is in seconds of Unix time.
    pub(super) fn warnings(&self, server_cert: &Path, client_cert: &Path, now: i64) -> Vec<ExpiryWarning> {
        let mut own = vec![(server_cert, self.server), (client_cert, self.client)];
        own.dedup_by_key(|(path, _)| *path);
        let soon = own.into_iter().filter(|(_, end)| end - now < EXPIRY_WARNING_DAYS * 86_400);
        soon.map(|(path, end)| match end - now {
            ..=0 => ExpiryWarning::new(path, "a certificate has expired: renew it"),
            _ => {
                ExpiryWarning::new(path, &format!("a certificate expires within {EXPIRY_WARNING_DAYS} days: renew it"))
            }
        })
        .collect()
    }
}

/// Describes a file of trusted CAs, of which the first expires at `end`, if that is soon.
pub(super) fn ca_warning(path: &Path, end: i64, now: i64) -> Option<ExpiryWarning> {
    let problem = match end - now {
        ..0 => "has expired, and its certificates are refused".to_owned(),
        left if left < CA_EXPIRY_WARNING_DAYS * 86_400 => format!("expires within {CA_EXPIRY_WARNING_DAYS} days"),
        _ => return None,
    };
    Some(ExpiryWarning::new(
        path,
        &format!("a trusted CA {problem}: replace what it issued, then remove it from the file"),
    ))
}

/// The TLS configurations built from one version of the files.
pub(super) struct Material {
    pub(super) contents: Contents,
    /// For incoming peer connections.
    pub(super) from_peers: Arc<ServerConfig>,
    /// For outgoing peer connections.
    pub(super) to_peers: Arc<ClientConfig>,
    /// For client connections.
    pub(super) from_clients: Arc<ServerConfig>,
    pub(super) expiry: Expiry,
    /// Each file of trusted CAs, with its earliest expiry.
    pub(super) ca_ends: Vec<(PathBuf, i64)>,
    server_cert: CertificateDer<'static>,
}

impl Material {
    /// Parses and validates all files. An error names the offending one.
    pub(super) fn load(files: &TlsFiles, contents: Contents, owner: &Owner) -> Result<Self, TlsError> {
        let provider = provider();
        let authorities = Authorities::parse(&files.ca_cert, &contents.ca_cert)?;
        let mut ca_ends = vec![(files.ca_cert.clone(), authorities.earliest_expiry())];
        // `plain_ca` admits clients whose certificates have no netsy identity. It does not apply to the peer port.
        let mut plain_verifier = None;
        if let Some((path, pem)) = owner.plain_ca.as_deref().zip(contents.plain_ca.as_deref()) {
            let trusted = certificates(path, pem)?;
            ca_ends.push((path.to_owned(), earliest_expiry(path, &trusted)?));
            plain_verifier = Some(Verifier::new(Trust::new(trusted).map_err(|e| TlsError::new(path, e))?));
        }
        ca_ends.dedup();

        let server_chain = certificates(&files.server_cert, &contents.server_cert)?;
        let client_chain = certificates(&files.client_cert, &contents.client_cert)?;
        let expiry = Expiry {
            server: earliest_expiry(&files.server_cert, &server_chain)?,
            client: earliest_expiry(&files.client_cert, &client_chain)?,
            ca: ca_ends.iter().map(|(_, end)| *end).min().unwrap_or(i64::MAX),
        };
        // Both certificates must name this node, and pass the verification that its peers will apply.
        let own_certificates = OwnCheck { authorities: &authorities, provider: &provider, owner };
        own_certificates.check(&files.server_cert, &server_chain, Use::Server)?;
        own_certificates.check(&files.client_cert, &client_chain, Use::Client)?;

        let peers = Admission { cluster_id: owner.cluster_id.clone(), roles: &[Role::Peer] };
        let roles = &[Role::Client, Role::Operator, Role::Peer];
        let clients = Admission { cluster_id: owner.cluster_id.clone(), roles };
        let incoming_config = |admission, plain, versions: &[&'static SupportedProtocolVersion], alpn: &[&[u8]]| {
            let chain = chain_verifier(&authorities.roots, &provider).map_err(|e| TlsError::new(&files.ca_cert, e))?;
            let verifier = Arc::new(IncomingVerifier::new(chain, authorities.clone(), admission, plain));
            let mut config = ServerConfig::builder_with_provider(provider.clone())
                .with_protocol_versions(versions)
                .map_err(|e| TlsError::new(&files.server_cert, e))?
                .with_client_cert_verifier(verifier)
                .with_single_cert(server_chain.clone(), key(&files.server_key, &contents.server_key)?)
                .map_err(|e| pair_error(&files.server_key, &files.server_cert, e))?;
            config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
            // Disable resumption, so that every connection presents its certificate.
            config.session_storage = Arc::new(NoServerSessionStorage {});
            config.send_tls13_tickets = 0;
            Ok::<_, TlsError>(Arc::new(config))
        };
        let from_peers = incoming_config(peers.clone(), None, &[&TLS13], &[b"h2"])?;
        let from_clients = incoming_config(clients, plain_verifier, &[&TLS13, &TLS12], &[b"h2", b"http/1.1"])?;

        let mut to_peers = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13])
            .map_err(|e| TlsError::new(&files.client_cert, e))?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(OutgoingVerifier::new(authorities, &provider, peers)))
            .with_client_auth_cert(client_chain, key(&files.client_key, &contents.client_key)?)
            .map_err(|e| pair_error(&files.client_key, &files.client_cert, e))?;
        to_peers.alpn_protocols = vec![b"h2".to_vec()];
        to_peers.resumption = Resumption::disabled();
        to_peers.enable_sni = false;
        let server_cert = first(&files.server_cert, &server_chain)?.clone();
        Ok(Self { contents, from_peers, to_peers: Arc::new(to_peers), from_clients, expiry, ca_ends, server_cert })
    }

    /// Whether clients that know this node as `host` accept its certificate.
    pub(super) fn covers(&self, host: &str) -> bool {
        let Ok(name) = ServerName::try_from(host) else { return false };
        let Ok(parsed) = ParsedCertificate::try_from(&self.server_cert) else { return false };
        rustls::client::verify_server_name(&parsed, &name).is_ok()
    }
}

fn chain_verifier(
    roots: &Arc<RootCertStore>,
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<dyn ClientCertVerifier>, rustls::server::VerifierBuilderError> {
    WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone()).build()
}

fn first<'a>(path: &Path, chain: &'a [CertificateDer<'static>]) -> Result<&'a CertificateDer<'static>, TlsError> {
    chain.first().ok_or_else(|| TlsError::new(path, "holds no certificate"))
}

/// The earliest expiry of `certificates`, in seconds of Unix time.
pub(super) fn earliest_expiry(path: &Path, certificates: &[CertificateDer<'static>]) -> Result<i64, TlsError> {
    let mut first = i64::MAX;
    for certificate in certificates {
        let (_, parsed) = x509_parser::parse_x509_certificate(certificate)
            .map_err(|e| TlsError::new(path, format!("a certificate cannot be read: {e}")))?;
        first = first.min(parsed.validity().not_after.timestamp());
    }
    Ok(first)
}

fn pair_error(key: &Path, cert: &Path, error: Error) -> TlsError {
    TlsError::new(key, format!("does not match the certificate {}: {error}", cert.display()))
}

/// Advice to append to a verification error whose text gives none.
fn remedy(error: &Error) -> &'static str {
    let Error::InvalidCertificate(error) = error else { return "" };
    match error {
        CertificateError::NotValidYetContext { .. } => "; check the clocks of this machine and of the issuer",
        CertificateError::Other(other) if matches!(other.0.downcast_ref(), Some(webpki::Error::CaUsedAsEndEntity)) => {
            "; issue it with basicConstraints=CA:FALSE"
        }
        _ => "",
    }
}

#[derive(Clone, Copy)]
pub(super) enum Use {
    Server,
    Client,
}

/// Verifies a node's own certificates as its peers will, so that a bad one is reported when it is loaded.
struct OwnCheck<'a> {
    authorities: &'a Arc<Authorities>,
    provider: &'a Arc<CryptoProvider>,
    owner: &'a Owner,
}

impl OwnCheck<'_> {
    fn check(&self, path: &Path, chain: &[CertificateDer<'static>], used_as: Use) -> Result<(), TlsError> {
        let certificate = first(path, chain)?;
        let expected = Identity::peer(&self.owner.cluster_id, &self.owner.node_id);
        let found = identity_of(certificate).map_err(|e| TlsError::new(path, e))?;
        if found != expected {
            return Err(TlsError::new(
                path,
                format!("identifies {found}, but this node is {expected}: give the node its own certificate"),
            ));
        }
        self.verify(certificate, &chain[1..], used_as, UnixTime::now()).map_err(|error| {
            let role = match used_as {
                Use::Server => "as a server",
                Use::Client => "as a client",
            };
            let why = plain_text(&error);
            TlsError::new(path, format!("would not be accepted by other nodes {role}: {why}{}", remedy(&error)))
        })
    }

    fn verify(
        &self,
        certificate: &CertificateDer<'static>,
        intermediates: &[CertificateDer<'static>],
        used_as: Use,
        now: UnixTime,
    ) -> Result<(), Error> {
        match used_as {
            Use::Server => {
                let admission = Admission { cluster_id: self.owner.cluster_id.clone(), roles: &[Role::Peer] };
                let verifier = OutgoingVerifier::new(self.authorities.clone(), self.provider, admission);
                // The verifier checks the identity and ignores this name.
                let name = ServerName::IpAddress(std::net::Ipv4Addr::LOCALHOST.into());
                verifier.verify_server_cert(certificate, intermediates, &name, &[], now).map(|_| ())
            }
            Use::Client => {
                let verifier = chain_verifier(&self.authorities.roots, self.provider)
                    .map_err(|e| Error::General(e.to_string()))?;
                verifier.verify_client_cert(certificate, intermediates, now)?;
                self.authorities.check_unexpired(certificate, intermediates, used_as, now)
            }
        }
    }
}
