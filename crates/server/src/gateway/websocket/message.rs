//! Prepares a response for a WebSocket, in no more memory than it takes over HTTP.
//!
//! Some clients, such as Vitastor, cannot read a fragmented message, and a frame begins with its length. So a long
//! response is converted to JSON twice, piece by piece: to measure it, and to send it.

use crate::gateway::json::JsonPieces;
use crate::gateway::transcode::Transcoder;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use netsy_node::{Reservation, ResponseBudget};
use netsy_service::body::Body;
use netsy_service::errors::status;
use netsy_service::rpc::Rpc;
use netsy_service::status::Status;

/// One message in JSON. It may end with a newline, which is not sent.
pub(super) enum Outgoing {
    Short(Bytes),
    Long(Box<LongMessage>),
}

pub(super) struct LongMessage {
    pub(super) json: JsonPieces,
    /// Without the newline.
    pub(super) length: usize,
    /// `None` for a watch, which shares its events with the other watches and is never evicted.
    pub(super) reservation: Option<Reservation>,
}

impl Outgoing {
    /// Converts a response to JSON. A message of several pieces is converted twice: here to measure it for the frame
    /// header, and again while it is sent.
    pub(super) async fn of(
        body: Body,
        rpc: Rpc,
        transcoder: &Transcoder,
        budget: &ResponseBudget,
    ) -> Result<Self, Status> {
        let mut reservation = None;
        let encoded: Vec<Bytes> = match body {
            Body::Whole(bytes) => vec![bytes],
            Body::Pieces(mut long) if rpc == Rpc::Watch => (&mut long.pieces).try_collect().await?,
            Body::Pieces(mut long) => {
                // The encoded message replaces the result piece by piece. Copies free the spare capacity of the pieces.
                let bytes = long.reservation.bytes().max(long.length);
                budget
                    .resize(&mut long.reservation, bytes)
                    .await
                    .map_err(|cause| rpc.response_failure(status(cause)))?;
                reservation = Some(long.reservation.take());
                (&mut long.pieces).map_ok(|piece| Bytes::copy_from_slice(&piece)).try_collect().await?
            }
        };

        let mut measured = transcoder.json(stream::iter(encoded.clone()).map(Ok).boxed()).await?;
        let first = measured.next_piece().await?;
        if measured.is_finished() {
            return Ok(Self::Short(first));
        }

        let mut length = first.len();
        while !measured.is_finished() {
            tokio::task::yield_now().await;
            length += without_newline(measured.next_piece().await?).len();
        }
        let json = transcoder.json(stream::iter(encoded).map(Ok).boxed()).await?;
        Ok(Self::Long(Box::new(LongMessage { json, length, reservation })))
    }
}

/// Only the last piece of a message can end with a newline.
pub(super) fn without_newline(mut piece: Bytes) -> Bytes {
    if piece.ends_with(b"\n") {
        piece.truncate(piece.len() - 1);
    }
    piece
}
