//! The largest key prefixes of the applied state.

use crate::node::Node;
use crate::reads::KEYS_PER_STEP;
use netsy_mvcc::{PrefixScan, PrefixUsage};

impl Node {
    /// Scans the whole index, and releases its lock between steps. The caller must check that the client may read every key.
    pub async fn largest_prefixes(&self) -> Vec<PrefixUsage> {
        let mut scan = PrefixScan::default();
        loop {
            let done = scan.step(&self.0.store.read(), KEYS_PER_STEP);
            if done {
                return scan.finish();
            }
            tokio::task::yield_now().await;
        }
    }
}
