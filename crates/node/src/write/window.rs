//! The replication window: the newest entries, kept in memory and encoded once for all replicas.

use crate::log::entries::entry_cost;
use netsy_api::ids::{LogIndex, Position};
use netsy_api::log::Entry;
use netsy_peer::EncodedEntries;
use netsy_runtime::memory;
use netsy_runtime::simulation::limit;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use tokio::sync::watch;

/// The most bytes kept while every stream is past the oldest entries, which then only serve a replica that reconnects.
const SENT_BYTES_MAX: usize = 8 << 20;

/// Entries of this size are encoded and decoded on a blocking thread: they may have millions of keys, which takes
/// seconds.
pub(crate) const LARGE_BYTES: usize = 8 << 20;

/// The most byte-offset marks kept for evicted entries. Beyond it, every second mark is dropped.
const MARKS_MAX: usize = 1024;
/// The initial distance between marks, in bytes.
const MARK_EVERY_BYTES: u64 = 1 << 20;

/// The number of newest batches that are scanned before a binary search.
const BATCHES_CLOSE: usize = 8;

/// Consecutive entries that are sent together.
pub(crate) struct EntryBatch {
    pub(crate) entries: Vec<Arc<Entry>>,
    bytes: usize,
    /// In a window, the total bytes pushed before this batch.
    before: u64,
    encoded: OnceLock<EncodedEntries>,
}

impl EntryBatch {
    pub(crate) fn new(entries: Vec<Arc<Entry>>) -> Self {
        let bytes = entries.iter().map(|entry| entry_cost(entry)).sum();
        Self { entries, bytes, before: 0, encoded: OnceLock::new() }
    }

    /// The total bytes pushed through the end of this batch.
    fn through(&self) -> u64 {
        self.before + self.bytes as u64
    }

    fn first(&self) -> LogIndex {
        self.entries.first().map_or(LogIndex(0), |entry| entry.index)
    }

    fn last(&self) -> LogIndex {
        self.entries.last().map_or(LogIndex(0), |entry| entry.index)
    }

    /// Whether [`encoded`](Self::encoded) may take seconds, because the batch is large and not encoded yet.
    pub(crate) fn is_slow_to_encode(&self) -> bool {
        self.bytes >= LARGE_BYTES && self.encoded.get().is_none()
    }

    /// The entries in wire format, encoded on first use.
    pub(crate) fn encoded(&self) -> &EncodedEntries {
        self.encoded.get_or_init(|| EncodedEntries::encode(self.entries.iter().map(|entry| &**entry)))
    }
}

/// Consecutive entries of the current term, oldest first.
#[derive(Default)]
pub(crate) struct Window {
    state: Mutex<State>,
    /// The last index.
    end: watch::Sender<LogIndex>,
}

/// The index that a stream sends next. The window keeps entries from there on, up to its limit.
pub(crate) struct Cursor(Arc<AtomicU64>);

#[derive(Default)]
struct State {
    cursors: Vec<Weak<AtomicU64>>,
    batches: VecDeque<Arc<EntryBatch>>,
    bytes: usize,
    /// For some evicted entries, the total bytes pushed through that entry.
    marks: Vec<(LogIndex, u64)>,
    mark_every: u64,
}

impl State {
    /// The position in `batches` of the first batch with an entry after `durable`, or their number if there is none.
    fn after(&self, durable: LogIndex) -> usize {
        // Replicas are usually close behind, so scan the newest batches first. A binary search on every write would
        // cause cache misses.
        let newest = self.batches.iter().rev().take(BATCHES_CLOSE);
        let lacking = newest.take_while(|batch| batch.last() > durable).count();
        if lacking < BATCHES_CLOSE {
            return self.batches.len() - lacking;
        }

        self.batches.partition_point(|batch| batch.last() <= durable)
    }

