//! Handshakes for tests, which wrap a TCP socket and identify nobody.

use super::handshake::Handshake;
use netsy_net::{Connection, Stream};
use netsy_service::Certificate;
use std::io;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

pub(crate) trait Acceptor: Clone + Send + Sync + 'static {
    type Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static;

    fn accept(&self, socket: TcpStream) -> impl Future<Output = io::Result<Self::Stream>> + Send;
}

impl<A: Acceptor> Handshake for A {
    type Stream = A::Stream;

    async fn handshake(&self, connection: Connection) -> io::Result<(A::Stream, Option<Certificate>)> {
        let Stream::Tcp(socket) = connection.stream else { return Err(io::ErrorKind::Unsupported.into()) };
        Ok((self.accept(socket).await?, None))
    }
}

#[derive(Clone, Copy)]
pub(crate) struct Plain;

impl Acceptor for Plain {
    type Stream = TcpStream;

    async fn accept(&self, socket: TcpStream) -> io::Result<TcpStream> {
        Ok(socket)
    }
}
