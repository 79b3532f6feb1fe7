//! The two halves of a streaming call: incoming requests, and flow-controlled responses.
//!
//! A service gets a [`RequestStream`] and a [`ResponseSink`], usually drives both from one task, and returns when the
//! call ends. Responses can be encoded in advance ([`frame`]), so that many streams share one encoding.

use super::message::MessageReader;
use super::reply::{ok_trailers, response_head, send_all, send_long};
use super::status::{Status, write_status};
use crate::transport::shared::{ConnShared, Counted};
use bytes::Bytes;
use futures::future::{BoxFuture, poll_fn};
use h2::SendStream;
use h2::server::SendResponse;
use netsy_service::body::{Body, LongBody, framed};
use netsy_service::errors::cancelled;
use netsy_service::frames::Frames;
use netsy_service::request::decode;
use netsy_service::stream::{Requests, Responses};
use prost::Message;
use std::marker::PhantomData;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::sync::watch;

/// How long a graceful stop waits for a client to read the rest of a stream's last message.
const LAST_MESSAGE_WAIT_MAX: Duration = Duration::from_secs(3);

/// The context of a streaming call.
pub struct CallContext {
    /// The client's address.
    pub peer: SocketAddr,
    /// `hasleader: true` was sent: end the call with `etcdserver: no leader` when there is none.
    pub require_leader: bool,
    pub(crate) drain: watch::Receiver<bool>,
}

impl CallContext {
    /// Completes once the server drains; the call should then end with [`server_stopped`].
    pub async fn draining(&self) {
        let mut drain = self.drain.clone();
        // An error means that the server is gone, which counts as draining.
        let _ = drain.wait_for(|&draining| draining).await;
    }
}

pub use netsy_service::errors::server_stopped;

/// The requests of one call.
pub struct RequestStream<M> {
    reader: MessageReader,
    message: PhantomData<fn() -> M>,
}

impl<M: Message + Default> RequestStream<M> {
    pub(crate) fn new(reader: MessageReader) -> Self {
        Self { reader, message: PhantomData }
    }

    /// The next request, or `None` after the client's half-close. Cancel-safe.
    ///
    /// Fails if the client cancelled the call or sent a malformed message.
    pub async fn next(&mut self) -> Result<Option<M>, Status> {
        poll_fn(|cx| self.poll_next(cx)).await
    }

    /// [`Self::next`] for hand-written futures.
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<M>, Status>> {
        self.reader.poll_next(cx).map(|message| match message? {
            Some(bytes) => decode(bytes).map(Some),
            None => Ok(None),
        })
    }
}

/// Encodes a response with its length prefix, so that it can be sent any number of times.
pub fn frame<M: Message>(message: &M) -> Bytes {
    framed(message)
}

/// The responses of one call.
pub struct ResponseSink {
    send: SendResponse<Bytes>,
    stream: Option<SendStream<Bytes>>,
    shared: Arc<ConnShared>,
    /// The rest of a partly sent message. It is kept here so that a handler may return at any time.
    unsent: Bytes,
    /// The same for the messages of [`Self::poll_send`].
    polled: Frames,
    /// The pieces that follow `unsent`, if the message is a long one.
    long: Option<Box<LongBody>>,
}

impl ResponseSink {
    pub(crate) fn new(send: SendResponse<Bytes>, shared: Arc<ConnShared>) -> Self {
        Self { send, stream: None, shared, unsent: Bytes::new(), polled: Frames::default(), long: None }
    }

    /// Sends the response headers now, rather than with the first response. Fails if the client is gone.
    pub fn open(&mut self) -> Result<&mut SendStream<Bytes>, Status> {
        let stream = match self.stream.take() {
            Some(stream) => stream,
            None => self.send.send_response(response_head(), false).map_err(|_| cancelled())?,
        };
        Ok(self.stream.insert(stream))
    }

    /// Sends one response as flow control allows. Fails if the client is gone.
    pub async fn send<M: Message>(&mut self, message: &M) -> Result<(), Status> {
        self.send_framed(framed(message)).await
    }

    /// Sends one or more responses encoded by [`frame`], as flow control allows. Fails if the client is gone.
    pub async fn send_framed(&mut self, bytes: Bytes) -> Result<(), Status> {
        self.unsent = bytes;
        self.send_unsent().await
    }

