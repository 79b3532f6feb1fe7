//! Puts committed and to-be-committed entries into the object log, one chunk at a time (R3, R5 b).
//!
//! Where only the object log commits, everything that arrives while one chunk is on its way, and shortly after
//! ([`Gather`]), goes into the next one, so that throughput grows with load and latency stays near one call.
//! Elsewhere a chunk leaves when enough has gathered or the oldest entry is old enough.

use crate::clock::unix_millis;
use crate::failpoint;
use crate::gather::Gather;
use crate::node::Inner;
use crate::primary::Primary;
use crate::trace::{self, Span};
use netsy_api::ids::{LogIndex, NodeId, Position, Session, Term, UnixMillis};
use netsy_api::log::Entry;
use netsy_objects::format::ChunkMeta;
use netsy_objects::object_log::{Created, LogPoint, NewChunk};
use netsy_objects::read::ReadError;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, watch};

/// Bytes of keys and values kept in memory for the uploader; what does not fit is read back from the local
/// database.
const BUFFER_BYTES_MAX: usize = 64 << 20;
/// Bytes of keys and values in one chunk, unless one entry alone is larger.
const CHUNK_BYTES_MAX: usize = 16 << 20;
/// What an entry costs beside its keys and values.
const ENTRY_OVERHEAD_BYTES: usize = 64;
/// A chunk of more is encoded off the async threads, in bytes of keys and values.
const ENCODE_INLINE_BYTES: usize = 64 << 10;
/// Pause before it is asked again whether a chunk may be begun.
const GATE_PAUSE: Duration = Duration::from_millis(5);
/// Pause before a chunk that did not land is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// A Primary that can acknowledge nothing, as its uploads are refused, makes room for another node after this.
const REFUSED_MAX: Duration = Duration::from_secs(30);
/// How often it is said that a chunk is refused.
const REFUSED_SAID_EVERY: Duration = Duration::from_secs(60);

/// What waits to be uploaded: filled by the writer, emptied by the uploader's task.
pub(crate) struct Uploads {
    state: Mutex<Buffer>,
    more: Notify,
    stopped: AtomicBool,
    /// Whatever is there leaves at once: only the object log commits, by the manifest or for now (R8).
    at_once: AtomicBool,
    /// Bytes from which a chunk is due, however young.
    full_bytes: usize,
    /// The end of the object log as the node knows it.
    tail: watch::Sender<LogPoint>,
}

#[derive(Default)]
struct Buffer {
    /// Consecutive entries; older ones that were not uploaded are in the local database.
    entries: VecDeque<(Position, Arc<Entry>)>,
    bytes: usize,
    /// When the oldest entry that is not uploaded arrived.
    since: Option<Instant>,
    /// When entries were handed over last.
    arrived: Option<Instant>,
    /// The newest entry handed over.
    last: LogIndex,
    /// Everything up to here is wanted in the object log now.
    flush_to: LogIndex,
    /// The first entry handed over: what the log had before is not counted in bytes.
    first: Option<LogIndex>,
    /// Bytes of entries that left memory before they were uploaded.
    left: usize,
    flying: Option<Flying>,
}

/// The chunk that is on its way.
struct Flying {
    /// When its first entry was made.
    oldest: UnixMillis,
    last: LogIndex,
    bytes: usize,
    /// Its entries had left memory, and are counted there until it lands.
    stored: bool,
}

/// What the object log lacks of the Primary's own.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Unarchived {
    /// Entries.
    pub entries: u64,
    /// Their bytes, as far as they were made in this term.
    pub bytes: u64,
    /// Time since the oldest of them was made.
    pub age: Duration,
}

impl Buffer {
    /// These are the next chunk, of so many counted bytes.
    fn fly(&mut self, entries: &[(Position, Arc<Entry>)], bytes: usize, stored: bool) {
        let ends = entries.first().zip(entries.last());
        self.flying =
            ends.map(|((_, first), (_, last))| Flying { oldest: first.time, last: last.index, bytes, stored });
    }

