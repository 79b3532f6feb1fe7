//! One memory budget for the responses of all connections.
//!
//! A response has a single [`Reservation`] from its index scan until its last byte is sent. It covers keys, values read
//! from disk, and encoded copies; values shared with the cache cost nothing. Memory comes from three places:
//!
//! - the shared pool;
//! - a reserve for short responses, such as those of gets and most writes, so that lists cannot block them;
//! - the overflow slot, which lets one response at a time grow as far as the memory limit allows. It admits responses
//!   larger than the pool, and prevents deadlock among responses that each hold part of the pool and need more.
//!
//! A read does not know its size in advance, so it starts in the shared pool. If that is exhausted, a scan continues
//! in the reserve [provisionally](ResponseBudget::try_provisionally), and stored values are measured before they are
//! loaded. Either way, a list does not occupy the reserve while it waits.
//!
//! Requests that wait for memory take fair turns by client, and then by connection. While one waits the budget is
//! [contended](ResponseBudget::contended), and the server drops responses that their clients are not reading, so the
//! queue keeps moving.

use crate::error::{NodeError, Unavailable};
use crate::fair_queue::{FairSemaphore, Flow, Units};
use bytes::Bytes;
use netsy_runtime::memory;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// As far as the memory limit allows, the shared pool is as large as the value cache, and at least this large.
const POOL_BYTES_MIN: usize = 256 << 20;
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
    sizes: BudgetSizes,
    shared: Arc<FairSemaphore>,
    reserve: Arc<FairSemaphore>,
    overflow: Arc<FairSemaphore>,
    /// Bounds the responses that already exist while they wait; see [`Self::adopt`].
    backlog: Arc<FairSemaphore>,
    waiters: watch::Sender<usize>,
    wait_max: Duration,
}

/// The sizes of a budget's parts, in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BudgetSizes {
    pool: usize,
    reserve: usize,
    backlog: usize,
    overflow: usize,
}

impl BudgetSizes {
    /// The sizes for this process's memory limit.
    pub(crate) fn beside_cache(cache_bytes: usize) -> Self {
        let pool = cache_bytes.max(POOL_BYTES_MIN).min(memory::RESPONSE_POOL.bytes());
        Self {
            pool,
            reserve: memory::RESPONSE_RESERVE.bytes(),
            backlog: pool.min(memory::RESPONSE_BACKLOG.bytes()),
            overflow: memory::LARGEST_RESPONSE.bytes(),
        }
    }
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

/// One response's share of the budget, released on drop. The default is empty, and belongs to the node itself.
#[derive(Debug, Default)]
pub struct Reservation {
    bytes: usize,
    /// Whose turn it waits for.
    flow: Flow,
    /// Boxed because most responses are exempt, and every request's future contains a reservation.
    permits: Option<Box<Permits>>,
}

#[derive(Debug, Default)]
struct Permits {
    /// Indexed by [`Pool`].
    pools: [Option<Units>; 2],
    overflow: Option<Units>,
    waited: Duration,
    is_provisional: bool,
}

impl ResponseBudget {
    pub(crate) fn new(sizes: BudgetSizes) -> Self {
        Self {
            sizes,
            shared: FairSemaphore::new(sizes.pool),
            reserve: FairSemaphore::new(sizes.reserve),
            overflow: FairSemaphore::new(1),
            backlog: FairSemaphore::new(sizes.backlog),
            waiters: watch::Sender::new(0),
            wait_max: WAIT_MAX,
        }
    }

    /// Grows or shrinks a reservation to its final size. Fails with [`Unavailable::TooManyRequests`] if no memory
    /// becomes available in time, and with [`NodeError::ResponseTooLarge`] if the memory limit rules out that size.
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
    /// Waiting would not bound such memory, so this fails at once if the backlog of such responses is full.
    pub async fn adopt(&self, reservation: &mut Reservation, bytes: usize) -> Result<(), NodeError> {
        if self.try_resize(Pool::for_final_size(bytes), reservation, bytes) {
            return Ok(());
        }
        let queued = self.backlog.try_acquire(bytes.min(self.sizes.backlog));
        let _queued = queued.ok_or(Unavailable::TooManyRequests)?;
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
            *reservation = Reservation { bytes, flow: reservation.flow, permits: None };
            return true;
        }
        self.try_acquire(pool, reservation, bytes)
    }

    fn try_acquire(&self, pool: Pool, reservation: &mut Reservation, bytes: usize) -> bool {
        if bytes > self.sizes.overflow {
            return false;
        }

        let permits = reservation.permits.get_or_insert_default();
        if permits.overflow.is_some() || bytes <= permits.bytes() {
            permits.shrink_to(bytes);
        } else if self.fits_pool(bytes)
            && let Some(permit) = self.semaphore(pool).try_acquire(bytes - permits.bytes())
        {
            permits.add(pool, permit);
        } else if let Some(slot) = self.overflow.try_acquire(1) {
            permits.move_to_overflow(slot);
        } else {
            return false;
        }
        reservation.bytes = bytes;
        true
    }

    /// Grows `reservation` to `bytes`, from `pool` or with the overflow slot, whichever is free first.
    async fn wait(&self, pool: Pool, reservation: &mut Reservation, bytes: usize) -> Result<(), NodeError> {
        if bytes > self.sizes.overflow {
            return Err(NodeError::ResponseTooLarge { bytes_max: self.sizes.overflow });
        }

        let flow = reservation.flow;
        let permits = reservation.permits.get_or_insert_default();
        let missing = bytes - permits.bytes();
        let may_use_pool = self.fits_pool(bytes) && missing <= self.capacity(pool);
        let _waiter = Waiter::new(&self.waiters);
        let started = Instant::now();
        tokio::select! {
            biased;
            Some(permit) = self.semaphore(pool).acquire(flow, missing, missing), if may_use_pool => {
                permits.add(pool, permit);
            }
            Some(slot) = self.overflow.acquire(flow, 1, bytes) => permits.move_to_overflow(slot),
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
        bytes <= self.sizes.pool / 2
    }

    fn capacity(&self, pool: Pool) -> usize {
        match pool {
            Pool::Shared => self.sizes.pool,
            Pool::Reserve => self.sizes.reserve,
        }
    }

    fn semaphore(&self, pool: Pool) -> &Arc<FairSemaphore> {
        match pool {
            Pool::Shared => &self.shared,
            Pool::Reserve => &self.reserve,
        }
    }
}

impl Permits {
    fn bytes(&self) -> usize {
        self.pools.iter().flatten().map(Units::count).sum()
    }

    fn add(&mut self, pool: Pool, permit: Units) {
        match &mut self.pools[pool as usize] {
            Some(existing) => existing.merge(permit),
            empty => *empty = Some(permit),
        }
    }

    fn shrink_to(&mut self, mut bytes: usize) {
        for permit in self.pools.iter_mut().flatten() {
            permit.shrink_to(bytes);
            bytes -= permit.count();
        }
    }

    fn move_to_overflow(&mut self, slot: Units) {
        self.overflow = Some(slot);
        self.pools = [None, None];
    }
}

impl Reservation {
    /// An empty reservation for a response to `flow`.
    pub fn of(flow: Flow) -> Self {
        Self { flow, ..Self::default() }
    }

    pub(crate) fn flow(&self) -> Flow {
        self.flow
    }

    /// Moves the memory out, and leaves an empty reservation of the same flow.
    pub fn take(&mut self) -> Self {
        std::mem::replace(self, Self::of(self.flow))
    }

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
