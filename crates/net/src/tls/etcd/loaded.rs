//! rustls configurations built from one state of the files.

use super::chain::Trust;
use super::config::{Allowed, EtcdTlsConfig, KeyPairFiles, Side};
use super::suites::Protocols;
use super::verify::Verifier;
use crate::tls::files::{PemError, TlsError, certificates, key, read, read_bytes};
use crate::tls::material::{Expiry, earliest_expiry};
use crate::tls::provider::provider;
use rustls::client::Resumption;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateRevocationListDer, UnixTime};
use rustls::server::NoServerSessionStorage;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, ServerConfig};
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

/// About 400,000 revoked certificates.
const CRL_BYTES_MAX: u64 = 16 << 20;

/// The bytes of the files, compared to detect a change.
#[derive(PartialEq, Eq)]
pub(super) struct Contents {
    server: KeyPairPem,
    outgoing: Option<KeyPairPem>,
    pub(super) trusted_ca: Option<Vec<u8>>,
    crl: Option<Vec<u8>>,
}

impl Contents {
    pub(super) fn read(config: &EtcdTlsConfig) -> Result<Self, TlsError> {
        Ok(Self {
            server: KeyPairPem::read(&config.server)?,
            outgoing: config.outgoing.as_ref().map(KeyPairPem::read).transpose()?,
            trusted_ca: config.trusted_ca.as_deref().map(read).transpose()?,
            crl: config.crl.as_deref().map(|path| read_bytes(path, CRL_BYTES_MAX)).transpose()?,
        })
    }

    /// As etcd does, a member starts with an expired certificate, but then nobody accepts its connections.
    pub(super) fn check_unexpired(&self, config: &EtcdTlsConfig) -> Result<(), TlsError> {
        let now = UnixTime::now().as_secs() as i64;
        for pair in std::iter::once(&self.server).chain(&self.outgoing) {
            let path = &pair.files.cert;
            let chain = certificates(path, &pair.cert)?;

            // Only the leaf counts, because a verifier may find a path around an expired intermediate.
            if earliest_expiry(path, &chain[..1])? < now {
                return Err(TlsError::new(path, "the certificate has expired"));
            }
        }

        // During a rotation, the file may have an expired CA beside a current one.
        let Some((path, pem)) = config.trusted_ca.as_deref().zip(self.trusted_ca.as_deref()) else { return Ok(()) };
        for authority in certificates(path, pem)? {
            if earliest_expiry(path, &[authority])? >= now {
                return Ok(());
            }
        }
        Err(TlsError::new(path, "every CA in the file has expired"))
    }
}

#[derive(PartialEq, Eq)]
struct KeyPairPem {
    files: KeyPairFiles,
    cert: Vec<u8>,
    key: Vec<u8>,
}

impl KeyPairPem {
    fn read(files: &KeyPairFiles) -> Result<Self, TlsError> {
        Ok(Self { files: files.clone(), cert: read(&files.cert)?, key: read(&files.key)? })
    }

    /// Compares the keys itself, because rustls's check cannot parse X.509 version 1.
    fn parse(&self) -> Result<Arc<CertifiedKey>, TlsError> {
        let KeyPairFiles { cert: cert_path, key: key_path } = &self.files;
        let chain = certificates(cert_path, &self.cert)?;
        let key = provider().key_provider.load_private_key(key(key_path, &self.key)?);
        let key = key.map_err(|e| TlsError::new(key_path, e))?;
        let (_, leaf) = x509_parser::parse_x509_certificate(&chain[0]).map_err(|e| TlsError::new(cert_path, e))?;
        if key.public_key().is_some_and(|public| public.as_ref() != leaf.public_key().raw) {
            let why = format!("is not the key of {}: use the key it was issued for", cert_path.display());
            return Err(TlsError::new(key_path, why));
        }
        Ok(Arc::new(CertifiedKey::new(chain, key)))
    }
}

pub(super) struct Loaded {
    pub(super) contents: Contents,
    pub(super) server: Arc<ServerConfig>,
    pub(super) server_key: Arc<CertifiedKey>,
    /// `None` without a trusted CA.
    pub(super) verifier: Option<Arc<Verifier>>,
    /// Only for [`Side::Peers`].
    pub(super) client: Option<Arc<ClientConfig>>,
    pub(super) expiry: Expiry,
}

