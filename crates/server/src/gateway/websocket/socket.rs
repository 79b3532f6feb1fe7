//! A WebSocket under the node's memory limits for requests and responses.

use super::message::{LongMessage, Outgoing, without_newline};
use crate::transport::shared::{ConnShared, HeldBytes};
use crate::transport::stall;
use bytes::Bytes;
use futures::{SinkExt, StreamExt};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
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
        let io = Metered { io: TokioIo::new(upgraded), held, held_bytes: 0, refusal: None };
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

    /// Sends `message` as one frame. After an error the connection is unusable.
    pub(super) async fn send(&mut self, message: Outgoing) -> Result<(), Error> {
        match message {
            Outgoing::Short(json) => self.stream.send(Message::text(without_newline(json))).await,
            Outgoing::Long(long) => self.send_long(long).await,
        }
    }

    /// Writes the frame past the library, which needs a whole payload in memory. A message with a reservation fails if
    /// the client [stalls](stall) and is evicted.
    async fn send_long(&mut self, mut long: Box<LongMessage>) -> Result<(), Error> {
        let mut piece = text_frame_header(long.length);
        loop {
            let slice = piece.split_to(piece.len().min(stall::SLICE_BYTES_MAX));
            let stream = &mut self.stream;
            let write = async {
                // The frames that the library has queued come first.
                stream.flush().await?;
                stream.get_mut().write_all(&slice).await.map_err(Error::Io)
            };
            let stalled = async {
                let Some(reservation) = &mut long.reservation else { return pending().await };
                stall::stream_evicted(&self.shared, reservation, long.length).await;
            };
            tokio::select! {
                biased;
                written = write => written?,
                () = stalled => return Err(Error::Io(io::ErrorKind::TimedOut.into())),
            }

            if piece.is_empty() {
                if long.json.is_finished() {
                    return self.stream.flush().await;
                }
                let next = long.json.next_piece().await;
                piece = without_newline(next.map_err(|status| Error::Io(io::Error::other(status.message)))?);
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

/// The header of an unfragmented text frame of more than 125 bytes (RFC 6455, section 5.2).
fn text_frame_header(length: usize) -> Bytes {
    const FINAL_TEXT: u8 = 0x81;
    match u16::try_from(length) {
        Ok(length) => [&[FINAL_TEXT, 126][..], &length.to_be_bytes()].concat().into(),
        Err(_) => [&[FINAL_TEXT, 127][..], &(length as u64).to_be_bytes()].concat().into(),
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

/// Charges what is read to the budget for partly received requests.
struct Metered {
    io: TokioIo<Upgraded>,
    held: HeldBytes,
    held_bytes: usize,
    /// Set once the budget has refused the message. Nothing more is read.
    refusal: Option<Status>,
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
        Pin::new(&mut self.io).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}
