//! Takes compacted and superseded rows out of the state, and queues them for deletion.
//!
//! This does not wait for the bucket. During an outage, released rows therefore occupy the disk, but neither the quota nor
//! the key index.

use super::deletion::RowDeleter;
use super::rules;
use crate::apply::store::{Generation, SharedStore};
use crate::error::{NodeError, Unavailable};
use crate::host::{blocking, failpoint};
use netsy_api::ids::{LogIndex, Position, Revision};
use netsy_runtime::simulation::limit;
use std::ops::Range;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// Index keys that a compaction scans per lock acquisition.
const COMPACT_KEYS_PER_STEP: usize = 1024;
/// Rows in a queued batch.
const BATCH_ROWS: usize = 4096;
/// Rows that are collected before they are sorted and queued.
const SORTED_ROWS_MAX: usize = 1 << 23;
/// Pause while a long read pins the rows to be removed.
const PIN_PAUSE: Duration = Duration::from_millis(20);
/// Interval between checks for superseded rows and for a replaced state.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Fewer superseded rows are left to the next compaction, because a replica that needs an entry with a deleted row must
/// load it from the bucket.
const SUPERSEDED_ROWS_MIN: usize = 1024;

/// Rows that the state no longer refers to, in the order in which they must be deleted.
pub(super) struct Released {
    pub(super) generation: Generation,
    /// The entries that released the rows end here.
    pub(super) logged: LogIndex,
    pub(super) rows: Vec<Position>,
    /// What the quota leaves out for them.
    pub(super) footprint: u64,
    pub(super) cause: ReleaseCause,
}

#[derive(Clone, Copy)]
pub(super) enum ReleaseCause {
    /// A compaction, which releases more.
    Compacting,
    /// A compaction, which has released `rows` in all, `versions` of them of keys, and releases no more.
    Compacted { revision: Revision, began: Instant, rows: usize, versions: u64 },
    /// Later rows of the same system records, leases or alarms.
    Superseded,
}

/// How a release or a deletion of rows ended.
#[derive(PartialEq, Eq)]
pub(super) enum Outcome {
    Done,
    /// A snapshot has replaced the state and the database. The new state releases its rows again.
    Replaced,
}

/// The rows that a compaction has taken out of the index, which it scans by key.
#[derive(Default)]
struct Removed {
    rows: Vec<Position>,
    /// The runs of key versions. Only the order of each key's own versions matters within a run.
    versions: Vec<Range<usize>>,
}

impl Removed {
    /// Adds the rows of a step, of which the last `versions` belong to keys.
    fn extend(&mut self, rows: &[Position], versions: usize) {
        self.rows.extend(rows);
        let run = self.rows.len() - versions..self.rows.len();
        match self.versions.last_mut() {
            Some(last) if last.end == run.start => last.end = run.end,
            _ => self.versions.push(run),
        }
    }

    /// Orders each run as the rows are stored, so that their deletion rewrites each page once. The file's last pages are then
    /// also freed last, and a shrink finds them at the head of SQLite's free list.
    fn into_deletion_order(mut self) -> Vec<Position> {
        for run in self.versions {
            self.rows[run].sort_unstable();
        }
        self.rows
    }
}

