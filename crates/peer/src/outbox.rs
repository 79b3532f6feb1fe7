//! The bounded send queue of one stream.
//!
//! Any thread may push. The stream's pump runs in the connection's task and passes the bytes to HTTP/2 as flow control
//! allows. Byte offsets track its progress: a message whose first byte was not taken was never sent.

use crate::error::{Lost, SendError};
use bytes::{BufMut, Bytes, BytesMut};
use futures::future::poll_fn;
use h2::SendStream;
use http::{HeaderMap, HeaderValue};
use netsy_net::framing::PREFIX_BYTES;
use parking_lot::Mutex;
use prost::Message;
use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use tokio::sync::Notify;

/// A body of at least this size is queued without copying. A smaller one is copied after its head, which is cheaper
/// than a separate frame.
const ZERO_COPY_BYTES_MIN: usize = 4 << 10;
/// The most that is passed to HTTP/2 at once, so that other streams are not starved.
const PIECE_BYTES_MAX: usize = 64 << 10;
/// The minimum growth of the buffer for small messages.
const RESERVE_BYTES: usize = 8 << 10;

/// The queue of one stream's sending half.
pub(crate) struct Outbox {
    inner: Mutex<Inner>,
    space_freed: Notify,
    backlog_bytes_max: usize,
    message_bytes_max: usize,
}

struct Inner {
    /// Queued bytes that precede `tail`.
    segments: VecDeque<Bytes>,
    tail: BytesMut,
    /// The total size of `segments` and `tail`.
    queued: usize,
    /// The total number of bytes ever pushed.
    pushed: u64,
    /// A task is waiting for free space.
    awaited: bool,
    state: State,
    pump: Option<Waker>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum State {
    Open,
    /// Accepts no more messages. The stream ends after the queued ones.
    Ending,
    /// Accepts and sends nothing more, but keeps the stream open until the connection closes.
    Frozen,
    /// Sends nothing more, and resets the stream.
    Closed,
}

impl Outbox {
    pub(crate) fn new(backlog_bytes_max: usize, message_bytes_max: usize) -> Arc<Self> {
        Arc::new(Self {
            inner: Mutex::new(Inner {
                segments: VecDeque::new(),
                tail: BytesMut::new(),
                queued: 0,
                pushed: 0,
                awaited: false,
                state: State::Open,
                pump: None,
            }),
            space_freed: Notify::new(),
            backlog_bytes_max,
            message_bytes_max,
        })
    }

    /// Queues a message and returns its byte offset in the stream.
    pub(crate) fn push<M: Message>(&self, message: &M) -> Result<u64, SendError> {
        let length = message.encoded_len();
        self.push_with(length, |inner| {
            inner.reserve(PREFIX_BYTES + length);
            put_prefix(&mut inner.tail, length);
            // Encoding cannot fail, because the buffer grows.
            message.encode_raw(&mut inner.tail);
        })
    }

    /// Queues an already encoded message, given as a head and a body that may be shared with other streams.
    pub(crate) fn push_parts(&self, head: &[u8], body: &Bytes) -> Result<u64, SendError> {
        let length = head.len() + body.len();
        self.push_with(length, |inner| {
            let apart = body.len() >= ZERO_COPY_BYTES_MIN;
            inner.reserve(PREFIX_BYTES + head.len() + if apart { 0 } else { body.len() });
            put_prefix(&mut inner.tail, length);
            inner.tail.extend_from_slice(head);
            if apart {
                let tail = inner.tail.split().freeze();
                inner.segments.push_back(tail);
                inner.segments.push_back(body.clone());
            } else {
                inner.tail.extend_from_slice(body);
            }
        })
    }

