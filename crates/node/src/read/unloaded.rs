//! A range whose values exceed the largest response that the memory limit allows. They are read as it is sent.

use super::Reader;
use super::budget::{Pool, Reservation};
use super::retry::ReadFailure;
use super::values::READ_BYTES;
use crate::apply::history::stored_at;
use crate::apply::store::{Generation, ReadEpoch, SharedStore};
use crate::error::NodeError;
use crate::log::LocalLog;
use netsy_api::ids::Position;
use netsy_mvcc::{KvRef, RangeResult, ValueRef};
use std::sync::Arc;

/// The most keys in one batch.
const BATCH_KEYS_MAX: usize = 4096;

/// The result of a range, and the reservation to keep until it is sent.
pub struct RangeRead {
    pub result: RangeResult,
    pub reservation: Reservation,
    /// If set, `result` has only references to the stored values, and this loads them.
    pub unloaded: Option<Box<Unloaded>>,
}

/// Loads the stored values of a range in batches, any number of times.
///
/// It does not keep compaction from deleting their rows, because a client may read for any length of time.
pub struct Unloaded {
    local: Arc<LocalLog>,
    store: SharedStore,
    state: Generation,
    /// Why the values were not loaded.
    refusal: NodeError,
}

impl RangeRead {
    /// Fails unless the result has all its values.
    pub fn loaded(self) -> Result<(RangeResult, Reservation), NodeError> {
        match self.unloaded {
            None => Ok((self.result, self.reservation)),
            Some(unloaded) => Err(unloaded.refusal),
        }
    }
}

impl Unloaded {
    /// Returns the first of `kvs` with their values: at least one, and about a mebibyte of stored values at most.
    ///
    /// Fails as a read of a compacted revision does if a row is gone, or a snapshot has replaced the state.
    pub async fn batch(&self, kvs: &[KvRef]) -> Result<Vec<KvRef>, NodeError> {
        let kvs = &kvs[..kvs.len().min(BATCH_KEYS_MAX)];
        let at: Vec<Position> = kvs.iter().filter_map(stored_at).collect();
        let values = self.local.client_reads.run(move |readers| readers.values(&at, READ_BYTES)).await?;
        if self.store.is_replaced(self.state) {
            return Err(netsy_mvcc::Error::Compacted.into());
        }

        let mut values = values.into_iter();
        let mut batch = Vec::new();
        for kv in kvs {
            let mut kv = kv.clone();
            if stored_at(&kv).is_some() {
                let Some(value) = values.next() else { break };
                kv.value = ValueRef::Here(value.ok_or(netsy_mvcc::Error::Compacted)?);
            }
            batch.push(kv);
        }
        Ok(batch)
    }
}

impl Reader {
    /// Loads the stored values of `result`, or leaves them all on disk if they exceed the largest response.
    pub(super) async fn fill_range(
        &self,
        mut result: RangeResult,
        epoch: &ReadEpoch,
        mut reservation: Reservation,
    ) -> Result<RangeRead, ReadFailure> {
        let key_bytes = reservation.bytes();
        let refusal = match self.fill(result.kvs.iter_mut().collect(), epoch, &mut reservation).await {
            Ok(()) => return Ok(RangeRead { result, reservation, unloaded: None }),
            Err(ReadFailure::Failed(refusal @ NodeError::ResponseTooLarge { .. })) => refusal,
            Err(failure) => return Err(failure),
        };

        // If the pool has space for the keys and a batch, the overflow slot goes to the next response.
        let mut smaller = Reservation::of(reservation.flow());
        if self.budget.try_resize(Pool::Shared, &mut smaller, key_bytes + 2 * READ_BYTES) {
            reservation = smaller;
        }
        let store = self.state.store.clone();
        let unloaded = Unloaded { local: self.local.clone(), store, state: epoch.state(), refusal };
        Ok(RangeRead { result, reservation, unloaded: Some(Box::new(unloaded)) })
    }
}
