//! Reads of the applied state. The index is scanned at one revision in short steps, and values are fetched without a
//! lock.

pub(crate) mod budget;
pub(crate) mod catch_up;
mod memory;
pub(crate) mod pages;
pub(crate) mod retry;
#[cfg(test)]
mod tests;
pub(crate) mod unloaded;
mod values;

use crate::apply::AppliedState;
use crate::apply::fetched::{Fetched, Lookup};
use crate::apply::history::stored_at;
use crate::apply::rules::may_continue_read;
use crate::apply::store::ReadEpoch;
use crate::driver::Driver;
use crate::driver::read_index::READ_ATTEMPTS_MAX;
use crate::error::{NodeError, Unavailable};
use crate::fair_queue::Flow;
use crate::log::LocalLog;
use crate::read::budget::{Reservation, ResponseBudget};
use crate::read::retry::ReadFailure;
use crate::read::unloaded::RangeRead;
use budget::{EXEMPT_BYTES_MAX, SHORT_BYTES_MAX};
use netsy_api::etcdserverpb::{RangeRequest, TxnRequest};
use netsy_api::ids::Revision;
use netsy_mvcc::{RangeReader, RangeResult, ResultEstimate, Store, TxnReader, TxnResult};
use netsy_runtime::simulation::{self, Work, limit};
use std::future::Future;
use std::sync::Arc;
/// Keys scanned per lock acquisition, so that a long range does not block writers.
pub const KEYS_PER_STEP: usize = 512;
/// Steps between yields to other tasks. A yield may have to wake another thread.
const STEPS_PER_YIELD: usize = 8;

/// Executes reads. Callers make them linearizable with [`linearized`].
pub(crate) struct Reader {
    pub(crate) state: Arc<AppliedState>,
    pub(crate) local: Arc<LocalLog>,
    pub(crate) budget: Arc<ResponseBudget>,
}

/// Makes `read` linearizable (R9), and retries it if the read lease expired meanwhile. This covers errors too, because
/// they also depend on the state.
pub(crate) async fn linearized<T, F: Future<Output = Result<T, NodeError>>>(
    driver: &Driver,
    serializable: bool,
    read: impl Fn() -> F,
) -> Result<T, NodeError> {
    for _ in 0..READ_ATTEMPTS_MAX {
        let permit = if serializable { None } else { Some(driver.begin_read().await?) };
        netsy_runtime::activity::record();
        let result = read().await;
        if permit.is_none_or(|permit| driver.is_valid(permit)) {
            return result;
        }
    }
    Err(Unavailable::TimedOut.into())
}

/// The result of a range's first step.
enum FirstStep {
    Done(RangeResult),
    /// The scan is complete, but values must still be fetched.
    Unresolved(RangeResult, ReadEpoch),
    More(Box<RangeReader>, ReadEpoch),
}

fn keys_per_step() -> usize {
    limit(KEYS_PER_STEP, 2)
}

impl Reader {
    pub(crate) async fn txn(
        &self,
        request: &TxnRequest,
        flow: Flow,
    ) -> Result<((TxnResult, Revision), Reservation), NodeError> {
        let mut may_be_short = true;
        loop {
            let mut reservation = Reservation::of(flow);
            match self.read_txn_once(request, may_be_short, &mut reservation).await {
                Ok(result) => return Ok((result, reservation)),
                Err(ReadFailure::Outgrown) => may_be_short = false,
                Err(failure) => self.may_read_again(failure).await?,
            }
        }
    }

    /// Makes one attempt at a read-only transaction. With `may_be_short`, it may use the memory reserve for short
    /// responses provisionally, and fails with `Outgrown` if it cannot finish there. Fails with `Replaced` if the state
    /// is replaced during the scan.
    async fn read_txn_once(
        &self,
        request: &TxnRequest,
        may_be_short: bool,
        reservation: &mut Reservation,
    ) -> Result<(TxnResult, Revision), ReadFailure> {
        let (mut reader, mut is_scanned, epoch) = self.txn_begin(request, reservation.flow()).await?;
        loop {
            self.reserve_keys(may_be_short, reservation, reader.needed_bytes()).await?;
            if is_scanned {
                break;
            }
            tokio::task::yield_now().await;
            simulation::delay(Work::Preemption).await;
            is_scanned = self.step(&epoch, |store| reader.step(store, keys_per_step()))?;
        }

        let wanted = reader.wanted();
        if !wanted.is_empty() {
            let values = self.values(wanted, SHORT_BYTES_MAX, &epoch, reservation).await?;
            reader.fill(values);
        }

        let (mut result, revision) = reader.finish();
        let mut stored = vec![];
        values::txn_refs(&mut result, &mut stored);
        self.fill(stored, &epoch, reservation).await?;

        if reservation.is_provisional() {
            let mut kvs = vec![];
            values::txn_refs(&mut result, &mut kvs);
            memory::check_short(kvs.iter().map(|kv| memory::response_bytes(kv)).sum())?;
        }
        Ok((result, revision))
    }

