//! The settings behind etcd's TLS flags.

use super::suites::Protocols;
use std::path::PathBuf;

/// Which connections the settings are for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// Incoming connections of clients.
    Clients,
    /// Connections between members, in both directions.
    Peers,
}

/// A certificate chain and its private key, both in PEM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyPairFiles {
    /// The chain, leaf first.
    pub cert: PathBuf,
    /// The leaf's key.
    pub key: PathBuf,
}

impl KeyPairFiles {
    /// Whether both files exist. Otherwise a start generates a self-signed certificate.
    pub fn exist(&self) -> std::io::Result<bool> {
        Ok(self.cert.try_exists()? && self.key.try_exists()?)
    }
}

/// Which certificates of the trusted CA the other end may use.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Allowed {
    /// All of them.
    #[default]
    Any,
    /// Those with one of these common names.
    CommonNames(Vec<String>),
    /// Those that are valid for one of these host names or IP addresses.
    Hosts(Vec<String>),
}

/// The TLS settings of one [`Side`].
#[derive(Clone, Debug)]
pub struct EtcdTlsConfig {
    /// Which connections the settings are for.
    pub side: Side,
    /// Presented on incoming connections.
    pub server: KeyPairFiles,
    /// Presented on outgoing connections instead of `server`.
    pub outgoing: Option<KeyPairFiles>,
    /// Incoming connections must present a certificate of these CAs. `None`: they present none, and outgoing
    /// connections trust the system's CAs.
    pub trusted_ca: Option<PathBuf>,
    /// A revocation list in DER or PEM. Requires `trusted_ca`.
    pub crl: Option<PathBuf>,
    /// Restricts the other end's certificate, in both directions. Requires `trusted_ca`.
    pub allowed: Allowed,
    /// The common name of a client's certificate is its user name (`--client-cert-auth`). Requires `trusted_ca`.
    pub identifies: bool,
    /// An incoming certificate that lists host names or addresses must list the one it connects from.
    pub checks_remote_address: bool,
    /// Outgoing connections accept any certificate, as members with self-signed ones must.
    pub self_signed: bool,
    /// Protocol versions and cipher suites.
    pub protocols: Protocols,
}

impl EtcdTlsConfig {
    /// Server-only TLS with etcd's defaults.
    pub fn new(side: Side, server: KeyPairFiles) -> Self {
        Self {
            side,
            server,
            outgoing: None,
            trusted_ca: None,
            crl: None,
            allowed: Allowed::Any,
            identifies: false,
            checks_remote_address: side == Side::Peers,
            self_signed: false,
            protocols: Protocols::default(),
        }
    }
}
