//! Extracts a call's messages from its DATA frames.

use super::gunzip::Gunzip;
use super::status::Status;
use crate::transport::shared::{ConnShared, HeldBytes};
use bytes::Bytes;
use futures::future::{BoxFuture, poll_fn};
use h2::RecvStream;
use netsy_net::framing::Framing;
use netsy_service::errors::cancelled;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};
use tokio::sync::OwnedSemaphorePermit;

/// How long decompression runs before it yields. A busy Tokio runtime polls sockets only every 61 task polls, so with
/// slices of half a millisecond other clients waited for seconds.
const INFLATING_MAX: Duration = Duration::from_micros(50);

/// The receiving half of a call.
pub(crate) struct MessageReader {
    body: RecvStream,
    framing: Framing,
    /// Charges a partially received message to the node's budget.
    held: HeldBytes,
    /// Whether `grpc-encoding` is gzip.
    gzip: bool,
    /// The message that is being decompressed.
    inflating: Option<Box<Inflating>>,
    message_bytes_max: usize,
}

/// A compressed message. It needs the connection's only decompression permit before it can proceed.
struct Inflating {
    turn: Permit,
    gunzip: Gunzip,
}

enum Permit {
    Waiting(BoxFuture<'static, Option<OwnedSemaphorePermit>>),
    /// The permit is `None` if the connection is gone.
    Acquired {
        _permit: Option<OwnedSemaphorePermit>,
    },
}

impl MessageReader {
    pub(crate) fn new(body: RecvStream, gzip: bool, shared: Arc<ConnShared>, message_bytes_max: usize) -> Self {
        Self {
            body,
            framing: Framing::compressible(message_bytes_max),
            held: HeldBytes::new(shared),
            gzip,
            inflating: None,
            message_bytes_max,
        }
    }

    /// The next message, or `None` after the client's half-close.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        poll_fn(|cx| self.poll_next(cx)).await
    }

    /// Stops reading. Abandons a partly decompressed message, as the connection's other calls wait for its permit.
    pub(crate) fn abandon(&mut self) {
        if self.inflating.take().is_some() {
            self.held.release();
        }
    }

    pub(crate) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        match self.poll_message(cx) {
            Poll::Pending => self.held.poll_evicted(cx).map(Err),
            ready => ready,
        }
    }

    fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        loop {
            if let Some(inflating) = &mut self.inflating {
                let bytes = ready!(inflating.poll(cx, &mut self.held))?;
                self.inflating = None;
                self.held.release();
                return Poll::Ready(Ok(Some(bytes)));
            }

            if let Some(message) = self.framing.take(|bytes| self.held.add(bytes))? {
                self.held.release();
                if message.compressed {
                    self.inflating = Some(self.begin_inflating(message.bytes)?);
                    continue;
                }
                return Poll::Ready(Ok(Some(message.bytes)));
            }

            match ready!(self.body.poll_data(cx)) {
                Some(Ok(data)) => {
                    if self.body.flow_control().release_capacity(data.len()).is_err() {
                        return Poll::Ready(Err(cancelled()));
                    }
                    self.framing.put(data);
                }
                Some(Err(_)) => return Poll::Ready(Err(cancelled())),
                None if self.framing.is_between_messages() => return Poll::Ready(Ok(None)),
                None => {
                    return Poll::Ready(Err(Status::internal(
                        "the request ended inside a message: send the whole length-prefixed message",
                    )));
                }
            }
        }
    }
}

impl MessageReader {
    fn begin_inflating(&mut self, bytes: Bytes) -> Result<Box<Inflating>, Status> {
        if !self.gzip {
            return Err(Status::internal("grpc: compressed flag set with identity or empty encoding"));
        }
        self.held.add(bytes.len())?;
        let turns = self.held.shared().inflating.clone();
        Ok(Box::new(Inflating {
            turn: match turns.clone().try_acquire_owned() {
                Ok(permit) => Permit::Acquired { _permit: Some(permit) },
                Err(_) => Permit::Waiting(Box::pin(async move { turns.acquire_owned().await.ok() })),
            },
            gunzip: Gunzip::new(bytes, self.message_bytes_max),
        }))
    }
}

impl Inflating {
    /// Decompresses for up to [`INFLATING_MAX`], then yields.
    fn poll(&mut self, cx: &mut Context<'_>, held: &mut HeldBytes) -> Poll<Result<Bytes, Status>> {
        if let Permit::Waiting(turn) = &mut self.turn {
            let permit = ready!(turn.as_mut().poll(cx));
            self.turn = Permit::Acquired { _permit: permit };
        }
        let began = Instant::now();
        loop {
            let before = self.gunzip.out_bytes();
            if let Some(message) = self.gunzip.step()? {
                return Poll::Ready(Ok(message));
            }
            held.add(self.gunzip.out_bytes() - before)?;
            if began.elapsed() >= INFLATING_MAX {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
        }
    }
}
