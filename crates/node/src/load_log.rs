//! The engine's calls to the object log: loading it into the local database, sealing it (R4, R7, section 5).
//!
//! Each part that was read is offered to the engine before it is stored; the engine says what of it is to be stored,
//! and whether anything goes.

use crate::failpoint;
use crate::local_queue::{Brought, Snapshot};
use crate::log_thread::{Gone, before_entry};
use crate::node::Inner;
use crate::silence::Call;
use crate::start::{StartError, blocking, engine_runs};
use crate::store_calls::{failed, settle};
use crate::uploader::ChunkWriter;
use async_trait::async_trait;
use netsy_api::ids::{ChunkSeq, LogIndex, Position, Term};
use netsy_api::log::{Entry, Row};
use netsy_localdb as localdb;
use netsy_objects::format::ChunkInfo;
use netsy_objects::keys;
use netsy_objects::log_reader::LogPiece as ReadPiece;
use netsy_objects::low_priority::{Awaited, at_low_priority, give_way};
use netsy_objects::manifest::SnapshotManifest;
use netsy_objects::object_log::{Created, LogListing, LogPoint, NewChunk};
use netsy_objects::restore::{CaughtUp, RestoreError, RestoreSink, SinkError, catch_up, listed_after, restore};
use netsy_protocol::event::{CallId, ChunkFact, Event, LocalSeq, LogPiece, StoreResult};
use netsy_protocol::reconcile::Run;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// How often progress is logged.
const PROGRESS_EVERY: Duration = Duration::from_secs(2);
/// So many rows of a snapshot, or entries, are added before others may have the processor.
const ADDED_AT_A_STRETCH: usize = 8;
/// Pauses before what was refused is loaded again. Somebody has to mend it, and each try reads everything before it.
const REFUSED_PAUSE: Duration = Duration::from_millis(100);
const REFUSED_PAUSE_MAX: Duration = Duration::from_secs(5);
/// A LIST that was begun ahead longer ago tells of what was, and is not used.
const AHEAD_AGE_MAX: Duration = Duration::from_secs(1);
/// One that is not there so long after the take-over began may hang, and a new one is begun.
const AHEAD_WAIT_MAX: Duration = Duration::from_millis(500);

/// Where the object log was last seen to end, and the seal put there.
#[derive(Default)]
pub(crate) struct LogState {
    loaded: Mutex<Option<LogPoint>>,
    seal: Mutex<Option<(NewChunk, LogPoint)>>,
    /// How long loading waits since it was refused.
    pause: Mutex<Duration>,
    /// The last snapshot that was read did not fit on the disk.
    no_room: AtomicBool,
    /// What the last load that failed was refused by is this node's own database, and not the bucket.
    refused_here: AtomicBool,
    ahead: Mutex<Option<Ahead>>,
}

/// A LIST that began before the take-over that it is for.
struct Ahead {
    begun: Instant,
    /// With the chunk that it begins after.
    listing: oneshot::Receiver<(ChunkSeq, LogListing)>,
}

impl LogState {
    /// How long to wait before a load that came to `result` is said to be over.
    pub(crate) fn pause_after(&self, result: &StoreResult) -> Duration {
        let mut pause = self.pause.lock();
        let refused = matches!(result, StoreResult::Refused(_));
        *pause = if refused { (*pause * 2).clamp(REFUSED_PAUSE, REFUSED_PAUSE_MAX) } else { Duration::ZERO };
        *pause
    }

    /// Whether a load that was refused was so by this node's own database.
    pub(crate) fn is_refused_here(&self) -> bool {
        self.refused_here.load(Ordering::Relaxed)
    }

    /// The place after the seal `seq`, if that is what was sealed last.
    pub(crate) fn sealed(&self, seq: ChunkSeq) -> Option<LogPoint> {
        self.seal.lock().as_ref().map(|(_, after)| *after).filter(|after| after.seq == seq)
    }
}