    /// Queues the `length`-byte message that `put` writes, without waiting. Returns the message's offset in the stream.
    fn push_with(&self, length: usize, put: impl FnOnce(&mut Inner)) -> Result<u64, SendError> {
        if length > self.message_bytes_max {
            return Err(SendError::TooLarge);
        }

        let total = PREFIX_BYTES + length;
        let (offset, pump) = {
            let mut inner = self.inner.lock();
            if inner.state != State::Open {
                return Err(SendError::Closed);
            }
            // Whenever `wait_for_space` reports free space, accept a message of any size. Otherwise a large one would
            // never fit, and its sender would spin.
            if inner.queued > self.backlog_bytes_max / 2 && inner.queued + total > self.backlog_bytes_max {
                return Err(SendError::Full);
            }

            put(&mut inner);
            inner.queued += total;
            let offset = inner.pushed;
            inner.pushed += total as u64;
            (offset, inner.pump.take())
        };

        if let Some(pump) = pump {
            pump.wake();
        }
        Ok(offset)
    }

    /// Completes when the queue is at most half full, or no longer accepts messages.
    pub(crate) async fn wait_for_space(&self) {
        loop {
            let notified = self.space_freed.notified();
            let mut notified = std::pin::pin!(notified);
            // Register before checking, so that no notification in between is missed.
            notified.as_mut().enable();
            {
                let mut inner = self.inner.lock();
                if inner.state != State::Open || inner.queued <= self.backlog_bytes_max / 2 {
                    return;
                }
                inner.awaited = true;
            }
            notified.await;
        }
    }

    /// Queues a message, waiting for free space.
    pub(crate) async fn push_wait<M: Message>(&self, message: &M) -> Result<u64, SendError> {
        loop {
            match self.push(message) {
                Err(SendError::Full) => self.wait_for_space().await,
                other => return other,
            }
        }
    }

    /// Whether any part of the message at `offset` has been passed to HTTP/2.
    pub(crate) fn is_taken(&self, offset: u64) -> bool {
        let inner = self.inner.lock();
        inner.pushed - inner.queued as u64 > offset
    }

    /// The number of queued bytes.
    pub(crate) fn queued(&self) -> usize {
        self.inner.lock().queued
    }

    /// Ends the stream after the queued messages.
    pub(crate) fn end(&self) {
        self.change(State::Ending);
    }

    /// Stops sending without ending the stream, so that the peer can still send on it.
    pub(crate) fn freeze(&self) {
        self.change(State::Frozen);
    }

    /// Discards the queued bytes. Their count is kept, so that [`Self::is_taken`] stays correct.
    pub(crate) fn close(&self) {
        self.change(State::Closed);
    }

    /// Closes the outbox, unless [`Self::end`] was called: then the queued messages are still sent.
    pub(crate) fn close_unless_ending(&self) {
        if self.inner.lock().state != State::Ending {
            self.close();
        }
    }

    fn change(&self, to: State) {
        let pump = {
            let mut inner = self.inner.lock();
            if inner.state == State::Closed {
                return;
            }
            if to == State::Closed {
                inner.segments = VecDeque::new();
                inner.tail = BytesMut::new();
            }
            inner.state = to;
            inner.awaited = false;
            inner.pump.take()
        };
        self.space_freed.notify_waiters();
        if let Some(pump) = pump {
            pump.wake();
        }
    }

    /// Waits until there are bytes to send or the stream is to end.
    fn poll_queued(&self, cx: &mut Context<'_>) -> Poll<Queued> {
        let mut inner = self.inner.lock();
        match inner.state {
            State::Closed => Poll::Ready(Queued::Closed),
            State::Open | State::Ending if inner.queued > 0 => Poll::Ready(Queued::Bytes(inner.queued)),
            State::Ending => Poll::Ready(Queued::End),
            State::Open | State::Frozen => {
                if inner.pump.as_ref().is_none_or(|pump| !pump.will_wake(cx.waker())) {
                    inner.pump = Some(cx.waker().clone());
                }
                Poll::Pending
            }
        }
    }

