//! The hub's state: its watchers and streams, and all transitions between a watcher's phases.

use super::events::RevisionEvents;
use super::item::{CreateError, Deliveries, StreamEnd, WatchItem};
use super::options::WatchOptions;
use super::range::watched;
use super::recent::Recent;
use super::stream::{NewWatch, OnReplayEnd, ReplayEnd, StreamQueue};
use super::ticks::Ticks;
use netsy_api::ids::Revision;
use netsy_mvcc::watch_match::{MatchId, Matcher};
use netsy_mvcc::{EventKind, KeyRange};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;
use tokio::time::Instant;

/// The first revision that has events: an empty store is at 1.
const FIRST_CHANGE: Revision = Revision(2);

/// How long a watcher holds back compaction while its client reads nothing.
const UNREAD_MAX: Duration = Duration::from_secs(600);

/// A watcher's phase. `next` is the lowest revision that has not been queued for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// Receives events as they are published.
    Synced,
    /// Waiting for its turn in replay.
    Waiting { next: Revision, turn: u64 },
    /// Replay is reading history for it.
    Reading { next: Revision, turn: u64 },
    /// Waiting for free space in its stream's queue.
    Parked { next: Revision, since: Instant },
    /// Canceled by a compaction. It receives nothing more, but keeps its id until the client cancels it.
    Dead,
}

impl Phase {
    /// The revision at which an unsynced watcher resumes.
    fn next(self) -> Option<Revision> {
        match self {
            Self::Waiting { next, .. } | Self::Reading { next, .. } | Self::Parked { next, .. } => Some(next),
            Self::Synced | Self::Dead => None,
        }
    }

    fn is_unsynced(self) -> bool {
        self.next().is_some()
    }
}

/// A watcher's key range and event filters.
#[derive(Clone, Debug)]
pub(super) struct Wanted {
    pub(super) range: Arc<KeyRange>,
    pub(super) no_put: bool,
    pub(super) no_delete: bool,
}

impl Wanted {
    pub(super) fn includes(&self, kind: EventKind) -> bool {
        match kind {
            EventKind::Put => !self.no_put,
            EventKind::Delete => !self.no_delete,
        }
    }
}

pub(super) struct Watcher {
    /// Never reused, unlike the watcher's slot.
    pub(super) uid: u64,
    pub(super) stream: u32,
    pub(super) id: i64,
    pub(super) wanted: Wanted,
    pub(super) prev_kv: bool,
    pub(super) fragment: bool,
    pub(super) progress_notify: bool,
    /// No event since the last tick.
    pub(super) idle: bool,
    /// The lowest revision it wants.
    pub(super) first: Revision,
    /// No progress notification is sent below this revision.
    pub(super) progress_from: Revision,
    pub(super) phase: Phase,
    /// Set until its first replay ends, with the bytes so far.
    pub(super) first_replay: Option<(OnReplayEnd, usize)>,
    /// Set while the watcher is synced.
    match_id: Option<MatchId>,
    /// The last publish that matched this watcher, and the index of its delivery.
    pub(super) last_publish: u64,
    pub(super) delivery_index: u32,
}

impl Watcher {
    /// The revision through which all its events have been queued (W1, W2), or 0 if that is no longer known.
    fn queued_through(&self, published: Revision) -> Revision {
        let next = match self.phase {
            Phase::Synced => self.first.max(published.next()),
            Phase::Waiting { next, .. } | Phase::Reading { next, .. } | Phase::Parked { next, .. } => next,
            Phase::Dead => return Revision(0),
        };
        Revision(next.0 - 1)
    }
}

pub(super) struct Pending {
    pub(super) events: Arc<RevisionEvents>,
    pub(super) deliveries: Deliveries,
}

