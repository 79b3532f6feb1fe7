//! Removes compacted history, first from the index and then from the local database.

use crate::apply::AppliedState;
use crate::apply::store::Generation;
use crate::driver::Driver;
use crate::error::NodeError;
use crate::host::{Host, blocking, failpoint};
use crate::log::LocalLog;
use crate::telemetry::metrics::Metrics;
use crate::write::LogThread;
use netsy_api::ids::{LogIndex, Position, Revision};
use netsy_localdb as localdb;
use netsy_runtime::simulation::{is_mutant, limit};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// Index keys that a compaction scans per lock acquisition.
const COMPACT_KEYS_PER_STEP: usize = 1024;
/// Rows deleted per commit (initial, maximum). Small batches keep writes from waiting long.
const DELETE_ROWS: (usize, usize) = (50, 500);
/// A batch that takes longer is followed by a smaller one. Each row may cost a read on a slow disk, and a batch that
/// took 4 s would look like a stalled disk.
const DELETE_TIME: Duration = Duration::from_millis(500);
/// Pause while a long read pins the rows to be removed.
const PIN_PAUSE: Duration = Duration::from_millis(20);
/// Free space that copies of rows for a scan leave to the database, or a twentieth of a smaller disk.
const FREE_BYTES_MIN: u64 = 256 << 20;
/// Pause between batches.
const DELETE_PAUSE: Duration = Duration::from_millis(2);

pub(crate) struct RowDeleter {
    pub(crate) host: Arc<Host>,
    pub(crate) state: Arc<AppliedState>,
    pub(crate) local: Arc<LocalLog>,
    pub(crate) log_thread: Arc<LogThread>,
    pub(crate) driver: Arc<Driver>,
    pub(crate) metrics: Arc<Metrics>,
    /// The newest compaction whose rows are deleted.
    pub(crate) compacted: watch::Sender<Revision>,
}

impl RowDeleter {
    /// Waits until the rows of the compaction at `revision` are deleted.
    pub(crate) async fn wait(&self, revision: Revision) -> Result<(), NodeError> {
        Ok(self.host.wait_for(&self.compacted, |done| *done >= revision).await?)
    }

