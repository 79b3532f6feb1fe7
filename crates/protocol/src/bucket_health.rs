//! Whether this node can use object storage (section 4). Only liveness depends on it.
//!
//! A store can serve reads while it refuses every write. So a failed write leads to a test write, and once that has
//! failed too, no read counts as a success until a write does.

use crate::config::Millis;
use crate::election::health::BUCKET_TIMEOUT;
use crate::event::BucketResult;

/// Requests that have failed for this long are an outage.
const FAILING_MAX: Millis = 1_000;
/// So is this much time without a response, as every node reads the manifest every two seconds.
const SILENCE_MAX: Millis = 3_000;
/// The pause between a failed write and the test write. The write's own retry usually succeeds first.
const TEST_PAUSE: Millis = 1_000;
/// For this long, a write shows that the node could upload as the Primary.
const WRITE_EVIDENCE_TTL: Millis = 10_000;

/// What a call does with the bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    Write,
    TestWrite,
}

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
    /// Since when only a write can show whether this node can use the bucket.
    in_doubt_since: Option<Millis>,
    last_read: Option<Millis>,
    /// A test write has failed, and no write has succeeded since.
    is_read_only: bool,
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

    /// Whether this node has written lately, and a request has succeeded since a Primary that
    /// [is unreachable](Self::is_unreachable) first failed.
    pub(crate) fn could_upload(&self, now: Millis) -> bool {
        self.is_stable(now) && is_recent(self.last_success, now) && self.has_write_evidence(now)
    }

    fn has_write_evidence(&self, now: Millis) -> bool {
        self.last_write.is_some_and(|at| now.saturating_sub(at) <= WRITE_EVIDENCE_TTL)
    }

    /// Schedules a test write, unless a recent write shows that this node could upload.
    pub(crate) fn seek_write_evidence(&mut self, now: Millis) {
        if !self.has_write_evidence(now) {
            self.in_doubt_since.get_or_insert(now.saturating_sub(TEST_PAUSE));
        }
    }

    /// Whether to send a test write. While reads fail too, it could show nothing.
    pub(crate) fn is_test_due(&self, now: Millis) -> bool {
        let serves_reads = is_recent(self.last_read, now);
        serves_reads && self.in_doubt_since.is_some_and(|since| now >= since + TEST_PAUSE)
    }

    fn silent_for(&self, now: Millis) -> Millis {
        now.saturating_sub(self.last_success.unwrap_or(self.started))
    }

    /// Records the result of one of the engine's own calls.
    pub(crate) fn record(&mut self, now: Millis, access: Access, result: &BucketResult) {
        match result {
            BucketResult::Unknown | BucketResult::Refused(_) => self.record_failure(now, access),
            BucketResult::Done | BucketResult::Sealed(_) => self.record_write(now),
            // A write that lost a race may have been a mere read.
            _ => self.record_read(now),
        }
    }

    fn record_failure(&mut self, now: Millis, access: Access) {
        self.failing_since.get_or_insert(now);
        self.calls_failing_since.get_or_insert(now);
        match access {
            Access::Read => self.last_read = None,
            Access::Write => _ = self.in_doubt_since.get_or_insert(now),
            Access::TestWrite => {
                self.is_read_only = true;
                self.in_doubt_since = Some(now);
            }
        }
    }

    pub(crate) fn record_read(&mut self, now: Millis) {
        self.last_read = Some(now);
        if !self.is_read_only {
            self.record_success(now);
        }
    }

    pub(crate) fn record_write(&mut self, now: Millis) {
        self.last_write = Some(now);
        self.in_doubt_since = None;
        self.is_read_only = false;
        self.record_success(now);
    }

    fn record_success(&mut self, now: Millis) {
        self.last_success = Some(now);
        self.failing_since = None;
        if self.calls_failing_since.take().is_some() {
            self.recovered_at = Some(now);
        }
    }

    pub(crate) fn record_upload_failure(&mut self, now: Millis) {
        self.failing_since.get_or_insert(now);
        self.in_doubt_since.get_or_insert(now);
    }

    /// Time since the last successful response, if there was one.
    pub(crate) fn age(&self, now: Millis) -> Option<Millis> {
        self.last_success.map(|at| now.saturating_sub(at))
    }

    /// Whether only a write can show that this node can use the bucket, as after one has failed.
    pub(crate) fn are_writes_in_doubt(&self) -> bool {
        self.in_doubt_since.is_some()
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_do_not_hide_a_store_that_refuses_writes() {
        let mut health = BucketHealth::new(0);
        health.record_upload_failure(1_000);
        health.record_read(1_500);
        assert!(!health.is_test_due(1_500) && health.is_test_due(2_000));
        assert!(health.are_writes_in_doubt());

        health.record(2_000, Access::TestWrite, &BucketResult::Refused("403".to_owned()));
        health.record_read(6_000);
        assert!(health.is_unreachable(6_000) && health.is_test_due(6_000));

        health.record(6_000, Access::TestWrite, &BucketResult::Done);
        assert!(!health.is_unreachable(6_000) && !health.is_failing() && !health.is_test_due(7_500));
        assert!(!health.are_writes_in_doubt());
    }

    #[test]
    fn only_a_write_shows_that_a_node_could_upload() {
        let mut health = BucketHealth::new(0);
        health.record_read(20_000);
        assert!(!health.could_upload(20_000) && !health.is_test_due(20_000));

        health.seek_write_evidence(20_000);
        assert!(health.is_test_due(20_000));
        health.record(20_100, Access::TestWrite, &BucketResult::Done);
        assert!(health.could_upload(20_100));
    }

    #[test]
    fn no_test_is_sent_while_reads_fail_too() {
        let mut health = BucketHealth::new(0);
        health.record_read(900);
        health.record(1_000, Access::Write, &BucketResult::Unknown);
        health.record(1_100, Access::Read, &BucketResult::Unknown);
        assert!(!health.is_test_due(2_500));
    }
}
