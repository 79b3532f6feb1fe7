//! The Primary's entries that are not uploaded yet. The log thread fills the buffer and the uploader empties it.

use crate::host::clock::unix_millis;
use crate::log::entries::entry_cost;
use netsy_api::ids::{LogIndex, Position, UnixMillis};
use netsy_api::log::Entry;
use netsy_runtime::memory;
use netsy_runtime::simulation::limit;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Bytes of keys and values in one chunk, unless one entry alone is larger.
pub(crate) const CHUNK_BYTES_MAX: usize = 16 << 20;
/// Pause while a chunk is due, but its first entry may not be uploaded yet.
const LIMIT_PAUSE: Duration = Duration::from_millis(5);

/// Entries that wait for upload.
pub(crate) struct UploadBuffer {
    state: Mutex<Buffer>,
    wake: Notify,
    stopped: AtomicBool,
    /// Upload without waiting for size or age: only the object log commits, by the manifest or temporarily (R8).
    immediate: AtomicBool,
    /// A chunk is due at this size, whatever its age.
    full_bytes: usize,
}

#[derive(Default)]
struct Buffer {
    /// Consecutive entries; older ones that were not uploaded are in the local database.
    entries: VecDeque<(Position, Arc<Entry>)>,
    bytes: usize,
    /// When the oldest entry that is not uploaded was created, until the first chunk starts. It may be of an earlier term.
    oldest: Option<UnixMillis>,
    /// When the oldest entry that is not uploaded arrived.
    since: Option<Instant>,
    /// When entries were last pushed.
    arrived: Option<Instant>,
    /// The newest entry pushed.
    last: LogIndex,
    /// Entries through this index are due immediately.
    flush_to: LogIndex,
    /// The first entry pushed. Earlier entries do not count towards the backlog's bytes.
    first: Option<LogIndex>,
    /// Bytes of entries evicted from memory before their upload.
    evicted_bytes: usize,
    in_flight: Option<InFlight>,
}

/// The chunk that is being uploaded.
struct InFlight {
    /// When its first entry was created.
    oldest: UnixMillis,
    last: LogIndex,
    bytes: usize,
    /// The entries were read back from the database, and count in `evicted_bytes` until the upload completes.
    is_read_back: bool,
}

/// The part of the Primary's log that is not in the object log yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NotUploaded {
    /// The number of entries.
    pub entries: u64,
    /// The bytes of those created in this term.
    pub bytes: u64,
    /// The age of the oldest.
    pub age: Duration,
}

/// What to upload next.
pub(crate) enum Due {
    /// Upload these entries now.
    Entries(Vec<(Position, Arc<Entry>)>),
    /// Read back the evicted entries from this index on, and upload them now.
    Stored(LogIndex),
    /// A chunk is due after this delay.
    After(Duration),
    Nothing,
}

impl Buffer {
    /// Records the chunk in flight, which counts for `bytes` in the backlog.
    fn begin_upload(&mut self, entries: &[(Position, Arc<Entry>)], bytes: usize, is_read_back: bool) {
        self.oldest = None;
        let ends = entries.first().zip(entries.last());
        self.in_flight =
            ends.map(|((_, first), (_, last))| InFlight { oldest: first.time, last: last.index, bytes, is_read_back });
    }

    /// Removes the chunk in flight from the backlog. Only a chunk that was read back from the database holds entries
    /// that were evicted from memory.
    fn finish_upload(&mut self) {
        let Some(chunk) = self.in_flight.take() else { return };
        if !chunk.is_read_back {
            return;
        }

        let evicted_entries_remain = self.first_in_memory().is_some_and(|first| first > chunk.last.next());
        self.evicted_bytes = if evicted_entries_remain { self.evicted_bytes.saturating_sub(chunk.bytes) } else { 0 };
    }

    fn first_in_memory(&self) -> Option<LogIndex> {
        self.entries.front().map(|(_, entry)| entry.index)
    }