    fn landed(&mut self) {
        let Some(landed) = self.flying.take().filter(|chunk| chunk.stored) else { return };
        let in_memory = self.entries.front().map(|(_, e)| e.index);
        // Where it reaches what is in memory, nothing is left of what was not.
        let reaches = in_memory.is_none_or(|next| next <= landed.last.next());
        self.left = if reaches { 0 } else { self.left.saturating_sub(landed.bytes) };
    }

    fn lacking(&self, tail: LogIndex, now: UnixMillis) -> Unarchived {
        let entries = self.last.0.saturating_sub(tail.0);
        if entries == 0 {
            return Unarchived::default();
        }
        let flying = self.flying.as_ref();
        let taken = flying.filter(|chunk| !chunk.stored).map_or(0, |chunk| chunk.bytes);
        let oldest = flying.map(|chunk| chunk.oldest).or_else(|| self.entries.front().map(|(_, e)| e.time));
        let millis = oldest.map_or(0, |made| now.0.saturating_sub(made.0).max(0));
        Unarchived {
            entries,
            bytes: (self.bytes + self.left + taken) as u64,
            age: Duration::from_millis(millis as u64),
        }
    }
}

fn cost(entry: &Entry) -> usize {
    entry.payload_bytes() + ENTRY_OVERHEAD_BYTES
}

impl Uploads {
    /// For a Primary whose seal is at `tail`.
    pub(crate) fn new(tail: watch::Sender<LogPoint>, at_once: bool, full_bytes: usize) -> Self {
        let last = tail.borrow().last_index;
        Self {
            state: Mutex::new(Buffer { last, ..Buffer::default() }),
            more: Notify::new(),
            stopped: AtomicBool::new(false),
            at_once: AtomicBool::new(at_once),
            full_bytes,
            tail,
        }
    }

    /// Everything up to `index`, which is in the local database or was handed over, is wanted in the object log now.
    pub(crate) fn extend_to(&self, index: LogIndex) {
        let mut state = self.state.lock();
        state.last = state.last.max(index);
        state.flush_to = state.flush_to.max(index);
        state.since.get_or_insert_with(Instant::now);
        drop(state);
        self.more.notify_one();
    }

    /// Whether whatever is there is to leave at once.
    pub(crate) fn set_at_once(&self, at_once: bool) {
        if self.at_once.swap(at_once, Ordering::AcqRel) != at_once {
            self.more.notify_one();
        }
    }

    /// Takes entries in log order.
    pub(crate) fn push(&self, entries: &[(Position, Arc<Entry>)]) {
        let mut state = self.state.lock();
        let now = Instant::now();
        let first = state.since.is_none();
        state.since.get_or_insert(now);
        state.arrived = Some(now);
        if state.first.is_none() {
            state.first = entries.first().map(|(_, entry)| entry.index);
        }
        for (first, entry) in entries {
            state.bytes += cost(entry);
            state.last = entry.index;
            state.entries.push_back((*first, entry.clone()));
        }
        // The oldest leave memory first: the local database has had them the longest.
        while state.bytes > BUFFER_BYTES_MAX && state.entries.len() > entries.len() {
            if let Some((_, entry)) = state.entries.pop_front() {
                state.bytes -= cost(&entry);
                state.left += cost(&entry);
            }
        }
        // Else it sleeps until the first is old enough: waking it would take time from the commit that comes next.
        let due = first || self.at_once.load(Ordering::Acquire) || state.bytes >= self.full_bytes;
        drop(state);
        if due {
            self.more.notify_one();
        }
    }

    /// Has everything handed over so far uploaded without waiting for size or age.
    pub(crate) fn wish(&self) -> LogIndex {
        let wanted = {
            let mut state = self.state.lock();
            state.flush_to = state.last;
            state.last
        };
        self.more.notify_one();
        wanted
    }

    /// These were read back, and are the next chunk.
    fn fly_stored(&self, entries: &[(Position, Arc<Entry>)]) {
        let first = self.state.lock().first;
        let counted = entries.iter().filter(|(_, e)| first.is_some_and(|first| e.index >= first));
        let bytes = counted.map(|(_, e)| cost(e)).sum();
        self.state.lock().fly(entries, bytes, true);
    }

