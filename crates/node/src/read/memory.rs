//! Reserves memory for a read whose final size is not known yet, so that lists do not delay short reads.

use super::Reader;
use super::budget::{Pool, Reservation, SHORT_BYTES_MAX};
use super::retry::ReadFailure;
use netsy_mvcc::{KvRef, ValueRef};

impl Reader {
    /// Resizes `reservation` to cover the keys that a scan has collected so far.
    pub(super) async fn reserve_keys(
        &self,
        may_be_short: bool,
        reservation: &mut Reservation,
        bytes: usize,
    ) -> Result<(), ReadFailure> {
        if may_be_short
            && !reservation.is_provisional()
            && (self.budget.try_resize(Pool::Shared, reservation, bytes)
                || self.budget.try_provisionally(reservation, bytes))
        {
            return Ok(());
        }
        self.reserve(Pool::Shared, reservation, bytes).await
    }

    /// Resizes `reservation`, waiting for `pool` if necessary. A provisional one stays in the reserve, and never waits.
    pub(super) async fn reserve(
        &self,
        pool: Pool,
        reservation: &mut Reservation,
        bytes: usize,
    ) -> Result<(), ReadFailure> {
        if !reservation.is_provisional() {
            self.budget.resize_in(pool, reservation, bytes).await?;
        } else if !self.budget.try_provisionally(reservation, bytes) {
            return Err(ReadFailure::Outgrown);
        }
        Ok(())
    }
}

/// Fails unless a response of `bytes` may keep its provisional reservation while it is sent.
pub(super) fn check_short(bytes: usize) -> Result<(), ReadFailure> {
    if bytes <= SHORT_BYTES_MAX { Ok(()) } else { Err(ReadFailure::Outgrown) }
}

/// What a key adds to a response, including a value that the cache shares.
pub(super) fn response_bytes(kv: &KvRef) -> usize {
    kv.own_bytes() + loaded_bytes(kv)
}

/// The length of the value, if it is in memory.
pub(super) fn loaded_bytes(kv: &KvRef) -> usize {
    match &kv.value {
        ValueRef::Here(value) => value.len(),
        ValueRef::Stored(_) | ValueRef::Omitted => 0,
    }
}
