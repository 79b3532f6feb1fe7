//! The wrapper around every handler: it reads the request, handles deadlines, metrics and panics, and sends the
//! response.

use super::message::MessageReader;
use super::reply::Responder;
use super::status::{Code, Status};
use super::streaming::{CallContext, RequestStream, ResponseSink};
use crate::metrics::Metrics;
use crate::transport::Incoming;
use crate::transport::refusals::log_denial;
use crate::transport::shared::{ConnShared, Counted};
use bytes::Bytes;
use futures::FutureExt;
use h2::server::SendResponse;
use http::HeaderMap;
use netsy_node::trace::within;
use netsy_service::body::Body;
use netsy_service::errors::{cancelled, no_message, panicked};
use netsy_service::rpc::{Flow, Rpc};
use netsy_service::{Metadata, span};
use pin_project_lite::pin_project;
use prost::Message;
use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::Instant;

/// Limits on one request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CallLimits {
    /// A longer message is rejected before it is read.
    pub(crate) message_bytes_max: usize,
}

/// A call with its headers parsed.
pub(crate) struct Call {
    pub(crate) incoming: Incoming,
    /// The client's `grpc-timeout`.
    pub(crate) timeout: Option<Duration>,
    /// Whether its messages may be compressed.
    pub(crate) gzip: bool,
}

impl Call {
    /// A call without a timeout or compression.
    #[cfg(test)]
    pub(crate) fn plain(incoming: Incoming) -> Self {
        Self { incoming, timeout: None, gzip: false }
    }
}

/// State shared by all calls of a server.
pub(crate) trait CallSite: Send + Sync + 'static {
    /// The server's metrics.
    fn metrics(&self) -> &Metrics;

    /// The limits on each call.
    fn limits(&self) -> CallLimits;

    /// Checks a call's headers, once its request is known to be well-formed.
    fn admit(&self, flow: Flow, headers: &HeaderMap) -> Result<(), Status>;
}

/// Runs a unary call to completion.
///
/// State that lives across awaits is created outside the future. A future stores a value twice if it is moved inside
/// it, and every call's future is copied to the heap.
pub(crate) fn unary<S: CallSite>(
    site: Arc<S>,
    call: Call,
    rpc: Rpc,
    handle: impl AsyncFnOnce(&S, Metadata, Bytes) -> Result<Body, Status>,
) -> impl Future<Output = ()> {
    let started = Instant::now();
    let Call { incoming: Incoming { head, body, send, shared }, timeout, gzip } = call;
    let headers = head.headers;
    let span = span::begin(rpc, &headers);
    let counted = Counted::unary(&shared);

    let bytes_max = if rpc == Rpc::WritePlan { netsy_api::plan::BYTES_MAX } else { site.limits().message_bytes_max };
    let mut reader = MessageReader::new(body, gzip, shared.clone(), bytes_max);
    let mut responder = Responder { send, shared: shared.clone() };

    async move {
        let _counted = counted;
        let open_call = site.metrics().begin(rpc, started);

        let work = AssertUnwindSafe(async {
            let bytes = reader.next().await?.ok_or_else(no_message)?;
            site.metrics().received(rpc);
            if let Some(span) = &span {
                span.set("netsy.request_bytes", bytes.len() as i64);
            }

            // Checks the `client-api-version` header and counts the request. It does not authenticate or throttle.
            site.admit(rpc.flow(), &headers)?;
            // Over a slow link, receiving a plan could take all of the server's timeout.
            let started = if rpc == Rpc::WritePlan { Instant::now() } else { started };
            handle(&site, metadata(&headers, started, timeout, &shared), bytes).await
        })
        .catch_unwind();

        // An abandoned list, wait or scan ends early. A write happens anyway, and a hash would keep its thread.
        let is_cancellable = matches!(rpc, Rpc::Range | Rpc::Lock | Rpc::Campaign | Rpc::OperatorUsage);
        let caller = is_cancellable.then_some(&mut responder.send);
        let outcome = UntilCancelled { work: within(span.clone(), work), caller }
            .await
            .unwrap_or_else(|_| Err(panicked(site.metrics(), rpc)));

        let code = match &outcome {
            Ok(_) => {
                site.metrics().sent(rpc);
                Code::Ok
            }
            Err(status) => {
                log_denial(shared.peer, rpc, status);
                status.code
            }
        };
        open_call.ended(code);
        span::record_status(span.as_ref(), code);
        responder.finish(outcome).await;
    }
}

