//! Executes read-only transactions, in steps that each hold the store's lock only briefly.

use crate::allowance::Allowance;
use crate::compare::{Compares, ScanBudget};
use crate::error::Error;
use crate::pins::Pin;
use crate::range_reader::RangeReader;
use crate::request::{OpResult, TxnResult};
use crate::store::Store;
use crate::txn::{branch, check_ops};
use crate::types::ValueSource;
use crate::{check, is_read_only};
use bytes::Bytes;
use netsy_api::etcdserverpb::TxnRequest;
use netsy_api::etcdserverpb::request_op::Request;
use netsy_api::ids::{Position, Revision};

/// Executes a read-only transaction ([`is_read_only`]) at the revision that was visible when it began.
///
/// Call [`step`](Self::step) until it returns true, then [`finish`](Self::finish). A compaction between steps does not
/// affect the result.
#[derive(Debug)]
pub struct TxnReader {
    at: Revision,
    succeeded: bool,
    ranges: Vec<RangeReader>,
    /// The index of the first unfinished range.
    next: usize,
    /// The remaining scan budget, in keys.
    budget: usize,
    allowance: Allowance,
    /// The size of the whole result, once a first run has measured it.
    measured_bytes: usize,
    /// Protects the revisions that the ranges read until all have finished.
    pin: Option<Pin>,
}

impl TxnReader {
    /// Validates the transaction and evaluates its compares, all under one lock.
    pub fn new(txn: &TxnRequest, store: &Store, values: &dyn ValueSource) -> Result<Self, Error> {
        check::check_txn(txn, store.config.txn_ops_max)?;
        let at = store.visible.revision;
        let mut budget = ScanBudget(store.config.txn_scan_keys_max);
        if !is_read_only(txn) {
            // A transaction with writes must go to `evaluate`. Treat it like an operation of unknown type.
            return Err(Error::KeyNotFound);
        }

        let path = Compares { store, at, values, budget: &mut budget }.path(txn)?;
        let ops = branch(txn, &path, &mut 0);
        check_ops(txn, &path, &mut 0, (at, store.visible.compact), &|_| Ok(()))?;

        let mut ranges = Vec::with_capacity(ops.len());
        let mut lowest_revision = at;
        for op in ops {
            if let Some(Request::RequestRange(range)) = &op.request {
                ranges.push(RangeReader::fixed(range, at, at)?);
                if range.revision > 0 {
                    lowest_revision = lowest_revision.min(Revision(range.revision));
                }
            }
        }

        let pin = Some(store.pins.pin(lowest_revision));
        let succeeded = path.first().copied().unwrap_or(false);
        let allowance = Allowance::new(&store.config);
        Ok(Self { at, succeeded, ranges, next: 0, budget: budget.0, allowance, measured_bytes: 0, pin })
    }

    /// Scans up to `keys_budget` more keys (at least one), and returns whether all ranges are complete. The caller
    /// holds the read lock.
    pub fn step(&mut self, store: &Store, keys_budget: usize) -> Result<bool, Error> {
        let mut keys_left = keys_budget.max(1);
        while let Some(range) = self.ranges.get_mut(self.next) {
            let cost_before = range.scan_cost();
            range.keep_at_most(self.allowance.bytes);
            // Allow one key more than the budget, to detect that it is exceeded.
            let done = range.step(store, keys_left.min(self.budget.saturating_add(1)))?;

            let scanned = range.scan_cost() - cost_before;
            self.budget = self.budget.checked_sub(scanned).ok_or(Error::TooManyOps)?;
            keys_left = keys_left.saturating_sub(scanned);
            if !done {
                return Ok(false);
            }

            // This fails with `TooManyOps` if the ranges other than the largest have collected too many bytes.
            self.allowance.spend(range)?;
            self.next += 1;
            if keys_left == 0 && self.next < self.ranges.len() {
                return Ok(false);
            }
        }

        // Range results beyond the memory allowance were only measured, so a second run must collect them.
        if self.allowance.is_exceeded {
            self.ranges.iter_mut().for_each(RangeReader::restart_if_discarded);
            self.measured_bytes = self.allowance.total;
            self.next = 0;
            self.budget = usize::MAX;
            self.allowance = Allowance::UNLIMITED;
            return Ok(false);
        }

        self.pin = None;
        Ok(true)
    }

    /// Bytes of memory that the result takes so far, excluding values.
    pub fn own_bytes(&self) -> usize {
        self.ranges.iter().map(RangeReader::own_bytes).sum()
    }

    /// Like [`own_bytes`](Self::own_bytes), but for a large result the final size, before it is built.
    pub fn needed_bytes(&self) -> usize {
        self.own_bytes().max(self.measured_bytes)
    }

    /// The rows whose values must be passed to [`fill`](Self::fill) before `finish`.
    pub fn wanted(&self) -> Vec<Position> {
        self.ranges.iter().flat_map(RangeReader::wanted).collect()
    }

    /// Supplies the values for [`wanted`](Self::wanted), in the same order.
    pub fn fill(&mut self, values: impl IntoIterator<Item = Bytes>) {
        let mut values = values.into_iter();
        for range in &mut self.ranges {
            let wanted = range.wanted().len();
            range.fill(values.by_ref().take(wanted));
        }
    }

    /// Returns the result, and its revision for the header. `step` must have returned true, and the wanted values must
    /// be filled in.
    pub fn finish(self) -> (TxnResult, Revision) {
        let responses = self.ranges.into_iter().map(|range| OpResult::Range(range.finish())).collect();
        (TxnResult { succeeded: self.succeeded, responses }, self.at)
    }
}
