//! How many bytes may be admitted and uncommitted.
//!
//! They are committed in order, so they delay every later write. But commits through the bucket need a round trip of writes
//! in flight. So the window is the commit rate times the latency without a backlog, with a margin.

/// The window always has space for this many bytes,
const BYTES_MIN: u64 = 256 << 10;
/// and for this many writes of any size, so that their transfers and syncs overlap.
pub(super) const WRITES_MIN: u64 = 4;
/// The backlog that keeps group commits large.
const BACKLOG_MS: u64 = 10;
/// The shortest time over which the rate is measured.
const PERIOD_MS_MIN: u64 = 250;

#[derive(Default)]
pub(super) struct Window {
    bytes: u64,
    writes: u64,
    bytes_max: u64,
    /// The latency without a backlog.
    base_ms: u64,
    period: Period,
}

#[derive(Default)]
struct Period {
    began_ms: u64,
    bytes: u64,
    least_latency_ms: Option<u64>,
}

impl Window {
    /// Whether a write of any size may enter.
    pub(super) fn is_open(&self) -> bool {
        self.writes < WRITES_MIN || self.bytes < self.bytes_max.max(BYTES_MIN)
    }

    /// Returns whether to measure the write's latency. Behind a backlog it would measure the window itself, which would
    /// then grow without bound.
    pub(super) fn enter(&mut self, cost: u64) -> bool {
        let is_probe = self.bytes < BYTES_MIN;
        self.bytes += cost;
        self.writes += 1;
        is_probe
    }

    pub(super) fn leave(&mut self, cost: u64, latency_ms: Option<u64>, now_ms: u64) {
        self.bytes -= cost;
        self.writes -= 1;
        let period = &mut self.period;
        period.bytes += cost;
        period.least_latency_ms = period.least_latency_ms.into_iter().chain(latency_ms).min();
        let elapsed_ms = now_ms.saturating_sub(period.began_ms);
        if elapsed_ms < PERIOD_MS_MIN.max(2 * self.base_ms) {
            return;
        }
        if let Some(least_ms) = period.least_latency_ms {
            // It rises in steps, so that one stall does not open the window wide.
            self.base_ms = least_ms.min(2 * self.base_ms + BACKLOG_MS);
        }
        // Twice the base, because a write usually waits for the upload or sync before its own.
        self.bytes_max = period.bytes.saturating_mul(2 * self.base_ms + BACKLOG_MS) / elapsed_ms;
        *period = Period { began_ms: now_ms, ..Period::default() };
    }
}
