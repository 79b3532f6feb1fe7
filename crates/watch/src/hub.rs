//! The hub's interface for the publisher, the server and the hub's own threads.

use super::events::{Awaited, CommittedEvents, RevisionEvents};
use super::history::History;
use super::item::StreamEnd;
use super::large::LargeRevisions;
use super::options::WatchOptions;
use super::resolve::Resolver;
use super::state::State;
use super::stream::{NewWatch, OnReplayEnd, StreamQueue, WatchStream};
use futures::FutureExt;
use futures::future::BoxFuture;
use netsy_api::ids::Revision;
use netsy_mvcc::Event;
use netsy_runtime::Signal;
use parking_lot::Mutex;
use std::sync::Arc;
use std::task::Waker;
use tokio::time::Instant;

/// The most watchers of a closing stream that are removed per lock acquisition.
const CLOSE_WATCHERS_MAX: usize = 256;

/// Watch statistics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WatchStats {
    /// Open client streams.
    pub streams: usize,
    /// Watchers on those streams.
    pub watchers: usize,
    /// Watchers that are catching up from history.
    pub unsynced: usize,
    /// Events in the streams' queues. History that has not been read yet for unsynced watchers is not included.
    pub pending: usize,
    /// Events delivered to synced watchers since startup.
    pub events_total: u64,
    /// The newest published revision.
    pub published: Revision,
}

/// Shared by the hub, its threads and its streams.
pub(super) struct Shared {
    pub(super) options: WatchOptions,
    pub(super) history: Arc<dyn History>,
    pub(super) state: Mutex<State>,
    /// Raised when a watcher waits for replay, a progress notification is scheduled, or the hub stops.
    pub(super) replay: Signal,
    pub(super) resolver: Resolver,
    pub(super) large: LargeRevisions,
}

struct Handle(Arc<Shared>);

impl Drop for Handle {
    fn drop(&mut self) {
        self.0.stop();
    }
}

/// Routes committed events to watchers. Cheap to clone; it stops when the last clone is dropped.
#[derive(Clone)]
pub struct WatchHub(Arc<Handle>);

/// Work of a hub that needs a thread of its own.
pub struct HubThread {
    /// The thread's name.
    pub name: &'static str,
    /// What it does, for the report of a panic.
    pub purpose: &'static str,
    /// Ends when the hub stops.
    pub work: BoxFuture<'static, ()>,
}

impl WatchHub {
    /// Starts a hub at the visible revision `published`. Fails if `spawn` cannot start one of its two threads.
    pub fn start(
        history: Arc<dyn History>,
        published: Revision,
        options: WatchOptions,
        spawn: impl Fn(HubThread) -> std::io::Result<()>,
    ) -> std::io::Result<Self> {
        let hub = Self::without_threads(history, published, options);
        let replay = hub.0.0.clone().run_replay().boxed();
        let values = hub.0.0.clone().run_resolver().boxed();
        spawn(HubThread { name: "watch-replay", purpose: "replay of watches", work: replay })?;
        spawn(HubThread { name: "watch-values", purpose: "values of watches", work: values })?;
        Ok(hub)
    }

    /// Creates a hub that is driven by [`step`](Self::step) instead of threads, for tests that control the
    /// interleaving.
    pub fn without_threads(history: Arc<dyn History>, published: Revision, options: WatchOptions) -> Self {
        let state = Mutex::new(State::new(published, &options));
        let shared = Shared {
            options,
            history,
            state,
            replay: Signal::default(),
            resolver: Resolver::default(),
            large: LargeRevisions::default(),
        };
        Self(Arc::new(Handle(Arc::new(shared))))
    }

