//! The node's clocks.

use netsy_api::ids::UnixMillis;
use rustix::time::ClockId;
use std::time::{SystemTime, UNIX_EPOCH};

/// A monotonic clock that includes time spent suspended. Read leases are unsafe without one, so there is no fallback
/// for other systems.
#[cfg(not(target_vendor = "apple"))]
const BOOT_CLOCK: ClockId = ClockId::Boottime;
/// On Darwin, `CLOCK_MONOTONIC` includes time spent asleep.
#[cfg(target_vendor = "apple")]
const BOOT_CLOCK: ClockId = ClockId::Monotonic;

/// Wall-clock milliseconds since 1970; what entries carry, for people to read. Nothing is decided by it.
pub(crate) fn unix_millis() -> UnixMillis {
    // Before 1970 only with a broken clock: 0 is as good as any, as nothing depends on it.
    UnixMillis(SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |d| d.as_millis() as i64))
}

/// Milliseconds of a clock that never goes back and goes on while the machine is suspended: leases of
/// clients and the read lease (R9 iii, flaw 19b) are counted by it.
pub(crate) fn boot_millis() -> u64 {
    let t = rustix::time::clock_gettime(BOOT_CLOCK);
    t.tv_sec as u64 * 1000 + t.tv_nsec as u64 / 1_000_000
}
