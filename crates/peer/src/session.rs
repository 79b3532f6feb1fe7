//! The session stream: the Hello and Welcome handshake, followed by engine messages.

use crate::error::{DialError, Lost};
use crate::handler::{Handler, LocalNode, Remote};
use crate::inbox::Inbox;
use crate::version::{Versions, is_too_old_software};
use netsy_api::ids::{Incarnation, NodeId, Session};
use netsy_api::peer::{Hello, Refusal, SessionFrame, Welcome, refusal, session_frame};
use netsy_net::{Identity, Role};
use std::net::SocketAddr;
use std::sync::Arc;

/// Decodes a session or an incarnation: 16 bytes, big-endian.
pub(crate) fn token(bytes: &[u8]) -> Option<u128> {
    bytes.try_into().ok().map(u128::from_be_bytes)
}

/// The first frame that the dialing side sends.
pub(crate) fn hello(local: &LocalNode, to: &NodeId, software: &str) -> SessionFrame {
    let Versions { min, max } = Versions::OWN;
    let hello = Hello {
        version_min: min,
        version_max: max,
        cluster_id: local.cluster_id.clone(),
        node_id: local.node_id.as_str().to_owned(),
        incarnation: local.incarnation.0.to_be_bytes().to_vec().into(),
        session: local.session.0.to_be_bytes().to_vec().into(),
        to_node_id: to.as_str().to_owned(),
        software: software.to_owned(),
    };
    SessionFrame { kind: Some(session_frame::Kind::Hello(hello)) }
}

pub(crate) fn refuse(kind: refusal::Kind, text: String, software: &str) -> Refusal {
    let Versions { min, max } = Versions::OWN;
    Refusal { kind: kind.into(), text, version_min: min, version_max: max, software: software.to_owned() }
}

/// Validates a Hello. With TLS, `certified` is the identity in the peer's certificate.
pub(crate) fn validate_hello(
    local: &LocalNode,
    software: &str,
    certified: Option<&Identity>,
    addr: SocketAddr,
    hello: Hello,
) -> Result<(Remote, Welcome), Refusal> {
    let theirs = Versions { min: hello.version_min, max: hello.version_max };
    // Check the version first, because the other fields may mean something else in another version.
    let Some(version) = Versions::OWN.agree(theirs) else {
        let text = format!(
            "{} runs {software} and speaks peer protocol {}; {} runs {} and speaks {theirs}: \
             run releases that have a version in common",
            local.node_id,
            Versions::OWN,
            escaped(&hello.node_id),
            escaped(&hello.software),
        );
        return Err(refuse(refusal::Kind::Version, text, software));
    };

    let malformed = |what: &str| refuse(refusal::Kind::Malformed, format!("the Hello is not valid: {what}"), software);
    let node_id = NodeId::new(hello.node_id).map_err(|e| malformed(&e.to_string()))?;
    let incarnation = token(&hello.incarnation).map(Incarnation).ok_or_else(|| malformed("no incarnation"))?;
    let session = token(&hello.session).map(Session).ok_or_else(|| malformed("no session"))?;

    // A dialer drops the text of a `Version` refusal.
    if is_too_old_software(&hello.software) {
        return Err(refuse(refusal::Kind::Cluster, too_old(&node_id, &hello.software), software));
    }
    if hello.cluster_id != local.cluster_id {
        let text = format!(
            "{} belongs to cluster {:?}, and {node_id} to {}: one of them has the wrong configuration or address",
            local.node_id,
            local.cluster_id,
            escaped(&hello.cluster_id)
        );
        return Err(refuse(refusal::Kind::Cluster, text, software));
    }

    let identity = |text: String| refuse(refusal::Kind::Identity, text, software);
    if let Some(certified) = certified {
        check_identity(certified, &local.cluster_id, &node_id).map_err(|other| identity(other.to_string()))?;
    }
    if hello.to_node_id != local.node_id.as_str() {
        return Err(identity(format!(
            "this is {}, but {node_id} expected {} here: the address belonged to another node",
            local.node_id,
            escaped(&hello.to_node_id)
        )));
    }
    if node_id == local.node_id {
        return Err(identity(format!("two nodes have the name {node_id}: give each a unique node id")));
    }

    let welcome = Welcome {
        version,
        node_id: local.node_id.as_str().to_owned(),
        incarnation: local.incarnation.0.to_be_bytes().to_vec().into(),
        session: local.session.0.to_be_bytes().to_vec().into(),
        software: software.to_owned(),
    };
    let software = bounded(hello.software);
    Ok((Remote { node_id, incarnation, session, version, software, addr }, welcome))
}

fn too_old(node: &NodeId, software: &str) -> String {
    let software = escaped(software);
    format!("{node} runs {software}, and its peer's release needs 0.6.0 or later: stop {node} and upgrade it")
}

