//! The two halves of a streaming call, as a transport provides them.

use crate::body::Body;
use crate::errors::no_message;
use crate::frames::Frames;
use crate::request::decode;
use crate::status::Status;
use bytes::Bytes;
use futures::future::BoxFuture;
use prost::Message;
use std::future::poll_fn;
use std::task::{Context, Poll};

/// The requests of one call.
pub trait Requests: Send {
    /// The next encoded request, or `None` after the client's half-close.
    fn poll_encoded(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>>;

    /// No more requests will be read, although the call continues. Releases a partly received one.
    fn close(&mut self) {}
}

/// The responses of one call. An error means that the client is gone.
///
/// A handler may return in the middle of a message. The transport completes that message before it sends the status.
pub trait Responses: Send {
    /// Sends a non-empty prefix of `framed` and removes it from there.
    fn poll_send(&mut self, cx: &mut Context<'_>, framed: &mut Frames) -> Poll<Result<(), Status>>;

    /// Sends one response, under the response budget.
    fn send_body(&mut self, body: Body) -> BoxFuture<'_, Result<(), Status>>;

    /// Ready once the client has abandoned the call.
    fn poll_gone(&mut self, cx: &mut Context<'_>) -> Poll<()>;
}

/// The only request of a call, already received.
impl Requests for Option<Bytes> {
    fn poll_encoded(&mut self, _: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        Poll::Ready(Ok(self.take()))
    }
}

impl dyn Requests + '_ {
    pub(crate) fn poll_next<M: Message + Default>(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<M>, Status>> {
        self.poll_encoded(cx).map(|encoded| encoded?.map(decode).transpose())
    }

    /// Cancel-safe.
    pub(crate) async fn next<M: Message + Default>(&mut self) -> Result<Option<M>, Status> {
        poll_fn(|cx| self.poll_next(cx)).await
    }

    /// The only request of a server-streaming call.
    pub(crate) async fn single<M: Message + Default>(&mut self) -> Result<M, Status> {
        self.next().await?.ok_or_else(no_message)
    }
}

impl dyn Responses + '_ {
    pub(crate) async fn gone(&mut self) {
        poll_fn(|cx| self.poll_gone(cx)).await;
    }
}
