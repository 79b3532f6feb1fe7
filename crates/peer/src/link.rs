//! An established connection.

use crate::calls::{CallServer, Caller};
use crate::config::PeerConfig;
use crate::error::{Lost, SendError};
use crate::handler::{Direction, Handler, Remote};
use crate::inbox::Inbox;
use crate::outbox::{Half, Outbox, pump};
use crate::replicate::{Body, PrimaryStream, ReplicaStream};
use crate::reverse::Offers;
use crate::tasks::Tasks;
use crate::traffic::Counted;
use bytes::Bytes;
use futures::FutureExt;
use h2::client::SendRequest;
use h2::server::SendResponse;
use http::{Method, Request, Response, Uri, Version};
use netsy_api::ids::ClusterIdentity;
use netsy_api::peer::{SessionFrame, session_frame};
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, OnceLock};

/// The path of the session stream: the handshake and engine messages.
pub(crate) const SESSION_PATH: &str = "/netsy.peer.Peer/Session";
/// The path of the stream of forwarded requests.
pub(crate) const CALLS_PATH: &str = "/netsy.peer.Peer/Calls";
/// The path of a replication stream.
pub(crate) const REPLICATE_PATH: &str = "/netsy.peer.Peer/Replicate";
/// The path of the stream on which the accepting side forwards requests.
pub(crate) const REVERSE_CALLS_PATH: &str = "/netsy.peer.Peer/ReverseCalls";
/// The path of a replication stream on which the accepting side follows.
pub(crate) const REVERSE_REPLICATE_PATH: &str = "/netsy.peer.Peer/ReverseReplicate";
/// Path of the only request that needs no Hello.
pub(crate) const DESCRIBE_PATH: &str = "/netsy.peer.Peer/Describe";
/// The same request from a node that only tests the connection.
pub(crate) const PROBE_PATH: &str = "/netsy.peer.Peer/Describe?probe";
/// Carries the caller's cluster identity on the session's request.
pub(crate) const CLUSTER_UID_HEADER: &str = "netsy-cluster-uid";

/// A connection that has completed its handshake.
pub(crate) struct Link {
    pub(crate) id: u64,
    pub(crate) remote: Arc<Remote>,
    pub(crate) direction: Direction,
    pub(crate) tasks: Arc<Tasks>,
    pub(crate) session: Arc<Outbox>,
    pub(crate) counted: Counted,
    /// Always set on an outgoing connection. An incoming one gets it when the peer opens the reverse streams.
    pub(crate) client_side: OnceLock<ClientSide>,
}

/// The state for sending requests.
pub(crate) struct ClientSide {
    pub(crate) caller: Arc<Caller>,
    pub(crate) streams: Streams,
    pub(crate) backlog_bytes_max: usize,
    pub(crate) message_bytes_max: usize,
}

/// Where a replica's replication streams come from.
pub(crate) enum Streams {
    /// The dialing side opens them.
    Opened(SendRequest<Bytes>),
    /// The accepting side takes those that the peer offers.
    Offered(Offers),
}

impl Link {
    /// Queues an engine message.
    pub(crate) fn send_engine(&self, message: Bytes) -> Result<(), SendError> {
        let frame = SessionFrame { kind: Some(session_frame::Kind::Engine(message)) };
        self.session.push(&frame).map(|_| ())
    }

    /// Opens a replication stream to the Primary.
    pub(crate) async fn follow(&self) -> Result<PrimaryStream, SendError> {
        let client_side = self.client_side.get().ok_or(SendError::Closed)?;
        let message_bytes_max = client_side.message_bytes_max;
        let (send, body) = match &client_side.streams {
            Streams::Opened(requests) => {
                let (response, send) =
                    open_call(requests, REPLICATE_PATH, None).await.map_err(|_| SendError::Closed)?;
                (send, Body::Expected { response, message_bytes_max })
            }
            Streams::Offered(offers) => {
                let (send, body) = offers.accept().await?;
                (send, Body::Open(Inbox::new(body, message_bytes_max)))
            }
        };

        let outbox = Outbox::new(client_side.backlog_bytes_max, message_bytes_max);
        let pumped = outbox.clone();
        let half = if self.direction == Direction::Incoming { Half::Response } else { Half::Request };
        self.tasks.spawn(Box::pin(async move {
            // The stream's reader gets the error.
            let _ = pump(pumped, send, half).await;
        }));
        Ok(PrimaryStream::new(outbox, body))
    }

