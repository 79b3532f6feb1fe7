//! The node's clocks, in milliseconds.

use netsy_api::ids::UnixMillis;

/// Wall-clock time since 1970. Entries and snapshots record it, but no safety rule depends on it.
pub(crate) fn unix_millis() -> UnixMillis {
    UnixMillis(netsy_runtime::unix_time().as_millis() as i64)
}

/// A monotonic clock that keeps running while the machine is suspended. Client leases and the read lease (R9) use it.
pub(crate) fn boot_millis() -> u64 {
    netsy_runtime::boot_time().as_millis() as u64
}
