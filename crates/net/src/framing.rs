//! Splits a byte stream into gRPC's length-prefixed messages, for both peer and client streams.

use bytes::{Buf, Bytes, BytesMut};

/// The size of the flag byte and length that precede each message.
pub const PREFIX_BYTES: usize = 5;

/// Why a message's prefix is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BadPrefix {
    /// The flag is not supported. 1 marks a compressed message.
    Flag(u8),
    /// The length exceeds the limit.
    TooLong {
        /// The declared length in bytes.
        length: usize,
        /// The limit in bytes.
        max: usize,
    },
}

/// A complete message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// Whether its flag marks it as compressed.
    pub compressed: bool,
    /// The payload, without the prefix.
    pub bytes: Bytes,
}

/// The received bytes of one stream that have not been returned as messages yet.
#[derive(Debug)]
pub struct Framing {
    /// The unconsumed part of the latest input.
    chunk: Bytes,
    /// The received part of a message that spans frames.
    partial: BytesMut,
    message_bytes_max: usize,
    /// The highest flag value that is accepted.
    flag_max: u8,
}

impl Framing {
    /// Accepts uncompressed messages of at most `message_bytes_max` bytes.
    pub fn new(message_bytes_max: usize) -> Self {
        Self { chunk: Bytes::new(), partial: BytesMut::new(), message_bytes_max, flag_max: 0 }
    }

    /// Like [`new`](Self::new), but also accepts compressed messages. The limit applies to the compressed size.
    pub fn compressible(message_bytes_max: usize) -> Self {
        Self { flag_max: 1, ..Self::new(message_bytes_max) }
    }

    /// Supplies the next bytes of the stream. Call it only after [`take`](Self::take) has returned `None`.
    pub fn put(&mut self, bytes: Bytes) {
        self.chunk = bytes;
    }

    /// Whether no partial message is buffered, so that the stream may end here.
    pub fn is_between_messages(&self) -> bool {
        self.partial.is_empty()
    }

    /// The number of buffered bytes of a partial message.
    pub fn partial_bytes(&self) -> usize {
        self.partial.len()
    }

    /// Returns the next complete message, or buffers the remaining input and returns `None`.
    ///
    /// `hold` is called with the size of each part before it is buffered, and can reject it.
    /// Fails as soon as a prefix has an invalid flag or declares a length above the limit.
    pub fn take<E: From<BadPrefix>>(
        &mut self,
        mut hold: impl FnMut(usize) -> Result<(), E>,
    ) -> Result<Option<Message>, E> {
        if self.partial.is_empty() {
            if self.chunk.is_empty() {
                return Ok(None);
            }

            // A message that lies within one chunk needs no copy.
            if let Some(length) = self.declared_length(&self.chunk)?
                && self.chunk.len() >= PREFIX_BYTES + length
            {
                let compressed = self.chunk.get_u8() == 1;
                self.chunk.advance(PREFIX_BYTES - 1);
                return Ok(Some(Message { compressed, bytes: self.chunk.split_to(length) }));
            }
        }

        while !self.chunk.is_empty() {
            let missing_bytes = match self.declared_length(&self.partial)? {
                Some(length) => PREFIX_BYTES + length - self.partial.len(),
                None => PREFIX_BYTES - self.partial.len(),
            };
            let part = self.chunk.split_to(missing_bytes.min(self.chunk.len()));
            hold(part.len())?;
            self.partial.extend_from_slice(&part);

            if let Some(length) = self.declared_length(&self.partial)?
                && self.partial.len() == PREFIX_BYTES + length
            {
                let compressed = self.partial.get_u8() == 1;
                self.partial.advance(PREFIX_BYTES - 1);
                return Ok(Some(Message { compressed, bytes: std::mem::take(&mut self.partial).freeze() }));
            }
        }
        Ok(None)
    }

    /// The length declared by the prefix at the start of `bytes`, or `None` if the prefix is incomplete.
    fn declared_length(&self, bytes: &[u8]) -> Result<Option<usize>, BadPrefix> {
        let &[flag, a, b, c, d, ..] = bytes else { return Ok(None) };
        if flag > self.flag_max {
            return Err(BadPrefix::Flag(flag));
        }
        let length = u32::from_be_bytes([a, b, c, d]) as usize;
        let max = self.message_bytes_max;
        if length > max { Err(BadPrefix::TooLong { length, max }) } else { Ok(Some(length)) }
    }
}