    /// Publishes committed events to the watchers.
    ///
    /// Pass the events of each entry that has any, once and in order, right after they become visible. An event's
    /// revision is its `mod_revision`, which ascends within a plan. A gap in the revisions means that they arrived in a snapshot, and
    /// watchers replay them from the database.
    ///
    /// The cost is proportional to the number of matching watchers. The call waits only for the hub's lock, which is
    /// held briefly. The caller must not hold a lock that [`History`] needs.
    pub fn publish(&self, committed: Vec<Vec<Event>>) {
        let mut wakers = Vec::new();
        let mut state = self.0.0.state.lock();
        for events in committed {
            let Some(revision) = events.first().map(|first| first.kv.mod_revision) else { continue };
            if events.last().is_some_and(|last| last.kv.mod_revision == revision) {
                state.publish_one(CommittedEvents { revision, events }, &mut wakers);
                continue;
            }
            for event in events {
                state
                    .publish_one(CommittedEvents { revision: event.kv.mod_revision, events: vec![event] }, &mut wakers);
            }
        }
        state.flush(&mut wakers);
        let replay = state.has_waiting();
        drop(state);
        if replay {
            self.0.0.replay.raise();
        }
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Advances to `revision` without publishing its events, because the state was loaded from a snapshot.
    pub fn skip_to(&self, revision: Revision) {
        let mut wakers = Vec::new();
        self.0.0.state.lock().skip_to(revision, &mut wakers);
        self.0.0.replay.raise();
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Frees the recent events through `revision`, which the history must have. Watchers then replay them from there.
    pub fn release_through(&self, revision: Revision) {
        let released = self.0.0.state.lock().recent.take_through(revision);
        drop(released);
    }

    /// Refuses new watches that start below `floor`, because their history may be compacted at any time.
    pub fn refuse_below(&self, floor: Revision) {
        let mut state = self.0.0.state.lock();
        state.floor = state.floor.max(floor);
    }

    /// Opens a client's stream. With `require_leader`, the stream is closed when there is no leader.
    pub fn open(&self, require_leader: bool) -> WatchStream {
        let shared = &self.0.0;
        let queue = Arc::new(StreamQueue::new(shared.options.watch_backlog_bytes_max));
        let mut state = shared.state.lock();
        let slot = state.open(queue.clone(), require_leader);
        if state.stopped {
            queue.append().end(StreamEnd::Stopped);
        } else if require_leader && state.leaderless {
            queue.append().end(StreamEnd::NoLeader);
        }
        drop(state);
        WatchStream::new(shared.clone(), queue, slot)
    }

    /// Call this after too long without a leader. Closes the streams that require one, including new ones until there
    /// is a leader again.
    pub fn leader_lost(&self) {
        self.0.0.state.lock().leaderless = true;
        self.0.0.end_streams(StreamEnd::NoLeader, true);
    }

    /// Records that there is a leader again.
    pub fn leader_found(&self) {
        self.0.0.state.lock().leaderless = false;
    }

    /// Whether there has been no leader for too long.
    pub fn is_leaderless(&self) -> bool {
        self.0.0.state.lock().leaderless
    }

    /// Closes all streams and stops the hub's threads.
    pub fn stop(&self) {
        self.0.0.stop();
    }

    /// The newest published revision.
    pub fn published(&self) -> Revision {
        self.0.0.state.lock().published
    }

    /// The lowest revision that an unsynced watcher still needs.
    pub fn oldest_needed(&self) -> Option<Revision> {
        self.0.0.state.lock().oldest_needed(Instant::now(), false)
    }

    /// Like [`oldest_needed`](Self::oldest_needed), before a [`skip_to`](Self::skip_to): synced watchers will also need
    /// the skipped revisions.
    pub fn oldest_needed_before_skip(&self) -> Option<Revision> {
        self.0.0.state.lock().oldest_needed(Instant::now(), true)
    }

    /// The number of watchers on all streams.
    pub fn watchers(&self) -> usize {
        self.0.0.state.lock().watcher_count
    }

    /// Statistics for metrics.
    pub fn stats(&self) -> WatchStats {
        let state = self.0.0.state.lock();
        WatchStats {
            streams: state.streams.iter().flatten().count(),
            watchers: state.watcher_count,
            unsynced: state.unsynced_count,
            pending: state.streams.iter().flatten().map(|stream| stream.queue.events()).sum(),
            events_total: state.events_total,
            published: state.published,
        }
    }

    /// Runs one round of the hub's background work. Returns false if there was none.
    pub fn step(&self, now: std::time::Instant) -> bool {
        let shared = &self.0.0;
        shared.tick(now.into());
        let resolved = shared.resolve_round();
        shared.replay_round() == super::replay::Round::Worked || resolved
    }
}

impl Shared {
    pub(super) fn create(&self, slot: u32, new: NewWatch, on_end: Option<OnReplayEnd>) {
        // Read these before taking the lock. No event is missed or duplicated, because a watch from "now" starts above
        // both the published and the visible revision.
        let visible = self.history.visible_revision();
        let compacted = self.history.compact_revision();
        let now = Instant::now();
        let mut state = self.state.lock();
        let compacted = compacted.max(state.floor);
        let replay = state.create(slot, &new, on_end, visible, compacted, now);
        let waker = state.stream(slot).and_then(|s| s.queue.append().waker());
        drop(state);
        if replay || new.progress_notify {
            self.replay.raise();
        }
        waker.into_iter().for_each(Waker::wake);
    }

    pub(super) fn cancel(&self, slot: u32, watch_id: i64) {
        let visible = self.history.visible_revision();
        let mut state = self.state.lock();
        state.cancel(slot, watch_id, visible);
        let waker = state.stream(slot).and_then(|s| s.queue.append().waker());
        drop(state);
        waker.into_iter().for_each(Waker::wake);
    }

    pub(super) fn request_progress(&self, slot: u32) {
        let mut state = self.state.lock();
        state.request_progress(slot);
        let waker = state.stream(slot).and_then(|s| s.queue.append().waker());
        drop(state);
        waker.into_iter().for_each(Waker::wake);
    }

    pub(super) fn unpark(&self, slot: u32) {
        if self.state.lock().unpark(slot) {
            self.replay.raise();
        }
    }

    pub(super) fn close_stream(&self, slot: u32) {
        while !self.state.lock().close_some(slot, CLOSE_WATCHERS_MAX) {}
    }

    pub(super) fn end_streams(&self, end: StreamEnd, only_require_leader: bool) {
        let wakers = self.state.lock().end_streams(&end, only_require_leader);
        wakers.into_iter().for_each(Waker::wake);
    }

    pub(super) fn resolve_later(&self, events: Arc<RevisionEvents>, stream: &Arc<StreamQueue>) {
        match events.await_values(stream) {
            Awaited::First => self.resolver.push(events),
            Awaited::Loading => {}
            Awaited::Loaded(resolved) => stream.resolved(&events, Ok(resolved)),
        }
    }

    pub(super) fn tick(&self, now: Instant) {
        let mut wakers = Vec::new();
        self.state.lock().tick(now, &mut wakers);
        wakers.into_iter().for_each(Waker::wake);
    }

    fn stop(&self) {
        self.state.lock().stopped = true;
        self.end_streams(StreamEnd::Stopped, false);
        self.replay.raise();
        self.resolver.stop();
    }
}
