//! Compacts periodically, at a revision that the watches of every node allow.

use crate::apply::AppliedState;
use crate::driver::Driver;
use crate::error::NodeError;
use crate::propose::Proposer;
use netsy_api::ids::Revision;
use netsy_mvcc::WriteRequest;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The longest time between two looks at the role, so that a short term is noticed.
const TICK_MAX: Duration = Duration::from_secs(1);
/// How long a new Primary delays an overdue compaction.
const OVERDUE_DELAY: Duration = Duration::from_secs(1);

pub(crate) struct AutoCompactor {
    pub(crate) state: Arc<AppliedState>,
    pub(crate) driver: Arc<Driver>,
    pub(crate) proposer: Arc<Proposer>,
    pub(crate) interval: Duration,
    pub(crate) retention: Duration,
}

impl AutoCompactor {
    pub(crate) async fn run(self) {
        // `apply` subscribes before `request` can cause an agreement.
        tokio::join!(biased; self.apply(), self.request());
    }

    /// Requests a compaction every `compaction_interval` while this node is Primary, keeping `compaction_retention` and
    /// what live watches need. Replicas sample revisions and track compactions too. Otherwise nothing would be compacted
    /// if no Primary lasted as long as the retention or the interval.
    async fn request(&self) {
        let interval = self.interval;
        let retention = self.retention;
        if interval.is_zero() {
            return;
        }

        // Sample often enough to keep the retention accurate to within a tenth.
        let sample_interval =
            (interval.min(retention.max(Duration::from_secs(1))) / 10).max(Duration::from_millis(100));
        let mut samples: VecDeque<(Instant, Revision)> = VecDeque::new();
        let mut previous_term = None;
        let mut due_at = Instant::now();
        let mut compacted = self.state.compact_revision();
        let mut compacted_at = Instant::now();

        loop {
            tokio::time::sleep(sample_interval.min(TICK_MAX)).await;
            // Wait for the store's write lock to be released, so that the reads below do not block a worker thread.
            self.state.store.writer_passed().await;

            if samples.back().is_none_or(|(at, _)| at.elapsed() >= sample_interval) {
                samples.push_back((Instant::now(), self.state.revision()));
            }
            if self.state.compact_revision() != compacted {
                compacted = self.state.compact_revision();
                compacted_at = Instant::now();
            }

            // Of the samples older than the retention, keep only the newest.
            while samples.get(1).is_some_and(|(at, _)| at.elapsed() >= retention) {
                samples.pop_front();
            }

            let primary_term = self.driver.role().primary().map(|primary| primary.term);
            if primary_term != previous_term {
                // Give the other nodes, whose watches count too, time to follow the new Primary.
                let delay = if compacted_at.elapsed() >= interval { interval.min(OVERDUE_DELAY) } else { interval };
                previous_term = primary_term;
                due_at = Instant::now() + delay;
            }

            if primary_term.is_none() || Instant::now() < due_at || self.state.store.records().is_migrating() {
                continue;
            }
            due_at = Instant::now() + interval;

            let Some(&(_, target)) = samples.front().filter(|(at, _)| at.elapsed() >= retention) else { continue };
            if target <= self.state.compact_revision() || target.0 <= 1 {
                continue;
            }

            // The engine reports agreement once no node's watches need revisions below the target.
            self.driver.request_compaction(target);
        }
    }

    /// Proposes each compaction that every node has agreed to.
    async fn apply(&self) {
        let mut agreed = self.driver.watch_agreed_compaction();
        while agreed.changed().await.is_ok() {
            let revision = *agreed.borrow_and_update();
            if revision <= self.state.compact_revision() {
                continue;
            }
            match self.proposer.submit(WriteRequest::Compact { revision }).await {
                Ok(_) => tracing::info!(event = "compaction_automatic", revision = revision.0, "automatic compaction"),
                // A client has compacted further in the meantime.
                Err(NodeError::Mvcc(_)) => {}
                Err(error) => {
                    tracing::warn!(event = "compaction_put_off", %error, "automatic compaction failed; retrying")
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_nodes::alone;
    use netsy_api::etcdserverpb::PutRequest;
    #[tokio::test]
    async fn history_within_the_retention_is_not_compacted() {
        let directory = tempfile::tempdir().expect("a directory");
        let retention = Duration::from_secs(1);
        let often = |config: &mut crate::NodeConfig| {
            config.copies_min = 1;
            config.compaction_retention = retention;
            config.compaction_interval = Duration::from_millis(100);
        };
        let node = alone(directory.path(), often).await;
        let mut begun = Vec::new();
        let started = Instant::now();
        let mut compactions = std::collections::BTreeSet::new();
        while compactions.len() < 3 {
            assert!(started.elapsed() < Duration::from_secs(60), "compacted to {compactions:?}");
            let at = Instant::now();
            let put = PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() };
            begun.push((node.write(WriteRequest::Put(put)).await.expect("a write").revision, at));
            let compacted = node.compact_revision();
            if let Some((_, at)) = begun.iter().find(|(revision, _)| *revision == compacted) {
                assert!(at.elapsed() >= retention, "{compacted} is gone after {:?}", at.elapsed());
                compactions.insert(compacted);
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        node.finish().await;
    }

    #[tokio::test]
    async fn old_history_is_compacted_despite_frequent_primary_changes() {
        let directory = tempfile::tempdir().expect("a directory");
        let often = |config: &mut crate::NodeConfig| {
            config.copies_min = 1;
            config.compaction_retention = Duration::from_secs(3);
            // Longer than any term, like the retention.
            config.compaction_interval = Duration::from_secs(3);
        };
        let node = alone(directory.path(), often).await;
        let began = Instant::now();
        while node.compact_revision() < Revision(2) {
            assert!(began.elapsed() < Duration::from_secs(60), "nothing is compacted");
            let put = PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() };
            node.write(WriteRequest::Put(put)).await.expect("a write");
            tokio::time::sleep(Duration::from_secs(2)).await;
            let term = node.term();
            node.components.driver.depose(term);
            node.serving().await.expect("serves again");
        }
        node.finish().await;
    }
}
