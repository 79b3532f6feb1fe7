//! Plain HTTP/1 on the same port: the JSON gateway, health, version and metrics.

use super::Routes;
use super::connection::ConnectionLimits;
use super::exchange::{Content, Exchange, Session};
use super::shared::{Client, ConnShared, until_draining};
use super::stall;
use super::wire::Wire;
use bytes::Bytes;
use futures::{FutureExt, Stream, StreamExt, TryStreamExt};
use http::Request;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Empty, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::service::service_fn;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::{TokioIo, TokioTimer};
use netsy_service::body::LongBody;
use parking_lot::Mutex;
use std::future::Future;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;

/// The limit on a request's line and headers.
const HEAD_BYTES_MAX: usize = 64 << 10;

/// Serves HTTP/1 on `wire` until the client disconnects or a drain completes.
pub(super) async fn serve<S, R>(
    wire: Wire<S>,
    routes: Arc<R>,
    limits: &ConnectionLimits,
    client: Client,
    drain: watch::Receiver<bool>,
) -> io::Result<()>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    R: Routes,
{
    wire.write_through();
    let got_request = Arc::new(AtomicBool::new(false));
    let got_request_flag = got_request.clone();
    let shared = ConnShared::new(client, drain.clone(), routes.request_budget(), routes.response_budget());
    let service_wire = wire.clone();
    let upgrade: Arc<Mutex<Option<(OnUpgrade, Session)>>> = Arc::default();
    let upgrade_slot = upgrade.clone();

    let service = service_fn(move |mut request: Request<Incoming>| {
        got_request_flag.store(true, Ordering::Relaxed);
        let on_upgrade = hyper::upgrade::on(&mut request);
        let (head, body) = request.into_parts();
        let wire = service_wire.clone();
        // Go's server also takes a half-close for a disconnect. A pipelined request means that the client is still there.
        let disconnected = std::future::poll_fn(move |cx| match wire.poll_peek(cx, |next| !next.is_empty()) {
            Poll::Ready(Err(_)) => Poll::Ready(()),
            Poll::Ready(Ok(_)) | Poll::Pending => Poll::Pending,
        });
        let body = body.into_data_stream().map_err(drop).boxed();
        let exchange = Exchange { head, body, disconnected: disconnected.boxed(), shared: shared.clone() };
        let shared = shared.clone();
        let upgrade_slot = upgrade_slot.clone();
        let into_body = move |content| match content {
            Content::Whole(bytes) => Full::new(bytes).map_err(|never| never).boxed_unsync(),
            Content::Long(long) => chunked(pieces(long, shared)),
            Content::Stream(items) => chunked(items.map(Ok)),
            Content::Upgrade(session) => {
                *upgrade_slot.lock() = Some((on_upgrade, session));
                Empty::new().map_err(|never| never).boxed_unsync()
            }
        };
        routes.clone().exchange(exchange).map(|response| Ok::<_, !>(response.map(into_body)))
    });

    let mut connection = pin!(
        hyper::server::conn::http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(limits.idle_timeout)
            .max_buf_size(HEAD_BYTES_MAX)
            // A client that half-closes, as busybox's `nc` does at the end of its input, still waits for the response.
            .half_close(true)
            .serve_connection(TokioIo::new(wire), service)
            .with_upgrades()
    );
    let mut drain_begun = pin!(until_draining(drain));
    // The first request needs its own timer: hyper has one header timeout for all requests, which includes idle time.
    let mut first_request_timer = pin!(tokio::time::sleep(limits.handshake_timeout));
    let mut draining = false;
    std::future::poll_fn(|cx| {
        if !draining && drain_begun.as_mut().poll(cx).is_ready() {
            draining = true;
            connection.as_mut().graceful_shutdown();
        }
        let served = connection.as_mut().poll(cx).map_err(io::Error::other);
        let awaits_first_request = served.is_pending() && !got_request.load(Ordering::Relaxed);
        if awaits_first_request && first_request_timer.as_mut().poll(cx).is_ready() {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        served
    })
    .await?;

    // The session runs in the connection's task, so that the connection limit and the drain apply to it.
    let Some((on_upgrade, session)) = upgrade.lock().take() else { return Ok(()) };
    let Some(upgraded) = on_upgrade.now_or_never() else { return Ok(()) };
    session(upgraded.map_err(io::Error::other)?).await;
    Ok(())
}

fn chunked(items: impl Stream<Item = io::Result<Bytes>> + Send + 'static) -> UnsyncBoxBody<Bytes, io::Error> {
    StreamBody::new(items.map_ok(Frame::data)).boxed_unsync()
}

/// The pieces of `long`. They come from a task, because hyper does not poll a body while its client is not reading.
fn pieces(mut long: Box<LongBody>, shared: Arc<ConnShared>) -> impl Stream<Item = io::Result<Bytes>> {
    let (sender, receiver) = mpsc::channel(1);
    let produce = tokio::spawn(async move {
        while let Some(piece) = long.pieces.next().await {
            let piece = piece.map_err(|status| io::Error::other(status.message))?;
            tokio::select! {
                biased;
                sent = sender.send(piece) => sent.map_err(|_| io::ErrorKind::BrokenPipe)?,
                () = stall::stream_evicted(&shared, &mut long.reservation, long.length) => {
                    return Err(io::Error::other("the client stopped reading and response memory is exhausted"));
                }
            }
        }
        Ok(())
    });
    // An error makes hyper close the connection without the last chunk, so the client knows that the body is incomplete.
    let failure = produce.into_stream().filter_map(|ended| {
        let ended: io::Result<()> = ended.map_err(io::Error::other).flatten();
        std::future::ready(ended.err().map(Err))
    });
    ReceiverStream::new(receiver).map(Ok).chain(failure)
}
