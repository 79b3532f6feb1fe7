//! One HTTP/2 connection to a node, and gRPC calls over it.

use anyhow::{Context, anyhow, bail, ensure};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use h2::client::SendRequest;
use h2::{Ping, RecvStream};
use http::{HeaderMap, HeaderValue, Request, Response};
use netsy_peer::net::Socket;
use prost::Message;
use std::time::Duration;
use tokio::task::JoinHandle;

/// A node gives a question up after 7 s, and says so: one that says nothing hangs.
pub(super) const ANSWER_MAX: Duration = Duration::from_secs(if cfg!(test) { 1 } else { 20 });
/// The longest answer of a node: more is none.
const ANSWER_BYTES_MAX: usize = 16 << 20;
/// Length and flag before a message of gRPC's.
const PREFIX_BYTES: usize = 5;
/// The default of 64 KiB would limit a snapshot download to that much per round trip.
const WINDOW_BYTES: u32 = 4 << 20;

/// A connection to a node.
pub struct Connected {
    /// As it was named.
    pub endpoint: String,
    /// `http://HOST:PORT`
    pub(super) base: String,
    pub(super) requests: SendRequest<Bytes>,
    pub(super) connection: JoinHandle<Result<(), h2::Error>>,
    pub(super) token: Option<HeaderValue>,
}

impl Connected {
    pub(super) fn url(&self, path: &str) -> String {
        format!("{}{path}", self.base)
    }

    /// One call of etcd's API, of this path.
    pub async fn ask<Answer: Message + Default>(&self, path: &str, question: &impl Message) -> anyhow::Result<Answer> {
        let question = question.encode_to_vec();
        let answer = tokio::time::timeout(ANSWER_MAX, unary(self, path, &question)).await;
        let answer = answer.map_err(|_| anyhow!("no response within {ANSWER_MAX:?}")).and_then(|answer| answer);
        let answer = answer.with_context(|| format!("node at {}", self.endpoint))?;
        Answer::decode(answer).with_context(|| format!("node at {}: cannot decode the response", self.endpoint))
    }

    /// A call with a stream of responses.
    pub async fn stream<M: Message + Default>(
        &self,
        path: &str,
        request: &impl Message,
        mut visit: impl FnMut(M) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let silent = |_| anyhow!("no response within {ANSWER_MAX:?}");
        let (request, body) = grpc_request(self, path, &request.encode_to_vec())?;
        let response = tokio::time::timeout(ANSWER_MAX, send(self, request, Some(body))).await.map_err(silent)??;
        let (head, mut data) = response.into_parts();
        let mut buffer = BytesMut::new();
        while let Some(piece) = tokio::time::timeout(ANSWER_MAX, data.data()).await.map_err(silent)?.transpose()? {
            data.flow_control().release_capacity(piece.len())?;
            buffer.extend_from_slice(&piece);
            while head.status.is_success()
                && let Some([_, length @ ..]) = buffer.first_chunk::<PREFIX_BYTES>()
                && let end = PREFIX_BYTES + u32::from_be_bytes(*length) as usize
                && end <= buffer.len()
            {
                visit(M::decode(buffer.split_to(end).freeze().slice(PREFIX_BYTES..))?)?;
            }
            ensure!(buffer.len() <= ANSWER_BYTES_MAX, TooLong);
        }
        check_status(&head, data.trailers().await?.as_ref())
    }
}

impl Drop for Connected {
    fn drop(&mut self) {
        self.connection.abort();
    }
}

/// An answer that is longer than any is to be.
#[derive(Debug)]
pub struct TooLong;

impl std::fmt::Display for TooLong {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the response is longer than {ANSWER_BYTES_MAX} bytes")
    }
}

impl std::error::Error for TooLong {}

pub(super) struct Answer {
    pub(super) head: http::response::Parts,
    pub(super) body: Bytes,
    trailers: Option<HeaderMap>,
}

/// Begins HTTP/2. Its handshake waits for nothing of the other side, and the system takes connections for a process
/// that hangs, too: only the answer to a ping shows that a question will be read.
pub(super) async fn greet(stream: Socket) -> anyhow::Result<(SendRequest<Bytes>, JoinHandle<Result<(), h2::Error>>)> {
    let mut builder = h2::client::Builder::new();
    builder.initial_window_size(WINDOW_BYTES).initial_connection_window_size(WINDOW_BYTES);
    let (requests, mut connection) = builder.handshake(stream).await?;
    let mut pings = connection.ping_pong().context("its pings are taken")?;
    let connection = tokio::spawn(connection);
    if pings.ping(Ping::opaque()).await.is_err() {
        // The connection task has the cause, such as a refused certificate.
        connection.await??;
        bail!("it closed the connection: is it a node's client port?");
    }
    Ok((requests, connection))
}

