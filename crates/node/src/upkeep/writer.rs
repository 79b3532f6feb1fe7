//! Writes a snapshot of the local database into the bucket.

use super::Last;
use crate::apply::rules::may_continue_snapshot;
use crate::apply::store::{Generation, SharedStore};
use crate::error::TaskError;
use crate::host::clock::unix_millis;
use crate::host::failpoint;
use crate::integrity::snapshot_check::SnapshotCheck;
use crate::log::progress::contains;
use crate::telemetry::metrics::NewestSnapshot;
use crate::upkeep::Snapshotter;
use futures::Stream;
use netsy_api::ids::{Position, Revision};
use netsy_api::log::Row;
use netsy_bucket::control::manifest::SnapshotManifest;
use netsy_bucket::encryption::snapshot_key;
use netsy_bucket::format::LogPoint;
use netsy_bucket::snapshot::{
    NotChecked, SnapshotOptions, SnapshotSpec, WriteError, check_snapshot, newest_snapshot, write_snapshot,
};
use netsy_localdb as localdb;
use netsy_mutants::{Mutant, is_mutant};
use netsy_objects::layout::KeyId;
use netsy_runtime::low_priority::{throttled, yield_point};
use netsy_runtime::simulation::limit;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;
/// A snapshot reads the whole state, however little changed. The next one waits this many times as long as the last one
/// took, so that snapshots use a bounded share of the machine under load.
const REST_FACTOR: u32 = 9;
/// How long a snapshot waits for this node to catch up with the object log.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between checks that the state being written has not been replaced.
const REPLACED_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Rows and bytes per database read.
const ROWS_PER_READ: usize = 128;
const BYTES_PER_READ: usize = 256 << 10;
/// Database reads per batch of rows.
const READS_PER_BATCH: usize = 16;

impl Snapshotter {
    pub(super) async fn newest(&self) -> Result<Last, TaskError> {
        let found = match newest_snapshot(self.object_log.bucket(), &self.config.cluster_id).await {
            // Only a snapshot under the current key makes the bucket restorable again.
            Err(netsy_bucket::read::ReadError::Store(error)) if netsy_bucket::encryption::lacks_key(&error) => None,
            found => found.map_err(TaskError::in_step("the newest snapshot"))?,
        };
        let covers = found.as_ref().map_or(LogPoint::START, |manifest| manifest.covers());
        let (rows, rows_bytes) = found.as_ref().map_or((0, 0), |manifest| (manifest.rows, manifest.rows_bytes()));
        let age_ms = found.as_ref().map_or(0, |manifest| unix_millis().0.saturating_sub(manifest.created_at.0).max(0));
        let now = Instant::now();
        let at = now.checked_sub(Duration::from_millis(age_ms as u64)).unwrap_or(now);
        if let Some(manifest) = &found {
            self.record_newest(manifest, at);
        }
        let key = if found.is_some() { self.key_of(covers).await? } else { None };
        let bytes = self.entry_bytes();
        Ok(Last { covers, key, rows, rows_bytes, bytes, earlier_log_bytes: 0, at, rest_until: now, checked: None })
    }

    /// The data key of the snapshot at `covers`.
    async fn key_of(&self, covers: LogPoint) -> Result<Option<KeyId>, TaskError> {
        if self.registry.store.keyring.current().is_none() {
            return Ok(None);
        }
        Ok(snapshot_key(&**self.object_log.bucket(), covers.last_index).await?)
    }

    /// Records the newest snapshot in the metrics.
    fn record_newest(&self, manifest: &SnapshotManifest, begun: Instant) {
        let bytes = manifest.parts.iter().map(|part| part.bytes).sum();
        *self.metrics.newest_snapshot.lock() = Some(NewestSnapshot { begun: begun.into_std(), bytes });
    }

    pub(super) fn entry_bytes(&self) -> u64 {
        self.metrics.entry_bytes.load(Ordering::Relaxed)
    }

    /// Writes a snapshot now. It reuses parts of the newest snapshot only if all of them read back intact.
    pub(crate) async fn write_for_repair(&self) -> Result<(), TaskError> {
        self.snapshot(&self.newest().await?).await.map(drop)
    }

