//! Shares one scan between the comparisons that need the same digest.
//!
//! After a start, all nodes compare at about the same time, and each would scan for itself and again for a peer.

use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OnceCell;
use tokio::time::Instant;

/// At most the shortest pause between a node's comparisons, so that no scan confirms its digest twice.
pub(super) const AGE_MAX: Duration = Duration::from_secs(2);

/// The digest, and when its scan ended.
type Outcome = OnceCell<(u64, Instant)>;

/// The latest scan, which may still be running. `Subject` identifies what it has read.
pub(super) struct LastScan<Subject>(Mutex<Option<(Subject, Arc<Outcome>)>>);

impl<Subject> Default for LastScan<Subject> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}

impl<Subject: PartialEq> LastScan<Subject> {
    /// The digest from a recent or running scan of `subject`. Runs `scan` if there is none, or if that fails or is abandoned.
    pub(super) async fn share(&self, subject: Subject, scan: impl Future<Output = Option<u64>>) -> Option<u64> {
        let outcome = self.outcome_of(subject);
        let timed_scan = async || scan.await.map(|digest| (digest, Instant::now())).ok_or(());
        outcome.get_or_try_init(timed_scan).await.ok().map(|&(digest, _)| digest)
    }

    fn outcome_of(&self, subject: Subject) -> Arc<Outcome> {
        let is_recent = |outcome: &Outcome| outcome.get().is_none_or(|(_, ended)| ended.elapsed() < AGE_MAX);
        let mut last = self.0.lock();
        last.take_if(|(scanned, outcome)| *scanned != subject || !is_recent(outcome));
        last.get_or_insert_with(|| (subject, Arc::default())).1.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::{sleep, timeout};

    async fn slow(digest: Option<u64>) -> Option<u64> {
        sleep(Duration::from_secs(30)).await;
        digest
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_running_or_recent_scan_of_the_same_subject_is_shared() {
        let last = LastScan::default();
        let together = tokio::join!(biased; last.share("a", slow(Some(1))), last.share("a", slow(Some(2))));
        assert_eq!(together, (Some(1), Some(1)));

        sleep(AGE_MAX / 2).await;
        assert_eq!(last.share("a", slow(Some(3))).await, Some(1));
        sleep(AGE_MAX / 2).await;
        assert_eq!(last.share("a", slow(Some(4))).await, Some(4));
        assert_eq!(last.share("b", slow(Some(5))).await, Some(5));
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiting_caller_scans_after_a_failed_or_abandoned_scan() {
        let last = LastScan::default();
        let together = tokio::join!(biased; last.share("a", slow(None)), last.share("a", slow(Some(1))));
        assert_eq!(together, (None, Some(1)));

        let abandoned = timeout(Duration::from_secs(1), last.share("b", slow(Some(2))));
        let (abandoned, waiting) = tokio::join!(biased; abandoned, last.share("b", slow(Some(3))));
        assert_eq!((abandoned.ok(), waiting), (None, Some(3)));
    }
}
