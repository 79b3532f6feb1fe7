//! A client that checks every item of a watch stream against the true history.

use crate::world::World;
use futures::task::noop_waker;
use netsy_api::ids::Revision;
use netsy_mvcc::{Event, EventKind, KeyRange};
use netsy_watch::{
    ALL_WATCHES, CreateError, NewWatch, RevisionEvents, Selection, StreamEnd, WatchHub, WatchItem, WatchStream,
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

/// The observer's record of a watcher.
#[derive(Debug)]
struct Watched {
    new: NewWatch,
    range: KeyRange,
    /// The lowest revision that it may receive.
    first: Revision,
    /// It has received every event through this revision.
    received_through: Revision,
    canceled: bool,
}

/// A request that has no response yet.
#[derive(Debug)]
enum PendingRequest {
    Create(NewWatch),
    Cancel(i64),
}

/// One client stream.
pub struct Observer {
    world: World,
    stream: Arc<WatchStream>,
    pending: VecDeque<PendingRequest>,
    watched: BTreeMap<i64, Watched>,
    used: BTreeSet<i64>,
    next_id: i64,
    progress_responses: usize,
    last_progress: Revision,
    pub ended: Option<StreamEnd>,
}

impl Observer {
    pub fn open(world: &World, hub: &WatchHub) -> Self {
        Self {
            world: world.clone(),
            stream: Arc::new(hub.open(false)),
            pending: VecDeque::new(),
            watched: BTreeMap::new(),
            used: BTreeSet::new(),
            next_id: 0,
            progress_responses: 0,
            last_progress: Revision(0),
            ended: None,
        }
    }

    /// Returns a closure that creates the watcher.
    pub fn create(&mut self, new: NewWatch) -> Box<dyn FnOnce() + Send> {
        self.pending.push_back(PendingRequest::Create(new.clone()));
        let stream = self.stream.clone();
        Box::new(move || stream.create(new))
    }

    /// Returns a closure that cancels the `nth` watcher, or a nonexistent one.
    pub fn cancel(&mut self, nth: usize) -> Box<dyn FnOnce() + Send> {
        let stream = self.stream.clone();
        let known: Vec<i64> = self.watched.keys().copied().collect();
        let Some(&id) = known.get(nth % (known.len() + 1)) else {
            return Box::new(move || stream.cancel(987_654));
        };
        // Allow only one pending cancel per id, because a new watcher may reuse the id.
        if self.pending.iter().any(|a| matches!(a, PendingRequest::Cancel(other) if *other == id)) {
            return Box::new(|| ());
        }
        self.pending.push_back(PendingRequest::Cancel(id));
        Box::new(move || stream.cancel(id))
    }

    pub fn request_progress(&self) {
        self.stream.request_progress();
    }

    pub fn progress_responses(&self) -> usize {
        self.progress_responses
    }

    pub fn queued_bytes(&self) -> usize {
        self.stream.queued_bytes()
    }

    pub fn live(&self) -> usize {
        self.watched.values().filter(|w| !w.canceled).count()
    }

    /// Whether no live watcher starts above `revision`.
    pub fn all_started(&self, revision: Revision) -> bool {
        self.watched
            .values()
            .filter(|w| !w.canceled)
            .all(|w| w.new.start_revision <= revision.0 && w.first.0 <= revision.0 + 1)
    }

    /// Reads and checks about `bytes_max` bytes of items. Returns false if there were none.
    pub fn drain(&mut self, bytes_max: usize) -> bool {
        self.drain_with(&noop_waker(), bytes_max)
    }

    /// Like [`drain`](Self::drain). If there is no item, `waker` is woken when one arrives.
    pub fn drain_with(&mut self, waker: &Waker, bytes_max: usize) -> bool {
        let mut items = VecDeque::new();
        match self.stream.poll_items(&mut Context::from_waker(waker), &mut items, bytes_max) {
            Poll::Pending => assert!(items.is_empty()),
            Poll::Ready(Ok(())) => assert!(!items.is_empty()),
            Poll::Ready(Err(end)) => self.ended = Some(end),
        }
        let some = !items.is_empty();
        for item in items {
            self.check(item);
        }
        some
    }

    /// Whether every request has had its response.
    pub fn has_no_pending(&self) -> bool {
        self.pending.is_empty()
    }

    /// Whether every live watcher has received all events through `published`.
    pub fn is_complete(&self, published: Revision) -> bool {
        let complete = |w: &Watched| w.canceled || self.next_due(w).is_none_or(|due| due > published);
        self.pending.is_empty() && self.watched.values().all(complete)
    }

    fn check(&mut self, item: WatchItem) {
        match item {
            WatchItem::Created { watch_id, revision } => {
                self.created(watch_id, revision);
                self.may_resume_after(watch_id, revision);
            }
            WatchItem::CreateFailed { error, revision: _ } => self.refused(error),
            WatchItem::Canceled { watch_id, compacted, revision } => {
                self.may_resume_after(watch_id, revision);
                self.canceled(watch_id, compacted);
            }
            WatchItem::Progress { watch_id: ALL_WATCHES, revision } => {
                self.progress_responses += 1;
                assert!(revision >= self.last_progress, "manual progress goes back");
                self.last_progress = revision;
                let ids: Vec<i64> = self.watched.keys().copied().collect();
                for id in ids {
                    self.progress(id, revision);
                }
            }
            WatchItem::Progress { watch_id, revision } => {
                assert!(self.watched[&watch_id].new.progress_notify);
                self.progress(watch_id, revision);
            }
            WatchItem::Live { events, deliveries } => {
                for delivery in deliveries.as_slice() {
                    self.flags(delivery.watch_id, delivery.prev_kv, delivery.fragment);
                    self.events(delivery.watch_id, &events, &delivery.selection);
                }
            }
            WatchItem::Replayed(replayed) => {
                self.flags(replayed.watch_id, replayed.prev_kv, replayed.fragment);
                assert!(!replayed.parts.is_empty());
                for (events, selection) in &replayed.parts {
                    self.events(replayed.watch_id, events, selection);
                }
            }
        }
    }

    fn may_resume_after(&self, id: i64, revision: Revision) {
        let due = self.next_due(&self.watched[&id]);
        assert!(due.is_none_or(|due| due > revision), "watcher {id} would resume after {revision}, without {due:?}");
    }

    fn flags(&self, id: i64, prev_kv: bool, fragment: bool) {
        let new = &self.watched[&id].new;
        assert_eq!((prev_kv, fragment), (new.prev_kv, new.fragment));
    }

    /// Takes the oldest pending create request, because responses arrive in order.
    fn oldest_create(&mut self) -> NewWatch {
        let at = self.pending.iter().position(|a| matches!(a, PendingRequest::Create(_))).expect("a create is pending");
        match self.pending.remove(at) {
            Some(PendingRequest::Create(new)) => new,
            _ => unreachable!(),
        }
    }

    fn created(&mut self, id: i64, revision: Revision) {
        let new = self.oldest_create();
        if new.watch_id == 0 {
            while self.used.contains(&self.next_id) {
                self.next_id += 1;
            }
            assert_eq!(id, self.next_id, "ids the stream chooses count from 0");
            self.next_id += 1;
        } else {
            assert_eq!(id, new.watch_id);
        }
        assert!(self.used.insert(id), "the id is in use");
        assert!(new.start_revision >= 0);
        assert!(revision <= self.world.lock().visible);
        let range = KeyRange::new(&new.key, &new.range_end);
        assert!(!range.is_empty(), "an empty range was accepted");
        let first = if new.start_revision == 0 { revision.next() } else { Revision(new.start_revision) };
        let received_through = Revision(first.0 - 1);
        self.watched.insert(id, Watched { new, range, first, received_through, canceled: false });
    }

    fn refused(&mut self, error: CreateError) {
        let new = self.oldest_create();
        match error {
            CreateError::RangeEmpty => assert!(KeyRange::new(&new.key, &new.range_end).is_empty()),
            CreateError::StartNegative => assert!(new.start_revision < 0),
            CreateError::DuplicateId => assert!(self.used.contains(&new.watch_id)),
        }
    }

    fn canceled(&mut self, id: i64, compacted: Option<Revision>) {
        let watched = self.watched.get_mut(&id).expect("cancel of an unknown watcher");
        match compacted {
            None => {
                let at = self.pending.iter().position(|a| matches!(a, PendingRequest::Cancel(other) if *other == id));
                assert!(self.pending.remove(at.expect("a cancel is pending")).is_some());
                self.watched.remove(&id);
                self.used.remove(&id);
            }
            Some(revision) => {
                assert!(!watched.canceled, "canceled twice");
                watched.canceled = true;
                assert!(revision <= self.world.lock().compacted);
                assert!(revision > watched.received_through.next(), "what it needs next is not compacted");
            }
        }
    }

    fn matching(&self, watched: &Watched, events: &[Event]) -> Vec<u32> {
        let wants = |e: &Event| {
            let kind = if e.kind == EventKind::Put { !watched.new.no_put } else { !watched.new.no_delete };
            kind && watched.range.contains(&e.kv.key)
        };
        (0u32..).zip(events).filter(|(_, e)| wants(e)).map(|(at, _)| at).collect()
    }

    /// The lowest revision above `received_through` with an event for this watcher.
    fn next_due(&self, watched: &Watched) -> Option<Revision> {
        let state = self.world.lock();
        let later = state.changes.range(watched.received_through.next()..);
        let mut later =
            later.map(|(&revision, changes)| (revision, changes.iter().map(|c| c.event(revision)).collect::<Vec<_>>()));
        later.find(|(_, events)| !self.matching(watched, events).is_empty()).map(|(revision, _)| revision)
    }

    fn events(&mut self, id: i64, events: &RevisionEvents, selection: &Selection) {
        let watched = self.watched.get(&id).expect("events before created or after cancel");
        assert!(!watched.canceled, "events after a cancel");
        let revision = events.revision();
        assert!(revision >= watched.first, "events from before the start");
        assert_eq!(self.next_due(watched), Some(revision), "a gap, a repetition, or disorder of watcher {id}");
        let (truth, compacted) = {
            let state = self.world.lock();
            let changes = &state.changes[&revision];
            (
                changes.iter().map(|c| c.event(revision)).collect::<Vec<_>>(),
                state.compacted.max(state.installed.unwrap_or(state.compacted)),
            )
        };
        let expected: Vec<&Event> = self.matching(watched, &truth).iter().map(|&at| &truth[at as usize]).collect();
        let got: Vec<&Event> = selection.indexes().map(|at| &events.events()[at as usize]).collect();
        assert_eq!(got.len(), expected.len(), "not the whole revision {revision}");
        for (got, expected) in got.into_iter().zip(expected) {
            assert_eq!((got.kind, &got.kv), (expected.kind, &expected.kv));
            if watched.new.prev_kv && got.prev != expected.prev {
                // Only a compaction may remove the previous key-value.
                assert_eq!(got.prev, None);
                assert!(revision <= compacted, "the previous key-value is missing");
            }
        }
        if let Some(watched) = self.watched.get_mut(&id) {
            watched.received_through = revision;
        }
    }

    fn progress(&mut self, id: i64, revision: Revision) {
        let due = self.next_due(&self.watched[&id]);
        let Some(watched) = self.watched.get_mut(&id) else { return };
        if watched.canceled {
            return;
        }
        assert!(revision.0 >= watched.first.0 - 1, "progress from before the start");
        assert!(revision.0 >= watched.new.start_revision, "progress from before the start");
        assert!(due.is_none_or(|due| due > revision), "progress overtook events");
        watched.received_through = watched.received_through.max(revision);
    }

    /// Checks that nothing is missing. Call it after everything is published and drained.
    pub fn finish(&self, published: Revision) {
        assert!(self.pending.is_empty(), "requests without a response: {:?}", self.pending);
        for (id, watched) in self.watched.iter().filter(|(_, w)| !w.canceled) {
            let due = self.next_due(watched);
            assert!(due.is_none_or(|due| due > published), "watcher {id} never received revision {due:?}: {watched:?}");
        }
    }
}
