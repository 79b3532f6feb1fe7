//! A per-object write rate limit, as on Google Cloud Storage.

use crate::bucket::{Bucket, Op};

/// Delay before a throttled write is retried.
pub const RETRY_MS: u64 = 100;

/// When each of the frequently overwritten objects accepts its next write.
#[derive(Debug, Default)]
pub struct Throttle {
    lock: u64,
    manifest: u64,
}

impl Throttle {
    /// Whether `op` may proceed. A write that will succeed blocks its object for `interval_ms`.
    pub fn admit(&mut self, op: &Op, bucket: &Bucket, now: u64, interval_ms: u64) -> bool {
        let (next, succeeds) = match op {
            Op::SwapLock { expected, .. } => (&mut self.lock, *expected == bucket.lock.as_ref().map(|l| l.nonce)),
            Op::SwapManifest { expected, .. } => {
                (&mut self.manifest, *expected == bucket.manifest.as_ref().map(|m| m.nonce))
            }
            _ => return true,
        };
        let admitted = now >= *next;
        if admitted && succeeds {
            *next = now + interval_ms;
        }
        admitted
    }
}