/// Sends a request and waits for the head of its response.
async fn send(node: &Connected, mut request: Request<()>, body: Option<Bytes>) -> anyhow::Result<Response<RecvStream>> {
    if let Some(token) = &node.token {
        // gRPC calls have a body, and plain HTTP requests do not.
        request.headers_mut().insert(if body.is_some() { "token" } else { "authorization" }, token.clone());
    }
    let (response, mut out) = node.requests.clone().ready().await?.send_request(request, body.is_none())?;
    if let Some(body) = body {
        out.send_data(body, true)?;
    }
    Ok(response.await?)
}

/// One request over one connection.
pub(super) async fn exchange(node: &Connected, request: Request<()>, body: Option<Bytes>) -> anyhow::Result<Answer> {
    let (head, mut data) = send(node, request, body).await?.into_parts();
    let mut answer = BytesMut::new();
    while let Some(piece) = data.data().await {
        let piece = piece?;
        ensure!(answer.len() + piece.len() <= ANSWER_BYTES_MAX, TooLong);
        answer.extend_from_slice(&piece);
        data.flow_control().release_capacity(piece.len())?;
    }
    let trailers = data.trailers().await?;
    Ok(Answer { head, body: answer.freeze(), trailers })
}

fn grpc_request(node: &Connected, path: &str, body: &[u8]) -> anyhow::Result<(Request<()>, Bytes)> {
    let request = Request::post(node.url(path))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(())
        .context("invalid endpoint")?;
    let mut framed = BytesMut::with_capacity(PREFIX_BYTES + body.len());
    framed.put_u8(0);
    framed.put_u32(u32::try_from(body.len()).context("the request is too large")?);
    framed.put_slice(body);
    Ok((request, framed.freeze()))
}

/// One gRPC call over one connection.
pub(super) async fn unary(node: &Connected, path: &str, body: &[u8]) -> anyhow::Result<Bytes> {
    let (request, body) = grpc_request(node, path, body)?;
    let Answer { head, body: mut answer, trailers } = exchange(node, request, Some(body)).await?;
    check_status(&head, trailers.as_ref())?;
    ensure!(answer.len() >= PREFIX_BYTES, "the response is empty");
    answer.advance(PREFIX_BYTES);
    Ok(answer)
}

fn check_status(head: &http::response::Parts, trailers: Option<&HeaderMap>) -> anyhow::Result<()> {
    ensure!(head.status.is_success(), "it returned {}: is it a node's client port?", head.status);
    // A refusal comes as headers alone.
    let headers = trailers.unwrap_or(&head.headers);
    let text = |name: &str| headers.get(name).map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned());
    match text("grpc-status").as_deref() {
        Some("0") => Ok(()),
        Some(code) => {
            let message = unescaped(&text("grpc-message").unwrap_or_default());
            let message = message.strip_prefix("netsy: ").map(str::to_owned).unwrap_or(message);
            bail!("{}", if message.is_empty() { format!("refused with code {code}") } else { message });
        }
        None => bail!("the response has no gRPC status"),
    }
}

/// `grpc-message` is percent-encoded.
fn unescaped(text: &str) -> String {
    let bytes = text.as_bytes();
    let mut out = Vec::with_capacity(bytes.len());
    let mut at = 0;
    while let Some(&byte) = bytes.get(at) {
        let code = (byte == b'%').then(|| text.get(at + 1..at + 3)).flatten();
        match code.and_then(|code| u8::from_str_radix(code, 16).ok()) {
            Some(code) => {
                out.push(code);
                at += 3;
            }
            None => {
                out.push(byte);
                at += 1;
            }
        }
    }
    String::from_utf8_lossy(&out).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_unescaped() {
        assert_eq!(unescaped("a%20b%3A%25c"), "a b:%c");
        assert_eq!(unescaped("100% or %zz or %e"), "100% or %zz or %e");
        assert_eq!(unescaped("%E2%80%A6"), "…");
        assert_eq!(unescaped("é%"), "é%");
    }
}