/// The point up to which this database is known to equal the object log; `None`: not known.
pub(crate) fn known_point(db: &localdb::Writer, readers: &localdb::Readers) -> Result<Option<LogPoint>, StartError> {
    let (end, uploaded) = (db.end(), db.progress().uploaded);
    if uploaded.seq.0 == 0 {
        return Ok((end == localdb::LogEnd::EMPTY).then_some(LogPoint::START));
    }
    // A log that was cut since then is no continuation of it, and one whose rows are gone does not tell.
    if uploaded.index > end.index || uploaded.index < db.progress().partial_through {
        return Ok(None);
    }
    let (next_position, revision) = if uploaded.index == end.index {
        (end.position.next(), end.revision)
    } else {
        match readers.entries_from(uploaded.index.next(), 1)?.first() {
            Some((first, entry)) => before_entry(*first, entry),
            None => return Ok(None),
        }
    };
    Ok(Some(LogPoint {
        seq: uploaded.seq,
        term: uploaded.term,
        last_index: uploaded.index,
        last_term: db.term_at(uploaded.index).unwrap_or_default(),
        next_position,
        revision,
    }))
}

/// Whether a database holds what the object log holds up to `point`: entries are the same by index and term.
pub(crate) fn fits(db: &localdb::Writer, point: &LogPoint) -> bool {
    point.last_index <= db.end().index
        && (point.last_index.0 == 0 || db.term_at(point.last_index) == Some(point.last_term))
}

/// How far the object log goes, as the database notes it beside what it commits.
pub(crate) fn uploaded(point: &LogPoint) -> localdb::Uploaded {
    localdb::Uploaded { seq: point.seq, term: point.term, index: point.last_index }
}

/// The newest point known, in memory or in the database, up to which the own log is the object log.
async fn newest_known_point(node: &Inner) -> Result<Option<LogPoint>, StartError> {
    let (tail, readers) = (node.tail(), node.readers.clone());
    node.thread
        .with(move |db| {
            let noted = known_point(db, &readers)?;
            let tail = (tail.seq.0 > 0 && fits(db, &tail)).then_some(tail);
            Ok(noted.into_iter().chain(tail).max_by_key(|point| point.seq))
        })
        .await?
}

/// Begins the first LIST of a take-over that is likely to follow (decision 0012).
pub(crate) fn list_ahead(node: &Arc<Inner>) {
    let (found, listing) = oneshot::channel();
    *node.driver.log_state.ahead.lock() = Some(Ahead { begun: Instant::now(), listing });
    let lister = node.clone();
    node.spawn("the LIST of a take-over", async move {
        let list = async {
            let Some(from) = newest_known_point(&lister).await? else { return Ok(None) };
            let after = listed_after(from.seq);
            Ok(Some((after, lister.log.list_chunks(after).await?)))
        };
        let listed: Result<_, StartError> = list.await;
        match listed {
            // An error: the take-over did not wait for it.
            Ok(Some(listing)) => drop(found.send(listing)),
            Ok(None) => {}
            // The take-over makes one of its own, and says what comes of that.
            Err(error) => tracing::debug!(%error, "could not list the object log ahead of a takeover"),
        }
    });
}

/// What the LIST that was begun ahead came to, if it is of any use.
async fn listed_ahead(node: &Inner, from: ChunkSeq) -> Option<LogListing> {
    let ahead = node.driver.log_state.ahead.lock().take()?;
    if ahead.begun.elapsed() > AHEAD_AGE_MAX {
        return None;
    }
    let (after, listing) = tokio::time::timeout(AHEAD_WAIT_MAX, ahead.listing).await.ok()?.ok()?;
    Some(listing).filter(|_| after <= listed_after(from))
}

/// To be kept while this node restores: the whole cluster waits for a Primary that takes over.
pub(crate) fn awaited(node: &Inner) -> Option<Awaited> {
    node.ask_engine(|engine, now| engine.elected_for(now)).map(|_| Awaited::begin())
}

