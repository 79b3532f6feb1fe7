//! Detects object storage outages, for logging and for the readiness of nodes that depend on the bucket.
//!
//! An outage is the time during which a call waited and got no result: one call hangs, or successive attempts fail. Any
//! result ends it, even a rejection that the caller does not retry. The store need not be silent during an outage, so the
//! message names the [`Cause`].

use netsy_objects::calls::{BucketMetrics, ObjectKind};
use netsy_objects::responses::Outcome;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Time without a response that counts as an outage. It is longer than a merely slow call takes.
const OUTAGE_AFTER: Duration = Duration::from_secs(5);
/// A failure expires if no other attempt follows within this time.
const FAILURE_TTL: Duration = Duration::from_secs(5);
/// An older response may precede the outage, so it does not show that the store is merely slow.
const RESPONSE_AGE_MAX: Duration = Duration::from_secs(4);

/// What may keep this node's requests from being sent to the store.
pub(crate) trait Restriction: Send + Sync {
    /// Whether the process has registered in the bucket (R11).
    fn is_registered(&self) -> bool;
    /// How the bucket differs from what this node knows (R19).
    fn mismatch_explanation(&self) -> Option<String>;
}

/// Tracks one class of calls: those to the object log, or those to the control objects. They are tracked separately,
/// because a store may serve reads but not writes.
pub(crate) struct Outage {
    /// The class's name in log events.
    of: &'static str,
    /// The objects that the class's calls access.
    kinds: &'static [ObjectKind],
    guard: Arc<dyn Restriction>,
    store: Arc<BucketMetrics>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    in_flight: usize,
    /// The calls that read a peer's snapshot instead of the bucket.
    to_peers: usize,
    /// When the current wait for a response began.
    since: Option<Instant>,
    /// The last failure during that wait.
    failed: Option<(Instant, String)>,
    /// The start of the outage, once it has been logged.
    logged_since: Option<Instant>,
}

/// An outage, as the waiting calls see it.
#[derive(Debug, Default, PartialEq, Eq)]
struct Wait {
    seconds: u64,
    /// The error of the last attempt. Lower layers retry for a long time before they return one.
    error: Option<String>,
    is_for_peer: bool,
}

/// What the rest of the node knows about the store.
struct Evidence {
    /// R19: how the bucket differs from what this node knows.
    mismatch: Option<String>,
    is_registered: bool,
    /// What became of the requests that were sent.
    outcome: Option<Outcome>,
}

/// Why calls get no result.
enum Cause {
    /// The store does not respond, or cannot be reached.
    Silent,
    /// Requests fail with this error.
    Failing(String),
    /// The store responds to each request of a call that has many.
    Slow,
    /// This node sends the store no requests, for this reason.
    Unused(String),
}

impl Wait {
    fn cause(&self, evidence: Evidence) -> Cause {
        if let Some(mismatch) = evidence.mismatch {
            return Cause::Unused(mismatch);
        }

        match (evidence.outcome, &self.error) {
            (Some(Outcome::Silence), _) => Cause::Silent,
            (Some(Outcome::Error(error)), _) => Cause::Failing(error),
            (Some(Outcome::Success { .. }), _) if !evidence.is_registered => {
                Cause::Unused("the store responds, but this node has not registered in it yet: see its log".to_owned())
            }
            // The attempts to register have had no response either.
            (None, _) if !evidence.is_registered => Cause::Silent,
            _ if self.is_for_peer => Cause::Unused("this node is restoring from the Primary instead".to_owned()),
            // No request has failed, so the error has another source, such as the key service.
            (_, Some(error)) => Cause::Failing(error.clone()),
            (Some(Outcome::Success { age }), None) if age < RESPONSE_AGE_MAX => Cause::Slow,
            (_, None) => Cause::Silent,
        }
    }

    fn message(&self, cause: &Cause) -> String {
        let seconds = self.seconds;
        match cause {
            Cause::Silent => {
                let why = self.error.as_ref().map(|error| format!(" ({error})")).unwrap_or_default();
                format!("object storage: no response for {seconds} s{why}")
            }
            Cause::Failing(error) => format!("object storage: requests have failed for {seconds} s ({error})"),
            Cause::Slow => format!("object storage: responding, but an operation has not finished in {seconds} s"),
            Cause::Unused(why) => format!("object storage: not used for {seconds} s ({why})"),
        }
    }
}

