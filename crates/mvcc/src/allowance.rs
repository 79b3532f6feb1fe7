//! Bounds what a transaction allocates before it is known to stay within its scan limit.
//!
//! The ranges of a small request can return gigabytes before they reach that limit. So results beyond the allowance are
//! discarded and only counted, and a transaction that then succeeds runs a second time.

use crate::range_reader::RangeReader;
use crate::store::StoreConfig;

/// For each key of the scan limit. That is 80 MB by default, which the node's response pool can cover.
const BYTES_PER_SCAN: usize = 8;

/// The bytes that further ranges may keep.
#[derive(Debug)]
pub(crate) struct Allowance {
    pub(crate) bytes: usize,
    /// A result was discarded.
    pub(crate) is_exceeded: bool,
}

impl Allowance {
    /// For the second run.
    pub(crate) const UNLIMITED: Self = Self { bytes: usize::MAX, is_exceeded: false };

    pub(crate) fn new(config: &StoreConfig) -> Self {
        Self { bytes: config.txn_scan_keys_max.saturating_mul(BYTES_PER_SCAN), is_exceeded: false }
    }

    /// Charges a range that has finished.
    pub(crate) fn spend(&mut self, range: &RangeReader) {
        self.is_exceeded |= range.discarded().is_some();
        self.bytes = if self.is_exceeded { 0 } else { self.bytes.saturating_sub(range.own_bytes()) };
    }
}
