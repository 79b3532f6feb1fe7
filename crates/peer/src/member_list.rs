//! etcd's `GET /members` on the peer port. Patroni finds the client URLs with it when DNS lists only the peers.
//!
//! Nothing else is served over HTTP/1. In particular, a starting member tells etcd from netsy by `/version`. The response
//! lacks etcd's cluster ID header, without which an etcd member does not try to join.

use crate::handler::Handler;
use bytes::Bytes;
use netsy_net::Socket;
use std::io;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};

/// The first byte of a GET request. HTTP/2's preface starts with another.
pub(crate) const FIRST_BYTE: u8 = b'G';
const HEAD_BYTES_MAX: u64 = 16 << 10;

/// Responds to one request whose [`FIRST_BYTE`] has been read. The caller bounds the time.
pub(crate) async fn respond(mut socket: Socket, handler: &dyn Handler) -> io::Result<()> {
    let mut lines = BufReader::new((&mut socket).take(HEAD_BYTES_MAX)).lines();
    let request = lines.next_line().await?.unwrap_or_default();
    // Unread headers would reset the connection, and the client could lose the response.
    while lines.next_line().await?.is_some_and(|header| !header.is_empty()) {}
    let path = request.strip_prefix("ET ").and_then(|rest| rest.split([' ', '?']).next());
    let (status, kind, body) = if path == Some("/members") {
        match handler.members().await {
            Some(members) => ("200 OK", "application/json", members),
            None => ("503 Service Unavailable", "text/plain", Bytes::from("this member has not started yet\n")),
        }
    } else {
        ("404 Not Found", "text/plain", Bytes::from("the peer port serves only /members: use a client URL\n"))
    };
    let length = body.len();
    let head =
        format!("HTTP/1.1 {status}\r\nContent-Type: {kind}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n");
    socket.write_all(&[head.as_bytes(), &body].concat()).await?;
    socket.shutdown().await
}