    /// Passes the peer's calls in `inbox` to the `handler`, and queues the responses in `outbox`. The end of that stream
    /// ends the connection.
    pub(crate) fn serve_calls(
        &self,
        handler: Arc<dyn Handler>,
        config: &PeerConfig,
        inbox: Inbox,
        outbox: Arc<Outbox>,
    ) {
        let limits = (config.calls_max, config.calls_bytes_max);
        let server = CallServer::new(self.remote.clone(), handler, outbox, self.tasks.clone(), limits);
        self.tasks.spawn_vital(async move { Some(server.serve(inbox).await) });
    }

    /// Passes a replica's stream to the `handler`.
    pub(crate) fn replicate(&self, handler: &dyn Handler, stream: ReplicaStream) {
        let remote = self.remote.clone();
        let work = handler.replicate(&remote, stream);
        self.tasks.spawn(Box::pin(async move {
            if AssertUnwindSafe(work).catch_unwind().await.is_err() {
                tracing::error!(
                    event = "replica_stream_panicked",
                    peer = %remote.node_id,
                    "a replica's stream ended in a panic: please report this"
                );
            }
        }));
    }

    /// Stops sending requests, because the connection is about to close.
    pub(crate) fn stop_calls(&self, lost: &Lost) {
        if let Some(client_side) = self.client_side.get() {
            client_side.caller.freeze(lost);
        }
    }

    /// Closes the session and fails all pending calls.
    pub(crate) fn close(&self, lost: &Lost) {
        self.session.close();
        if let Some(client_side) = self.client_side.get() {
            client_side.caller.close(lost);
        }
    }
}

/// Accepts a gRPC stream that the peer has opened. `None` if the peer has cancelled it.
pub(crate) fn send_response_headers(respond: &mut SendResponse<Bytes>) -> Option<h2::SendStream<Bytes>> {
    let mut response = Response::new(());
    let content_type = http::HeaderValue::from_static("application/grpc");
    response.headers_mut().insert(http::header::CONTENT_TYPE, content_type);
    respond.send_response(response, false).ok()
}

/// Opens a gRPC stream to `path`.
pub(crate) async fn open_call(
    requests: &SendRequest<Bytes>,
    path: &'static str,
    cluster_uid: Option<ClusterIdentity>,
) -> Result<(h2::client::ResponseFuture, h2::SendStream<Bytes>), h2::Error> {
    let mut requests = requests.clone().ready().await?;
    let mut request = Request::new(());
    *request.method_mut() = Method::POST;
    *request.version_mut() = Version::HTTP_2;
    let mut uri = http::uri::Parts::default();
    uri.scheme = Some(http::uri::Scheme::HTTP);
    uri.authority = Some(http::uri::Authority::from_static("netsy"));
    uri.path_and_query = Some(http::uri::PathAndQuery::from_static(path));
    if let Ok(uri) = Uri::from_parts(uri) {
        *request.uri_mut() = uri;
    }
    let headers = request.headers_mut();
    headers.insert(http::header::CONTENT_TYPE, http::HeaderValue::from_static("application/grpc"));
    headers.insert(http::header::TE, http::HeaderValue::from_static("trailers"));
    if let Some(uid) = cluster_uid.and_then(|uid| uid.to_string().parse().ok()) {
        headers.insert(CLUSTER_UID_HEADER, uid);
    }
    requests.send_request(request, false)
}
