//! What the store has done with recent requests, so that a report of an outage can say so.
//!
//! Several layers retry a failed request, so a caller that has waited for seconds may have seen no error yet, although the
//! store responded each time. Nothing here affects a decision.

use std::collections::BTreeMap;
use std::time::Duration;

use http::StatusCode;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::bucket::{BucketError, Result};
use crate::calls::ObjectKind;
use crate::provider::is_silence;

/// A request that has waited this long has no response. Pauses between the HTTP client's retries are shorter.
const WAIT_MAX: Duration = Duration::from_secs(4);
/// An outcome expires after this time. A caller that still needs the store retries sooner.
const OUTCOME_TTL: Duration = Duration::from_secs(30);

/// What became of recent requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// They hang, time out or get no connection.
    Silence,
    /// They fail otherwise: the store responds with this error, or they lack credentials.
    Error(String),
    /// They succeed.
    Success {
        /// The time since the last response. Zero if no request has begun since, because the store then owes none.
        age: Duration,
    },
}

/// Reads and writes are tracked separately, because a store may serve only the reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    Write,
}

/// The requests in flight, and the last outcome for each kind of object and access.
#[derive(Debug, Default)]
pub struct Responses(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    next_id: u64,
    in_flight: BTreeMap<u64, Request>,
    ended: Vec<Ended>,
    /// The last request for each kind of object, even if it was cancelled.
    last_begun: Vec<Request>,
    /// The last status that the HTTP client retries by itself, and when it arrived.
    retried_status: Option<(StatusCode, Instant)>,
}

#[derive(Clone, Copy, Debug)]
struct Request {
    kind: ObjectKind,
    access: Access,
    began: Instant,
}

#[derive(Debug)]
struct Ended {
    request: Request,
    at: Instant,
    error: Option<BucketError>,
}

impl Responses {
    /// Runs one request, and records its outcome. A cancelled request has none.
    pub(crate) async fn track<T>(
        &self,
        kind: ObjectKind,
        access: Access,
        send: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let request = Request { kind, access, began: Instant::now() };
        let id = self.0.lock().begin(request);
        let _in_flight = InFlight { responses: self, id };

        let result = send.await;
        let error = result.as_ref().err().cloned();
        self.0.lock().end(Ended { request, at: Instant::now(), error });
        result
    }

    /// Records a failed HTTP request. `status` is that of its response, if there was one.
    pub(crate) fn record_http_failure(&self, status: Option<StatusCode>) {
        self.0.lock().retried_status = status.map(|status| (status, Instant::now()));
    }

    /// The worst recent outcome for these kinds of objects. `None` if no request has an outcome yet.
    pub fn outcome(&self, kinds: &[ObjectKind]) -> Option<Outcome> {
        let state = self.0.lock();
        let now = Instant::now();
        state.outcome_in_flight(kinds, now).or_else(|| state.outcome_of_ended(kinds, now))
    }
}

impl State {
    fn begin(&mut self, request: Request) -> u64 {
        self.last_begun.retain(|earlier| earlier.kind != request.kind);
        self.last_begun.push(request);

        self.next_id += 1;
        self.in_flight.insert(self.next_id, request);
        self.next_id
    }

    fn end(&mut self, ended: Ended) {
        let Request { kind, access, .. } = ended.request;
        self.ended.retain(|earlier| earlier.request.kind != kind || earlier.request.access != access);
        self.ended.push(ended);
    }

    fn outcome_in_flight(&self, kinds: &[ObjectKind], now: Instant) -> Option<Outcome> {
        let is_recent = |at: Instant| now.saturating_duration_since(at) < WAIT_MAX;
        let waiting = || self.in_flight.values().filter(|request| kinds.contains(&request.kind));

        // The HTTP client retries only reads.
        if let Some((status, at)) = self.retried_status
            && is_recent(at)
            && waiting().any(|request| request.access == Access::Read && request.began <= at)
        {
            return Some(Outcome::Error(format!("the store responds with {status}")));
        }

        waiting().any(|request| !is_recent(request.began)).then_some(Outcome::Silence)
    }

    fn outcome_of_ended(&self, kinds: &[ObjectKind], now: Instant) -> Option<Outcome> {
        let age = |ended: &Ended| now.saturating_duration_since(ended.at);
        let counts = |ended: &&Ended| kinds.contains(&ended.request.kind) && age(ended) < OUTCOME_TTL;
        let newest_first = || self.ended.iter().rev().filter(counts);

        match newest_first().find_map(|ended| ended.error.as_ref()) {
            Some(error) if is_silence(error) => Some(Outcome::Silence),
            Some(BucketError { op, key, reason, .. }) => Some(Outcome::Error(format!("{op} {key:?}: {reason}"))),
            None => {
                let newest = newest_first().next()?;
                let is_later = |request: &Request| kinds.contains(&request.kind) && request.began > newest.at;
                let owes_response = self.last_begun.iter().any(is_later);
                Some(Outcome::Success { age: if owes_response { age(newest) } else { Duration::ZERO } })
            }
        }
    }
}

