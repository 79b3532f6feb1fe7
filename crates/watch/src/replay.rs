//! Replays history to unsynced watchers, from the database and then from the recent events, until they are synced.
//!
//! Replay works in rounds, and holds the hub's lock only at the start and the end of each.

use super::events::{CommittedEvents, RevisionEvents, Selection};
use super::history::HistoryError;
use super::hub::Shared;
use super::item::{Replayed, StreamEnd, WatchItem};
use super::large::LargeRevisions;
use super::state::{Phase, State, Wanted, Watcher};
use bytes::Bytes;
use netsy_api::ids::Revision;
use netsy_mvcc::watch_match::Matcher;
use netsy_mvcc::{EventKind, KeyRange};
use netsy_runtime::simulation::{self, Work};
use smallvec::SmallVec;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;
use tokio::time::Instant;

/// The most revisions that one round takes from the recent events.
const RECENT_ROUND_REVISIONS_MAX: usize = 1024;
/// A round's limit on previous key-values, as a multiple of `replay_batch_bytes_max`.
const PREVIOUS_BATCHES_MAX: usize = 4;
/// The pause when the database does not have a published revision yet.
const LAG_WAIT: Duration = Duration::from_millis(2);

/// The outcome of a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Round {
    /// A watcher advanced, became synced or was canceled.
    Worked,
    /// The database does not have the wanted revisions yet.
    Lagging,
    /// No watcher is waiting.
    Idle,
}

/// A watcher that a round serves, as of the start of the round.
struct Target {
    at: u32,
    uid: u64,
    stream: u32,
    next: Revision,
    turn: u64,
    wanted: Wanted,
    prev_kv: bool,
}

/// Where a round's events come from.
enum Source {
    Recent(Vec<Arc<CommittedEvents>>),
    Database { until: Revision },
}

/// The events of one revision, and each target's selection of them.
struct Matched {
    committed: Arc<CommittedEvents>,
    hits: Hits,
}

/// Most revisions match one target, and replay's cost is mostly allocations.
type Hits = SmallVec<(u32, Selection), 1>;

/// One watcher's events, by ascending revision.
type Parts = Vec<(Arc<RevisionEvents>, Selection)>;

/// An event whose previous key-value must be read.
struct PreviousLookup {
    matched_index: usize,
    event_index: usize,
    key_at_revision: (Bytes, Revision),
}

/// What a round has read for its targets.
struct Batch {
    /// Targets that resume below this revision are canceled.
    compacted: Revision,
    /// The last revision that was scanned.
    through: Revision,
    /// The matching events of each target.
    parts: Vec<Parts>,
}

impl Shared {
    pub(super) async fn run_replay(self: Arc<Self>) {
        loop {
            simulation::delay(Work::Preemption).await;
            self.tick(Instant::now());
            let round = self.replay_round();
            let deadline = {
                let state = self.state.lock();
                if state.stopped {
                    return;
                }
                if round == Round::Idle && state.has_waiting() {
                    continue;
                }
                let lag = (round == Round::Lagging).then(|| Instant::now() + LAG_WAIT);
                [lag, state.ticks.next()].into_iter().flatten().min()
            };
            if round == Round::Worked { std::thread::yield_now() } else { self.replay.wait(deadline).await }
        }
    }

    /// Replays one batch to the watcher whose turn it is, and to others that can share the batch.
    pub(super) fn replay_round(&self) -> Round {
        // Recent events carry their previous key-values, which must not be delivered once they are compacted.
        let compacted = self.history.compact_revision();
        let (targets, source) = {
            let mut state = self.state.lock();
            let targets = take_targets(&mut state, self.options.replay_watchers_max);
            let Some(first) = targets.first() else { return Round::Idle };
            let source = if first.next > compacted && state.recent.covers(first.next) {
                Source::Recent(recent_from(&state, first.next, self.options.replay_batch_bytes_max))
            } else {
                Source::Database { until: state.published }
            };
            (targets, source)
        };

        match self.read_batch(&targets, source) {
            Ok(batch) => self.deliver(&targets, batch),
            Err(error) => {
                tracing::error!(
                    event = "watch_history_unreadable",
                    %error,
                    watchers = targets.len(),
                    "cannot read history for watchers; closing their streams"
                );
                self.fail(&targets, &error);
                Round::Worked
            }
        }
    }

