//! Deletes released rows from the local database, once the bucket has the entries that released them.

use super::release::{Outcome, ReleaseCause, Released};
use super::rules;
use crate::apply::AppliedState;
use crate::apply::store::Generation;
use crate::driver::Driver;
use crate::error::{NodeError, TaskError};
use crate::host::{Host, blocking, failpoint};
use crate::log::LocalLog;
use crate::log::progress::save_progress;
use crate::telemetry::metrics::Metrics;
use crate::write::LogThread;
use netsy_api::ids::{LogIndex, Revision};
use netsy_localdb as localdb;
use netsy_runtime::last_error::LastError;
use netsy_runtime::simulation::{self, Point};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

/// Batches of released rows that may wait, at 8 bytes of memory a row. A disk fills first; further rows would stay in the
/// state and count against the quota.
const QUEUED_BATCHES_MAX: usize = 1 << 20;
/// Rows deleted per commit. Small batches keep writes from waiting long.
const DELETE_ROWS_INITIAL: usize = 50;
const DELETE_ROWS_MAX: usize = 500;
/// A batch that takes longer is followed by a smaller one. Each row may cost a read on a slow disk, and a batch that
/// took 4 s would look like a stalled disk.
const DELETE_TIME: Duration = Duration::from_millis(500);
/// Free space that copies of rows for a scan leave to the database, or a twentieth of a smaller disk.
const FREE_BYTES_MIN: u64 = 256 << 20;
/// Pause between batches.
const DELETE_PAUSE: Duration = Duration::from_millis(2);
/// Pause while the end of the object log cannot be recorded yet.
const RECORD_PAUSE: Duration = Duration::from_millis(50);

pub(crate) struct RowDeleter {
    pub(crate) host: Arc<Host>,
    pub(crate) state: Arc<AppliedState>,
    pub(crate) local: Arc<LocalLog>,
    pub(crate) log_thread: Arc<LogThread>,
    pub(crate) driver: Arc<Driver>,
    pub(crate) metrics: Arc<Metrics>,
    /// The newest compaction whose rows are deleted.
    pub(crate) compacted: watch::Sender<Revision>,
    pub(crate) error: LastError,
}

impl RowDeleter {
    /// Waits until the rows of the compaction at `revision` are deleted.
    pub(crate) async fn wait(&self, revision: Revision) -> Result<(), NodeError> {
        Ok(self.host.wait_for(&self.compacted, |done| *done >= revision).await?)
    }

    /// Removes compacted and superseded rows, first from the state, then from the database.
    pub(crate) async fn run(self: Arc<Self>) {
        let (queue, released) = mpsc::channel(QUEUED_BATCHES_MAX);
        // Releasing fails only when the node stops.
        let (_, ()) = tokio::join!(biased; self.release(queue), self.delete_released(released));
    }

    /// Deletes each released batch in order, and retries failures until the node stops. Publishes a compaction's
    /// revision once its last batch is deleted.
    async fn delete_released(&self, mut queue: mpsc::Receiver<Released>) {
        let mut batch_rows = DELETE_ROWS_INITIAL;
        while let Some(mut released) = queue.recv().await {
            let outcome = loop {
                let began = Instant::now();
                match self.delete_rows(&mut released, &mut batch_rows).await {
                    Ok(outcome) => break outcome,
                    Err(_) if self.host.is_stopping() || self.host.is_ended() => return,
                    Err(reason) => {
                        self.error.set(&reason);
                        tracing::error!(event = "compaction_failed", %reason, "compaction: could not delete rows; retrying");
                        self.metrics.compactions.failed.observe_duration(began.elapsed());
                        self.metrics.background_failures.fetch_add(1, Ordering::Relaxed);
                        tokio::time::sleep(Duration::from_secs(1)).await;
                    }
                }
            };
            self.error.clear();

            // Not 0 if a snapshot has replaced the rows.
            self.local.usage.deleted(released.footprint);
            if outcome == Outcome::Done
                && let ReleaseCause::Compacted { revision, began, rows, versions } = released.cause
            {
                let took = began.elapsed();
                let seconds = took.as_secs_f64();
                tracing::info!(
                    event = "compaction_done",
                    revision = revision.0,
                    rows,
                    seconds,
                    "compaction: rows deleted"
                );
                self.metrics.compactions.done.observe_duration(took);
                self.metrics.etcd.db_compactions.observe_duration(took);
                self.metrics.etcd.compacted_versions.fetch_add(versions, Ordering::Relaxed);
                // Update the size first: a waiter may want to use the freed space.
                self.local.measure_size().await;
                self.compacted.send_replace(revision);
                batch_rows = DELETE_ROWS_INITIAL;
            }
        }
    }

    /// Waits until the database records that the object log reaches `visible`. It then always has the whole state of the
    /// recorded point, which a peer may need as a snapshot. Usually a commit has recorded it already.
    async fn record_uploaded(&self, state: Generation, visible: LogIndex) -> Result<(), TaskError> {
        // A fixed point, which a replica that lags behind the object log reaches eventually.
        let point = self.local.uploaded();
        while point.last_index >= visible && !self.state.store.is_replaced(state) {
            let record = move |db: &mut localdb::Writer| {
                if db.progress().uploaded.index < visible {
                    save_progress(db, &point, visible)?;
                }
                Ok::<_, localdb::Error>(db.progress().uploaded.index >= visible)
            };
            match self.log_thread.with(record).await? {
                Ok(true) => break,
                Err(error) if !error.is_transient() => {
                    self.driver.halt(format!("local database: {error}"));
                    return Err(error.into());
                }
                Ok(false) | Err(_) => tokio::time::sleep(RECORD_PAUSE).await,
            }
        }
        Ok(())
    }

