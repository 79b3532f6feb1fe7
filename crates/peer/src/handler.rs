//! The interface through which a node receives its peers' messages and connection events.

use crate::error::{DialError, Lost};
use crate::replicate::ReplicaStream;
use bytes::Bytes;
use futures::future::BoxFuture;
use netsy_api::ids::{ClusterIdentity, Incarnation, NodeId, Session};
use netsy_api::peer::{CallStatus, NotRun};
use std::collections::HashMap;
use std::error::Error;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// This node's identity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalNode {
    /// The cluster's name.
    pub cluster_id: String,
    /// This node's ID.
    pub node_id: NodeId,
    /// The ID of its database (R11).
    pub incarnation: Incarnation,
    /// The ID of this process (R1).
    pub session: Session,
}

/// A connected peer, as its Hello or Welcome describes it. With TLS, its certificate confirms the node ID.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Remote {
    /// The peer's node ID.
    pub node_id: NodeId,
    /// The ID of its database (R11).
    pub incarnation: Incarnation,
    /// The ID of its process (R1).
    pub session: Session,
    /// The negotiated protocol version.
    pub version: u32,
    /// Its release.
    pub software: String,
    /// The remote address of the connection.
    pub addr: SocketAddr,
}

/// Which side opened a connection. Each side sends its requests over its own connection, if that is up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// This node opened it.
    Outgoing,
    /// The peer opened it.
    Incoming,
}

/// A change in a peer's connections. Two nodes have up to two, one opened by each.
#[derive(Clone, Debug)]
pub enum PeerEvent {
    /// A connection was established.
    Up {
        /// The peer.
        remote: Arc<Remote>,
        /// Which side opened it.
        direction: Direction,
    },
    /// A connection ended.
    Down {
        /// The peer.
        remote: Arc<Remote>,
        /// Which side had opened it.
        direction: Direction,
        /// The reason. A crash causes [`Lost::Broken`] within milliseconds.
        lost: Lost,
        /// No connection remains with that process, or with a later process of the same node.
        last: bool,
    },
    /// A connection attempt failed. It is retried after a backoff.
    Unreachable {
        /// The node that was dialed.
        node_id: NodeId,
        /// The reason. [`DialError::ConnectionRefused`] means that its machine is up, but nothing is listening.
        error: DialError,
        /// The peer is alive nevertheless: a connection that it opened is up.
        connected: bool,
    },
    /// The peer responded to a ping, which is sent every [`keepalive_after`](crate::PeerConfig::keepalive_after) on the
    /// outgoing connection.
    RoundTrip {
        /// The peer.
        node_id: NodeId,
        /// The round-trip time.
        took: Duration,
    },
}

/// A client's request that one node forwards to another.
#[derive(Clone, Debug)]
pub struct ForwardRequest {
    /// The gRPC method, as `/package.Service/Method`.
    pub path: String,
    /// The encoded request.
    pub body: Bytes,
    /// The client's deadline.
    pub deadline: Instant,
    /// The [`Identity`](netsy_net::Identity) in the client's certificate, as a URI; empty without TLS.
    pub client: String,
    /// etcd's `hasleader` metadata: fail instead of waiting for a Primary.
    pub require_leader: bool,
    /// The claims of the client's auth token, or where a client without a name is, or empty.
    pub token: String,
    /// The headers that propagate the trace context, or empty if the request is not traced.
    pub trace: HashMap<String, String>,
}

/// A handler's response to a forwarded request.
#[derive(Clone, Debug, PartialEq)]
pub enum ForwardReply {
    /// The encoded response.
    Answer(Bytes),
    /// An error status to return to the client.
    Status(CallStatus),
    /// The request had no effect and never will, so the sender may retry it elsewhere.
    NotRun(NotRun),
}

/// Receives the messages and connection events of all peers.
///
/// Methods run in the connection's task and delay its other messages, so they must not block or compute for long. Their
/// futures are polled in that task too, which lets responses that are ready together share a system call. A future is
/// dropped when the peer cancels the call or the connection ends. A panic affects only that connection.
pub trait Handler: Send + Sync + 'static {
    /// Decides whether a process that passed the handshake belongs to this cluster. Both ends call it, and nothing of
    /// the connection is delivered before it returns. The error is logged and sent to a caller.
    fn admit(&self, _remote: &Remote) -> BoxFuture<'static, Result<(), Box<dyn Error + Send + Sync>>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// The identity of this node's cluster. A caller that presents another one is refused.
    fn cluster_uid(&self) -> Option<ClusterIdentity> {
        None
    }

    /// A node of another cluster with the same name expected a member with this node's ID here, and was refused.
    fn claimed(&self, _by: &Remote, _cluster_uid: ClusterIdentity) {}

    /// The response to [`describe`](crate::describe). Whoever passes TLS can request it.
    fn describe(&self) -> Bytes {
        Bytes::new()
    }

    /// The response to [`probe`](crate::probe).
    fn describe_for_probe(&self) -> Bytes {
        self.describe()
    }

    /// The JSON of etcd's `GET /members`, or `None` while the node starts. Whoever passes TLS can request it.
    fn members(&self) -> BoxFuture<'static, Option<Bytes>> {
        Box::pin(std::future::ready(None))
    }

    /// Handles an engine message, which [`message_wire`](crate::message_wire)
    /// decodes. The messages of one connection arrive in order.
    fn engine(&self, from: &Arc<Remote>, message: Bytes);

    /// Handles a client's request that `from` forwarded.
    fn forward(&self, from: &Arc<Remote>, request: ForwardRequest) -> BoxFuture<'static, ForwardReply>;

    /// Serves a replica's replication stream, whose first frame is a Follow. Dropping the stream ends it.
    fn replicate(&self, from: &Arc<Remote>, stream: ReplicaStream) -> BoxFuture<'static, ()>;

    /// Handles a connection event.
    fn event(&self, event: PeerEvent);
}