/// A peer's certificate is not for the node ID that the peer claims.
#[derive(Debug, thiserror::Error)]
#[error(
    "the certificate identifies {certified}, not netsy://{cluster_id}/peer/{node_id}: a node may only use its own node id"
)]
pub(crate) struct OtherIdentity {
    certified: Identity,
    cluster_id: String,
    node_id: NodeId,
}

pub(crate) fn check_identity(certified: &Identity, cluster_id: &str, node_id: &NodeId) -> Result<(), OtherIdentity> {
    if certified.role != Role::Peer || certified.cluster_id != cluster_id || certified.name != node_id.as_str() {
        return Err(OtherIdentity {
            certified: certified.clone(),
            cluster_id: cluster_id.to_owned(),
            node_id: node_id.clone(),
        });
    }
    Ok(())
}

/// Validates the response to a Hello.
pub(crate) fn validate_welcome(
    expected: &NodeId,
    address: &str,
    addr: SocketAddr,
    reply: SessionFrame,
) -> Result<Remote, DialError> {
    let handshake_error = |error: &str| DialError::Greeting { address: address.to_owned(), error: error.to_owned() };
    match reply.kind {
        Some(session_frame::Kind::Welcome(welcome)) => {
            let theirs = Versions { min: welcome.version, max: welcome.version };
            if Versions::OWN.agree(theirs) != Some(welcome.version) {
                return Err(DialError::Version {
                    address: address.to_owned(),
                    node: expected.clone(),
                    software: escaped(&welcome.software),
                    theirs,
                    ours: Versions::OWN,
                });
            }
            if welcome.node_id != expected.as_str() {
                return Err(DialError::Refused {
                    address: address.to_owned(),
                    stopping: false,
                    text: format!("the node there is {}, not {expected}", escaped(&welcome.node_id)),
                });
            }

            if is_too_old_software(&welcome.software) {
                let text = too_old(expected, &welcome.software);
                return Err(DialError::Refused { address: address.to_owned(), stopping: false, text });
            }

            Ok(Remote {
                node_id: expected.clone(),
                incarnation: token(&welcome.incarnation)
                    .map(Incarnation)
                    .ok_or_else(|| handshake_error("no incarnation"))?,
                session: token(&welcome.session).map(Session).ok_or_else(|| handshake_error("no session"))?,
                version: welcome.version,
                software: bounded(welcome.software),
                addr,
            })
        }
        Some(session_frame::Kind::Refusal(refusal)) if refusal.kind() == refusal::Kind::Version => {
            Err(DialError::Version {
                address: address.to_owned(),
                node: expected.clone(),
                software: escaped(&refusal.software),
                theirs: Versions { min: refusal.version_min, max: refusal.version_max },
                ours: Versions::OWN,
            })
        }
        Some(session_frame::Kind::Refusal(refusal)) => Err(DialError::Refused {
            address: address.to_owned(),
            stopping: refusal.kind() == refusal::Kind::Stopping,
            text: bounded(refusal.text),
        }),
        _ => Err(handshake_error("it did not respond with a Welcome")),
    }
}

/// The refusal that a node sends while it is shutting down.
pub(crate) fn stopping(local: &LocalNode, software: &str) -> Refusal {
    refuse(refusal::Kind::Stopping, format!("{} is stopping", local.node_id), software)
}

/// The refusal of a session whose first frame is not a Hello.
pub(crate) fn no_hello(software: &str) -> Refusal {
    refuse(refusal::Kind::Malformed, "the first message was not a Hello".to_owned(), software)
}

/// Delivers engine messages to the handler until the session ends.
pub(crate) async fn receive(mut inbox: Inbox, remote: &Arc<Remote>, handler: &Arc<dyn Handler>) -> Lost {
    loop {
        match inbox.next::<SessionFrame>().await {
            Ok(Some(SessionFrame { kind: Some(session_frame::Kind::Engine(message)) })) => {
                handler.engine(remote, message);
            }
            Ok(Some(SessionFrame { kind: Some(session_frame::Kind::Goodbye(goodbye)) })) => {
                return Lost::Goodbye(bounded(goodbye.reason));
            }
            Ok(Some(_)) => return Lost::Malformed("a second handshake, or a frame of unknown kind".to_owned()),
            Ok(None) => return Lost::Broken("the peer ended the session".to_owned()),
            Err(lost) => return lost,
        }
    }
}

/// The maximum logged length of a string from a peer.
const TEXT_CHARS_MAX: usize = 500;

fn bounded(text: String) -> String {
    if text.chars().nth(TEXT_CHARS_MAX).is_none() { text } else { text.chars().take(TEXT_CHARS_MAX).collect() }
}

/// Escapes and truncates a peer's string, so that it is one short line in a log.
fn escaped(text: &str) -> String {
    format!("{:?}", text.chars().take(100).collect::<String>())
}
