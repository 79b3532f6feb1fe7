//! Which server certificates the HTTP client trusts.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{VerifierBuilderError, WebPkiServerVerifier, verify_server_name};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

#[derive(Debug, thiserror::Error)]
pub(super) enum TrustError {
    #[error("no TLS provider is installed")]
    NoProvider,
    #[error("the CA bundle is not valid PEM: {0}")]
    Pem(pem::Error),
    #[error("the CA bundle has an invalid certificate: {0}")]
    Certificate(Error),
    #[error("no CA certificates were found: install the system's, or set SSL_CERT_FILE{cause}")]
    NoRoots { cause: String },
    #[error(transparent)]
    Verifier(#[from] VerifierBuilderError),
    #[error(transparent)]
    Tls(#[from] Error),
}

/// Reading the system's certificates is slow, and opening a bucket builds three clients. The limit lets later
/// clients, such as a key service's, see a changed file.
const SYSTEM_ROOTS_AGE_MAX: Duration = Duration::from_secs(30);

/// The system's certificates.
#[derive(Clone)]
struct SystemRoots {
    roots: RootCertStore,
    certificates: Vec<CertificateDer<'static>>,
    errors: String,
}

impl SystemRoots {
    fn cached() -> SystemRoots {
        static CACHE: Mutex<Option<(SystemRoots, Instant)>> = Mutex::new(None);
        let mut cache = CACHE.lock();
        if let Some((system, loaded)) = &*cache
            && loaded.elapsed() < SYSTEM_ROOTS_AGE_MAX
        {
            return system.clone();
        }
        let found = rustls_native_certs::load_native_certs();
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(found.certs.iter().cloned());
        let errors = found.errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ");
        let system = SystemRoots { roots, certificates: found.certs, errors };
        // A caller that installs the missing certificates must not get the error again.
        if !system.roots.is_empty() {
            *cache = Some((system.clone(), Instant::now()));
        }
        system
    }
}

/// Trusts the PEM certificates in `bundle` and the system's, which `SSL_CERT_FILE` and `SSL_CERT_DIR` replace.
pub(super) fn client_config(bundle: Option<&[u8]>) -> Result<ClientConfig, TrustError> {
    // An embedding application may have chosen a provider.
    #[expect(
        deprecated,
        reason = "the provider with post-quantum key exchange is a second cryptography library to build"
    )]
    let _already = rustls::crypto::ring::default_provider().install_default();
    let provider = CryptoProvider::get_default().ok_or(TrustError::NoProvider)?;

    let SystemRoots { mut roots, certificates: mut trusted, errors } = SystemRoots::cached();
    for certificate in CertificateDer::pem_slice_iter(bundle.unwrap_or_default()) {
        let certificate = certificate.map_err(TrustError::Pem)?;
        roots.add(certificate.clone()).map_err(TrustError::Certificate)?;
        trusted.push(certificate);
    }
    if roots.is_empty() {
        let cause = if errors.is_empty() { errors } else { format!(" ({errors})") };
        return Err(TrustError::NoRoots { cause });
    }
    if !errors.is_empty() {
        let warning = format!("some of the system's CA certificates cannot be read: {errors}");
        tracing::warn!(event = "config_warning", "{warning}");
    }

    let chains = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), Arc::clone(provider)).build();
    // Verifies chains as usual, and also accepts a server certificate that is itself in `trusted`.
    let verifier = Verifier { chains: chains?, trusted };
    let mut config = ClientConfig::builder_with_provider(Arc::clone(provider))
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(config)
}

/// Also accepts a server certificate that is itself trusted. webpki rejects one with `CA:TRUE`, which `openssl req -x509`
/// and MinIO's `certgen` set by default.
struct Verifier {
    chains: Arc<WebPkiServerVerifier>,
    trusted: Vec<CertificateDer<'static>>,
}

impl std::fmt::Debug for Verifier {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Verifier").field("trusted", &self.trusted.len()).finish_non_exhaustive()
    }
}

/// Checks everything but the issuer.
fn verify_trusted(certificate: &CertificateDer<'_>, name: &ServerName<'_>, now: UnixTime) -> Result<(), Error> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).map_err(|_| CertificateError::BadEncoding)?;
    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    if now < parsed.validity().not_before.timestamp() {
        return Err(CertificateError::NotValidYet.into());
    }
    if now > parsed.validity().not_after.timestamp() {
        return Err(CertificateError::Expired.into());
    }
    let purposes = parsed.extended_key_usage().map_err(|_| CertificateError::BadEncoding)?;
    if purposes.is_some_and(|purposes| !purposes.value.server_auth) {
        return Err(CertificateError::InvalidPurpose.into());
    }
    verify_server_name(&ParsedCertificate::try_from(certificate)?, name)
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        match self.chains.verify_server_cert(certificate, intermediates, name, ocsp_response, now) {
            Err(_) if self.trusted.iter().any(|trusted| trusted[..] == certificate[..]) => {
                verify_trusted(certificate, name, now).map(|()| ServerCertVerified::assertion())
            }
            verified => verified,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chains.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chains.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chains.supported_verify_schemes()
    }
}
