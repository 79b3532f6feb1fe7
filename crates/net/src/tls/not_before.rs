//! Certificates that become valid in a moment. Issuers such as cert-manager do not backdate, so a node whose clock is
//! slightly behind receives them early.

use super::files::Contents;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, UnixTime};
use std::time::Duration;

/// A certificate that is further ahead than this is an error.
const WAIT_SECONDS_MAX: u64 = 30;

/// Returns the time until the node's certificate chains are valid, if they are not yet and it is worth waiting.
pub(super) fn valid_in(contents: &Contents) -> Option<Duration> {
    let chains = [&contents.server_cert, &contents.client_cert];
    let certificates = chains.into_iter().flat_map(|pem| CertificateDer::pem_slice_iter(pem).map_while(Result::ok));
    let latest = certificates.filter_map(|certificate| not_before(&certificate)).max()?;
    let seconds = latest.saturating_sub(UnixTime::now().as_secs());
    (1..=WAIT_SECONDS_MAX).contains(&seconds).then(|| Duration::from_secs(seconds))
}

fn not_before(certificate: &[u8]) -> Option<u64> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
    parsed.validity().not_before.timestamp().try_into().ok()
}