    /// Takes at most `most` bytes.
    fn take(&self, most: usize) -> Bytes {
        let mut inner = self.inner.lock();
        if inner.segments.is_empty() {
            let tail = inner.tail.split().freeze();
            inner.segments.push_back(tail);
        }
        let Some(mut first) = inner.segments.pop_front() else { return Bytes::new() };
        if first.len() > most {
            let rest = first.split_off(most);
            inner.segments.push_front(rest);
        }
        // A closed outbox keeps its count although its bytes are discarded.
        inner.queued -= first.len().min(inner.queued);
        if inner.awaited && inner.queued <= self.backlog_bytes_max / 2 {
            inner.awaited = false;
            self.space_freed.notify_waiters();
        }
        first
    }
}

enum Queued {
    Bytes(usize),
    End,
    Closed,
}

impl Inner {
    fn reserve(&mut self, bytes: usize) {
        if self.tail.capacity() - self.tail.len() < bytes {
            self.tail.reserve(bytes.max(RESERVE_BYTES));
        }
    }
}

fn put_prefix(out: &mut BytesMut, length: usize) {
    out.put_u8(0);
    // The length is bounded by `message_bytes_max`, which fits in 32 bits.
    out.put_u32(length as u32);
}

/// The half of a stream that this node sends.
#[derive(Clone, Copy)]
pub(crate) enum Half {
    Request,
    /// Ends with gRPC trailers.
    Response,
}

/// Passes the outbox's bytes to HTTP/2 until the outbox or the stream ends.
///
/// Returns the reason if the peer or the connection ended the stream.
pub(crate) async fn pump(outbox: Arc<Outbox>, mut stream: SendStream<Bytes>, half: Half) -> Option<Lost> {
    let lost = poll_fn(|cx| {
        loop {
            match stream.poll_reset(cx) {
                Poll::Pending => {}
                Poll::Ready(Ok(reason)) => {
                    return Poll::Ready(Some(Lost::Broken(format!("the call was reset: {reason}"))));
                }
                Poll::Ready(Err(error)) => return Poll::Ready(Some(Lost::Broken(error.to_string()))),
            }

            let queued = match outbox.poll_queued(cx) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Queued::Bytes(queued)) => queued,
                Poll::Ready(Queued::End) => {
                    // An error means that the stream has already ended.
                    let _ = match half {
                        Half::Request => stream.send_data(Bytes::new(), true),
                        Half::Response => stream.send_trailers(ok_trailers()),
                    };
                    return Poll::Ready(None);
                }
                Poll::Ready(Queued::Closed) => {
                    stream.send_reset(h2::Reason::CANCEL);
                    return Poll::Ready(None);
                }
            };

            stream.reserve_capacity(queued.min(PIECE_BYTES_MAX));
            let mut capacity = stream.capacity();
            if capacity == 0 {
                capacity = match stream.poll_capacity(cx) {
                    Poll::Pending => return Poll::Pending,
                    Poll::Ready(Some(Ok(capacity))) => capacity,
                    Poll::Ready(Some(Err(error))) => return Poll::Ready(Some(Lost::Broken(error.to_string()))),
                    Poll::Ready(None) => return Poll::Ready(Some(Lost::Broken("the call ended".to_owned()))),
                };
                if capacity == 0 {
                    continue;
                }
            }

            let piece = outbox.take(capacity.min(PIECE_BYTES_MAX));
            if piece.is_empty() {
                continue;
            }
            if let Err(error) = stream.send_data(piece, false) {
                return Poll::Ready(Some(Lost::Broken(error.to_string())));
            }
        }
    })
    .await;

    outbox.close();
    lost
}

