//! Response bodies of Put, DeleteRange and Txn. Short ones are encoded at once, long ones as they are sent.

use super::encode::{LazyMessage, PIECE_BYTES, kv_len};
use super::messages::{key_value, key_values, txn_message};
use crate::body::Body;
use crate::header::inner_header;
use crate::status::Status;
use netsy_api::etcdserverpb::{DeleteRangeResponse, PutResponse, ResponseHeader, TxnResponse};
use netsy_mvcc::{KvRef, OpResult, TxnResult};
use netsy_node::Reservation;

// Field numbers of etcd's rpc.proto.
const PUT_PREV_KV: u8 = 2;
const DELETE_PREV_KVS: u8 = 3;
const TXN_RESPONSES: u8 = 3;
const OP_RANGE: u8 = 1;
const OP_PUT: u8 = 2;
const OP_DELETE: u8 = 3;
const OP_TXN: u8 = 4;

pub(super) fn put_response(
    header: ResponseHeader,
    prev: Option<KvRef>,
    reservation: Reservation,
) -> Result<Body, Status> {
    if prev.as_ref().map_or(0, kv_len) > PIECE_BYTES {
        return lazy_put(header, prev).into_body(reservation);
    }
    Ok(Body::of(&PutResponse { header: Some(header), prev_kv: prev.as_ref().map(key_value) }))
}

pub(super) fn delete_response(
    header: ResponseHeader,
    deleted: i64,
    prevs: Vec<KvRef>,
    reservation: Reservation,
) -> Result<Body, Status> {
    if prevs.iter().map(kv_len).sum::<usize>() > PIECE_BYTES {
        return lazy_delete(header, deleted, prevs).into_body(reservation);
    }
    Ok(Body::of(&DeleteRangeResponse { header: Some(header), deleted, prev_kvs: key_values(&prevs) }))
}

pub(super) fn txn_response(
    header: ResponseHeader,
    result: TxnResult,
    reservation: Reservation,
) -> Result<Body, Status> {
    if result.sum_over_keys(kv_len) > PIECE_BYTES {
        return lazy_txn(header, result).into_body(reservation);
    }
    Ok(Body::of(&txn_message(header, &result)))
}

fn lazy_put(header: ResponseHeader, prev: Option<KvRef>) -> LazyMessage {
    LazyMessage::new(&PutResponse { header: Some(header), prev_kv: None }).key_values(PUT_PREV_KV, Vec::from_iter(prev))
}

fn lazy_delete(header: ResponseHeader, deleted: i64, prevs: Vec<KvRef>) -> LazyMessage {
    LazyMessage::new(&DeleteRangeResponse { header: Some(header), deleted, prev_kvs: vec![] })
        .key_values(DELETE_PREV_KVS, prevs)
}

fn lazy_txn(header: ResponseHeader, result: TxnResult) -> LazyMessage {
    let head = TxnResponse { header: Some(header), succeeded: result.succeeded, responses: vec![] };
    result.responses.into_iter().fold(LazyMessage::new(&head), |message, operation| {
        let (field, response) = match operation {
            OpResult::Range(range) => (OP_RANGE, LazyMessage::range(Some(inner_header(range.header_revision)), range)),
            OpResult::Put { prev, revision } => (OP_PUT, lazy_put(inner_header(revision), prev)),
            OpResult::DeleteRange { deleted, prevs, revision } => {
                (OP_DELETE, lazy_delete(inner_header(revision), deleted, prevs))
            }
            OpResult::Txn(nested) => (OP_TXN, lazy_txn(ResponseHeader::default(), nested)),
        };
        message.nested(TXN_RESPONSES, LazyMessage::default().nested(field, response))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::body::framed;
    use netsy_api::ids::{LeaseId, Revision};
    use netsy_mvcc::{RangeResult, ValueRef};

    #[test]
    fn lazy_encoding_matches_prost_byte_for_byte() {
        let revision = Revision(300);
        for (value_bytes, lease) in [(0, 0), (100, -1), (30_000, 7), (70_000, 0), (70_000, 7)] {
            let kv = KvRef {
                key: "key".into(),
                create_revision: Revision(2),
                mod_revision: revision,
                version: 3,
                lease: LeaseId(lease),
                value: ValueRef::Here(vec![b'v'; value_bytes].into()),
            };
            let mut responses = vec![
                OpResult::Range(RangeResult::default()),
                OpResult::Range(RangeResult {
                    kvs: vec![kv.clone(); 3],
                    more: true,
                    count: 9,
                    header_revision: revision,
                }),
                OpResult::Txn(TxnResult::default()),
                OpResult::DeleteRange { deleted: 2, prevs: vec![kv.clone(); 2], revision },
                OpResult::Put { prev: None, revision },
                OpResult::Put { prev: Some(kv), revision },
            ];
            responses.push(OpResult::Txn(TxnResult { succeeded: false, responses: responses.clone() }));
            let result = TxnResult { succeeded: true, responses };
            let header = ResponseHeader { cluster_id: 1, member_id: 2, revision: 300, raft_term: 4 };
            let expected = framed(&txn_message(header, &result));
            let Ok(Body::Pieces(long)) = lazy_txn(header, result).into_body(Reservation::default()) else {
                panic!("expected a long body");
            };
            assert!(long.ready_pieces().concat() == expected, "values of {value_bytes} bytes");
        }
    }
}