    /// The total bytes pushed through the evicted entry `index`, interpolated between the marks around it, or the last
    /// mark and the `oldest` batch. Before the first mark, it is 0.
    fn estimate_offset(&self, index: LogIndex, oldest: &EntryBatch) -> u64 {
        let (reached, later) = self.marks.split_at(self.marks.partition_point(|(marked, _)| *marked <= index));
        let Some(&(from, from_offset)) = reached.last() else { return 0 };
        let last_evicted = (LogIndex(oldest.first().0 - 1), oldest.before);
        let &(to, to_offset) = later.first().unwrap_or(&last_evicted);

        let entry_bytes = (to_offset - from_offset) / (to.0 - from.0);
        from_offset + (index.0 - from.0) * entry_bytes
    }

    /// Whether the oldest batch must leave memory. Replicas that still need it then read from the local database.
    fn is_too_large(&self) -> bool {
        // The newest batch stays, whatever its size.
        if self.batches.len() <= 1 {
            return false;
        }

        // The smaller limit is for the simulator.
        if self.bytes > limit(memory::LOG_TAIL.bytes(), 1 << 10) {
            return true;
        }

        // Entries that were sent only serve a replica that reconnects, so fewer of them are kept.
        self.bytes > SENT_BYTES_MAX && self.every_stream_has_sent(self.batches[0].last())
    }

    /// Whether every open replication stream is past `index`. A cursor holds the index that its stream sends next.
    fn every_stream_has_sent(&self, index: LogIndex) -> bool {
        let mut cursors = self.cursors.iter().filter_map(Weak::upgrade);
        cursors.all(|next| next.load(Ordering::Relaxed) > index.0)
    }

    /// Evicts the oldest batch. Every `mark_every` bytes it leaves a mark, an index with its byte offset in the term's
    /// log, from which the lag of a replica behind the window is estimated.
    fn evict_oldest(&mut self) -> Option<Arc<EntryBatch>> {
        let batch = self.batches.pop_front()?;
        self.bytes -= batch.bytes;

        self.mark_every = self.mark_every.max(MARK_EVERY_BYTES);
        let last_mark_offset = self.marks.last().map_or(0, |(_, offset)| *offset);
        let mark_is_due = batch.through() >= last_mark_offset + self.mark_every;
        if mark_is_due {
            self.marks.push((batch.last(), batch.through()));
        }

        // Bound the marks' memory by halving their resolution.
        if self.marks.len() > MARKS_MAX {
            let mut number = 0;
            self.marks.retain(|_| {
                number += 1;
                number % 2 == 0
            });
            self.mark_every *= 2;
        }
        Some(batch)
    }
}

/// What to send to a replica next.
pub(crate) enum Next {
    /// These entries.
    Entries(Arc<EntryBatch>),
    /// The replica is up to date.
    Nothing,
    /// The entries are not in the window, and must be read from the local database.
    Stored,
}

impl Window {
    /// Sets the log's end. Call it before the first push.
    pub(crate) fn begin(&self, end: LogIndex) {
        self.end.send_replace(end);
    }

    /// Appends entries, which must be in log order.
    pub(crate) fn push(&self, entries: &[(Position, Arc<Entry>)]) {
        let Some((_, last)) = entries.last() else { return };
        let mut batch = EntryBatch::new(entries.iter().map(|(_, entry)| entry.clone()).collect());

        let mut state = self.state.lock();
        batch.before = state.batches.back().map_or(0, |batch| batch.through());
        state.bytes += batch.bytes;
        state.batches.push_back(Arc::new(batch));
        while state.is_too_large() {
            state.evict_oldest();
        }
        drop(state);

        self.end.send_replace(last.index);
    }

    /// Frees the entries through `index` that every stream has sent, except the newest batch.
    pub(crate) fn release_through(&self, index: LogIndex) {
        let mut released = Vec::new();
        let mut state = self.state.lock();
        while state.batches.len() > 1 {
            let oldest_end = state.batches[0].last();
            if oldest_end > index || !state.every_stream_has_sent(oldest_end) {
                break;
            }
            released.extend(state.evict_oldest());
        }
        // Writes need not wait while the entries are freed.
        drop(state);
    }