    /// What the object log lacks.
    pub(crate) fn lacking(&self) -> Unarchived {
        let tail = self.tail().last_index;
        self.state.lock().lacking(tail, unix_millis())
    }

    /// The end of the object log as known now.
    pub(crate) fn tail(&self) -> LogPoint {
        *self.tail.borrow()
    }

    pub(crate) fn stop(&self) {
        self.stopped.store(true, Ordering::Release);
        self.tail.send_modify(|_| {});
        self.more.notify_one();
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Acquire)
    }
}

/// Who writes chunks: the process that acts in a term.
#[derive(Clone, Debug)]
pub(crate) struct ChunkWriter {
    pub(crate) cluster_id: String,
    pub(crate) node_id: NodeId,
    pub(crate) session: Session,
    pub(crate) term: Term,
}

impl ChunkWriter {
    /// This process in `term`.
    pub(crate) fn of(node: &Inner, term: Term) -> Self {
        Self {
            cluster_id: node.config.cluster_id.clone(),
            node_id: node.config.node_id.clone(),
            session: node.session,
            term,
        }
    }

    /// What the chunk after `tail` says of itself, but for what its entries make it.
    pub(crate) fn meta_after(&self, tail: &LogPoint) -> ChunkMeta {
        ChunkMeta {
            cluster_id: self.cluster_id.clone(),
            node_id: self.node_id.clone(),
            session: self.session,
            seq: tail.seq.next(),
            term: self.term,
            first_index: tail.last_index.next(),
            last_index: tail.last_index,
            first_position: tail.next_position,
            last_position: Position(tail.next_position.0 - 1),
            created_at: unix_millis(),
        }
    }

    /// The log's end once a chunk of these entries (none: a seal) follows `tail`.
    pub(crate) fn point_after(&self, tail: &LogPoint, entries: &[Arc<Entry>]) -> LogPoint {
        let mutations: usize = entries.iter().map(|e| e.mutations.len()).sum();
        LogPoint {
            seq: tail.seq.next(),
            term: self.term,
            last_index: LogIndex(tail.last_index.0 + entries.len() as u64),
            last_term: entries.last().map_or(tail.last_term, |e| e.term),
            next_position: Position(tail.next_position.0 + mutations as u64),
            revision: entries.last().map_or(tail.revision, |e| e.revision),
        }
    }
}

/// The uploader's task: one per Primary and term.
pub(crate) struct Uploader {
    /// A chunk leaves when its oldest entry has this age.
    pub(crate) age: Duration,
    pub(crate) node: Arc<Inner>,
    pub(crate) primary: Arc<Primary>,
    pub(crate) gather: Gather,
}

/// What there is to upload.
enum Due {
    /// These, now.
    Entries(Vec<(Position, Arc<Entry>)>),
    /// Those from here on, which left memory, now.
    Stored(LogIndex),
    /// Something, once this much time has passed.
    After(Duration),
    Nothing,
}

/// Why uploading ended.
#[derive(Debug)]
pub(crate) enum UploadEnd {
    /// It was told to.
    Stopped,
    /// Another process wrote the next chunk (R3): in this term, or, if that is known, in another.
    Deposed { by: Option<Term>, why: String },
    /// Repeating will not help: permissions, a damaged local database.
    Failed(String),
}

impl Uploader {
    pub(crate) async fn run(mut self) -> UploadEnd {
        loop {
            let Some(entries) = (match self.next_entries().await {
                Ok(entries) => entries,
                Err(end) => return end,
            }) else {
                continue;
            };
            if let Err(end) = self.upload(entries).await {
                self.primary.uploads.stop();
                return end;
            }
        }
    }

    /// Waits until a chunk is due and takes its entries out of the buffer, or reads them back.
    async fn next_entries(&self) -> Result<Option<Vec<(Position, Arc<Entry>)>>, UploadEnd> {
        if self.primary.uploads.is_stopped() {
            return Err(UploadEnd::Stopped);
        }
        match self.look() {
            Due::Entries(entries) => return Ok(Some(entries)),
            Due::Stored(from) => return self.read_back(from).await,
            Due::Nothing => self.primary.uploads.more.notified().await,
            Due::After(pause) => {
                // Either more came or the oldest is old enough now: both are looked at again.
                let _ = tokio::time::timeout(pause, self.primary.uploads.more.notified()).await;
            }
        }
        Ok(None)
    }