impl Outage {
    pub(crate) fn new(
        of: &'static str,
        kinds: &'static [ObjectKind],
        guard: Arc<dyn Restriction>,
        store: Arc<BucketMetrics>,
    ) -> Self {
        Self { of, kinds, guard, store, state: Mutex::default() }
    }

    /// Logs an outage once. Call it periodically.
    pub(crate) fn log_if_new(&self) {
        // Log under the lock, so that the lines are in the order of the state changes.
        let mut state = self.state.lock();
        let Some(wait) = state.unlogged(Instant::now()) else { return };

        let cause = wait.cause(self.evidence());
        let text = wait.message(&cause);
        let next = match cause {
            Cause::Silent => "; retrying until it responds",
            Cause::Failing(_) => "; retrying until they succeed",
            Cause::Slow | Cause::Unused(_) => "",
        };
        tracing::warn!(event = "bucket_silent", of = self.of, "{text}{next}");
    }

    /// Starts tracking a call, until it gets a response or the guard is dropped.
    pub(crate) fn call(&self) -> Call<'_> {
        let mut call = Call { outage: self, in_flight: false, is_to_peer: false };
        call.restart();
        call
    }

    /// Like [`call`](Self::call), for a call that reads a peer's snapshot because the bucket cannot serve it.
    pub(crate) fn call_to_peer(&self) -> Call<'_> {
        let mut call = self.call();
        call.is_to_peer = true;
        self.state.lock().to_peers += 1;
        call
    }

    /// Describes the current outage, if any: its duration and its cause.
    pub(crate) fn current(&self) -> Option<String> {
        let wait = self.state.lock().current(Instant::now())?;
        let cause = wait.cause(self.evidence());
        Some(wait.message(&cause))
    }

    fn evidence(&self) -> Evidence {
        // Until the node has registered, only its attempts to do so reach the store, whichever objects they access.
        let is_registered = self.guard.is_registered();
        let kinds = if is_registered { self.kinds } else { ObjectKind::ALL.as_slice() };

        Evidence {
            mismatch: self.guard.mismatch_explanation(),
            is_registered,
            outcome: self.store.outage.responses.outcome(kinds),
        }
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

    /// The current outage, unless it has been logged.
    fn unlogged(&mut self, now: Instant) -> Option<Wait> {
        let wait = self.current(now)?;
        if self.logged_since.is_some() {
            return None;
        }

        self.logged_since = self.since;
        Some(wait)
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

    fn current(&self, now: Instant) -> Option<Wait> {
        let silent = now.saturating_duration_since(self.since?);
        if silent < OUTAGE_AFTER || (self.in_flight == 0 && !self.fails(now)) {
            return None;
        }

        let error = self.failed.as_ref().map(|(_, error)| error.clone());
        Some(Wait { seconds: silent.as_secs(), error, is_for_peer: self.to_peers > 0 })
    }
}

/// One call, or successive calls of one task.
pub(crate) struct Call<'a> {
    outage: &'a Outage,
    in_flight: bool,
    is_to_peer: bool,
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
        if self.is_to_peer {
            self.outage.state.lock().to_peers -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::manifest::guard::{BucketGuard, Mismatch};

    fn at(begun: Instant, seconds: u64) -> Instant {
        begun + Duration::from_secs(seconds)
    }

    fn waited(seconds: u64) -> Option<Wait> {
        Some(Wait { seconds, ..Wait::default() })
    }

    fn outage() -> Outage {
        outage_behind(admitting_guard())
    }

    fn admitting_guard() -> Arc<BucketGuard> {
        let guard = Arc::new(BucketGuard::default());
        guard.admit();
        guard
    }

    fn outage_behind(guard: Arc<BucketGuard>) -> Outage {
        Outage::new("log", &[ObjectKind::Chunk], guard, Arc::default())
    }

    /// The message after 7 s.
    fn message(error: Option<&str>, is_registered: bool, outcome: Option<Outcome>) -> String {
        let wait = Wait { seconds: 7, error: error.map(str::to_owned), is_for_peer: false };
        wait.message(&wait.cause(Evidence { mismatch: None, is_registered, outcome }))
    }

    fn success(seconds_ago: u64) -> Option<Outcome> {
        Some(Outcome::Success { age: Duration::from_secs(seconds_ago) })
    }

    #[test]
    fn a_hung_call_is_an_outage() {
        let mut state = State::default();
        let begun = Instant::now();
        state.begin(begun);
        state.begin(at(begun, 2));
        assert_eq!(state.current(at(begun, 4)), None);
        assert_eq!(state.current(at(begun, 5)), waited(5));
        state.abandon();
        assert_eq!(state.current(at(begun, 7)), waited(7), "the other hangs yet");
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
        assert_eq!(state.unlogged(at(begun, 4)), None);
        assert_eq!(state.unlogged(at(begun, 5)), waited(5));
        assert_eq!(state.unlogged(at(begun, 6)), None);
        state.abandon();
        // After a period without calls, it is still the same outage.
        state.begin(at(begun, 60));
        assert_eq!(state.unlogged(at(begun, 66)), None);
        assert_eq!(state.record_response(at(begun, 67)), Some(Duration::from_secs(67)));
        state.begin(at(begun, 70));
        assert_eq!(state.record_response(at(begun, 71)), None);
    }

    #[test]
    fn only_a_response_ends_a_logged_outage() {
        let outage = outage();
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
        assert_eq!(
            state.current(at(begun, 8)),
            Some(Wait { seconds: 8, error: Some("error 6".to_owned()), is_for_peer: false })
        );
        assert_eq!(state.current(at(begun, 13)), None, "not retried since");
        state.begin(at(begun, 14));
        assert_eq!(state.current(at(begun, 18)), None);
        assert_eq!(state.current(at(begun, 19)), waited(5));
    }

    #[test]
    fn a_silent_store_is_reported_as_such() {
        let silent = "object storage: no response for 7 s";
        for is_registered in [true, false] {
            assert_eq!(message(None, is_registered, None), silent);
            assert_eq!(message(None, is_registered, Some(Outcome::Silence)), silent);
            assert_eq!(message(Some("reset"), is_registered, Some(Outcome::Silence)), format!("{silent} (reset)"));
        }
        assert_eq!(message(None, true, success(7)), silent, "the response preceded the outage");
    }

    #[test]
    fn an_error_response_is_quoted() {
        let forbidden = Outcome::Error("403 Forbidden".to_owned());
        for is_registered in [true, false] {
            for error in [None, Some("not sent")] {
                let text = message(error, is_registered, Some(forbidden.clone()));
                assert_eq!(text, "object storage: requests have failed for 7 s (403 Forbidden)");
            }
        }
    }

    #[test]
    fn a_healthy_store_is_not_called_silent() {
        let text = message(Some("not sent"), false, success(5));
        assert!(text.starts_with("object storage: not used for 7 s (the store responds, but"), "{text}");

        let text = message(Some("encryption: unwrap"), true, success(1));
        assert_eq!(text, "object storage: requests have failed for 7 s (encryption: unwrap)");

        let text = message(None, true, success(0));
        assert_eq!(text, "object storage: responding, but an operation has not finished in 7 s");
    }

    #[tokio::test(start_paused = true)]
    async fn a_mismatch_is_reported_instead_of_silence() {
        let guard = admitting_guard();
        guard.set_mismatch(Some(Mismatch::Emptied), "s3://b");
        let outage = outage_behind(guard);
        let _call = outage.call();
        assert_eq!(outage.current(), None, "the cause does not make an outage begin sooner");

        tokio::time::sleep(OUTAGE_AFTER).await;
        let expected = format!("object storage: not used for 5 s ({})", Mismatch::Emptied.explain("s3://b"));
        assert_eq!(outage.current(), Some(expected));
    }

    #[tokio::test(start_paused = true)]
    async fn a_wait_for_a_peer_is_not_blamed_on_the_store() {
        let outage = outage();
        let to_peer = outage.call_to_peer();
        tokio::time::sleep(OUTAGE_AFTER).await;
        let expected = "object storage: not used for 5 s (this node is restoring from the Primary instead)";
        assert_eq!(outage.current().unwrap(), expected);

        drop(to_peer);
        let _call = outage.call();
        tokio::time::sleep(OUTAGE_AFTER).await;
        assert_eq!(outage.current().unwrap(), "object storage: no response for 5 s");
    }
}