fn ok_trailers() -> HeaderMap {
    let mut trailers = HeaderMap::with_capacity(1);
    trailers.insert("grpc-status", HeaderValue::from_static("0"));
    trailers
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    fn drained(outbox: &Outbox, piece: usize) -> Vec<u8> {
        let mut out = vec![];
        while outbox.queued() > 0 {
            out.extend_from_slice(&outbox.take(piece));
        }
        out
    }

    #[test]
    fn messages_leave_in_order_whatever_their_size() {
        let outbox = Outbox::new(1 << 20, 1 << 20);
        let large = Bytes::from(vec![7u8; ZERO_COPY_BYTES_MIN]);
        let small = Bytes::from_static(b"small");
        let mut expected = vec![];
        for (head, body) in [(&b"h"[..], &small), (b"head", &large), (b"", &small), (b"x", &large)] {
            let offset = outbox.push_parts(head, body).expect("room");
            assert_eq!(offset as usize, expected.len());
            expected.push(0);
            expected.extend_from_slice(&((head.len() + body.len()) as u32).to_be_bytes());
            expected.extend_from_slice(head);
            expected.extend_from_slice(body);
        }
        assert_eq!(drained(&outbox, 1000), expected);
    }

    #[test]
    fn the_backlog_is_bounded_and_one_large_message_passes() {
        let outbox = Outbox::new(100, 1000);
        let body = Bytes::from(vec![1u8; 500]);
        assert_eq!(outbox.push_parts(b"", &body), Ok(0));
        assert_eq!(outbox.push_parts(b"", &Bytes::from_static(b"x")), Err(SendError::Full));
        assert_eq!(outbox.push_parts(b"", &Bytes::from(vec![1u8; 1001])), Err(SendError::TooLarge));
        assert_eq!(drained(&outbox, 64).len(), 505);
        assert_eq!(outbox.push_parts(b"", &Bytes::from_static(b"x")), Ok(505));
    }

    #[test]
    fn a_push_succeeds_whenever_free_space_is_reported() {
        let outbox = Outbox::new(100, 1000);
        let large = Bytes::from(vec![1u8; 500]);
        outbox.push_parts(b"", &Bytes::from_static(b"small")).expect("room");
        assert!(outbox.wait_for_space().now_or_never().is_some());
        assert_eq!(outbox.push_parts(b"", &large), Ok(10));
        assert_eq!(outbox.push_parts(b"", &large), Err(SendError::Full));
        assert!(outbox.wait_for_space().now_or_never().is_none());
    }

    #[test]
    fn a_partly_taken_message_counts_as_sent() {
        let outbox = Outbox::new(1000, 1000);
        let first = outbox.push_parts(b"", &Bytes::from_static(b"first")).expect("room");
        let second = outbox.push_parts(b"", &Bytes::from_static(b"second")).expect("room");
        assert!(!outbox.is_taken(first));
        assert_eq!(outbox.take(1).len(), 1);
        assert!(outbox.is_taken(first));
        assert!(!outbox.is_taken(second));
        outbox.close();
        assert!(outbox.is_taken(first));
        assert!(!outbox.is_taken(second), "closing does not mark queued messages as sent");
        assert_eq!(outbox.push_parts(b"", &Bytes::new()), Err(SendError::Closed));
    }

    #[test]
    fn a_frozen_outbox_accepts_and_sends_nothing() {
        let outbox = Outbox::new(1000, 1000);
        let waits = outbox.push_parts(b"", &Bytes::from_static(b"waits")).expect("room");
        let cx = &mut Context::from_waker(Waker::noop());
        assert!(matches!(outbox.poll_queued(cx), Poll::Ready(Queued::Bytes(10))));
        outbox.freeze();
        assert!(outbox.poll_queued(cx).is_pending());
        assert_eq!(outbox.push_parts(b"", &Bytes::new()), Err(SendError::Closed));
        assert!(outbox.wait_for_space().now_or_never().is_some(), "freezing wakes tasks that wait for space");
        outbox.close();
        assert!(matches!(outbox.poll_queued(cx), Poll::Ready(Queued::Closed)));
        assert!(!outbox.is_taken(waits));
    }

    #[tokio::test]
    async fn waiting_for_space_ends_when_the_outbox_drains_or_closes() {
        let outbox = Outbox::new(100, 1000);
        outbox.push_parts(b"", &Bytes::from(vec![1u8; 500])).expect("room");
        let waiting = tokio::spawn({
            let outbox = outbox.clone();
            async move { outbox.wait_for_space().await }
        });
        tokio::task::yield_now().await;
        assert!(!waiting.is_finished());
        drained(&outbox, 64);
        waiting.await.expect("no panic");
        outbox.push_parts(b"", &Bytes::from(vec![1u8; 500])).expect("room");
        let waiting = tokio::spawn({
            let outbox = outbox.clone();
            async move { outbox.wait_for_space().await }
        });
        tokio::task::yield_now().await;
        outbox.close();
        waiting.await.expect("no panic");
    }
}
