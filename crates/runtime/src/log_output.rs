//! What the libraries need to know of the process's log, whose lines wait in a queue.

use std::sync::OnceLock;

/// The queue between the threads that log and the one that writes.
pub trait LogQueue: Send + Sync {
    /// Waits a bounded time until the queued lines are written. Returns whether they are.
    fn flush(&self) -> bool;
    /// The number of lines for which the queue had no space.
    fn dropped_lines(&self) -> u64;
}

static QUEUE: OnceLock<Box<dyn LogQueue>> = OnceLock::new();

/// Only the first call has an effect.
pub fn install(queue: Box<dyn LogQueue>) {
    QUEUE.get_or_init(|| queue);
}

/// Whether the process has a log, as a node does.
pub fn is_installed() -> bool {
    QUEUE.get().is_some()
}

/// Call it before the process ends. See [`LogQueue::flush`].
pub fn flush() -> bool {
    QUEUE.get().is_none_or(|queue| queue.flush())
}

/// See [`LogQueue::dropped_lines`].
pub fn dropped_lines() -> u64 {
    QUEUE.get().map_or(0, |queue| queue.dropped_lines())
}
