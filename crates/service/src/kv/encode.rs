//! Encodes responses that contain keys directly from the node's result.
//!
//! A long response is encoded piece by piece as the client reads it. The result shares its keys and values with the
//! store, so a long list needs memory for one piece rather than for a second copy.

use super::pieces::PieceBuffer;
use crate::body::{Body, PREFIX_BYTES, check_length, put_prefix};
use crate::status::Status;
use bytes::{BufMut, Bytes, BytesMut};
use netsy_api::etcdserverpb::{RangeResponse, ResponseHeader};
use netsy_api::fields::{field_len, put_length};
use netsy_api::key_value::KeyValueFields;
use netsy_mvcc::{KvRef, RangeResult, ValueRef};
use netsy_node::Reservation;
use prost::Message;
use std::collections::VecDeque;

/// Responses up to this size are encoded in one piece.
pub(crate) const PIECE_BYTES: usize = PieceBuffer::BYTES;
/// A value of at least this size is sent as its own piece, without a copy.
const OWN_PIECE_BYTES: usize = 32 << 10;

/// Field number of `RangeResponse.kvs`.
pub(super) const RANGE_KVS: u8 = 2;

/// Encodes a range response. A long one keeps `reservation` until it is sent.
pub(crate) fn range_response(
    header: ResponseHeader,
    result: RangeResult,
    reservation: Reservation,
) -> Result<Body, Status> {
    let head = RangeResponse { header: Some(header), ..RangeResponse::default() };
    let tail = RangeResponse { more: result.more, count: result.count, ..RangeResponse::default() };
    let mut length = head.encoded_len() + tail.encoded_len();
    for kv in &result.kvs {
        length += field_len(kv_len(kv));
        if length > PIECE_BYTES {
            return LazyMessage::range(Some(header), result).into_body(reservation);
        }
    }

    let mut out = BytesMut::with_capacity(PREFIX_BYTES + length);
    put_prefix(&mut out, length);
    head.encode_raw(&mut out);
    for kv in &result.kvs {
        put_kv(RANGE_KVS, kv, &mut out);
    }
    tail.encode_raw(&mut out);
    Ok(Body::Whole(out.freeze()))
}

/// A protobuf message whose key-values are encoded only as they are sent. Field numbers must be below 16.
#[derive(Default)]
pub(super) struct LazyMessage {
    segments: VecDeque<Segment>,
    length: usize,
}

enum Segment {
    Encoded(Vec<u8>),
    KeyValues { field: u8, kvs: std::vec::IntoIter<KvRef> },
}

impl LazyMessage {
    /// Starts with the fields that are set in `message`.
    pub(super) fn new(message: &impl Message) -> Self {
        Self::default().encoded(message.encode_to_vec())
    }

    /// A `RangeResponse`.
    pub(super) fn range(header: Option<ResponseHeader>, result: RangeResult) -> Self {
        let tail = RangeResponse { more: result.more, count: result.count, ..RangeResponse::default() };
        Self::new(&RangeResponse { header, ..RangeResponse::default() })
            .key_values(RANGE_KVS, result.kvs)
            .encoded(tail.encode_to_vec())
    }

    /// Appends a repeated `KeyValue` field.
    pub(super) fn key_values(mut self, field: u8, kvs: Vec<KvRef>) -> Self {
        self.length += kvs.iter().map(|kv| field_len(kv_len(kv))).sum::<usize>();
        self.segments.push_back(Segment::KeyValues { field, kvs: kvs.into_iter() });
        self
    }

    /// Appends a message field.
    pub(super) fn nested(self, field: u8, inner: Self) -> Self {
        let mut head = Vec::new();
        put_length(field, inner.length, &mut head);
        let mut outer = self.encoded(head);
        outer.length += inner.length;
        outer.segments.extend(inner.segments);
        outer
    }

    fn encoded(mut self, fields: Vec<u8>) -> Self {
        self.length += fields.len();
        self.segments.push_back(Segment::Encoded(fields));
        self
    }

    /// The encoded length of the fields.
    pub(super) fn length(&self) -> usize {
        self.length
    }

    /// The encoded fields, without a prefix.
    pub(super) fn into_fields(self) -> impl Iterator<Item = Bytes> + Send + 'static {
        Pieces { segments: self.segments, out: PieceBuffer::take(), large_value: None }
    }

    /// Fails if the message is too long for gRPC.
    pub(super) fn into_body(self, reservation: Reservation) -> Result<Body, Status> {
        check_length(self.length)?;
        let mut out = PieceBuffer::take();
        put_prefix(out.bytes(), self.length);
        let pieces = Pieces { segments: self.segments, out, large_value: None };
        Ok(Body::long(pieces, PREFIX_BYTES + self.length, reservation))
    }
}

struct Pieces {
    segments: VecDeque<Segment>,
    out: PieceBuffer,
    /// A large value to send next, and its key-value for the fields that follow it.
    large_value: Option<(Bytes, KvRef)>,
}

