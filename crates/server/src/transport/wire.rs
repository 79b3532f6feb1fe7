//! A connection's socket, wrapped so that writes coalesce.
//!
//! HTTP/2 frames go into a buffer, which the connection writes out after the ready tasks have run, so that many
//! responses share one system call. `h2` reads from the socket and fills the buffer, and the connection's driver
//! empties it. Both run in the same task, so the lock is never contended.

use super::authority::AuthorityFilter;
use super::frame_meter::{FrameMeter, Pings};
use super::refusals::{RefusalDetector, log_refusal};
use crate::metrics::Traffic;
use netsy_net::{WriteBuffer, WriteBufferSizes};
use parking_lot::Mutex;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Prefers few large writes: each write of a long response may wake the client's thread, which costs more than the
/// copy.
const SIZES: WriteBufferSizes = WriteBufferSizes { write: 256 << 10, held_max: 512 << 10, kept_max: 16 << 10 };
/// The thread yields the CPU after a write of this size. Otherwise the threads that commit and respond to small writes
/// would wait behind long responses for a whole scheduler time slice.
const YIELDING_BYTES: usize = 32 << 10;
/// The bytes that one connection writes before it yields to other tasks.
const TURN_BYTES: usize = 1 << 20;
/// A write of this size is probably one of many, so it reserves the whole buffer at once.
const LARGE_BYTES: usize = 4 << 10;
/// The buffer's full capacity: the write threshold in [`SIZES`], plus one more frame.
const BUFFER_BYTES: usize = SIZES.write + (16 << 10) + LARGE_BYTES;

/// A handle to the wrapped socket. Clones share it.
pub(crate) struct Wire<S>(Arc<Mutex<Inner<S>>>);

impl<S> Clone for Wire<S> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

struct Inner<S> {
    socket: WriteBuffer<S>,
    /// Bytes peeked during protocol detection, which the next reads return again.
    head: Vec<u8>,
    head_read: usize,
    /// Bytes that may still be written before this connection must yield.
    turn: usize,
    /// Whether the buffer ends at a frame boundary, so that a frame can be injected.
    at_boundary: bool,
    /// For HTTP/1, every flush goes to the socket, and reads are not filtered.
    is_http1: bool,
    /// The socket had nothing to read in this turn, and will wake the task. `h2` reads again for every call that it accepts.
    read_would_block: bool,
    meter: FrameMeter,
    authority: AuthorityFilter,
    /// The client's address and its detector; HTTP/2 only.
    refusals: Option<(SocketAddr, RefusalDetector)>,
    reads: u64,
    traffic: Traffic,
}

impl<S> Wire<S> {
    pub(crate) fn new(stream: S, traffic: Traffic) -> Self {
        Self(Arc::new(Mutex::new(Inner {
            socket: WriteBuffer::new(stream, SIZES),
            head: Vec::new(),
            head_read: 0,
            turn: TURN_BYTES,
            at_boundary: true,
            is_http1: false,
            read_would_block: false,
            meter: FrameMeter::new(),
            authority: AuthorityFilter::new(),
            refusals: None,
            reads: 0,
            traffic,
        })))
    }

    /// From now on every flush goes to the socket.
    pub(crate) fn write_through(&self) {
        self.0.lock().is_http1 = true;
    }

    /// Logs the HTTP/2 errors sent to the client at `addr`. Must be called before the first write.
    pub(crate) fn log_refusals(&self, addr: SocketAddr) {
        self.0.lock().refusals = Some((addr, RefusalDetector::new()));
    }

    /// Resets the write allowance, at the start of each poll of the connection's task.
    pub(crate) fn begin_turn(&self) {
        let mut inner = self.0.lock();
        inner.turn = TURN_BYTES;
        inner.read_would_block = false;
    }

    /// Must be called if the task is polled again within a turn, because the socket may have woken it.
    pub(crate) fn continue_turn(&self) {
        self.0.lock().read_would_block = false;
    }

    /// Whether there is something to write out.
    pub(crate) fn has_pending(&self) -> bool {
        self.0.lock().socket.has_pending()
    }

    /// Whether the buffer is full because the client is not reading.
    pub(crate) fn is_congested(&self) -> bool {
        self.0.lock().socket.is_full()
    }

    /// The number of reads so far.
    pub(crate) fn reads(&self) -> u64 {
        self.0.lock().reads
    }

    /// Pings seen since the last call.
    pub(crate) fn take_pings(&self) -> Pings {
        self.0.lock().meter.take_pings()
    }

