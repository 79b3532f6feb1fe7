//! Fetches values that are not in memory from the local database.

use super::budget::{EXEMPT_BYTES_MAX, Pool, SHORT_BYTES_MAX};
use super::memory::loaded_bytes;
use crate::apply::fetched::Fetched;
use crate::apply::history::stored_at;
use crate::apply::store::ReadEpoch;
use crate::error::{NodeError, Unavailable};
use crate::read::Reader;
use crate::read::budget::Reservation;
use crate::read::retry::ReadFailure;
use bytes::Bytes;
use netsy_api::ids::Position;
use netsy_localdb::Readers;
use netsy_mvcc::{KvRef, OpResult, Outcome, TxnResult, ValueRef};
use netsy_runtime::simulation::limit;
use std::sync::Arc;

/// Up to this many values are first read without a reservation, because most such responses need none.
const FEW_VALUES_MAX: usize = 4;
/// Threads that read the values of one response. Nothing is sent before the last value is read.
const LANES_MAX: usize = 4;
/// Fewer values are not worth another thread.
const LANE_VALUES_MIN: usize = 256;
/// Bytes of values reserved and then read from disk at a time, in each lane.
pub(super) const READ_BYTES: usize = 1 << 20;
/// Bytes that one response adds to the value cache. Each value takes the state's write lock and is copied.
const CACHED_BYTES_MAX: usize = 4 << 20;
/// Allocation overhead of one value.
const VALUE_OVERHEAD_BYTES: usize = 64;

/// Whether a response may use the reserve. It is measured only when memory is scarce, as that reads values twice.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Length {
    Unknown,
    /// The final size of its reservation.
    Short(usize),
    Long,
}

impl Reader {
    /// Replaces references to stored values with the values, and caches them while the cache has space. `epoch` must
    /// be taken under the same lock as the positions.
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

        // A list is long even if most of its values are cached, and its client may be slow to release the memory.
        let loaded: usize = kvs.iter().map(|kv| loaded_bytes(kv)).sum();
        let short_max = SHORT_BYTES_MAX.saturating_sub(loaded).max(EXEMPT_BYTES_MAX);
        let values = self.values(stored, short_max, epoch, reservation).await?;

