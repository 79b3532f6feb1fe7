//! Whether the machine has idle CPU time.

use netsy_runtime::simulation;

/// A machine with less idle time, as a share of at most two cores, is saturated. Some remains under any load, because the threads also wait for each other.
const IDLE_PERCENT_MAX: u64 = 25;

/// Clock ticks since the machine started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CpuTimes {
    /// Of at most two cores. On a large machine, a small share of idle time is several free cores.
    pub(crate) total: u64,
    /// Of all cores.
    pub(crate) idle: u64,
}

impl CpuTimes {
    /// `None` except on Linux. A container's CPU limit does not show here.
    pub(crate) fn read() -> Option<Self> {
        if simulation::is_active() { None } else { Self::parse(&std::fs::read_to_string("/proc/stat").ok()?) }
    }

    fn parse(stat: &str) -> Option<Self> {
        // The fields after the eighth repeat time that was counted already.
        let fields = stat.lines().next()?.strip_prefix("cpu ")?.split_whitespace().take(8);
        let ticks: Vec<u64> = fields.map(|field| field.parse().ok()).collect::<Option<_>>()?;
        let [_user, _nice, _system, idle, io_wait, ..] = ticks[..] else { return None };
        let cores = stat.lines().skip(1).take_while(|line| line.starts_with("cpu")).count().max(2) as u64;
        Some(Self { total: ticks.iter().sum::<u64>() * 2 / cores, idle: idle + io_wait })
    }

    pub(crate) fn was_saturated_since(self, before: Self) -> bool {
        self.idle.saturating_sub(before.idle) * 100 < self.total.saturating_sub(before.total) * IDLE_PERCENT_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_for_a_disk_counts_as_idle() {
        let times = CpuTimes::parse("cpu  1 2 4 8 16 32 64 128 256 512\ncpu0 1 2 4 8 16 32 64 128 256 512\n");
        assert_eq!(times, Some(CpuTimes { total: 255, idle: 24 }));
        assert_eq!(CpuTimes::parse("cpu  1 2 4\n"), None);
    }

    #[test]
    fn a_machine_with_a_free_core_is_not_saturated() {
        let is_saturated = |cores: usize, idle: usize| {
            let stat = format!("cpu  {} 0 0 {idle} 0\n{}", cores * 100 - idle, "cpu0 0\n".repeat(cores));
            CpuTimes::parse(&stat).expect("valid").was_saturated_since(CpuTimes { total: 0, idle: 0 })
        };
        assert!(is_saturated(1, 20) && is_saturated(2, 40) && is_saturated(64, 40));
        assert!(!is_saturated(1, 40) && !is_saturated(2, 100) && !is_saturated(64, 100));
    }
}
