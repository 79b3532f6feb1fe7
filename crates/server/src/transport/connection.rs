//! Drives one HTTP/2 connection: accepts its calls, runs most of them in its own task, and batches their responses into
//! few writes.

use super::ping_policy::{PingPolicy, WITH_CALLS};
use super::shared::{Client, ConnShared, until_draining};
use super::wire::Wire;
use super::{Incoming, Routes, Work, stall};
use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use h2::server::{Connection, SendResponse};
use h2::{Ping, PingPong, Reason};
use netsy_service::rpc::Rpc;
use std::future::{Future, poll_fn};
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio::time::{Sleep, sleep};

/// How long the client has to close its side after the final GOAWAY.
///
/// Meanwhile its data is read and discarded. Unread data would make the kernel send a TCP reset, which can discard the
/// GOAWAY or fail the client's next write before it reads. The client would then not know that it can retry elsewhere.
const LINGER: Duration = Duration::from_secs(1);

/// How long a stalled node delays its side of a handshake.
///
/// A gRPC client reconnects at once after a GOAWAY, and balances over the connections that have received SETTINGS. The
/// delay makes it retry refused calls on another node. Refusing the connection would also keep operators out, and the
/// client's backoff would delay its return by up to two minutes.
const STALLED_HANDSHAKE_DELAY: Duration = Duration::from_millis(500);

/// The HTTP/2 settings and limits of one connection.
#[derive(Clone, Debug)]
pub(crate) struct ConnectionLimits {
    /// Streams a client may have open; etcd allows any number.
    pub(crate) streams_max: u32,
    /// Concurrent unary calls, beyond which new calls wait to be accepted.
    pub(crate) calls_max: usize,
    /// Flow-control window of one stream, bytes.
    pub(crate) stream_window_bytes: u32,
    /// Flow-control window of the connection, bytes.
    pub(crate) connection_window_bytes: u32,
    /// The memory that small unread DATA frames may use in addition to their payload. Flow control does not count this
    /// overhead, and a client that exceeds it is disconnected, so it must cover a full window of small messages.
    pub(crate) frame_overhead_bytes_max: usize,
    /// Response bytes that `h2` buffers for one stream.
    pub(crate) stream_send_bytes_max: usize,
    /// Streams that may be reset before they are accepted. More count as a rapid-reset attack and close the connection.
    ///
    /// Legitimate clients cancel many calls while this process is stalled or at `calls_max`, and `h2` reads all
    /// received frames before any call is accepted. This also limits the streams that `h2` remembers, for seconds,
    /// after responding before the request ended.
    pub(crate) resets_max: usize,
    /// Size of a request's headers, as HTTP/2 counts it. `authority::BLOCK_FRAMES_MAX` must grow with it.
    pub(crate) header_bytes_max: u32,
    /// A client with open calls may ping this often.
    pub(crate) client_ping_interval_min: Duration,
    /// An idle connection is pinged after this long.
    pub(crate) ping_after: Duration,
    /// The connection is closed if nothing arrives within this time after the ping.
    pub(crate) ping_timeout: Duration,
    /// The time limit for protocol detection, and for the protocol's handshake.
    pub(crate) handshake_timeout: Duration,
    /// Once the server drains, the time left for a handshake. A client with a request to send handshakes immediately.
    pub(crate) handshake_timeout_draining: Duration,
    /// The time limit from an HTTP/1 response to the end of the next request's headers.
    pub(crate) idle_timeout: Duration,
}

impl Default for ConnectionLimits {
    fn default() -> Self {
        Self {
            streams_max: 1 << 20,
            calls_max: 10_000,
            stream_window_bytes: 1 << 20,
            connection_window_bytes: 8 << 20,
            // A stream's window holds 70,000 lease renewals of 15 bytes, and `h2` charges 256 bytes for each.
            frame_overhead_bytes_max: 32 << 20,
            stream_send_bytes_max: 256 << 10,
            resets_max: 10_000,
            header_bytes_max: 64 << 10,
            client_ping_interval_min: WITH_CALLS,
            ping_after: Duration::from_secs(2 * 3600),
            ping_timeout: Duration::from_secs(20),
            handshake_timeout: Duration::from_secs(10),
            handshake_timeout_draining: Duration::from_secs(1),
            // Longer than Prometheus's default scrape interval of one minute.
            idle_timeout: Duration::from_secs(90),
        }
    }
}

