//! Plain HTTP/1 on the same port: the JSON gateway, health, version and metrics.

use super::Routes;
use super::connection::ConnectionLimits;
use super::exchange::{Content, Exchange};
use super::shared::{Client, ConnShared};
use super::stall;
use super::wire::Wire;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, TryStreamExt};
use http::{Request, Response};
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use std::convert::Infallible;
use std::future::Future;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;

/// The limit on a request's line and headers.
const HEAD_BYTES_MAX: usize = 64 << 10;

/// Serves HTTP/1 on `wire` until the client disconnects or a drain completes.
pub(super) async fn serve<S, R>(
    wire: Wire<S>,
    routes: Arc<R>,
    limits: &ConnectionLimits,
    client: Client,
    mut drain: watch::Receiver<bool>,
) -> io::Result<()>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    R: Routes,
{
    wire.write_through();
    let got_request = Arc::new(AtomicBool::new(false));
    let got_request_flag = got_request.clone();
    let shared = ConnShared::new(client, drain.clone(), routes.request_budget(), routes.response_budget());
    let peeked = wire.clone();
    let connection_shared = shared.clone();
    let blocked = Arc::new(AtomicBool::new(false));
    let wire = Watched { wire, blocked: blocked.clone() };
    let service = service_fn(move |request: Request<Incoming>| {
        got_request_flag.store(true, Ordering::Relaxed);
        let (head, body) = request.into_parts();
        let wire = peeked.clone();
        // Go's server also takes a half-close for a disconnect. A pipelined request means that the client is still there.
        let disconnected = std::future::poll_fn(move |cx| match wire.poll_peek(cx, |next| !next.is_empty()) {
            Poll::Ready(Err(_)) => Poll::Ready(()),
            Poll::Ready(Ok(_)) | Poll::Pending => Poll::Pending,
        });
        let body = body.into_data_stream().map_err(drop).boxed();
        let exchange = Exchange { head, body, disconnected: disconnected.boxed(), shared: shared.clone() };
        routes.clone().exchange(exchange).map(|response| {
            Ok::<_, Infallible>(Response::map(response, |content| match content {
                Content::Whole(bytes) => Full::<Bytes>::new(bytes).boxed_unsync(),
                Content::Stream(items) => StreamBody::new(items.map(|item| Ok(Frame::data(item)))).boxed_unsync(),
            }))
        })
    });
    let mut connection = pin!(
        hyper::server::conn::http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(limits.idle_timeout)
            .max_buf_size(HEAD_BYTES_MAX)
            // A client that half-closes, as busybox's `nc` does at the end of its input, still waits for the response.
            .half_close(true)
            .serve_connection(TokioIo::new(wire), service)
    );
    let mut drained = pin!(async move {
        // An error means that the server is gone, which counts as draining.
        let _ = drain.wait_for(|&draining| draining).await;
    });
    // The first request needs its own timer: hyper has one header timeout for all requests, which includes idle time.
    let mut first_request_timer = pin!(tokio::time::sleep(limits.handshake_timeout));
    let mut draining = false;
    let mut eviction: Option<BoxFuture<'static, ()>> = None;
    std::future::poll_fn(|cx| {
        if !draining && drained.as_mut().poll(cx).is_ready() {
            draining = true;
            connection.as_mut().graceful_shutdown();
        }
        let served = connection.as_mut().poll(cx).map_err(io::Error::other);
        if served.is_pending()
            && !got_request.load(Ordering::Relaxed)
            && first_request_timer.as_mut().poll(cx).is_ready()
        {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        if served.is_pending() && blocked.swap(false, Ordering::Relaxed) {
            let evicted = eviction.get_or_insert_with(|| stall::response_evicted(connection_shared.clone()).boxed());
            if evicted.poll_unpin(cx).is_ready() {
                return Poll::Ready(Err(io::Error::other(
                    "the client stopped reading and response memory is exhausted",
                )));
            }
        } else {
            eviction = None;
        }
        served
    })
    .await
}

/// Notes when a write has to wait for the client.
struct Watched<S> {
    wire: Wire<S>,
    blocked: Arc<AtomicBool>,
}

impl<S> Watched<S> {
    fn note<T>(&self, written: Poll<T>) -> Poll<T> {
        self.blocked.fetch_or(written.is_pending(), Ordering::Relaxed);
        written
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for Watched<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.wire).poll_read(cx, buf)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Watched<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.wire).poll_write(cx, bytes);
        self.note(written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.wire).poll_flush(cx);
        self.note(flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.wire).poll_shutdown(cx)
    }
}