    /// Deletes the rows, and lowers their footprint as it goes.
    /// First waits until the object log has entry `logged`, and until the reads that may still use the rows have ended.
    /// Returns `Replaced`, and leaves the remaining rows, if a snapshot has replaced the database.
    async fn delete_rows(&self, released: &mut Released, batch_rows: &mut usize) -> Result<Outcome, TaskError> {
        let Released { generation, logged, .. } = *released;
        if let Some(index) = rules::upload_before_deletion(logged) {
            self.driver.wait_uploaded(index).await?;
        }
        failpoint::hit("compaction.logged");
        if released.rows.is_empty() {
            return Ok(if self.state.store.is_replaced(generation) { Outcome::Replaced } else { Outcome::Done });
        }

        self.record_uploaded(generation, logged).await?;
        self.state.store.readers_passed().await;
        simulation::hold_at(Point::RowDeletion).await;

        // Wait while a hash or a state load reads the rows.
        let _deletions_guard = self.local.deletions.lock().await;
        if matches!(released.cause, ReleaseCause::Superseded) {
            self.state.store.write().deleting_superseded_rows(logged);
        }

        let mut rest = &released.rows[..];
        while !rest.is_empty() {
            let (rows, later) = rest.split_at(rest.len().min(*batch_rows));
            rest = later;

            // A scan in progress, such as a snapshot's, must still see these rows, so copy them for it.
            if self.local.readers.has_stable_scans() {
                let readers = self.local.readers.clone();
                let rows = rows.to_vec();
                let disk = self.metrics.disk();
                let has_space = disk.available >= (disk.size / 20).min(FREE_BYTES_MIN);
                blocking(move || readers.preserve(&rows, has_space)).await?;
            }

            failpoint::hit("compaction.before-delete");
            loop {
                let delete = rows.to_vec();
                let store = self.state.store.clone();
                let readers = self.local.readers.clone();
                let usage = self.local.usage.clone();
                let footprint = released.footprint;
                let deleted = self.log_thread.with(move |db| {
                    // Check on the thread that installs snapshots.
                    if !rules::may_delete(&store, generation) {
                        return Ok(None);
                    }

                    let started = Instant::now();
                    // The compaction that released the rows is visible: a restart must not roll back past it (R8).
                    let batch =
                        localdb::Batch { delete: &delete, visible_index: Some(logged), ..localdb::Batch::default() };
                    let before = readers.footprint();
                    db.commit(&batch)?;

                    // At once, because the quota counts too little until then.
                    let freed = footprint.min(before.saturating_sub(readers.footprint()));
                    usage.deleted(freed);
                    Ok::<_, localdb::Error>(Some((started.elapsed(), freed)))
                });

                match deleted.await? {
                    Ok(Some((took, freed))) => {
                        released.footprint -= freed;
                        self.metrics.etcd.db_compaction_pauses.observe_duration(took);
                        *batch_rows = next_batch_rows(*batch_rows, took);
                        break;
                    }
                    Ok(None) => return Ok(Outcome::Replaced),
                    Err(error) if error.is_transient() => {
                        // Keep retrying: the rows are already out of the index, so nothing else would delete them.
                        tracing::warn!(
                            event = "compaction_waits",
                            %error,
                            "compaction: could not delete rows; retrying"
                        );
                        tokio::time::sleep(Duration::from_secs(1)).await;
                    }
                    Err(error) => {
                        self.driver.halt(format!("local database: {error}"));
                        return Err(error.into());
                    }
                }
            }

            failpoint::hit("compaction.after-delete");
            self.metrics.rows_compacted.fetch_add(rows.len() as u64, Ordering::Relaxed);
            tokio::time::sleep(DELETE_PAUSE).await;
        }

        Ok(Outcome::Done)
    }
}

/// The size of the next batch, after a batch of up to `rows` rows took `took`.
fn next_batch_rows(rows: usize, took: Duration) -> usize {
    if took > DELETE_TIME { (rows / 2).max(1) } else { (rows * 2).min(DELETE_ROWS_MAX) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_nodes::alone;
    use futures::TryStreamExt;
    use netsy_api::etcdserverpb::PutRequest;
    use netsy_api::ids::Position;
    use netsy_mvcc::WriteRequest;

    #[test]
    fn delete_batches_stay_far_below_the_hung_disk_threshold() {
        // A disk that reads a hundred pages per second, and one without latency.
        for (per_row, most) in [(10, 100), (0, 500)] {
            let mut rows = DELETE_ROWS_INITIAL;
            let mut largest = 0;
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
        let directory = tempfile::tempdir().expect("a directory");
        let node = alone(directory.path(), |_| ()).await;
        let put = || node.write(WriteRequest::Put(PutRequest { key: "k".into(), ..PutRequest::default() }));
        put().await.expect("a write");
        put().await.expect("a write");
        let stored = || node.components.local.readers.rows_after(Position(0), 100, usize::MAX).expect("rows");
        node.components.local.wait_durable(node.components.state.applied_index()).await.expect("durable");
        let before = stored();
        let state = node.components.state.store.read().generation();
        let snapshot = node.components.bucket_checker.snapshotter.rows_before(state, Position(u64::MAX));
        let revision = put().await.expect("a write").revision;
        node.write(WriteRequest::Compact { revision }).await.expect("compacted");
        let deleted = tokio::time::timeout(Duration::from_secs(30), node.compact_wait(revision)).await;
        deleted.expect("it waits for the snapshot").expect("deleted");
        assert!(before.len() == 2 && before.iter().all(|row| !stored().contains(row)));
        assert_eq!(snapshot.try_concat().await.expect("the rows"), before);
        node.finish().await;
    }
}
