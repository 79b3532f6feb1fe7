//! Turns an accepted socket into the stream that requests arrive on.

use netsy_net::Connection;
use netsy_service::Certificate;
use std::io;
use tokio::io::{AsyncRead, AsyncWrite};

/// Applies TLS, if any, and finds the client's certificate.
pub(crate) trait Handshake: Send + Sync + 'static {
    type Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static;

    /// The caller bounds the time.
    fn handshake(
        &self,
        connection: Connection,
    ) -> impl Future<Output = io::Result<(Self::Stream, Option<Certificate>)>> + Send;
}
