//! Counters that exist for etcd's dashboards and alerts. Histograms have etcd's buckets.

use super::operations::Operations;
use crate::host::clock::boot_millis;
use netsy_runtime::histogram::{Histogram, Unit};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// etcd's default for `--warning-apply-duration`.
const SLOW_APPLY: Duration = Duration::from_millis(100);
/// etcd asks for a read index again after this long.
const SLOW_READ_INDEX_MS: u64 = 500;

/// `N` bounds that double from `FIRST` microseconds on, reported in units of `SHOWN` microseconds.
pub struct Doubling<const FIRST: u64, const N: usize, const SHOWN: u64>;

impl<const FIRST: u64, const N: usize, const SHOWN: u64> Unit for Doubling<FIRST, N, SHOWN> {
    const BOUNDS: &'static [u64] = &{
        let mut bounds = [0; N];
        let mut at = 0;
        while at < N {
            bounds[at] = FIRST << at;
            at += 1;
        }
        bounds
    };
    const SHOWN: f64 = SHOWN as f64;
}

type Milliseconds<const FIRST: u64, const N: usize> = Histogram<Doubling<FIRST, N, 1_000>>;
type Seconds<const FIRST: u64, const N: usize> = Histogram<Doubling<FIRST, N, 1_000_000>>;

/// docs/reference/metrics.md defines each.
#[derive(Debug, Default)]
pub struct EtcdMetrics {
    /// Ranges, puts, deletes and transactions.
    pub operations: Operations,
    /// Reads, and groups of writes, that were slow.
    pub slow_applies: AtomicU64,
    /// Reads that waited long for a read index.
    pub slow_read_indexes: AtomicU64,
    /// Reads whose Primary was lost while they waited for a read index.
    pub failed_read_indexes: AtomicU64,
    /// Heartbeats that the Primary sent late.
    pub late_heartbeats: AtomicU64,
    /// Learners promoted by this node.
    pub promotions: AtomicU64,
    /// Key versions deleted by finished compactions.
    pub compacted_versions: AtomicU64,
    /// How long a compaction held the index's lock, over all its steps.
    pub index_compaction_pauses: Milliseconds<500, 14>,
    /// How long a batch of deletions held up writes.
    pub db_compaction_pauses: Milliseconds<1_000, 13>,
    /// Duration of a whole compaction.
    pub db_compactions: Milliseconds<100_000, 14>,
    /// Time to send a snapshot to a client.
    pub snapshot_transfers: Seconds<10_000, 17>,
    /// Time to download a snapshot and make it the local database.
    pub snapshot_saves: Seconds<100_000, 10>,
    /// The part of that time spent on the final write and sync.
    pub snapshot_syncs: Seconds<1_000, 14>,
}

impl EtcdMetrics {
    /// A read, or a group of writes, was executed.
    pub fn applied(&self, took: Duration) {
        if took > SLOW_APPLY {
            self.slow_applies.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// A read starts to wait for a read index at `now`, by the boot clock.
    pub(crate) fn read_index_wait(&self, now: u64) -> ReadIndexWait<'_> {
        ReadIndexWait { slow: &self.slow_read_indexes, began: now }
    }
}

/// Ends when it is dropped, so that reads that time out are counted too.
pub(crate) struct ReadIndexWait<'a> {
    slow: &'a AtomicU64,
    began: u64,
}

impl Drop for ReadIndexWait<'_> {
    fn drop(&mut self) {
        if boot_millis().saturating_sub(self.began) > SLOW_READ_INDEX_MS {
            self.slow.fetch_add(1, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_double_and_are_in_the_metrics_unit() {
        let pauses = EtcdMetrics::default().index_compaction_pauses;
        pauses.observe_duration(Duration::from_micros(1_500));
        let buckets: Vec<_> = pauses.cumulative_buckets().collect();
        assert_eq!((&buckets[..3], buckets[13]), (&[(0.5, 0), (1.0, 0), (2.0, 1)][..], (4096.0, 1)));
    }

    #[test]
    fn only_long_applies_are_slow() {
        let metrics = EtcdMetrics::default();
        for ms in [1, 100, 101] {
            metrics.applied(Duration::from_millis(ms));
        }
        assert_eq!(metrics.slow_applies.load(Ordering::Relaxed), 1);
    }
}
