//! A node's own clocks. Timeouts and measurements use Tokio's clock, which a simulation pauses.

use crate::simulation::{self, Clock};
use netsy_mutants::{Mutant, is_mutant};
use rustix::time::ClockId;
use std::sync::LazyLock;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Read leases are unsafe without a clock that includes time spent suspended, so there is no fallback for other systems.
#[cfg(not(target_vendor = "apple"))]
const BOOT_CLOCK: ClockId = ClockId::Boottime;
/// On Darwin, `CLOCK_MONOTONIC` includes time spent asleep.
#[cfg(target_vendor = "apple")]
const BOOT_CLOCK: ClockId = ClockId::Monotonic;

/// A monotonic clock that keeps running while the machine is suspended.
pub fn boot_time() -> Duration {
    if let Some(simulator) = simulation::current() {
        return simulator.clock(simulated_boot_clock());
    }
    let time = rustix::time::clock_gettime(BOOT_CLOCK);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// Equal in two processes only if they share a [`boot_time`]. Where the system does not identify its boot, each process has its
/// own.
pub fn boot_id() -> u64 {
    static ID: LazyLock<u64> = LazyLock::new(|| {
        let uuid = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        let random_part = uuid.trim().rsplit('-').next().unwrap_or_default();
        u64::from_str_radix(random_part, 16).unwrap_or_else(|_| crate::jitter().to_bits())
    });
    simulation::current().map_or_else(|| *ID, |simulator| simulator.boot_id())
}

/// R9 (iii): leases are measured on a clock that counts suspended time.
fn simulated_boot_clock() -> Clock {
    if is_mutant(Mutant::ClockStopsAsleep) {
        return Clock::Awake;
    }
    Clock::Boot
}

/// The CPU time that this process has used. A simulated one uses none.
pub fn process_cpu_time() -> Duration {
    if simulation::is_active() {
        return Duration::ZERO;
    }
    cpu_time(ClockId::ProcessCPUTime)
}

/// The CPU time that the calling thread has used, even in a simulation.
pub fn thread_cpu_time() -> Duration {
    cpu_time(ClockId::ThreadCPUTime)
}

fn cpu_time(clock: ClockId) -> Duration {
    Duration::try_from(rustix::time::clock_gettime(clock)).unwrap_or_default()
}

/// Wall-clock time since 1970, or zero if the clock is set earlier. It can jump in both directions.
pub fn unix_time() -> Duration {
    match simulation::current() {
        Some(simulator) => simulator.clock(Clock::Wall),
        None => SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default(),
    }
}