/// Serves HTTP/2 on `wire` until the client disconnects or violates the protocol, or a drain completes.
pub(crate) async fn serve<S, R>(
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
    wire.log_refusals(client.addr);
    // A stalled node cannot apply entries. The delay makes a gRPC client retry its refused calls on another node.
    if routes.is_stalled() {
        sleep(STALLED_HANDSHAKE_DELAY).await;
    }

    let handshake_wire = wire.clone();
    let builder = h2_builder(limits);
    let mut handshake = pin!(builder.handshake::<_, Bytes>(wire.clone()));
    let flushed_handshake = poll_fn(move |cx| {
        handshake_wire.begin_turn();
        let result = handshake.as_mut().poll(cx);
        match handshake_wire.poll_drain(cx) {
            Poll::Ready(Err(e)) => Poll::Ready(Err(e)),
            _ => result.map(|r| r.map_err(h2_error)),
        }
    });
    let mut h2 = tokio::time::timeout(limits.handshake_timeout, flushed_handshake)
        .await
        .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;

    let ping_pong = h2.ping_pong();
    let shared = ConnShared::new(client, drain.clone(), routes.request_budget(), routes.response_budget());
    let mut drain_begun = Box::pin(until_draining(drain));
    let mut driver = Driver {
        h2,
        wire,
        routes,
        shared,
        calls: FuturesUnordered::new(),
        calls_max: limits.calls_max,
        yielded: false,
        draining: false,
        eviction: None,
        pings: PingPolicy::new(limits.client_ping_interval_min),
        keepalive: Keepalive {
            ping_pong,
            after: limits.ping_after,
            timeout: limits.ping_timeout,
            timer: Box::pin(sleep(limits.ping_after)),
            reads_seen: 0,
            waiting: false,
        },
    };

    // A turn is one poll by Tokio. `h2` wakes this task for every response that the task itself sends, so the driver is
    // polled again within the turn, unless it has yielded.
    let is_new_turn = AtomicBool::new(true);
    let mut driving = Box::pin(netsy_runtime::inline::repolling(poll_fn(|cx| {
        if is_new_turn.swap(false, Ordering::Relaxed) {
            driver.wire.begin_turn();
        } else if driver.yielded {
            return Poll::Pending;
        } else {
            driver.wire.continue_turn();
        }

        if !driver.draining && drain_begun.as_mut().poll(cx).is_ready() {
            driver.draining = true;
            driver.h2.graceful_shutdown();
        }
        driver.poll(cx)
    })));
    let outcome = poll_fn(|cx| {
        is_new_turn.store(true, Ordering::Relaxed);
        driving.as_mut().poll(cx)
    })
    .await;
    drop(driving);

    if outcome.is_ok() && driver.draining {
        let wire = driver.wire.clone();
        drop(driver);
        // Everything has been sent. Close after LINGER even if the client has not.
        let _ = tokio::time::timeout(LINGER, poll_fn(|cx| wire.poll_discard(cx))).await;
    }
    outcome
}

fn h2_builder(limits: &ConnectionLimits) -> h2::server::Builder {
    let mut builder = h2::server::Builder::new();
    builder
        .initial_window_size(limits.stream_window_bytes)
        .initial_connection_window_size(limits.connection_window_bytes)
        .data_frame_budget(limits.frame_overhead_bytes_max)
        .max_concurrent_streams(limits.streams_max)
        .max_send_buffer_size(limits.stream_send_bytes_max)
        .max_pending_accept_reset_streams(limits.resets_max)
        // A call gets its response as soon as its message has arrived, so a separate END_STREAM frame can come later.
        // `h2` ignores that frame only while it remembers the stream, for seconds. After 1,024 frames for forgotten
        // streams over the connection's whole lifetime, it closes the connection.
        .max_concurrent_reset_streams(limits.resets_max)
        .max_header_list_size(limits.header_bytes_max);
    builder
}

