//! A write buffer for a socket, which coalesces many frames into one system call.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::AsyncWrite;

/// The sizes of a [`WriteBuffer`], in bytes.
#[derive(Clone, Copy, Debug)]
pub struct WriteBufferSizes {
    /// A buffer of this size is written without waiting for more.
    pub write: usize,
    /// The buffer accepts no more once it reaches this size while the socket is blocked.
    pub held_max: usize,
    /// A buffer with a larger capacity is freed once it has been drained.
    pub kept_max: usize,
}

/// A socket with a write buffer. Methods that write call `wrote` with the size of each write to the socket.
#[derive(Debug)]
pub struct WriteBuffer<S> {
    /// The socket. Read from it directly, but write only through the buffer.
    pub socket: S,
    sizes: WriteBufferSizes,
    out: Vec<u8>,
    sent: usize,
    /// The socket may still be buffering written data, as TLS does while the underlying socket is blocked.
    unflushed: bool,
}

impl<S> WriteBuffer<S> {
    /// Wraps `socket` with an empty buffer.
    pub fn new(socket: S, sizes: WriteBufferSizes) -> Self {
        Self { socket, sizes, out: Vec::new(), sent: 0, unflushed: false }
    }

    /// Whether [`poll_drain`](Self::poll_drain) has work to do: buffered bytes, or written ones that are not flushed.
    #[inline]
    pub fn has_pending(&self) -> bool {
        self.pending() > 0 || self.unflushed
    }

    /// The number of buffered bytes.
    #[inline]
    pub fn pending(&self) -> usize {
        self.out.len() - self.sent
    }

    /// Whether the buffer has reached `held_max`.
    #[inline]
    pub fn is_full(&self) -> bool {
        self.pending() >= self.sizes.held_max
    }

    /// Reserves a total capacity of `capacity` bytes in one allocation, unless the capacity already reaches `write`.
    #[inline]
    pub fn reserve(&mut self, capacity: usize) {
        if self.out.capacity() < self.sizes.write {
            self.out.reserve_exact(capacity.saturating_sub(self.out.len()));
        }
    }

    /// Appends `bytes` even if the buffer is full. Use it only for small amounts.
    pub fn put(&mut self, bytes: &[u8]) {
        self.out.extend_from_slice(bytes);
    }
}

impl<S: AsyncWrite + Unpin> WriteBuffer<S> {
    /// Buffers a prefix of `bytes` and returns its length. If the buffer has reached `write`, it is written first.
    #[inline]
    pub fn poll_buffer(
        &mut self,
        cx: &mut Context<'_>,
        bytes: &[u8],
        wrote: impl FnMut(usize),
    ) -> Poll<io::Result<usize>> {
        if self.pending() >= self.sizes.write {
            if let Poll::Ready(result) = self.poll_write_out(cx, wrote) {
                result?;
            } else if self.is_full() {
                return Poll::Pending;
            }
        }
        if self.sent >= self.sizes.write {
            self.out.drain(..self.sent);
            self.sent = 0;
        }
        let taken = &bytes[..bytes.len().min(self.sizes.write)];
        self.out.extend_from_slice(taken);
        Poll::Ready(Ok(taken.len()))
    }

    /// Writes and flushes everything, then frees a large buffer.
    pub fn poll_drain(&mut self, cx: &mut Context<'_>, wrote: impl FnMut(usize)) -> Poll<io::Result<()>> {
        ready!(self.poll_write_out(cx, wrote))?;
        if self.out.capacity() > self.sizes.kept_max {
            self.out = Vec::new();
        }
        Poll::Ready(Ok(()))
    }

    /// Like [`poll_drain`](Self::poll_drain), then shuts the socket down.
    pub fn poll_shutdown(&mut self, cx: &mut Context<'_>, wrote: impl FnMut(usize)) -> Poll<io::Result<()>> {
        ready!(self.poll_drain(cx, wrote))?;
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }

    fn poll_write_out(&mut self, cx: &mut Context<'_>, mut wrote: impl FnMut(usize)) -> Poll<io::Result<()>> {
        while self.sent < self.out.len() {
            let n = ready!(Pin::new(&mut self.socket).poll_write(cx, &self.out[self.sent..]))?;
            if n == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.sent += n;
            self.unflushed = true;
            wrote(n);
        }
        self.sent = 0;
        self.out.clear();
        ready!(Pin::new(&mut self.socket).poll_flush(cx))?;
        self.unflushed = false;
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::task::Waker;

    /// A socket that accepts `capacity` bytes and then blocks.
    struct Narrow {
        capacity: usize,
        got: Vec<u8>,
    }

    impl AsyncWrite for Narrow {
        fn poll_write(mut self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
            let n = bytes.len().min(self.capacity);
            if n == 0 {
                return Poll::Pending;
            }
            self.capacity -= n;
            self.got.extend_from_slice(&bytes[..n]);
            Poll::Ready(Ok(n))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    #[test]
    fn bytes_are_written_in_order_and_the_buffer_is_bounded() {
        let sizes = WriteBufferSizes { write: 10, held_max: 25, kept_max: 8 };
        let mut socket = WriteBuffer::new(Narrow { capacity: 0, got: vec![] }, sizes);
        let cx = &mut Context::from_waker(Waker::noop());
        let all: Vec<u8> = (0..=255).collect();
        let mut taken = 0;
        let mut reported = 0;
        while taken < all.len() {
            match socket.poll_buffer(cx, &all[taken..], |n| reported += n) {
                Poll::Ready(n) => taken += n.expect("no error"),
                Poll::Pending => {
                    assert!(socket.is_full(), "{} bytes are pending", socket.pending());
                    socket.socket.capacity += 7;
                }
            }
            assert!(socket.pending() < 25 + 10, "{} bytes are pending", socket.pending());
        }
        assert!(socket.poll_drain(cx, |n| reported += n).is_pending());
        socket.socket.capacity = 1_000;
        assert!(socket.poll_drain(cx, |n| reported += n).is_ready());
        assert_eq!((socket.pending(), socket.out.capacity(), socket.socket.got, reported), (0, 0, all, 256));
    }
}
