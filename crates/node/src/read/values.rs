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
/// Values fetched in one go on this thread; more are fetched on a blocking one.
const VALUES_HERE_MAX: usize = 4;
/// Bytes of values reserved and then read from disk at a time.
const READ_BYTES: usize = 1 << 20;
/// Allocation overhead of one value.
const VALUE_OVERHEAD_BYTES: usize = 64;

impl Reader {
    /// Replaces stored values by the values. `epoch` was taken under the lock under which the positions were.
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
        let wanting = kvs.into_iter().filter(|kv| stored_at(kv).is_some());
        for (kv, value) in wanting.zip(values) {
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
        let few = at.len() <= VALUES_HERE_MAX;
        let pool = if few { Pool::Reserve } else { Pool::Shared };
        let mut bytes = reservation.bytes();
        let mut values = Vec::with_capacity(at.len());
        while values.len() < at.len() {
            self.budget.resize_in(pool, reservation, bytes + READ_BYTES).await?;
            let from = values.len();
            let read = if few {
                self.local.readers.values(&at[from..], READ_BYTES).map_err(|e| failed(e.to_string()))?
            } else {
                let (readers, at) = (self.local.readers.clone(), at.clone());
                tokio::task::spawn_blocking(move || readers.values(&at[from..], READ_BYTES))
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

    /// Fills in what the answer of a write shows of earlier states.
    pub(crate) async fn fill_outcome(
        &self,
        outcome: &mut Outcome,
        epoch: ReadEpoch,
        reservation: &mut Reservation,
    ) -> Result<(), NodeError> {
        let mut stored = vec![];
        outcome_refs(outcome, &mut stored);
        self.fill(stored, &epoch, reservation).await.map_err(|unread| match unread {
            // The write has happened, which that text denies.
            ReadFailure::Failed(NodeError::Unavailable(Unavailable::TooManyRequests)) => Unavailable::TimedOut.into(),
            // This node is Primary no more; what the write showed cannot be read again.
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
