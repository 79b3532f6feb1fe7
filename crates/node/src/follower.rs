//! A replica's visible state: entries become visible once the engine says that they are committed and durable (R8).
//!
//! Entries that are stored and not yet visible are in the local database alone; those that came lately are kept in
//! memory, too, so that they need not be read back. A thread of its own applies them, so that nothing waits for it. What is
//! little is applied where its commit is heard: waking that thread would take longer.

use crate::driver::WatchNeeds;
use crate::fail_stop::FailStop;
use crate::failpoint;
use crate::load::{load_through, store_config};
use crate::load_log::awaited;
use crate::log_thread::Gone;
use crate::node::Inner;
use crate::shared::SharedStore;
use crate::start::StartError;
use crate::writer::ENTRY_OVERHEAD_BYTES;
use netsy_api::ids::{LogIndex, Position};
use netsy_api::log::{Entry, Mutation};
use netsy_mvcc::Event;
use parking_lot::{Condvar, Mutex};
use std::collections::VecDeque;
use std::sync::Arc;

/// Bytes of keys and values kept in memory for becoming visible; what does not fit is read back.
const PENDING_BYTES_MAX: usize = 64 << 20;
/// Entries applied before the state's lock is given to readers for a moment.
const LOCKED_ENTRIES_MAX: usize = 64;
/// Bytes of entries read back at a time.
const READ_BACK_BYTES: usize = 4 << 20;
/// The most changes that are applied where their commit is heard: receipts wait meanwhile.
const AT_ONCE_MUTATIONS_MAX: usize = 8;
/// The most that these take in memory, in bytes.
const AT_ONCE_BYTES_MAX: usize = 16 << 10;
/// With more watchers the thread does it all: each may have to be told.
const AT_ONCE_WATCHERS_MAX: usize = 128;

/// See above. While the node is Primary it does nothing.
#[derive(Default)]
pub(crate) struct Follower {
    state: Mutex<State>,
    wanted: Condvar,
}

#[derive(Default)]
struct State {
    /// Consecutive durable entries that are not visible yet, with their positions; the newest of them, as many as fit.
    pending: VecDeque<(Position, Arc<Entry>)>,
    bytes: usize,
    /// Everything up to here is to be shown.
    target: LogIndex,
    /// The database holds a snapshot up to here instead of entries: the state is loaded anew to go past it.
    snapshot: LogIndex,
    /// Somebody shows what was taken out: one at a time, so that entries are applied in order.
    showing: bool,
    /// The node is Primary: its publisher shows what is committed.
    leading: bool,
    stopped: bool,
}

fn cost(entry: &Entry) -> usize {
    entry.payload_bytes() + ENTRY_OVERHEAD_BYTES
}

/// What is to be done next.
enum Step {
    Apply(Vec<(Position, Arc<Entry>)>),
    ReadBack { from: LogIndex, target: LogIndex },
    Load { through: LogIndex },
}

impl Follower {
    /// These are durable: kept until they become visible.
    pub(crate) fn keep(&self, entries: Vec<(Position, Arc<Entry>)>) {
        let mut state = self.state.lock();
        if state.leading {
            return;
        }
        for (position, entry) in entries {
            let follows = state.pending.back().is_none_or(|(_, last)| entry.index == last.index.next());
            if !follows {
                state.pending.clear();
                state.bytes = 0;
            }
            state.bytes += cost(&entry);
            state.pending.push_back((position, entry));
        }
        while state.bytes > PENDING_BYTES_MAX && state.pending.len() > 1 {
            // The oldest are read back when their turn comes.
            if let Some((_, entry)) = state.pending.pop_front() {
                state.bytes -= cost(&entry);
            }
        }
    }

    /// The log was cut: what came after `last` is gone.
    pub(crate) fn truncated(&self, last: LogIndex) {
        let mut state = self.state.lock();
        while state.pending.back().is_some_and(|(_, e)| e.index > last) {
            if let Some((_, entry)) = state.pending.pop_back() {
                state.bytes -= cost(&entry);
            }
        }
    }

    /// The database is about to be replaced by a snapshot up to `index`.
    pub(crate) fn installed(&self, index: LogIndex) {
        let mut state = self.state.lock();
        state.snapshot = index;
        state.pending.clear();
        state.bytes = 0;
    }

