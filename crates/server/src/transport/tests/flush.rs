//! Responses over a socket that buffers writes, as TLS does.

use super::{put_over, start_on};
use crate::transport::connection::ConnectionLimits;
use crate::transport::test_acceptor::Acceptor;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};

#[derive(Clone)]
struct LikeTls;

impl Acceptor for LikeTls {
    type Stream = Holding;

    async fn accept(&self, socket: TcpStream) -> io::Result<Holding> {
        Ok(Holding { socket, held: Vec::new(), asked: false })
    }
}

/// Buffers all writes, and sends them on the second flush.
struct Holding {
    socket: TcpStream,
    held: Vec<u8>,
    asked: bool,
}

impl AsyncRead for Holding {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().socket).poll_read(cx, buf)
    }
}

impl AsyncWrite for Holding {
    fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.held.extend_from_slice(bytes);
        this.asked = false;
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if !this.held.is_empty() && !std::mem::replace(&mut this.asked, true) {
            // Simulates a socket that is briefly full.
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        while !this.held.is_empty() {
            let sent = ready!(Pin::new(&mut this.socket).poll_write(cx, &this.held))?;
            this.held.drain(..sent);
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().socket).poll_shutdown(cx)
    }
}

#[tokio::test]
async fn the_end_of_a_response_is_flushed_without_further_traffic() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let server = start_on(listener, LikeTls, ConnectionLimits::default(), 100);
    put_over(server.h2().await).await;
}
