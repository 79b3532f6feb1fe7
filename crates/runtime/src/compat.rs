//! Released items that others have superseded.

use crate::histogram::{Histogram, Unit};
use std::time::Duration;

impl<U: Unit> Histogram<U> {
    /// The former name of [`observe_duration`](Self::observe_duration).
    #[deprecated(note = "renamed to `observe_duration`")]
    pub fn took(&self, time: Duration) {
        self.observe_duration(time);
    }

    /// The former name of [`cumulative_buckets`](Self::cumulative_buckets).
    #[deprecated(note = "renamed to `cumulative_buckets`")]
    pub fn up_to(&self) -> impl Iterator<Item = (f64, u64)> {
        self.cumulative_buckets()
    }
}
