//! How work that is retried exposes its failure, from which the node derives a condition.

use parking_lot::Mutex;
use std::fmt::Display;

/// The error of the last attempt at some work. Empty before the first attempt and after a success.
#[derive(Debug, Default)]
pub struct LastError(Mutex<Option<String>>);

impl LastError {
    pub const fn new() -> Self {
        Self(Mutex::new(None))
    }

    /// Records the outcome of an attempt.
    pub fn record<T>(&self, outcome: &Result<T, impl Display>) {
        match outcome {
            Ok(_) => self.clear(),
            Err(error) => self.set(error),
        }
    }

    pub fn set(&self, error: impl Display) {
        *self.0.lock() = Some(error.to_string());
    }

    pub fn clear(&self) {
        *self.0.lock() = None;
    }

    pub fn get(&self) -> Option<String> {
        self.0.lock().clone()
    }

    pub fn is_set(&self) -> bool {
        self.0.lock().is_some()
    }
}