    /// Reads history and matches it against the targets. Runs without the hub's lock.
    /// `targets[0]` has the lowest `next`. A batch from the database is empty unless the history `is_whole`, which is
    /// false while a snapshot has replaced the database but is not applied yet.
    fn read_batch(&self, targets: &[Target], source: Source) -> Result<Batch, HistoryError> {
        let from = targets[0].next;
        let empty_batch =
            |compacted| Batch { compacted, through: Revision(from.0 - 1), parts: vec![Vec::new(); targets.len()] };

        let from_database = matches!(source, Source::Database { .. });
        let (revisions, mut through) = match source {
            Source::Recent(revisions) => {
                let through = revisions.last().map_or(Revision(from.0 - 1), |last| last.revision);
                (revisions, through)
            }
            Source::Database { until } => {
                let compacted = self.history.compact_revision();
                if from < compacted || !self.history.is_whole() {
                    return Ok(empty_batch(compacted));
                }
                let ranges: BTreeSet<&KeyRange> = targets.iter().map(|target| &*target.wanted.range).collect();
                let ranges: Vec<KeyRange> = ranges.into_iter().cloned().collect();
                match self.history.read(from, until, &ranges, self.options.replay_batch_bytes_max) {
                    Ok(read) => (read.revisions.into_iter().map(Arc::new).collect(), read.through),
                    // A concurrent compaction or a snapshot removed the rows, which is not a failure.
                    Err(_) if !self.history.is_whole() || from < self.history.compact_revision() => {
                        return Ok(empty_batch(self.history.compact_revision()));
                    }
                    Err(error) => return Err(error),
                }
            }
        };

        let mut matched = find_matches(targets, revisions, self.options.replay_deliveries_max, &mut through);
        if from_database {
            self.add_previous(targets, &mut matched, &mut through)?;
        }

        // W6: check only after reading the rows and previous values. Read the compact revision last, because a snapshot
        // updates it before `is_whole` becomes true.
        if from_database && !self.history.is_whole() {
            return Ok(empty_batch(self.history.compact_revision()));
        }
        let compacted = self.history.compact_revision();

        let mut parts = vec![Vec::new(); targets.len()];
        for Matched { committed, hits } in matched {
            let events = self.large.prepare(committed);
            for (target, selection) in hits {
                parts[target as usize].push((events.clone(), selection));
            }
        }
        Ok(Batch { compacted, through, parts })
    }

    /// Adds the previous key-values that targets requested. Lowers `through` if they exceed the round's byte limit.
    fn add_previous(
        &self,
        targets: &[Target],
        matched: &mut Vec<Matched>,
        through: &mut Revision,
    ) -> Result<(), HistoryError> {
        let compacted = self.history.compact_revision();
        let mut lookups: Vec<PreviousLookup> = Vec::new();
        for (matched_index, Matched { committed, hits }) in matched.iter().enumerate() {
            let before = Revision(committed.revision.0 - 1);
            if before < compacted {
                continue;
            }

            let mut event_indexes: Vec<u32> = hits
                .iter()
                .filter(|(target, _)| targets[*target as usize].prev_kv)
                .flat_map(|(_, selection)| selection.indexes())
                .collect();
            event_indexes.sort_unstable();
            event_indexes.dedup();

            for event_index in event_indexes.into_iter().map(|index| index as usize) {
                let event = &committed.events[event_index];
                let creates_key = event.kind == EventKind::Put && event.kv.create_revision == committed.revision;
                if !creates_key {
                    let key_at_revision = (event.kv.key.clone(), before);
                    lookups.push(PreviousLookup { matched_index, event_index, key_at_revision });
                }
            }
        }

        let bytes_max = PREVIOUS_BATCHES_MAX * self.options.replay_batch_bytes_max;
        let mut bytes = 0;
        let mut done = 0;
        while done < lookups.len() {
            let chunk = &lookups[done..lookups.len().min(done + self.options.replay_previous_max.max(1))];
            let keys: Vec<(Bytes, Revision)> = chunk.iter().map(|lookup| lookup.key_at_revision.clone()).collect();
            let previous = self.history.previous(&keys)?;
            if previous.len() != keys.len() {
                return Err(HistoryError(format!("read {} previous values, expected {}", previous.len(), keys.len())));
            }

            for (lookup, prev) in chunk.iter().zip(previous) {
                bytes += prev.as_ref().map_or(0, super::events::memory_bytes);
                // The `Arc` is not shared yet, so this does not copy.
                Arc::make_mut(&mut matched[lookup.matched_index].committed).events[lookup.event_index].prev = prev;
            }
            done += chunk.len();

            // All revisions before that of the next lookup are complete.
            if bytes > bytes_max
                && let Some(unread) = lookups.get(done)
                && unread.matched_index > 0
            {
                *through = Revision(matched[unread.matched_index].committed.revision.0 - 1);
                matched.truncate(unread.matched_index);
                return Ok(());
            }
        }

        Ok(())
    }

