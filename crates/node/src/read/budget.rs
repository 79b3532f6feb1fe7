//! One memory budget for the responses of all connections.
//!
//! A response has a single [`Reservation`] from its index scan until its last byte is sent. It covers keys, values read
//! from disk, and encoded copies; values shared with the cache cost nothing. Memory comes from three places:
//!
//! - the shared pool;
//! - a reserve for short responses, such as those of gets and most writes, so that lists cannot block them;
//! - the overflow slot, which lets one response at a time grow without limit. It admits responses larger than the pool,
//!   and prevents deadlock among responses that each hold part of the pool and need more.
//!
//! A read does not know its size in advance, so it starts in the shared pool. If that is exhausted, a scan continues
//! in the reserve [provisionally](ResponseBudget::try_provisionally), and stored values are measured before they are
//! loaded. Either way, a list does not occupy the reserve while it waits.
//!
//! Requests wait for memory in the order of their arrival. While one waits the budget is
//! [contended](ResponseBudget::contended), and the server drops responses that their clients are not reading, so the
//! queue keeps moving.

use crate::error::{NodeError, Unavailable};
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::Instant;

/// The shared pool is as large as the value cache, and at least this large.
pub(crate) const POOL_BYTES_MIN: usize = 256 << 20;
const RESERVE_BYTES: usize = 64 << 20;
/// Responses known to be at most this long use the reserve.
pub const SHORT_BYTES_MAX: usize = 4 << 20;
/// Responses up to this size never wait. They are counted only if they stall.
pub(crate) const EXEMPT_BYTES_MAX: usize = 128 << 10;
/// Total wait of one response. No load should reach it: it ends the wait for memory that is never released, such as
/// responses that an embedding program keeps.
const WAIT_MAX: Duration = Duration::from_secs(300);

/// The memory that all responses of a node may use together.
#[derive(Debug)]
pub struct ResponseBudget {
    pool_bytes: usize,
    shared: Arc<Semaphore>,
    reserve: Arc<Semaphore>,
    overflow: Arc<Semaphore>,
    /// Bounds the responses that already exist while they wait; see [`Self::adopt`].
    backlog: Semaphore,
    waiters: watch::Sender<usize>,
    wait_max: Duration,
}

/// Where a reservation takes additional memory from.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Pool {
    Shared,
    Reserve,
}

impl Pool {
    fn for_final_size(bytes: usize) -> Self {
        if bytes <= SHORT_BYTES_MAX { Self::Reserve } else { Self::Shared }
    }
}

/// One response's share of the budget, released on drop. The default is empty.
#[derive(Debug, Default)]
pub struct Reservation {
    bytes: usize,
    /// Boxed because most responses are exempt, and every request's future contains a reservation.
    permits: Option<Box<Permits>>,
}

#[derive(Debug, Default)]
struct Permits {
    /// Indexed by [`Pool`].
    pools: [Option<OwnedSemaphorePermit>; 2],
    overflow: Option<OwnedSemaphorePermit>,
    waited: Duration,
    is_provisional: bool,
}

impl ResponseBudget {
    pub(crate) fn new(pool_bytes: usize) -> Self {
        // Semaphores hand out permits in `u32` counts.
        let pool_bytes = pool_bytes.min(u32::MAX as usize).min(Semaphore::MAX_PERMITS);
        Self {
            pool_bytes,
            shared: Arc::new(Semaphore::new(pool_bytes)),
            reserve: Arc::new(Semaphore::new(RESERVE_BYTES)),
            overflow: Arc::new(Semaphore::new(1)),
            backlog: Semaphore::new(pool_bytes),
            waiters: watch::Sender::new(0),
            wait_max: WAIT_MAX,
        }
    }

    /// Grows or shrinks a reservation to its final size. Fails with [`Unavailable::TooManyRequests`] if no memory
    /// becomes available in time.
    pub async fn resize(&self, reservation: &mut Reservation, bytes: usize) -> Result<(), NodeError> {
        self.resize_in(Pool::for_final_size(bytes), reservation, bytes).await
    }

    pub(crate) async fn resize_in(
        &self,
        pool: Pool,
        reservation: &mut Reservation,
        bytes: usize,
    ) -> Result<(), NodeError> {
        if self.try_resize(pool, reservation, bytes) {
            return Ok(());
        }
        Box::pin(self.wait(pool, reservation, bytes)).await
    }

    /// Like [`Self::resize`] for memory that is already allocated, such as a response received from the Primary.
    /// Waiting would not bound such memory, so this fails at once if a pool's worth of it is waiting already.
    pub async fn adopt(&self, reservation: &mut Reservation, bytes: usize) -> Result<(), NodeError> {
        if self.try_resize(Pool::for_final_size(bytes), reservation, bytes) {
            return Ok(());
        }
        let queued = self.backlog.try_acquire_many(bytes.min(self.pool_bytes) as u32);
        let _queued = queued.map_err(|_| Unavailable::TooManyRequests)?;
        Box::pin(self.wait(Pool::for_final_size(bytes), reservation, bytes)).await
    }