    /// Removes compacted rows, first from the index, then from the database.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut compact_revisions = self.state.watch_compact_revision();
        loop {
            let (target, visible) = {
                let store = self.state.store.read();
                (store.compact_revision(), store.visible_index())
            };
            if target > *self.compacted.borrow() {
                let began = Instant::now();
                let removed = self.remove_through(target, visible).await;
                if removed.is_ok() || !self.host.is_stopping() {
                    self.metrics.compactions.ended(began, &removed);
                }
                match removed {
                    Ok(()) => {
                        // Update the size first: a waiter may want to use the freed space.
                        self.local.measure_size().await;
                        self.compacted.send_replace(target);
                    }
                    Err(reason) => {
                        if self.host.is_stopping() {
                            return;
                        }
                        tracing::error!(
                            event = "compaction_failed",
                            %reason,
                            "compaction: could not delete rows; retrying"
                        );
                        self.metrics.background_failures.fetch_add(1, Ordering::Relaxed);
                        tokio::time::sleep(Duration::from_secs(1)).await;
                    }
                }
                continue;
            }
            tokio::select! {
                biased;
                () = self.host.stopping() => return,
                changed = compact_revisions.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Removes the rows released by the compaction at `revision`, which is applied as of entry `logged`.
    async fn remove_through(&self, revision: Revision, logged: LogIndex) -> Result<(), String> {
        let (started, mut rows, mut batch_rows) = (Instant::now(), 0, DELETE_ROWS.0);
        // Delete rows only after they are uploaded to the object log, so that a restore needs none from this node.
        if !is_mutant("RowsGoBeforeLogged") {
            self.driver.wait_uploaded(logged).await?;
        }
        let through = if is_mutant("RowsOfNewestGo") { Revision(i64::MAX) } else { revision };
        let uploaded = if is_mutant("DeadRowsGoBeforeLogged") { LogIndex(u64::MAX) } else { logged };
        failpoint::hit("compaction.logged");
        loop {
            // Wait until the state matches the local database, which a snapshot may have replaced.
            if !is_mutant("CompactionDeletesFromSnapshot") {
                self.state.wait_applied(self.state.store.installed()).await.map_err(|e| e.to_string())?;
            }
            // Go no further: later entries, and the rows that a later compaction releases, may not be uploaded yet.
            let (step, state) = {
                let mut store = self.state.store.write();
                (store.compact_index(limit(COMPACT_KEYS_PER_STEP, 2), through, uploaded), store.generation())
            };
            failpoint::hit("compaction.index-step");
            if !step.removed.is_empty() {
                let removed = step.removed.len();
                self.state.store.readers_passed().await;
                if !self.delete_rows(state, step.removed, &mut batch_rows, logged).await? {
                    continue; // With the new state.
                }
                rows += removed;
            }
            if step.done {
                let seconds = started.elapsed().as_secs_f64();
                tracing::info!(
                    event = "compaction_done",
                    revision = revision.0,
                    rows,
                    seconds,
                    "compaction: rows deleted"
                );
                return Ok(());
            }
            if step.waiting {
                // A long read still needs them.
                tokio::time::sleep(PIN_PAUSE).await;
            }
            tokio::task::yield_now().await;
        }
    }

    /// Deletes rows that were removed from the index of `state`. Returns false if a snapshot has replaced the local
    /// database; the new state's compaction then deletes them.
    async fn delete_rows(
        &self,
        state: Generation,
        rows: Vec<Position>,
        batch_rows: &mut usize,
        visible: LogIndex,
    ) -> Result<bool, String> {
        // Wait while a hash or a state load reads the rows.
        let _deletions_guard = self.local.deletions.lock().await;
        let mut rest = &rows[..];
        while !rest.is_empty() {
            let (rows, later) = rest.split_at(rest.len().min(*batch_rows));
            rest = later;
            if self.local.readers.has_stable_scans() {
                let (readers, rows) = (self.local.readers.clone(), rows.to_vec());
                let [size, free] =
                    [&self.metrics.disk_bytes, &self.metrics.disk_bytes_available].map(|n| n.load(Ordering::Relaxed));
                let has_space = free >= (size / 20).min(FREE_BYTES_MIN);
                blocking(move || readers.preserve(&rows, has_space)).await.map_err(|e| e.to_string())?;
            }
            failpoint::hit("compaction.before-delete");
            loop {
                let (delete, store) = (rows.to_vec(), self.state.store.clone());
                let deleted = self.log_thread.with(move |db| {
                    // Check on the thread that installs snapshots. A snapshot may hold older rows of the same keys that
                    // are already deleted here. Deleting the newer rows would resurrect those.
                    if store.is_replaced(state)
                        && (!is_mutant("CompactionDeletesFromSnapshot") || store.read().generation() != state)
                    {
                        return Ok(None);
                    }
                    let started = Instant::now();
                    // The compaction that released the rows is visible: a restart must not roll back past it (R8).
                    let batch =
                        localdb::Batch { delete: &delete, visible_index: Some(visible), ..localdb::Batch::default() };
                    db.commit(&batch).map(|()| Some(started.elapsed()))
                });
                match deleted.await {
                    Ok(Ok(Some(took))) => {
                        *batch_rows = next_batch_rows(*batch_rows, took);
                        break;
                    }
                    Ok(Ok(None)) => return Ok(false),
                    Ok(Err(error)) if error.may_pass() => {
                        // Keep retrying: the rows are already out of the index, so nothing else would delete them.
                        tracing::warn!(
                            event = "compaction_waits",
                            %error,
                            "compaction: could not delete rows; retrying"
                        );
                        tokio::time::sleep(Duration::from_secs(1)).await;
                    }
                    Ok(Err(error)) => {
                        self.driver.halt(format!("local database: {error}"));
                        return Err(error.to_string());
                    }
                    Err(gone) => return Err(gone.to_string()),
                }
            }
            failpoint::hit("compaction.after-delete");
            self.metrics.rows_compacted.fetch_add(rows.len() as u64, Ordering::Relaxed);
            tokio::time::sleep(DELETE_PAUSE).await;
        }
        Ok(true)
    }
}

/// The size of the next batch, after a batch of up to `rows` rows took `took`.
fn next_batch_rows(rows: usize, took: Duration) -> usize {
    if took > DELETE_TIME { (rows / 2).max(1) } else { (rows * 2).min(DELETE_ROWS.1) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_nodes::alone;
    use futures::TryStreamExt;
    use netsy_api::etcdserverpb::PutRequest;
    use netsy_mvcc::WriteRequest;

    #[test]
    fn deletes_stay_far_below_what_a_hanging_disk_takes() {
        // A disk that reads a hundred pages per second, and one without latency.
        for (per_row, most) in [(10, 100), (0, 500)] {
            let (mut rows, mut largest) = (DELETE_ROWS.0, 0);
            for _ in 0..20 {
                let took = Duration::from_millis(per_row * rows as u64);
                assert!(took <= Duration::from_secs(1), "{rows} rows took {took:?}");
                largest = largest.max(rows);
                rows = next_batch_rows(rows, took);
            }
            assert_eq!(largest, most);
        }
        assert_eq!((0..20).fold(500, |rows, _| next_batch_rows(rows, Duration::from_secs(2))), 1, "never none");
    }

    #[tokio::test]
    async fn a_compaction_neither_waits_for_a_snapshot_nor_changes_it() {
        let folder = tempfile::tempdir().expect("folder");
        let node = alone(folder.path(), |_| ()).await;
        let put = || node.write(WriteRequest::Put(PutRequest { key: "k".into(), ..PutRequest::default() }));
        put().await.expect("a write");
        put().await.expect("a write");
        let stored = || node.0.local.readers.rows_after(Position(0), 100, usize::MAX).expect("rows");
        node.0.local.wait_durable(node.0.state.applied_index()).await.expect("durable");
        let (before, state) = (stored(), node.0.state.store.read().generation());
        let snapshot = node.0.bucket_checker.snapshotter.rows_before(state, Position(u64::MAX));
        let revision = put().await.expect("a write").revision;
        node.write(WriteRequest::Compact { revision }).await.expect("compacted");
        let deleted = tokio::time::timeout(Duration::from_secs(30), node.compact_wait(revision)).await;
        deleted.expect("it waits for the snapshot").expect("deleted");
        assert!(before.len() == 2 && before.iter().all(|row| !stored().contains(row)));
        assert_eq!(snapshot.try_concat().await, Ok(before));
        node.finish().await;
    }
}
