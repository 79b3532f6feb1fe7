//! Rations the bytes that periodic checks read back, because stores bill for downloads.

use tokio::time::Instant;

/// What the periodic checks of one cluster read back in 30 days, at most.
pub const READ_BACK_BYTES_PER_MONTH: u64 = 4_000_000_000;
/// The log and the snapshot each get half.
const BYTES_PER_SECOND: f64 = READ_BACK_BYTES_PER_MONTH as f64 / 2.0 / (30.0 * 86_400.0);
/// Lets a new process read a small bucket at once.
const INITIAL_BYTES: f64 = (128 << 10) as f64;
/// No more is saved up. A larger object is read on credit once this much has been saved.
const SAVED_BYTES_MAX: f64 = (16 << 20) as f64;
/// Checks of a damaged bucket are not rationed. They must not use up the allowance of the following weeks.
const DEBT_BYTES_MAX: f64 = (256 << 20) as f64;

/// A token bucket of bytes.
#[derive(Debug)]
pub(super) struct Allowance {
    bytes: f64,
    accrued_at: Option<Instant>,
}

impl Default for Allowance {
    fn default() -> Self {
        Self { bytes: INITIAL_BYTES, accrued_at: None }
    }
}

impl Allowance {
    pub(super) fn accrue(&mut self, now: Instant) {
        let elapsed = now - self.accrued_at.replace(now).unwrap_or(now);
        self.bytes = (self.bytes + elapsed.as_secs_f64() * BYTES_PER_SECOND).min(SAVED_BYTES_MAX);
    }

    pub(super) fn covers(&self, bytes: u64) -> bool {
        self.bytes >= (bytes as f64).min(SAVED_BYTES_MAX)
    }

    pub(super) fn spend(&mut self, bytes: u64) {
        self.bytes = (self.bytes - bytes as f64).max(-DEBT_BYTES_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn a_month_of_checks_reads_its_share_whatever_the_size_of_the_objects() {
        for object_bytes in [1_000, 200_000, 8 << 20, 50 << 20] {
            let start = Instant::now();
            let mut allowance = Allowance::default();
            let mut read = 0;
            for minute in 0..30 * 24 * 60 {
                allowance.accrue(start + Duration::from_mins(minute));
                while allowance.covers(object_bytes) {
                    allowance.spend(object_bytes);
                    read += object_bytes;
                }
            }
            let share = read as f64 / READ_BACK_BYTES_PER_MONTH as f64;
            assert!((0.48..0.52).contains(&share), "{read} bytes in objects of {object_bytes}");
        }
    }
}
