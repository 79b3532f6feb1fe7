//! Verifies the other end's certificate as etcd does: chain, revocation, allowed names.

use super::chain::{Trust, is_signed};
use super::config::Allowed;
use super::host_name::covers;
use crate::tls::material::Use;
use crate::tls::presented::{common_name, parse};
use crate::tls::provider::provider;
use crate::tls::verify::refused;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use std::collections::BTreeSet;

/// Verifies clients and servers.
#[derive(Debug)]
pub(in crate::tls) struct Verifier {
    /// `None` accepts any server and no client.
    trust: Option<Trust>,
    allowed: Allowed,
    /// Serial numbers, big-endian without leading zeros.
    revoked: BTreeSet<Vec<u8>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    pub(in crate::tls) fn new(trust: Trust) -> Self {
        Self { trust: Some(trust), ..Self::accept_any() }
    }

    /// For outgoing connections that are encrypted but not authenticated.
    pub(in crate::tls) fn accept_any() -> Self {
        let algorithms = provider().signature_verification_algorithms;
        Self { trust: None, allowed: Allowed::Any, revoked: BTreeSet::new(), algorithms }
    }

    pub(super) fn restricted(self, allowed: Allowed, revoked: BTreeSet<Vec<u8>>) -> Self {
        Self { allowed, revoked, ..self }
    }

    /// Whether a server's `chain` leads to a trusted CA.
    pub(super) fn trusts_server(&self, chain: &[CertificateDer<'_>]) -> bool {
        let Some((trust, (leaf, intermediates))) = self.trust.as_ref().zip(chain.split_first()) else { return false };
        trust.verify(leaf, intermediates, Use::Server, UnixTime::now()).is_ok()
    }

    /// Checks the chain, revocation and the allowed names. Without `trust` this fails, but `verify_server_cert` then
    /// skips it and accepts any server.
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
}

impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.trust.as_ref().map_or(&[], Trust::subjects)
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify(leaf, intermediates, Use::Client, now).map(|()| ClientCertVerified::assertion())
    }

    // The two signature checks use the bare key, because rustls's own cannot parse X.509 version 1.

    fn verify_tls12_signature(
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

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = SubjectPublicKeyInfoDer::from(parse(certificate)?.tbs_certificate.subject_pki.raw);
        verify_tls13_signature_with_raw_key(message, &key, signed, &self.algorithms)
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
            let host = name.to_str();
            if !covers(leaf, &host) {
                let remedy = "add it to the certificate's subject alternative names";
                return Err(refused(format!("the certificate is not valid for name {host:?}: {remedy}")));
            }
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        ClientCertVerifier::verify_tls12_signature(self, message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        ClientCertVerifier::verify_tls13_signature(self, message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
