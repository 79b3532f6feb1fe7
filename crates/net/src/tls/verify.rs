//! Certificate verifiers that check the cluster and role in addition to the chain.

use super::authorities::Authorities;
use super::etcd::Verifier;
use super::files::normalize_pem;
use super::material::Use;
use super::presented::claims_identity;
use crate::identity::{Identity, InvalidIdentity, Role, SCHEME};
use netsy_api::ids::{InvalidId, check_name};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, PeerMisbehaved, SignatureScheme,
};
use std::sync::Arc;
use std::{fmt, io};

/// Why a certificate has no identity, or is not a netsy CA.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error("no certificate in PEM: {0}")]
    Pem(pem::Error),
    #[error("no valid certificate: {0}")]
    Certificate(webpki::Error),
    #[error("the certificate has no URI as a subject alternative name: it needs one, {SCHEME}…")]
    NoUri,
    #[error("the certificate has several URIs as subject alternative names: it needs one, {SCHEME}…")]
    SeveralUris,
    #[error(transparent)]
    Uri(#[from] InvalidIdentity),
    #[error("no URI {SCHEME}CLUSTER/ca in it")]
    NoCaUri,
    #[error(transparent)]
    ClusterId(#[from] InvalidId),
}

/// Extracts the identity from a certificate.
pub fn identity_of(certificate: &CertificateDer<'_>) -> Result<Identity, IdentityError> {
    let parsed = webpki::EndEntityCert::try_from(certificate).map_err(IdentityError::Certificate)?;
    let mut uris = parsed.valid_uri_names();
    match (uris.next(), uris.next()) {
        (Some(uri), None) => Ok(uri.parse()?),
        (None, _) => Err(IdentityError::NoUri),
        (Some(_), Some(_)) => Err(IdentityError::SeveralUris),
    }
}

/// The identities that a verifier accepts.
#[derive(Clone, Debug)]
pub(super) struct Admission {
    pub(super) cluster_id: String,
    pub(super) roles: &'static [Role],
}

impl Admission {
    /// Checks the cluster and role of a certificate whose chain is already verified.
    pub(super) fn check(&self, certificate: &CertificateDer<'_>) -> Result<Identity, Error> {
        let identity = identity_of(certificate).map_err(refused)?;
        if identity.cluster_id != self.cluster_id {
            return Err(refused(format!("{identity} does not belong to cluster {:?}", self.cluster_id)));
        }
        if !self.roles.contains(&identity.role) {
            let wanted: Vec<_> = self.roles.iter().map(|role| role.as_str()).collect();
            return Err(refused(format!("{identity} does not have the required role: {}", wanted.join(" or "))));
        }
        Ok(identity)
    }
}

/// Holds the finished sentence, because rustls prints this type in its debug format.
#[derive(Debug)]
struct Refused(String);

impl fmt::Display for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Refused {}

pub(super) fn refused(why: impl ToString) -> Error {
    Error::InvalidCertificate(CertificateError::Other(OtherError(Arc::new(Refused(why.to_string())))))
}

/// The text of `error`. rustls itself would print a verifier's own reason in its debug format.
pub(super) fn plain_text(error: &Error) -> String {
    match error {
        Error::InvalidCertificate(CertificateError::Other(reason)) => format!("invalid peer certificate: {reason}"),
        _ => error.to_string(),
    }
}

/// Makes the error of a handshake readable for an operator.
pub(super) fn explained(error: io::Error) -> io::Error {
    let text = match error.get_ref().and_then(|cause| cause.downcast_ref::<Error>()) {
        // The one failure of a client that etcd would admit. rustls has no setting to allow it.
        Some(Error::PeerMisbehaved(PeerMisbehaved::ServerNameMustContainOneHostName)) => {
            "the TLS server name (SNI) is not a host name: have the client or proxy send it without a port".to_owned()
        }
        Some(cause @ Error::InvalidCertificate(CertificateError::Other(_))) => plain_text(cause),
        _ => return error,
    };
    io::Error::new(error.kind(), text)
}

/// Verifies the client certificate of an incoming connection.
#[derive(Debug)]
pub(super) struct IncomingVerifier {
    chain: Arc<dyn ClientCertVerifier>,
    authorities: Arc<Authorities>,
    admission: Admission,
    /// Verifies certificates without an identity; `None` refuses them.
    plain: Option<Verifier>,
    subjects: Vec<DistinguishedName>,
}

impl IncomingVerifier {
    pub(super) fn new(
        chain: Arc<dyn ClientCertVerifier>,
        authorities: Arc<Authorities>,
        admission: Admission,
        plain: Option<Verifier>,
    ) -> Self {
        // Go clients withhold a certificate whose issuer is not among these.
        let subjects =
            [chain.root_hint_subjects(), plain.as_ref().map_or(&[], ClientCertVerifier::root_hint_subjects)].concat();
        Self { chain, authorities, admission, plain, subjects }
    }

    fn plain_for(&self, certificate: &CertificateDer<'_>) -> Option<&dyn ClientCertVerifier> {
        let plain = self.plain.as_ref()?;
        if claims_identity(certificate) {
            return None;
        }
        Some(plain)
    }
}

impl ClientCertVerifier for IncomingVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        if let Some(plain) = self.plain_for(end_entity) {
            return plain.verify_client_cert(end_entity, intermediates, now);
        }
        let verified = self.chain.verify_client_cert(end_entity, intermediates, now)?;
        self.authorities.check_unexpired(end_entity, intermediates, Use::Client, now)?;
        self.admission.check(end_entity)?;
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.plain_for(cert).unwrap_or(&*self.chain).verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.plain_for(cert).unwrap_or(&*self.chain).verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chain.supported_verify_schemes()
    }
}

