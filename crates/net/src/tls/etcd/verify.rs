//! Verifies the other end's certificate as etcd does: chain, revocation, allowed names.

use super::config::Allowed;
use crate::tls::material::Use;
use crate::tls::presented::{common_name, parse};
use crate::tls::provider::provider;
use crate::tls::verify::refused;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_name;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{
    CertificateDer, ServerName, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, UnixTime,
};
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme};
use std::collections::BTreeSet;
use x509_parser::certificate::X509Certificate;

/// The trusted CAs.
#[derive(Debug)]
pub(in crate::tls) struct Trust {
    roots: RootCertStore,
    certificates: Vec<CertificateDer<'static>>,
}

impl Trust {
    pub(in crate::tls) fn new(certificates: Vec<CertificateDer<'static>>) -> Result<Self, Error> {
        let mut roots = RootCertStore::empty();
        certificates.iter().try_for_each(|certificate| roots.add(certificate.clone()))?;
        Ok(Self { roots, certificates })
    }

    pub(super) fn system() -> Self {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        Self { roots, certificates: vec![] }
    }

    fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        usage: Use,
        now: UnixTime,
    ) -> Result<(), Error> {
        let algorithms = provider().signature_verification_algorithms.all;
        let purpose = match usage {
            Use::Client => webpki::KeyUsage::client_auth(),
            Use::Server => webpki::KeyUsage::server_auth(),
        };
        let verified = webpki::EndEntityCert::try_from(leaf).and_then(|leaf| {
            leaf.verify_for_usage(algorithms, &self.roots.roots, intermediates, now, purpose, None, None).map(drop)
        });
        match verified {
            Ok(()) => Ok(()),
            Err(webpki::Error::UnsupportedCertVersion | webpki::Error::CaUsedAsEndEntity) => {
                self.verify_directly_issued(leaf, usage, now, algorithms)
            }
            Err(webpki::Error::UnknownIssuer) => Err(CertificateError::UnknownIssuer.into()),
            Err(error) => Err(refused(format!("the certificate is not valid: {error}"))),
        }
    }

    /// etcd accepts two kinds of leaf that webpki rejects, and both are OpenSSL defaults: X.509 version 1
    /// (`openssl x509 -req`) and a certificate marked as a CA (`openssl req -x509`). They pass if a trusted CA without
    /// name constraints signed them directly.
    fn verify_directly_issued(
        &self,
        leaf: &CertificateDer<'_>,
        usage: Use,
        now: UnixTime,
        algorithms: &[&dyn SignatureVerificationAlgorithm],
    ) -> Result<(), Error> {
        let leaf = parse(leaf)?;
        let validity = leaf.validity();
        if !(validity.not_before.timestamp()..=validity.not_after.timestamp()).contains(&(now.as_secs() as i64)) {
            return Err(refused(format!("the certificate is not valid now; it expires {}", validity.not_after)));
        }
        let purposes = leaf.extended_key_usage().map_err(|_| CertificateError::BadEncoding)?;
        let has_purpose = purposes.is_none_or(|purposes| match usage {
            Use::Client => purposes.value.client_auth,
            Use::Server => purposes.value.server_auth,
        });
        if !has_purpose {
            return Err(CertificateError::InvalidPurpose.into());
        }
        let issued = |ca: X509Certificate<'_>| {
            ca.subject().as_raw() == leaf.issuer().as_raw()
                && ca.name_constraints().is_ok_and(|constraints| constraints.is_none())
                && is_signed(&ca, algorithms, leaf.tbs_certificate.as_ref(), &leaf.signature_value.data)
        };
        let trusted = self.certificates.iter().any(|ca| parse(ca).is_ok_and(issued));
        trusted.then_some(()).ok_or_else(|| CertificateError::UnknownIssuer.into())
    }
}

fn is_signed(
    signer: &X509Certificate<'_>,
    algorithms: &[&dyn SignatureVerificationAlgorithm],
    message: &[u8],
    signature: &[u8],
) -> bool {
    let key = SubjectPublicKeyInfoDer::from(signer.public_key().raw);
    let Ok(key) = webpki::RawPublicKeyEntity::try_from(&key) else { return false };
    algorithms.iter().any(|algorithm| key.verify_signature(*algorithm, message, signature).is_ok())
}

/// Whether `certificate` is valid for a host name or IP address.
pub(super) fn covers(certificate: &CertificateDer<'_>, host: &str) -> bool {
    let (Ok(name), Ok(parsed)) = (ServerName::try_from(host), ParsedCertificate::try_from(certificate)) else {
        return false;
    };
    verify_server_name(&parsed, &name).is_ok()
}

/// Verifies clients and servers.
#[derive(Debug)]
pub(in crate::tls) struct Verifier {
    /// `None` accepts any server and no client.
    trust: Option<Trust>,
    subjects: Vec<DistinguishedName>,
    allowed: Allowed,
    /// Serial numbers, big-endian without leading zeros.
    revoked: BTreeSet<Vec<u8>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    pub(in crate::tls) fn new(trust: Trust) -> Self {
        Self { subjects: trust.roots.subjects(), trust: Some(trust), ..Self::accept_any() }
    }

    /// For outgoing connections that are encrypted but not authenticated.
    pub(in crate::tls) fn accept_any() -> Self {
        let algorithms = provider().signature_verification_algorithms;
        Self { trust: None, subjects: vec![], allowed: Allowed::Any, revoked: BTreeSet::new(), algorithms }
    }

    pub(super) fn restricted(self, allowed: Allowed, revoked: BTreeSet<Vec<u8>>) -> Self {
        Self { allowed, revoked, ..self }
    }

    fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        usage: Use,
        now: UnixTime,
    ) -> Result<(), Error> {
        self.trust.as_ref().ok_or(CertificateError::UnknownIssuer)?.verify(leaf, intermediates, usage, now)?;
        if !self.revoked.is_empty() {
            for certificate in std::iter::once(leaf).chain(intermediates) {
                if self.revoked.contains(&parse(certificate)?.serial.to_bytes_be()) {
                    return Err(CertificateError::Revoked.into());
                }
            }
        }
        match &self.allowed {
            Allowed::Any => Ok(()),
            Allowed::CommonNames(names) => match common_name(leaf)? {
                name if names.contains(&name) => Ok(()),
                name => Err(refused(format!("the common name {name:?} is not among the allowed ones, {names:?}"))),
            },
            Allowed::Hosts(hosts) if hosts.iter().any(|host| covers(leaf, host)) => Ok(()),
            Allowed::Hosts(hosts) => {
                Err(refused(format!("the certificate covers none of the allowed hosts, {hosts:?}")))
            }
        }
    }

    // The two signature checks use the bare key, because rustls's own cannot parse X.509 version 1.

    fn tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let scheme = self.algorithms.mapping.iter().find(|(scheme, _)| *scheme == signed.scheme);
        let algorithms = scheme.map(|(_, algorithms)| *algorithms).unwrap_or_default();
        let valid = is_signed(&parse(certificate)?, algorithms, message, signed.signature());
        valid.then(HandshakeSignatureValid::assertion).ok_or_else(|| CertificateError::BadSignature.into())
    }

    fn tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = SubjectPublicKeyInfoDer::from(parse(certificate)?.tbs_certificate.subject_pki.raw);
        verify_tls13_signature_with_raw_key(message, &key, signed, &self.algorithms)
    }
}

impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify(leaf, intermediates, Use::Client, now).map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.trust.is_some() {
            self.verify(leaf, intermediates, Use::Server, now)?;
            verify_server_name(&ParsedCertificate::try_from(leaf)?, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