    /// Grows a reservation to at least `bytes`, without waiting and without the exemption for small responses.
    /// Returns false if the memory is not available.
    pub fn try_charge(&self, reservation: &mut Reservation, bytes: usize) -> bool {
        self.try_acquire(Pool::Shared, reservation, bytes.max(reservation.bytes))
    }

    /// Completes when a request is waiting for memory.
    pub async fn contended(&self) {
        // The sender lives as long as self.
        let _ = self.waiters.subscribe().wait_for(|waiters| *waiters > 0).await;
    }

    /// Resizes in the reserve, without waiting, for a read that may yet turn out to be long. Such a read must not wait
    /// for memory afterwards: it releases the reservation and starts again.
    pub(crate) fn try_provisionally(&self, reservation: &mut Reservation, bytes: usize) -> bool {
        let resized = bytes <= SHORT_BYTES_MAX && self.try_resize(Pool::Reserve, reservation, bytes);
        if resized && let Some(permits) = &mut reservation.permits {
            permits.is_provisional = permits.overflow.is_none();
        }
        resized
    }

    pub(crate) fn try_resize(&self, pool: Pool, reservation: &mut Reservation, bytes: usize) -> bool {
        if bytes <= EXEMPT_BYTES_MAX {
            *reservation = Reservation { bytes, permits: None };
            return true;
        }
        self.try_acquire(pool, reservation, bytes)
    }

    fn try_acquire(&self, pool: Pool, reservation: &mut Reservation, bytes: usize) -> bool {
        let permits = reservation.permits.get_or_insert_default();
        if permits.overflow.is_some() || bytes <= permits.bytes() {
            permits.shrink_to(bytes);
        } else if self.fits_pool(bytes)
            && let Ok(permit) = self.semaphore(pool).try_acquire_many_owned((bytes - permits.bytes()) as u32)
        {
            permits.add(pool, permit);
        } else if let Ok(slot) = self.overflow.clone().try_acquire_owned() {
            permits.move_to_overflow(slot);
        } else {
            return false;
        }
        reservation.bytes = bytes;
        true
    }

    async fn wait(&self, pool: Pool, reservation: &mut Reservation, bytes: usize) -> Result<(), NodeError> {
        let permits = reservation.permits.get_or_insert_default();
        let missing = u32::try_from(bytes - permits.bytes()).unwrap_or(u32::MAX);
        let _waiter = Waiter::new(&self.waiters);
        let started = Instant::now();
        tokio::select! {
            biased;
            Ok(permit) = self.semaphore(pool).acquire_many_owned(missing), if self.fits_pool(bytes) => {
                permits.add(pool, permit);
            }
            Ok(slot) = self.overflow.clone().acquire_owned() => permits.move_to_overflow(slot),
            () = tokio::time::sleep(self.wait_max.saturating_sub(permits.waited)) => {
                return Err(Unavailable::TooManyRequests.into());
            }
        }
        permits.waited += started.elapsed();
        reservation.bytes = bytes;
        Ok(())
    }

    /// A larger response needs the overflow slot, which leaves the pool to others.
    fn fits_pool(&self, bytes: usize) -> bool {
        bytes <= self.pool_bytes / 2
    }

    fn semaphore(&self, pool: Pool) -> Arc<Semaphore> {
        match pool {
            Pool::Shared => self.shared.clone(),
            Pool::Reserve => self.reserve.clone(),
        }
    }
}

impl Permits {
    fn bytes(&self) -> usize {
        self.pools.iter().flatten().map(OwnedSemaphorePermit::num_permits).sum()
    }

    fn add(&mut self, pool: Pool, permit: OwnedSemaphorePermit) {
        match &mut self.pools[pool as usize] {
            Some(existing) => existing.merge(permit),
            empty => *empty = Some(permit),
        }
    }

    fn shrink_to(&mut self, mut bytes: usize) {
        for permit in self.pools.iter_mut().flatten() {
            drop(permit.split(permit.num_permits().saturating_sub(bytes)));
            bytes -= permit.num_permits();
        }
    }

    fn move_to_overflow(&mut self, slot: OwnedSemaphorePermit) {
        self.overflow = Some(slot);
        self.pools = [None, None];
    }
}

impl Reservation {
    /// The reserved size.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// See [`ResponseBudget::try_provisionally`].
    pub(crate) fn is_provisional(&self) -> bool {
        self.permits.as_ref().is_some_and(|permits| permits.is_provisional)
    }

    /// Keeps the reservation until every slice of the returned buffer is dropped.
    pub fn attach(self, bytes: Bytes) -> Bytes {
        if self.permits.is_none() { bytes } else { Bytes::from_owner(Attached { bytes, _reservation: self }) }
    }
}

struct Attached {
    bytes: Bytes,
    _reservation: Reservation,
}

impl AsRef<[u8]> for Attached {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Counts a waiting request until dropped.
struct Waiter<'a>(&'a watch::Sender<usize>);

impl<'a> Waiter<'a> {
    fn new(waiters: &'a watch::Sender<usize>) -> Self {
        waiters.send_modify(|count| *count += 1);
        Self(waiters)
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

#[cfg(test)]
mod tests;