    /// Drops the oldest entry from memory, and returns the bytes that this frees.
    fn drop_oldest(&mut self) -> usize {
        let Some((_, entry)) = self.entries.pop_front() else { return 0 };
        let bytes = entry_cost(&entry);
        self.bytes -= bytes;
        bytes
    }

    /// The size and age of the backlog: the entries after `uploaded`, which the bucket lacks.
    fn not_uploaded(&self, uploaded: LogIndex, now: UnixMillis) -> NotUploaded {
        let entries = self.last.0.saturating_sub(uploaded.0);
        if entries == 0 {
            return NotUploaded::default();
        }

        // A chunk that was read back from the database already counts in `evicted_bytes`.
        let in_flight_bytes = match &self.in_flight {
            Some(chunk) if !chunk.is_read_back => chunk.bytes,
            _ => 0,
        };

        // `self.oldest` is only set before the term's first chunk, and covers the entries of earlier terms.
        let oldest_in_flight = self.in_flight.as_ref().map(|chunk| chunk.oldest);
        let oldest_in_memory = self.entries.front().map(|(_, entry)| entry.time);
        let oldest = oldest_in_flight.or(self.oldest).or(oldest_in_memory);
        let millis = oldest.map_or(0, |created| now.0.saturating_sub(created.0).max(0));

        NotUploaded {
            entries,
            bytes: (self.bytes + self.evicted_bytes + in_flight_bytes) as u64,
            age: Duration::from_millis(millis as u64),
        }
    }
}

impl UploadBuffer {
    /// For a term whose seal follows entry `last`.
    pub(crate) fn new(last: LogIndex, immediate: bool, full_bytes: usize) -> Self {
        Self {
            state: Mutex::new(Buffer { last, ..Buffer::default() }),
            wake: Notify::new(),
            stopped: AtomicBool::new(false),
            immediate: AtomicBool::new(immediate),
            full_bytes,
        }
    }

    /// Sets the age of the backlog for a term that serves before it can upload.
    pub(crate) fn set_oldest(&self, created: UnixMillis) {
        self.state.lock().oldest = Some(created);
    }

    /// Whether writes wait for their upload.
    pub(crate) fn is_immediate(&self) -> bool {
        self.immediate.load(Ordering::Acquire)
    }

    /// Makes entries through `index` due immediately. They must be in the local database or already pushed.
    pub(crate) fn extend_to(&self, index: LogIndex) {
        let mut state = self.state.lock();
        state.last = state.last.max(index);
        state.flush_to = state.flush_to.max(index);
        state.since.get_or_insert_with(Instant::now);
        drop(state);
        self.wake.notify_one();
    }

    /// Sets whether entries are uploaded without waiting for size or age.
    pub(crate) fn set_immediate(&self, immediate: bool) {
        let was_immediate = self.immediate.swap(immediate, Ordering::AcqRel);
        if was_immediate != immediate {
            self.wake.notify_one();
        }
    }

    /// Appends entries for upload to the bucket. They must be in log order.
    pub(crate) fn push(&self, entries: &[(Position, Arc<Entry>)]) {
        let mut state = self.state.lock();
        let now = Instant::now();
        let starts_backlog = state.since.is_none();
        state.since.get_or_insert(now);
        state.arrived = Some(now);
        if state.first.is_none() {
            state.first = entries.first().map(|(_, entry)| entry.index);
        }

        for (position, entry) in entries {
            state.bytes += entry_cost(entry);
            state.last = entry.index;
            state.entries.push_back((*position, entry.clone()));
        }

        // Evicted entries are read back from the local database. Evict the oldest first, and never the new entries,
        // which are not stored yet. The smaller limit is for the simulator.
        while state.bytes > limit(memory::LOG_TAIL.bytes(), 2 << 10) && state.entries.len() > entries.len() {
            let freed = state.drop_oldest();
            state.evicted_bytes += freed;
        }

        // The uploader must start its timer for a new backlog, and upload now if writes wait for it or a chunk is full.
        // Waking it in any other case would only slow down the next commit.
        let wakes_uploader = starts_backlog || self.is_immediate() || state.bytes >= self.full_bytes;
        drop(state);
        if wakes_uploader {
            self.wake.notify_one();
        }
    }