/// Forgets a request when it ends or is cancelled.
struct InFlight<'a> {
    responses: &'a Responses,
    id: u64,
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.responses.0.lock().in_flight.remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::{pending, ready};
    use tokio::time::sleep;

    const CHUNKS: &[ObjectKind] = &[ObjectKind::Chunk];

    async fn end_with(responses: &Responses, access: Access, result: Result<()>) {
        let _ = responses.track(ObjectKind::Chunk, access, ready(result)).await;
    }

    /// The outcome while a request hangs, and the HTTP client reports `status` each second.
    async fn outcome_of_a_hung(access: Access, status: Option<StatusCode>) -> Option<Outcome> {
        let responses = Responses::default();
        let observe = async {
            for _ in 0..5 {
                sleep(Duration::from_secs(1)).await;
                responses.record_http_failure(status);
                end_with(&responses, Access::Read, Ok(())).await;
            }
            responses.outcome(CHUNKS)
        };

        let outcome = tokio::select! {
            biased;
            _ = responses.track(ObjectKind::Chunk, access, pending::<Result<()>>()) => None,
            outcome = observe => outcome,
        };
        assert!(responses.0.lock().in_flight.is_empty(), "the request was cancelled");
        outcome
    }

    #[tokio::test(start_paused = true)]
    async fn a_hung_request_is_silence_unless_the_http_client_retries_error_responses() {
        let unavailable = Some(StatusCode::SERVICE_UNAVAILABLE);
        let error = Outcome::Error("the store responds with 503 Service Unavailable".to_owned());
        assert_eq!(outcome_of_a_hung(Access::Read, unavailable).await, Some(error));
        assert_eq!(outcome_of_a_hung(Access::Read, None).await, Some(Outcome::Silence));
        assert_eq!(outcome_of_a_hung(Access::Write, unavailable).await, Some(Outcome::Silence));
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_timeout_or_a_failed_connection_is_silence() {
        let silent = [
            "Error performing PUT http://s/b/k in 1ms - HTTP error: error sending request: Connection refused",
            "Error performing PUT http://s/b/k in 10s - HTTP error: no response within 10s",
            "HTTP error: not sent, because the store is throttling or unavailable: its last response was none in time",
            "the file system did not finish within 10s",
            "64 earlier file operations have not finished in 10s: is the disk stuck?",
        ];
        let others = [
            "Server returned non-2xx status code: 403 Forbidden: <Error><Code>InvalidAccessKeyId</Code></Error>",
            "Server returned non-2xx status code: 503 Service Unavailable: HTTP error: no backend",
            "HTTP error: not sent, because the store is throttling or unavailable: its last response was 503",
            "cannot obtain credentials: HTTP error: error sending request",
            "No space left on device (os error 28)",
        ];

        let responses = Responses::default();
        for reason in silent {
            end_with(&responses, Access::Write, Err(BucketError::unavailable("create", "k", reason))).await;
            assert_eq!(responses.outcome(CHUNKS), Some(Outcome::Silence), "{reason}");
        }
        for reason in others {
            end_with(&responses, Access::Write, Err(BucketError::unavailable("create", "k", reason))).await;
            assert_eq!(responses.outcome(CHUNKS), Some(Outcome::Error(format!("create \"k\": {reason}"))));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_success_ages_only_once_another_request_has_begun() {
        let responses = Responses::default();
        end_with(&responses, Access::Read, Ok(())).await;
        sleep(Duration::from_secs(5)).await;
        assert_eq!(responses.outcome(CHUNKS), Some(Outcome::Success { age: Duration::ZERO }));

        let hung = responses.track(ObjectKind::Chunk, Access::Read, pending::<Result<()>>());
        tokio::time::timeout(Duration::from_secs(1), hung).await.expect_err("cancelled");
        assert_eq!(responses.outcome(CHUNKS), Some(Outcome::Success { age: Duration::from_secs(6) }));
    }

    #[tokio::test(start_paused = true)]
    async fn a_failure_lasts_until_a_like_request_succeeds_or_it_expires() {
        let responses = Responses::default();
        let error = Some(Outcome::Error("create \"k\": denied".to_owned()));
        end_with(&responses, Access::Write, Err(BucketError::refused("create", "k", "denied"))).await;
        end_with(&responses, Access::Read, Ok(())).await;
        assert_eq!(responses.outcome(CHUNKS), error);
        assert_eq!(responses.outcome(&[ObjectKind::Cluster]), None);

        end_with(&responses, Access::Write, Ok(())).await;
        assert_eq!(responses.outcome(CHUNKS), Some(Outcome::Success { age: Duration::ZERO }));

        sleep(OUTCOME_TTL).await;
        assert_eq!(responses.outcome(CHUNKS), None);
    }
}
