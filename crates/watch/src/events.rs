//! The events of one revision, shared by all watchers that receive them.

use super::history::HistoryError;
use super::stream::StreamQueue;
use bytes::Bytes;
use netsy_api::ids::{Position, Revision};
use netsy_mvcc::{Event, KvRef, ValueRef};
use parking_lot::Mutex;
use smallvec::SmallVec;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

/// The key changes of one revision, in sub-revision order.
#[derive(Clone, Debug)]
pub struct CommittedEvents {
    /// The main revision of all the events.
    pub revision: Revision,
    /// Never empty. `prev` is `None` for a put that creates its key.
    pub events: Vec<Event>,
}

/// An event's memory overhead in addition to its keys and values.
const EVENT_OVERHEAD_BYTES: usize = 192;

pub(super) fn memory_bytes(kv: &KvRef) -> usize {
    let value = match &kv.value {
        ValueRef::Here(value) => value.len(),
        ValueRef::Stored(_) | ValueRef::Omitted => 0,
    };
    kv.key.len() + value
}

/// An event's approximate memory use.
pub fn event_bytes(event: &Event) -> usize {
    EVENT_OVERHEAD_BYTES + memory_bytes(&event.kv) + event.prev.as_ref().map_or(0, memory_bytes)
}

impl CommittedEvents {
    /// Approximate memory use in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.events.iter().map(event_bytes).sum()
    }
}

/// Events in wire format, concatenated in one buffer.
#[derive(Clone, Debug, Default)]
pub struct Encoded {
    /// All events.
    pub bytes: Bytes,
    /// The end offset of each event in `bytes`.
    pub ends: SmallVec<usize, 2>,
}

impl Encoded {
    /// Where events `first..end` are in `bytes`.
    pub fn span(&self, first: u32, end: u32) -> Range<usize> {
        let start = if first == 0 { 0 } else { self.ends[first as usize - 1] };
        let stop = if end == 0 { 0 } else { self.ends[end as usize - 1] };
        start..stop
    }
}

#[derive(Default)]
struct Resolving {
    requested: bool,
    waiting: Vec<Arc<StreamQueue>>,
    /// A copy of the events with their values loaded, alive while a stream is sending it.
    resolved: Weak<RevisionEvents>,
}

/// The state of the values that a stream requested.
pub(super) enum Awaited {
    /// Already loaded.
    Loaded(Arc<RevisionEvents>),
    /// This is the first request, so the caller must schedule the read.
    First,
    /// A read is in progress.
    Loading,
}

/// The events of one revision, shared between streams and encoded once.
///
/// Evicted values are read outside the publisher's path, when a stream is about to send them. They go into a copy of
/// the events that only the sending streams hold, so values read for a fast stream do not enlarge a slow stream's
/// queue.
pub struct RevisionEvents {
    committed: Arc<CommittedEvents>,
    bytes: usize,
    stored_value: bool,
    stored_prev: bool,
    resolving: Mutex<Resolving>,
    encoded: OnceLock<Encoded>,
    encoded_prev: OnceLock<Encoded>,
    /// The last stream whose queue was charged for these bytes.
    charged: AtomicU64,
}

fn is_stored(kv: &KvRef) -> bool {
    matches!(kv.value, ValueRef::Stored(_))
}

impl RevisionEvents {
    pub(super) fn new(committed: Arc<CommittedEvents>) -> Self {
        let stored_value = committed.events.iter().any(|e| is_stored(&e.kv));
        let stored_prev = committed.events.iter().any(|e| e.prev.as_ref().is_some_and(is_stored));
        // Doubled to cover the encoded form.
        let bytes = 2 * committed.bytes();
        Self {
            committed,
            bytes,
            stored_value,
            stored_prev,
            resolving: Mutex::default(),
            encoded: OnceLock::new(),
            encoded_prev: OnceLock::new(),
            charged: AtomicU64::new(0),
        }
    }

    /// The main revision of all events.
    pub fn revision(&self) -> Revision {
        self.committed.revision
    }

    /// The events.
    ///
    /// Those in a delivered item's [`Selection`] have their values `Here`, as do their previous key-values if the
    /// watcher requested them, unless a compaction has removed them.
    pub fn events(&self) -> &[Event] {
        &self.committed.events
    }

    /// The encoded events, which `encode` creates on first use.
    ///
    /// One encoding is cached with previous key-values and one without. `encode` must be a pure function of its
    /// arguments.
    pub fn encoded(&self, with_prev: bool, encode: impl FnOnce(&[Event], bool) -> Encoded) -> &Encoded {
        let cell = if with_prev { &self.encoded_prev } else { &self.encoded };
        cell.get_or_init(|| encode(self.events(), with_prev))
    }

    /// Approximate memory use in bytes; an upper bound on the encoded size.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether the stream's queue has already been charged for these events. Call it under the hub's lock.
    pub(super) fn is_charged(&self, stream: u64) -> bool {
        self.charged.load(Ordering::Relaxed) == stream
    }

    pub(super) fn charge(&self, stream: u64) {
        self.charged.store(stream, Ordering::Relaxed);
    }

