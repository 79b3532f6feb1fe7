//! A connection's socket, wrapped so that writes coalesce.
//!
//! HTTP/2 frames go into a buffer that the driver writes at the end of each poll, so many messages share one system
//! call. System calls and wake-ups are most of a small message's cost. The HTTP/2 library fills the buffer and the
//! driver drains it in the same task, so the lock is never contended.

use crate::traffic::Counted;
use netsy_net::{WriteBuffer, WriteBufferSizes};
use parking_lot::Mutex;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

const SIZES: WriteBufferSizes = WriteBufferSizes { write: 64 << 10, held_max: 256 << 10, kept_max: 128 << 10 };

/// Handle to the wrapped socket; clones are the same socket.
pub(crate) struct Wire<S>(Arc<Mutex<Inner<S>>>);

impl<S> Clone for Wire<S> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

struct Inner<S> {
    socket: WriteBuffer<S>,
    /// A byte that was read from the socket before it was wrapped.
    first: Option<u8>,
    reads: u64,
    counted: Counted,
}

impl<S> Wire<S> {
    pub(crate) fn new(stream: S) -> Self {
        let counted = Counted::default();
        Self(Arc::new(Mutex::new(Inner { socket: WriteBuffer::new(stream, SIZES), first: None, reads: 0, counted })))
    }

    /// Makes `first` the next byte that is read.
    pub(crate) fn starting_with(self, first: Option<u8>) -> Self {
        self.0.lock().first = first;
        self
    }

    /// The connection's traffic counters.
    pub(crate) fn counted(&self) -> Counted {
        self.0.lock().counted.clone()
    }

    /// The number of completed reads, by which the keepalive detects silence.
    pub(crate) fn reads(&self) -> u64 {
        self.0.lock().reads
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Wire<S> {
    /// Writes out what is buffered.
    pub(crate) fn poll_drain(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Inner { socket, counted, .. } = &mut *self.0.lock();
        socket.poll_drain(cx, |sent| counted.sent(sent))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for Wire<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let inner = &mut *self.0.lock();
        let before = buf.filled().len();
        if buf.remaining() > 0
            && let Some(first) = inner.first.take()
        {
            buf.put_slice(&[first]);
        } else {
            ready!(Pin::new(&mut inner.socket.socket).poll_read(cx, buf))?;
        }

        inner.reads += 1;
        inner.counted.received(buf.filled().len() - before);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Wire<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let Inner { socket, counted, .. } = &mut *self.0.lock();
        socket.poll_buffer(cx, bytes, |sent| counted.sent(sent))
    }

    /// Does nothing, so that writes coalesce. The driver drains the buffer.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Inner { socket, counted, .. } = &mut *self.0.lock();
        socket.poll_shutdown(cx, |sent| counted.sent(sent))
    }
}