    /// The end of the last snapshot that takes the database's place, or has; 0: there was none.
    pub(crate) fn snapshot(&self) -> LogIndex {
        self.state.lock().snapshot
    }

    /// Whether the local database is that of the state in `store`: it is not from when a snapshot takes its place until that
    /// is shown.
    pub(crate) fn is_shown(&self, store: &SharedStore) -> bool {
        // In this order: the snapshot is noted before it takes the database's place.
        let installed = self.snapshot();
        store.read().visible_index() >= installed
    }

    /// Tells the engine whether the state is still to be built from a snapshot that takes the database's place.
    pub(crate) fn tell_building(&self, node: &Arc<Inner>) {
        // With what watches need by that, and before a Primary hears anything more: it may be about to compact.
        let needs = WatchNeeds::of(node);
        node.engine(|engine, now| {
            needs.tell(node, engine, now);
            // Looked at under the engine's lock, so that what is told last holds: a snapshot may come as another is shown.
            let building = node.shown_index() < self.snapshot();
            engine.handle(now, netsy_protocol::event::Event::Building(building));
        });
    }

    /// The publisher shows what is committed from here on.
    pub(crate) fn lead(&self) {
        let mut state = self.state.lock();
        state.leading = true;
        state.pending.clear();
        state.bytes = 0;
    }

    /// This node follows from here on.
    pub(crate) fn follow(&self) {
        self.state.lock().leading = false;
        self.wanted.notify_all();
    }

    /// Everything up to `index` is to be shown; all of it is durable. What is little is shown when this returns.
    pub(crate) fn show_through(&self, node: &Arc<Inner>, index: LogIndex) {
        // Whoever hears of a commit, and what waits for that one, is not to wait for readers.
        let may = !node.store.is_locked() && node.hub().watchers() <= AT_ONCE_WATCHERS_MAX;
        let little = {
            let mut state = self.state.lock();
            if index <= state.target {
                return;
            }
            state.target = index;
            let little = if may { state.take_little(node.shown_index().next()) } else { None };
            state.showing |= little.is_some();
            little
        };
        match little.map(|entries| show(node, &entries)) {
            None => {
                self.wanted.notify_all();
            }
            Some(Ok(())) => self.has_shown(node),
            // Nothing is shown after it.
            Some(Err(why)) => halt(node, &why),
        }
    }

    /// What was taken out is shown: others may go on from there.
    fn has_shown(&self, node: &Inner) {
        let more = {
            let mut state = self.state.lock();
            state.showing = false;
            state.target > node.shown_index()
        };
        if more {
            self.wanted.notify_all();
        }
    }

    /// Ends the thread.
    pub(crate) fn stop(&self) {
        self.state.lock().stopped = true;
        self.wanted.notify_all();
    }

    /// Waits until everything that was to be shown by now is.
    pub(crate) async fn wait_shown(&self, node: &Inner) -> Result<(), Gone> {
        let target = self.state.lock().target;
        node.wait_shown(target).await.map_err(|_| Gone)
    }

    /// Runs until the node ends. Blocks: has a thread of its own.
    pub(crate) fn run(&self, node: &Arc<Inner>) {
        let _fail_stop = FailStop("showing");
        while let Some(step) = self.next(node) {
            let done = match step {
                Step::Apply(entries) => show(node, &entries),
                Step::ReadBack { from, target } => match read_back(node, from, target) {
                    Ok(entries) => show(node, &entries),
                    // A snapshot took their place meanwhile.
                    Err(_) if self.snapshot() >= from => Ok(()),
                    Err(why) => Err(why),
                },
                // Rows of the state before go meanwhile no more: some of them are this one's, and it is read in several steps.
                Step::Load { through } => match load_kept(node, through) {
                    // Another one took its place meanwhile: what was read is of neither.
                    _ if self.snapshot() != through => Ok(()),
                    Ok(store) => {
                        node.replace_state(store);
                        self.tell_building(node);
                        Ok(())
                    }
                    Err(error) => Err(error.to_string()),
                },
            };
            if let Err(why) = done {
                return halt(node, &why);
            }
            self.has_shown(node);
        }
    }