    /// The entries after `index` that are still in memory.
    pub(super) fn entries_after(&self, index: LogIndex) -> Vec<Arc<Entry>> {
        let state = self.state.lock();
        let entries = state.batches.range(state.after(index)..).flat_map(|batch| &batch.entries);
        entries.filter(|entry| entry.index > index).cloned().collect()
    }

    /// Registers a replication stream until its cursor is dropped, and forgets the streams that have closed.
    pub(crate) fn cursor(&self) -> Cursor {
        let next = Arc::default();
        let mut state = self.state.lock();
        state.cursors.retain(|cursor| cursor.strong_count() > 0);
        state.cursors.push(Arc::downgrade(&next));
        Cursor(next)
    }

    /// Moves a replication stream's `cursor` to `next`, and returns one batch of entries that starts there.
    pub(crate) fn after(&self, cursor: &Cursor, next: LogIndex) -> Next {
        cursor.0.store(next.0, Ordering::Relaxed);
        if next > *self.end.borrow() {
            return Next::Nothing;
        }

        let state = self.state.lock();
        let at = state.after(LogIndex(next.0.saturating_sub(1)));
        let Some(batch) = state.batches.get(at).filter(|batch| batch.first() <= next) else {
            // The entry was evicted or predates this term, so the caller must read it from the local database.
            return Next::Stored;
        };

        // Streams share a whole batch, so that it is encoded only once.
        if batch.first() == next {
            return Next::Entries(batch.clone());
        }

        let rest = batch.entries.iter().filter(|entry| entry.index >= next);
        Next::Entries(Arc::new(EntryBatch::new(rest.cloned().collect())))
    }

    /// The lag of a replica whose log ends at `durable`: the bytes of this term's later entries.
    pub(crate) fn bytes_after(&self, durable: LogIndex) -> u64 {
        let state = self.state.lock();
        let pushed = state.batches.back().map_or(0, |batch| batch.through());
        let Some(first_lacking) = state.batches.get(state.after(durable)) else { return 0 };

        let next_entry_is_in_memory = first_lacking.first() <= durable.next();
        let durable_bytes = if next_entry_is_in_memory {
            let durable_entries = first_lacking.entries.iter().take_while(|entry| entry.index <= durable);
            let bytes_in_batch: usize = durable_entries.map(|entry| entry_cost(entry)).sum();
            first_lacking.before + bytes_in_batch as u64
        } else {
            state.estimate_offset(durable, first_lacking)
        };

        pushed - durable_bytes
    }

