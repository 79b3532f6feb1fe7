//! Keeps the history in the bucket within `limits.history_bytes_max`, and reports when that shortens it.

use super::{Last, Snapshotter};
use crate::error::TaskError;
use netsy_api::ids::ChunkSeq;
use netsy_bucket::snapshot::check_snapshot;
use netsy_bucket::upkeep::gc::{GarbageCollector, SNAPSHOTS_PER_LIMIT};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// Under sustained writes every snapshot shortens the history.
const WARNING_INTERVAL: Duration = Duration::from_secs(600);

impl Snapshotter {
    /// Measures the history that was written before this node took over the snapshots. Returns whether garbage collection
    /// is due.
    pub(super) async fn adopt_history(
        &self,
        cleaner: &mut GarbageCollector,
        last: &mut Last,
    ) -> Result<bool, TaskError> {
        let Some(limit) = self.history_bytes_max else { return Ok(false) };
        let size = cleaner.history_size().await.map_err(TaskError::in_step("measuring the history"))?;
        *self.metrics.history_bytes.lock() = Some(size.bytes);
        last.earlier_log_bytes = size.tail_bytes;
        if size.bytes <= limit || last.covers.seq == ChunkSeq(0) {
            return Ok(false);
        }
        // Only a checked snapshot lets history be deleted. Checking the existing one needs no free space.
        let bucket = self.object_log.bucket();
        let index = last.covers.last_index;
        match check_snapshot(bucket, &self.config.cluster_id, index, last.checked.as_ref()).await {
            Ok(checked) => last.checked = Some(checked),
            Err(error) => {
                tracing::debug!(%error, "the history is shortened after the next snapshot");
                last.earlier_log_bytes = size.bytes;
            }
        }
        Ok(last.checked.is_some())
    }

    /// Whether the limit needs a snapshot, after `written` bytes since `last` was written or looked up. Only the log before a
    /// snapshot can be deleted.
    pub(super) fn history_needs_snapshot(&self, last: &Last, written: u64) -> bool {
        let Some(limit) = self.history_bytes_max else { return false };
        let bytes = written.saturating_add(last.earlier_log_bytes);
        let step = limit / SNAPSHOTS_PER_LIMIT;
        // The log between the two newest snapshots stays, so beyond half of the limit there is no time to rest.
        let is_rested = Instant::now() >= last.rest_until || bytes >= limit / 2;
        is_rested && super::schedule::is_enough(bytes, step, last.rows_bytes)
    }

    /// Publishes the result of a garbage collection. `warned` is the time of the last warning.
    pub(super) async fn report_history(
        &self,
        cleaner: &mut GarbageCollector,
        warned: &mut Option<Instant>,
    ) -> Result<(), TaskError> {
        let Some(limit) = self.history_bytes_max else { return Ok(()) };
        if cleaner.has_shortened_history() {
            self.metrics.history_shortenings.fetch_add(1, Ordering::Relaxed);
            if warned.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
                *warned = Some(Instant::now());
                tracing::warn!(
                    event = "history_shortened",
                    limit,
                    "the history in the bucket exceeded limits.history_bytes_max, so restores reach back less far than \
                     snapshot.retention: raise the limit or lower the retention"
                );
            }
        }
        let size = cleaner.history_size().await.map_err(TaskError::in_step("measuring the history"))?;
        *self.metrics.history_bytes.lock() = Some(size.bytes);
        Ok(())
    }
}