pub(super) struct Stream {
    pub(super) uid: u64,
    pub(super) queue: Arc<StreamQueue>,
    pub(super) ids: HashMap<i64, u32>,
    next_id: i64,
    /// Slot and uid of the watchers that wait for queue space. Some may have been removed since.
    parked: Vec<(u32, u64)>,
    /// Deliveries collected by the current publish.
    pub(super) pending: Vec<Pending>,
    require_leader: bool,
    /// When the next progress notifications are due, if any watcher requested them.
    pub(super) tick_at: Option<Instant>,
}

impl Stream {
    /// The `requested` watch id, or an unused one if that is 0.
    fn assign_id(&mut self, requested: i64) -> Result<i64, CreateError> {
        if requested != 0 {
            return if self.ids.contains_key(&requested) { Err(CreateError::DuplicateId) } else { Ok(requested) };
        }
        while self.ids.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        Ok(self.next_id - 1)
    }
}

/// Everything behind the hub's lock.
pub(super) struct State {
    pub(super) published: Revision,
    /// New watches that start below this revision are refused.
    pub(super) floor: Revision,
    pub(super) recent: Recent,
    pub(super) watchers: Vec<Option<Watcher>>,
    free_watchers: Vec<u32>,
    pub(super) streams: Vec<Option<Stream>>,
    free_streams: Vec<u32>,
    pub(super) matcher: Matcher,
    /// Watchers in phase `Waiting`, indexed by turn and by next revision.
    waiting_by_turn: BTreeMap<u64, u32>,
    waiting_by_next: BTreeSet<(Revision, u32)>,
    pub(super) ticks: Ticks,
    next_uid: u64,
    next_turn: u64,
    pub(super) publish_count: u64,
    /// Streams with pending deliveries.
    pub(super) pending_streams: Vec<u32>,
    pub(super) watcher_count: usize,
    pub(super) unsynced_count: usize,
    pub(super) events_total: u64,
    pub(super) stopped: bool,
    /// Set after too long without a leader, until there is one.
    pub(super) leaderless: bool,
}

impl State {
    pub(super) fn new(published: Revision, options: &WatchOptions) -> Self {
        Self {
            published,
            floor: Revision(-1),
            recent: Recent::new(options.recent_bytes_max, options.recent_revisions_max),
            watchers: Vec::new(),
            free_watchers: Vec::new(),
            streams: Vec::new(),
            free_streams: Vec::new(),
            matcher: Matcher::default(),
            waiting_by_turn: BTreeMap::new(),
            waiting_by_next: BTreeSet::new(),
            ticks: Ticks::new(options.progress_notify_interval),
            next_uid: 1,
            next_turn: 0,
            publish_count: 1,
            pending_streams: Vec::new(),
            watcher_count: 0,
            unsynced_count: 0,
            events_total: 0,
            stopped: false,
            leaderless: false,
        }
    }

    fn uid(&mut self) -> u64 {
        self.next_uid += 1;
        self.next_uid
    }

    // Streams.

    pub(super) fn open(&mut self, queue: Arc<StreamQueue>, require_leader: bool) -> u32 {
        let stream = Stream {
            uid: self.uid(),
            queue,
            ids: HashMap::new(),
            next_id: 0,
            parked: Vec::new(),
            pending: Vec::new(),
            require_leader,
            tick_at: None,
        };
        match self.free_streams.pop() {
            Some(slot) => {
                self.streams[slot as usize] = Some(stream);
                slot
            }
            None => {
                self.streams.push(Some(stream));
                (self.streams.len() - 1) as u32
            }
        }
    }

    pub(super) fn stream(&mut self, slot: u32) -> Option<&mut Stream> {
        self.streams.get_mut(slot as usize)?.as_mut()
    }

