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
/// The most consecutive periods with gaps.
const SPACED_PERIODS_MAX: u32 = 25;

#[derive(Default)]
pub(super) struct Spacing {
    gap: Duration,
    last_batch: Option<Instant>,
    period: Period,
    /// Writes a second in the last period without gaps.
    rate_without_gaps: f64,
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
        let Some(last_batch) = self.last_batch else { return Duration::ZERO };
        let batch_is_large_enough = waiting >= BATCH_WRITES as usize;
        if waiting == 0 || batch_is_large_enough {
            return Duration::ZERO;
        }

        (last_batch + self.gap).duration_since(now)
    }

    /// Records a batch, and chooses the gap between batches again once a period has passed. `read_cpu` is called at
    /// most once a period.
    pub(super) fn record(&mut self, now: Instant, writes: usize, read_cpu: impl FnOnce() -> Option<CpuTimes>) {
        self.period.batches += 1;
        self.period.writes += writes as u32;
        self.last_batch = Some(now);

        let elapsed = now - *self.period.began.get_or_insert(now);
        if elapsed < PERIOD {
            return;
        }

        // Few writers cannot fill a larger batch, so the CPU's load does not matter then.
        let has_many_writers = self.period.writes >= self.period.batches * BATCH_WRITES_MIN;
        let cpu = if has_many_writers { read_cpu() } else { None };
        let is_saturated = cpu.zip(self.period.cpu).is_some_and(|(cpu, before)| cpu.was_saturated_since(before));

        self.choose_gap(elapsed, is_saturated);
        self.period = Period { began: Some(now), cpu, ..Period::default() };
    }

    /// Chooses the next period's gap between batches. Gaps make batches larger and so save CPU time, which is only worth
    /// the delay while the CPU `is_saturated`.
    fn choose_gap(&mut self, elapsed: Duration, is_saturated: bool) {
        let rate = f64::from(self.period.writes) / elapsed.as_secs_f64();
        self.backoff_periods = self.backoff_periods.saturating_sub(1);
        if self.gap.is_zero() {
            self.rate_without_gaps = rate;
            self.spaced_periods = 0;
        } else {
            let gaps_cost_throughput = rate < self.rate_without_gaps * RATE_SHARE_MIN;
            if gaps_cost_throughput {
                self.backoff_periods = BACKOFF_PERIODS;
            }
            self.spaced_periods += 1;
        }

        // Gaps make even the batches of few writers large, so only a period without gaps shows the real load.
        let must_measure_without_gaps = self.spaced_periods >= SPACED_PERIODS_MAX;
        let is_backing_off = self.backoff_periods > 0;
        self.gap = if is_saturated && !is_backing_off && !must_measure_without_gaps {
            let time_to_fill_batch = elapsed * BATCH_WRITES / self.period.writes;
            time_to_fill_batch.min(GAP_MAX)
        } else {
            Duration::ZERO
        };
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
            now += pause;
            paused += pause;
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
