//! Divides the process's memory limit among its large buffers, in a node and in every command.
//!
//! The shares fit the limit together. The rest, and whatever they do not use at a time, is left to the key index and
//! the page cache. docs/reference/limits.md has the same table.

mod cgroup;

use std::sync::LazyLock;

const MIB: usize = 1 << 20;
/// The limit is divided into this many parts.
const PARTS: u64 = 32;
/// A lower limit gets the shares of this one, because each buffer must hold a few requests of the usual size.
const LIMIT_BYTES_MIN: u64 = 128 << 20;

/// One buffer's share of the memory limit.
#[derive(Clone, Copy, Debug)]
pub struct Share {
    parts: u64,
    /// The size without a limit, which no limit exceeds.
    bytes_max: usize,
}

/// The default size of the value cache under a limit.
pub const VALUE_CACHE: Share = Share { parts: 4, bytes_max: usize::MAX };
/// The pool that all responses share. The node caps it.
pub const RESPONSE_POOL: Share = Share { parts: 3, bytes_max: usize::MAX };
/// The reserve for short responses.
pub const RESPONSE_RESERVE: Share = Share { parts: 1, bytes_max: 64 * MIB };
/// Responses that already exist and wait for the pool. The node caps it.
pub const RESPONSE_BACKLOG: Share = Share { parts: 1, bytes_max: usize::MAX };
/// The one response that may exceed the pool.
pub const LARGEST_RESPONSE: Share = Share { parts: 6, bytes_max: usize::MAX };
/// Requests that are partly received.
pub const PARTIAL_REQUESTS: Share = Share { parts: 4, bytes_max: 256 * MIB };
/// Writes that wait for their commit: on the Primary, or on the node that forwards them.
pub const PENDING_WRITES: Share = Share { parts: 3, bytes_max: 256 * MIB };
/// The newest log entries, which are yet to be replicated, uploaded or applied. Those queues share the same entries.
pub const LOG_TAIL: Share = Share { parts: 2, bytes_max: 64 * MIB };
/// Objects that are read from a bucket ahead of their use.
pub const READ_AHEAD: Share = Share { parts: 4, bytes_max: 256 * MIB };
/// The snapshot parts, or the segment, that are being written.
pub const OBJECT_WRITES: Share = Share { parts: 2, bytes_max: 128 * MIB };

/// The lowest memory limit of the process's cgroup and its ancestors, in bytes, as it was at the first call. A simulated
/// process has none.
pub fn limit() -> Option<u64> {
    static LIMIT: LazyLock<Option<u64>> = LazyLock::new(cgroup::memory_limit);
    if crate::simulation::current().is_some() { None } else { *LIMIT }
}

impl Share {
    /// The buffer's size in this process.
    pub fn bytes(self) -> usize {
        self.bytes_under(limit())
    }

    /// How many items of `item_bytes` fit, from one to `count_max`.
    pub fn count(self, item_bytes: usize, count_max: usize) -> usize {
        (self.bytes() / item_bytes).clamp(1, count_max)
    }

    fn bytes_under(self, limit: Option<u64>) -> usize {
        let Some(limit) = limit else { return self.bytes_max };
        let bytes = limit.max(LIMIT_BYTES_MIN) / PARTS * self.parts;
        usize::try_from(bytes).unwrap_or(usize::MAX).min(self.bytes_max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shares_fit_the_limit_together() {
        let shares = [
            VALUE_CACHE,
            RESPONSE_POOL,
            RESPONSE_RESERVE,
            RESPONSE_BACKLOG,
            LARGEST_RESPONSE,
            PARTIAL_REQUESTS,
            PENDING_WRITES,
            LOG_TAIL,
            READ_AHEAD,
            OBJECT_WRITES,
        ];
        for limit in [256, 1000, 16_384].map(|mib| mib * MIB) {
            let total: usize = shares.iter().map(|share| share.bytes_under(Some(limit as u64))).sum();
            assert!(total <= limit - 16 * MIB, "{total} of {limit} bytes");
        }
    }
}