    /// Removes up to `watchers_max` watchers of a stream, and the stream once it has none. Returns whether it is gone.
    pub(super) fn close_some(&mut self, slot: u32, watchers_max: usize) -> bool {
        let Some(stream) = self.stream(slot) else { return true };
        let some: Vec<i64> = stream.ids.keys().take(watchers_max).copied().collect();
        for id in &some {
            self.remove(slot, *id);
        }
        if some.len() < watchers_max {
            if let Some(Stream { tick_at: Some(at), .. }) = self.streams[slot as usize].take() {
                self.ticks.remove(slot, at);
            }
            self.free_streams.push(slot);
            return true;
        }
        false
    }

    /// Closes all streams, or only those that require a leader.
    pub(super) fn end_streams(&mut self, end: &StreamEnd, only_require_leader: bool) -> Vec<Waker> {
        let streams = self.streams.iter().flatten().filter(|s| s.require_leader || !only_require_leader);
        let mut wakers = Vec::new();
        for stream in streams {
            let mut queue = stream.queue.append();
            queue.end(end.clone());
            wakers.extend(queue.waker());
        }
        wakers
    }

    // Creation and removal of watchers.

    /// Creates a watcher, and returns whether replay has new work. `visible` and `compacted` are the store's revisions,
    /// read before the lock was taken.
    pub(super) fn create(
        &mut self,
        slot: u32,
        new: &NewWatch,
        on_end: Option<OnReplayEnd>,
        visible: Revision,
        compacted: Revision,
        now: Instant,
    ) -> bool {
        // Reads may be ahead of the published revision.
        let current = visible.max(self.published);
        let created = self.try_create(slot, new, current, now);

        let start = Revision(new.start_revision);
        let has_start = start.0 > 0;
        let next = start.max(FIRST_CHANGE);
        // W7: the client must be able to resume after the response's revision, so it lies before the first event.
        let revision = if has_start { current.min(Revision(next.0 - 1)) } else { current };
        let Some(stream) = self.stream(slot) else { return false };
        let at = match created {
            Ok(at) => at,
            Err(error) => {
                stream.queue.append().push(WatchItem::CreateFailed { error, revision }, 0);
                return false;
            }
        };
        let watch_id = self.watchers[at as usize].as_ref().map_or(0, |w| w.id);
        if let Some(stream) = self.stream(slot) {
            stream.queue.append().push(WatchItem::Created { watch_id, revision }, 0);
        }
        if has_start && start < compacted {
            self.cancel_compacted(at, compacted);
            return false;
        }
        if has_start && next <= self.published {
            if let Some(watcher) = self.watchers[at as usize].as_mut() {
                watcher.first_replay = on_end.map(|on_end| (on_end, 0));
            }
            self.wait_for_replay(at, next, None);
            return true;
        }
        self.set_phase(at, Phase::Synced);
        false
    }

    /// Adds a watcher in phase `Dead`, and returns its slot. The caller sets its first phase.
    fn try_create(&mut self, slot: u32, new: &NewWatch, current: Revision, now: Instant) -> Result<u32, CreateError> {
        if new.start_revision < 0 {
            return Err(CreateError::StartNegative);
        }
        let range = watched(&new.key, &new.range_end).ok_or(CreateError::RangeEmpty)?;

        let uid = self.uid();
        let Some(stream) = self.streams.get_mut(slot as usize).and_then(Option::as_mut) else {
            return Err(CreateError::DuplicateId);
        };

        let id = stream.assign_id(new.watch_id)?;
        if new.progress_notify && stream.tick_at.is_none() {
            stream.tick_at = Some(self.ticks.add(slot, stream.uid, now));
        }

        let (first, progress_from) = match new.start_revision {
            0 => (current.next(), current),
            start => (Revision(start), Revision(start)),
        };
        let watcher = Watcher {
            uid,
            stream: slot,
            id,
            wanted: Wanted { range: Arc::new(range), no_put: new.no_put, no_delete: new.no_delete },
            prev_kv: new.prev_kv,
            fragment: new.fragment,
            progress_notify: new.progress_notify,
            idle: true,
            first,
            progress_from,
            phase: Phase::Dead,
            first_replay: None,
            match_id: None,
            last_publish: 0,
            delivery_index: 0,
        };

        let at = match self.free_watchers.pop() {
            Some(at) => {
                self.watchers[at as usize] = Some(watcher);
                at
            }
            None => {
                self.watchers.push(Some(watcher));
                (self.watchers.len() - 1) as u32
            }
        };
        if let Some(stream) = self.stream(slot) {
            stream.ids.insert(id, at);
        }
        self.watcher_count += 1;

        Ok(at)
    }

