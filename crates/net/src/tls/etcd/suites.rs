//! Protocol versions and cipher suites, under the names that etcd's flags use.

use crate::tls::provider::provider;
use rustls::crypto::CryptoProvider;
use rustls::version::{TLS12, TLS13};
use rustls::{CipherSuite, SupportedProtocolVersion};
use std::str::FromStr;
use std::sync::Arc;

const IMPLEMENTED: [(&str, CipherSuite); 11] = [
    ("TLS_AES_128_GCM_SHA256", CipherSuite::TLS13_AES_128_GCM_SHA256),
    ("TLS_AES_256_GCM_SHA384", CipherSuite::TLS13_AES_256_GCM_SHA384),
    ("TLS_CHACHA20_POLY1305_SHA256", CipherSuite::TLS13_CHACHA20_POLY1305_SHA256),
    ("TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256", CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256),
    ("TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384", CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384),
    ("TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305", CipherSuite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256),
    ("TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256", CipherSuite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256),
    ("TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256", CipherSuite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256),
    ("TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384", CipherSuite::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384),
    ("TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305", CipherSuite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256),
    ("TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256", CipherSuite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256),
];

/// Suites that etcd accepts and rustls omits as weak. The list is an upper bound, so leaving them out still enforces it.
const OMITTED: [&str; 16] = [
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_RSA_WITH_RC4_128_SHA",
];

/// Why the versions or the cipher suites cannot be used.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProtocolsError {
    #[error("{0:?} is not a supported TLS version: use TLS1.2 or TLS1.3")]
    UnknownVersion(String),
    #[error("the minimum TLS version is above the maximum: lower it, or raise the maximum")]
    MinAboveMax,
    #[error("{0:?} is not a cipher suite: use IANA names, like {example}", example = IMPLEMENTED[7].0)]
    UnknownSuite(String),
    #[error("no listed cipher suite is available: add an ECDHE suite with AES-GCM or ChaCha20")]
    NoSuite,
}

/// A TLS protocol version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TlsVersion {
    /// `TLS1.2`
    V1_2,
    /// `TLS1.3`
    V1_3,
}

impl FromStr for TlsVersion {
    type Err = ProtocolsError;

    fn from_str(text: &str) -> Result<Self, ProtocolsError> {
        match text {
            "TLS1.2" => Ok(Self::V1_2),
            "TLS1.3" => Ok(Self::V1_3),
            _ => Err(ProtocolsError::UnknownVersion(text.to_owned())),
        }
    }
}

/// The protocol versions and cipher suites that a connection may use. By default, all that are implemented.
#[derive(Clone, Debug)]
pub struct Protocols {
    pub(super) provider: Arc<CryptoProvider>,
    pub(super) versions: Vec<&'static SupportedProtocolVersion>,
    omitted: Vec<String>,
}

impl Default for Protocols {
    fn default() -> Self {
        Self { provider: provider(), versions: vec![&TLS13, &TLS12], omitted: vec![] }
    }
}

impl Protocols {
    /// Allows the versions from `min` to `max`, and only `suites` unless that is empty. A list that names no TLS 1.3
    /// suite restricts only TLS 1.2, as in etcd.
    ///
    /// # Errors
    ///
    /// If a suite is unknown or nothing is left to negotiate.
    pub fn new(min: TlsVersion, max: TlsVersion, suites: &[String]) -> Result<Self, ProtocolsError> {
        if min > max {
            return Err(ProtocolsError::MinAboveMax);
        }

        let mut listed = vec![];
        let mut omitted = vec![];
        for name in suites {
            match IMPLEMENTED.iter().find(|(known, _)| known == name) {
                Some((_, suite)) => listed.push(*suite),
                // etcd accepts these suites, but rustls omits them as weak, so they are never negotiated.
                None if OMITTED.contains(&name.as_str()) => omitted.push(name.clone()),
                None => return Err(ProtocolsError::UnknownSuite(name.clone())),
            }
        }

        let mut provider = CryptoProvider::clone(&provider());
        let lists_tls13 = provider.cipher_suites.iter().any(|s| s.tls13().is_some() && listed.contains(&s.suite()));
        provider.cipher_suites.retain(|suite| {
            let (version, unrestricted) = match suite.tls13() {
                Some(_) => (TlsVersion::V1_3, !lists_tls13),
                None => (TlsVersion::V1_2, suites.is_empty()),
            };
            (min..=max).contains(&version) && (unrestricted || listed.contains(&suite.suite()))
        });

        let mut versions = vec![&TLS13, &TLS12];
        versions.retain(|version| provider.cipher_suites.iter().any(|suite| suite.version() == *version));
        if versions.is_empty() {
            return Err(ProtocolsError::NoSuite);
        }
        Ok(Self { provider: Arc::new(provider), versions, omitted })
    }

    /// The listed suites that are never negotiated, because they are not implemented.
    pub fn omitted(&self) -> &[String] {
        &self.omitted
    }
}

#[cfg(test)]
mod tests {
    use super::TlsVersion::{V1_2, V1_3};
    use super::*;

    fn count(min: TlsVersion, max: TlsVersion, suites: &[&str]) -> Result<(usize, usize), ProtocolsError> {
        let suites: Vec<_> = suites.iter().map(|name| name.to_string()).collect();
        let protocols = Protocols::new(min, max, &suites)?;
        Ok((protocols.versions.len(), protocols.provider.cipher_suites.len()))
    }

    #[test]
    fn a_list_of_suites_is_an_upper_bound() {
        let gcm = "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256";
        let weak = "TLS_RSA_WITH_AES_128_CBC_SHA";
        assert_eq!(count(V1_2, V1_3, &[]), Ok((2, 9)));
        assert_eq!(count(V1_3, V1_3, &[]), Ok((1, 3)));
        assert_eq!(count(V1_2, V1_3, &[gcm, weak]), Ok((2, 4)));
        assert_eq!(count(V1_2, V1_2, &[gcm]), Ok((1, 1)));
        assert_eq!(count(V1_2, V1_3, &[weak]), Ok((1, 3)), "TLS 1.2 has no suite left");
        assert_eq!(count(V1_2, V1_3, &[gcm, "TLS_AES_256_GCM_SHA384"]), Ok((2, 2)));
        assert!(count(V1_2, V1_2, &[weak]).is_err());
        assert!(count(V1_2, V1_3, &["AES"]).is_err());
        assert!(count(V1_3, V1_2, &[]).is_err());
    }
}
