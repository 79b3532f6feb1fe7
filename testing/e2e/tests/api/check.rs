//! Assertions that several tests share.

use netsy_api::etcdserverpb as pb;
use netsy_api::mvccpb::KeyValue;
use tonic::{Code, Status};

/// Asserts that a call failed with exactly this code and message.
#[track_caller]
pub fn fails<T: std::fmt::Debug>(result: Result<T, Status>, code: Code, text: &str) {
    match result {
        Ok(response) => panic!("was to fail with {code:?} {text:?}, answered {response:?}"),
        Err(status) => assert_eq!((status.code(), status.message()), (code, text)),
    }
}

/// The revision of a header, which must be present.
#[track_caller]
pub fn revision(header: &Option<pb::ResponseHeader>) -> i64 {
    header.as_ref().expect("the answer has a header").revision
}

/// Keys as text.
pub fn keys(kvs: &[KeyValue]) -> Vec<String> {
    kvs.iter().map(|kv| String::from_utf8_lossy(&kv.key).into_owned()).collect()
}

/// The range response at index `at` of a transaction's responses.
#[track_caller]
pub fn range_at(response: &pb::TxnResponse, at: usize) -> &pb::RangeResponse {
    match response.responses[at].response.as_ref() {
        Some(pb::response_op::Response::ResponseRange(range)) => range,
        other => panic!("answer {at} is no range: {other:?}"),
    }
}

/// The put response at index `at` of a transaction's responses.
#[track_caller]
pub fn put_at(response: &pb::TxnResponse, at: usize) -> &pb::PutResponse {
    match response.responses[at].response.as_ref() {
        Some(pb::response_op::Response::ResponsePut(put)) => put,
        other => panic!("answer {at} is no put: {other:?}"),
    }
}

/// The delete response at index `at` of a transaction's responses.
#[track_caller]
pub fn delete_at(response: &pb::TxnResponse, at: usize) -> &pb::DeleteRangeResponse {
    match response.responses[at].response.as_ref() {
        Some(pb::response_op::Response::ResponseDeleteRange(delete)) => delete,
        other => panic!("answer {at} is no delete: {other:?}"),
    }
}

/// The nested transaction's response at index `at` of a transaction's responses.
#[track_caller]
pub fn txn_at(response: &pb::TxnResponse, at: usize) -> &pb::TxnResponse {
    match response.responses[at].response.as_ref() {
        Some(pb::response_op::Response::ResponseTxn(txn)) => txn,
        other => panic!("answer {at} is no transaction: {other:?}"),
    }
}
