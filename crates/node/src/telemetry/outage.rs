//! Detects object storage outages, for logging and for the readiness of nodes that depend on the bucket.
//!
//! An outage is the time during which a call waited and no response arrived: one call hangs, or successive attempts
//! fail. Any response ends it, even an error response.

use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// Time without a response that counts as an outage. It is longer than a merely slow call takes.
const OUTAGE_AFTER: Duration = Duration::from_secs(5);
/// A failure expires if no other attempt follows within this time.
const FAILURE_TTL: Duration = Duration::from_secs(5);

/// Tracks one class of calls: those to the object log, or those to the control objects. They are tracked separately,
/// because a store may serve reads but not writes.
pub(crate) struct Outage {
    /// The class's name in log events.
    of: &'static str,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    in_flight: usize,
    /// When the current wait for a response began.
    since: Option<Instant>,
    /// The last failure during that wait.
    failed: Option<(Instant, String)>,
    /// The start of the outage, once it has been logged.
    logged_since: Option<Instant>,
}

impl Outage {
    pub(crate) fn of(of: &'static str) -> Self {
        Self { of, state: Mutex::default() }
    }

    /// Logs an outage once. Call it periodically.
    pub(crate) fn log_if_new(&self) {
        // Log under the lock, so that the lines are in the order of the state changes.
        let mut state = self.state.lock();
        if let Some(text) = state.unlogged_message(Instant::now()) {
            tracing::warn!(event = "bucket_silent", of = self.of, "{text}; retrying until it responds");
        }
    }

    /// Starts tracking a call, until it gets a response or the guard is dropped.
    pub(crate) fn call(&self) -> Call<'_> {
        let mut call = Call { outage: self, in_flight: false };
        call.restart();
        call
    }

    /// Describes the current outage, if any: its duration and the last error.
    pub(crate) fn current(&self) -> Option<String> {
        self.state.lock().current(Instant::now())
    }
}

impl State {
    fn begin(&mut self, now: Instant) {
        if self.in_flight == 0 && !self.fails(now) {
            self.since = None;
            self.failed = None;
        }
        self.in_flight += 1;
        self.since.get_or_insert(now);
    }

    /// Records a response. Returns the outage's duration if the outage was logged.
    fn record_response(&mut self, now: Instant) -> Option<Duration> {
        self.in_flight -= 1;
        // The wait of other calls in flight restarts now.
        self.since = (self.in_flight > 0).then_some(now);
        self.failed = None;
        self.logged_since.take().map(|since| now.saturating_duration_since(since))
    }

    /// The message for an outage that has not been logged yet.
    fn unlogged_message(&mut self, now: Instant) -> Option<String> {
        let text = self.current(now)?;
        if self.logged_since.is_some() {
            return None;
        }

        self.logged_since = self.since;
        Some(text)
    }

    /// Records a call that was abandoned without a result.
    fn abandon(&mut self) {
        self.in_flight -= 1;
        if self.in_flight == 0 && self.failed.is_none() {
            self.since = None;
        }
    }

    fn fails(&self, now: Instant) -> bool {
        self.failed.as_ref().is_some_and(|(at, _)| now.saturating_duration_since(*at) < FAILURE_TTL)
    }

    fn current(&self, now: Instant) -> Option<String> {
        let silent = now.saturating_duration_since(self.since?);
        if silent < OUTAGE_AFTER || (self.in_flight == 0 && !self.fails(now)) {
            return None;
        }
        let why = self.failed.as_ref().map(|(_, error)| format!(" ({error})")).unwrap_or_default();
        Some(format!("object storage: no response for {} s{why}", silent.as_secs()))
    }
}

/// One call, or successive calls of one task.
pub(crate) struct Call<'a> {
    outage: &'a Outage,
    in_flight: bool,
}

