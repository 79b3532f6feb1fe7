//! Encodes a range whose values do not fit in memory. It reads them twice: for the message's length, and to send them.

use super::encode::{LazyMessage, RANGE_KVS};
use crate::body::{Body, PREFIX_BYTES, check_length, put_prefix};
use crate::errors::status;
use crate::status::Status;
use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt, future, stream};
use netsy_api::etcdserverpb::{RangeResponse, ResponseHeader};
use netsy_mvcc::{KvRef, RangeResult};
use netsy_node::{Reservation, Unloaded};
use prost::Message;
use std::sync::Arc;

struct Source {
    kvs: Vec<KvRef>,
    unloaded: Box<Unloaded>,
}

/// A `RangeResponse` that keeps `reservation` until it is sent.
pub(super) async fn unloaded_response(
    header: ResponseHeader,
    result: RangeResult,
    unloaded: Box<Unloaded>,
    reservation: Reservation,
) -> Result<Body, Status> {
    let head = RangeResponse { header: Some(header), ..RangeResponse::default() };
    let tail = RangeResponse { more: result.more, count: result.count, ..RangeResponse::default() };
    let source = Arc::new(Source { kvs: result.kvs, unloaded });

    let add = |length: usize, batch: LazyMessage| {
        let length = length + batch.length();
        future::ready(check_length(length).map(|()| length))
    };
    let length = batches(source.clone()).try_fold(head.encoded_len() + tail.encoded_len(), add).await?;

    let mut first = Vec::new();
    put_prefix(&mut first, length);
    head.encode_raw(&mut first);
    let piece = |bytes: Vec<u8>| stream::iter([Ok::<_, Status>(Bytes::from(bytes))]);
    let kvs = batches(source).map_ok(|batch| stream::iter(batch.into_fields()).map(Ok::<_, Status>)).try_flatten();
    let pieces = piece(first).chain(kvs).chain(piece(tail.encode_to_vec()));
    Ok(Body::streamed(pieces.boxed(), PREFIX_BYTES + length, reservation))
}

/// The `kvs` field, a batch at a time.
fn batches(source: Arc<Source>) -> impl Stream<Item = Result<LazyMessage, Status>> + Send + 'static {
    stream::try_unfold(0, move |next| batch_at(source.clone(), next))
}

/// The batch that begins at index `next`, and the index after it.
async fn batch_at(source: Arc<Source>, next: usize) -> Result<Option<(LazyMessage, usize)>, Status> {
    if next == source.kvs.len() {
        return Ok(None);
    }
    let batch = source.unloaded.batch(&source.kvs[next..]).await.map_err(status)?;
    let after = next + batch.len();
    Ok(Some((LazyMessage::default().key_values(RANGE_KVS, batch), after)))
}
