//! Errors of dialing, calls and connections.

use crate::version::Versions;
use netsy_api::ids::NodeId;
use netsy_api::peer::{CallStatus, NotRun};
use std::borrow::Cow;
use std::io;
use thiserror::Error;

/// Why a connection ended.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Lost {
    /// The peer or the network closed or reset it. A crash looks like this.
    #[error("the connection failed: {0}")]
    Broken(String),
    /// Nothing arrived within the keepalive timeout, given in milliseconds.
    #[error("nothing received for {0} ms")]
    Silent(u64),
    /// The peer closed it deliberately, with a Goodbye, as in a graceful shutdown.
    #[error("the node closed the session: {0}")]
    Goodbye(String),
    /// The peer sent an invalid message.
    #[error("this version cannot decode what the node sent: {0}")]
    Malformed(String),
    /// A newer connection with the same node replaced it.
    #[error("replaced by a newer connection")]
    Superseded,
    /// This node closed it.
    #[error("this node closed it: {0}")]
    Closed(Cow<'static, str>),
}

/// Why a connection could not be established.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum DialError {
    /// The address cannot be resolved.
    #[error("cannot resolve {address}: {error}")]
    Resolve {
        /// The address that was dialed.
        address: String,
        /// The underlying error.
        error: String,
    },
    /// The connection was refused: the machine is up, but the process is not.
    #[error("{address} refuses connections: nothing listens there")]
    ConnectionRefused {
        /// The address that was dialed.
        address: String,
    },
    /// Any other network failure, including a timeout.
    #[error("cannot connect to {address}: {error}")]
    Connect {
        /// The address that was dialed.
        address: String,
        /// The underlying error.
        error: String,
    },
    /// The TLS handshake failed, or either side rejected the other's certificate.
    #[error("TLS with {address}: {error}")]
    Tls {
        /// The address that was dialed.
        address: String,
        /// The underlying error.
        error: String,
    },
    /// The nodes have no protocol version in common.
    #[error(
        "node {node} at {address} ({software}) speaks peer protocol {theirs}, this node {ours}: \
         run releases that have a version in common"
    )]
    Version {
        /// The address that was dialed.
        address: String,
        /// The node that was dialed.
        node: NodeId,
        /// The peer's release.
        software: String,
        /// The versions that the peer supports.
        theirs: Versions,
        /// The versions that this node supports.
        ours: Versions,
    },
    /// The peer refused the connection, or is not the expected node.
    #[error("{address}: {text}")]
    Refused {
        /// The address that was dialed.
        address: String,
        /// Whether it refused only because it is shutting down.
        stopping: bool,
        /// The reason.
        text: String,
    },
    /// A node listens there, but resets the request for its description, as the earliest releases do.
    #[error("{address}: the node there does not describe itself: upgrade it")]
    NoDescription {
        /// The address that was dialed.
        address: String,
    },
    /// The connection opened, but the handshake failed.
    #[error("{address}: the handshake failed: {error}")]
    Greeting {
        /// The address that was dialed.
        address: String,
        /// The underlying error.
        error: String,
    },
}

/// Why a call has no response. The variant decides whether a write may be retried.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum CallError {
    /// The request was not sent, or the peer reported that it had no effect. It is safe to retry.
    #[error("not sent: {0}")]
    NotSent(#[from] NotSent),
    /// The request was sent and no response arrived. It may have taken effect, or may still do so.
    #[error("sent, outcome unknown: {0}")]
    Unknown(#[from] NoResponse),
}

/// Why a call was not sent, or was not executed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum NotSent {
    /// There is currently no connection to that node.
    #[error("not connected")]
    NotConnected,
    /// The connection ended before the request was sent.
    #[error("the connection closed first: {0}")]
    Lost(Lost),
    /// The deadline passed before the request could be queued.
    #[error("the deadline passed first")]
    Deadline,
    /// The request exceeds the message size limit.
    #[error("{bytes} bytes exceed the message size limit ({max})")]
    TooLarge {
        /// The request's size in bytes.
        bytes: usize,
        /// The limit in bytes.
        max: usize,
    },
    /// The peer received the request and did not execute it.
    #[error("the node did not execute it: {0:?}")]
    NotRun(NotRun),
}

/// Why a call that was sent has no response.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum NoResponse {
    /// The connection broke.
    #[error("{0}")]
    Lost(Lost),
    /// The deadline passed, and the call was cancelled on the peer.
    #[error("the deadline passed")]
    Deadline,
    /// The response has no outcome that this version understands.
    #[error("the response cannot be decoded")]
    Malformed,
}

/// Why a message cannot be queued.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum SendError {
    /// The send queue is full, because the peer reads more slowly than this node sends.
    #[error("the queue is full")]
    Full,
    /// There is no connection, or it has closed.
    #[error("not connected")]
    Closed,
    /// The message exceeds the size limit.
    #[error("the message is too large")]
    TooLarge,
}

/// Why the peer port cannot be served.
#[derive(Debug, Error)]
pub enum StartError {
    /// The address cannot be bound.
    #[error("cannot listen for other nodes on {addr}: {source}; choose another address or stop what uses it")]
    Bind {
        /// The listen address.
        addr: std::net::SocketAddr,
        /// The underlying error.
        source: io::Error,
    },
}

/// The result of a request that the peer executed.
#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    /// The encoded response.
    Answer {
        /// The whole response, or the first part of a large one.
        begin: bytes::Bytes,
        /// The remaining parts. They are not concatenated, because no caller needs one buffer.
        rest: Vec<bytes::Bytes>,
    },
    /// An error status to return to the client.
    Status(CallStatus),
}
