//! Offers what a restore reads to the engine, and builds a snapshot beside the local database.

use super::loader::fact;
use crate::error::{LogStopped, StartError};
use crate::host::disk::Disk;
use crate::host::{blocking, failpoint};
use crate::log::entries::{engine_runs, runs_of};
use crate::log::progress::to_uploaded;
use crate::object_log::loader::{LoadEvents, Loader};
use crate::telemetry::outage::Call;
use crate::write::queue::{Payload, Snapshot};
use async_trait::async_trait;
use netsy_api::ids::{LogIndex, Position, Term};
use netsy_api::log::{Entry, Row};
use netsy_bucket::control::manifest::{SnapshotManifest, TermRun};
use netsy_bucket::format::{ChunkInfo, LogPoint};
use netsy_bucket::snapshot::restore::{RestoreError, RestoreSink, SinkError};
use netsy_localdb as localdb;
use netsy_protocol::event::{CallId, ChunkMeta, LocalSeq, LogPiece};
use netsy_protocol::reconcile::Run;
use netsy_runtime::low_priority::{at_low_priority, yield_point};
use netsy_runtime::simulation::limit;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;
/// How often progress is logged.
const PROGRESS_EVERY: Duration = Duration::from_secs(2);
/// Snapshot rows or entries added before yielding the CPU.
const ITEMS_PER_YIELD: usize = 8;
/// A log without a snapshot is also built beside the database from this size on, in stored bytes.
pub(super) const BUILT_FROM_BYTES: u64 = 1 << 20;

/// A snapshot, if any, and the log after it, built beside the database. Going through the database's write-ahead log
/// would write everything twice.
pub(super) struct Building {
    built: localdb::Restore,
    began: Instant,
    /// How much of the object log it contains.
    pub(super) covers: Covers,
}

pub(super) enum Covers {
    /// The rows of a snapshot at this point, with these term runs, are being added.
    Rows(LogPoint, Vec<TermRun>),
    Log(LogPoint),
}

impl Building {
    /// Call it once all of the snapshot's rows are added.
    fn end_rows(&mut self) -> Result<LogPoint, localdb::Error> {
        let (covers, runs) = match &self.covers {
            Covers::Log(covers) => return Ok(*covers),
            Covers::Rows(covers, runs) => (*covers, runs),
        };
        let mut first = LogIndex(1);
        let mut starts: Vec<localdb::TermRun> = Vec::with_capacity(runs.len());
        for run in runs {
            starts.push(localdb::TermRun { term: run.term, first_index: first });
            first = run.last_index.next();
        }
        let end = localdb::LogEnd {
            index: covers.last_index,
            term: starts.last().map_or(Term(0), |run| run.term),
            position: Position(covers.next_position.0 - 1),
            revision: covers.revision,
        };
        self.built.end_snapshot(end, starts)?;
        self.covers = Covers::Log(covers);
        Ok(covers)
    }

    /// Appends the next entries, which end at `end` in the object log.
    fn push(&mut self, entries: &[Arc<Entry>], end: LogPoint) -> Result<(), localdb::Error> {
        self.end_rows()?;
        let mut next = self.built.end().position.next();
        for batch in entries.chunks(ITEMS_PER_YIELD) {
            let mut positioned = Vec::with_capacity(batch.len());
            for entry in batch {
                positioned.push((next, entry.clone()));
                next = Position(next.0 + entry.mutations.len() as u64);
            }
            self.built.push_entries(&positioned)?;
            yield_point();
        }
        self.covers = Covers::Log(end);
        Ok(())
    }
}

/// After a snapshot has filled the disk, checks for free space first: each attempt would download, and pay for, as much
/// as the disk holds. The first attempt is not checked, because a compressing file system may fit more than it reports.
pub(super) async fn check_free_space(loader: &Loader, index: LogIndex, bytes: u64) -> Result<(), StartError> {
    let was_full = loader.progress.disk_full.load(Ordering::Relaxed);
    if !was_full || !Disk::of(&loader.data_dir).await.is_ok_and(|disk| disk.lacks(bytes)) {
        return Ok(());
    }
    Err(StartError::Local(format!(
        "the snapshot at entry {index} needs {} MiB on the disk of {}, which has less free: free space there",
        bytes.div_ceil(1 << 20),
        loader.data_dir.display()
    )))
}

/// Runs long blocking work on a low-priority thread.
async fn in_background<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, StartError> {
    blocking(|| at_low_priority(work)).await?.map_err(StartError::Thread)
}

