//! An HTTP request body and a channel as the two halves of a call.

use super::splitter::Splitter;
use super::transcode::Transcoder;
use crate::transport::refusals::log_refusal;
use crate::transport::shared::HeldBytes;
use bytes::Bytes;
use futures::channel::mpsc::Sender;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, SinkExt, StreamExt, TryFutureExt};
use netsy_service::body::Body;
use netsy_service::errors::cancelled;
use netsy_service::frames::Frames;
use netsy_service::status::{Code, Status};
use netsy_service::stream::{Requests, Responses};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

/// The JSON objects of a request body.
pub(super) struct JsonRequests {
    pub(super) body: BoxStream<'static, Result<Bytes, ()>>,
    pub(super) splitter: Splitter,
    pub(super) transcoder: Transcoder,
    pub(super) held: HeldBytes,
    /// An empty body stands for one empty request.
    pub(super) needs_request: bool,
    pub(super) has_read: bool,
    pub(super) ignores_rest: bool,
    /// Set at the end of the body.
    pub(super) ended: Arc<AtomicBool>,
}

impl Requests for JsonRequests {
    /// As in etcd, malformed data after a request ends the requests, and the responses go on.
    fn poll_encoded(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        if !self.ignores_rest {
            match ready!(self.poll_next(cx)) {
                Err(status) if self.has_read && status.code == Code::InvalidArgument => {
                    log_refusal(self.held.shared().peer, &status);
                    self.ignores_rest = true;
                }
                next => {
                    self.has_read = true;
                    return Poll::Ready(next);
                }
            }
        }
        self.poll_ignore_rest(cx).map_ok(|()| None)
    }
}

impl JsonRequests {
    /// Reads to the end of the body, after which a disconnect can be detected.
    pub(super) fn poll_ignore_rest(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Status>> {
        self.splitter.clear();
        self.held.release();
        while !self.ended.load(Ordering::Relaxed) {
            let data = ready!(self.body.poll_next_unpin(cx)).transpose().map_err(|()| cancelled())?;
            self.ended.store(data.is_none(), Ordering::Relaxed);
        }
        Poll::Ready(Ok(()))
    }

    /// The next request, in protobuf. If the call needs a request, a body without one counts as an empty request.
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        loop {
            if let Some(json) = self.splitter.next()? {
                self.held.release();
                self.needs_request = false;
                return Poll::Ready(self.transcoder.request(&json).map(Some));
            }

            if self.ended.load(Ordering::Relaxed) {
                return Poll::Ready(if self.splitter.is_inside() {
                    Err(Status::new(Code::InvalidArgument, "netsy: the request ends inside a JSON object"))
                } else {
                    Ok(std::mem::take(&mut self.needs_request).then(Bytes::new))
                });
            }

            // Partial requests share the node's memory budget, so another connection can evict this request while it
            // waits.
            let Poll::Ready(next) = self.body.poll_next_unpin(cx) else { return self.held.poll_evicted(cx).map(Err) };
            match next {
                Some(data) => {
                    let data = data.map_err(|()| cancelled())?;
                    self.held.add(data.len())?;
                    self.splitter.push(&data);
                }
                None => self.ended.store(true, Ordering::Relaxed),
            }
        }
    }
}

/// Passes whole responses to the stream that converts them. The call is dropped when the client is gone.
pub(super) struct JsonResponses(pub(super) Sender<Result<Vec<Body>, Status>>);

impl Responses for JsonResponses {
    fn poll_send(&mut self, cx: &mut Context<'_>, framed: &mut Frames) -> Poll<Result<(), Status>> {
        ready!(self.0.poll_ready(cx)).map_err(|_| cancelled())?;
        Poll::Ready(self.0.start_send(Ok(framed.take_messages())).map_err(|_| cancelled()))
    }

    fn send_body(&mut self, body: Body) -> BoxFuture<'_, Result<(), Status>> {
        self.0.feed(Ok(vec![body])).map_err(|_| cancelled()).boxed()
    }

    fn poll_gone(&mut self, _: &mut Context<'_>) -> Poll<()> {
        Poll::Pending
    }
}