    /// Subscribes to the last index.
    pub(crate) fn watch_end(&self) -> watch::Receiver<LogIndex> {
        self.end.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::entries::ENTRY_OVERHEAD_BYTES;
    use netsy_api::ids::{LeaseId, Revision, Term, UnixMillis};
    use netsy_api::log::Mutation;

    fn entry(index: u64, bytes: usize) -> (Position, Arc<Entry>) {
        let mutation = Mutation::Put {
            key: bytes::Bytes::from_static(b"k"),
            value: vec![0; bytes].into(),
            create_revision: Revision(2),
            version: 1,
            lease: LeaseId(0),
        };
        let entry = Entry {
            index: LogIndex(index),
            term: Term(1),
            time: UnixMillis(0),
            revision: Revision(index as i64 + 1),
            mutations: vec![mutation],
        };
        (Position(index), Arc::new(entry))
    }

    /// Its cursor is not registered, so it keeps nothing in the window.
    fn indexes(window: &Window, next: LogIndex) -> Vec<u64> {
        match window.after(&Cursor(Arc::default()), next) {
            Next::Entries(batch) => batch.entries.iter().map(|entry| entry.index.0).collect(),
            Next::Nothing => vec![],
            Next::Stored => vec![0],
        }
    }

    #[test]
    fn old_entries_leave_memory_and_new_ones_are_found() {
        let window = Window::default();
        let _lagging = window.cursor();
        assert!(indexes(&window, LogIndex(1)).is_empty());
        window.begin(LogIndex(4));
        assert!(indexes(&window, LogIndex(5)).is_empty());
        assert_eq!(indexes(&window, LogIndex(4)), [0]);
        for first in (5..75).step_by(2) {
            window.push(&[entry(first, 1 << 20), entry(first + 1, 1 << 20)]);
        }
        assert_eq!(indexes(&window, LogIndex(5)), [0]);
        for next in 20..75 {
            assert_eq!(indexes(&window, LogIndex(next))[0], next, "close to the end or not");
        }
        assert_eq!(indexes(&window, LogIndex(71)), [71, 72]);
        assert_eq!(indexes(&window, LogIndex(72)), [72]);
        assert_eq!(indexes(&window, LogIndex(74)), [74]);
        assert!(indexes(&window, LogIndex(75)).is_empty());
    }

    #[test]
    fn entries_that_every_stream_has_sent_leave_memory_early() {
        let window = Window::default();
        let oldest_after = |pushed: std::ops::RangeInclusive<u64>| {
            pushed.for_each(|index| window.push(&[entry(index, 1 << 20)]));
            (1..).find(|next| indexes(&window, LogIndex(*next)) != [0])
        };
        let fast = window.cursor();
        let slow = window.cursor();
        assert_eq!(oldest_after(1..=30), Some(1));
        window.after(&fast, LogIndex(31));
        window.after(&slow, LogIndex(10));
        assert_eq!(oldest_after(31..=31), Some(10));
        drop(slow);
        assert_eq!(oldest_after(32..=32), Some(26));
    }

    #[test]
    fn a_release_keeps_what_a_stream_has_yet_to_send_and_the_newest_entry() {
        let window = Window::default();
        let stream = window.cursor();
        (1..=9).for_each(|index| window.push(&[entry(index, 100)]));
        let oldest_after_release = |through: u64| {
            window.release_through(LogIndex(through));
            (1..).find(|next| indexes(&window, LogIndex(*next)) != [0])
        };
        window.after(&stream, LogIndex(6));
        assert_eq!(oldest_after_release(3), Some(4));
        assert_eq!(oldest_after_release(9), Some(6));
        drop(stream);
        assert_eq!(oldest_after_release(9), Some(9));
    }

    #[test]
    fn a_replicas_lag_is_counted_in_bytes() {
        const MIB: u64 = 1 << 20;
        let window = Window::default();
        let _lagging = window.cursor();
        window.begin(LogIndex(4));
        assert_eq!(window.bytes_after(LogIndex(0)), 0);
        for first in (5..205).step_by(2) {
            window.push(&[entry(first, MIB as usize), entry(first + 1, MIB as usize)]);
        }
        let one = MIB + 1 + ENTRY_OVERHEAD_BYTES as u64;
        for (durable, lacks) in [(204, 0), (203, 1), (202, 2), (150, 54)] {
            assert_eq!(window.bytes_after(LogIndex(durable)), lacks * one, "{durable}");
        }
        // Evicted entries are estimated, and earlier terms are not counted.
        assert_eq!(window.bytes_after(LogIndex(24)), 180 * one);
        assert_eq!(window.bytes_after(LogIndex(25)), 179 * one);
        assert_eq!(window.bytes_after(LogIndex(2)), 200 * one);
    }

    #[test]
    fn a_release_does_not_inflate_the_lag_of_a_replica_that_is_close() {
        let window = Window::default();
        (1..=1_500).for_each(|index| window.push(&[entry(index, 1_000)]));
        let lag = window.bytes_after(LogIndex(1_497));
        window.release_through(LogIndex(1_500));
        assert_eq!(window.bytes_after(LogIndex(1_497)), lag);
    }

    #[test]
    fn marks_of_evicted_entries_are_bounded() {
        let mut state = State::default();
        for number in 1..=10_000_u64 {
            let mut batch = EntryBatch::new(vec![]);
            batch.bytes = MARK_EVERY_BYTES as usize;
            batch.before = (number - 1) * MARK_EVERY_BYTES;
            state.bytes += batch.bytes;
            state.batches.push_back(Arc::new(batch));
            state.evict_oldest();
            assert!(state.marks.len() <= MARKS_MAX);
        }
        assert!(state.marks.len() > MARKS_MAX / 4);
    }
}