    /// Cancels a watcher at its client's request. An unknown id is ignored.
    pub(super) fn cancel(&mut self, slot: u32, watch_id: i64, visible: Revision) {
        let Some(&at) = self.stream(slot).and_then(|stream| stream.ids.get(&watch_id)) else { return };
        let Some(watcher) = &self.watchers[at as usize] else { return };
        let current = visible.max(self.published);
        let revision = watcher.queued_through(self.published).min(current);

        self.remove(slot, watch_id);
        if let Some(stream) = self.stream(slot) {
            stream.queue.append().push(WatchItem::Canceled { watch_id, revision, compacted: None }, 0);
        }
    }

    fn remove(&mut self, slot: u32, id: i64) {
        let Some(at) = self.stream(slot).and_then(|stream| stream.ids.remove(&id)) else { return };
        self.set_phase(at, Phase::Dead);
        self.watchers[at as usize] = None;
        self.free_watchers.push(at);
        self.watcher_count -= 1;
        if self.watcher_count == 0 {
            self.recent.clear();
        }
    }

    // Phase transitions.

    /// Every change of phase goes through here.
    pub(super) fn set_phase(&mut self, at: u32, new: Phase) {
        let Some(watcher) = self.watchers[at as usize].as_mut() else { return };
        let old = std::mem::replace(&mut watcher.phase, new);
        match old {
            Phase::Synced => {
                if let Some(id) = watcher.match_id.take() {
                    self.matcher.remove(id);
                }
            }
            Phase::Waiting { next, turn } => {
                self.waiting_by_turn.remove(&turn);
                self.waiting_by_next.remove(&(next, at));
            }
            Phase::Reading { .. } | Phase::Parked { .. } | Phase::Dead => {}
        }

        match new {
            Phase::Synced => watcher.match_id = Some(self.matcher.add(KeyRange::clone(&watcher.wanted.range), at)),
            Phase::Waiting { next, turn } => {
                self.waiting_by_turn.insert(turn, at);
                self.waiting_by_next.insert((next, at));
            }
            Phase::Reading { .. } | Phase::Parked { .. } | Phase::Dead => {}
        }

        if matches!(new, Phase::Synced | Phase::Dead)
            && let Some((on_end, bytes)) = watcher.first_replay.take()
        {
            on_end(ReplayEnd { caught_up: new == Phase::Synced, bytes });
        }

        self.unsynced_count += usize::from(new.is_unsynced());
        self.unsynced_count -= usize::from(old.is_unsynced());
    }

    /// Queues an unsynced watcher for replay. With `turn`, it keeps its place after a round that did not serve it.
    pub(super) fn wait_for_replay(&mut self, at: u32, next: Revision, turn: Option<u64>) {
        let turn = turn.unwrap_or_else(|| {
            self.next_turn += 1;
            self.next_turn
        });
        self.set_phase(at, Phase::Waiting { next, turn });
    }

    /// Queues a watcher for replay once its stream can take another batch.
    pub(super) fn wait_for_space(&mut self, at: u32, next: Revision) {
        let slot = self.watchers[at as usize].as_ref().map(|watcher| watcher.stream);
        let stream = slot.and_then(|slot| self.stream(slot));
        if stream.is_some_and(|stream| stream.queue.append().is_over_half_full()) {
            self.park(at, next);
        } else {
            self.wait_for_replay(at, next, None);
        }
    }