/// Passes the loaded object log to the engine, one part at a time.
pub(super) struct EngineSink<'a, 'c> {
    loader: &'a Loader,
    driver: &'a dyn LoadEvents,
    call: CallId,
    /// Tracks the wait for the next part from the bucket.
    pub(super) waiting: &'a mut Call<'c>,
    pub(super) building: Option<Building>,
    /// The local log already reaches the snapshot, so its rows are not needed.
    skips_rows: bool,
    pub(super) rows: u64,
    pub(super) entries: u64,
    /// The last local operation that resulted from an offered part.
    last_local: Option<LocalSeq>,
    logged_at: Instant,
    pub(super) error: Option<StartError>,
}

impl<'a, 'c> EngineSink<'a, 'c> {
    pub(super) fn new(loader: &'a Loader, driver: &'a dyn LoadEvents, call: CallId, waiting: &'a mut Call<'c>) -> Self {
        Self {
            loader,
            driver,
            call,
            waiting,
            building: None,
            skips_rows: false,
            rows: 0,
            entries: 0,
            last_local: None,
            logged_at: Instant::now(),
            error: None,
        }
    }

    /// Resumes waiting for the bucket after a part is processed, and records any error.
    fn finish_part(&mut self, result: Result<(), StartError>) -> Result<(), SinkError> {
        self.waiting.restart();
        result.map_err(|error| {
            let text = SinkError(error.to_string());
            self.error = Some(error);
            text
        })
    }

    /// The sink's own error if it has one, otherwise the restore's.
    pub(super) fn into_error(self, error: RestoreError) -> StartError {
        self.error.unwrap_or(StartError::Restore(error))
    }

    /// Starts to build a new database: from `snapshot`, unless the local log has its last entry, or from a long object
    /// log if the local database is empty. Otherwise the entries go to the live database.
    pub(super) async fn begin(
        &mut self,
        snapshot: Option<&SnapshotManifest>,
        log_bytes: u64,
    ) -> Result<(), StartError> {
        // Drop any previous build first: it uses the same path on disk.
        self.building = None;
        self.rows = 0;
        self.entries = 0;
        failpoint::hit("restore.begun");

        let Some(manifest) = snapshot else {
            let is_empty = |db: &mut localdb::Writer| db.end() == localdb::LogEnd::EMPTY;
            // After a full disk, write through the database instead, which keeps its progress and waits for free space.
            let may_fit = !self.loader.progress.disk_full.load(Ordering::Relaxed);
            let is_long = log_bytes >= limit(BUILT_FROM_BYTES, 2 << 10);
            if is_long && may_fit && self.loader.log_thread.with(is_empty).await? {
                tracing::info!(event = "restore_from_log_begun", "restoring from the object log alone");
                let built = self.loader.log_thread.with(|db| db.begin_restore()).await??;
                self.building = Some(Building { built, began: Instant::now(), covers: Covers::Log(LogPoint::START) });
            }
            return Ok(());
        };

        let index = manifest.last_index;
        let term = manifest.runs.last().map(|run| run.term);
        let local_term = self.loader.log_thread.with(move |db| db.term_at(index)).await?;
        self.skips_rows = local_term.is_some() && local_term == term;

        if !self.skips_rows {
            // This checks only if an earlier attempt has filled the disk.
            check_free_space(self.loader, index, manifest.rows_bytes()).await?;
            tracing::info!(
                event = "restore_begun",
                snapshot = index.0,
                rows = manifest.rows,
                "restoring from a snapshot"
            );
            self.begin_rows(manifest.covers(), manifest.runs.clone()).await?;
        }
        Ok(())
    }

    /// Starts to build the snapshot that ends at `covers`.
    pub(super) async fn begin_rows(&mut self, covers: LogPoint, runs: Vec<TermRun>) -> Result<(), StartError> {
        let built = self.loader.log_thread.with(|db| db.begin_restore()).await??;
        self.building = Some(Building { built, began: Instant::now(), covers: Covers::Rows(covers, runs) });
        Ok(())
    }

    pub(super) async fn rows(&mut self, rows: Vec<Row>) -> Result<(), StartError> {
        let Some(mut building) = self.building.take() else { return Ok(()) };
        self.rows += rows.len() as u64;
        let pushed = in_background(move || {
            for batch in rows.chunks(ITEMS_PER_YIELD) {
                building.built.push_rows(batch)?;
                yield_point();
            }
            Ok::<_, localdb::Error>(building)
        });
        self.building = Some(pushed.await??);
        self.log_progress();
        Ok(())
    }

