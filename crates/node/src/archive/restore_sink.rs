//! Offers what a restore reads to the engine, and builds a snapshot beside the local database.

use super::loader::fact;
use crate::archive::loader::{LoadEvents, Loader};
use crate::error::{LogStopped, StartError};
use crate::host::disk::Disk;
use crate::host::{blocking, failpoint};
use crate::log::entries::{engine_runs, runs_of};
use crate::log::progress::to_uploaded;
use crate::telemetry::outage::Call;
use crate::write::queue::{Payload, Snapshot};
use async_trait::async_trait;
use netsy_api::ids::{LogIndex, Position, Term};
use netsy_api::log::{Entry, Row};
use netsy_localdb as localdb;
use netsy_objects::format::ChunkInfo;
use netsy_objects::low_priority::{at_low_priority, give_way};
use netsy_objects::manifest::SnapshotManifest;
use netsy_objects::object_log::LogPoint;
use netsy_objects::restore::{RestoreError, RestoreSink, SinkError};
use netsy_protocol::event::{CallId, ChunkFact, LocalSeq, LogPiece};
use netsy_protocol::reconcile::Run;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
/// How often progress is logged.
const PROGRESS_EVERY: Duration = Duration::from_secs(2);
/// So many rows of a snapshot, or entries, are added before others may have the processor.
const ADDED_AT_A_STRETCH: usize = 8;
/// A log without a snapshot that takes more is built in the same way, in bytes as stored.
pub(super) const BUILT_FROM_BYTES: u64 = 1 << 20;

/// A snapshot, if there is one, and the log after it, that are being built beside the database: through the database's own log everything
/// would be written twice.
pub(super) struct Building {
    built: localdb::Restore,
    /// Up to where the object log is in it.
    pub(super) covers: Covers,
}

pub(super) enum Covers {
    /// The rows of this snapshot are being added.
    Rows(Box<SnapshotManifest>),
    Log(LogPoint),
}

impl Building {
    /// The snapshot's rows are all there.
    fn end_rows(&mut self) -> Result<LogPoint, localdb::Error> {
        let manifest = match &self.covers {
            Covers::Log(covers) => return Ok(*covers),
            Covers::Rows(manifest) => manifest,
        };
        let mut first = LogIndex(1);
        let mut starts: Vec<localdb::TermRun> = Vec::with_capacity(manifest.runs.len());
        for run in &manifest.runs {
            starts.push(localdb::TermRun { term: run.term, first_index: first });
            first = run.last_index.next();
        }
        let end = localdb::LogEnd {
            index: manifest.last_index,
            term: starts.last().map_or(Term(0), |run| run.term),
            position: Position(manifest.next_position.0 - 1),
            revision: manifest.revision,
        };
        let covers = manifest.covers();
        self.built.end_snapshot(end, starts)?;
        self.covers = Covers::Log(covers);
        Ok(covers)
    }

    /// Adds entries that follow, up to `end` in the object log.
    fn push(&mut self, entries: &[Arc<Entry>], end: LogPoint) -> Result<(), localdb::Error> {
        self.end_rows()?;
        let mut next = self.built.end().position.next();
        for few in entries.chunks(ADDED_AT_A_STRETCH) {
            let mut placed = Vec::with_capacity(few.len());
            for entry in few {
                placed.push((next, entry.clone()));
                next = Position(next.0 + entry.mutations.len() as u64);
            }
            self.built.push_entries(&placed)?;
            give_way();
        }
        self.covers = Covers::Log(end);
        Ok(())
    }
}