    /// Evaluates the compares and runs the first step. The flag tells whether that step has completed the scan.
    async fn txn_begin(&self, request: &TxnRequest, flow: Flow) -> Result<(TxnReader, bool, ReadEpoch), ReadFailure> {
        let mut fetched = Fetched::new();
        let mut reservation = Reservation::of(flow);
        loop {
            let (missed, epoch) = {
                let store = self.state.store.read();
                let lookup = Lookup::new(Some(&fetched));
                let begun = TxnReader::new(request, &store, &lookup);
                let missed = lookup.into_missed();
                if missed.is_empty() {
                    let mut reader = begun?;
                    let done = reader.step(&store, keys_per_step())?;
                    return Ok((reader, done, store.epoch()));
                }
                (missed, store.epoch())
            };

            // Boxed to keep this rare path out of every transaction's future.
            Box::pin(self.fetch(missed, &epoch, &mut fetched, &mut reservation)).await?;
        }
    }

    pub(crate) async fn range(&self, request: &RangeRequest, flow: Flow) -> Result<RangeRead, NodeError> {
        let mut may_be_short = true;
        loop {
            match self.range_once(request, may_be_short, Reservation::of(flow)).await {
                Ok(read) => return Ok(read),
                Err(ReadFailure::Outgrown) => may_be_short = false,
                Err(failure) => self.may_read_again(failure).await?,
            }
        }
    }

    /// Makes one attempt at a range read, which can fail with `Outgrown` or `Replaced` as in
    /// [`read_txn_once`](Self::read_txn_once). If the stored values exceed the largest response, the read still
    /// succeeds: they stay on disk, and `unloaded` is set.
    async fn range_once(
        &self,
        request: &RangeRequest,
        may_be_short: bool,
        mut reservation: Reservation,
    ) -> Result<RangeRead, ReadFailure> {
        let (mut reader, epoch) = match self.range_begin(request)? {
            FirstStep::Done(result) => return Ok(RangeRead { result, reservation, unloaded: None }),
            FirstStep::Unresolved(result, epoch) => return self.fill_range(result, &epoch, reservation).await,
            FirstStep::More(reader, epoch) => (*reader, epoch),
        };

        let mut steps = 1;
        while !self.step(&epoch, |store| reader.step(store, keys_per_step()))? {
            self.reserve_keys(may_be_short, &mut reservation, reader.own_bytes()).await?;
            std::thread::yield_now();
            simulation::delay(Work::Preemption).await;
            steps += 1;
            if steps % STEPS_PER_YIELD == 0 {
                tokio::task::yield_now().await;
            }
        }
        self.reserve_keys(may_be_short, &mut reservation, reader.own_bytes()).await?;

        let wanted = reader.wanted();
        if !wanted.is_empty() {
            let values = self.values(wanted, SHORT_BYTES_MAX, &epoch, &mut reservation).await?;
            reader.fill(values);
        }

        let has_stored = reader.has_stored();
        let result = reader.finish();
        let read = if has_stored {
            self.fill_range(result, &epoch, reservation).await?
        } else {
            RangeRead { result, reservation, unloaded: None }
        };

        if read.reservation.is_provisional() {
            memory::check_short(read.result.kvs.iter().map(memory::response_bytes).sum())?;
        }
        Ok(read)
    }

    /// Runs the next step of a read. Fails if the state of `epoch` was replaced.
    fn step(
        &self,
        epoch: &ReadEpoch,
        step: impl FnOnce(&Store) -> Result<bool, netsy_mvcc::Error>,
    ) -> Result<bool, ReadFailure> {
        let store = self.state.store.read();
        if !may_continue_read(epoch, store.generation()) {
            return Err(ReadFailure::Replaced);
        }
        Ok(step(&store)?)
    }

    /// Runs the first step, which completes most reads.
    fn range_begin(&self, request: &RangeRequest) -> Result<FirstStep, NodeError> {
        let store = self.state.store.read();
        let mut reader = RangeReader::new(request, &store)?;
        let done = reader.step(&store, keys_per_step())?;
        if !done || !reader.wanted().is_empty() || reader.own_bytes() > EXEMPT_BYTES_MAX {
            return Ok(FirstStep::More(Box::new(reader), store.epoch()));
        }
        let has_stored = reader.has_stored();
        let result = reader.finish();
        if has_stored && result.kvs.iter().any(|kv| stored_at(kv).is_some()) {
            return Ok(FirstStep::Unresolved(result, store.epoch()));
        }
        Ok(FirstStep::Done(result))
    }

    /// Completes an estimate against the current state and returns it, in bytes.
    pub(crate) async fn estimate_result(&self, mut estimate: ResultEstimate) -> usize {
        while !estimate.step(&self.state.store.read(), KEYS_PER_STEP) {
            tokio::task::yield_now().await;
        }
        estimate.bytes()
    }
}
