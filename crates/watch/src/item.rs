//! The items that a watch stream delivers.

use super::events::{RevisionEvents, Selection};
use super::history::HistoryError;
use netsy_api::ids::Revision;
use std::sync::Arc;

/// The watch id of a progress notification that covers all watchers of a stream.
pub const ALL_WATCHES: i64 = -1;

/// Why a watcher could not be created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CreateError {
    /// The key range is empty.
    RangeEmpty,
    /// The client chose an id that is already in use on the stream.
    DuplicateId,
    /// The start revision is negative.
    StartNegative,
}

/// The events of one revision for one watcher.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delivery {
    /// The watcher's id.
    pub watch_id: i64,
    /// Whether the watcher requested previous key-values.
    pub prev_kv: bool,
    /// Whether large responses may be fragmented.
    pub fragment: bool,
    /// The events that it receives.
    pub selection: Selection,
}

/// The watchers of one stream that receive events of one revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Deliveries {
    /// One watcher.
    One(Delivery),
    /// Several watchers, each listed once.
    Many(Vec<Delivery>),
}

impl Deliveries {
    /// The deliveries as a slice.
    pub fn as_slice(&self) -> &[Delivery] {
        match self {
            Self::One(one) => std::slice::from_ref(one),
            Self::Many(many) => many,
        }
    }

    pub(super) fn as_mut_slice(&mut self) -> &mut [Delivery] {
        match self {
            Self::One(one) => std::slice::from_mut(one),
            Self::Many(many) => many,
        }
    }

    pub(super) fn push(&mut self, delivery: Delivery) {
        match self {
            Self::Many(many) => many.push(delivery),
            Self::One(one) => {
                let none = Delivery { watch_id: 0, prev_kv: false, fragment: false, selection: Selection::one(0) };
                let first = std::mem::replace(one, none);
                *self = Self::Many(vec![first, delivery]);
            }
        }
    }
}

/// Events of several revisions for one unsynced watcher.
pub struct Replayed {
    /// The watcher's id.
    pub watch_id: i64,
    /// Whether the watcher requested previous key-values.
    pub prev_kv: bool,
    /// Whether large responses may be fragmented.
    pub fragment: bool,
    /// The events by ascending revision; never empty.
    pub parts: Vec<(Arc<RevisionEvents>, Selection)>,
}

/// One message on a watch stream. Items are delivered in order.
pub enum WatchItem {
    /// A watcher was created. This precedes all its other items.
    Created {
        /// The watcher's id.
        watch_id: i64,
        /// The store's revision, or the one before the watcher's start if that is lower (W7).
        revision: Revision,
    },
    /// A create request was rejected.
    CreateFailed {
        /// The reason.
        error: CreateError,
        /// As for [`Created`](Self::Created).
        revision: Revision,
    },
    /// A watcher was canceled. It receives no further events.
    Canceled {
        /// The watcher's id.
        watch_id: i64,
        /// Every event through this revision has been delivered (W7). 0 once a compaction has passed the watcher.
        revision: Revision,
        /// The compact revision, if the watcher was canceled because the history that it needs was compacted.
        compacted: Option<Revision>,
    },
    /// A progress notification: every event through `revision` has been delivered.
    Progress {
        /// The watcher's id, or [`ALL_WATCHES`] for all watchers of the stream.
        watch_id: i64,
        /// The last revision covered.
        revision: Revision,
    },
    /// Newly committed events for synced watchers.
    Live {
        /// All events of the revision.
        events: Arc<RevisionEvents>,
        /// The events that each watcher receives.
        deliveries: Deliveries,
    },
    /// Historical events for an unsynced watcher.
    Replayed(Box<Replayed>),
}

/// The most revisions of one item whose values are read together.
const RESOLVED_MAX: usize = 32;
/// An item's memory overhead in a queue, excluding its events.
const ITEM_OVERHEAD_BYTES: usize = 96;

impl WatchItem {
    /// The item's memory use, excluding its events.
    pub(super) fn overhead_bytes(&self) -> usize {
        let extra = match self {
            Self::Live { deliveries, .. } => std::mem::size_of_val(deliveries.as_slice()),
            Self::Replayed(replayed) => std::mem::size_of_val(&replayed.parts[..]),
            _ => 0,
        };
        ITEM_OVERHEAD_BYTES + extra
    }

    /// The number of events that it delivers, counted once per watcher.
    pub(super) fn events(&self) -> usize {
        match self {
            Self::Live { deliveries, .. } => deliveries.as_slice().iter().map(|d| d.selection.count()).sum(),
            Self::Replayed(replayed) => replayed.parts.iter().map(|(_, selection)| selection.count()).sum(),
            _ => 0,
        }
    }

    /// The revisions whose values must be read before more of the item can be sent. At most [`RESOLVED_MAX`] are
    /// returned, to bound memory use.
    pub(super) fn unready(&self) -> Vec<&Arc<RevisionEvents>> {
        match self {
            Self::Live { events, deliveries } => {
                // Scan the deliveries only if some value is evicted.
                let with_prev = || deliveries.as_slice().iter().any(|d| d.prev_kv);
                if events.ready(true) || events.ready(with_prev()) { vec![] } else { vec![events] }
            }
            Self::Replayed(replayed) => {
                let events = replayed.parts.iter().map(|(events, _)| events);
                events.filter(|events| !events.ready(replayed.prev_kv)).take(RESOLVED_MAX).collect()
            }
            _ => vec![],
        }
    }

    /// Splits off the replayed revisions before the first [`unready`](Self::unready) one, which can be sent now.
    pub(super) fn take_ready(&mut self) -> Option<Self> {
        let Self::Replayed(replayed) = self else { return None };
        let count = replayed.parts.iter().take_while(|(events, _)| events.ready(replayed.prev_kv)).count();
        let parts: Vec<_> = replayed.parts.drain(..count).collect();
        (count > 0).then(|| Self::Replayed(Box::new(Replayed { parts, ..**replayed })))
    }

    /// Replaces `events` with `resolved`, its copy with loaded values. Returns the growth in bytes.
    pub(super) fn resolve(&mut self, events: &Arc<RevisionEvents>, resolved: &Arc<RevisionEvents>) -> usize {
        let mut grown = 0;
        let mut replace = |of: &mut Arc<RevisionEvents>| {
            if Arc::ptr_eq(of, events) {
                grown += resolved.bytes().saturating_sub(events.bytes());
                *of = resolved.clone();
            }
        };
        match self {
            Self::Live { events, .. } => replace(events),
            Self::Replayed(replayed) => replayed.parts.iter_mut().for_each(|(events, _)| replace(events)),
            _ => {}
        }
        grown
    }

    /// The memory use of the item's events.
    pub(super) fn event_bytes(&self) -> usize {
        match self {
            Self::Live { events, .. } => events.bytes(),
            Self::Replayed(replayed) => replayed.parts.iter().map(|(events, _)| events.bytes()).sum(),
            _ => 0,
        }
    }
}

/// Why the server closed a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamEnd {
    /// The client requires a leader, and there is none.
    NoLeader,
    /// The node is stopping.
    Stopped,
    /// History that the stream needs cannot be read.
    Failed(HistoryError),
}
