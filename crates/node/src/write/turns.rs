//! Which of two threads evaluates the proposals. The evaluator's lock keeps them from doing so at once.

use crate::write::queue::StepDown;
use netsy_runtime::Signal;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

#[derive(Default)]
pub(crate) struct Turns {
    /// The second thread evaluates, and the log thread only stores.
    is_pipelined: AtomicBool,
    /// Proposals are waiting for a leadership transfer or a stop.
    is_paused: AtomicBool,
    /// The log thread has been woken, and has not looked at its queues since.
    is_log_thread_woken: AtomicBool,
    /// The oldest step-down that the log thread has not reached.
    step_down: Mutex<Option<StepDown>>,
    second_thread: Signal,
}

impl Turns {
    pub(crate) fn is_pipelined(&self) -> bool {
        self.is_pipelined.load(Ordering::SeqCst)
    }

    /// Returns whether that is a change.
    pub(super) fn set_pipelined(&self, is_pipelined: bool) -> bool {
        self.is_pipelined.swap(is_pipelined, Ordering::SeqCst) != is_pipelined
    }

    pub(super) fn is_paused(&self) -> bool {
        self.is_paused.load(Ordering::Acquire)
    }

    pub(super) fn set_paused(&self, is_paused: bool) {
        self.is_paused.store(is_paused, Ordering::Release);
    }

    /// Call it after queueing work for the log thread. Returns whether the caller must wake that thread, because nobody
    /// else has.
    pub(crate) fn claim_wakeup(&self) -> bool {
        !self.is_log_thread_woken.swap(true, Ordering::AcqRel)
    }

    /// The log thread calls this before it reads its queues, so that work that arrives later wakes it again.
    pub(super) fn clear_wakeup(&self) {
        self.is_log_thread_woken.swap(false, Ordering::AcqRel);
    }

    pub(super) fn wake_second_thread(&self) {
        self.second_thread.raise();
    }

    /// Blocks the second thread until it is woken.
    pub(super) async fn wait_for_turn(&self) {
        self.second_thread.wait(None).await;
    }

    /// Lets the second thread execute a step-down that is queued for the log thread.
    pub(super) fn offer_step_down(&self, step_down: StepDown) {
        self.step_down.lock().get_or_insert(step_down);
    }

    pub(super) fn has_step_down(&self) -> bool {
        self.step_down.lock().is_some()
    }

    pub(super) fn take_step_down(&self) -> Option<StepDown> {
        self.step_down.lock().take()
    }

    /// The log thread has reached `reached`.
    pub(super) fn withdraw_step_down(&self, reached: StepDown) {
        self.step_down.lock().take_if(|offered| offered.term <= reached.term);
    }
}