    fn look(&self) -> Due {
        let tail = self.primary.uploads.tail();
        let mut state = self.primary.uploads.state.lock();
        while state.entries.front().is_some_and(|(_, e)| e.index <= tail.last_index) {
            if let Some((_, entry)) = state.entries.pop_front() {
                state.bytes -= cost(&entry);
            }
        }
        if state.last <= tail.last_index {
            state.since = None;
            return Due::Nothing;
        }
        let now = Instant::now();
        let age = state.since.map_or(Duration::ZERO, |since| now.saturating_duration_since(since));
        let due = state.bytes >= self.primary.uploads.full_bytes || age >= self.age || state.flush_to > tail.last_index;
        if !due {
            if !self.primary.uploads.at_once.load(Ordering::Acquire) {
                return Due::After(self.age.saturating_sub(age));
            }
            if let Some(pause) = self.gather.wait(now, state.entries.len(), self.node.thread.queued(), state.arrived) {
                return Due::After(pause);
            }
        }
        let next = tail.last_index.next();
        if state.entries.front().is_some_and(|(_, e)| e.index == next) {
            let before = state.bytes;
            let taken = take(&mut state);
            let bytes = before - state.bytes;
            state.fly(&taken, bytes, false);
            if state.entries.is_empty() {
                // What arrives from now on counts its age from now on. What does not fit into this chunk is as old as it is.
                state.since = Some(now);
            }
            Due::Entries(taken)
        } else {
            Due::Stored(next)
        }
    }

    async fn read_back(&self, from: LogIndex) -> Result<Option<Vec<(Position, Arc<Entry>)>>, UploadEnd> {
        let readers = self.node.readers.clone();
        let read = tokio::task::spawn_blocking(move || readers.entries_from(from, CHUNK_BYTES_MAX))
            .await
            .map_err(|e| UploadEnd::Failed(format!("reading entries from {from}: {e}")))?
            .map_err(|e| UploadEnd::Failed(format!("reading entries from {from}: {e}")))?;
        if read.is_empty() {
            // The writer handed them over and is about to commit them.
            tokio::time::sleep(Duration::from_millis(5)).await;
            return Ok(None);
        }
        let (count, _) = fitting(read.iter().map(|(_, entry)| entry));
        let read: Vec<_> = read.into_iter().take(count).map(|(first, entry)| (first, Arc::new(entry))).collect();
        self.primary.uploads.fly_stored(&read);
        Ok(Some(read))
    }