/// Runs a streaming call to completion. Admission depends only on its headers. A bidirectional stream sends its
/// response headers immediately, as some clients wait for them before they send a request.
/// `admit` checks the `client-api-version` header, and does not authenticate or throttle.
pub(crate) fn streaming<S: CallSite, Req: Message + Default>(
    site: Arc<S>,
    call: Call,
    rpc: Rpc,
    handle: impl AsyncFnOnce(&S, CallContext, Metadata, RequestStream<Req>, &mut ResponseSink) -> Result<(), Status>,
) -> impl Future<Output = ()> {
    let started = Instant::now();
    let Call { incoming: Incoming { head, body, send, shared }, gzip, .. } = call;
    let span = span::begin(rpc, &head.headers);
    let counted = Counted::stream(&shared);
    let reader = MessageReader::new(body, gzip, shared.clone(), site.limits().message_bytes_max);

    // Drop the headers now, as a stream can be long-lived.
    let admitted = site.admit(rpc.flow(), &head.headers);
    let metadata = metadata(&head.headers, started, None, &shared);
    let peer = shared.peer;
    let context = CallContext { require_leader: metadata.require_leader, peer, drain: shared.drain.clone() };
    let mut sink = ResponseSink::new(send, shared);

    async move {
        let _counted = counted;
        let open_call = site.metrics().begin(rpc, started);

        let work = AssertUnwindSafe(async {
            admitted?;
            if rpc.flow() == Flow::BidiStream {
                sink.open()?;
            }
            handle(&site, context, metadata, RequestStream::new(reader), &mut sink).await
        })
        .catch_unwind();
        let outcome = within(span.clone(), work).await.unwrap_or_else(|_| Err(panicked(site.metrics(), rpc)));

        if let Err(status) = &outcome {
            log_denial(peer, rpc, status);
        }
        let code = outcome.as_ref().err().map_or(Code::Ok, |status| status.code);
        open_call.ended(code);
        span::record_status(span.as_ref(), code);
        sink.finish(&outcome).await;
    }
}

/// Reads the metadata that the request layer needs.
pub(crate) fn metadata(
    headers: &HeaderMap,
    started: Instant,
    timeout: Option<Duration>,
    shared: &ConnShared,
) -> Metadata {
    let token =
        headers.get("token").or_else(|| headers.get(http::header::AUTHORIZATION)).filter(|token| !token.is_empty());
    Metadata {
        started,
        timeout,
        require_leader: headers.get("hasleader").is_some_and(|value| value.as_bytes() == b"true"),
        token: token.map(|token| Bytes::copy_from_slice(token.as_bytes())),
        connection: shared.connection.clone(),
    }
}

pin_project! {
    /// Cancels `work` when the client resets the stream, if `caller` is set.
    struct UntilCancelled<'a, F> {
        #[pin]
        work: F,
        caller: Option<&'a mut SendResponse<Bytes>>,
    }
}

impl<F: Future<Output = std::thread::Result<Result<Body, Status>>>> Future for UntilCancelled<'_, F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        if let Poll::Ready(done) = this.work.poll(cx) {
            return Poll::Ready(done);
        }
        match this.caller {
            Some(caller) => caller.poll_reset(cx).map(|_| Ok(Err(cancelled()))),
            None => Poll::Pending,
        }
    }
}
