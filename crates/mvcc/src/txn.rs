//! Executes transactions in etcd's order: evaluate all compares, validate the chosen operations, then run them.

use crate::allowance::Allowance;
use crate::check;
use crate::compare::{Compares, Path, ScanBudget};
use crate::effects::Effects;
use crate::error::Error;
use crate::range_reader::{RangeReader, RangeResult};
use crate::request::{OpResult, TxnResult};
use crate::store::Store;
use crate::types::ValueSource;
use netsy_api::etcdserverpb::request_op::Request;
use netsy_api::etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest};
use netsy_api::ids::{LeaseId, Revision};

/// Validates and runs a transaction at the head. After an error the effects are partial, and the caller must abort
/// them. If `allowance` is exceeded afterwards, the result is incomplete.
pub(crate) fn run(
    effects: &mut Effects<'_>,
    txn: &TxnRequest,
    values: &dyn ValueSource,
    allowance: &mut Allowance,
) -> Result<TxnResult, Error> {
    let store = &*effects.store;
    let before = store.head;
    let mut budget = ScanBudget(store.config.txn_scan_keys_max);
    let path = Compares { store, at: before.revision, values, budget: &mut budget }.path(txn)?;
    check_ops(txn, &path, &mut 0, (before.revision, before.compact), &|put| check_put(store, put))?;
    Run { effects, values, path: &path, budget, allowance }.txn(txn, &mut 0)
}

/// The operations of the branch that element `at` of the path selects. Advances `at`.
pub(crate) fn branch<'t>(txn: &'t TxnRequest, path: &Path, at: &mut usize) -> &'t [RequestOp] {
    let taken = path.get(*at).copied().unwrap_or(false);
    *at += 1;
    if taken { &txn.success } else { &txn.failure }
}

/// Checks that a put's lease exists, and then its key if the put needs one. The order is etcd's.
fn check_put(store: &Store, put: &PutRequest) -> Result<(), Error> {
    if put.lease != 0 && !store.lessor.contains(LeaseId(put.lease)) {
        return Err(Error::LeaseNotFound);
    }
    if (put.ignore_value || put.ignore_lease) && store.head_version(&put.key).is_none() {
        return Err(Error::KeyNotFound);
    }
    Ok(())
}

/// Validates the chosen operations in order, against the state before the transaction. Of several errors, the client
/// gets the first, as in etcd. Negative revisions get no special treatment.
pub(crate) fn check_ops(
    txn: &TxnRequest,
    path: &Path,
    path_index: &mut usize,
    (current, compact): (Revision, Revision),
    validate_put: &dyn Fn(&PutRequest) -> Result<(), Error>,
) -> Result<(), Error> {
    for op in branch(txn, path, path_index) {
        match &op.request {
            Some(Request::RequestRange(range)) if range.revision != 0 => {
                if range.revision > current.0 {
                    return Err(Error::FutureRevision);
                }
                if range.revision < compact.0 {
                    return Err(Error::Compacted);
                }
            }
            Some(Request::RequestPut(request)) => validate_put(request)?,
            Some(Request::RequestTxn(nested)) => check_ops(nested, path, path_index, (current, compact), validate_put)?,
            _ => {}
        }
    }
    Ok(())
}

/// Reads a range of a transaction in one step, and charges its scan to `budget` and its memory to `allowance`.
fn read(
    store: &Store,
    range: &RangeRequest,
    at: Revision,
    values: &dyn ValueSource,
    budget: &mut ScanBudget,
    allowance: &mut Allowance,
) -> Result<RangeResult, Error> {
    let mut reader = RangeReader::fixed(range, at, at)?;
    reader.keep_at_most(allowance.bytes);
    let scanned = reader.step_within(store, budget.0)?;
    budget.0 = budget.0.checked_sub(scanned).ok_or(Error::TooManyOps)?;
    allowance.spend(&reader)?;
    // A discarded result is charged for the values that its sort would have read.
    for _ in 0..reader.discarded().unwrap_or(0) {
        budget.spend_value()?;
    }

    // All values are requested, so that a source that fetches them afterwards learns of all at once.
    let mut fetched = Vec::new();
    // Only a sort by value needs values here, and only those that are not cached.
    for at in reader.wanted() {
        budget.spend_value()?;
        fetched.push(values.value(at).map_err(|reason| Error::ValueUnreadable { at, reason }));
    }
    reader.fill(fetched.into_iter().collect::<Result<Vec<_>, _>>()?);
    Ok(reader.finish())
}

struct Run<'r, 's> {
    effects: &'r mut Effects<'s>,
    values: &'r dyn ValueSource,
    path: &'r Path,
    budget: ScanBudget,
    allowance: &'r mut Allowance,
}

impl Run<'_, '_> {
    fn txn(&mut self, txn: &TxnRequest, path_index: &mut usize) -> Result<TxnResult, Error> {
        let succeeded = self.path.get(*path_index).copied().unwrap_or(false);
        let ops = branch(txn, self.path, path_index);
        let mut responses = Vec::with_capacity(ops.len());
        for op in ops {
            responses.push(self.op(op, path_index)?);
        }
        Ok(TxnResult { succeeded, responses })
    }

    fn op(&mut self, op: &RequestOp, path_index: &mut usize) -> Result<OpResult, Error> {
        Ok(match &op.request {
            Some(Request::RequestRange(range)) => {
                let store = &*self.effects.store;
                let revision = self.effects.revision();
                OpResult::Range(read(store, range, revision, self.values, &mut self.budget, self.allowance)?)
            }
            Some(Request::RequestPut(put)) => {
                crate::evaluate::put(self.effects, put, self.values)?;
                let prev = if put.prev_kv { self.effects.last_prev().cloned() } else { None };
                OpResult::Put { prev, revision: self.effects.revision() }
            }
            Some(Request::RequestDeleteRange(delete)) => {
                let (deleted, prevs) = crate::evaluate::delete_range(self.effects, delete, &mut self.budget)?;
                OpResult::DeleteRange { deleted, prevs, revision: self.effects.revision() }
            }
            Some(Request::RequestTxn(txn)) => OpResult::Txn(self.txn(txn, path_index)?),
            None => return Err(Error::KeyNotFound),
        })
    }
}

/// Whether either branch has a put, including in nested transactions.
pub(crate) fn has_put(txn: &TxnRequest) -> bool {
    check::any_op(txn, &|op| matches!(op, Request::RequestPut(PutRequest { .. })))
}

/// Whether either branch has anything but ranges, including in nested transactions.
pub(crate) fn has_write(txn: &TxnRequest) -> bool {
    check::any_op(txn, &|op| !matches!(op, Request::RequestRange(_)))
}
