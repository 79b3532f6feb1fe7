//! Mutual TLS with netsy's identities, and certificate reloading that keeps connections open.
//!
//! Both ends of every connection are checked for CA, cluster and role. Between nodes, the identity in the certificate
//! replaces host name verification, because addresses change and node IDs do not. Clients verify host names as usual.
//!
//! Start reading at [`TlsStore`]. [`EtcdTls`] is the alternative for etcd's command line, without identities.

mod authorities;
mod etcd;
mod files;
mod fingerprint;
mod material;
mod not_before;
mod operator;
mod p521_key;
mod presented;
mod private_key;
mod provider;
mod reload;
mod store;
mod verify;

pub use crate::security::PeerTls;
pub use etcd::{Allowed, EtcdTls, EtcdTlsConfig, KeyPairFiles, Protocols, ProtocolsError, Side, TlsVersion};
pub use files::{PemError, TlsError, TlsFiles, normalize_pem};
pub use material::Expiry;
pub use material::ExpiryWarning;
pub use operator::OperatorTls;
pub use presented::Presented;
pub use private_key::private_key;
pub use provider::provider;
pub use reload::CertificateFiles;
pub use reload::{RELOAD_INTERVAL, Reload};
pub use store::{ClientTls, TlsStore};
pub use verify::{CaIdentity, IdentityError, ca_identity, identity_of};