fn h2_error(error: h2::Error) -> io::Error {
    match error.get_io() {
        Some(io) => io.kind().into(),
        None => io::Error::other(error),
    }
}

struct Driver<S, R> {
    h2: Connection<Wire<S>, Bytes>,
    wire: Wire<S>,
    routes: Arc<R>,
    shared: Arc<ConnShared>,
    /// Calls that run in this task.
    calls: FuturesUnordered<BoxFuture<'static, ()>>,
    calls_max: usize,
    /// The last poll yielded with output in the buffer, so another turn is scheduled.
    yielded: bool,
    draining: bool,
    /// Set while the socket is congested, during which `calls` are not polled.
    eviction: Option<BoxFuture<'static, ()>>,
    pings: PingPolicy,
    keepalive: Keepalive,
}

impl<S: AsyncRead + AsyncWrite + Unpin, R: Routes> Driver<S, R> {
    /// Accepts and runs calls, and writes their responses. `check_eviction` fails the connection if the client has
    /// stopped reading and response memory is exhausted.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let has_yielded = std::mem::take(&mut self.yielded);

        // Backpressure: read no more requests from a client that does not read its responses.
        if self.wire.is_congested() {
            let Poll::Ready(written) = self.wire.poll_drain(cx) else {
                self.check_eviction(cx)?;
                return self.keepalive.poll(&self.wire, cx);
            };
            written?;
        }
        self.eviction = None;

        loop {
            let mut progress = self.poll_accept(cx)?;
            if progress == Progress::Closed {
                return Poll::Ready(Ok(()));
            }
            while let Poll::Ready(Some(())) = self.calls.poll_next_unpin(cx) {
                progress = Progress::Worked;
            }
            if progress == Progress::Idle {
                break;
            }
        }

        self.enforce_ping_policy(cx);
        self.poll_write(cx, has_yielded)?;
        if self.wire.is_congested() {
            self.check_eviction(cx)?;
        }