impl Loaded {
    pub(super) fn new(config: &EtcdTlsConfig, contents: Contents) -> Result<Self, TlsError> {
        let invalid = |error| TlsError::new(&config.server.cert, error);
        let server_key = contents.server.parse()?;
        let outgoing = contents.outgoing.as_ref().unwrap_or(&contents.server);
        let outgoing_key = outgoing.parse()?;
        let server_expiry = earliest_expiry(&config.server.cert, &server_key.cert)?;
        let mut expiry = Expiry {
            server: server_expiry,
            client: earliest_expiry(&outgoing.files.cert, &outgoing_key.cert)?,
            ca: server_expiry,
        };

        // With `identifies`, the common name of a client's certificate is its user name.
        let needs_ca = config.crl.is_some() || config.allowed != Allowed::Any || config.identifies;
        let verifier = match config.trusted_ca.as_deref().zip(contents.trusted_ca.as_deref()) {
            Some((path, pem)) => {
                let authorities = certificates(path, pem)?;
                expiry.ca = earliest_expiry(path, &authorities)?;
                let crl = config.crl.as_deref().zip(contents.crl.as_deref());
                let revoked = crl.map(|(path, bytes)| revoked_serials(path, bytes)).transpose()?.unwrap_or_default();
                let trust = Trust::new(authorities).map_err(|e| TlsError::new(path, e))?;
                Some(Arc::new(Verifier::new(trust).restricted(config.allowed.clone(), revoked)))
            }
            None if needs_ca => {
                let why = "the peer's certificate cannot be verified without a CA: set the trusted CA file";
                return Err(TlsError::new(&config.server.cert, why));
            }
            None => None,
        };

        let builder = ServerConfig::builder_with_provider(config.protocols.provider.clone());
        let builder = builder.with_protocol_versions(&config.protocols.versions).map_err(invalid)?;
        let builder = match &verifier {
            Some(verifier) => builder.with_client_cert_verifier(verifier.clone()),
            None => builder.with_no_client_auth(),
        };
        let mut server = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(server_key.clone())));
        if config.side == Side::Clients {
            server.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        }
        // A resumed session would skip the revocation check.
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;

        // No ALPN, so that an etcd member that is probed for its version responds in HTTP/1.
        let client = (config.side == Side::Peers).then(|| {
            let verifier = verifier.clone().unwrap_or_else(|| {
                Arc::new(if config.self_signed { Verifier::accept_any() } else { Verifier::new(Trust::system()) })
            });
            outgoing_config(&config.protocols, verifier, Some(outgoing_key)).map(Arc::new)
        });
        let client = client.transpose().map_err(invalid)?;
        Ok(Self { contents, server: Arc::new(server), server_key, verifier, client, expiry })
    }
}

/// The configuration of a command-line client, with or without a certificate of its own.
pub(in crate::tls) fn client_config(verifier: Verifier, own: Option<&KeyPairFiles>) -> Result<ClientConfig, TlsError> {
    let own = own.map(|files| KeyPairPem::read(files)?.parse()).transpose()?;
    let config = outgoing_config(&Protocols::default(), Arc::new(verifier), own);
    Ok(config.expect("the default versions have cipher suites"))
}

fn outgoing_config(
    protocols: &Protocols,
    verifier: Arc<Verifier>,
    own: Option<Arc<CertifiedKey>>,
) -> Result<ClientConfig, rustls::Error> {
    let builder = ClientConfig::builder_with_provider(protocols.provider.clone())
        .with_protocol_versions(&protocols.versions)?
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    let mut config = match own {
        Some(own) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own))),
        None => builder.with_no_client_auth(),
    };
    config.resumption = Resumption::disabled();
    Ok(config)
}

/// Like etcd, trusts the file as configuration: its issuer, signature and dates are not checked, so an outdated list
/// keeps revoking.
fn revoked_serials(path: &Path, bytes: &[u8]) -> Result<BTreeSet<Vec<u8>>, TlsError> {
    let invalid = |why: String| TlsError::new(path, format!("is not a revocation list ({why}): provide DER or PEM"));
    let lists: Result<Vec<_>, _> = CertificateRevocationListDer::pem_slice_iter(bytes).collect();
    let mut lists = lists.map_err(|e| invalid(PemError::from(e).to_string()))?;
    if lists.is_empty() {
        lists.push(bytes.to_vec().into());
    }
    let mut serials = BTreeSet::new();
    for list in &lists {
        let (_, list) = x509_parser::parse_x509_crl(list).map_err(|e| invalid(e.to_string()))?;
        serials.extend(list.iter_revoked_certificates().map(|revoked| revoked.serial().to_bytes_be()));
    }
    Ok(serials)
}
