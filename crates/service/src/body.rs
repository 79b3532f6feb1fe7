//! Encoded responses. A response stays in this form from the handler to the transport, also when it is forwarded.

use crate::errors::status;
use crate::status::{Code, Status};
use bytes::{BufMut, Bytes, BytesMut};
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use netsy_api::fields::{field_len, put_length};
use netsy_node::{Reservation, ResponseBudget};
use prost::Message;
use tokio::sync::OwnedSemaphorePermit;

/// The size of gRPC's message prefix: a compression flag and the length.
pub const PREFIX_BYTES: usize = 5;
/// The largest message that gRPC peers accept.
const MESSAGE_BYTES_MAX: usize = i32::MAX as usize;

/// Rejects a message that is larger than gRPC peers accept.
pub(crate) fn check_length(length: usize) -> Result<(), Status> {
    if length <= MESSAGE_BYTES_MAX {
        return Ok(());
    }
    let text = format!("grpc: trying to send message larger than max ({length} vs. {MESSAGE_BYTES_MAX})");
    Err(Status::new(Code::ResourceExhausted, text))
}

/// One length-prefixed response message.
pub enum Body {
    /// The whole message in one buffer.
    Whole(Bytes),
    /// Encoded piece by piece as the client reads, so that a long response is never in memory twice.
    Pieces(Box<LongBody>),
}

/// The pieces of a message. An error means that the rest cannot be read, and the transport must abort the response.
pub type Pieces = BoxStream<'static, Result<Bytes, Status>>;

/// A long message and the resources that it keeps until it is sent.
pub struct LongBody {
    pub pieces: Pieces,
    /// Total bytes of all pieces.
    pub length: usize,
    pub reservation: Reservation,
    slot: Option<OwnedSemaphorePermit>,
}

#[cfg(test)]
impl LongBody {
    /// The pieces of a message that is in memory.
    pub(crate) fn ready_pieces(self) -> Vec<Bytes> {
        futures::FutureExt::now_or_never(self.pieces.try_collect()).expect("in memory").expect("valid")
    }
}

impl Body {
    /// Encodes `message` with its length prefix.
    pub fn of<M: Message>(message: &M) -> Self {
        Self::Whole(framed(message))
    }

    /// Encodes the fields of `head`, a bytes field whose `content` is not copied, and the fields of `tail`.
    pub(crate) fn around<M: Message>(head: &M, field: u8, content: Bytes, tail: &M) -> Self {
        let length = head.encoded_len() + field_len(content.len()) + tail.encoded_len();
        let mut before = Vec::new();
        put_prefix(&mut before, length);
        head.encode_raw(&mut before);
        put_length(field, content.len(), &mut before);

        let pieces = [before.into(), content, tail.encode_to_vec().into()];
        Self::long(pieces.into_iter(), PREFIX_BYTES + length, Reservation::default())
    }

    /// A message of `length` bytes, prefix included, whose memory is covered by `reservation`.
    pub fn long(pieces: impl Iterator<Item = Bytes> + Send + 'static, length: usize, reservation: Reservation) -> Self {
        Self::streamed(stream::iter(pieces).map(Ok).boxed(), length, reservation)
    }

    /// Like [`Self::long`], for pieces that may have to be read first.
    pub fn streamed(pieces: Pieces, length: usize, reservation: Reservation) -> Self {
        Self::Pieces(Box::new(LongBody { pieces, length, reservation, slot: None }))
    }

    /// The message's size, without its prefix.
    pub(crate) fn message_bytes(&self) -> usize {
        let framed = match self {
            Self::Whole(bytes) => bytes.len(),
            Self::Pieces(long) => long.length,
        };
        framed.saturating_sub(PREFIX_BYTES)
    }

    /// Keeps the connection's `slot` until the message is sent, if it is a long one.
    pub fn with_slot(mut self, slot: Option<OwnedSemaphorePermit>) -> Self {
        if let Self::Pieces(long) = &mut self {
            long.slot = slot;
        }
        self
    }

    /// Copies the message into one buffer, which takes over its reservation. Fails if there is no memory for the copy.
    pub async fn into_contiguous(self, budget: &ResponseBudget) -> Result<Bytes, Status> {
        let LongBody { mut pieces, length, mut reservation, .. } = match self {
            Self::Whole(bytes) => return Ok(bytes),
            Self::Pieces(long) => *long,
        };
        let with_copy = reservation.bytes() + length;
        budget.resize(&mut reservation, with_copy).await.map_err(status)?;
        let mut copy = BytesMut::with_capacity(length);
        while let Some(piece) = pieces.try_next().await? {
            let mebibytes = copy.len() >> 20;
            copy.extend_from_slice(&piece);
            // Tokio's budget would not do: the log thread, which has none, may be polling a forwarded request.
            if copy.len() >> 20 > mebibytes {
                tokio::task::yield_now().await;
            }
        }
        budget.resize(&mut reservation, length).await.map_err(status)?;
        Ok(reservation.attach(copy.freeze()))
    }

    /// Decodes the message.
    pub async fn decode<M: Message + Default>(self, budget: &ResponseBudget) -> Result<M, Status> {
        let bytes = self.into_contiguous(budget).await?;
        M::decode(bytes.slice(PREFIX_BYTES.min(bytes.len())..))
            .map_err(|error| Status::internal(format!("netsy: a response cannot be decoded: {error}")))
    }
}

/// A message with the prefix that gRPC puts before it.
pub fn framed<M: Message>(message: &M) -> Bytes {
    let length = message.encoded_len();
    let mut out = BytesMut::with_capacity(PREFIX_BYTES + length);
    put_prefix(&mut out, length);
    message.encode_raw(&mut out);
    out.freeze()
}

/// Writes the prefix of a message of `length` bytes. It cannot express more than 4 GiB, which the limits on responses
/// rule out.
pub fn put_prefix(out: &mut impl BufMut, length: usize) {
    out.put_u8(0);
    out.put_u32(length as u32);
}