    /// Uploads everything in the buffer without waiting for its size or age.
    pub(crate) fn flush(&self) {
        let mut state = self.state.lock();
        state.flush_to = state.last;
        drop(state);
        self.wake.notify_one();
    }

    /// Resolves when a chunk may have become due.
    pub(crate) async fn changed(&self) {
        self.wake.notified().await;
    }

    /// Takes the chunk after entry `uploaded` if it is due for upload. Entries after `limit` may not be uploaded yet.
    /// While writes wait for their upload, `delay` may postpone the chunk so that more writes join. Its arguments are
    /// the time, the number of waiting entries and the last entry's arrival.
    pub(crate) fn next_chunk(
        &self,
        uploaded: LogIndex,
        limit: LogIndex,
        age_max: Duration,
        delay: impl FnOnce(Instant, usize, Option<Instant>) -> Option<Duration>,
    ) -> Due {
        let mut state = self.state.lock();
        while state.first_in_memory().is_some_and(|first| first <= uploaded) {
            state.drop_oldest();
        }
        if state.last <= uploaded {
            state.since = None;
            return Due::Nothing;
        }

        let now = Instant::now();
        let age = state.since.map_or(Duration::ZERO, |since| now.saturating_duration_since(since));
        let is_full = state.bytes >= self.full_bytes;
        let flush_is_requested = state.flush_to > uploaded;
        let is_due = is_full || age >= age_max || flush_is_requested;
        if !is_due {
            let writes_wait_for_upload = self.is_immediate();
            if !writes_wait_for_upload {
                return Due::After(age_max.saturating_sub(age));
            }
            if let Some(pause) = delay(now, state.entries.len(), state.arrived) {
                return Due::After(pause);
            }
        }

        let next = uploaded.next();
        if next > limit {
            return Due::After(LIMIT_PAUSE);
        }
        if state.first_in_memory() != Some(next) {
            // The entry was evicted or predates this term, so the caller must read it from the local database.
            return Due::Stored(next);
        }

        let bytes_before = state.bytes;
        let chunk = take(&mut state, limit);
        let chunk_bytes = bytes_before - state.bytes;
        let is_read_back = false;
        state.begin_upload(&chunk, chunk_bytes, is_read_back);

        // Entries that did not fit into this chunk keep their age. Otherwise the timer starts again.
        let took_all_allowed = state.first_in_memory().is_none_or(|first| first > limit);
        if took_all_allowed {
            state.since = Some(now);
        }
        Due::Entries(chunk)
    }

    /// Starts the next chunk with as many of the read-back entries as fit, and returns them.
    pub(crate) fn begin_stored(&self, read: Vec<(Position, Entry)>) -> Vec<(Position, Arc<Entry>)> {
        let (count, _) = chunk_prefix(read.iter().map(|(_, entry)| entry));
        let fitting = read.into_iter().take(count);
        let chunk: Vec<_> = fitting.map(|(position, entry)| (position, Arc::new(entry))).collect();
        self.begin_stored_upload(&chunk);
        chunk
    }

    /// Records read-back entries as the chunk in flight.
    fn begin_stored_upload(&self, entries: &[(Position, Arc<Entry>)]) {
        // Entries from before this term's first push were never added to the backlog's bytes.
        let first_pushed = self.state.lock().first;
        let counted = entries.iter().filter(|(_, entry)| first_pushed.is_some_and(|first| entry.index >= first));
        let bytes = counted.map(|(_, entry)| entry_cost(entry)).sum();
        self.state.lock().begin_upload(entries, bytes, true);
    }

    /// The chunk in flight is uploaded. Returns the number of entries that are waiting.
    pub(crate) fn chunk_uploaded(&self) -> usize {
        let mut state = self.state.lock();
        state.finish_upload();
        state.entries.len()
    }