    /// Waits until there is something to do. `None`: the node ends.
    fn next(&self, node: &Inner) -> Option<Step> {
        let mut state = self.state.lock();
        loop {
            if state.stopped {
                return None;
            }
            let next = node.shown_index().next();
            if !state.showing && !state.leading && state.target >= next {
                let target = state.target;
                let step = if next > state.snapshot {
                    Some(state.step(next, target))
                } else {
                    (target >= state.snapshot).then_some(Step::Load { through: state.snapshot })
                };
                if step.is_some() {
                    state.showing = true;
                    return step;
                }
            }
            self.wanted.wait(&mut state);
        }
    }
}

impl State {
    fn step(&mut self, next: LogIndex, target: LogIndex) -> Step {
        if self.begins_at(next) { Step::Apply(self.take(target)) } else { Step::ReadBack { from: next, target } }
    }

    /// What is to be shown from `next` on, if that is little, at hand, and nobody is showing anything.
    fn take_little(&mut self, next: LogIndex) -> Option<Vec<(Position, Arc<Entry>)>> {
        if self.showing || self.leading || self.stopped || next <= self.snapshot || !self.begins_at(next) {
            return None;
        }
        let target = self.target;
        let (mut mutations, mut bytes) = (0, 0);
        for (_, entry) in self.pending.iter().take_while(|(_, e)| e.index <= target) {
            mutations += entry.mutations.len();
            bytes += cost(entry);
            if mutations > AT_ONCE_MUTATIONS_MAX || bytes > AT_ONCE_BYTES_MAX {
                return None;
            }
        }
        Some(self.take(target))
    }

    /// Whether the entry at `next` is kept; those before it are let go.
    fn begins_at(&mut self, next: LogIndex) -> bool {
        while self.pending.front().is_some_and(|(_, e)| e.index < next) {
            if let Some((_, entry)) = self.pending.pop_front() {
                self.bytes -= cost(&entry);
            }
        }
        self.pending.front().is_some_and(|(_, e)| e.index == next)
    }

    fn take(&mut self, through: LogIndex) -> Vec<(Position, Arc<Entry>)> {
        let count = self.pending.partition_point(|(_, e)| e.index <= through);
        let taken: Vec<_> = self.pending.drain(..count).collect();
        self.bytes -= taken.iter().map(|(_, e)| cost(e)).sum::<usize>();
        taken
    }
}

fn halt(node: &Arc<Inner>, why: &str) {
    node.halt(format!("this node's state does not match the log: {why}"));
}

fn read_back(node: &Inner, from: LogIndex, target: LogIndex) -> Result<Vec<(Position, Arc<Entry>)>, String> {
    let read = node.readers.entries_from(from, READ_BACK_BYTES).map_err(|e| e.to_string())?;
    let upto = read.partition_point(|(_, e)| e.index <= target);
    if upto == 0 {
        return Err(format!("entry {from} is committed and reported durable, but is not in the local database"));
    }
    Ok(read.into_iter().take(upto).map(|(position, entry)| (position, Arc::new(entry))).collect())
}

fn load_kept(node: &Arc<Inner>, through: LogIndex) -> Result<netsy_mvcc::Store, StartError> {
    let _awaited = awaited(node);
    let _rows_stay = node.rows_stay.blocking_lock();
    load_through(node, through, store_config(&node.config))
}

