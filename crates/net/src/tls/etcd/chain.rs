//! Builds and checks certificate chains by the rules of Go's `crypto/x509`, which etcd uses.
//!
//! webpki's rules are those of the public web. They refuse much that company CAs and OpenSSL's defaults issue, and ignore
//! the dates and extensions of a trusted CA.

use super::chain_error::{ChainError, Fault};
use super::{name_constraints, policies};
use crate::tls::material::Use;
use crate::tls::presented::parse;
use crate::tls::provider::provider;
use crate::tls::verify::refused;
use rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, UnixTime};
use rustls::{CertificateError, DistinguishedName, Error};
use std::collections::BTreeSet;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::{GeneralName, ParsedExtension as Extension, X509Extension};
use x509_parser::oid_registry::OID_X509_EXT_EXTENDED_KEY_USAGE;
use x509_parser::x509::X509Version;

/// Bounds the search for a chain, and so its length.
const SIGNATURE_CHECKS_MAX: usize = 100;

/// The trusted CAs.
#[derive(Debug)]
pub(in crate::tls) struct Trust {
    subjects: Vec<DistinguishedName>,
    certificates: Vec<CertificateDer<'static>>,
}

impl Trust {
    pub(in crate::tls) fn new(certificates: Vec<CertificateDer<'static>>) -> Result<Self, Error> {
        let mut subjects = vec![];
        for certificate in &certificates {
            subjects.push(parse(certificate)?.subject().as_raw().to_vec().into());
        }
        Ok(Self { subjects, certificates })
    }

    pub(super) fn system() -> Self {
        Self { subjects: vec![], certificates: rustls_native_certs::load_native_certs().certs }
    }

    pub(super) fn subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    pub(super) fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        usage: Use,
        now: UnixTime,
    ) -> Result<(), Error> {
        let parsed = parse(leaf)?;
        let now = now.as_secs() as i64;
        let intermediates = intermediates.iter().map(parse).collect::<Result<Vec<_>, _>>()?;
        check_certificate(&parsed, now).map_err(refused)?;
        if self.certificates.iter().any(|trusted| trusted.as_ref() == leaf.as_ref()) {
            return check_chain(&[&parsed], usage).map_err(refused);
        }
        let roots: Vec<_> = self.certificates.iter().filter_map(|root| parse(root).ok()).collect();
        let mut search = Search { roots: &roots, intermediates: &intermediates, usage, now, checks: 0, problem: None };
        if search.extend_to_root(&mut vec![&parsed]) {
            return Ok(());
        }
        Err(search.problem.map_or(CertificateError::UnknownIssuer.into(), refused))
    }
}

/// A depth-first search for a valid chain. Cross-signed and reissued CAs give several candidates.
struct Search<'a> {
    roots: &'a [X509Certificate<'a>],
    intermediates: &'a [X509Certificate<'a>],
    usage: Use,
    now: i64,
    checks: usize,
    /// Why the first chain with genuine signatures was refused.
    problem: Option<ChainError>,
}

impl<'a> Search<'a> {
    /// Continues `chain`, leaf first, to a trusted CA. Returns false if no valid chain was found.
    fn extend_to_root(&mut self, chain: &mut Vec<&'a X509Certificate<'a>>) -> bool {
        let Some(&child) = chain.last() else { return false };
        let roots = self.roots.iter().map(|root| (root, true));
        for (issuer, is_root) in roots.chain(self.intermediates.iter().map(|issuer| (issuer, false))) {
            let is_named_by_child = issuer.subject().as_raw() == child.issuer().as_raw();
            if !is_named_by_child || chain.iter().any(|member| is_same_holder(member, issuer)) {
                continue;
            }

            if self.checks == SIGNATURE_CHECKS_MAX {
                return false;
            }
            self.checks += 1;
            if !has_issued(issuer, child) {
                continue;
            }

            let checked = check_certificate(issuer, self.now).and(check_issuer(issuer, is_root, chain.len() - 1));
            chain.push(issuer);
            match checked.and_then(|()| if is_root { check_chain(chain, self.usage) } else { Ok(()) }) {
                Ok(()) if is_root || self.extend_to_root(chain) => return true,
                Ok(()) => {}
                Err(problem) => self.problem = self.problem.take().or(Some(problem)),
            }
            chain.pop();
        }
        false
    }
}

/// Ends a loop of CAs that have signed each other.
fn is_same_holder(a: &X509Certificate<'_>, b: &X509Certificate<'_>) -> bool {
    a.subject().as_raw() == b.subject().as_raw()
        && a.public_key().raw == b.public_key().raw
        && super::host_name::alternative_names(a) == super::host_name::alternative_names(b)
}

fn has_issued(issuer: &X509Certificate<'_>, child: &X509Certificate<'_>) -> bool {
    let named = child.signature.algorithm.as_bytes();
    // An identifier starts with the tag and the length of its OID.
    let is_named = |algorithm: &&dyn SignatureVerificationAlgorithm| {
        let id = algorithm.signature_alg_id();
        id.get(1).and_then(|length| id.get(2..2 + usize::from(*length))) == Some(named)
    };
    let all = provider().signature_verification_algorithms.all;
    let algorithms: Vec<_> = all.iter().copied().filter(is_named).collect();
    child.signature_algorithm.algorithm == child.signature.algorithm
        && is_signed(issuer, &algorithms, child.tbs_certificate.as_ref(), &child.signature_value.data)
}

