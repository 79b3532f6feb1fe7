//! Whether this node can reach object storage (section 4). Only liveness depends on it.

use crate::config::Millis;
use crate::election::health::BUCKET_TIMEOUT;
use crate::event::BucketResult;

/// Requests that have failed for this long are an outage.
const FAILING_MAX: Millis = 1_000;
/// So is this much time without a response, as every node reads the manifest every two seconds.
const SILENCE_MAX: Millis = 3_000;

#[derive(Default)]
pub(crate) struct BucketHealth {
    started: Millis,
    last_success: Option<Millis>,
    /// Recent on a healthy Elector, unless the cluster is steady.
    last_write: Option<Millis>,
    failing_since: Option<Millis>,
    calls_failing_since: Option<Millis>,
    /// When `calls_failing_since` was last cleared.
    recovered_at: Option<Millis>,
}

impl BucketHealth {
    pub(crate) fn new(now: Millis) -> Self {
        Self { started: now, ..Self::default() }
    }

    /// Whether requests fail or hang, so that a graceful stop should not wait for them.
    pub(crate) fn is_out(&self, now: Millis) -> bool {
        self.failing_since.is_some_and(|since| now >= since + FAILING_MAX) || self.silent_for(now) > SILENCE_MAX
    }

    /// Whether nothing has succeeded for so long that another node should upload instead.
    pub(crate) fn is_unreachable(&self, now: Millis) -> bool {
        self.silent_for(now) > 2 * BUCKET_TIMEOUT
    }

    /// Whether requests succeed, and one has since a Primary that [is unreachable](Self::is_unreachable) first failed.
    pub(crate) fn responds(&self, now: Millis) -> bool {
        self.is_stable(now) && is_recent(self.last_success, now)
    }

    fn silent_for(&self, now: Millis) -> Millis {
        now.saturating_sub(self.last_success.unwrap_or(self.started))
    }

    /// Records the result of one of the engine's own calls.
    pub(crate) fn record(&mut self, now: Millis, result: &BucketResult) {
        match result {
            BucketResult::Unknown | BucketResult::Refused(_) => {
                self.failing_since.get_or_insert(now);
                self.calls_failing_since.get_or_insert(now);
            }
            _ => self.record_success(now),
        }
        if *result == BucketResult::Done {
            self.last_write = Some(now);
        }
    }

    pub(crate) fn record_success(&mut self, now: Millis) {
        self.last_success = Some(now);
        self.failing_since = None;
        if self.calls_failing_since.take().is_some() {
            self.recovered_at = Some(now);
        }
    }

    pub(crate) fn record_upload_failure(&mut self, now: Millis) {
        self.failing_since.get_or_insert(now);
    }

    /// Time since the last successful response, if there was one.
    pub(crate) fn age(&self, now: Millis) -> Option<Millis> {
        self.last_success.map(|at| now.saturating_sub(at))
    }

    pub(crate) fn is_failing(&self) -> bool {
        self.failing_since.is_some()
    }

    /// The first failure of a call or an upload since the last success.
    pub(crate) fn failing_since(&self) -> Option<Millis> {
        self.failing_since
    }

    /// Like [`failing_since`](Self::failing_since), but ignores uploads.
    pub(crate) fn calls_failing_since(&self) -> Option<Millis> {
        self.calls_failing_since
    }

    pub(crate) fn wrote_recently(&self, now: Millis) -> bool {
        is_recent(self.last_write, now)
    }

    pub(crate) fn recovered_within(&self, now: Millis, period: Millis) -> bool {
        self.recovered_at.is_some_and(|at| now.saturating_sub(at) < period)
    }

    /// Whether the engine's own calls succeed, and did not just recover from an outage.
    pub(crate) fn is_stable(&self, now: Millis) -> bool {
        self.calls_failing_since.is_none() && !is_recent(self.recovered_at, now)
    }
}

fn is_recent(at: Option<Millis>, now: Millis) -> bool {
    at.is_some_and(|at| now.saturating_sub(at) <= BUCKET_TIMEOUT)
}
