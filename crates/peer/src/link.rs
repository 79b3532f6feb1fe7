//! An established connection.

use crate::calls::Caller;
use crate::error::{Lost, SendError};
use crate::handler::{Direction, Remote};
use crate::outbox::{Outbox, pump};
use crate::replicate::{Body, PrimaryStream};
use crate::tasks::Tasks;
use crate::traffic::Counted;
use bytes::Bytes;
use h2::client::SendRequest;
use http::{Method, Request, Uri, Version};
use netsy_api::ids::ClusterUid;
use netsy_api::peer::{SessionFrame, session_frame};
use std::sync::Arc;

/// The path of the session stream: the handshake and engine messages.
pub(crate) const SESSION_PATH: &str = "/netsy.peer.Peer/Session";
/// The path of the stream of forwarded requests.
pub(crate) const CALLS_PATH: &str = "/netsy.peer.Peer/Calls";
/// The path of a replication stream.
pub(crate) const REPLICATE_PATH: &str = "/netsy.peer.Peer/Replicate";
/// Path of the only request that needs no Hello.
pub(crate) const DESCRIBE_PATH: &str = "/netsy.peer.Peer/Describe";
/// Carries the caller's cluster identity on the session's request. Older releases ignore it.
pub(crate) const CLUSTER_UID_HEADER: &str = "netsy-cluster-uid";

/// A connection that has completed its handshake.
pub(crate) struct Link {
    pub(crate) id: u64,
    pub(crate) remote: Arc<Remote>,
    pub(crate) direction: Direction,
    pub(crate) tasks: Arc<Tasks>,
    pub(crate) session: Arc<Outbox>,
    pub(crate) counted: Counted,
    /// Set only on outgoing connections.
    pub(crate) client_side: Option<ClientSide>,
}

/// The state for sending requests, which only the dialing side does.
pub(crate) struct ClientSide {
    pub(crate) caller: Arc<Caller>,
    pub(crate) requests: SendRequest<Bytes>,
    pub(crate) backlog_bytes_max: usize,
    pub(crate) message_bytes_max: usize,
}

impl Link {
    /// Queues an engine message.
    pub(crate) fn send_engine(&self, message: Bytes) -> Result<(), SendError> {
        let frame = SessionFrame { kind: Some(session_frame::Kind::Engine(message)) };
        self.session.push(&frame).map(|_| ())
    }

    /// Opens a replication stream to the Primary.
    pub(crate) async fn follow(&self) -> Result<PrimaryStream, SendError> {
        let client_side = self.client_side.as_ref().ok_or(SendError::Closed)?;
        let (response, send) =
            open_call(&client_side.requests, REPLICATE_PATH, None).await.map_err(|_| SendError::Closed)?;
        let outbox = Outbox::new(client_side.backlog_bytes_max, client_side.message_bytes_max);
        let pumped = outbox.clone();
        self.tasks.spawn(Box::pin(async move {
            // The stream's reader gets the error.
            let _ = pump(pumped, send, false).await;
        }));
        Ok(PrimaryStream::new(outbox, Body::Expected { response, message_bytes_max: client_side.message_bytes_max }))
    }

    /// Stops sending requests, because the connection is about to close.
    pub(crate) fn stop_calls(&self, lost: &Lost) {
        if let Some(client_side) = &self.client_side {
            client_side.caller.freeze(lost);
        }
    }

    /// Closes the session and fails all pending calls.
    pub(crate) fn close(&self, lost: &Lost) {
        self.session.close();
        if let Some(client_side) = &self.client_side {
            client_side.caller.close(lost);
        }
    }
}

/// Opens a gRPC stream to `path`.
pub(crate) async fn open_call(
    requests: &SendRequest<Bytes>,
    path: &'static str,
    cluster_uid: Option<ClusterUid>,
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
