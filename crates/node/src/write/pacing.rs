//! Lets proposals accumulate while the previous batch is being replicated (decision 0030).
//!
//! A replica that is still syncing that batch could not store the next one yet, and every batch costs a message and a sync on
//! every node.

use netsy_api::ids::LogIndex;
use std::time::Duration;
use tokio::time::Instant;

/// The longest wait in local commits, so that batches still overlap on their way to distant replicas,
const WAIT_COMMITS_MAX: u32 = 3;
/// and on a slow disk.
const WAIT_MAX: Duration = Duration::from_millis(10);
/// Batches of this size gain nothing from growing, and their transfers should overlap.
const FULL_BYTES: usize = 512 << 10;

/// What the next batch waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Pause {
    pub(super) until_committed: LogIndex,
    pub(super) deadline: Instant,
}

impl Pause {
    /// Follows a batch of `bytes` that ends at `last`, and whose local commit `took` that long and `ended` then.
    pub(super) fn after(last: LogIndex, bytes: usize, took: Duration, ended: Instant) -> Option<Self> {
        let deadline = ended + (took * WAIT_COMMITS_MAX).min(WAIT_MAX);
        (bytes < FULL_BYTES).then_some(Self { until_committed: last, deadline })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_nodes::alone;

    #[test]
    fn a_pause_is_short_and_never_follows_a_full_batch() {
        let (now, ms) = (Instant::now(), Duration::from_millis);
        let length = |bytes, took| Pause::after(LogIndex(1), bytes, ms(took), now).map(|pause| pause.deadline - now);
        assert_eq!([length(1, 1), length(1, 4_000), length(1 << 20, 1)], [Some(ms(3)), Some(ms(10)), None]);
    }

    #[tokio::test]
    async fn a_pause_ends_with_its_commit_or_its_deadline() {
        let directory = tempfile::tempdir().expect("a directory");
        let node = alone(directory.path(), |config| config.copies_min = 1).await;
        let times_out = |until_committed, length| {
            let primary = node.0.driver.role().primary().expect("a Primary");
            let deadline = Instant::now() + length;
            tokio::task::spawn_blocking(move || {
                primary.publisher.wait(Pause { until_committed, deadline });
                Instant::now() >= deadline
            })
        };
        let committed = times_out(node.0.state.applied_index().next(), Duration::from_secs(60));
        assert!(times_out(LogIndex(u64::MAX), Duration::from_millis(20)).await.expect("no panic"));
        node.0.proposer.no_op().await.expect("committed");
        assert!(!committed.await.expect("no panic"));
        node.finish().await;
    }
}