impl Call<'_> {
    /// Starts the wait for the next response.
    pub(crate) fn restart(&mut self) {
        if !std::mem::replace(&mut self.in_flight, true) {
            self.outage.state.lock().begin(Instant::now());
        }
    }

    /// Records a response.
    pub(crate) fn responded(&mut self) {
        if std::mem::take(&mut self.in_flight) {
            let mut state = self.outage.state.lock();
            if let Some(duration) = state.record_response(Instant::now()) {
                tracing::info!(
                    event = "bucket_answers",
                    of = self.outage.of,
                    seconds = duration.as_secs(),
                    "object storage: responding again"
                );
            }
        }
    }

    /// Records a failed attempt, which does not count as a response.
    pub(crate) fn failed(&mut self, error: String) {
        self.outage.state.lock().failed = Some((Instant::now(), error));
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        if self.in_flight {
            self.outage.state.lock().abandon();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(begun: Instant, seconds: u64) -> Instant {
        begun + Duration::from_secs(seconds)
    }

    #[test]
    fn a_hung_call_is_an_outage() {
        let mut state = State::default();
        let begun = Instant::now();
        state.begin(begun);
        state.begin(at(begun, 2));
        assert_eq!(state.current(at(begun, 4)), None);
        assert_eq!(state.current(at(begun, 5)).unwrap(), "object storage: no response for 5 s");
        state.abandon();
        assert_eq!(state.current(at(begun, 7)).unwrap(), "object storage: no response for 7 s", "the other hangs yet");
        state.abandon();
        assert_eq!(state.current(at(begun, 7)), None, "no call is waiting");
        state.begin(at(begun, 8));
        assert_eq!(state.current(at(begun, 12)), None, "a new one");
    }

    #[test]
    fn there_is_no_outage_while_other_calls_get_responses() {
        let mut state = State::default();
        let begun = Instant::now();
        state.begin(begun);
        for second in 0..20 {
            state.begin(at(begun, second));
            state.record_response(at(begun, second));
            assert_eq!(state.current(at(begun, second)), None);
        }
        assert!(state.current(at(begun, 24)).is_some());
        state.record_response(at(begun, 25));
        assert_eq!(state.current(at(begun, 40)), None);
    }

    #[test]
    fn an_outage_is_logged_once_and_its_end_reports_the_duration() {
        let mut state = State::default();
        let begun = Instant::now();
        state.begin(begun);
        assert_eq!(state.unlogged_message(at(begun, 4)), None);
        assert_eq!(state.unlogged_message(at(begun, 5)).unwrap(), "object storage: no response for 5 s");
        assert_eq!(state.unlogged_message(at(begun, 6)), None);
        state.abandon();
        // After a period without calls, it is still the same outage.
        state.begin(at(begun, 60));
        assert_eq!(state.unlogged_message(at(begun, 66)), None);
        assert_eq!(state.record_response(at(begun, 67)), Some(Duration::from_secs(67)));
        state.begin(at(begun, 70));
        assert_eq!(state.record_response(at(begun, 71)), None);
    }

    #[test]
    fn only_a_response_ends_a_logged_outage() {
        let outage = Outage::of("log");
        outage.state.lock().logged_since = Some(Instant::now());
        outage.call().failed("connection refused".to_owned());
        drop(outage.call());
        assert!(outage.state.lock().logged_since.is_some());
        outage.call().responded();
        assert!(outage.state.lock().logged_since.is_none());
    }

    #[test]
    fn successive_failures_are_an_outage() {
        let mut state = State::default();
        let begun = Instant::now();
        for second in [0, 3, 6] {
            state.begin(at(begun, second));
            state.failed = Some((at(begun, second + 2), format!("error {second}")));
            state.abandon();
        }
        assert_eq!(state.current(at(begun, 8)).unwrap(), "object storage: no response for 8 s (error 6)");
        assert_eq!(state.current(at(begun, 13)), None, "not retried since");
        state.begin(at(begun, 14));
        assert_eq!(state.current(at(begun, 18)), None);
        assert_eq!(state.current(at(begun, 19)).unwrap(), "object storage: no response for 5 s");
    }
}