    /// Cancel-safe. Only a long message holds response memory, so only its stream can be evicted.
    async fn send_unsent(&mut self) -> Result<(), Status> {
        self.open()?;
        let stream = self.stream.as_mut().ok_or_else(cancelled)?;
        let sent = match &mut self.long {
            Some(long) => send_long(stream, &self.shared, long, &mut self.unsent).await,
            None => send_all(stream, &mut self.unsent).await,
        };
        self.unsent = Bytes::new();
        self.long = None;
        sent
    }

    /// Sends as much of `bytes` as flow control allows, waiting until it allows some. Fails if the client is gone.
    pub fn poll_send(&mut self, cx: &mut Context<'_>, bytes: &mut Frames) -> Poll<Result<(), Status>> {
        netsy_runtime::activity::record();
        let stream = self.open()?;
        stream.reserve_capacity(bytes.contiguous_bytes());
        let mut capacity = stream.capacity();
        while capacity == 0 {
            capacity = match ready!(stream.poll_capacity(cx)) {
                Some(Ok(capacity)) => capacity,
                Some(Err(_)) | None => return Poll::Ready(Err(cancelled())),
            };
        }
        let sent = stream.send_data(bytes.take(capacity), false).map_err(|_| cancelled());
        self.polled = bytes.clone();
        Poll::Ready(sent)
    }

    /// Ready once the client has cancelled the call.
    pub fn poll_gone(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        match &mut self.stream {
            Some(stream) => stream.poll_reset(cx).map(|_| ()),
            None => self.send.poll_reset(cx).map(|_| ()),
        }
    }

    /// Completes once the client has cancelled the call.
    pub async fn gone(&mut self) {
        poll_fn(|cx| self.poll_gone(cx)).await;
    }

    /// Completes a partly sent message. After a truncated one, a client reports a broken stream instead of the status.
    async fn complete_message(&mut self) {
        // Lets a congested connection be closed for this message's memory.
        let _counted = self.long.is_some().then(|| Counted::unary(&self.shared));
        let mut drain = self.shared.drain.clone();
        let is_overdue = async move {
            // An error means that the server is gone, which counts as draining.
            let _ = drain.wait_for(|&draining| draining).await;
            tokio::time::sleep(LAST_MESSAGE_WAIT_MAX).await;
        };
        let send_rest = async {
            self.send_unsent().await?;
            let mut rest = std::mem::take(&mut self.polled);
            while !rest.is_empty() {
                poll_fn(|cx| self.poll_send(cx, &mut rest)).await?;
            }
            Ok::<(), Status>(())
        };
        tokio::select! {
            biased;
            // An error means that the client is gone.
            _ = send_rest => {}
            () = is_overdue => {}
        }
    }

    /// Ends the call, between two messages.
    pub(crate) async fn finish(&mut self, outcome: &Result<(), Status>) {
        if !self.unsent.is_empty() || !self.polled.is_empty() {
            // Boxed to keep this rare path out of every stream's future.
            Box::pin(self.complete_message()).await;
        }

        let Some(stream) = &mut self.stream else {
            let mut response = response_head();
            match outcome {
                Ok(()) => response.headers_mut().extend(ok_trailers()),
                Err(status) => write_status(status, response.headers_mut()),
            }
            // An error here, as below, means that the client is gone.
            let _ = self.send.send_response(response, true);
            return;
        };
        let mut trailers = ok_trailers();
        if let Err(status) = outcome {
            write_status(status, &mut trailers);
        }
        let _ = stream.send_trailers(trailers);
    }
}

impl<M> Requests for RequestStream<M> {
    fn poll_encoded(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        self.reader.poll_next(cx)
    }

    fn close(&mut self) {
        self.reader.abandon();
    }
}

impl Responses for ResponseSink {
    fn poll_send(&mut self, cx: &mut Context<'_>, framed: &mut Frames) -> Poll<Result<(), Status>> {
        Self::poll_send(self, cx, framed)
    }

    fn send_body(&mut self, body: Body) -> BoxFuture<'_, Result<(), Status>> {
        match body {
            Body::Whole(bytes) => self.unsent = bytes,
            Body::Pieces(long) => self.long = Some(long),
        }
        Box::pin(self.send_unsent())
    }

    fn poll_gone(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        Self::poll_gone(self, cx)
    }
}
