//! How long leadership stays where it is after a transfer. The nodes share it in their reports, so it binds the successor too.

use std::time::Duration;
use tokio::time::Instant;

/// After an automatic transfer. Each one that follows within [`LENGTH_MAX`] of a hold's end multiplies it by `GROWTH`.
const LENGTH_MIN: Duration = Duration::from_secs(30);
const LENGTH_MAX: Duration = Duration::from_secs(3_600);
const GROWTH: u32 = 4;
/// After an operator's transfer.
const OPERATOR_LENGTH: Duration = Duration::from_secs(600);

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Hold {
    until: Option<Instant>,
    /// The length of the last hold that an automatic transfer began.
    pub(super) length: Duration,
}

impl Hold {
    pub(super) fn remaining(&self, now: Instant) -> Duration {
        self.until.map_or(Duration::ZERO, |until| until.saturating_duration_since(now))
    }

    pub(super) fn after_automatic_transfer(&mut self, now: Instant) {
        let is_repeated = self.until.is_some_and(|until| now < until + LENGTH_MAX);
        let longer = if is_repeated { self.length * GROWTH } else { Duration::ZERO };
        self.length = longer.clamp(LENGTH_MIN, LENGTH_MAX);
        self.until = self.until.max(Some(now + self.length));
    }

    pub(super) fn after_operators_transfer(&mut self, now: Instant) {
        self.until = self.until.max(Some(now + OPERATOR_LENGTH));
    }

    /// Adopts a peer's later hold. It counts from when the request was `sent`, or each exchange would prolong it.
    pub(super) fn adopt(&mut self, sent: Instant, remaining: Duration, length: Duration) {
        let until = Some(sent + remaining.min(LENGTH_MAX));
        if !remaining.is_zero() && until > self.until {
            *self = Self { until, length: length.min(LENGTH_MAX) };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn holds_grow_from_one_primary_to_the_next_and_start_short_after_a_calm_hour() {
        let mut now = Instant::now();
        let mut hold = Hold::default();
        let mut lengths = vec![];
        for calm in [0, 0, 0, 0, 0, 0, 3_600] {
            now += hold.remaining(now) + Duration::from_secs(calm);
            hold.after_automatic_transfer(now);
            let previous = std::mem::take(&mut hold);
            hold.adopt(now, previous.remaining(now), previous.length);
            lengths.push(hold.remaining(now).as_secs());
        }
        assert_eq!(lengths, [30, 120, 480, 1_920, 3_600, 3_600, 30]);
    }
}
