//! Fingerprints of trusted CAs.

use super::files::certificates;
use std::path::Path;

/// The SHA-256 of each certificate's public key, in hexadecimal. It stays the same when a CA is renewed with its key.
pub(super) fn ca_fingerprints(pem: &[u8]) -> Vec<String> {
    // The file was validated when it was loaded.
    let authorities = certificates(Path::new(""), pem).unwrap_or_default();
    let parsed = authorities.iter().filter_map(|der| x509_parser::parse_x509_certificate(der).ok());
    let digests = parsed.map(|(_, ca)| ring::digest::digest(&ring::digest::SHA256, ca.public_key().raw));
    digests.map(hex::encode).collect()
}