    /// Writes a snapshot. Returns `None` if the previous or next snapshot writer wrote one concurrently.
    /// The snapshot ends at the newest chunk that is known to be uploaded, even if the applied state is ahead.
    pub(super) async fn snapshot(&self, last: &Last) -> Result<Option<Last>, TaskError> {
        let started = Instant::now();

        // Loading an installed snapshot needs the lock below.
        self.state.wait_installed().await?;
        // Keeps compaction from deleting this state's rows until their scan has begun.
        let no_deletions = self.local.deletions.lock().await;
        let covers = snapshot_end(self.local.uploaded(), &self.state.store);
        let bytes = self.entry_bytes();
        self.catch_up(covers).await?;

        let (generation, compact_revision) = {
            let store = self.state.store.read();
            (store.generation(), self.state.compactions.at(covers.last_index))
        };
        let compact_revision = compact_revision.ok_or_else(|| {
            TaskError::Missing(format!("the compaction revision at index {} is no longer known", covers.last_index))
        })?;

        let spec = SnapshotSpec {
            cluster_id: self.config.cluster_id.clone(),
            node_id: self.config.node_id.clone(),
            session: self.registry.me.session,
            covers,
            runs: self.local.runs_through(&covers),
            compact_revision: compact_revision.max(Revision(0)),
            created_at: unix_millis(),
            version: env!("CARGO_PKG_VERSION").to_string(),
        };
        failpoint::hit("snapshot.begun");

        let point = localdb::DigestPoint { index: covers.last_index, revision: covers.revision, compact_revision };
        let check = SnapshotCheck::begin(&self.integrity, generation, point, covers.next_position).await?;
        let rows = check.guard(self.rows_before(generation, covers.next_position));
        drop(no_deletions);

        let write = async {
            // An entry that was encrypted with a new key must not be written with an older one, or with none.
            self.registry.store.read().await?;

            let previous = last.checked.as_ref();
            let mut options = SnapshotOptions::for_database(self.metrics.db_bytes.load(Ordering::Relaxed));
            options.part_bytes_target = limit(options.part_bytes_target, 1 << 10);
            let written = write_snapshot(self.object_log.bucket(), spec, rows, previous, options).await;

            let (index, checked) = match written {
                // An earlier attempt succeeded although it appeared to fail.
                Err(WriteError::NotNewer { existing, .. }) => {
                    let checked =
                        check_snapshot(self.object_log.bucket(), &self.config.cluster_id, existing, previous).await;
                    (existing, checked.map_err(WriteError::from))
                }
                written => (covers.last_index, written),
            };

            match checked {
                Err(WriteError::NotChecked(NotChecked::Overtaken { index, other })) => {
                    tracing::info!(
                        event = "snapshot_overtaken",
                        index = index.0,
                        other = other.0,
                        "two nodes wrote snapshots concurrently: the next one is written in full"
                    );
                    Ok(None)
                }
                checked => checked.map(Some).map_err(|error| TaskError::Snapshot(index, Box::new(error))),
            }
        };

        // Abort if the state is replaced: the snapshot cannot succeed.
        let replaced = async {
            while may_continue_snapshot(&self.state.store, generation) {
                tokio::time::sleep(REPLACED_POLL_INTERVAL).await;
            }
        };
        let checked = tokio::select! {
            biased;
            written = write => written?,
            () = replaced => return Err(TaskError::ReplacedBySnapshot),
        };
        let Some(checked) = checked else { return Ok(None) };

        failpoint::hit("snapshot.manifest-written");
        self.metrics.snapshots.fetch_add(1, Ordering::Relaxed);
        self.record_newest(checked.manifest(), started);
        let took = started.elapsed();
        tracing::info!(
            event = "snapshot_written",
            index = checked.index().0,
            rows = checked.manifest().rows,
            seconds = took.as_secs_f64(),
            "snapshot written and read back"
        );

        let rest_until = Instant::now() + took * REST_FACTOR;
        Ok(Some(Last {
            covers: checked.manifest().covers(),
            key: self.key_of(checked.manifest().covers()).await?,
            rows: checked.manifest().rows,
            rows_bytes: checked.manifest().rows_bytes(),
            bytes,
            earlier_log_bytes: 0,
            at: started,
            rest_until,
            checked: Some(checked),
        }))
    }

    /// Waits until the object log's entries up to `covers` are durable and applied on this node. A replica may lag
    /// briefly, and entries that its Primary has not confirmed may not belong to the log.
    async fn catch_up(&self, covers: LogPoint) -> Result<(), TaskError> {
        let caught_up = async {
            self.state.wait_applied(covers.last_index).await?;
            self.local.wait_durable(covers.last_index).await
        };
        match tokio::time::timeout(CATCH_UP_TIMEOUT, caught_up).await {
            Ok(reached) => reached?,
            Err(_) => {
                return Err(TaskError::Missing(format!("entry {} has not reached this node yet", covers.last_index)));
            }
        }
        if self.log_thread.with(move |db| contains(db, &covers)).await? {
            return Ok(());
        }
        let index = covers.last_index;
        let term = covers.last_term;
        Err(TaskError::Missing(format!("entry {index} does not have term {term} on this node")))
    }

    /// Streams all rows of `state` below `end`, in order, including those that compaction deletes after this
    /// call. They are in the object log, and durable on this node.
    pub(crate) fn rows_before(
        &self,
        state: Generation,
        end: Position,
    ) -> impl Stream<Item = Result<Vec<Row>, TaskError>> + Send {
        futures::stream::try_unfold(self.local.readers.begin_stable_scan(end), move |scan| {
            let store = self.state.store.clone();
            async move {
                let reading = scan.clone();
                let read = netsy_runtime::spawn_blocking(move || throttled(|| read_rows(&reading)));
                let rows = read.await??;
                // The snapshot records this state's compaction revision. An installed snapshot may have compacted
                // further and removed rows.
                if !may_continue_snapshot(&store, state) {
                    return Err(TaskError::ReplacedBySnapshot);
                }
                Ok((!rows.is_empty()).then_some((rows, scan)))
            }
        })
    }
}

/// Section 6: a snapshot ends at a chunk that is known to be `uploaded`, however far the state is ahead.
fn snapshot_end(uploaded: LogPoint, store: &SharedStore) -> LogPoint {
    if is_mutant(Mutant::SnapshotPastObjectLog) {
        let store = store.read();
        let last_index = store.last_index();
        let last_term = store.last_term();
        let revision = store.head_revision();
        return LogPoint { last_index, last_term, next_position: store.next_position(), revision, ..uploaded };
    }
    uploaded
}

/// Reads the next batch of rows in several reads, each of which blocks others for less than a millisecond.
fn read_rows(scan: &localdb::StableScan) -> Result<Vec<Row>, localdb::Error> {
    let mut rows = Vec::with_capacity(READS_PER_BATCH * ROWS_PER_READ);
    for _ in 0..READS_PER_BATCH {
        let page = scan.next_rows(ROWS_PER_READ, BYTES_PER_READ)?;
        if page.is_empty() {
            break;
        }
        rows.extend(page);
        yield_point();
    }
    Ok(rows)
}
