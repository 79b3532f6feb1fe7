//! Admits writes, so that one client's flood delays the others only briefly.
//!
//! A write passes at once while the window has space. Otherwise it waits for the turn of its [`Flow`]. Only writes that are
//! in progress together can pass each other, which etcd allows too, and those of one flow are admitted in order. Nothing is
//! reordered after the gate.
//!
//! Responses wait for their memory in the same kind of queue.

mod flow;
mod queue;
mod semaphore;
#[cfg(test)]
mod tests;
mod window;

pub use flow::Flow;
pub(crate) use semaphore::{FairSemaphore, Units};

use crate::error::Unavailable;
use parking_lot::Mutex;
use queue::FairQueue;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::sync::oneshot;
use tokio::time::Instant;
use window::Window;

/// What a write costs in addition to its bytes.
const WRITE_BYTES: u64 = 1 << 10;

/// Bounds the memory of pending writes, and gives them fair turns.
pub struct Gate {
    state: Mutex<State>,
    bytes_max: u32,
    created: Instant,
}

struct State {
    /// The cost of all queued and admitted writes.
    bytes: u64,
    window: Window,
    /// Empty while the window is open.
    queue: FairQueue<oneshot::Sender<Permit>>,
}

/// The result of [`Gate::enter`].
pub enum Admission {
    /// The write may proceed.
    Now(Permit),
    /// The write has to wait. Boxed to keep this path out of every write's future.
    Queued(Box<Ticket>),
}

impl Gate {
    /// A gate for pending writes of `bytes_max` in total.
    pub fn new(bytes_max: usize) -> Arc<Self> {
        let state = Mutex::new(State { bytes: 0, window: Window::default(), queue: FairQueue::new() });
        Arc::new(Self { state, bytes_max: u32::try_from(bytes_max).unwrap_or(u32::MAX), created: Instant::now() })
    }

    /// Admits or queues a write. `flow` is called only under contention.
    pub fn enter(self: &Arc<Self>, bytes: u64, flow: impl FnOnce() -> Flow) -> Result<Admission, Unavailable> {
        let cost = self.capped(bytes.saturating_add(WRITE_BYTES));
        let mut state = self.state.lock();
        if state.queue.is_empty() && state.window.is_open() {
            self.charge(&mut state, None, cost)?;
            return Ok(Admission::Now(self.admit(&mut state, cost)));
        }
        let flow = flow();
        self.charge(&mut state, Some(flow), cost)?;
        let (sender, turn) = oneshot::channel();
        let number = state.queue.push(flow, cost, sender);
        Ok(Admission::Queued(Box::new(Ticket { gate: Arc::clone(self), flow, number, turn })))
    }

    /// Admits a write that needs only memory, and no turn.
    pub fn bypass(self: &Arc<Self>, bytes: u64) -> Result<Permit, Unavailable> {
        let cost = self.capped(bytes);
        self.charge(&mut self.state.lock(), None, cost)?;
        Ok(Permit { gate: Arc::clone(self), cost: cost as u32, place: Place::Outside })
    }

    #[cfg(test)]
    pub(crate) fn free_bytes(&self) -> u64 {
        u64::from(self.bytes_max) - self.state.lock().bytes
    }

    /// Even the largest write is admitted when nothing else is pending.
    fn capped(&self, bytes: u64) -> u64 {
        bytes.min(u64::from(self.bytes_max))
    }

    /// When memory is full, the client with the most bytes is refused.
    fn charge(&self, state: &mut State, flow: Option<Flow>, cost: u64) -> Result<(), Unavailable> {
        while state.bytes + cost > u64::from(self.bytes_max) {
            // Dropping the sender refuses the write.
            let (freed, _) = state.queue.evict_for(flow, cost).ok_or(Unavailable::TooManyRequests)?;
            state.bytes -= freed;
        }
        state.bytes += cost;
        Ok(())
    }

    fn admit(self: &Arc<Self>, state: &mut State, cost: u64) -> Permit {
        let place = if state.window.enter(cost) { Place::Probe(self.now_ms() as u16) } else { Place::Inside };
        Permit { gate: Arc::clone(self), cost: cost as u32, place }
    }

    /// Frees `freed` bytes of memory and a write's place in the window, and admits the next writes.
    fn release(self: &Arc<Self>, freed: u64, cost: u64, place: Place) {
        let now_ms = self.now_ms();
        let mut admitted = Vec::new();
        let mut state = self.state.lock();
        state.bytes -= freed;
        match place {
            Place::Outside => {}
            Place::Inside => state.window.leave(cost, None, now_ms),
            Place::Probe(at) => state.window.leave(cost, Some(u64::from((now_ms as u16).wrapping_sub(at))), now_ms),
        }
        while state.window.is_open() {
            let Some((cost, sender)) = state.queue.pop() else { break };
            admitted.push((sender, self.admit(&mut state, cost)));
        }
        drop(state);
        for (sender, permit) in admitted {
            // If the write has just been cancelled, this drops its permit, which takes the lock.
            let _ = sender.send(permit);
        }
    }

    fn now_ms(&self) -> u64 {
        self.created.elapsed().as_millis() as u64
    }
}

#[derive(Clone, Copy)]
enum Place {
    Outside,
    Inside,
    /// Inside since this time, in wrapping milliseconds, which keep the permit small.
    Probe(u16),
}

/// An admitted write's memory and its place in the window. Drop it once the write is committed.
pub struct Permit {
    gate: Arc<Gate>,
    cost: u32,
    place: Place,
}

impl Permit {
    /// Call it before a wait for a long result's memory, so that other writes do not wait behind slow readers too.
    pub fn leave_window(&mut self) {
        self.gate.release(0, u64::from(self.cost), std::mem::replace(&mut self.place, Place::Outside));
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.gate.release(u64::from(self.cost), u64::from(self.cost), self.place);
    }
}

/// A queued write. It resolves at its turn, or when it is refused for a shorter flow. Dropping it cancels the write.
pub struct Ticket {
    gate: Arc<Gate>,
    flow: Flow,
    number: u64,
    turn: oneshot::Receiver<Permit>,
}

impl Future for Ticket {
    type Output = Result<Permit, Unavailable>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.turn).poll(cx).map_err(|_| Unavailable::TooManyRequests)
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let mut state = self.gate.state.lock();
        if let Some((cost, _)) = state.queue.remove(self.flow, self.number) {
            state.bytes -= cost;
        }
    }
}