/// Reads what the local database lacks of the object log.
pub(crate) async fn load_log(node: &Arc<Inner>, call: CallId) -> StoreResult {
    let _awaited = awaited(node);
    let mut waiting = node.driver.calls.log.call();
    let began = Instant::now();
    let loaded = load(node, call, &mut waiting).await;
    node.metrics.log_reads.ended(began, &loaded);
    settle(&mut waiting, loaded.as_ref().err());
    let state = &node.driver.log_state;
    match loaded {
        Ok(point) => {
            state.no_room.store(false, Ordering::Relaxed);
            *state.loaded.lock() = Some(point);
            node.saw_tail(point);
            failpoint::hit("start.adopted");
            StoreResult::Loaded((point.seq.0 > 0).then(|| fact(&point)))
        }
        // Nothing is wrong with what it reads, nor with where it stores that.
        Err(StartError::Local(why)) if node.is_ended() => {
            tracing::debug!(%why, "stopped reading the object log");
            StoreResult::Unknown
        }
        Err(error) => {
            let here = matches!(error, StartError::Database(_) | StartError::Local(_) | StartError::Thread(_));
            state.refused_here.store(here, Ordering::Relaxed);
            match &error {
                StartError::Diverged(why) => node.halt(why.clone()),
                StartError::Database(error) if error.is_disk_full() => state.no_room.store(true, Ordering::Relaxed),
                _ => {}
            }
            failed(error)
        }
    }
}

fn fact(point: &LogPoint) -> ChunkFact {
    ChunkFact { seq: point.seq, term: point.term, last_index: point.last_index }
}

async fn load(node: &Arc<Inner>, call: CallId, waiting: &mut Call<'_>) -> Result<LogPoint, StartError> {
    // An empty database begins with the newest snapshot.
    let from = newest_known_point(node).await?.filter(|from| from.seq.0 > 0);
    if let Some(from) = from {
        let mut sink = EngineSink::new(node, call, waiting);
        let listed = listed_ahead(node, from.seq).await;
        // A snapshot is a place to go on from only where both logs are known to be the same.
        match catch_up(&node.log, from, from.last_index, listed, &mut sink).await {
            Ok(CaughtUp::End(point)) => {
                sink.stored().await?;
                return Ok(point);
            }
            Ok(CaughtUp::NeedsSnapshot) => {}
            Ok(CaughtUp::Shorter) => {
                return Err(StartError::Diverged(format!(
                    "the object log ends before chunk {}, which this node knows was written: check the bucket and \
                     storage.key_prefix",
                    from.seq
                )));
            }
            Err(error) => return Err(sink.unwrap(error)),
        }
    }
    let started = Instant::now();
    let mut sink = EngineSink::new(node, call, waiting);
    let restored = match restore(&node.log, &mut sink).await {
        Ok(restored) => restored,
        Err(error) => {
            // What was read of the log counts: the next try goes on from there.
            if sink.error.is_none()
                && sink.building.as_ref().is_some_and(|building| matches!(building.covers, Covers::Log(_)))
            {
                sink.install().await?;
                sink.stored().await?;
            }
            return Err(sink.unwrap(error));
        }
    };
    for wrong in &restored.passed_over {
        tracing::warn!(
            event = "object_wrong_in_restore",
            %wrong,
            "an object in the bucket is corrupt; the state was restored without it"
        );
    }
    // What takes time from here on is this node's disk.
    sink.waiting.answered();
    sink.install().await?;
    sink.stored().await?;
    if sink.rows + sink.entries > 0 {
        tracing::info!(
            event = "restore_done",
            rows = sink.rows,
            entries = sink.entries,
            seconds = started.elapsed().as_secs_f64(),
            "restored from the bucket"
        );
    }
    failpoint::hit("restore.loaded");
    Ok(restored.end)
}