    /// Takes the hub's lock, queues the events that were found, and advances each target.
    /// Returns `Lagging` if no target was reached or canceled, as when the database lacks their revisions so far.
    fn deliver(&self, targets: &[Target], mut batch: Batch) -> Round {
        let mut wakers: Vec<Waker> = Vec::new();
        let mut state = self.state.lock();
        let mut catch_up =
            CatchUp { budget: self.options.join_events_max, prepared: HashMap::new(), large: &self.large };
        let mut worked = false;
        let mut served = Vec::new();

        // Group by stream, so that a stream is charged once for events that several of its watchers receive.
        let mut order: Vec<usize> = (0..targets.len()).collect();
        order.sort_by_key(|&i| targets[i].stream);
        for i in order {
            let target = &targets[i];
            // The watcher may have been removed during the read, and its slot reused.
            let watcher = state.watchers[target.at as usize].as_ref();
            if !watcher.is_some_and(|w| w.uid == target.uid && matches!(w.phase, Phase::Reading { .. })) {
                continue;
            }

            if target.next < batch.compacted {
                state.cancel_compacted(target.at, batch.compacted);
                wakers.extend(state.stream(target.stream).and_then(|s| s.queue.append().waker()));
                worked = true;
                continue;
            }

            if target.next > batch.through {
                // The batch did not reach this target. Only the first target loses its place in line.
                let turn = if i == 0 { None } else { Some(target.turn) };
                state.wait_for_replay(target.at, target.next, turn);
                continue;
            }

            worked = true;
            let parts = std::mem::take(&mut batch.parts[i]);
            if !try_append(&mut state, target.at, parts, &mut wakers) {
                state.park(target.at, target.next);
                continue;
            }
            served.push(target.at);
        }

        // Only now is it known which queues are full. The watchers of a stream then all wait or all park, and share the next batch.
        for at in served {
            // Syncs the watcher if the recent events close its gap and fit in its queue. Otherwise it waits or parks.
            catch_up.advance(&mut state, at, batch.through.next(), &mut wakers);
        }

        drop(state);
        wakers.into_iter().for_each(Waker::wake);
        if worked { Round::Worked } else { Round::Lagging }
    }

    fn fail(&self, targets: &[Target], error: &HistoryError) {
        let mut wakers = Vec::new();
        let mut state = self.state.lock();
        for target in targets {
            // The stream may have closed, and its slot may have been reused.
            if state.watchers[target.at as usize].as_ref().is_none_or(|w| w.uid != target.uid) {
                continue;
            }
            let Some(stream) = state.stream(target.stream) else { continue };
            let mut queue = stream.queue.append();
            queue.end(StreamEnd::Failed(error.clone()));
            wakers.extend(queue.waker());
        }
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
    }
}

fn take_targets(state: &mut State, max: usize) -> Vec<Target> {
    let group = state.take_group(max);
    let mut targets = Vec::with_capacity(group.len());
    for at in group {
        let Some(w) = &state.watchers[at as usize] else { continue };
        let Watcher { phase: Phase::Reading { next, turn }, .. } = *w else { continue };
        let wanted = w.wanted.clone();
        targets.push(Target { at, uid: w.uid, stream: w.stream, next, turn, wanted, prev_kv: w.prev_kv });
    }
    targets
}

fn recent_from(state: &State, from: Revision, bytes_max: usize) -> Vec<Arc<CommittedEvents>> {
    let mut bytes = 0;
    let mut some = Vec::new();
    for committed in state.recent.from(from).take(RECENT_ROUND_REVISIONS_MAX) {
        if bytes > bytes_max {
            break;
        }
        bytes += committed.bytes();
        some.push(committed.clone());
    }
    some
}

/// A target's latest match.
#[derive(Clone, Copy)]
struct LastHit {
    revision: Revision,
    /// Among the [`Hits`] of that revision.
    index: usize,
}

/// Matches events to targets. Lowers `through` if the deliveries reach the round's limit.
fn find_matches(
    targets: &[Target],
    revisions: Vec<Arc<CommittedEvents>>,
    deliveries_max: usize,
    through: &mut Revision,
) -> Vec<Matched> {
    let mut matcher = Matcher::default();
    for (i, target) in targets.iter().enumerate() {
        matcher.add(KeyRange::clone(&target.wanted.range), i as u32);
    }

    let mut matched = Vec::new();
    let mut deliveries = 0;
    let mut last_hits = vec![LastHit { revision: Revision(0), index: 0 }; targets.len()];
    for committed in revisions {
        let revision = committed.revision;
        let mut hits = Hits::new();
        for (event_index, event) in (0..).zip(&committed.events) {
            matcher.for_each_match(&event.kv.key, |target_index| {
                let target = &targets[target_index as usize];
                if revision < target.next || !target.wanted.includes(event.kind) {
                    return;
                }

                // A target gets one delivery for all its events of a revision.
                let last_hit = &mut last_hits[target_index as usize];
                if last_hit.revision == revision {
                    let (_, selection) = &mut hits[last_hit.index];
                    selection.push(event_index);
                } else {
                    *last_hit = LastHit { revision, index: hits.len() };
                    hits.push((target_index, Selection::one(event_index)));
                }
            });
        }

        if hits.is_empty() {
            continue;
        }
        deliveries += hits.len();
        matched.push(Matched { committed, hits });
        if deliveries >= deliveries_max {
            *through = revision;
            break;
        }
    }
    matched
}

