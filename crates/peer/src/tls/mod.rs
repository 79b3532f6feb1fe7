//! Mutual TLS with netsy's identities: who may speak to whom, and certificates that change while
//! connections go on.
//!
//! Both ends of every connection are checked for CA, cluster and role. Between nodes the identity in the
//! certificate takes the place of a host name, as addresses of nodes change and names do not; clients
//! check host names as they do everywhere.
//!
//! Start reading at [`TlsStore`]. [`EtcdTls`] is the alternative for etcd's command line, without identities.

mod etcd;
mod files;
mod fingerprint;
mod material;
mod not_before;
mod operator;
mod p521_key;
mod presented;
mod provider;
mod reload;
mod store;
mod verify;

pub use crate::security::PeerTls;
pub use etcd::{Allowed, EtcdTls, EtcdTlsConfig, KeyPairFiles, Protocols, Side, TlsVersion};
pub use files::{TlsError, TlsFiles, normalize_pem};
pub use material::Expiry;
pub use operator::OperatorTls;
pub use presented::Presented;
pub use reload::{RELOAD_INTERVAL, Reload};
pub use store::{ClientTls, TlsStore};
pub use verify::{CaIdentity, ca_identity, identity_of};