/// A log without a snapshot that takes more is built in the same way, in bytes as stored.
const BUILT_FROM_BYTES: u64 = 1 << 20;

/// A snapshot, if there is one, and the log after it, that are being built beside the database: through the database's own log everything
/// would be written twice.
struct Building {
    built: localdb::Restore,
    /// Up to where the object log is in it.
    covers: Covers,
}

enum Covers {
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
async fn check_room(node: &Inner, manifest: &SnapshotManifest) -> Result<(), StartError> {
    let bytes = manifest.rows_bytes();
    if !node.driver.log_state.no_room.load(Ordering::Relaxed) || node.has_room(bytes).await {
        return Ok(());
    }
    Err(StartError::Local(format!(
        "the snapshot at entry {} needs {} MiB on the disk of {}, which has less free: free space there",
        manifest.last_index,
        bytes.div_ceil(1 << 20),
        node.config.data_dir.display()
    )))
}

/// Runs something that blocks, and takes long, where it holds up nothing else.
async fn aside<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, StartError> {
    blocking(|| at_low_priority(work)).await?.map_err(StartError::Thread)
}

/// Offers to the engine what is read, part by part.
struct EngineSink<'a, 'c> {
    node: &'a Arc<Inner>,
    call: CallId,
    /// Until the next part is read.
    waiting: &'a mut Call<'c>,
    building: Option<Building>,
    /// Rows of the snapshot are not wanted: the own log reaches it.
    skips_rows: bool,
    rows: u64,
    entries: u64,
    /// The last local operation that the engine wanted of it.
    last_local: Option<LocalSeq>,
    told: Instant,
    error: Option<StartError>,
}

impl<'a, 'c> EngineSink<'a, 'c> {
    fn new(node: &'a Arc<Inner>, call: CallId, waiting: &'a mut Call<'c>) -> Self {
        Self {
            node,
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
    fn unwrap(self, error: RestoreError) -> StartError {
        self.error.unwrap_or(StartError::Restore(error))
    }

    async fn begin(&mut self, snapshot: Option<&SnapshotManifest>, log_bytes: u64) -> Result<(), StartError> {
        // What was built before, if anything, goes first: it has the same place on disk.
        self.building = None;
        (self.rows, self.entries) = (0, 0);
        failpoint::hit("restore.begun");
        let Some(manifest) = snapshot else {
            let empty = |db: &mut localdb::Writer| db.end() == localdb::LogEnd::EMPTY;
            // What did not fit goes through the database's own log, which keeps what it has, and waits for room.
            let fits = !self.node.driver.log_state.no_room.load(Ordering::Relaxed);
            if log_bytes >= BUILT_FROM_BYTES && fits && self.node.thread.with(empty).await? {
                tracing::info!(event = "restore_from_log_begun", "restoring from the object log alone");
                let built = self.node.thread.with(|db| db.begin_restore()).await??;
                self.building = Some(Building { built, covers: Covers::Log(LogPoint::START) });
            }
            return Ok(());
        };
        let (index, term) = (manifest.last_index, manifest.runs.last().map(|run| run.term));
        let held = self.node.thread.with(move |db| db.term_at(index)).await?;
        self.skips_rows = held.is_some() && held == term;
        if !self.skips_rows {
            check_room(self.node, manifest).await?;
            tracing::info!(
                event = "restore_begun",
                snapshot = index.0,
                rows = manifest.rows,
                "restoring from a snapshot"
            );
            let built = self.node.thread.with(|db| db.begin_restore()).await??;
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
    async fn install(&mut self) -> Result<(), StartError> {
        let Some(mut building) = self.building.take() else { return Ok(()) };
        let ready = blocking(move || {
            let covers = building.end_rows()?;
            // A disk that has no room for it is met now, while it can be given up: the engine counts on what it takes.
            building.built.flush()?;
            Ok::<_, localdb::Error>((building.built, covers))
        });
        let (built, covers) = ready.await??;
        let runs = engine_runs(built.term_runs(), built.end().index)?;
        let brought =
            Brought { entries: vec![], snapshot: Some(Box::new(Snapshot { built, uploaded: uploaded(&covers) })) };
        self.offer(LogPiece::Snapshot { covers: fact(&covers), runs }, brought).await
    }

    async fn entries(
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
            self.node.ask_engine(|engine, _| engine.term_at(before)).unwrap_or_default()
        };
        let mut runs: Vec<Run> = Vec::new();
        for entry in entries {
            match runs.last_mut() {
                Some(run) if run.term == entry.term => run.last_index = entry.index,
                _ => runs.push(Run { term: entry.term, last_index: entry.index }),
            }
        }
        let chunks = chunks
            .iter()
            .map(|chunk| ChunkFact { seq: chunk.seq, term: chunk.term, last_index: chunk.last_index })
            .collect();
        let prev = Run { term: prev_term, last_index: before };
        let brought = Brought { entries: entries.to_vec(), snapshot: None };
        self.offer(LogPiece::Chunks { chunks, prev, runs }, brought).await
    }

    /// Gives a part to the engine. What it wants of it is stored while the next ones are read, many with one sync; so much
    /// may wait for that as of a Primary's stream.
    async fn offer(&mut self, piece: LogPiece, brought: Brought) -> Result<(), StartError> {
        // Once the node ended nobody makes room, nor wants what is read.
        tokio::select! {
            biased;
            () = self.node.wait_ended() => return Err(Gone.into()),
            () = self.node.driver.locals.room() => {}
        }
        let event = Event::LogPiece { call: self.call, piece };
        let (_, last) = self.node.engine_with(brought, |engine, now| engine.handle(now, event));
        self.last_local = last.or(self.last_local);
        Ok(())
    }

    /// Waits until all that was wanted is stored.
    async fn stored(&mut self) -> Result<(), StartError> {
        match self.last_local {
            Some(last) => Ok(self.node.local_done_through(last).await?),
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
            self.node.saw_tail(*end);
        }
        self.keep(taken)
    }
}

/// R4: creates the seal at the number after the log's end.
pub(crate) async fn create_seal(node: &Arc<Inner>, call: CallId, seq: ChunkSeq, term: Term) -> StoreResult {
    // What the take-over lets go of the own log is out of the database before any of that is uploaded (R12).
    if node.thread.with(|_| ()).await.is_err() {
        return StoreResult::Unknown;
    }
    let state = &node.driver.log_state;
    let Some(mut point) = *state.loaded.lock() else {
        return StoreResult::Refused("cannot seal the object log before reading it".to_string());
    };
    if point.seq.next() != seq {
        return StoreResult::Refused(format!(
            "the object log was read to chunk {}, which does not directly precede {seq}",
            point.seq
        ));
    }
    // The same bytes at every try (R3).
    let known = state.seal.lock().clone().filter(|(seal, _)| seal.meta.seq == seq && seal.meta.term == term);
    let (seal, after) = match known {
        Some(known) => known,
        None => {
            let writer = ChunkWriter::of(node, term);
            let seal = match NewChunk::encode(writer.meta_after(&point), &[]) {
                Ok(seal) => seal,
                Err(error) => return StoreResult::Refused(error.to_string()),
            };
            let made = (seal, writer.point_after(&point, &[]));
            *state.seal.lock() = Some(made.clone());
            made
        }
    };
    let mut waiting = node.driver.calls.log.call();
    let created = node.log.create(&seal).await.map_err(StartError::from);
    settle(&mut waiting, created.as_ref().err());
    match created {
        Ok(Created::Landed) => {
            failpoint::hit("start.sealed");
            StoreResult::Sealed(fact(&after))
        }
        Ok(Created::CleanedUp) => StoreResult::SealCleanedUp,
        Ok(Created::Taken(chunk)) => {
            let piece = ReadPiece::from_chunk(keys::chunk(chunk.meta.seq), *chunk);
            let taken = async {
                let skip = point.follow(&piece)?;
                let entries = piece.entries.get(skip..).unwrap_or_default();
                let mut sink = EngineSink::new(node, call, &mut waiting);
                sink.entries(entries, &piece.chunks, &point).await?;
                sink.stored().await
            };
            match taken.await {
                Ok(()) => {
                    *state.loaded.lock() = Some(point);
                    StoreResult::SealTaken(fact(&point))
                }
                Err(error) => failed(error),
            }
        }
        Err(error) => failed(error),
    }
}

/// The second LIST of R4.
pub(crate) async fn check_seal(node: &Inner, seq: ChunkSeq) -> StoreResult {
    let mut waiting = node.driver.calls.log.call();
    let found = node.log.anything_after(seq).await.map_err(StartError::from);
    settle(&mut waiting, found.as_ref().err());
    match found {
        Ok(found) => StoreResult::AnythingAfter(found),
        Err(error) => failed(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_nodes::{alone, buckets, member};
    use netsy_api::etcdserverpb::PutRequest;
    use netsy_api::ids::{Revision, UnixMillis};
    use netsy_mvcc::WriteRequest;
    use netsy_objects::manifest::SnapshotPart;

    #[tokio::test]
    async fn the_object_log_is_read_no_further_once_the_node_ended() {
        let folder = tempfile::tempdir().expect("folder");
        let node = alone(folder.path(), |_| ()).await;
        node.finish().await;
        let mut waiting = node.0.driver.calls.log.call();
        let mut sink = EngineSink::new(&node.0, CallId(0), &mut waiting);
        let taken = sink.entries(&[], &[], &LogPoint::START).await;
        assert!(taken.is_err(), "{taken:?}");
        let loaded = load_log(&node.0, CallId(0)).await;
        assert!(matches!(loaded, StoreResult::Unknown), "{loaded:?}: that is no fault to tell of");
    }

    #[tokio::test]
    async fn what_was_read_of_the_log_is_not_read_again() {
        let folder = tempfile::tempdir().expect("folder");
        let node = alone(folder.path(), |_| ()).await;
        let end = LogPoint { seq: node.0.tail().seq.next(), ..node.0.tail() };
        let mut waiting = node.0.driver.calls.log.call();
        let mut sink = EngineSink::new(&node.0, CallId(0), &mut waiting);
        RestoreSink::entries(&mut sink, &[], &[], &end).await.expect("taken");
        assert_eq!(newest_known_point(&node.0).await.expect("a point"), Some(end), "this try was broken off");
        node.finish().await;
    }

    #[tokio::test]
    async fn what_a_primary_restores_is_awaited() {
        let folder = tempfile::tempdir().expect("folder");
        let a = member(folder.path(), "a", buckets(folder.path()).await, |_| ()).await;
        let b = member(folder.path(), "b", buckets(folder.path()).await, |_| ()).await;
        assert!(awaited(&a.0).is_some());
        assert!(awaited(&b.0).is_none(), "it follows");
        b.finish().await;
        a.finish().await;
    }

    /// R4: it may be another seal that fell into a hole.
    #[tokio::test]
    async fn what_has_the_seals_number_is_not_known_to_be_of_the_log() {
        let folder = tempfile::tempdir().expect("folder");
        let node = alone(folder.path(), |_| ()).await;
        let (tail, term) = (node.0.tail(), node.term().next());
        let other = NewChunk::encode(ChunkWriter::of(&node.0, term).meta_after(&tail), &[]).expect("a seal");
        assert!(matches!(node.0.log.create(&other).await, Ok(Created::Landed)));
        *node.0.driver.log_state.loaded.lock() = Some(tail);
        let sealed = create_seal(&node.0, CallId(0), tail.seq.next(), term.next()).await;
        assert!(matches!(sealed, StoreResult::SealTaken(_)), "{sealed:?}");
        assert_eq!(node.0.tail(), tail, "the LIST after the seal tells");
        node.finish().await;
    }

    #[tokio::test]
    async fn a_long_log_without_a_snapshot_is_built_beside_the_database() {
        let folder = tempfile::tempdir().expect("folder");
        let node = alone(folder.path(), |_| ()).await;
        {
            let mut waiting = node.0.driver.calls.log.call();
            let mut sink = EngineSink::new(&node.0, CallId(0), &mut waiting);
            sink.begin(None, BUILT_FROM_BYTES - 1).await.expect("it begins");
            assert!(sink.building.is_none(), "not for a little");
            sink.begin(None, BUILT_FROM_BYTES).await.expect("it begins");
            assert!(sink.building.is_some());
            node.0.driver.log_state.no_room.store(true, Ordering::Relaxed);
            sink.begin(None, BUILT_FROM_BYTES).await.expect("it begins");
            assert!(sink.building.is_none(), "it did not fit: each try would read all of it again");
        }
        let mut noise = 1_u64;
        // Nothing that packs well.
        let value: Vec<u8> = std::iter::repeat_with(|| {
            noise = noise.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
            (noise >> 56) as u8
        })
        .take(BUILT_FROM_BYTES as usize)
        .collect();
        let put = |key| WriteRequest::Put(PutRequest { key, value: value.clone().into(), ..PutRequest::default() });
        for key in ["a", "b"] {
            node.write(put(key.into())).await.expect("a write");
        }
        let end = node.0.store.read().last_index();
        node.finish().await;
        let again = tempfile::tempdir().expect("folder");
        std::fs::rename(folder.path().join("store"), again.path().join("store")).expect("the bucket alone");
        let node = alone(again.path(), |_| ()).await;
        let partial = node.0.thread.with(|db| db.progress().partial_through).await.expect("the log thread");
        assert_eq!(partial, LogIndex(0), "all of its entries are whole");
        assert!(node.0.store.read().last_index() >= end);
        assert_eq!(node.0.store.read().key_count(), 2);
        assert!(node.write(put("a".into())).await.is_ok());
        node.finish().await;
    }

    #[tokio::test]
    async fn a_snapshot_that_did_not_fit_is_not_read_before_there_is_room() {
        let folder = tempfile::tempdir().expect("folder");
        let node = alone(folder.path(), |_| ()).await;
        let part = SnapshotPart {
            key: String::new(),
            sha256: String::new(),
            bytes: 1,
            first_position: Position(1),
            last_position: Position(1),
            rows: 1,
            rows_crc: 0,
            rows_bytes: u64::MAX,
        };
        let manifest = SnapshotManifest {
            schema_version: 1,
            cluster_id: "c".into(),
            seq: ChunkSeq(1 << 40),
            term: Term(1 << 40),
            last_index: LogIndex(1 << 40),
            runs: vec![],
            next_position: Position(2),
            revision: Revision(2),
            compact_revision: Revision(0),
            state_digest: 0,
            rows: 1,
            base: None,
            node_id: node.0.config.node_id.clone(),
            session: node.0.session,
            created_at: UnixMillis(0),
            version: String::new(),
            parts: vec![part],
        };
        let mut waiting = node.0.driver.calls.log.call();
        let mut sink = EngineSink::new(&node.0, CallId(0), &mut waiting);
        sink.begin(Some(&manifest), 0).await.expect("it is tried");
        node.0.driver.log_state.no_room.store(true, Ordering::Relaxed);
        let again = sink.begin(Some(&manifest), 0).await;
        assert!(again.as_ref().is_err_and(|e| e.to_string().contains("free space there")), "{again:?}");
        node.finish().await;
    }
}