    /// Inserts a complete frame between those of `h2`. Returns false if `h2` is in the middle of a frame.
    pub(crate) fn inject(&self, frame: &[u8]) -> bool {
        let mut inner = self.0.lock();
        if inner.at_boundary {
            inner.socket.put(frame);
            inner.observe_sent(frame);
        }
        inner.at_boundary
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Wire<S> {
    /// Writes out what is buffered.
    pub(crate) fn poll_drain(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.lock().poll_drain(cx)
    }

    /// Reads and discards data until the peer closes. Yields after each read.
    pub(crate) fn poll_discard(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut space = [0u8; 4 << 10];
        let mut buf = ReadBuf::new(&mut space);
        match ready!(Pin::new(&mut self.0.lock().socket.socket).poll_read(cx, &mut buf)) {
            Ok(()) if !buf.filled().is_empty() => {
                cx.waker().wake_by_ref();
                Poll::Pending
            }
            _ => Poll::Ready(()),
        }
    }

    /// Peeks until `enough` accepts the bytes so far, which later reads return again. Fails if the peer closes first.
    pub(crate) fn poll_peek(&self, cx: &mut Context<'_>, enough: impl Fn(&[u8]) -> bool) -> Poll<io::Result<Vec<u8>>> {
        let mut inner = self.0.lock();
        while !enough(&inner.head) {
            let mut space = [0u8; 64];
            let mut buf = ReadBuf::new(&mut space);
            ready!(Pin::new(&mut inner.socket.socket).poll_read(cx, &mut buf))?;
            if buf.filled().is_empty() {
                return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
            }
            inner.traffic.received(buf.filled().len());
            inner.head.extend_from_slice(buf.filled());
        }
        Poll::Ready(Ok(inner.head.clone()))
    }
}

impl<S> Inner<S> {
    fn observe_sent(&mut self, bytes: &[u8]) {
        if let Some((addr, detector)) = &mut self.refusals {
            self.meter.observe_sent(bytes);
            detector.observe(bytes, |refusal| log_refusal(*addr, &refusal));
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Inner<S> {
    /// Reads the peeked bytes, then the socket.
    fn poll_read_unfiltered(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.head_read < self.head.len() {
            let rest = &self.head[self.head_read..];
            let n = rest.len().min(buf.remaining());
            buf.put_slice(&rest[..n]);
            self.head_read += n;
            if self.head_read == self.head.len() {
                self.head = Vec::new();
                self.head_read = 0;
            }
        } else {
            let before = buf.filled().len();
            ready!(Pin::new(&mut self.socket.socket).poll_read(cx, buf))?;
            self.traffic.received(buf.filled().len() - before);
        }
        self.reads += 1;
        Poll::Ready(Ok(()))
    }

    /// Writes out the buffer, and frees it if it is large.
    fn poll_drain(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.socket.poll_drain(cx, |n| wrote(&self.traffic, n))
    }
}

fn wrote(traffic: &Traffic, bytes: usize) {
    traffic.sent(bytes);
    if bytes >= YIELDING_BYTES {
        std::thread::yield_now();
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for Wire<S> {
    /// For HTTP/2, the bytes pass through a filter that removes invalid `:authority` fields.
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let inner = &mut *self.0.lock();
        if inner.is_http1 {
            return inner.poll_read_unfiltered(cx, buf);
        }
        // An earlier read in this turn found nothing, and has registered the waker.
        if inner.read_would_block {
            return Poll::Pending;
        }

        let before = buf.filled().len();
        // The filter may hold back a whole read. Returning no bytes would signal end of file, so read again.
        while !inner.authority.pop(buf.remaining(), |bytes| buf.put_slice(bytes)) {
            let read = inner.poll_read_unfiltered(cx, buf);
            inner.read_would_block = read.is_pending();
            ready!(read)?;
            let received = &mut buf.filled_mut()[before..];
            if received.is_empty() {
                break;
            }

            inner.meter.observe(received);
            let passed = inner.authority.push(received);
            buf.set_filled(before + passed);
            if passed > 0 {
                break;
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Wire<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let inner = &mut *self.0.lock();
        if inner.turn == 0 && !inner.is_http1 {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        if bytes.len() >= LARGE_BYTES {
            inner.socket.reserve(BUFFER_BYTES);
        }
        let taken = ready!(inner.socket.poll_buffer(cx, bytes, |n| wrote(&inner.traffic, n)))?;
        inner.observe_sent(&bytes[..taken]);
        inner.at_boundary = false;
        inner.turn = inner.turn.saturating_sub(taken);
        Poll::Ready(Ok(taken))
    }

    /// For HTTP/2, a flush only marks a frame boundary; the driver writes the buffer out.
    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let inner = &mut *self.0.lock();
        inner.at_boundary = true;
        if inner.is_http1 { inner.poll_drain(cx) } else { Poll::Ready(Ok(())) }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let inner = &mut *self.0.lock();
        inner.socket.poll_shutdown(cx, |n| wrote(&inner.traffic, n))
    }
}
