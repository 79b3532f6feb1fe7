//! Drives one connection. All its work runs in one task, and the output of one poll is sent in one write.

use crate::error::Lost;
use crate::outbox::Outbox;
use crate::tasks::Tasks;
use crate::wire::Wire;
use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use h2::server::SendResponse;
use h2::{Ping, PingPong, RecvStream};
use http::Request;
use netsy_api::peer::{Goodbye, SessionFrame, session_frame};
use netsy_net::Socket;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::AsyncWrite;
use tokio::time::{Instant, Sleep, sleep};

/// The flow-control window of one stream, which bounds its data in flight and in memory.
pub(crate) const STREAM_WINDOW_BYTES: u32 = 4 << 20;
/// The connection's window. It covers the windows of all streams, so that none blocks another.
pub(crate) const CONNECTION_WINDOW_BYTES: u32 = 64 << 20;
/// Allows for the session, the calls and the replication streams, of which old ones may still be closing.
pub(crate) const STREAMS_MAX: u32 = 12;
/// Large enough that most messages fit in one frame.
pub(crate) const FRAME_BYTES_MAX: u32 = 256 << 10;
/// What HTTP/2 buffers for each stream, in addition to the outbox.
pub(crate) const SEND_BUFFER_BYTES: usize = 256 << 10;
/// The maximum size of a stream's headers.
pub(crate) const HEADER_BYTES_MAX: u32 = 4 << 10;
/// How long a graceful close may take to send its last frames.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The HTTP/2 connection.
pub(crate) enum Io {
    Client(h2::client::Connection<Wire<Socket>, Bytes>),
    Server(h2::server::Connection<Wire<Socket>, Bytes>),
}

/// Accepts a stream that the peer opens.
pub(crate) type Accept = Box<dyn FnMut(Request<RecvStream>, SendResponse<Bytes>) + Send>;

/// Receives the round-trip time of each ping.
pub(crate) type RoundTrip = Box<dyn Fn(Duration) + Send>;

/// The intervals of [`Keepalive`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeepaliveTimes {
    pub(crate) after: Duration,
    pub(crate) timeout: Duration,
}

/// Runs one connection.
pub(crate) struct Driver {
    io: Io,
    wire: Wire<Socket>,
    tasks: Arc<Tasks>,
    running: FuturesUnordered<BoxFuture<'static, ()>>,
    accept: Option<Accept>,
    keepalive: Keepalive,
    /// The session stream, which carries the Goodbye.
    session: Arc<Outbox>,
}

enum Event {
    Accepted,
    Closed(Lost),
}

impl Driver {
    pub(crate) fn new(
        mut io: Io,
        wire: Wire<Socket>,
        tasks: Arc<Tasks>,
        accept: Option<Accept>,
        session: Arc<Outbox>,
        times: KeepaliveTimes,
        round_trip: Option<RoundTrip>,
    ) -> Self {
        let ping_pong = match &mut io {
            Io::Client(client) => client.ping_pong(),
            Io::Server(server) => server.ping_pong(),
        };
        let keepalive = Keepalive {
            ping_pong,
            times,
            timer: Box::pin(sleep(times.after)),
            reads_seen: 0,
            was_silent: false,
            pinged: None,
            round_trip,
        };
        Self { io, wire, tasks, running: FuturesUnordered::new(), accept, keepalive, session }
    }

    /// Runs until the connection ends, and returns the reason. If this side closes it, `leaving` is called before the
    /// Goodbye is sent, which may take a while.
    pub(crate) async fn run(self, leaving: impl FnOnce(&Lost) + Send + 'static) -> Lost {
        netsy_runtime::inline::task(self.drive(leaving)).await
    }

