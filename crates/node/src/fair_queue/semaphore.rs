//! A semaphore whose waiters take fair turns by [`Flow`], in the same queue as writes.

use super::flow::Flow;
use super::queue::FairQueue;
use parking_lot::Mutex;
use std::fmt;
use std::sync::Arc;
use tokio::sync::oneshot;

/// Nobody passes the waiter whose turn it is, so a large request is not starved by small ones.
pub(crate) struct FairSemaphore(Mutex<State>);

struct State {
    free: usize,
    queue: FairQueue<Waiter>,
}

struct Waiter {
    units: usize,
    sender: oneshot::Sender<Units>,
}

/// A part of a [`FairSemaphore`], released on drop.
#[derive(Debug)]
pub(crate) struct Units {
    semaphore: Arc<FairSemaphore>,
    count: usize,
}

impl FairSemaphore {
    pub(crate) fn new(units: usize) -> Arc<Self> {
        Arc::new(Self(Mutex::new(State { free: units, queue: FairQueue::new() })))
    }

    pub(crate) fn free(&self) -> usize {
        self.0.lock().free
    }

    /// Takes `count` units if they are free and nobody waits.
    pub(crate) fn try_acquire(self: &Arc<Self>, count: usize) -> Option<Units> {
        let mut state = self.0.lock();
        if !state.queue.is_empty() {
            return None;
        }
        state.free = state.free.checked_sub(count)?;
        Some(Units { semaphore: self.clone(), count })
    }

    /// Waits for the turn of `flow`, and for `count` units. Busy flows are served equal sums of `cost`.
    pub(crate) async fn acquire(self: &Arc<Self>, flow: Flow, count: usize, cost: usize) -> Option<Units> {
        let (sender, turn) = oneshot::channel();
        let number = self.0.lock().queue.push(flow, cost as u64, Waiter { units: count, sender });
        let _queued = Queued { semaphore: self, flow, number };
        self.release(0);
        turn.await.ok()
    }

    /// Frees `count` units, and serves the next waiters as far as the free units reach.
    fn release(self: &Arc<Self>, count: usize) {
        let mut served = Vec::new();
        let mut state = self.0.lock();
        state.free += count;
        while state.queue.peek().is_some_and(|waiter| waiter.units <= state.free) {
            let Some((_, waiter)) = state.queue.pop() else { break };
            state.free -= waiter.units;
            served.push(waiter);
        }
        drop(state);

        for waiter in served {
            // If the waiter has just been cancelled, this drops its units, which takes the lock.
            let _ = waiter.sender.send(Units { semaphore: self.clone(), count: waiter.units });
        }
    }
}

impl fmt::Debug for FairSemaphore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FairSemaphore").field("free", &self.free()).finish_non_exhaustive()
    }
}

impl Units {
    pub(crate) fn count(&self) -> usize {
        self.count
    }

    /// `other` must come from the same semaphore.
    pub(crate) fn merge(&mut self, mut other: Self) {
        self.count += std::mem::take(&mut other.count);
    }

    /// Releases the units beyond `count_max`.
    pub(crate) fn shrink_to(&mut self, count_max: usize) {
        if self.count > count_max {
            self.semaphore.release(self.count - count_max);
            self.count = count_max;
        }
    }
}

impl Drop for Units {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

/// Removes a cancelled waiter from the queue.
struct Queued<'a> {
    semaphore: &'a Arc<FairSemaphore>,
    flow: Flow,
    number: u64,
}

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        let removed = self.semaphore.0.lock().queue.remove(self.flow, self.number);
        if removed.is_some() {
            // The next waiter may need fewer units.
            self.semaphore.release(0);
        }
    }
}