        // The reset of the dropped response has woken this task.
        if self.shared.dropped_response.swap(false, Ordering::Relaxed) && self.shared.may_hold_reservations() {
            self.keepalive.ping(&self.wire, cx, stall::STALL_AFTER);
        }
        self.keepalive.poll(&self.wire, cx)
    }

    fn check_eviction(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let eviction = self.eviction.get_or_insert_with(|| Box::pin(stall::connection_evicted(self.shared.clone())));
        match eviction.as_mut().poll(cx) {
            Poll::Ready(()) => Err(io::Error::other("the client stopped reading and response memory is exhausted")),
            Poll::Pending => Ok(()),
        }
    }

    /// Starts the calls that have arrived. While the node cannot apply entries, `refuse_and_drain` resets the stream
    /// and sends a GOAWAY, so that gRPC retries the call on another connection.
    fn poll_accept(&mut self, cx: &mut Context<'_>) -> io::Result<Progress> {
        let mut progress = Progress::Idle;
        loop {
            // At the limit, the connection is still driven, but new calls wait.
            if self.shared.unary_calls.load(Ordering::Relaxed) >= self.calls_max {
                return match self.h2.poll_closed(cx) {
                    Poll::Ready(result) => result.map(|()| Progress::Closed).map_err(h2_error),
                    Poll::Pending => Ok(progress),
                };
            }

            match self.h2.poll_accept(cx) {
                Poll::Pending => return Ok(progress),
                Poll::Ready(None) => return Ok(Progress::Closed),
                Poll::Ready(Some(Err(e))) => return Err(h2_error(e)),
                Poll::Ready(Some(Ok((request, send)))) => {
                    progress = Progress::Worked;
                    if self.routes.is_stalled()
                        && Rpc::of_path(request.uri().path()).is_some_and(Rpc::is_refused_in_stall)
                    {
                        self.refuse_and_drain(send);
                        continue;
                    }
                    let (head, body) = request.into_parts();
                    self.start(cx, Incoming { head, body, send, shared: self.shared.clone() });
                }
            }
        }
    }

    /// Refuses a call and ends the connection. etcd's client does not retry a write after any gRPC status, but gRPC itself
    /// retries a refused stream, and the GOAWAY makes it choose another connection.
    fn refuse_and_drain(&mut self, mut send: SendResponse<Bytes>) {
        if !std::mem::replace(&mut self.draining, true) {
            self.h2.graceful_shutdown();
        }
        send.send_reset(Reason::REFUSED_STREAM);
    }

    fn start(&mut self, cx: &mut Context<'_>, incoming: Incoming) {
        match self.routes.start(incoming) {
            Work::Here(mut call) => {
                if call.as_mut().poll(cx).is_pending() {
                    self.calls.push(call);
                }
            }
            Work::Queued(call) => self.calls.push(call),
        }
    }

    /// Writes the buffer immediately if no unary call is running. Otherwise it yields once first, as the ready tasks
    /// may add responses to the same write.
    fn poll_write(&mut self, cx: &mut Context<'_>, has_yielded: bool) -> io::Result<()> {
        if !self.wire.has_pending() {
            return Ok(());
        }
        if !has_yielded && self.shared.unary_calls.load(Ordering::Relaxed) > 0 {
            self.yielded = true;
            // Polling it once schedules this task behind those that are ready now.
            let turn = pin!(tokio::task::yield_now());
            if turn.poll(cx).is_pending() {
                return Ok(());
            }
        }
        self.yielded = false;
        match self.wire.poll_drain(cx) {
            Poll::Ready(result) => result,
            Poll::Pending => Ok(()),
        }
    }

    fn enforce_ping_policy(&mut self, cx: &mut Context<'_>) {
        let pings = self.wire.take_pings();
        if pings.count == 0 {
            return;
        }
        if self.pings.observe(pings.count, Instant::now(), self.h2.has_streams(), pings.follow_data) {
            // The GOAWAY from `h2` lacks the debug text that tells gRPC clients to ping less often.
            self.wire.inject(TOO_MANY_PINGS);
            self.h2.abrupt_shutdown(Reason::ENHANCE_YOUR_CALM);
            cx.waker().wake_by_ref();
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Progress {
    Idle,
    Worked,
    Closed,
}

/// GOAWAY, last stream 2^31-1, ENHANCE_YOUR_CALM, `too_many_pings`.
const TOO_MANY_PINGS: &[u8] = b"\x00\x00\x16\x07\x00\x00\x00\x00\x00\x7f\xff\xff\xff\x00\x00\x00\x0btoo_many_pings";

/// Pings an idle client, and closes the connection if it does not respond.
struct Keepalive {
    ping_pong: Option<PingPong>,
    after: Duration,
    timeout: Duration,
    timer: Pin<Box<Sleep>>,
    reads_seen: u64,
    waiting: bool,
}

impl Keepalive {
    /// Pings now, unless a ping is outstanding. The connection is closed if nothing arrives within `timeout`.
    fn ping<S>(&mut self, wire: &Wire<S>, cx: &mut Context<'_>, timeout: Duration) {
        let reads = wire.reads();
        if self.waiting && reads == self.reads_seen {
            return;
        }
        self.waiting = true;
        self.reads_seen = reads;
        if let Some(ping_pong) = &mut self.ping_pong {
            // `h2` sends no ping until the ACK of the last one is taken.
            let _ = ping_pong.poll_pong(cx);
            // This fails only while an earlier ping is outstanding, which serves the same purpose.
            let _ = ping_pong.send_ping(Ping::opaque());
        }
        self.timer.as_mut().reset(tokio::time::Instant::now() + timeout);
    }

    fn poll<S>(&mut self, wire: &Wire<S>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.timer.as_mut().poll(cx).is_ready() {
            let reads = wire.reads();
            if reads != self.reads_seen {
                self.reads_seen = reads;
                self.waiting = false;
                self.timer.as_mut().reset(tokio::time::Instant::now() + self.after);
            } else if self.waiting {
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            } else {
                self.ping(wire, cx, self.timeout);
            }
        }

        Poll::Pending
    }
}