        let unresolved = kvs.into_iter().filter_map(|kv| Some((stored_at(kv)?, kv)));
        let mut cached_bytes = 0;
        let mut caching = values.first().is_some_and(|value| self.state.store.read().can_cache(value.len()));
        for ((at, kv), value) in unresolved.zip(values) {
            if caching {
                let mut store = self.state.store.write();
                store.offer_value(&kv.key, at, &value);
                cached_bytes += value.len() + VALUE_OVERHEAD_BYTES;
                caching = store.can_cache(value.len()) && cached_bytes < CACHED_BYTES_MAX;
            }
            kv.value = ValueRef::Here(value);
        }
        Ok(())
    }

    /// Loads the values at these positions. Each row is read once, however many ranges of a transaction return it.
    /// The response is short if its reservation ends at `short_max` bytes or fewer.
    pub(super) async fn values(
        &self,
        at: Vec<Position>,
        short_max: usize,
        epoch: &ReadEpoch,
        reservation: &mut Reservation,
    ) -> Result<Vec<Bytes>, ReadFailure> {
        let mut slots: Vec<(Position, usize)> = at.into_iter().zip(0..).collect();
        slots.sort_unstable();
        let slots_by_row = || slots.chunk_by(|(row, _), (next, _)| row == next);
        let rows: Arc<[Position]> = slots_by_row().map(|of_row| of_row[0].0).collect();
        let read = self.read_rows(&rows, short_max, epoch, reservation).await?;

        let mut values = vec![Bytes::new(); slots.len()];
        for (of_row, value) in slots_by_row().zip(read.into_iter().flatten()) {
            // A row's last slot takes the value itself, because the first clone of a `Bytes` allocates.
            for (&(_, slot), value) in of_row.iter().zip(std::iter::repeat_n(value, of_row.len())) {
                values[slot] = value;
            }
        }
        Ok(values)
    }

    /// Returns the values in order, in one list for each lane.
    /// Lanes are consecutive slices of `at` that are read in parallel. `reservation` grows to cover the values, which
    /// may wait for memory. A provisional reservation fails with `Outgrown` instead of waiting.
    async fn read_rows(
        &self,
        at: &Arc<[Position]>,
        short_max: usize,
        epoch: &ReadEpoch,
        reservation: &mut Reservation,
    ) -> Result<Vec<Vec<Bytes>>, ReadFailure> {
        let are_few = at.len() <= FEW_VALUES_MAX;
        if are_few && let Some(values) = self.read_few(at.clone(), reservation).await? {
            return Ok(vec![values]);
        }

        let pool = if are_few { Pool::Reserve } else { Pool::Shared };
        let before = reservation.bytes();
        let mut bytes = before;
        let mut length = Length::Unknown;
        // Each lane is the range of `at` that it has yet to read, and its values so far.
        let values_per_lane = at.len().div_ceil(LANES_MAX).max(limit(LANE_VALUES_MIN, FEW_VALUES_MAX));
        let lane_from = |start: usize| {
            let unread = start..at.len().min(start + values_per_lane);
            let values = Vec::with_capacity(unread.len());
            (unread, values)
        };
        let mut lanes: Vec<_> = (0..at.len()).step_by(values_per_lane).map(lane_from).collect();
        loop {
            let unfinished: Vec<_> = lanes.iter_mut().filter(|(unread, _)| !unread.is_empty()).collect();
            if unfinished.is_empty() {
                break;
            }
            let wanted = bytes + unfinished.len() * READ_BYTES;
            // Measure the response only if it cannot simply reserve the memory for the next reads.
            let must_measure = length == Length::Unknown
                && (reservation.is_provisional() || !self.budget.try_resize(pool, reservation, wanted));
            if must_measure {
                length =
                    if bytes > short_max { Length::Long } else { self.measure(at.clone(), before, short_max).await? };
            }
            match length {
                // `try_resize` has reserved the memory.
                Length::Unknown => {}
                Length::Short(total) => self.reserve(Pool::Reserve, reservation, total).await?,
                Length::Long => self.reserve(pool, reservation, wanted).await?,
            }

            let reads = unfinished.iter().map(|(unread, _)| {
                let at = at.clone();
                let unread = unread.clone();
                self.local.client_reads.run(move |readers| readers.values(&at[unread], READ_BYTES))
            });
            let reads = futures::future::try_join_all(reads.collect::<Vec<_>>()).await?;
            for ((unread, values), read) in unfinished.into_iter().zip(reads) {
                for value in read {
                    let value = value.ok_or_else(|| ReadFailure::RowMissing {
                        state: epoch.state(),
                        error: NodeError::Database(format!("the row at position {} is missing", at[unread.start])),
                    })?;
                    unread.start += 1;
                    bytes += value.len() + VALUE_OVERHEAD_BYTES;
                    values.push(value);
                }
            }
        }

        let pool = if bytes <= short_max { Pool::Reserve } else { pool };
        self.reserve(pool, reservation, bytes).await?;
        Ok(lanes.into_iter().map(|(_, values)| values).collect())
    }

    /// `None` if a row is missing, or if the values need memory that is not available at once.
    async fn read_few(
        &self,
        at: Arc<[Position]>,
        reservation: &mut Reservation,
    ) -> Result<Option<Vec<Bytes>>, NodeError> {
        if reservation.is_provisional() {
            return Ok(None);
        }

        let count = at.len();
        let read = self.local.client_reads.run(move |readers| readers.values(&at, READ_BYTES)).await?;
        let values: Vec<Bytes> = read.into_iter().flatten().collect();
        if values.len() < count {
            return Ok(None);
        }

        let bytes: usize = values.iter().map(|value| value.len() + VALUE_OVERHEAD_BYTES).sum();
        let total = reservation.bytes() + bytes;
        Ok(self.budget.try_resize(Pool::Reserve, reservation, total).then_some(values))
    }

    /// Adds the values that an evaluation has missed to `fetched`.
    pub(crate) async fn fetch(
        &self,
        missed: Vec<Position>,
        epoch: &ReadEpoch,
        fetched: &mut Fetched,
        reservation: &mut Reservation,
    ) -> Result<(), ReadFailure> {
        let values = self.values(missed.clone(), SHORT_BYTES_MAX, epoch, reservation).await?;
        fetched.extend(missed.into_iter().zip(values));
        Ok(())
    }

    /// Adds the sizes of the values to `before`, until the sum exceeds `short_max`. It keeps no values, so it needs no
    /// reservation.
    async fn measure(&self, at: Arc<[Position]>, before: usize, short_max: usize) -> Result<Length, NodeError> {
        let measure = move |readers: &Readers| {
            let mut bytes = before;
            let mut next = 0;
            while next < at.len() && bytes <= short_max {
                let values = readers.values(&at[next..], EXEMPT_BYTES_MAX)?;
                next += values.len();
                bytes += values.iter().flatten().map(|value| value.len() + VALUE_OVERHEAD_BYTES).sum::<usize>();
            }
            Ok(if bytes <= short_max { Length::Short(bytes) } else { Length::Long })
        };
        self.local.client_reads.run(measure).await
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
            ReadFailure::Failed(
                NodeError::Unavailable(Unavailable::TooManyRequests)
                | NodeError::Database(_)
                | NodeError::ResponseTooLarge { .. },
            ) => Unavailable::TimedOut.into(),
            // This node is no longer Primary, and the write's result cannot be read again.
            ReadFailure::RowMissing { state, .. } if self.state.store.is_replaced(state) => {
                Unavailable::TimedOut.into()
            }
            ReadFailure::Replaced | ReadFailure::Outgrown => Unavailable::TimedOut.into(),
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
