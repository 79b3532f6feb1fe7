//! The Lock and Election services.
//!
//! Both use the key layout of etcd's client library, so they exclude clients that implement the recipe themselves. They
//! consist of ordinary requests, which are validated and authorized like the client's own.

mod changes;
pub(crate) mod election;
pub(crate) mod lock;
mod queue;

use crate::request::Request;
use bytes::Bytes;
use netsy_api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use netsy_api::etcdserverpb::range_request::{SortOrder, SortTarget};
use netsy_api::etcdserverpb::request_op::Request as Operation;
use netsy_api::etcdserverpb::{Compare, RangeRequest, RequestOp, TxnRequest};

/// Reads the first or last key by creation in the queue `name`, which is all keys that start with `name/`.
fn queue_end(name: &[u8], order: SortOrder) -> RangeRequest {
    RangeRequest {
        key: [name, b"/"].concat().into(),
        range_end: [name, &[b'/' + 1]].concat().into(),
        limit: 1,
        sort_order: order as i32,
        sort_target: SortTarget::Create as i32,
        ..RangeRequest::default()
    }
}

/// A transaction that depends on whether `key` was created at `revision`; 0 means that it does not exist.
fn if_created_at(key: &Bytes, revision: i64, then: Operation, otherwise: Option<Operation>) -> Request {
    txn(equals(key, CompareTarget::Create, TargetUnion::CreateRevision(revision)), [then], otherwise)
}

fn equals(key: &Bytes, target: CompareTarget, operand: TargetUnion) -> Compare {
    Compare {
        result: CompareResult::Equal as i32,
        target: target as i32,
        key: key.clone(),
        target_union: Some(operand),
        range_end: Bytes::new(),
    }
}

fn txn(compare: Compare, then: impl IntoIterator<Item = Operation>, otherwise: Option<Operation>) -> Request {
    let op = |request| RequestOp { request: Some(request) };
    let success = then.into_iter().map(op).collect();
    let failure = otherwise.into_iter().map(op).collect();
    Request::Txn(TxnRequest { compare: vec![compare], success, failure })
}
