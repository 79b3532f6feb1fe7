//! Fetches values that are not in memory from the local database.

use super::budget::Pool;
use crate::apply::history::stored_at;
use crate::apply::store::ReadEpoch;
use crate::error::{NodeError, Unavailable};
use crate::read::Reader;
use crate::read::budget::Reservation;
use crate::read::retry::ReadFailure;
use bytes::Bytes;
use netsy_api::ids::Position;
use netsy_mvcc::{KvRef, OpResult, Outcome, TxnResult, ValueRef};
use std::sync::Arc;
/// Up to this many values are read on the calling thread; more are read on a blocking thread.
const INLINE_VALUES_MAX: usize = 4;
/// Bytes of values reserved and then read from disk at a time.
const READ_BYTES: usize = 1 << 20;
/// Allocation overhead of one value.
const VALUE_OVERHEAD_BYTES: usize = 64;

impl Reader {
    /// Replaces references to stored values with the values. `epoch` must be taken under the same lock as the
    /// positions.
    pub(super) async fn fill(
        &self,
        kvs: Vec<&mut KvRef>,
        epoch: &ReadEpoch,
        reservation: &mut Reservation,
    ) -> Result<(), ReadFailure> {
        let stored: Vec<Position> = kvs.iter().filter_map(|kv| stored_at(kv)).collect();
        if stored.is_empty() {
            return Ok(());
        }
        let values = self.values(stored, epoch, reservation).await?;
        let unresolved = kvs.into_iter().filter(|kv| stored_at(kv).is_some());
        for (kv, value) in unresolved.zip(values) {
            kv.value = ValueRef::Here(value);
        }
        Ok(())
    }

    /// Loads the values at these positions. Each row is read once, however many ranges of a transaction return it.
    pub(super) async fn values(
        &self,
        at: Vec<Position>,
        epoch: &ReadEpoch,
        reservation: &mut Reservation,
    ) -> Result<Vec<Bytes>, ReadFailure> {
        let mut rows = at.clone();
        rows.sort_unstable();
        rows.dedup();
        let rows: Arc<[Position]> = rows.into();
        let values = self.read_rows(&rows, epoch, reservation).await?;
        Ok(at.iter().map(|position| values[rows.partition_point(|row| row < position)].clone()).collect())
    }

    async fn read_rows(
        &self,
        at: &Arc<[Position]>,
        epoch: &ReadEpoch,
        reservation: &mut Reservation,
    ) -> Result<Vec<Bytes>, ReadFailure> {
        let failed = |e: String| NodeError::Storage(e);
        let inline = at.len() <= INLINE_VALUES_MAX;
        let pool = if inline { Pool::Reserve } else { Pool::Shared };
        let mut bytes = reservation.bytes();
        let mut values = Vec::with_capacity(at.len());
        while values.len() < at.len() {
            self.budget.resize_in(pool, reservation, bytes + READ_BYTES).await?;
            let from = values.len();
            let read = if inline {
                self.local.readers.values(&at[from..], READ_BYTES).map_err(|e| failed(e.to_string()))?
            } else {
                let (readers, at) = (self.local.readers.clone(), at.clone());
                netsy_runtime::spawn_blocking(move || readers.values(&at[from..], READ_BYTES))
                    .await
                    .map_err(|e| failed(e.to_string()))?
                    .map_err(|e| failed(e.to_string()))?
            };
            let missing = |position: &Position| ReadFailure::RowMissing {
                state: epoch.state(),
                error: failed(format!("the row at position {position} is missing")),
            };
            for (position, value) in at[from..].iter().zip(read) {
                let value = value.ok_or_else(|| missing(position))?;
                bytes += value.len() + VALUE_OVERHEAD_BYTES;
                values.push(value);
            }
        }
        self.budget.resize_in(pool, reservation, bytes).await?;
        Ok(values)
    }

    /// Loads the stored values that a write's response returns, such as previous values.
    pub(crate) async fn fill_outcome(
        &self,
        outcome: &mut Outcome,
        epoch: ReadEpoch,
        reservation: &mut Reservation,
    ) -> Result<(), NodeError> {
        let mut stored = vec![];
        outcome_refs(outcome, &mut stored);
        self.fill(stored, &epoch, reservation).await.map_err(|failure| match failure {
            // The write is committed, so the error must not say that it was refused.
            ReadFailure::Failed(NodeError::Unavailable(Unavailable::TooManyRequests)) => Unavailable::TimedOut.into(),
            // This node is no longer Primary, and the write's result cannot be read again.
            ReadFailure::RowMissing { state, .. } if self.state.store.is_replaced(state) => {
                Unavailable::TimedOut.into()
            }
            ReadFailure::Replaced => Unavailable::TimedOut.into(),
            ReadFailure::Failed(error) | ReadFailure::RowMissing { error, .. } => error,
        })
    }
}

fn outcome_refs<'a>(outcome: &'a mut Outcome, out: &mut Vec<&'a mut KvRef>) {
    match outcome {
        Outcome::Put { prev } => out.extend(prev),
        Outcome::DeleteRange { prevs, .. } => out.extend(prevs),
        Outcome::Txn(result) => txn_refs(result, out),
        _ => {}
    }
}

pub(super) fn txn_refs<'a>(result: &'a mut TxnResult, out: &mut Vec<&'a mut KvRef>) {
    for response in &mut result.responses {
        match response {
            OpResult::Range(range) => out.extend(&mut range.kvs),
            OpResult::Put { prev, .. } => out.extend(prev),
            OpResult::DeleteRange { prevs, .. } => out.extend(prevs),
            OpResult::Txn(nested) => txn_refs(nested, out),
        }
    }
}
