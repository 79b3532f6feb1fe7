//! Encoded responses of a stream, in pieces that other streams may share.

use crate::body::{Body, PREFIX_BYTES};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use netsy_node::Reservation;
use std::ops::Range;
use std::sync::Arc;

/// A shorter piece is cheaper to copy than to send on its own.
const SHARED_BYTES_MIN: usize = 32 << 10;

/// Whole length-prefixed messages, or what is left to send of them. A clone copies nothing.
#[derive(Clone, Default)]
pub struct Frames {
    /// Empty only if nothing is left.
    front: Bytes,
    /// All pieces, and the index of the one that follows `front`.
    pieces: Option<(Arc<[Bytes]>, usize)>,
}

impl From<Bytes> for Frames {
    fn from(front: Bytes) -> Self {
        Self { front, pieces: None }
    }
}

impl Frames {
    pub fn is_empty(&self) -> bool {
        self.front.is_empty()
    }

    /// The most bytes that one [`take`](Self::take) returns.
    pub fn contiguous_bytes(&self) -> usize {
        self.front.len()
    }

    /// Removes and returns up to `bytes_max` bytes.
    pub fn take(&mut self, bytes_max: usize) -> Bytes {
        if bytes_max < self.front.len() {
            return self.front.split_to(bytes_max);
        }

        let mut following = Self::default();
        if let Some((pieces, next)) = self.pieces.take()
            && let Some(front) = pieces.get(next).cloned()
        {
            following = Self { front, pieces: Some((pieces, next + 1)) };
        }
        std::mem::replace(self, following).front
    }

    /// Removes and returns the messages, of which none may be partly taken. It copies nothing.
    pub fn take_messages(&mut self) -> Vec<Body> {
        let mut messages = Vec::new();
        // A message's prefix is never split between pieces.
        while let Some(mut length_field) = self.front.get(1..PREFIX_BYTES) {
            let length = PREFIX_BYTES + length_field.get_u32() as usize;
            messages.push(self.take_message(length));
        }
        messages
    }

    fn take_message(&mut self, length: usize) -> Body {
        if length <= self.front.len() {
            return Body::Whole(self.take(length));
        }

        let mut pieces = Vec::new();
        let mut left = length;
        while left > 0 && !self.is_empty() {
            let piece = self.take(left);
            left -= piece.len();
            pieces.push(piece);
        }
        Body::long(pieces.into_iter(), length, Reservation::default())
    }

    /// Removes and returns everything, which copies it if it is in several pieces.
    pub fn take_all(&mut self) -> Bytes {
        match std::mem::take(self) {
            Self { front, pieces: None } => front,
            Self { front, pieces: Some((pieces, next)) } => [&[front], &pieces[next..]].concat().concat().into(),
        }
    }
}

/// Collects [`Frames`].
#[derive(Default)]
pub(crate) struct FramesWriter {
    pieces: Vec<Bytes>,
    piece_bytes: usize,
    /// What follows the pieces.
    pub(crate) buffer: BytesMut,
}

impl FramesWriter {
    pub(crate) fn len(&self) -> usize {
        self.piece_bytes + self.buffer.len()
    }

    /// Makes space for a message of `bytes`, unless it is long enough to consist of shared pieces.
    pub(crate) fn reserve(&mut self, bytes: usize) {
        self.buffer.reserve(if bytes < SHARED_BYTES_MIN { bytes } else { 0 });
    }

    /// Appends this `span` of `source`, without a copy if it is long.
    pub(crate) fn share(&mut self, source: &Bytes, span: Range<usize>) {
        if span.len() < SHARED_BYTES_MIN {
            return self.buffer.put_slice(&source[span]);
        }
        self.end_piece();
        self.push(source.slice(span));
    }

    fn end_piece(&mut self) {
        let piece = std::mem::take(&mut self.buffer).freeze();
        if !piece.is_empty() {
            self.push(piece);
        }
    }

    fn push(&mut self, piece: Bytes) {
        self.piece_bytes += piece.len();
        self.pieces.push(piece);
    }

    pub(crate) fn finish(mut self) -> Frames {
        let Some(front) = self.pieces.first().cloned() else { return self.buffer.freeze().into() };
        self.end_piece();
        Frames { front, pieces: Some((self.pieces.into(), 1)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::body::put_prefix;

    #[test]
    fn messages_are_taken_apart_without_a_copy() {
        let source = Bytes::from(vec![7; SHARED_BYTES_MIN]);
        let mut writer = FramesWriter::default();
        for length in [3, SHARED_BYTES_MIN, 0] {
            put_prefix(&mut writer.buffer, length);
            writer.share(&source, 0..length);
        }

        let mut frames = writer.finish();
        let Ok([Body::Whole(short), Body::Pieces(long), Body::Whole(empty)]) =
            <[Body; 3]>::try_from(frames.take_messages())
        else {
            panic!("expected a short, a long and an empty message");
        };
        assert_eq!((&short[..], &empty[..]), (&[0, 0, 0, 0, 3, 7, 7, 7][..], &[0; PREFIX_BYTES][..]));
        assert_eq!(long.ready_pieces().last().map(|piece| piece.as_ptr()), Some(source.as_ptr()));
        assert!(frames.is_empty());
    }

    #[test]
    fn a_long_span_is_sent_in_order_and_without_a_copy() {
        let source = Bytes::from_iter((0..3 * SHARED_BYTES_MIN).map(|at| at as u8));
        let spans = [0..5, 7..7 + SHARED_BYTES_MIN, SHARED_BYTES_MIN..source.len(), 1..3];
        let mut writer = FramesWriter::default();
        for span in &spans {
            writer.share(&source, span.clone());
        }
        let expected = spans.map(|span| &source[span]).concat();
        assert_eq!(writer.len(), expected.len());

        let mut frames = writer.finish();
        assert_eq!(frames.clone().take_all(), expected);
        let parts: Vec<_> = std::iter::from_fn(|| (!frames.is_empty()).then(|| frames.take(20_000))).collect();
        assert_eq!(parts.concat(), expected);
        assert_eq!(parts[1].as_ptr(), source[7..].as_ptr());
    }
}
