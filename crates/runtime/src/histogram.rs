//! Prometheus histograms whose buckets follow from a unit.

use prometheus::core::Metric;
use std::fmt;
use std::marker::PhantomData;
use std::time::Duration;

/// The unit and buckets of a histogram.
pub trait Unit {
    /// Upper bounds of the buckets, ascending.
    const BOUNDS: &'static [u64];
    /// Observed units per exported unit, such as microseconds per second.
    const SHOWN: f64;
}

/// Duration of a call or a commit, in microseconds: 100 µs to 30 s.
pub struct Calls;
/// Duration of bulk work, in microseconds: 100 ms to an hour.
pub struct Work;
/// Bytes: 1 KB to 100 MB.
pub struct Bytes;
/// Number of items in a batch.
pub struct Count;

impl Unit for Calls {
    const BOUNDS: &'static [u64] = &[
        100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 5_000_000,
        10_000_000, 30_000_000,
    ];
    const SHOWN: f64 = 1e6;
}

impl Unit for Work {
    const BOUNDS: &'static [u64] = &[
        100_000,
        500_000,
        1_000_000,
        5_000_000,
        10_000_000,
        30_000_000,
        60_000_000,
        300_000_000,
        900_000_000,
        3_600_000_000,
    ];
    const SHOWN: f64 = 1e6;
}

impl Unit for Bytes {
    const BOUNDS: &'static [u64] = &[1_000, 10_000, 100_000, 1_000_000, 10_000_000, 100_000_000];
    const SHOWN: f64 = 1.0;
}

impl Unit for Count {
    const BOUNDS: &'static [u64] = &[1, 2, 5, 10, 20, 50, 100, 200, 500, 1_000];
    const SHOWN: f64 = 1.0;
}

/// A histogram with the buckets of the unit `U`.
pub struct Histogram<U> {
    /// In the exported unit.
    inner: prometheus::Histogram,
    unit: PhantomData<fn() -> U>,
}

impl<U: Unit> Default for Histogram<U> {
    fn default() -> Self {
        let bounds = U::BOUNDS.iter().map(|bound| *bound as f64 / U::SHOWN).collect();
        // The scrape gives it its real name.
        let inner =
            prometheus::Histogram::with_opts(prometheus::HistogramOpts::new("unnamed", "unnamed").buckets(bounds));
        Self { inner: inner.expect("a unit's bounds ascend"), unit: PhantomData }
    }
}

impl<U: Unit> fmt::Debug for Histogram<U> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Histogram").field("count", &self.count()).field("sum", &self.sum()).finish()
    }
}

impl<U: Unit> Histogram<U> {
    /// Records a value.
    pub fn observe(&self, value: u64) {
        self.inner.observe(value as f64 / U::SHOWN);
    }

    /// Records a duration. For time units only.
    pub fn observe_duration(&self, time: Duration) {
        self.observe(u64::try_from(time.as_micros()).unwrap_or(u64::MAX));
    }

    /// The number of observations.
    pub fn count(&self) -> u64 {
        self.inner.get_sample_count()
    }

    /// Each bucket's upper bound, in the exported unit, with its cumulative count.
    pub fn cumulative_buckets(&self) -> impl Iterator<Item = (f64, u64)> {
        let buckets = self.metric().get_histogram().get_bucket().to_vec();
        buckets.into_iter().map(|bucket| (bucket.upper_bound(), bucket.cumulative_count()))
    }

    /// A consistent copy of all buckets, for a scrape.
    pub fn metric(&self) -> prometheus::proto::Metric {
        self.inner.metric()
    }

    /// The sum of all observations, in the exported unit.
    pub fn sum(&self) -> f64 {
        self.inner.get_sample_sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bound_belongs_to_its_bucket() {
        let sizes = Histogram::<Bytes>::default();
        for size in [0, 1_000, 1_001, 100_000_000, 100_000_001] {
            sizes.observe(size);
        }
        let counts: Vec<u64> = sizes.cumulative_buckets().map(|(_, count)| count).collect();
        assert_eq!(counts, [2, 3, 3, 3, 3, 4]);
        assert_eq!((sizes.count(), sizes.sum()), (5, 200_002_002.0));
        let times = Histogram::<Calls>::default();
        times.observe_duration(Duration::from_micros(1_500));
        assert_eq!(times.sum(), 0.0015);
        assert_eq!(times.cumulative_buckets().find(|(_, count)| *count > 0), Some((0.0025, 1)));
    }
}
