//! Spaces the Primary's batches out while the machine's CPU is saturated.
//!
//! A third of a small write's CPU time is the cost of its batch, on every node. While no core is idle, writes wait for the CPU
//! anyway, so letting them wait for a larger batch is free. In every other case it would only add latency.

use crate::host::cpu::CpuTimes;
use std::time::Duration;
use tokio::time::Instant;

/// How often the gap between batches is chosen.
const PERIOD: Duration = Duration::from_millis(200);
const GAP_MAX: Duration = Duration::from_millis(12);
/// The gap is the time in which this many writes arrive.
const BATCH_WRITES: u32 = 64;
/// Smaller batches show that there are too few writers to fill a larger one.
const BATCH_WRITES_MIN: u32 = 4;
/// The share of the rate without gaps that must remain. Less remains if another process is what saturates the CPU.
const RATE_SHARE_MIN: f64 = 0.8;
/// Periods without gaps after they have lowered the rate.
const BACKOFF_PERIODS: u32 = 5;
/// After this many periods with gaps follows one without. The gaps themselves make batches large, even of few writers.
const SPACED_PERIODS_MAX: u32 = 25;

#[derive(Default)]
pub(super) struct Spacing {
    gap: Duration,
    last_batch: Option<Instant>,
    period: Period,
    /// Writes a second in the last period without gaps.
    free_rate: f64,
    backoff_periods: u32,
    spaced_periods: u32,
}

#[derive(Default)]
struct Period {
    began: Option<Instant>,
    cpu: Option<CpuTimes>,
    batches: u32,
    writes: u32,
}

impl Spacing {
    /// How long `waiting` writes should wait for more.
    pub(super) fn pause(&self, now: Instant, waiting: usize) -> Duration {
        match self.last_batch {
            Some(last) if (1..BATCH_WRITES as usize).contains(&waiting) => (last + self.gap).duration_since(now),
            _ => Duration::ZERO,
        }
    }

    /// Records a batch. `read_cpu` is called at most once a period, and only beside many writers.
    pub(super) fn record(&mut self, now: Instant, writes: usize, read_cpu: impl FnOnce() -> Option<CpuTimes>) {
        let period = &mut self.period;
        period.batches = period.batches + 1;
        period.writes = period.writes + writes as u32;
        self.last_batch = Some(now);
        let elapsed = now - *period.began.get_or_insert(now);
        if elapsed < PERIOD {
            return;
        }
        let cpu = if period.writes >= period.batches * BATCH_WRITES_MIN { read_cpu() } else { None };
        let is_saturated = cpu.zip(period.cpu).is_some_and(|(cpu, before)| cpu.was_saturated_since(before));
        let rate = f64::from(period.writes) / elapsed.as_secs_f64();
        self.backoff_periods = self.backoff_periods.saturating_sub(1);
        if self.gap.is_zero() {
            self.free_rate = rate;
        } else if rate < self.free_rate * RATE_SHARE_MIN {
            self.backoff_periods = BACKOFF_PERIODS;
        }
        self.spaced_periods = if self.gap.is_zero() { 0 } else { self.spaced_periods + 1 };
        self.gap = if is_saturated && self.backoff_periods == 0 && self.spaced_periods < SPACED_PERIODS_MAX {
            GAP_MAX.min(elapsed * BATCH_WRITES / period.writes)
        } else {
            Duration::ZERO
        };
        *period = Period { began: Some(now), cpu, ..Period::default() };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs `clients` writers for ten seconds, on a machine that is idle for `idle_percent` of the time. Each batch takes a
    /// millisecond, and each write `cost_us`. Returns the share of the time that was spent in pauses.
    fn paused_share(clients: u32, cost_us: u32, idle_percent: u64) -> f64 {
        let mut spacing = Spacing::default();
        let began = Instant::now();
        let mut now = began;
        let mut paused = Duration::ZERO;
        let mut writes = 1;
        while now - began < Duration::from_secs(10) {
            let pause = spacing.pause(now, writes as usize);
            // The CPU serves the clients during the pause too, so more of them join the batch.
            writes = clients.min((pause + Duration::from_millis(2)).as_micros() as u32 / cost_us).max(1);
            now = now + pause;
            paused = paused + pause;
            let total = (now - began).as_millis() as u64;
            spacing.record(now, writes as usize, || Some(CpuTimes { total, idle: total * idle_percent / 100 }));
            now += Duration::from_millis(2);
        }
        paused.as_secs_f64() / 10.0
    }

    #[test]
    fn the_gaps_end_after_a_burst_although_they_keep_the_batches_large() {
        let mut spacing = Spacing::default();
        let began = Instant::now();
        let mut now = began;
        let mut had_gaps = false;
        while now - began < Duration::from_secs(10) {
            let took = spacing.pause(now, 1).max(Duration::from_millis(1));
            // A thousand writes a second arrive on a schedule. The burst only comes in larger batches.
            let took = if now - began < Duration::from_secs(1) { took.max(Duration::from_millis(5)) } else { took };
            now += took;
            let total = (now - began).as_millis() as u64;
            spacing.record(now, took.as_millis() as usize, || Some(CpuTimes { total, idle: 0 }));
            had_gaps |= !spacing.gap.is_zero();
        }
        assert!(had_gaps && spacing.gap.is_zero());
    }

    #[test]
    fn batches_are_spaced_only_while_that_costs_nothing() {
        assert!(paused_share(100, 200, 0) > 0.7, "many writers saturate the CPU");
        assert_eq!(paused_share(100, 200, 40), 0.0, "a core is idle at times");
        assert_eq!(paused_share(1, 200, 0), 0.0, "a lone writer");
        assert_eq!(paused_share(1_000, 10, 0), 0.0, "the batches are large already");
        assert!(paused_share(10, 200, 0) < 0.2, "another process saturates the CPU");
    }
}