pub(super) fn is_signed(
    signer: &X509Certificate<'_>,
    algorithms: &[&dyn SignatureVerificationAlgorithm],
    message: &[u8],
    signature: &[u8],
) -> bool {
    let key = SubjectPublicKeyInfoDer::from(signer.public_key().raw);
    let Ok(key) = webpki::RawPublicKeyEntity::try_from(&key) else { return false };
    algorithms.iter().any(|algorithm| key.verify_signature(*algorithm, message, signature).is_ok())
}

/// What must hold for every certificate of a chain, including the trusted one.
fn check_certificate(certificate: &X509Certificate<'_>, now: i64) -> Result<(), ChainError> {
    let validity = certificate.validity();
    if now > validity.not_after.timestamp() {
        return Err(Fault::Expired(validity.not_after).of(certificate));
    }
    if now < validity.not_before.timestamp() {
        return Err(Fault::NotYetValid(validity.not_before).of(certificate));
    }
    if certificate.raw_serial().first().is_some_and(|byte| byte & 0x80 != 0) {
        return Err(Fault::NegativeSerial.of(certificate));
    }
    let mut seen = BTreeSet::new();
    match certificate.extensions().iter().find(|e| !seen.insert(e.oid.as_bytes()) || !is_acceptable(e)) {
        Some(extension) => Err(Fault::Extension { oid: extension.oid.to_string() }.of(certificate)),
        None => Ok(()),
    }
}

fn is_acceptable(extension: &X509Extension<'_>) -> bool {
    /// The last arcs, below 2.5.29, of the extensions that restrict a certificate or name its holder.
    const DECISIVE: [u8; 9] = [15, 17, 19, 30, 32, 33, 36, 37, 54];
    let is_supported = |name: &GeneralName<'_>| {
        matches!(
            name,
            GeneralName::DNSName(_) | GeneralName::IPAddress(_) | GeneralName::RFC822Name(_) | GeneralName::URI(_)
        )
    };
    match extension.parsed_extension() {
        Extension::KeyUsage(_)
        | Extension::BasicConstraints(_)
        | Extension::ExtendedKeyUsage(_)
        | Extension::CRLDistributionPoints(_)
        | Extension::CertificatePolicies(_)
        | Extension::NameConstraints(_)
        | Extension::PolicyMappings(_)
        | Extension::PolicyConstraints(_)
        | Extension::InhibitAnyPolicy(_) => true,
        Extension::SubjectAlternativeName(names) => !extension.critical || names.general_names.iter().any(is_supported),
        _ => !extension.critical && !matches!(extension.oid.as_bytes(), [0x55, 0x1d, arc] if DECISIVE.contains(arc)),
    }
}

/// `below` is the number of CAs between `issuer` and the leaf.
fn check_issuer(issuer: &X509Certificate<'_>, is_root: bool, below: usize) -> Result<(), ChainError> {
    let constraints = issuer.basic_constraints().ok().flatten().map(|extension| extension.value);
    // Before version 3 there were no extensions, so only the trusted file can make such a certificate a CA.
    if !constraints.map_or(is_root && issuer.version() != X509Version::V3, |constraints| constraints.ca) {
        return Err(Fault::NotCa.of(issuer));
    }
    if issuer.key_usage().ok().flatten().is_some_and(|usage| usage.value.flags != 0 && !usage.value.key_cert_sign()) {
        return Err(Fault::MayNotSign.of(issuer));
    }
    match constraints.and_then(|constraints| constraints.path_len_constraint).filter(|max| below > *max as usize) {
        Some(max) => Err(Fault::PathTooLong { max, below }.of(issuer)),
        None => Ok(()),
    }
}

/// What a CA imposes on the certificates below it. `chain` runs from the leaf to the trusted certificate.
fn check_chain(chain: &[&X509Certificate<'_>], usage: Use) -> Result<(), ChainError> {
    for certificate in chain {
        let Ok(Some(purposes)) = certificate.extended_key_usage() else { continue };
        let (is_listed, needed) = match usage {
            Use::Client => (purposes.value.client_auth, "clientAuth"),
            Use::Server => (purposes.value.server_auth, "serverAuth"),
        };
        if !is_listed && !purposes.value.any && !lists_no_purpose(certificate) {
            return Err(Fault::OtherPurpose { needed }.of(certificate));
        }
    }
    name_constraints::check(chain)?;
    policies::check(chain)
}

/// An empty extended key usage restricts nothing.
fn lists_no_purpose(certificate: &X509Certificate<'_>) -> bool {
    const EMPTY_SEQUENCE: &[u8] = &[0x30, 0];
    let extension = certificate.get_extension_unique(&OID_X509_EXT_EXTENDED_KEY_USAGE);
    matches!(extension, Ok(Some(extension)) if extension.value == EMPTY_SEQUENCE)
}
