//! TLS handshakes with clients.

use crate::endpoint::{Security, Tls};
use crate::transport::handshake::Handshake;
use netsy_net::tls::Presented;
use netsy_net::{Connection, LogRateLimit, Socket, Stream};
use netsy_service::Certificate;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

/// The first byte of a TLS connection. No HTTP request starts with it.
const TLS_HANDSHAKE_RECORD: u8 = 0x16;

/// Applies to each connection the [`Security`] of the listener that accepted it.
pub(crate) struct PerListener {
    security: Vec<Security>,
    refusals: LogRateLimit,
}

impl PerListener {
    pub(crate) fn new(security: Vec<Security>) -> Self {
        Self { security, refusals: LogRateLimit::default() }
    }

    /// Whether every client has a certificate. Members in etcd mode may differ in their flags, so they never promise it.
    pub(crate) fn identifies(&self) -> bool {
        self.security.iter().all(|security| matches!(security, Security::Tls(Tls::Netsy(_))))
    }
}

impl Handshake for PerListener {
    type Stream = Socket;

    async fn handshake(&self, connection: Connection) -> io::Result<(Socket, Option<Certificate>)> {
        let Connection { listener, stream, remote } = connection;
        let tls = match &self.security[listener] {
            Security::Tls(tls) => tls,
            Security::Either(tls) if starts_tls(&stream).await? => tls,
            Security::Either(_) | Security::Plain => return Ok((Socket::Plain(stream), None)),
        };
        let accepted = match tls {
            Tls::Netsy(tls) => tls.handshake(stream).await.map(|(socket, presented)| (socket, Some(presented))),
            Tls::Etcd(tls) => tls.accept(stream).await,
        };
        let (socket, presented) = accepted.inspect_err(|error| log_refusal(&self.refusals, Some(remote), error))?;
        let certificate = presented.map(|presented| match presented {
            Presented::Netsy(identity) => Certificate::Netsy(Arc::new(identity)),
            Presented::Plain { common_name } => Certificate::Plain { common_name: common_name.into() },
        });
        Ok((socket, certificate))
    }
}

async fn starts_tls(stream: &Stream) -> io::Result<bool> {
    let Stream::Tcp(tcp) = stream else { return Ok(true) };
    let mut first = [0];
    tcp.peek(&mut first).await?;
    Ok(first == [TLS_HANDSHAKE_RECORD])
}

fn log_refusal(refusals: &LogRateLimit, addr: Option<SocketAddr>, error: &io::Error) {
    let Some(not_logged) = refusals.allow() else { return };
    let addr = addr.map(|addr| addr.to_string()).unwrap_or_default();
    tracing::warn!(event = "client_refused", addr, %error, not_logged, "client TLS handshake failed");
}
