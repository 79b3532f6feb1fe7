//! From sockets to calls: accepting connections, detecting HTTP/1 or HTTP/2, driving and draining them.

mod accept_queue;
mod authority;
pub(crate) mod connection;
pub(crate) mod exchange;
mod frame_meter;
pub(crate) mod handshake;
mod http1;
pub(crate) mod listener;
mod ping_policy;
pub(crate) mod refusals;
pub(crate) mod request_budget;
pub(crate) mod shared;
pub(crate) mod stall;
#[cfg(test)]
pub(crate) mod test_acceptor;
#[cfg(test)]
mod tests;
pub(crate) mod wire;

use bytes::Bytes;
use exchange::{Content, Exchange};
use futures::future::BoxFuture;
use h2::RecvStream;
use h2::server::SendResponse;
use http::{Request, Response};
use netsy_node::ResponseBudget;
use request_budget::RequestBudget;
use shared::ConnShared;
use std::sync::Arc;

/// A request that has just arrived over HTTP/2.
pub(crate) struct Incoming {
    pub(crate) head: http::request::Parts,
    pub(crate) body: RecvStream,
    pub(crate) send: SendResponse<Bytes>,
    pub(crate) shared: Arc<ConnShared>,
}

/// How to schedule a call. Its future sends the response itself, and never panics.
pub(crate) enum Work {
    /// Likely to finish immediately: the connection's task polls it at once, and queues it only if it is pending.
    Here(BoxFuture<'static, ()>),
    /// Certain to wait, for a commit or for the client. It is queued in the connection's task, which sends all
    /// responses that become ready together in one write.
    Queued(BoxFuture<'static, ()>),
}

/// The handlers for a connection's requests.
pub(crate) trait Routes: Send + Sync + Sized + 'static {
    /// Starts a call. Must not block.
    fn start(self: &Arc<Self>, incoming: Incoming) -> Work;

    /// The budget that responses on these routes count against, if any.
    fn response_budget(&self) -> Option<Arc<ResponseBudget>> {
        None
    }

    /// The budget for a new connection's unfinished requests. By default it is not shared.
    fn request_budget(&self) -> Arc<RequestBudget> {
        Arc::default()
    }

    /// Whether the node cannot apply, so that gRPC clients should move to another.
    fn is_stalled(&self) -> bool {
        false
    }

    /// Responds to a plain HTTP request, ignoring its body.
    fn http(self: Arc<Self>, request: Request<()>) -> BoxFuture<'static, Response<Bytes>>;

    /// Responds to an HTTP request that may have a body, or a streamed response.
    fn exchange(self: Arc<Self>, exchange: Exchange) -> BoxFuture<'static, Response<Content>> {
        exchange.without_body(self)
    }
}
