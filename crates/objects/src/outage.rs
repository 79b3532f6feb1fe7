//! Exposes an outage while the HTTP client is still retrying, for a caller that has an alternative to the store.

use std::time::Duration;

use http::{Method, StatusCode};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::provider::is_list_query;
use crate::responses::Responses;

/// Requests that have failed for this long, which covers a few retries, are an outage.
const FAILING_MIN: Duration = Duration::from_millis(300);

/// Since when requests have failed without a success between them. A store can serve reads while the rest fails.
#[derive(Debug, Default)]
pub struct Outage {
    reads: watch::Sender<Option<Instant>>,
    others: watch::Sender<Option<Instant>>,
    /// What the store did, for reports.
    pub responses: Responses,
}

impl Outage {
    /// `status` is that of the response, if there was one.
    pub(crate) fn record(&self, method: &Method, query: &str, status: Option<StatusCode>) {
        // Waiting out the limit of one write a second per object is routine.
        let is_throttled = |status| status == StatusCode::TOO_MANY_REQUESTS && method != Method::PUT;
        let has_failed = status.is_none_or(|status| status.is_server_error() || is_throttled(status));
        if has_failed {
            self.responses.record_http_failure(status);
        }

        let since = if method == Method::GET && !is_list_query(query) { &self.reads } else { &self.others };
        since.send_if_modified(|since| {
            *since = has_failed.then(|| since.unwrap_or_else(Instant::now));
            since.is_some_and(|since| since.elapsed() >= FAILING_MIN)
        });
    }

    /// Runs `reads`. Returns `None` after `limit`, or once the store keeps failing to read objects.
    pub async fn limit_reads<T>(&self, limit: Duration, reads: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            done = tokio::time::timeout(limit, reads) => done.ok(),
            () = lasts(&self.reads) => None,
        }
    }

    /// Like [`Self::limit_reads`], for requests of any kind.
    pub async fn limit<T>(&self, limit: Duration, requests: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            done = self.limit_reads(limit, Box::pin(requests)) => done,
            () = lasts(&self.others) => None,
        }
    }
}

/// Waits for a further failure, because an earlier outage may be over.
async fn lasts(since: &watch::Sender<Option<Instant>>) {
    // The sender outlives this call.
    let _ = since.subscribe().changed().await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::pending;

    const LIMIT: Duration = Duration::from_secs(5);

    /// How long reads, and requests of any kind, wait while these statuses arrive 100 ms apart. 0 is no response.
    async fn waits(method: Method, statuses: &[u16]) -> (Duration, Duration) {
        let outage = Outage::default();
        let began = Instant::now();
        let respond = async {
            for status in statuses {
                outage.record(&method, "", StatusCode::from_u16(*status).ok());
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        let reads = async { outage.limit_reads(LIMIT, pending()).await.unwrap_or_else(|| began.elapsed()) };
        let any = async { outage.limit(LIMIT, pending()).await.unwrap_or_else(|| began.elapsed()) };
        let ((), reads, any) = tokio::join!(respond, reads, any);
        (reads, any)
    }

    #[tokio::test(start_paused = true)]
    async fn only_failures_that_last_end_a_wait_early() {
        for status in [0, 429, 500, 503] {
            assert_eq!(waits(Method::GET, &[status; 9]).await, (FAILING_MIN, FAILING_MIN), "{status}");
            assert_eq!(waits(Method::GET, &[status, status, 404].repeat(3)).await, (LIMIT, LIMIT), "{status}");
        }
        assert_eq!(waits(Method::GET, &[503]).await, (LIMIT, LIMIT), "its retry is only slow");
        assert_eq!(waits(Method::PUT, &[503; 9]).await, (LIMIT, FAILING_MIN));
        assert_eq!(waits(Method::PUT, &[429; 9]).await, (LIMIT, LIMIT));
    }
}