/// Appends replayed events to a watcher's stream. Returns false if the queue is full.
fn try_append(state: &mut State, at: u32, parts: Parts, wakers: &mut Vec<Waker>) -> bool {
    if parts.is_empty() {
        return true;
    }

    let Some(watcher) = state.watchers[at as usize].as_mut() else { return true };
    watcher.idle = false;
    let reported_bytes = watcher.first_replay.as_ref().map_or(0, |_| selected_bytes(&parts, watcher.prev_kv));
    let replayed = Replayed { watch_id: watcher.id, prev_kv: watcher.prev_kv, fragment: watcher.fragment, parts };

    let slot = watcher.stream;
    let Some(stream) = state.stream(slot) else { return true };
    let stream_uid = stream.uid;
    let event_bytes = replayed.parts.iter().filter(|(e, _)| !e.is_charged(stream_uid)).map(|(e, _)| e.bytes()).sum();
    let mut queue = stream.queue.append();
    let item = WatchItem::Replayed(Box::new(replayed));
    // A watcher's batch is read only for a queue that is at most half full. Refusing the batch then would waste that read.
    // Neither does the queue gain much by refusing events that it holds already, for another watcher.
    if event_bytes > 0 && queue.is_over_half_full() && !queue.fits(item.overhead_bytes() + event_bytes) {
        return false;
    }

    if let WatchItem::Replayed(replayed) = &item {
        for (events, _) in &replayed.parts {
            events.charge(stream_uid);
        }
    }
    queue.push(item, event_bytes);
    wakers.extend(queue.waker());
    drop(queue);

    if let Some(Watcher { first_replay: Some((_, bytes)), .. }) = &mut state.watchers[at as usize] {
        *bytes += reported_bytes;
    }
    true
}

fn selected_bytes(parts: &[(Arc<RevisionEvents>, Selection)], with_prev: bool) -> usize {
    let mut bytes = 0;
    for (events, selection) in parts {
        for place in selection.indexes() {
            let event = &events.events()[place as usize];
            let previous = if with_prev { event.prev.as_ref() } else { None };
            bytes += super::events::memory_bytes(&event.kv) + previous.map_or(0, super::events::memory_bytes);
        }
    }
    bytes
}

/// Advances targets from the end of a round's batch to the published revision, within a work budget.
struct CatchUp<'a> {
    budget: usize,
    /// Recent events prepared in this round, shared between streams.
    prepared: HashMap<Revision, Arc<RevisionEvents>>,
    large: &'a LargeRevisions,
}

impl CatchUp<'_> {
    /// W4: syncs a watcher that has all events below `next`, or schedules it for another round.
    fn advance(&mut self, state: &mut State, at: u32, next: Revision, wakers: &mut Vec<Waker>) {
        if next > state.published {
            return state.set_phase(at, Phase::Synced);
        }
        let Some(parts) = self.recent_parts(state, at, next) else { return state.wait_for_space(at, next) };
        if try_append(state, at, parts, wakers) {
            state.set_phase(at, Phase::Synced);
        } else {
            state.park(at, next);
        }
    }

    /// The watcher's events at `from` and later. `None` if the recent events lack some of them, or they exceed the budget.
    fn recent_parts(&mut self, state: &State, at: u32, from: Revision) -> Option<Parts> {
        let watcher = state.watchers[at as usize].as_ref()?;
        if !state.recent.covers(from) {
            return None;
        }

        let mut parts = Vec::new();
        for committed in state.recent.from(from) {
            self.budget = self.budget.checked_sub(committed.events.len())?;

            let mut selection: Option<Selection> = None;
            for (event_index, event) in (0..).zip(&committed.events) {
                if watcher.wanted.includes(event.kind) && watcher.wanted.range.contains(&event.kv.key) {
                    match &mut selection {
                        Some(selection) => selection.push(event_index),
                        None => selection = Some(Selection::one(event_index)),
                    }
                }
            }

            if let Some(selection) = selection {
                let shared = self.prepared.entry(committed.revision);
                let events = shared.or_insert_with(|| self.large.prepare(committed.clone()));
                parts.push((events.clone(), selection));
            }
        }

        Some(parts)
    }
}