    /// The stream that was charged last may have sent the events since.
    pub(super) fn forget_charge(&self) {
        self.charge(0);
    }

    /// Whether a watcher can be served without reading values first.
    pub(super) fn ready(&self, with_prev: bool) -> bool {
        let must_read_prev = with_prev && self.stored_prev;
        !self.stored_value && !must_read_prev
    }

    /// Returns the loaded events if they exist, and otherwise registers `stream` to receive them once they are read.
    pub(super) fn await_values(&self, stream: &Arc<StreamQueue>) -> Awaited {
        let mut resolving = self.resolving.lock();
        if let Some(resolved) = resolving.resolved.upgrade() {
            return Awaited::Loaded(resolved);
        }
        resolving.waiting.push(stream.clone());
        if std::mem::replace(&mut resolving.requested, true) { Awaited::Loading } else { Awaited::First }
    }

    /// Positions of the evicted values, in the order that `resolve` expects.
    pub(super) fn stored(&self) -> impl Iterator<Item = Position> + '_ {
        let kvs = self.committed.events.iter().flat_map(|e| std::iter::once(&e.kv).chain(e.prev.as_ref()));
        kvs.filter_map(|kv| match kv.value {
            ValueRef::Stored(at) => Some(at),
            _ => None,
        })
    }

    /// Fills in the values of [`stored`](Self::stored), in that order, and passes the result to the waiting streams.
    ///
    /// As in etcd, a previous key-value is omitted if its value is gone. It is an error if an event's own value is
    /// gone.
    pub(super) fn resolve(self: &Arc<Self>, values: Result<Vec<Option<Bytes>>, HistoryError>) {
        let filled = values.and_then(|values| self.fill(values.into_iter()));
        let revision = self.committed.revision;
        let resolved = filled.map(|events| Arc::new(Self::new(Arc::new(CommittedEvents { revision, events }))));
        let waiting = {
            let mut resolving = self.resolving.lock();
            resolving.requested = false;
            resolving.resolved = resolved.as_ref().map(Arc::downgrade).unwrap_or_default();
            std::mem::take(&mut resolving.waiting)
        };
        for stream in waiting {
            stream.resolved(self, resolved.clone());
        }
    }

    fn fill(&self, mut values: impl Iterator<Item = Option<Bytes>>) -> Result<Vec<Event>, HistoryError> {
        let mut events = self.committed.events.clone();
        for event in &mut events {
            if let ValueRef::Stored(at) = event.kv.value {
                let Some(value) = values.next().flatten() else {
                    return Err(HistoryError(format!(
                        "the value at position {at} of revision {} was deleted before it was sent to its watchers: \
                         watch again from that revision",
                        self.committed.revision
                    )));
                };
                event.kv.value = ValueRef::Here(value);
            }
            if event.prev.as_ref().is_some_and(is_stored) {
                event.prev = match (event.prev.take(), values.next().flatten()) {
                    (Some(prev), Some(value)) => Some(KvRef { value: ValueRef::Here(value), ..prev }),
                    _ => None,
                };
            }
        }
        Ok(events)
    }
}

/// The events of a revision that a watcher receives, as indexes into the revision's events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Selection {
    /// The non-empty range `first..end`.
    Run {
        /// The first index.
        first: u32,
        /// One past the last index.
        end: u32,
    },
    /// These indexes, ascending.
    Picks(Vec<u32>),
}

impl Selection {
    pub(super) fn one(at: u32) -> Self {
        Self::Run { first: at, end: at + 1 }
    }

    /// Adds an index, which must be above all selected ones.
    pub(super) fn push(&mut self, at: u32) {
        match self {
            Self::Run { end, .. } if *end == at => *end += 1,
            Self::Run { first, end } => *self = Self::Picks((*first..*end).chain([at]).collect()),
            Self::Picks(picks) => picks.push(at),
        }
    }

    /// The number of selected events.
    pub(super) fn count(&self) -> usize {
        match self {
            Self::Run { first, end } => (end - first) as usize,
            Self::Picks(picks) => picks.len(),
        }
    }

    /// The indexes as ascending half-open ranges `(first, end)`.
    pub fn runs(&self) -> impl Iterator<Item = (u32, u32)> + Clone + '_ {
        let (run, picks) = match self {
            Self::Run { first, end } => (Some((*first, *end)), &[][..]),
            Self::Picks(picks) => (None, &picks[..]),
        };
        let adjacent = picks.chunk_by(|at, next| at + 1 == *next);
        run.into_iter().chain(adjacent.map(|picks| (picks[0], picks[picks.len() - 1] + 1)))
    }

    /// The indexes, ascending.
    pub fn indexes(&self) -> impl Iterator<Item = u32> + '_ {
        self.runs().flat_map(|(first, end)| first..end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selections_grow() {
        let mut selection = Selection::one(3);
        selection.push(4);
        assert_eq!((&selection, selection.count()), (&Selection::Run { first: 3, end: 5 }, 2));
        selection.push(7);
        selection.push(8);
        assert_eq!(selection.indexes().collect::<Vec<_>>(), [3, 4, 7, 8]);
        assert_eq!(selection.count(), 4);
    }
}