    /// The entries after `uploaded`.
    pub(crate) fn backlog(&self, uploaded: LogIndex) -> NotUploaded {
        self.state.lock().not_uploaded(uploaded, unix_millis())
    }

    pub(crate) fn stop(&self) {
        self.stopped.store(true, Ordering::Release);

        self.wake.notify_one();
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Acquire)
    }
}

/// The number (at least one) and cost of the leading entries that fit into one chunk.
fn chunk_prefix<'a>(entries: impl Iterator<Item = &'a Entry>) -> (usize, usize) {
    let mut count = 0;
    let mut bytes = 0;
    for entry in entries {
        if count > 0 && bytes + entry_cost(entry) > CHUNK_BYTES_MAX {
            break;
        }
        bytes += entry_cost(entry);
        count += 1;
    }
    (count, bytes)
}

/// Removes the oldest entries that fit into one chunk, but none after `limit`.
fn take(state: &mut Buffer, limit: LogIndex) -> Vec<(Position, Arc<Entry>)> {
    let allowed = state.entries.iter().map(|(_, entry)| &**entry).take_while(|entry| entry.index <= limit);
    let (count, bytes) = chunk_prefix(allowed);
    state.bytes -= bytes;
    state.entries.drain(..count).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::entries::ENTRY_OVERHEAD_BYTES;
    use netsy_api::ids::{LeaseId, Revision, Term};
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

    /// The backlog at second 200: its entries, its size in MiB, and the age of its oldest entry.
    fn not_uploaded(uploads: &UploadBuffer, uploaded: u64) -> (u64, u64, u64) {
        let found = uploads.state.lock().not_uploaded(LogIndex(uploaded), UnixMillis(200_000));
        (found.entries, found.bytes / MIB as u64, found.age.as_secs())
    }

    #[test]
    fn the_backlog_includes_in_flight_and_evicted_entries() {
        let uploads = UploadBuffer::new(LogIndex(5), false, MIB);
        let uploaded = std::cell::Cell::new(5);
        let upload = |last| {
            uploads.chunk_uploaded();
            uploaded.set(last);
        };
        assert_eq!(not_uploaded(&uploads, uploaded.get()), (0, 0, 0));
        // Entries that were already in the log when the term began.
        uploads.extend_to(LogIndex(7));
        uploads.begin_stored_upload(&[entry(6, MIB), entry(7, MIB)]);
        assert_eq!(not_uploaded(&uploads, uploaded.get()), (2, 0, 194));
        uploads.push(&[entry(8, MIB), entry(9, MIB)]);
        assert_eq!(not_uploaded(&uploads, uploaded.get()), (4, 2, 194));
        upload(7);
        assert_eq!(not_uploaded(&uploads, uploaded.get()), (2, 2, 192));
        // More entries than fit in memory arrive while a chunk is in flight.
        let taken = take(&mut uploads.state.lock(), LogIndex(u64::MAX));
        uploads.state.lock().begin_upload(&taken, 2 * MIB, false);
        assert_eq!(not_uploaded(&uploads, uploaded.get()), (2, 2, 192));
        for index in 10..110 {
            uploads.push(&[entry(index, MIB)]);
        }
        assert_eq!(not_uploaded(&uploads, uploaded.get()), (102, 102, 192));
        upload(9);
        assert_eq!(uploads.state.lock().evicted_bytes, 36 * MIB);
        // Evicted entries are read back, 16 at a time.
        for first in [10, 26] {
            let read: Vec<_> = (first..first + 16).map(|index| entry(index, MIB)).collect();
            uploads.begin_stored_upload(&read);
            assert_eq!(not_uploaded(&uploads, uploaded.get()), (110 - first, 110 - first, 200 - first));
            upload(first + 15);
        }
        let read: Vec<_> = (42..58).map(|index| entry(index, MIB)).collect();
        uploads.begin_stored_upload(&read);
        upload(57);
        assert_eq!(uploads.state.lock().evicted_bytes, 0);
    }
}