    /// Parks a watcher until its stream's queue has space. The queue drains without the hub's lock, so it may be empty
    /// by now; the watcher then waits for replay instead.
    pub(super) fn park(&mut self, at: u32, next: Revision) {
        let Some((slot, uid)) = self.watchers[at as usize].as_ref().map(|w| (w.stream, w.uid)) else { return };
        let parks = self.stream(slot).is_some_and(|stream| {
            let parks = stream.queue.append().park();
            if parks {
                stream.parked.push((at, uid));
            }
            parks
        });
        if parks {
            self.set_phase(at, Phase::Parked { next, since: Instant::now() })
        } else {
            self.wait_for_replay(at, next, None)
        }
    }

    pub(super) fn is_synced(&self, at: u32) -> bool {
        self.watchers[at as usize].as_ref().is_some_and(|w| w.phase == Phase::Synced)
    }

    /// Cancels a watcher whose history is compacted (W6).
    pub(super) fn cancel_compacted(&mut self, at: u32, compacted: Revision) {
        self.set_phase(at, Phase::Dead);
        let Some((slot, watch_id)) = self.watchers[at as usize].as_ref().map(|w| (w.stream, w.id)) else { return };
        if let Some(stream) = self.stream(slot) {
            let canceled = WatchItem::Canceled { watch_id, revision: Revision(0), compacted: Some(compacted) };
            stream.queue.append().push(canceled, 0);
        }
    }

    /// Resumes the parked watchers of a stream whose queue has space again. Returns whether replay has new work.
    pub(super) fn unpark(&mut self, slot: u32) -> bool {
        let Some(stream) = self.stream(slot) else { return false };
        let parked = std::mem::take(&mut stream.parked);
        let mut any = false;
        for (at, uid) in parked {
            match &self.watchers[at as usize] {
                Some(Watcher { phase: Phase::Parked { next, .. }, uid: same, .. }) if *same == uid => {
                    self.wait_for_replay(at, *next, None);
                    any = true;
                }
                _ => {}
            }
        }
        any
    }

    /// Takes the watcher whose turn it is, and others that resume at its revision or later, up to `max` in all.
    pub(super) fn take_group(&mut self, max: usize) -> Vec<u32> {
        let Some((_, &first)) = self.waiting_by_turn.first_key_value() else { return Vec::new() };
        let Some(Watcher { phase: Phase::Waiting { next, .. }, .. }) = self.watchers[first as usize] else {
            return Vec::new();
        };
        let mut group: Vec<u32> = Vec::with_capacity(max.min(self.waiting_by_next.len()));
        group.push(first);
        group
            .extend(self.waiting_by_next.range((next, 0)..).map(|&(_, at)| at).filter(|&at| at != first).take(max - 1));
        for &at in &group {
            if let Some(Watcher { phase: Phase::Waiting { next, turn }, .. }) = self.watchers[at as usize] {
                self.set_phase(at, Phase::Reading { next, turn });
            }
        }
        group
    }

    /// Whether any watcher waits for replay.
    pub(super) fn has_waiting(&self) -> bool {
        !self.waiting_by_turn.is_empty()
    }

    /// The lowest revision that an unsynced watcher still needs.
    ///
    /// A watcher whose client has read nothing for [`UNREAD_MAX`] no longer holds back the cluster's compaction. It is
    /// canceled when it resumes if a compaction has passed it (W6). With `skips`, revisions are about to be skipped, so
    /// synced watchers count too (W3).
    pub(super) fn oldest_needed(&self, now: Instant, skips: bool) -> Option<Revision> {
        let needs = |watcher: &Watcher| match watcher.phase {
            Phase::Parked { since, .. } if now.saturating_duration_since(since) >= UNREAD_MAX => None,
            Phase::Synced if skips => Some(watcher.first.max(self.published.next())),
            phase => phase.next(),
        };
        self.watchers.iter().flatten().filter_map(needs).min()
    }
}