/// Verifies the server certificate of an outgoing connection by its identity, ignoring the host name.
#[derive(Debug)]
pub(super) struct OutgoingVerifier {
    authorities: Arc<Authorities>,
    pub(super) algorithms: WebPkiSupportedAlgorithms,
    pub(super) admission: Admission,
}

impl OutgoingVerifier {
    pub(super) fn new(authorities: Arc<Authorities>, provider: &CryptoProvider, admission: Admission) -> Self {
        Self { authorities, algorithms: provider.signature_verification_algorithms, admission }
    }
}

impl ServerCertVerifier for OutgoingVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let parsed = ParsedCertificate::try_from(end_entity)?;
        let roots = &self.authorities.roots;
        verify_server_cert_signed_by_trust_anchor(&parsed, roots, intermediates, now, self.algorithms.all)?;
        self.authorities.check_unexpired(end_entity, intermediates, Use::Server, now)?;
        self.admission.check(end_entity)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, cert, dss, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, cert, dss, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// The cluster URI that `netsy certs ca` writes into a CA certificate. It is not an identity, and cannot authenticate a
/// connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CaIdentity {
    /// The cluster that the CA is for.
    pub cluster_id: String,
}

impl fmt::Display for CaIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{SCHEME}{}/ca", self.cluster_id)
    }
}

/// Extracts the cluster from a CA certificate in PEM format.
pub fn ca_identity(pem: &str) -> Result<CaIdentity, IdentityError> {
    let certificate =
        CertificateDer::from_pem_slice(normalize_pem(pem.as_bytes()).as_bytes()).map_err(IdentityError::Pem)?;
    let parsed = webpki::EndEntityCert::try_from(&certificate).map_err(IdentityError::Certificate)?;
    let cluster_id = parsed
        .valid_uri_names()
        .find_map(|uri| uri.strip_prefix(SCHEME)?.strip_suffix("/ca"))
        .ok_or(IdentityError::NoCaUri)?;
    check_name("cluster id", cluster_id)?;
    Ok(CaIdentity { cluster_id: cluster_id.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reason_for_refusing_a_certificate_is_plain_text() {
        let cause = refused("\"n1\" has expired");
        let error = explained(io::Error::new(io::ErrorKind::InvalidData, cause));
        assert_eq!(error.to_string(), "invalid peer certificate: \"n1\" has expired");
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    }
}
