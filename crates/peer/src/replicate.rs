//! The replication stream, which carries entries to a replica and receipts back.
//!
//! Its halves are independent. Dropping the sender ends the stream once all queued frames are sent. Dropping the
//! receiver resets it, unless the sender was dropped first, as happens when a whole [`FrameStream`] is dropped. Note
//! that an `async move` block that captures only one half does not keep the other alive.

use crate::error::{Lost, SendError};
use crate::inbox::Inbox;
use crate::outbox::Outbox;
use bytes::{Bytes, BytesMut};
use futures::future::poll_fn;
use h2::client::ResponseFuture;
use netsy_api::fields::{field_len, put_length};
use netsy_api::log::Entry;
use netsy_api::peer::{Append, PrimaryFrame, ReplicaFrame};
use netsy_api::{file, peer};
use prost::Message;
use std::future::Future;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

/// The Primary's end of a replication stream.
pub type ReplicaStream = FrameStream<PrimaryFrame, ReplicaFrame>;
/// The replica's end of a replication stream. The replica opens it.
pub type PrimaryStream = FrameStream<ReplicaFrame, PrimaryFrame>;

/// The field number of `entries` in [`Append`].
const ENTRIES_FIELD: u8 = 15;
/// The field number of `append` in [`PrimaryFrame`].
const APPEND_FIELD: u8 = 4;

/// The two halves of one stream.
pub struct FrameStream<Out, In> {
    /// Sends frames to the peer.
    pub sender: FrameSender<Out>,
    /// Receives the peer's frames.
    pub receiver: FrameReceiver<In>,
}

impl<Out, In> FrameStream<Out, In> {
    pub(crate) fn new(outbox: Arc<Outbox>, body: Body) -> Self {
        Self {
            sender: FrameSender { outbox: outbox.clone(), frame: PhantomData },
            receiver: FrameReceiver { outbox, body, frame: PhantomData },
        }
    }
}

/// The sending half, whose queue is bounded by `backlog_bytes_max`.
///
/// A thread that must not block uses the `try_` methods, and resumes from its log once there is free space.
pub struct FrameSender<Out> {
    outbox: Arc<Outbox>,
    frame: PhantomData<fn(Out)>,
}

impl<Out: Message> FrameSender<Out> {
    /// Queues a frame. Never waits.
    pub fn try_send(&self, frame: &Out) -> Result<(), SendError> {
        self.outbox.push(frame).map(|_| ())
    }

    /// Queues a frame, waiting for free space.
    pub async fn send(&self, frame: &Out) -> Result<(), SendError> {
        self.outbox.push_wait(frame).await.map(|_| ())
    }

    async fn send_parts(&self, head: &[u8], body: &Bytes) -> Result<(), SendError> {
        loop {
            match self.outbox.push_parts(head, body) {
                Err(SendError::Full) => self.outbox.wait_for_space().await,
                other => return other.map(|_| ()),
            }
        }
    }

    /// Completes when at least half of the queue is free, or the stream has ended.
    pub async fn wait_for_space(&self) {
        self.outbox.wait_for_space().await;
    }

    /// The number of queued bytes.
    pub fn queued_bytes(&self) -> usize {
        self.outbox.queued()
    }
}

impl FrameSender<PrimaryFrame> {
    /// Queues an append without waiting. `head` must have no entries, and `entries` may be shared between replicas.
    /// Entries that total 4 KiB or more are not copied.
    pub fn try_append(&self, head: &Append, entries: &EncodedEntries) -> Result<(), SendError> {
        self.outbox.push_parts(&append_head(head, entries.0.len()), &entries.0).map(|_| ())
    }

    /// Like [`try_append`](Self::try_append), but waits for free space.
    pub async fn append(&self, head: &Append, entries: &EncodedEntries) -> Result<(), SendError> {
        self.send_parts(&append_head(head, entries.0.len()), &entries.0).await
    }
}

impl<Out> Drop for FrameSender<Out> {
    fn drop(&mut self) {
        self.outbox.end();
    }
}

/// Encodes the part of an append's [`PrimaryFrame`] that precedes its `entries_bytes` bytes of entries.
fn append_head(head: &Append, entries_bytes: usize) -> BytesMut {
    debug_assert!(head.entries.is_empty(), "entries stand behind the head");
    let head_bytes = head.encoded_len();
    let length = head_bytes + entries_bytes;
    let mut out = BytesMut::with_capacity(field_len(length) - entries_bytes);
    put_length(APPEND_FIELD, length, &mut out);
    head.encode_raw(&mut out);
    out
}

/// The entries of an append, encoded once for all replicas. Clones share the bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EncodedEntries(Bytes);

impl EncodedEntries {
    /// Encodes `entries`.
    pub fn encode<'a>(entries: impl IntoIterator<Item = &'a Entry>) -> Self {
        let messages: Vec<_> =
            entries.into_iter().map(file::Entry::from).map(|message| (message.encoded_len(), message)).collect();
        // A buffer that grows would copy the values again.
        let mut out = BytesMut::with_capacity(messages.iter().map(|(length, _)| field_len(*length)).sum());
        for (length, message) in messages {
            put_length(ENTRIES_FIELD, length, &mut out);
            message.encode_raw(&mut out);
        }
        Self(out.freeze())
    }

    /// The encoded size in bytes.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there are no entries.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Decodes the entries of an append. Fails if any is invalid.
