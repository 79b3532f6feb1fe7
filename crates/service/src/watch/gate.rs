//! Polls a source only after it has signalled a wakeup.
//!
//! A watch stream's task wakes far more often for events than for requests, and polling the connection for requests
//! each time would take its lock.

use futures::task::AtomicWaker;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

struct Wakeup {
    woken: AtomicBool,
    task: AtomicWaker,
}

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.woken.store(true, Ordering::Release);
        self.task.wake();
    }
}

/// Tracks whether a source needs polling.
pub(super) struct Gate {
    wakeup: Arc<Wakeup>,
    waker: Waker,
}

impl Gate {
    /// A gate whose first poll reaches the source.
    pub(super) fn new() -> Self {
        let wakeup = Arc::new(Wakeup { woken: AtomicBool::new(true), task: AtomicWaker::new() });
        Self { waker: Waker::from(wakeup.clone()), wakeup }
    }

    /// Polls `behind` if it has signalled a wakeup since it was last pending.
    pub(super) fn poll<T>(&self, cx: &mut Context<'_>, behind: impl FnOnce(&mut Context<'_>) -> Poll<T>) -> Poll<T> {
        // Register first: a later wakeup then wakes the task, and an earlier one is seen below.
        self.wakeup.task.register(cx.waker());
        if !self.wakeup.woken.swap(false, Ordering::AcqRel) {
            return Poll::Pending;
        }
        let polled = behind(&mut Context::from_waker(&self.waker));
        if polled.is_ready() {
            // There may be more.
            self.wakeup.woken.store(true, Ordering::Release);
        }
        polled
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::AtomicUsize;

    struct Count(AtomicUsize);

    impl Wake for Count {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn is_polled_again_only_after_a_wakeup() {
        let count = Arc::new(Count(AtomicUsize::new(0)));
        let waker = Waker::from(count.clone());
        let mut cx = Context::from_waker(&waker);
        let gate = Gate::new();
        let mut kept = None;
        assert!(gate.poll(&mut cx, |_| Poll::Ready(())).is_ready());
        let pending = gate.poll(&mut cx, |inner| {
            kept = Some(inner.waker().clone());
            Poll::<()>::Pending
        });
        assert!(pending.is_pending());
        assert!(gate.poll(&mut cx, |_| -> Poll<()> { unreachable!("no news") }).is_pending());
        kept.unwrap().wake();
        assert_eq!(count.0.load(Ordering::Relaxed), 1);
        assert!(gate.poll(&mut cx, |_| Poll::Ready(())).is_ready());
    }
}
