//! Rate limiting for log lines that anyone who reaches a port can trigger.

use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// The minimum interval between two lines.
const EVERY: Duration = Duration::from_secs(1);

/// A log rate limiter that allows one line per second and counts the suppressed ones.
#[derive(Debug, Default)]
pub struct LogRateLimit(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    logged: Option<Instant>,
    suppressed: u64,
}

impl LogRateLimit {
    /// Returns `None` if this line must be suppressed, or else the number suppressed since the last one.
    pub fn allow(&self) -> Option<u64> {
        self.allow_at(Instant::now())
    }

    fn allow_at(&self, now: Instant) -> Option<u64> {
        let mut state = self.0.lock();
        if state.logged.is_some_and(|at| now < at + EVERY) {
            state.suppressed += 1;
            return None;
        }
        state.logged = Some(now);
        Some(std::mem::take(&mut state.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_line_per_second_is_logged_with_the_suppressed_count() {
        let limit = LogRateLimit::default();
        let begin = Instant::now();
        let at = |ms| limit.allow_at(begin + Duration::from_millis(ms));
        let results = [0, 1, 999, 1000, 1001, 5000].map(at);
        assert_eq!(results, [Some(0), None, None, Some(2), None, Some(1)]);
    }
}
