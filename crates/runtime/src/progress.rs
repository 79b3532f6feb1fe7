//! How far a long command has come.

use parking_lot::Mutex;
use std::sync::Arc;

/// The current step and the bytes that it has processed. Clones share both.
#[derive(Clone, Debug, Default)]
pub struct Progress(Arc<Mutex<(&'static str, u64)>>);

impl Progress {
    /// Starts a step at zero bytes.
    pub fn begin(&self, step: &'static str) {
        *self.0.lock() = (step, 0);
    }

    /// Counts bytes towards the current step.
    pub fn add(&self, bytes: usize) {
        self.0.lock().1 += bytes as u64;
    }

    /// The step is empty before the first one begins.
    pub fn current(&self) -> (&'static str, u64) {
        *self.0.lock()
    }
}
