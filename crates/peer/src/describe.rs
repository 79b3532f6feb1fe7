//! Requests the description of the node at a peer address, without joining its cluster.

use crate::dial::connect_to;
use crate::error::DialError;
use crate::link::{DESCRIBE_PATH, PROBE_PATH, open_call};
use bytes::Bytes;
use netsy_net::Socket;
use netsy_net::tls::PeerTls;
use std::time::Duration;

/// A longer response is not a description.
const RESPONSE_BYTES_MAX: usize = 60 << 10;

/// Returns what the node's [`Handler::describe`](crate::Handler::describe) returns.
/// The node admits nobody for it, so its cluster is not affected.
pub async fn describe(tls: Option<&PeerTls>, address: &str, timeout: Duration) -> Result<Bytes, DialError> {
    request_at(tls, address, timeout, DESCRIBE_PATH).await
}

/// Like [`describe`], for a caller that only tests the connection. The node then has no reason to check its bucket.
pub async fn probe(tls: Option<&PeerTls>, address: &str, timeout: Duration) -> Result<Bytes, DialError> {
    request_at(tls, address, timeout, PROBE_PATH).await
}

async fn request_at(
    tls: Option<&PeerTls>,
    address: &str,
    timeout: Duration,
    path: &'static str,
) -> Result<Bytes, DialError> {
    let failed = |error: String| DialError::Greeting { address: address.to_owned(), error };
    let exchange = async {
        let stream = connect_to(tls, address, timeout).await?;
        let socket = match tls {
            None => Socket::Plain(stream),
            Some(tls) => tls.connect(address, stream).await.map_err(|error| failed(error.to_string()))?.0,
        };
        match request(socket, path).await {
            Err(error) if error.reason() == Some(h2::Reason::REFUSED_STREAM) => {
                Err(DialError::NoDescription { address: address.to_owned() })
            }
            response => response.map_err(|error| failed(error.to_string())),
        }
    };
    let response = tokio::time::timeout(timeout, exchange).await;
    response.unwrap_or_else(|_| Err(failed(format!("no response within {} ms", timeout.as_millis()))))
}

async fn request(socket: Socket, path: &'static str) -> Result<Bytes, h2::Error> {
    let (requests, connection) = h2::client::handshake(socket).await?;
    let response = async {
        let (response, _send) = open_call(&requests, path, None).await?;
        let mut body = response.await?.into_body();
        let mut bytes = Vec::new();
        while let Some(data) = body.data().await {
            bytes.extend_from_slice(&data?);
            if bytes.len() > RESPONSE_BYTES_MAX {
                return Err(h2::Reason::FRAME_SIZE_ERROR.into());
            }
        }
        Ok(bytes.into())
    };
    tokio::select! {
        biased;
        response = response => response,
        closed = connection => Err(closed.err().unwrap_or_else(|| h2::Reason::CANCEL.into())),
    }
}
