//! When a client pings too often: etcd's rules for gRPC keep-alive.

use std::time::{Duration, Instant};

/// By default, pings may come this often while calls are open.
pub(super) const WITH_CALLS: Duration = Duration::from_secs(5);
/// The minimum interval between pings on a connection without calls: the default interval of the server's own pings.
const WITHOUT_CALLS: Duration = Duration::from_secs(2 * 3600);
/// The connection is closed after more violations than this.
const STRIKES_MAX: u32 = 2;

/// Enforces the policy on one connection.
pub(crate) struct PingPolicy {
    with_calls: Duration,
    last: Option<Instant>,
    strikes: u32,
}

impl PingPolicy {
    pub(crate) fn new(with_calls: Duration) -> Self {
        Self { with_calls, last: None, strikes: 0 }
    }

    /// Records `pings` that arrived by `now`, and returns whether to close the connection. `has_sent` means that
    /// headers or data were sent since the last call, which makes the pings legitimate.
    pub(crate) fn observe(&mut self, pings: u32, now: Instant, has_calls: bool, has_sent: bool) -> bool {
        if has_sent {
            self.strikes = 0;
            self.last = Some(now);
            return false;
        }
        let gap = if has_calls { self.with_calls } else { WITHOUT_CALLS };
        for _ in 0..pings {
            if self.last.is_some_and(|last| now < last + gap) {
                self.strikes += 1;
            }
            self.last = Some(now);
        }
        self.strikes > STRIKES_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn infrequent_pings_are_allowed() {
        for interval in [WITH_CALLS, Duration::from_millis(500)] {
            let mut policy = PingPolicy::new(interval);
            let mut now = Instant::now();
            for _ in 0..100 {
                now += interval;
                assert!(!policy.observe(1, now, true, false));
            }
        }
    }

    #[test]
    fn frequent_pings_close_the_connection_unless_data_was_sent() {
        let mut policy = PingPolicy::new(WITH_CALLS);
        let mut now = Instant::now();
        let mut step = |has_calls, has_sent| {
            now += Duration::from_secs(1);
            policy.observe(1, now, has_calls, has_sent)
        };
        assert!(!step(true, false));
        assert!(!step(true, false));
        assert!(!step(true, false));
        assert!(!step(true, true));
        assert!(!step(true, false));
        assert!(!step(true, false));
        assert!(step(true, false));
    }

    #[test]
    fn without_calls_even_slow_pings_are_too_many() {
        let mut policy = PingPolicy::new(WITH_CALLS);
        let mut now = Instant::now();
        let verdicts: Vec<bool> = (0..5)
            .map(|_| {
                now += Duration::from_secs(60);
                policy.observe(1, now, false, false)
            })
            .collect();
        assert_eq!(verdicts, [false, false, false, true, true]);
    }
}
