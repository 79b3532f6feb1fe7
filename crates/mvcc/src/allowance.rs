//! Bounds what a transaction allocates before it is known to stay within its scan limit.
//!
//! The ranges of a small request can return gigabytes before they reach that limit. So results beyond the allowance are
//! discarded and only counted, and a transaction that then succeeds runs a second time. One whose result would
//! exceed the node's response pool is refused instead.

use crate::error::Error;
use crate::range_reader::RangeReader;
use crate::store::StoreConfig;

/// For each key of the scan limit. That is 80 MB by default, which the node's response pool can cover.
const BYTES_PER_SCAN: usize = 8;
/// Without a memory limit, the node's response pool is as large as its value cache, and at least this large.
const POOL_BYTES_MIN: usize = 256 << 20;

/// The bytes that further ranges may keep.
#[derive(Debug)]
pub(crate) struct Allowance {
    pub(crate) bytes: usize,
    /// A result was discarded.
    pub(crate) is_exceeded: bool,
    /// The bytes that all ranges have collected, whether kept or discarded, and those of the largest.
    pub(crate) total: usize,
    largest: usize,
    /// What the ranges may collect in addition to the largest, which takes no more than it would outside a transaction.
    further_bytes_max: usize,
}

impl Allowance {
    /// For the second run.
    pub(crate) const UNLIMITED: Self =
        Self { bytes: usize::MAX, is_exceeded: false, total: 0, largest: 0, further_bytes_max: usize::MAX };

    pub(crate) fn new(config: &StoreConfig) -> Self {
        Self {
            bytes: config.txn_scan_keys_max.saturating_mul(BYTES_PER_SCAN),
            further_bytes_max: config.value_cache_bytes_max.max(POOL_BYTES_MIN),
            ..Self::UNLIMITED
        }
    }

    /// Charges a range that has finished.
    pub(crate) fn spend(&mut self, range: &RangeReader) -> Result<(), Error> {
        self.is_exceeded |= range.discarded().is_some();
        self.bytes = if self.is_exceeded { 0 } else { self.bytes.saturating_sub(range.own_bytes()) };
        self.total += range.collected_bytes();
        self.largest = self.largest.max(range.collected_bytes());
        if self.total - self.largest > self.further_bytes_max { Err(Error::TooManyOps) } else { Ok(()) }
    }
}
