//! Whether the process is serving requests, so that background work can run at full speed while it is not.

use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The process is idle this long after a request. It is one period of a container's CPU quota.
const IDLE_AFTER: Duration = Duration::from_millis(100);

static PROCESS: Activity = Activity::new();

/// Declares that all work which matters in this process calls [`record`]. Until then it never counts as idle, because an
/// application that embeds a node has its own requests.
pub fn track() {
    *PROCESS.busy_until.lock() = Some(Instant::now());
}

/// Records a request.
#[inline]
pub fn record() {
    PROCESS.record();
}

/// Whether the process is tracked and has had no request lately.
pub fn is_idle() -> bool {
    PROCESS.is_idle(Instant::now())
}

struct Activity {
    /// A request arrived since the last check. Requests read no clock and rarely write to this.
    recorded: AtomicBool,
    busy_until: Mutex<Option<Instant>>,
}

impl Activity {
    const fn new() -> Self {
        Self { recorded: AtomicBool::new(false), busy_until: Mutex::new(None) }
    }

    #[inline]
    fn record(&self) {
        if !self.recorded.load(Ordering::Relaxed) {
            self.recorded.store(true, Ordering::Relaxed);
        }
    }

    fn is_idle(&self, now: Instant) -> bool {
        self.busy_until.lock().as_mut().is_some_and(|until| {
            if self.recorded.swap(false, Ordering::Relaxed) {
                *until = now + IDLE_AFTER;
            }
            now >= *until
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_tracked_process_without_a_recent_request_is_idle() {
        let activity = Activity::new();
        let now = Instant::now();
        assert!(!activity.is_idle(now));
        *activity.busy_until.lock() = Some(now);
        assert!(activity.is_idle(now));
        activity.record();
        assert_eq!([0, 1, 2].map(|halves| activity.is_idle(now + IDLE_AFTER * halves / 2)), [false, false, true]);
    }
}