impl RowDeleter {
    /// Removes compacted and superseded rows from the index, and queues them for deletion from the database.
    /// Runs until the node stops or `queue` is closed.
    pub(super) async fn release(&self, queue: mpsc::Sender<Released>) -> Result<(), NodeError> {
        let mut compact_revisions = self.state.watch_compact_revision();
        let mut last_released: Option<(Generation, Revision)> = None;
        loop {
            let (generation, revision, logged) = {
                let store = self.state.store.read();
                (store.generation(), store.compact_revision(), store.visible_index())
            };
            if last_released != Some((generation, revision)) {
                // A new state's released rows are unknown until its newest compaction has been repeated.
                self.local.usage.set_knows_released(last_released.is_some_and(|(known, _)| known == generation));
                let is_compacted = revision >= Revision(0);
                if is_compacted
                    && self.release_compacted(&queue, generation, revision, logged).await? == Outcome::Replaced
                {
                    continue;
                }
                last_released = Some((generation, revision));
                self.local.usage.set_knows_released(true);
            }

            self.release_superseded(&queue).await?;

            tokio::select! {
                biased;
                () = self.host.stopping() => return Ok(()),
                changed = compact_revisions.changed() => changed.map_err(|_| Unavailable::Stopped)?,
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
        }
    }

    /// Releases the rows of the compaction at `revision`, which is applied as of entry `logged`.
    async fn release_compacted(
        &self,
        queue: &mpsc::Sender<Released>,
        generation: Generation,
        revision: Revision,
        logged: LogIndex,
    ) -> Result<Outcome, NodeError> {
        let began = Instant::now();
        let mut removed = Removed::default();
        let mut total_rows = 0;
        let mut versions = 0;
        let mut lock_time = Duration::ZERO;

        let (through, dead_by) = rules::release_bounds(revision, logged);
        // The rule returns `Some` only in mutation tests: the deletion waits for the upload, but the release does not.
        if let Some(index) = rules::upload_before_release(logged) {
            self.driver.wait_uploaded(index).await.map_err(|_| Unavailable::Stopped)?;
        }

        loop {
            if let Some(index) = rules::apply_before_release(self.state.store.installed()) {
                self.state.wait_applied(index).await?;
            }

            let (step, step_versions) = {
                let mut store = self.state.store.write();
                if store.generation() != generation {
                    return Ok(Outcome::Replaced);
                }
                let step_began = Instant::now();
                let before = store.compacted_versions();
                let step = store.compact_index(limit(COMPACT_KEYS_PER_STEP, 2), through, dead_by);
                lock_time += step_began.elapsed();
                let step_versions = store.compacted_versions() - before;
                SharedStore::end_step(store);
                (step, step_versions)
            };
            failpoint::hit("compaction.index-step");

            total_rows += step.removed.len();
            versions += step_versions;
            removed.extend(&step.removed, step_versions as usize);
            let enqueue_threshold = if step.done || step.waiting { 1 } else { limit(SORTED_ROWS_MAX, 16) };
            if removed.rows.len() >= enqueue_threshold {
                let removed = std::mem::take(&mut removed);
                let rows = blocking(move || removed.into_deletion_order()).await.map_err(|_| Unavailable::Stopped)?;
                for batch in rows.chunks(limit(BATCH_ROWS, 4)) {
                    self.enqueue(queue, generation, logged, batch.to_vec(), ReleaseCause::Compacting).await?;
                }
            }

            if step.done {
                self.metrics.etcd.index_compaction_pauses.observe_duration(lock_time);

                // The last step may release no rows, so an empty batch marks the end. The queue is ordered: the
                // compaction is reported as done only after all of its rows are deleted.
                let cause = ReleaseCause::Compacted { revision, began, rows: total_rows, versions };
                self.enqueue(queue, generation, logged, Vec::new(), cause).await?;
                return Ok(Outcome::Done);
            }
            if step.waiting {
                // A long-running read still needs these rows.
                tokio::time::sleep(PIN_PAUSE).await;
            }
            tokio::task::yield_now().await;
        }
    }

    async fn release_superseded(&self, queue: &mpsc::Sender<Released>) -> Result<(), NodeError> {
        let (generation, logged) = {
            let store = self.state.store.read();
            if !store.has_superseded_rows(limit(SUPERSEDED_ROWS_MIN, 16)) {
                return Ok(());
            }
            (store.generation(), store.visible_index())
        };
        loop {
            let rows = {
                let mut store = self.state.store.write();
                if store.generation() == generation {
                    store.take_superseded_rows(BATCH_ROWS, logged)
                } else {
                    Vec::new()
                }
            };
            if rows.is_empty() {
                return Ok(());
            }
            self.enqueue(queue, generation, logged, rows, ReleaseCause::Superseded).await?;
        }
    }

    /// Takes `rows` off the quota and queues them.
    async fn enqueue(
        &self,
        queue: &mpsc::Sender<Released>,
        generation: Generation,
        logged: LogIndex,
        mut rows: Vec<Position>,
        cause: ReleaseCause,
    ) -> Result<(), NodeError> {
        // Applied entries may not be in the local database yet.
        self.local.wait_durable(logged).await?;
        let readers = self.local.readers.clone();
        let measured = rows.clone();
        // The rows are out of the state, so they are queued even if they cannot be measured.
        let footprint = blocking(move || Ok(readers.footprint_of(measured)?)).await.flatten().unwrap_or_else(|error| {
            tracing::warn!(event = "database_size_unreadable", %error, "the size of the local database could not be read");
            0
        });
        self.local.usage.release(footprint);
        rows.shrink_to_fit();
        let released = Released { generation, logged, rows, footprint, cause };
        Ok(queue.send(released).await.map_err(|_| Unavailable::Stopped)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_deleted_as_they_are_stored_and_other_rows_keep_their_turn() {
        let mut removed = Removed::default();
        for (rows, versions) in [(&[9, 1, 7, 8][..], 2), (&[], 0), (&[3, 6], 2), (&[5, 2], 0), (&[11, 10], 2)] {
            removed.extend(&rows.iter().copied().map(Position).collect::<Vec<_>>(), versions);
        }
        assert_eq!(removed.into_deletion_order(), [9, 1, 3, 6, 7, 8, 5, 2, 10, 11].map(Position));
    }
}