impl Pieces {
    fn take_piece(&mut self) -> Bytes {
        std::mem::replace(&mut self.out, PieceBuffer::take()).freeze()
    }
}

impl Iterator for Pieces {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        if let Some((value, kv)) = self.large_value.take() {
            fields_of(&kv).put_tail(self.out.bytes());
            return Some(value);
        }

        let out = self.out.bytes();
        while out.len() < PIECE_BYTES {
            let next = match self.segments.front_mut() {
                None => break,
                Some(Segment::KeyValues { field, kvs }) => kvs.next().map(|kv| (*field, kv)),
                Some(Segment::Encoded(fields)) => {
                    out.put_slice(fields);
                    None
                }
            };
            let Some((field, kv)) = next else {
                self.segments.pop_front();
                continue;
            };

            put_kv_head(field, &kv, out);
            match &kv.value {
                ValueRef::Here(value) if value.len() >= OWN_PIECE_BYTES => {
                    self.large_value = Some((value.clone(), kv));
                    return Some(self.take_piece());
                }
                _ => out.put_slice(value_of(&kv)),
            }
            fields_of(&kv).put_tail(out);
        }

        if out.is_empty() {
            return None;
        }
        Some(self.take_piece())
    }
}

fn value_of(kv: &KvRef) -> &[u8] {
    match &kv.value {
        ValueRef::Here(value) => value,
        // Stored values were fetched earlier, and keys_only omits values.
        ValueRef::Stored(_) | ValueRef::Omitted => &[],
    }
}

fn fields_of(kv: &KvRef) -> KeyValueFields<'_> {
    KeyValueFields {
        key: &kv.key,
        create_revision: kv.create_revision,
        mod_revision: kv.mod_revision,
        version: kv.version,
        value_bytes: value_of(kv).len(),
        lease: kv.lease,
    }
}

/// Length of the KeyValue message.
pub(crate) fn kv_len(kv: &KvRef) -> usize {
    fields_of(kv).encoded_len()
}

/// Encodes the key-value as field number `field`.
pub(crate) fn put_kv(field: u8, kv: &KvRef, out: &mut impl BufMut) {
    put_kv_head(field, kv, out);
    out.put_slice(value_of(kv));
    fields_of(kv).put_tail(out);
}

/// Encodes the key-value as field number `field`, up to the start of the value's bytes.
fn put_kv_head(field: u8, kv: &KvRef, out: &mut impl BufMut) {
    let fields = fields_of(kv);
    put_length(field, fields.encoded_len(), out);
    fields.put_head(out);
}

#[cfg(test)]
mod tests {
    use super::*;
    use netsy_api::ids::{LeaseId, Revision};
    use proptest::prelude::*;

    fn decode(body: Body) -> RangeResponse {
        let bytes: Vec<u8> = match body {
            Body::Whole(bytes) => bytes.to_vec(),
            Body::Pieces(long) => long.ready_pieces().concat(),
        };
        assert_eq!(bytes[0], 0);
        let length = u32::from_be_bytes(bytes[1..5].try_into().unwrap()) as usize;
        assert_eq!(length, bytes.len() - PREFIX_BYTES);
        RangeResponse::decode(&bytes[PREFIX_BYTES..]).unwrap()
    }

    fn kv() -> impl Strategy<Value = KvRef> {
        let value = prop_oneof![
            4 => (0..300usize).prop_map(|n| ValueRef::Here(vec![b'v'; n].into())),
            1 => (20_000..90_000usize).prop_map(|n| ValueRef::Here(vec![b'w'; n].into())),
            1 => Just(ValueRef::Omitted),
        ];
        (prop::collection::vec(any::<u8>(), 0..40), any::<[i64; 4]>(), any::<u8>(), value).prop_map(
            |(key, numbers, zeroes, value)| {
                let number = |i: usize| if zeroes >> i & 1 == 1 { 0 } else { numbers[i] };
                KvRef {
                    key: key.into(),
                    create_revision: Revision(number(0)),
                    mod_revision: Revision(number(1)),
                    version: number(2),
                    lease: LeaseId(number(3)),
                    value,
                }
            },
        )
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 200, fork: false, ..Default::default() })]

        #[test]
        fn encoding_round_trips(
            kvs in prop::collection::vec(kv(), 0..60), more: bool, count: i64, revision: i64,
        ) {
            let header = ResponseHeader { cluster_id: u64::MAX, member_id: 3, revision, raft_term: 0 };
            let expected = RangeResponse {
                header: Some(header),
                kvs: kvs.iter().map(super::super::messages::key_value).collect(),
                more,
                count,
            };
            let result = RangeResult { kvs, more, count, header_revision: Revision(revision) };
            let body = range_response(header, result, Reservation::default()).map_err(|e| TestCaseError::fail(e.to_string()))?;
            prop_assert_eq!(decode(body), expected);
        }
    }
}