    /// Offers the completed build to the engine, which decides whether to install it.
    pub(super) async fn install(&mut self) -> Result<(), StartError> {
        let Some(mut building) = self.building.take() else { return Ok(()) };
        let began = building.began;
        let ready = blocking(move || {
            let covers = building.end_rows()?;
            // Detect a full disk now, while the build can be abandoned: the engine relies on what it accepts.
            building.built.flush()?;
            Ok::<_, localdb::Error>((building.built, covers))
        });
        let (built, covers) = ready.await??;
        let runs = engine_runs(built.term_runs(), built.end().index)?;
        let payload = Payload {
            snapshot: Some(Box::new(Snapshot { built, uploaded: to_uploaded(&covers), began })),
            ..Payload::default()
        };
        self.offer(LogPiece::Snapshot { covers: fact(&covers), runs }, payload).await
    }

    /// Adds `entries` to the database that is being built, if any, and otherwise offers them to the engine.
    /// Returns before offered entries are durable: [`stored`](Self::stored) waits for that.
    pub(super) async fn entries(
        &mut self,
        entries: &[Arc<Entry>],
        chunks: &[ChunkInfo],
        end: &LogPoint,
    ) -> Result<(), StartError> {
        self.entries += entries.len() as u64;
        self.log_progress();

        if let Some(mut building) = self.building.take() {
            let entries = entries.to_vec();
            let end = *end;
            self.building = Some(in_background(move || building.push(&entries, end).map(|()| building)).await??);
            return Ok(());
        }

        if let Some(local) = self.loader.local.term_starts.conflict_in(entries) {
            self.driver.term_reused(self.call, local);
            return Err(StartError::Local(format!("the object log has another term {} than this node", local.term)));
        }

        let prev_index = LogIndex(end.last_index.0 - entries.len() as u64);
        let prev_term = if entries.is_empty() {
            end.last_term
        } else {
            // Ask the engine, because the database may be a few parts behind.
            self.driver.term_at(prev_index).unwrap_or_default()
        };

        let runs = runs_of(entries);
        let chunks = chunks
            .iter()
            .map(|chunk| ChunkMeta { seq: chunk.seq, term: chunk.term, last_index: chunk.last_index })
            .collect();
        let prev = Run { term: prev_term, last_index: prev_index };
        let payload = Payload { entries: entries.to_vec(), ..Payload::default() };
        self.offer(LogPiece::Chunks { chunks, prev, runs }, payload).await
    }

    /// Offers a part to the engine. Accepted entries are stored while the next parts are read, many per sync, with the
    /// same queue limit as a replication stream.
    async fn offer(&mut self, piece: LogPiece, payload: Payload) -> Result<(), StartError> {
        // Once the node has ended, the queue never drains and the data is not needed.
        tokio::select! {
            biased;
            () = self.loader.host.wait_ended() => return Err(LogStopped.into()),
            () = self.loader.log_thread.queue.wait_for_space() => {}
        }
        let last = self.driver.offer(self.call, piece, payload);
        self.last_local = last.or(self.last_local);
        Ok(())
    }

    /// Waits until everything that the engine accepted is durable.
    pub(super) async fn stored(&mut self) -> Result<(), StartError> {
        match self.last_local {
            Some(last) => Ok(self.loader.log_thread.wait_durable(last).await?),
            None => Ok(()),
        }
    }

    fn log_progress(&mut self) {
        if self.logged_at.elapsed() >= PROGRESS_EVERY {
            self.logged_at = Instant::now();
            tracing::info!(
                event = "restore_progress",
                rows = self.rows,
                entries = self.entries,
                "reading the object log"
            );
        }
    }
}

#[async_trait]
impl RestoreSink for EngineSink<'_, '_> {
    async fn begin(&mut self, snapshot: Option<&SnapshotManifest>, log_bytes: u64) -> Result<(), SinkError> {
        self.waiting.responded();
        let begun = self.begin(snapshot, log_bytes).await;
        self.finish_part(begun)
    }

    async fn rows(&mut self, rows: Vec<Row>) -> Result<(), SinkError> {
        self.waiting.responded();
        let taken = self.rows(rows).await;
        self.finish_part(taken)
    }

    async fn entries(&mut self, entries: &[Arc<Entry>], chunks: &[ChunkInfo], end: &LogPoint) -> Result<(), SinkError> {
        self.waiting.responded();
        let taken = self.entries(entries, chunks, end).await;
        if taken.is_ok() && self.building.is_none() {
            // If this attempt fails or is cancelled, the next one resumes here.
            self.loader.local.observe_uploaded(*end);
        }
        self.finish_part(taken)
    }
}