    async fn upload(&mut self, entries: Vec<(Position, Arc<Entry>)>) -> Result<(), UploadEnd> {
        let tail = self.primary.uploads.tail();
        let Some((first_position, _)) = entries.first() else {
            return Ok(());
        };
        if *first_position != tail.next_position {
            return Err(UploadEnd::Failed(format!(
                "the chunk after {} would begin at position {first_position}, not {}",
                tail.seq, tail.next_position
            )));
        }
        let entries: Vec<Arc<Entry>> = entries.into_iter().map(|(_, entry)| entry).collect();
        let entry_count = entries.len();
        let next = self.primary.chunk_writer.point_after(&tail, &entries);
        let meta = self.primary.chunk_writer.meta_after(&tail);
        let encoded = if entries.iter().map(|entry| cost(entry)).sum::<usize>() <= ENCODE_INLINE_BYTES {
            NewChunk::encode(meta, &entries)
        } else {
            tokio::task::spawn_blocking(move || NewChunk::encode(meta, &entries))
                .await
                .map_err(|e| UploadEnd::Failed(e.to_string()))?
        };
        let chunk = encoded.map_err(|e| UploadEnd::Failed(format!("chunk {}: {e}", next.seq)))?;
        failpoint::hit("upload.chunk-encoded");
        let started = Instant::now();
        let size = chunk.file.bytes.len() as u64;
        // R2: none is begun once a higher term is promised.
        while !self.node.ask_engine(|engine, _| engine.may_start_chunk(self.primary.term)) {
            if self.primary.uploads.is_stopped() {
                return Err(UploadEnd::Stopped);
            }
            tokio::time::sleep(GATE_PAUSE).await;
        }
        let mut landing = self.node.driver.calls.log.call();
        let uploads = self.traced(&next, entry_count, size);
        let (mut refused, mut refused_since) = (None::<Instant>, None::<Instant>);
        loop {
            failpoint::hit("upload.before-create");
            // The same bytes each time, whatever came of the try before (R3).
            match self.node.log.create(&chunk).await {
                Ok(Created::Landed) => break,
                Ok(Created::Taken(other)) => {
                    landing.answered();
                    return Err(UploadEnd::Deposed {
                        by: Some(other.meta.term),
                        why: format!(
                            "chunk {} was written by {} in term {}",
                            next.seq, other.meta.node_id, other.meta.term
                        ),
                    });
                }
                // Only who knows of a later chunk deletes one: somebody else went on from here.
                Ok(Created::CleanedUp) => {
                    landing.answered();
                    return Err(UploadEnd::Deposed {
                        by: None,
                        why: format!("chunk {} was written and merged by another node", next.seq),
                    });
                }
                // Refused, too: credentials that are being changed, a clock that is wrong after a sleep.
                Err(ReadError::Store(error)) => {
                    let alone = self.node.peers().is_none_or(|peers| peers.connected().is_empty());
                    if error.is_retryable() {
                        refused_since = None;
                    }
                    let lasts = !error.is_retryable()
                        && refused_since.get_or_insert_with(Instant::now).elapsed() >= REFUSED_MAX;
                    if lasts && !alone && self.node.upload_at_once() {
                        // Nothing is acknowledged without the bucket, and another node may be let in.
                        return Err(UploadEnd::Failed(error.to_string()));
                    }
                    if !error.is_retryable() && refused.is_none_or(|at| at.elapsed() >= REFUSED_SAID_EVERY) {
                        refused = Some(Instant::now());
                        tracing::error!(
                            event = "upload_refused",
                            %error,
                            "object storage rejected an upload; retrying"
                        );
                    }
                    tracing::debug!(seq = next.seq.0, %error, "object log: the chunk is not uploaded yet; retrying");
                    self.node.metrics.chunk_retries.fetch_add(1, Ordering::Relaxed);
                    landing.failed(error.to_string());
                    self.node.engine(|engine, now| engine.chunk_failed(now, self.primary.term));
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                Err(error) => return Err(UploadEnd::Failed(error.to_string())),
            }
            if self.primary.uploads.is_stopped() {
                return Err(UploadEnd::Stopped);
            }
        }
        landing.answered();
        drop(uploads);
        failpoint::hit("upload.after-create");
        let call = started.elapsed();
        let waiting = {
            let mut state = self.primary.uploads.state.lock();
            state.landed();
            state.entries.len()
        };
        tracing::debug!(seq = next.seq.0, entries = entry_count, waiting, ?call, "chunk uploaded");
        self.gather.landed(Instant::now(), call, entry_count, waiting);
        self.node.metrics.chunk_creates.took(call);
        self.node.metrics.chunks.fetch_add(1, Ordering::Relaxed);
        self.node.metrics.chunk_bytes.fetch_add(size, Ordering::Relaxed);
        self.node.saw_tail(next);
        let term = self.primary.term;
        self.node.engine(|engine, now| engine.chunk_landed(now, term, next.seq, next.last_index));
        failpoint::hit("upload.landed");
        Ok(())
    }

    /// For each traced write that waits for this chunk, its upload.
    fn traced(&self, chunk: &LogPoint, entries: usize, bytes: u64) -> Vec<Span> {
        // Where a quorum commits nobody waits for the object log.
        if !trace::is_on() || !self.node.upload_at_once() {
            return vec![];
        }
        let upload = |write: Span| {
            let chunk = ("netsy.chunk", (chunk.seq.0 as i64).into());
            let (entries, bytes) = ((entries as i64).into(), (bytes as i64).into());
            write.part("upload", [chunk, ("netsy.entries", entries), ("netsy.bytes", bytes)])
        };
        self.primary.publisher.traced(chunk.last_index).into_iter().map(upload).collect()
    }
}

/// How many of these go into one chunk, at least one, and what they cost.
fn fitting<'a>(entries: impl Iterator<Item = &'a Entry>) -> (usize, usize) {
    let (mut count, mut bytes) = (0, 0);
    for entry in entries {
        if count > 0 && bytes + cost(entry) > CHUNK_BYTES_MAX {
            break;
        }
        bytes += cost(entry);
        count += 1;
    }
    (count, bytes)
}