    async fn drive(mut self, leaving: impl FnOnce(&Lost)) -> Lost {
        let (lost, by_us) = poll_fn(|cx| self.poll(cx)).await;
        if by_us {
            leaving(&lost);
            if self.tasks.is_established()
                && let Some(reason) = reason_for_goodbye(&lost)
            {
                // If the outbox is full, the peer sees a crash instead, which is harmless.
                let _ = self.session.push(&SessionFrame {
                    kind: Some(session_frame::Kind::Goodbye(Goodbye { reason: reason.to_owned() })),
                });
            }
            // Best effort: without it, the close looks like a crash to the peer.
            let mut shut = false;
            let close = poll_fn(|cx| self.poll_close(cx, &mut shut));
            let _ = tokio::time::timeout(CLOSE_TIMEOUT, close).await;
        }
        lost
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<(Lost, bool)> {
        self.tasks.register(cx.waker());
        if let Poll::Ready(lost) = self.poll_work(cx) {
            self.read_rest(cx);
            self.tasks.end(lost.clone());
            return Poll::Ready((self.tasks.ended().unwrap_or(lost), false));
        }
        if let Some(lost) = self.tasks.ended() {
            return Poll::Ready((lost, true));
        }
        match self.wire.poll_drain(cx) {
            Poll::Ready(Err(error)) => return Poll::Ready((Lost::Broken(error.to_string()), false)),
            Poll::Ready(Ok(())) | Poll::Pending => {}
        }
        self.keepalive.poll(&self.wire, cx).map(|lost| (lost, false))
    }

    /// Processes what arrived before the connection ended, such as a Goodbye or responses.
    fn read_rest(&mut self, cx: &mut Context<'_>) {
        while let Poll::Ready(Some(())) = self.running.poll_next_unpin(cx) {}
    }

    /// Reads input and runs all tasks until none can make progress. Ready means that the connection has ended.
    fn poll_work(&mut self, cx: &mut Context<'_>) -> Poll<Lost> {
        loop {
            let mut progress = false;
            match self.poll_io(cx) {
                Poll::Ready(Event::Closed(lost)) => return Poll::Ready(lost),
                Poll::Ready(Event::Accepted) => progress = true,
                Poll::Pending => {}
            }
            for task in self.tasks.take_new() {
                self.running.push(task);
                progress = true;
            }
            while let Poll::Ready(Some(())) = self.running.poll_next_unpin(cx) {
                progress = true;
            }
            if !progress {
                return Poll::Pending;
            }
        }
    }

    fn poll_io(&mut self, cx: &mut Context<'_>) -> Poll<Event> {
        match &mut self.io {
            Io::Client(client) => match ready!(Pin::new(client).poll(cx)) {
                Ok(()) => Poll::Ready(Event::Closed(closed_by_other_end())),
                Err(error) => Poll::Ready(Event::Closed(broken(&error))),
            },
            Io::Server(server) => match ready!(server.poll_accept(cx)) {
                Some(Ok((request, respond))) => {
                    if let Some(accept) = &mut self.accept {
                        accept(request, respond);
                    }
                    Poll::Ready(Event::Accepted)
                }
                Some(Err(error)) => Poll::Ready(Event::Closed(broken(&error))),
                None => Poll::Ready(Event::Closed(closed_by_other_end())),
            },
        }
    }

    /// Sends the rest of the session stream, and lets the peer read it before the socket closes.
    fn poll_close(&mut self, cx: &mut Context<'_>, shut: &mut bool) -> Poll<()> {
        self.tasks.register(cx.waker());
        if self.poll_work(cx).is_ready() {
            self.read_rest(cx);
            return Poll::Ready(());
        }
        if !*shut && self.session.queued() == 0 {
            // Makes HTTP/2 frame what it has just taken from the session's outbox.
            if self.poll_io(cx).is_ready() {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            match Pin::new(&mut self.wire).poll_shutdown(cx) {
                Poll::Ready(Ok(())) => *shut = true,
                Poll::Ready(Err(_)) => return Poll::Ready(()),
                Poll::Pending => {}
            }
        }
        Poll::Pending
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        // Break a reference cycle: tasks that never ran own the connection's state, which owns their list.
        drop(self.tasks.take_new());
    }
}

/// The reason to send in a Goodbye, if the connection is being closed deliberately.
fn reason_for_goodbye(lost: &Lost) -> Option<&str> {
    match lost {
        Lost::Closed(reason) => Some(reason),
        Lost::Superseded => Some("replaced by a newer connection"),
        Lost::Broken(_) | Lost::Silent(_) | Lost::Goodbye(_) | Lost::Malformed(_) => None,
    }
}

fn closed_by_other_end() -> Lost {
    Lost::Broken("closed by the peer".to_owned())
}

/// Converts an HTTP/2 error, unwrapping an I/O error so that its own message is reported.
fn broken(error: &h2::Error) -> Lost {
    match error.get_io() {
        Some(io) => Lost::Broken(io.to_string()),
        None => Lost::Broken(error.to_string()),
    }
}

/// Pings the peer, reports round-trip times, and ends a connection that stays silent.
struct Keepalive {
    ping_pong: Option<PingPong>,
    times: KeepaliveTimes,
    timer: Pin<Box<Sleep>>,
    reads_seen: u64,
    /// Nothing was read in the last interval.
    was_silent: bool,
    /// When the outstanding ping was sent.
    pinged: Option<Instant>,
    round_trip: Option<RoundTrip>,
}

impl Keepalive {
    /// Sends keepalive pings and reports round-trip times. Resolves only when the peer has been silent for too long.
    fn poll(&mut self, wire: &Wire<Socket>, cx: &mut Context<'_>) -> Poll<Lost> {
        while self.timer.as_mut().poll(cx).is_ready() {
            let reads = wire.reads();
            let is_silent = reads == self.reads_seen;
            self.reads_seen = reads;
            if is_silent && self.was_silent {
                let silence = self.times.after + self.times.timeout;
                return Poll::Ready(Lost::Silent(silence.as_millis() as u64));
            }
            self.was_silent = is_silent;
            let interval = if is_silent { self.times.timeout } else { self.times.after };

            let now = Instant::now();
            if let Some(ping_pong) = &mut self.ping_pong
                && self.pinged.is_none()
                && ping_pong.send_ping(Ping::opaque()).is_ok()
            {
                self.pinged = Some(now);
            }
            self.timer.as_mut().reset(now + interval);
        }

        // The pong counts as a read, so it resets the silence.
        if let (Some(ping_pong), Some(pinged)) = (&mut self.ping_pong, self.pinged)
            && let Poll::Ready(Ok(_)) = ping_pong.poll_pong(cx)
        {
            self.pinged = None;
            if let Some(round_trip) = &self.round_trip {
                round_trip(pinged.elapsed());
            }
        }
        Poll::Pending
    }
}