fn show(node: &Inner, entries: &[(Position, Arc<Entry>)]) -> Result<(), String> {
    for entries in entries.chunks(LOCKED_ENTRIES_MAX) {
        let mut events: Vec<Vec<Event>> = Vec::with_capacity(entries.len());
        let Some((_, last)) = entries.last() else { continue };
        let shown = last.index;
        let compacted = {
            let mut store = node.store.write();
            for (position, entry) in entries {
                if let [.., Mutation::Compact { revision }] = entry.mutations[..] {
                    node.compactions.push(entry.index, revision);
                }
                let applied = store.apply(entry.clone()).map_err(|e| e.to_string())?;
                if applied.first_position != *position {
                    return Err(format!(
                        "entry {} is at position {position}, but the state has it at {}",
                        entry.index, applied.first_position
                    ));
                }
                events.push(applied.events);
            }
            store.set_visible(shown);
            // All of it is in the local database already.
            let end = Position(store.next_position().0 - 1);
            store.written_through(end);
            store.compact_revision()
        };
        events.retain(|events| !events.is_empty());
        if !events.is_empty() {
            node.hub().publish(events);
        }
        node.tell_shown(shown, compacted);
        failpoint::hit("follow.shown");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_nodes::{buckets, member};
    use futures::future::join_all;
    use netsy_api::etcdserverpb::PutRequest;
    use netsy_api::ids::{Revision, Term, UnixMillis};
    use netsy_mvcc::WriteRequest;
    use std::time::Duration;

    fn put(key: String, bytes: usize) -> WriteRequest {
        WriteRequest::Put(PutRequest { key: key.into(), value: vec![b'v'; bytes].into(), ..PutRequest::default() })
    }

    #[test]
    fn only_a_little_is_taken_at_once() {
        let entry = |index: u64, mutations: usize| {
            let mutations = vec![Mutation::Delete { key: "k".into() }; mutations];
            let (term, time, revision) = (Term(1), UnixMillis(0), Revision(index as i64));
            (Position(index), Arc::new(Entry { index: LogIndex(index), term, time, revision, mutations }))
        };
        let state = |target| {
            let pending = VecDeque::from([entry(4, 1), entry(5, 1), entry(6, 1), entry(7, AT_ONCE_MUTATIONS_MAX)]);
            let bytes = pending.iter().map(|(_, e)| cost(e)).sum();
            State { pending, bytes, target: LogIndex(target), ..State::default() }
        };
        let taken = |state: &mut State, next| {
            let taken = state.take_little(LogIndex(next));
            taken.map(|entries| entries.iter().map(|(_, e)| e.index.0).collect::<Vec<_>>())
        };
        let mut little = state(6);
        assert_eq!(taken(&mut little, 5), Some(vec![5, 6]));
        assert_eq!(little.bytes, cost(&entry(7, AT_ONCE_MUTATIONS_MAX).1), "what is left");
        assert_eq!(taken(&mut state(7), 5), None, "too much");
        assert_eq!(taken(&mut state(7), 7), Some(vec![7]));
        assert_eq!(taken(&mut state(6), 3), None, "not at hand");
        assert_eq!(taken(&mut State { snapshot: LogIndex(5), ..state(6) }, 5), None, "within a snapshot");
        assert_eq!(taken(&mut State { showing: true, ..state(6) }, 5), None, "somebody is at it");
        assert_eq!(taken(&mut State { leading: true, ..state(6) }, 5), None, "the publisher shows it");
    }

    #[tokio::test]
    async fn a_little_is_shown_without_the_thread() {
        let folder = tempfile::tempdir().expect("folder");
        let a = member(folder.path(), "a", buckets(folder.path()).await, |_| ()).await;
        let b = member(folder.path(), "b", buckets(folder.path()).await, |_| ()).await;
        a.write(put("k".into(), 1)).await.expect("a write");
        b.0.wait_shown(a.0.shown_index()).await.expect("it has come");
        // The thread ends, and the node goes on.
        b.0.follower.stop();
        tokio::time::sleep(Duration::from_millis(200)).await;
        b.0.follower.state.lock().stopped = false;
        let mut shown = false;
        for _ in 0..5 {
            a.write(put("k".into(), 1)).await.expect("a write");
            shown = tokio::time::timeout(Duration::from_secs(2), b.0.wait_shown(a.0.shown_index())).await.is_ok();
            if shown {
                break;
            }
            // Somebody read the state just then, which leaves it to the thread: the next write has both shown.
        }
        assert!(shown);
        for node in [b, a] {
            node.finish().await;
        }
    }

    #[tokio::test]
    async fn little_and_much_are_shown_in_order() {
        let folder = tempfile::tempdir().expect("folder");
        let a = member(folder.path(), "a", buckets(folder.path()).await, |_| ()).await;
        let b = member(folder.path(), "b", buckets(folder.path()).await, |_| ()).await;
        for round in 0..20 {
            // One alone, many at once, and a long one.
            for (count, bytes) in [(1, 1), (5 * AT_ONCE_MUTATIONS_MAX, 1), (1, 2 * AT_ONCE_BYTES_MAX)] {
                let writes = (0..count).map(|number| a.write(put(format!("k{}", (round + number) % 9), bytes)));
                for written in join_all(writes).await {
                    written.expect("a write");
                }
            }
        }
        b.0.wait_shown(a.0.shown_index()).await.expect("it has come");
        let hash = a.hash_kv(Revision(0)).await.expect("a hash");
        assert_eq!(b.hash_kv(Revision(0)).await.expect("a hash"), hash);
        for node in [b, a] {
            node.finish().await;
        }
    }
}