fn take(state: &mut Buffer) -> Vec<(Position, Arc<Entry>)> {
    let (count, bytes) = fitting(state.entries.iter().map(|(_, entry)| &**entry));
    state.bytes -= bytes;
    state.entries.drain(..count).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use netsy_api::ids::{LeaseId, Revision};
    use netsy_api::log::Mutation;

    const MIB: usize = 1 << 20;

    fn entry(index: u64, bytes: usize) -> (Position, Arc<Entry>) {
        let mutation = Mutation::Put {
            key: bytes::Bytes::new(),
            value: vec![0; bytes - ENTRY_OVERHEAD_BYTES].into(),
            create_revision: Revision(2),
            version: 1,
            lease: LeaseId(0),
        };
        let entry = Entry {
            index: LogIndex(index),
            term: Term(1),
            time: UnixMillis(1_000 * index as i64),
            revision: Revision(index as i64 + 1),
            mutations: vec![mutation],
        };
        (Position(index), Arc::new(entry))
    }

    /// Entries, MiB, and age of the oldest at second 200.
    fn lacking(uploads: &Uploads) -> (u64, u64, u64) {
        let found = uploads.state.lock().lacking(uploads.tail().last_index, UnixMillis(200_000));
        (found.entries, found.bytes / MIB as u64, found.age.as_secs())
    }

    fn land(uploads: &Uploads, last: u64) {
        uploads.state.lock().landed();
        uploads.tail.send_replace(LogPoint { last_index: LogIndex(last), ..LogPoint::START });
    }

    #[test]
    fn what_is_lacking_counts_what_is_on_its_way_and_what_left_memory() {
        let tail = watch::Sender::new(LogPoint { last_index: LogIndex(5), ..LogPoint::START });
        let uploads = Uploads::new(tail, false, MIB);
        assert_eq!(lacking(&uploads), (0, 0, 0));
        // What the log had when the term began.
        uploads.extend_to(LogIndex(7));
        uploads.fly_stored(&[entry(6, MIB), entry(7, MIB)]);
        assert_eq!(lacking(&uploads), (2, 0, 194));
        uploads.push(&[entry(8, MIB), entry(9, MIB)]);
        assert_eq!(lacking(&uploads), (4, 2, 194));
        land(&uploads, 7);
        assert_eq!(lacking(&uploads), (2, 2, 192));
        // On its way, while more comes than memory holds.
        let taken = take(&mut uploads.state.lock());
        uploads.state.lock().fly(&taken, 2 * MIB, false);
        assert_eq!(lacking(&uploads), (2, 2, 192));
        for index in 10..110 {
            uploads.push(&[entry(index, MIB)]);
        }
        assert_eq!(lacking(&uploads), (102, 102, 192));
        land(&uploads, 9);
        assert_eq!(uploads.state.lock().left, 36 * MIB);
        // Those that left memory are read back, 16 at a time.
        for first in [10, 26] {
            let read: Vec<_> = (first..first + 16).map(|index| entry(index, MIB)).collect();
            uploads.fly_stored(&read);
            assert_eq!(lacking(&uploads), (110 - first, 110 - first, 200 - first));
            land(&uploads, first + 15);
        }
        let read: Vec<_> = (42..58).map(|index| entry(index, MIB)).collect();
        uploads.fly_stored(&read);
        land(&uploads, 57);
        assert_eq!(uploads.state.lock().left, 0);
    }
}
