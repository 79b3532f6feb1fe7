//! A WebSocket under the node's memory limits for requests and responses.

use crate::transport::shared::{ConnShared, HeldBytes};
use crate::transport::stall;
use bytes::Bytes;
use futures::{SinkExt, StreamExt};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use netsy_node::Reservation;
use netsy_service::status::{Code, Status};
use std::future::{pending, poll_fn};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio_websockets::{CloseCode, Config, Error, Limits, Message, ServerBuilder, WebSocketStream};

/// How long the client has to close its side. Its unread data would make the kernel discard the last message.
const LINGER: Duration = Duration::from_secs(1);
/// The header of a client's ping or pong, with its mask.
const CONTROL_HEADER_BYTES: usize = 6;

/// What comes from the client.
pub(super) enum Received {
    /// A text or binary message.
    Data(Bytes),
    /// The client has broken the protocol or a limit.
    Refused(Status),
    Closed,
}

pub(super) struct Socket {
    stream: WebSocketStream<Metered>,
    shared: Arc<ConnShared>,
}

impl Socket {
    pub(super) fn new(upgraded: Upgraded, shared: Arc<ConnShared>, message_bytes_max: usize) -> Self {
        let held = HeldBytes::new(shared.clone());
        let io = Metered { io: TokioIo::new(upgraded), held, held_bytes: 0, refusal: None, written_bytes: 0 };
        let stream = ServerBuilder::new()
            .limits(Limits::default().max_payload_len(Some(message_bytes_max)))
            .config(Config::default().frame_size(usize::MAX))
            .serve(io);
        Self { stream, shared }
    }

    /// Waits for the next message, and responds to pings meanwhile. Cancel-safe.
    pub(super) async fn receive(&mut self) -> Received {
        poll_fn(|cx| self.poll_receive(cx)).await
    }

    fn poll_receive(&mut self, cx: &mut Context<'_>) -> Poll<Received> {
        loop {
            // The library would queue any number of pongs for a client that does not read them.
            if ready!(self.stream.poll_flush_unpin(cx)).is_err() {
                return Poll::Ready(Received::Closed);
            }
            let Poll::Ready(next) = self.stream.poll_next_unpin(cx) else {
                return self.stream.get_mut().poll_refused(cx).map(Received::Refused);
            };
            let io = self.stream.get_mut();
            match next {
                Some(Ok(message)) if message.is_ping() || message.is_pong() => {
                    // It may come between the fragments of a message.
                    io.hold(io.held_bytes.saturating_sub(CONTROL_HEADER_BYTES + message.as_payload().len()));
                }
                Some(Ok(message)) if !message.is_close() => {
                    io.hold(0);
                    return Poll::Ready(Received::Data(message.into_payload().into()));
                }
                Some(Ok(_) | Err(Error::Io(_))) | None => return Poll::Ready(Received::Closed),
                Some(Err(error)) => return Poll::Ready(Received::Refused(invalid(&error))),
            }
        }
    }

    /// Sends `json` as one frame. With a `reservation`, it fails if the client [stalls](stall) and is evicted.
    pub(super) async fn send(&mut self, mut json: Bytes, mut reservation: Option<Reservation>) -> Result<(), Error> {
        let length = json.trim_ascii_end().len();
        json.truncate(length);
        self.stream.feed(Message::text(json)).await?;
        loop {
            let slice_end = self.stream.get_ref().written_bytes + stall::SLICE_BYTES_MAX as u64;
            let slice = poll_fn(|cx| match self.stream.poll_flush_unpin(cx) {
                Poll::Pending if self.stream.get_ref().written_bytes >= slice_end => Poll::Ready(Ok(false)),
                flushed => flushed.map_ok(|()| true),
            });
            let evicted = async {
                let Some(reservation) = &mut reservation else { return pending().await };
                stall::stream_evicted(&self.shared, reservation, length).await;
            };
            let is_sent = tokio::select! {
                biased;
                is_sent = slice => is_sent?,
                () = evicted => return Err(Error::Io(io::ErrorKind::TimedOut.into())),
            };
            if is_sent {
                return Ok(());
            }
        }
    }

    /// Sends a close frame and ends the connection. Some clients never respond to that frame.
    pub(super) async fn close(mut self) {
        let close = async move {
            // This fails if the library has queued a close frame already.
            let _ = self.stream.feed(Message::close(Some(CloseCode::NORMAL_CLOSURE), "")).await;
            self.stream.flush().await.map_err(io::Error::other)?;
            let mut io = self.stream.into_inner().io;
            io.shutdown().await?;
            tokio::io::copy(&mut io, &mut tokio::io::sink()).await
        };
        // An error means that the client is gone.
        let _ = tokio::time::timeout(LINGER, close).await;
    }
}

fn invalid(error: &Error) -> Status {
    match error {
        Error::PayloadTooLong { max_len, .. } => {
            Status::new(Code::ResourceExhausted, format!("netsy: the WebSocket message is larger than {max_len} bytes"))
        }
        other => Status::new(Code::InvalidArgument, format!("netsy: not a valid WebSocket message: {other}")),
    }
}

/// Charges what is read to the budget for partly received requests, and counts what is written.
struct Metered {
    io: TokioIo<Upgraded>,
    held: HeldBytes,
    held_bytes: usize,
    /// Set once the budget has refused the message. Nothing more is read.
    refusal: Option<Status>,
    written_bytes: u64,
}

impl Metered {
    fn charge(&mut self, bytes: usize) {
        self.held_bytes += bytes;
        if let Err(refusal) = self.held.add(bytes) {
            self.refusal = Some(refusal);
        }
    }

    /// Reduces the charge to `bytes`.
    fn hold(&mut self, bytes: usize) {
        self.held.release();
        self.held_bytes = 0;
        self.charge(bytes);
    }

    fn poll_refused(&self, cx: &mut Context<'_>) -> Poll<Status> {
        self.refusal.clone().map_or_else(|| self.held.poll_evicted(cx), Poll::Ready)
    }
}

impl AsyncRead for Metered {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        // After an error, the library would not send the reason.
        if self.refusal.is_some() {
            return Poll::Pending;
        }
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.io).poll_read(cx, buf))?;
        self.charge(buf.filled().len() - before);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Metered {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.io).poll_write(cx, bytes))?;
        self.written_bytes += written as u64;
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}
