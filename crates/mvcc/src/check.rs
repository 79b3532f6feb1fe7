//! Stateless request validation. The checks run in etcd's order, so a request with several faults gets the same error.

use crate::error::Error;
use crate::intervals::Intervals;
use netsy_api::etcdserverpb::range_request::{SortOrder, SortTarget};
use netsy_api::etcdserverpb::request_op::Request;
use netsy_api::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};
use std::collections::BTreeSet;

/// Validates a range request, and returns its sort order and target.
pub fn check_range(request: &RangeRequest) -> Result<(SortOrder, SortTarget), Error> {
    if request.key.is_empty() {
        return Err(Error::EmptyKey);
    }
    let order = SortOrder::try_from(request.sort_order).map_err(|_| Error::InvalidSortOption)?;
    let target = SortTarget::try_from(request.sort_target).map_err(|_| Error::InvalidSortOption)?;
    Ok((order, target))
}

/// Validates a put request.
pub fn check_put(request: &PutRequest) -> Result<(), Error> {
    if request.key.is_empty() {
        Err(Error::EmptyKey)
    } else if request.ignore_value && !request.value.is_empty() {
        Err(Error::ValueProvided)
    } else if request.ignore_lease && request.lease != 0 {
        Err(Error::LeaseProvided)
    } else {
        Ok(())
    }
}

/// Validates a delete request.
pub fn check_delete(request: &DeleteRangeRequest) -> Result<(), Error> {
    if request.key.is_empty() { Err(Error::EmptyKey) } else { Ok(()) }
}

/// Validates everything about a transaction that does not depend on the state.
pub fn check_txn(request: &TxnRequest, ops_max: usize) -> Result<(), Error> {
    check_ops(request, ops_max)?;
    check_duplicates(&request.success)?;
    check_duplicates(&request.failure)?;
    Ok(())
}

/// A nested transaction gets the part of `ops_max` that its parent does not use, which also bounds the depth.
fn check_ops(request: &TxnRequest, ops_max: usize) -> Result<(), Error> {
    let ops = request.compare.len().max(request.success.len()).max(request.failure.len());
    if ops > ops_max {
        return Err(Error::TooManyOps);
    }
    if request.compare.iter().any(|c| c.key.is_empty()) {
        return Err(Error::EmptyKey);
    }
    for op in request.success.iter().chain(&request.failure) {
        match &op.request {
            Some(Request::RequestRange(range)) => check_range(range).map(drop)?,
            Some(Request::RequestPut(put)) => check_put(put)?,
            Some(Request::RequestDeleteRange(delete)) => check_delete(delete)?,
            Some(Request::RequestTxn(txn)) => check_ops(txn, ops_max - ops)?,
            None => return Err(Error::KeyNotFound),
        }
    }
    Ok(())
}

/// The keys that a list of operations puts and deletes, including nested transactions.
type Touched<'a> = (BTreeSet<&'a [u8]>, Intervals<'a>);

/// Rejects a key that is put twice, or both put and deleted. Both branches are checked, whichever would run.
///
/// It keeps two gaps of etcd's check. A nested transaction's deletes are not checked against the puts of earlier nested
/// transactions, and a `range_end` of `\0` is taken literally, so the range counts as empty.
fn check_duplicates(ops: &[RequestOp]) -> Result<Touched<'_>, Error> {
    let mut deletes = Intervals::default();
    for op in ops {
        if let Some(Request::RequestDeleteRange(delete)) = &op.request {
            if delete.range_end.is_empty() {
                deletes.add_key(&delete.key);
            } else {
                deletes.add_range(&delete.key, &delete.range_end);
            }
        }
    }

    let mut puts: BTreeSet<&[u8]> = BTreeSet::new();
    for op in ops {
        let Some(Request::RequestTxn(txn)) = &op.request else { continue };
        let (then_puts, then_deletes) = check_duplicates(&txn.success)?;
        let (else_puts, else_deletes) = check_duplicates(&txn.failure)?;
        let clashes = |key: &&[u8]| puts.contains(*key) || deletes.contains(key);
        if then_puts.iter().any(clashes) || else_puts.iter().any(clashes) {
            return Err(Error::DuplicateKey);
        }
        puts = join(puts, join(then_puts, else_puts));
        deletes = deletes.union(then_deletes).union(else_deletes);
    }

    for op in ops {
        if let Some(Request::RequestPut(put)) = &op.request
            && (deletes.contains(&put.key) || !puts.insert(&put.key))
        {
            return Err(Error::DuplicateKey);
        }
    }

    Ok((puts, deletes))
}

fn join<'a>(a: BTreeSet<&'a [u8]>, b: BTreeSet<&'a [u8]>) -> BTreeSet<&'a [u8]> {
    let (mut large, small) = if a.len() >= b.len() { (a, b) } else { (b, a) };
    large.extend(small);
    large
}

fn ranges(request: &TxnRequest) -> impl Iterator<Item = Option<&RangeRequest>> {
    request.success.iter().chain(&request.failure).map(|op| match &op.request {
        Some(Request::RequestRange(range)) => Some(range),
        _ => None,
    })
}

/// Whether a transaction is read-only and needs no log entry. As in etcd, both branches must contain only ranges; a
/// nested transaction counts as a write.
pub fn is_read_only(request: &TxnRequest) -> bool {
    ranges(request).all(|range| range.is_some())
}

/// Whether every operation is a serializable range, so that the transaction can be served locally.
pub fn all_serializable(request: &TxnRequest) -> bool {
    ranges(request).all(|range| range.is_some_and(|r| r.serializable))
}

/// Whether `wanted` matches any operation in either branch, including nested transactions.
pub(crate) fn any_op(request: &TxnRequest, wanted: &impl Fn(&Request) -> bool) -> bool {
    request.success.iter().chain(&request.failure).filter_map(|op| op.request.as_ref()).any(|op| match op {
        Request::RequestTxn(txn) => any_op(txn, wanted),
        other => wanted(other),
    })
}