/// Once a snapshot did not fit, none is read before there is room for it: each try would read, and pay for, as much as the disk
/// takes. Not before, as a file system that compresses may take what seems too much.
async fn check_room(loader: &Loader, manifest: &SnapshotManifest) -> Result<(), StartError> {
    let bytes = manifest.rows_bytes();
    let was_full = loader.progress.no_room.load(Ordering::Relaxed);
    if !was_full || !Disk::of(&loader.data_dir).await.is_ok_and(|disk| disk.lacks(bytes)) {
        return Ok(());
    }
    Err(StartError::Local(format!(
        "the snapshot at entry {} needs {} MiB on the disk of {}, which has less free: free space there",
        manifest.last_index,
        bytes.div_ceil(1 << 20),
        loader.data_dir.display()
    )))
}

/// Runs something that blocks, and takes long, where it holds up nothing else.
async fn aside<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, StartError> {
    blocking(|| at_low_priority(work)).await?.map_err(StartError::Thread)
}

/// Offers to the engine what is read, part by part.
pub(super) struct EngineSink<'a, 'c> {
    loader: &'a Loader,
    driver: &'a dyn LoadEvents,
    call: CallId,
    /// Until the next part is read.
    pub(super) waiting: &'a mut Call<'c>,
    pub(super) building: Option<Building>,
    /// Rows of the snapshot are not wanted: the own log reaches it.
    skips_rows: bool,
    pub(super) rows: u64,
    pub(super) entries: u64,
    /// The last local operation that the engine wanted of it.
    last_local: Option<LocalSeq>,
    told: Instant,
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
            told: Instant::now(),
            error: None,
        }
    }

    /// A part that was read is worked on no more: the next one is read.
    fn keep(&mut self, result: Result<(), StartError>) -> Result<(), SinkError> {
        self.waiting.again();
        result.map_err(|error| {
            let text = SinkError(error.to_string());
            self.error = Some(error);
            text
        })
    }

    /// The error that the sink met, or else what the restore itself said.
    pub(super) fn unwrap(self, error: RestoreError) -> StartError {
        self.error.unwrap_or(StartError::Restore(error))
    }

    pub(super) async fn begin(
        &mut self,
        snapshot: Option<&SnapshotManifest>,
        log_bytes: u64,
    ) -> Result<(), StartError> {
        // What was built before, if anything, goes first: it has the same place on disk.
        self.building = None;
        (self.rows, self.entries) = (0, 0);
        failpoint::hit("restore.begun");
        let Some(manifest) = snapshot else {
            let empty = |db: &mut localdb::Writer| db.end() == localdb::LogEnd::EMPTY;
            // What did not fit goes through the database's own log, which keeps what it has, and waits for room.
            let fits = !self.loader.progress.no_room.load(Ordering::Relaxed);
            if log_bytes >= BUILT_FROM_BYTES && fits && self.loader.log_thread.with(empty).await? {
                tracing::info!(event = "restore_from_log_begun", "restoring from the object log alone");
                let built = self.loader.log_thread.with(|db| db.begin_restore()).await??;
                self.building = Some(Building { built, covers: Covers::Log(LogPoint::START) });
            }
            return Ok(());
        };
        let (index, term) = (manifest.last_index, manifest.runs.last().map(|run| run.term));
        let held = self.loader.log_thread.with(move |db| db.term_at(index)).await?;
        self.skips_rows = held.is_some() && held == term;
        if !self.skips_rows {
            check_room(self.loader, manifest).await?;
            tracing::info!(
                event = "restore_begun",
                snapshot = index.0,
                rows = manifest.rows,
                "restoring from a snapshot"
            );
            let built = self.loader.log_thread.with(|db| db.begin_restore()).await??;
            self.building = Some(Building { built, covers: Covers::Rows(Box::new(manifest.clone())) });
        }
        Ok(())
    }

    async fn rows(&mut self, rows: Vec<Row>) -> Result<(), StartError> {
        let Some(mut building) = self.building.take() else { return Ok(()) };
        self.rows += rows.len() as u64;
        let pushed = aside(move || {
            for few in rows.chunks(ADDED_AT_A_STRETCH) {
                building.built.push_rows(few)?;
                give_way();
            }
            Ok::<_, localdb::Error>(building)
        });
        self.building = Some(pushed.await??);
        self.tell();
        Ok(())
    }

    /// What was built is whole: the engine says whether it is needed.
    pub(super) async fn install(&mut self) -> Result<(), StartError> {
        let Some(mut building) = self.building.take() else { return Ok(()) };
        let ready = blocking(move || {
            let covers = building.end_rows()?;
            // A disk that has no room for it is met now, while it can be given up: the engine counts on what it takes.
            building.built.flush()?;
            Ok::<_, localdb::Error>((building.built, covers))
        });
        let (built, covers) = ready.await??;
        let runs = engine_runs(built.term_runs(), built.end().index)?;
        let payload =
            Payload { entries: vec![], snapshot: Some(Box::new(Snapshot { built, uploaded: to_uploaded(&covers) })) };
        self.offer(LogPiece::Snapshot { covers: fact(&covers), runs }, payload).await
    }

    pub(super) async fn entries(
        &mut self,
        entries: &[Arc<Entry>],
        chunks: &[ChunkInfo],
        end: &LogPoint,
    ) -> Result<(), StartError> {
        self.entries += entries.len() as u64;
        self.tell();
        if let Some(mut building) = self.building.take() {
            let (entries, end) = (entries.to_vec(), *end);
            self.building = Some(aside(move || building.push(&entries, end).map(|()| building)).await??);
            return Ok(());
        }
        let before = LogIndex(end.last_index.0 - entries.len() as u64);
        let prev_term = if entries.is_empty() {
            end.last_term
        } else {
            // Of the log as it was accepted: the database may be a few pieces behind.
            self.driver.term_at(before).unwrap_or_default()
        };
        let runs = runs_of(entries);
        let chunks = chunks
            .iter()
            .map(|chunk| ChunkFact { seq: chunk.seq, term: chunk.term, last_index: chunk.last_index })
            .collect();
        let prev = Run { term: prev_term, last_index: before };
        let payload = Payload { entries: entries.to_vec(), snapshot: None };
        self.offer(LogPiece::Chunks { chunks, prev, runs }, payload).await
    }

    /// Gives a part to the engine. What it wants of it is stored while the next ones are read, many with one sync; so much
    /// may wait for that as of a Primary's stream.
    async fn offer(&mut self, piece: LogPiece, payload: Payload) -> Result<(), StartError> {
        // Once the node ended nobody makes room, nor wants what is read.
        tokio::select! {
            biased;
            () = self.loader.host.wait_ended() => return Err(LogStopped.into()),
            () = self.loader.log_thread.queue.wait_for_space() => {}
        }
        let last = self.driver.offer(self.call, piece, payload);
        self.last_local = last.or(self.last_local);
        Ok(())
    }

    /// Waits until all that was wanted is stored.
    pub(super) async fn stored(&mut self) -> Result<(), StartError> {
        match self.last_local {
            Some(last) => Ok(self.loader.log_thread.wait_durable(last).await?),
            None => Ok(()),
        }
    }

    fn tell(&mut self) {
        if self.told.elapsed() >= PROGRESS_EVERY {
            self.told = Instant::now();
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
        self.waiting.answered();
        let begun = self.begin(snapshot, log_bytes).await;
        self.keep(begun)
    }

    async fn rows(&mut self, rows: Vec<Row>) -> Result<(), SinkError> {
        self.waiting.answered();
        let taken = self.rows(rows).await;
        self.keep(taken)
    }

    async fn entries(&mut self, entries: &[Arc<Entry>], chunks: &[ChunkInfo], end: &LogPoint) -> Result<(), SinkError> {
        self.waiting.answered();
        let taken = self.entries(entries, chunks, end).await;
        if taken.is_ok() && self.building.is_none() {
            // Should this try come to nothing, or be broken off, the next one goes on from here.
            self.loader.local.observe_uploaded(*end);
        }
        self.keep(taken)
    }
}
