//! The identity in a certificate, a URI of the form `netsy://{cluster_id}/{role}/{name}`.

use netsy_api::ids::{NODE_ID_CHARS_MAX, NodeId, check_name};
use std::fmt;
use std::str::FromStr;
use thiserror::Error;

/// The prefix of every identity.
pub const SCHEME: &str = "netsy://";
/// The maximum length of a client's name, in bytes.
pub const CLIENT_NAME_BYTES_MAX: usize = 128;

/// What the holder of a certificate may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Role {
    /// A node. It may connect to other nodes' peer ports, and to the client port as a client.
    Peer,
    /// A client.
    Client,
    /// A client that may also reconfigure the cluster.
    Operator,
}

impl Role {
    /// The role as it appears in a certificate.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Peer => "peer",
            Self::Client => "client",
            Self::Operator => "operator",
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The single URI in a certificate's subject alternative names.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Identity {
    /// The cluster it is valid in.
    pub cluster_id: String,
    /// What its holder may do.
    pub role: Role,
    /// A peer's node ID, or a name chosen for a client or an operator.
    pub name: String,
}

/// Why a string is not a valid identity.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error(
    "{uri:?} is not a netsy identity: {why}; it has the form netsy://CLUSTER/peer/NODE, netsy://CLUSTER/client/NAME \
     or netsy://CLUSTER/operator/NAME"
)]
pub struct InvalidIdentity {
    /// The rejected string.
    pub uri: String,
    /// What is wrong with it.
    pub why: String,
}

impl Identity {
    /// The identity of a node.
    pub fn peer(cluster_id: &str, node_id: &NodeId) -> Self {
        Self { cluster_id: cluster_id.to_owned(), role: Role::Peer, name: node_id.as_str().to_owned() }
    }

    /// The identity of a client. Fails if the name is invalid.
    pub fn client(cluster_id: &str, name: &str) -> Result<Self, InvalidIdentity> {
        format!("{SCHEME}{cluster_id}/client/{name}").parse()
    }

    /// The identity of an operator. Fails if the name is invalid.
    pub fn operator(cluster_id: &str, name: &str) -> Result<Self, InvalidIdentity> {
        format!("{SCHEME}{cluster_id}/operator/{name}").parse()
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{SCHEME}{}/{}/{}", self.cluster_id, self.role, self.name)
    }
}

impl FromStr for Identity {
    type Err = InvalidIdentity;

    fn from_str(uri: &str) -> Result<Self, InvalidIdentity> {
        let bad = |why: String| InvalidIdentity { uri: uri.to_owned(), why };
        let rest = uri.strip_prefix(SCHEME).ok_or_else(|| bad(format!("it does not begin with {SCHEME}")))?;
        let mut parts = rest.split('/');
        let (Some(cluster_id), Some(role), Some(name), None) = (parts.next(), parts.next(), parts.next(), parts.next())
        else {
            return Err(bad("it does not have three parts".to_owned()));
        };
        check_name("cluster id", cluster_id).map_err(|e| bad(e.to_string()))?;
        let role = match role {
            "peer" => Role::Peer,
            "client" => Role::Client,
            "operator" => Role::Operator,
            other => return Err(bad(format!("the role {other:?} is neither peer, client nor operator"))),
        };
        match role {
            Role::Peer => NodeId::new(name).map(drop).map_err(|e| bad(e.to_string()))?,
            Role::Client | Role::Operator if is_client_name(name) => {}
            Role::Client | Role::Operator => {
                let why = format!("the name {name:?} is not 1 to {CLIENT_NAME_BYTES_MAX} letters, digits and -._~@:+");
                return Err(bad(why));
            }
        }
        Ok(Self { cluster_id: cluster_id.to_owned(), role, name: name.to_owned() })
    }
}

/// Client and operator names appear in logs and permissions, so they are limited to letters, digits and a few
/// characters that need no escaping in a URI.
fn is_client_name(name: &str) -> bool {
    let allowed = |b: u8| b.is_ascii_alphanumeric() || b"-._~@:+".contains(&b);
    (1..=CLIENT_NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(allowed)
}

const _: () = assert!(NODE_ID_CHARS_MAX <= CLIENT_NAME_BYTES_MAX);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identities_are_read_and_written() {
        for text in [
            "netsy://prod-1/peer/node-1",
            "netsy://c/peer/pool--1.example.org",
            "netsy://c/client/kube-apiserver",
            "netsy://c/client/a.b@c:D+e_~",
            "netsy://c/operator/alice@example.com",
        ] {
            assert_eq!(text.parse::<Identity>().map(|i| i.to_string()), Ok(text.to_owned()));
        }
        let peer: Identity = "netsy://prod-1/peer/node-1".parse().expect("valid");
        assert_eq!((peer.cluster_id.as_str(), peer.role, peer.name.as_str()), ("prod-1", Role::Peer, "node-1"));
    }

    #[test]
    fn invalid_identities_are_rejected() {
        for text in [
            "",
            "netsy://",
            "netsy://c/peer",
            "netsy://c/peer/",
            "netsy://c/peer/a/b",
            "netsy:///peer/a",
            "netsy://C/peer/a",
            "netsy://c/Peer/a",
            "netsy://c/admin/a",
            "netsy://c/peer/A",
            "netsy://c/peer/a..b",
            "netsy://c/client/a b",
            "netsy://c/operator/",
            "netsy://c/Operator/a",
            "netsy://c/client/%41",
            "https://c/peer/a",
            " netsy://c/peer/a",
            "NETSY://c/peer/a",
        ] {
            assert!(text.parse::<Identity>().is_err(), "{text:?}");
        }
        let long = format!("netsy://c/client/{}", "x".repeat(CLIENT_NAME_BYTES_MAX + 1));
        assert!(long.parse::<Identity>().is_err());
    }
}
