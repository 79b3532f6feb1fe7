//! The memory that a write's result takes, excluding values: estimated before the write, measured after it.

use crate::check::check_txn;
use crate::key_range::KeyRange;
use crate::range_reader::RangeReader;
use crate::request::{OpResult, Outcome, TxnResult, WriteRequest};
use crate::store::Store;
use crate::types::KvRef;
use netsy_api::etcdserverpb::request_op::Request;
use netsy_api::etcdserverpb::{DeleteRangeRequest, TxnRequest};
use netsy_api::ids::Revision;
use std::ops::ControlFlow;

/// Predicts [`Outcome::own_bytes`] by scanning the index in steps, without building the result.
///
/// It counts both branches of a transaction, and the keys that a sort or a filter collects only to drop them, so it errs
/// on the high side. It does not see keys that are written after the scan.
#[derive(Debug, Default)]
pub struct ResultEstimate {
    pending: Vec<Scan>,
    scanned_keys: usize,
    bytes: usize,
}

#[derive(Debug)]
struct Scan {
    range: KeyRange,
    revision: Option<Revision>,
    limit: usize,
    after: Option<Vec<u8>>,
}

impl ResultEstimate {
    /// Returns `None` if the request is invalid, or returns only keys that it names itself.
    pub fn new(request: &WriteRequest, txn_ops_max: usize) -> Option<Self> {
        let mut estimate = Self::default();
        match request {
            WriteRequest::DeleteRange(delete) => estimate.add_delete(delete),
            WriteRequest::Txn(txn) => {
                estimate.add_txn(txn);
                if !estimate.pending.is_empty() {
                    check_txn(txn, txn_ops_max).ok()?;
                }
            }
            _ => {}
        }
        (!estimate.pending.is_empty()).then_some(estimate)
    }

    fn add_txn(&mut self, txn: &TxnRequest) {
        for op in txn.success.iter().chain(&txn.failure) {
            match &op.request {
                Some(Request::RequestRange(range)) if !range.range_end.is_empty() && !range.count_only => {
                    self.pending.push(Scan {
                        range: KeyRange::new(&range.key, &range.range_end),
                        revision: (range.revision > 0).then_some(Revision(range.revision)),
                        limit: RangeReader::collected_max(range),
                        after: None,
                    });
                }
                Some(Request::RequestDeleteRange(delete)) => self.add_delete(delete),
                Some(Request::RequestTxn(nested)) => self.add_txn(nested),
                _ => {}
            }
        }
    }

    fn add_delete(&mut self, delete: &DeleteRangeRequest) {
        if delete.prev_kv && !delete.range_end.is_empty() {
            let range = KeyRange::new(&delete.key, &delete.range_end);
            self.pending.push(Scan { range, revision: None, limit: usize::MAX, after: None });
        }
    }

    /// Scans at most `keys_max` more keys. Returns true once the estimate is complete.
    pub fn step(&mut self, store: &Store, keys_max: usize) -> bool {
        let end = self.scanned_keys.saturating_add(keys_max.max(1));
        while self.scanned_keys < end
            && let Some(mut scan) = self.pending.pop()
        {
            let revision = scan.revision.unwrap_or(store.head.revision);
            let stopped_at = store.index.for_each(&scan.range, scan.after.as_deref(), |key, versions| {
                self.scanned_keys += 1;
                if versions.at(revision).is_some() {
                    self.bytes += size_of::<KvRef>() + key.len();
                    scan.limit -= 1;
                }
                if scan.limit == 0 || self.scanned_keys == end {
                    ControlFlow::Break(key)
                } else {
                    ControlFlow::Continue(())
                }
            });

            let wants_more_keys = scan.limit > 0;
            if wants_more_keys && let Some(key) = stopped_at {
                self.pending.push(Scan { after: Some(key.to_vec()), ..scan });
            }
        }

        // The estimate also ends at a transaction's scan limit, and then omits the remaining keys.
        self.pending.is_empty() || self.scanned_keys > store.config.txn_scan_keys_max
    }

    /// The estimate so far.
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

impl KvRef {
    /// Bytes of memory that this takes in a result, excluding the value.
    pub fn own_bytes(&self) -> usize {
        size_of::<Self>() + self.key.len()
    }
}

impl Outcome {
    /// Bytes of memory that the returned keys take, excluding values.
    pub fn own_bytes(&self) -> usize {
        match self {
            Self::Put { prev } => prev.iter().map(KvRef::own_bytes).sum(),
            Self::DeleteRange { prevs, .. } => prevs.iter().map(KvRef::own_bytes).sum(),
            Self::Txn(result) => result.sum_over_keys(KvRef::own_bytes),
            _ => 0,
        }
    }
}

impl TxnResult {
    /// Sums `size` over all returned keys, including those of nested transactions.
    pub fn sum_over_keys(&self, size: fn(&KvRef) -> usize) -> usize {
        let of_operation = |operation: &OpResult| match operation {
            OpResult::Range(range) => range.kvs.iter().map(size).sum(),
            OpResult::Put { prev, .. } => prev.iter().map(size).sum(),
            OpResult::DeleteRange { prevs, .. } => prevs.iter().map(size).sum(),
            OpResult::Txn(nested) => nested.sum_over_keys(size),
        };
        self.responses.iter().map(of_operation).sum()
    }
}