///
/// Keys and values are slices of the received frame and keep all of it in memory, so copy any that are long-lived.
pub fn decode_entries(append: &Append) -> Result<Vec<Entry>, Lost> {
    let mut entries = Vec::with_capacity(append.entries.len());
    for bytes in &append.entries {
        let message = file::Entry::decode(bytes.clone()).map_err(|e| Lost::Malformed(e.to_string()))?;
        entries.push(Entry::try_from(message).map_err(|e| Lost::Malformed(e.to_string()))?);
    }
    Ok(entries)
}

/// Wraps an append in a frame.
pub fn append_frame(append: Append) -> PrimaryFrame {
    PrimaryFrame { kind: Some(peer::primary_frame::Kind::Append(append)), term_starts: vec![] }
}

/// The source of a receiver's frames.
pub(crate) enum Body {
    /// The response headers have not arrived yet.
    Expected { response: ResponseFuture, message_bytes_max: usize },
    /// The stream is open.
    Open(Inbox),
    /// The stream has failed.
    Ended(Lost),
}

/// The receiving half. A reader that stops blocks the sender once the flow-control window, a few MiB, is full.
pub struct FrameReceiver<In> {
    outbox: Arc<Outbox>,
    body: Body,
    frame: PhantomData<fn() -> In>,
}

impl<In: Message + Default> FrameReceiver<In> {
    /// The next frame, or `None` once the peer has ended the stream. Cancel-safe.
    pub async fn next(&mut self) -> Result<Option<In>, Lost> {
        poll_fn(|cx| self.poll_next(cx)).await
    }

    /// The number of bytes received of a partial frame. It grows as the frame arrives.
    pub fn partial_bytes(&self) -> usize {
        match &self.body {
            Body::Open(inbox) => inbox.partial_bytes(),
            Body::Expected { .. } | Body::Ended(_) => 0,
        }
    }

    /// [`Self::next`] for hand-written futures.
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<In>, Lost>> {
        let lost = loop {
            match &mut self.body {
                Body::Expected { response, message_bytes_max } => match ready!(Pin::new(response).poll(cx)) {
                    Ok(response) => self.body = Body::Open(Inbox::new(response.into_body(), *message_bytes_max)),
                    Err(error) => break Lost::Broken(error.to_string()),
                },
                Body::Open(inbox) => match ready!(inbox.poll_next(cx)) {
                    Ok(Some(bytes)) => match In::decode(bytes) {
                        Ok(frame) => return Poll::Ready(Ok(Some(frame))),
                        Err(error) => break Lost::Malformed(error.to_string()),
                    },
                    Ok(None) => return Poll::Ready(Ok(None)),
                    Err(lost) => break lost,
                },
                Body::Ended(lost) => break lost.clone(),
            }
        };

        self.body = Body::Ended(lost.clone());
        self.outbox.close();
        Poll::Ready(Err(lost))
    }
}

impl<In> Drop for FrameReceiver<In> {
    fn drop(&mut self) {
        self.outbox.close_unless_ending();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use netsy_api::ids::{LogIndex, Revision, Term, UnixMillis};
    use netsy_api::log::Mutation;

    fn entry(index: u64) -> Entry {
        Entry {
            index: LogIndex(index),
            term: Term(3),
            time: UnixMillis(1_700_000_000_000),
            revision: Revision(index as i64),
            mutations: vec![Mutation::Delete { key: Bytes::from(format!("key-{index}")) }],
        }
    }

    #[test]
    fn an_append_encoded_in_two_parts_equals_the_whole_frame() {
        let entries: Vec<Entry> = (5..9).map(entry).collect();
        let head = Append {
            term: 3,
            prev: Some(peer::Run { term: 2, last_index: 4 }),
            commit: 4,
            log_end: Some(peer::LogPoint { seq: 9, ..Default::default() }),
            ..Append::default()
        };
        let encoded = EncodedEntries::encode(&entries);
        let mut parts = append_head(&head, encoded.len()).to_vec();
        parts.extend_from_slice(&encoded.0);
        let whole = Append {
            entries: entries.iter().map(|e| file::Entry::from(e).encode_to_vec().into()).collect(),
            ..head.clone()
        };
        assert_eq!(PrimaryFrame::decode(&parts[..]), Ok(append_frame(whole.clone())));
        assert_eq!(parts, append_frame(whole.clone()).encode_to_vec());
        assert_eq!(decode_entries(&whole), Ok(entries));
    }

    #[test]
    fn invalid_entries_are_rejected() {
        for bytes in [&b"\xff\xff"[..], b"", &file::Entry::default().encode_to_vec()] {
            let append = Append { entries: vec![Bytes::copy_from_slice(bytes)], ..Append::default() };
            assert!(matches!(decode_entries(&append), Err(Lost::Malformed(_))), "{bytes:?}");
        }
    }
}
