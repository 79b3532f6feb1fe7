//! Turns an accepted socket into the stream that requests arrive on.

use super::listener::{Accepted, Acceptor};
use netsy_net::{Connection, Stream};
use netsy_service::Certificate;
use std::io;
use tokio::io::{AsyncRead, AsyncWrite};

/// Like [`Acceptor`], but for several listeners, unix sockets and plain certificates.
pub(crate) trait Handshake: Send + Sync + 'static {
    type Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static;

    /// The caller bounds the time.
    fn handshake(
        &self,
        connection: Connection,
    ) -> impl Future<Output = io::Result<(Self::Stream, Option<Certificate>)>> + Send;
}

impl<A: Acceptor> Handshake for A {
    type Stream = A::Stream;

    async fn handshake(&self, connection: Connection) -> io::Result<(A::Stream, Option<Certificate>)> {
        let Stream::Tcp(socket) = connection.stream else { return Err(io::ErrorKind::Unsupported.into()) };
        let Accepted { stream, identity } = self.accept(socket).await?;
        Ok((stream, identity.map(Certificate::Netsy)))
    }
}
