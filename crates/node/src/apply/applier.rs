//! Applies entries on a replica, once the engine reports them as committed (R8). They need not be durable here yet.
//!
//! Recent entries are kept in memory; others are read back from the local database. A dedicated thread applies them, so that
//! receipts never wait for readers. A few small entries are applied by the caller, which is faster than waking the thread.

use crate::apply::load::load_snapshot;
use crate::apply::store::SharedStore;
use crate::apply::{AppliedState, rules};
use crate::error::StartError;
use crate::host::observation::Observation;
use netsy_runtime::Signal;
use netsy_runtime::memory;
use netsy_runtime::simulation::{self, Point, Work, limit, observe};

use crate::host::failpoint;
use crate::log::LocalLog;
use crate::log::entries::entry_cost;
use netsy_api::ids::{LogIndex, Position};
use netsy_api::log::{Entry, Mutation};
use netsy_localdb as localdb;
use netsy_mvcc::{ApplyError, Event, StoreConfig};
use netsy_runtime::low_priority::Urgent;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::time::Instant;

/// Entries applied before the store's lock is released for readers.
const LOCKED_ENTRIES_MAX: usize = 64;
/// Bytes of entries read back from the database at a time.
const READ_BACK_BYTES: usize = 4 << 20;
/// The most mutations that the caller applies inline; receipts wait meanwhile.
const INLINE_MUTATIONS_MAX: usize = 8;
/// The most bytes that the caller applies inline.
const INLINE_BYTES_MAX: usize = 16 << 10;
/// With more watchers nothing is applied inline, because each may have to be notified.
const INLINE_WATCHERS_MAX: usize = 128;

/// What the [`Applier`] needs from the driver.
pub(crate) trait ApplyEvents: Sync {
    /// Whether this node has won an election, so that the cluster is waiting for it.
    fn is_elected(&self) -> bool;
    /// [`AppliedState::is_building`] may have changed.
    fn building_changed(&self);
    fn halt(&self, why: String);
}

/// Idle while the node is Primary.
pub(crate) struct Applier {
    state: Arc<AppliedState>,
    local: Arc<LocalLog>,
    config: StoreConfig,
    queue: Mutex<Queue>,
    wake: Signal,
    /// An entry that was applied before it was stored, with its last position. Positions add up, so a difference in any
    /// earlier entry shows in this one.
    unchecked: Mutex<Option<(LogIndex, Position)>>,
}

#[derive(Default)]
struct Queue {
    /// The newest entries that are not applied yet, consecutive.
    pending: VecDeque<Arc<Entry>>,
    bytes: usize,
    /// Everything up to this index is to be applied.
    target: LogIndex,
    /// The end of the installed snapshot. The database has no entries before it, so the state must be loaded again.
    snapshot: Option<localdb::LogEnd>,
    /// A step is in progress. Steps run one at a time, so that entries are applied in order.
    applying: bool,
    /// The node is Primary, and its publisher applies entries.
    leading: bool,
    /// A truncation or a snapshot has replaced entries since the node began to lead.
    has_replaced: bool,
    stopped: bool,
}

enum Step {
    Apply(Vec<Arc<Entry>>),
    ReadBack { from: LogIndex, target: LogIndex },
    Load(localdb::LogEnd),
}

/// Why a step failed. The node halts.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StepError {
    #[error(transparent)]
    Read(#[from] localdb::Error),
    #[error(transparent)]
    Load(#[from] StartError),
    #[error(transparent)]
    Apply(#[from] ApplyError),
    #[error("entry {0} is reported as durable, but is not in the local database")]
    Missing(LogIndex),
    #[error("entry {index} ends at position {stored}, but in the state at {applied}")]
    Misplaced { index: LogIndex, stored: Position, applied: Position },
}

impl Applier {
    pub(crate) fn new(state: Arc<AppliedState>, local: Arc<LocalLog>, config: StoreConfig) -> Self {
        let queue = Mutex::new(Queue { target: state.applied_index(), ..Queue::default() });
        Self { state, local, config, queue, wake: Signal::default(), unchecked: Mutex::default() }
    }

    /// Keeps entries in memory until they are applied. Call it and [`truncate`](Self::truncate) in the engine's order.
    pub(crate) fn keep(&self, entries: &[Arc<Entry>]) {
        let mut queue = self.queue.lock();
        for entry in entries {
            if queue.pending.back().is_some_and(|last| entry.index != last.index.next()) {
                queue.clear();
            }
            queue.bytes += entry_cost(entry);
            queue.pending.push_back(entry.clone());
        }
        while queue.bytes > limit(memory::LOG_TAIL.bytes(), 512) && queue.pending.len() > 1 {
            queue.pop_front();
        }
    }

    /// Drops the entries after `last`, which the log no longer has.
    pub(crate) fn truncate(&self, last: LogIndex) {
        let mut queue = self.queue.lock();
        queue.has_replaced = true;
        while let Some(entry) = queue.pending.pop_back_if(|entry| entry.index > last) {
            queue.bytes -= entry_cost(&entry);
        }
    }

    /// Call it before the snapshot that ends at `end` replaces the database.
    pub(crate) fn installing(&self, end: localdb::LogEnd) {
        let mut queue = self.queue.lock();
        self.state.store.set_installed(end.index);
        queue.snapshot = Some(end);
        queue.has_replaced = true;
        queue.clear();
    }

    /// Leaves applying to the Primary's publisher.
    pub(crate) fn suspend(&self) {
        let mut queue = self.queue.lock();
        queue.leading = true;
        queue.has_replaced = false;
        queue.clear();
    }

    /// Applies entries again. `own` are the last entries that the node has created as Primary, and not applied.
    pub(crate) fn resume(&self, own: Vec<Arc<Entry>>) {
        let mut queue = self.queue.lock();
        queue.leading = false;

        // The next Primary's entries may have arrived already.
        let next = own.last().map(|last| last.index.next());
        let is_consecutive = queue.pending.front().is_none_or(|first| Some(first.index) == next);
        if is_consecutive && !queue.has_replaced {
            for entry in own.into_iter().rev() {
                queue.bytes += entry_cost(&entry);
                queue.pending.push_front(entry);
            }
        }
        drop(queue);
        self.wake.raise();
    }

    /// Checks that entries which were applied before they were stored have the same positions in the database.
    pub(crate) fn check_stored(&self, entries: &[(Position, Arc<Entry>)]) -> Result<(), StepError> {
        let Some((_, last)) = entries.last() else { return Ok(()) };
        let Some((index, applied)) = self.unchecked.lock().take_if(|(index, _)| *index <= last.index) else {
            return Ok(());
        };

        // An earlier batch may have stored the entry just as it was applied.
        let Some((first, entry)) = entries.iter().find(|(_, entry)| entry.index == index) else { return Ok(()) };
        let stored = Position(first.0 + entry.mutations.len() as u64 - 1);
        if stored == applied { Ok(()) } else { Err(StepError::Misplaced { index, stored, applied }) }
    }

    /// Stops the thread.
    pub(crate) fn stop(&self) {
        self.queue.lock().stopped = true;
        self.wake.raise();
    }

    /// The index through which entries will be applied.
    pub(crate) fn target(&self) -> LogIndex {
        self.queue.lock().target
    }

    /// Applies entries through `index`: before returning if they are few, otherwise on the thread.
    pub(crate) fn apply_through(&self, index: LogIndex, driver: &dyn ApplyEvents) {
        // The caller must not wait for readers.
        let is_locked = self.state.store.is_locked() || simulation::is_contended();
        let may_inline = !is_locked && self.state.hub.watchers() <= INLINE_WATCHERS_MAX;
        let few = {
            let mut queue = self.queue.lock();
            if index <= queue.target {
                return;
            }
            queue.target = index;
            let few = if may_inline { queue.take_few(self.state.applied_index().next()) } else { None };
            queue.applying |= few.is_some();
            few
        };
        match few {
            Some(entries) => self.finish_step(self.apply(&entries), driver),
            None => {
                self.wake.raise();
            }
        }
    }

    /// The apply thread. Returns when the node ends.
    pub(crate) async fn run(&self, driver: &dyn ApplyEvents) {
        loop {
            let step = {
                let mut queue = self.queue.lock();
                if queue.stopped {
                    return;
                }
                queue.next_step(self.state.applied_index().next())
            };
            match step {
                Some(step) => self.finish_step(self.execute(step, driver).await, driver),
                None => self.wake.wait(None).await,
            }
        }
    }

    async fn execute(&self, step: Step, driver: &dyn ApplyEvents) -> Result<(), StepError> {
        simulation::hold_at(Point::Apply).await;
        simulation::delay(Work::Apply).await;
        match step {
            Step::Apply(entries) => self.apply(&entries),
            Step::ReadBack { from, .. } if self.local.wait_durable(from).await.is_err() => {
                // The node has ended.
                self.stop();
                Ok(())
            }
            Step::ReadBack { from, target } => match self.read_back(from, target) {
                Ok(entries) => self.apply(&entries),
                // A snapshot has replaced these entries in the meantime.
                Err(_) if rules::is_in_snapshot(from, self.state.store.installed()) => Ok(()),
                Err(why) => Err(why),
            },
            Step::Load(end) => self.load(end, driver).await,
        }
    }

    fn finish_step(&self, result: Result<(), StepError>, driver: &dyn ApplyEvents) {
        if let Err(why) = result {
            // `applying` stays set, so nothing is applied after the failure.
            return driver.halt(format!("this node's state does not match the log: {why}"));
        }
        let more = {
            let mut queue = self.queue.lock();
            queue.applying = false;
            queue.target > self.state.applied_index()
        };
        if more {
            self.wake.raise();
        }
    }

    async fn load(&self, end: localdb::LogEnd, driver: &dyn ApplyEvents) -> Result<(), StepError> {
        let loaded = {
            let _awaited = driver.is_elected().then(Urgent::begin);
            // The previous state's compaction must not delete rows that this one is reading.
            let _no_deletions = self.local.deletions.lock().await;
            simulation::delay(Work::Load).await;
            let quotas = self.state.store.read().prefix_quotas();
            load_snapshot(end, &self.local.readers, self.config, &quotas)
        };
        if rules::is_consistent_load(end.index, self.state.store.installed()) {
            self.state.replace(loaded?);
            driver.building_changed();
        }
        Ok(())
    }

    fn read_back(&self, from: LogIndex, target: LogIndex) -> Result<Vec<Arc<Entry>>, StepError> {
        let read = self.local.readers.entries_from(from, READ_BACK_BYTES)?;
        let upto = read.partition_point(|(_, e)| e.index <= target);
        if upto == 0 {
            return Err(StepError::Missing(from));
        }
        Ok(read.into_iter().take(upto).map(|(_, entry)| Arc::new(entry)).collect())
    }

    fn apply(&self, entries: &[Arc<Entry>]) -> Result<(), StepError> {
        for entries in entries.chunks(LOCKED_ENTRIES_MAX) {
            let mut events: Vec<Vec<Event>> = Vec::with_capacity(entries.len());
            let Some(last) = entries.last() else { continue };
            let index = last.index;
            let began = Instant::now();
            observe(|| Observation::Applied(entries.to_vec()));

            let stored = self.local.durable_end();
            let compacted = {
                let mut store = self.state.store.write();
                for entry in entries {
                    if let [.., Mutation::Compact { revision }] = entry.mutations[..] {
                        self.state.compactions.push(entry.index, revision);
                    }
                    let applied = store.apply(entry.clone())?;
                    let end = Position(store.next_position().0 - 1);
                    // The state and the database must give each row the same position.
                    if entry.index == stored.index && end != stored.position {
                        return Err(StepError::Misplaced { index: entry.index, stored: stored.position, applied: end });
                    }
                    events.push(applied.events);
                }

                store.set_visible(index);
                // Values that are not stored yet stay in memory until a later step.
                let end = Position(store.next_position().0 - 1);
                store.written_through(rules::evictable_through(end, stored.position));
                // The positions can be compared only once the database has this entry.
                if index > stored.index {
                    self.unchecked.lock().get_or_insert((index, end));
                }
                let compacted = store.compact_revision();
                SharedStore::end_step(store);
                compacted
            };

            let metrics = &self.local.metrics.etcd;
            metrics.applied(began.elapsed());
            for entry in entries {
                metrics.operations.applied(entry);
            }

            events.retain(|events| !events.is_empty());
            if !events.is_empty() {
                self.state.hub.publish(events);
            }
            self.state.publish(index, compacted);
            failpoint::hit("follow.shown");
        }
        Ok(())
    }
}

impl Queue {
    fn clear(&mut self) {
        self.pending.clear();
        self.bytes = 0;
    }

    fn pop_front(&mut self) {
        if let Some(entry) = self.pending.pop_front() {
            self.bytes -= entry_cost(&entry);
        }
    }

    /// The installed snapshot, if it covers entry `index`.
    fn snapshot_covering(&self, index: LogIndex) -> Option<localdb::LogEnd> {
        self.snapshot.filter(|end| index <= end.index)
    }

    /// Claims the step that continues at entry `next`, if one is due.
    fn next_step(&mut self, next: LogIndex) -> Option<Step> {
        if self.applying || self.leading || self.target < next {
            return None;
        }
        let step = match self.snapshot_covering(next) {
            Some(end) => (self.target >= end.index).then_some(Step::Load(end))?,
            None if self.starts_at(next) => Step::Apply(self.take()),
            None => Step::ReadBack { from: next, target: self.target },
        };
        self.applying = true;
        Some(step)
    }

    /// Takes the entries from `next` to the target if they are few, in memory, and no step is in progress.
    fn take_few(&mut self, next: LogIndex) -> Option<Vec<Arc<Entry>>> {
        if self.applying
            || self.leading
            || self.stopped
            || self.snapshot_covering(next).is_some()
            || !self.starts_at(next)
        {
            return None;
        }
        let mut mutations = 0;
        let mut bytes = 0;
        for entry in self.pending.iter().take_while(|entry| entry.index <= self.target) {
            mutations += entry.mutations.len();
            bytes += entry_cost(entry);
            if mutations > INLINE_MUTATIONS_MAX || bytes > INLINE_BYTES_MAX {
                return None;
            }
        }
        Some(self.take())
    }

    /// Drops the entries before `next`, and returns whether that one is in memory.
    fn starts_at(&mut self, next: LogIndex) -> bool {
        while self.pending.front().is_some_and(|entry| entry.index < next) {
            self.pop_front();
        }
        self.pending.front().is_some_and(|entry| entry.index == next)
    }

    /// Takes the entries through the target.
    fn take(&mut self) -> Vec<Arc<Entry>> {
        let count = self.pending.partition_point(|entry| entry.index <= self.target);
        let taken: Vec<_> = self.pending.drain(..count).collect();
        self.bytes -= taken.iter().map(|entry| entry_cost(entry)).sum::<usize>();
        taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_nodes::{HungDisk, buckets, eventually, member};
    use futures::future::join_all;
    use netsy_api::etcdserverpb::PutRequest;
    use netsy_api::ids::{Revision, Term, UnixMillis};
    use netsy_mvcc::WriteRequest;

    fn put(key: String, bytes: usize) -> WriteRequest {
        WriteRequest::Put(PutRequest { key: key.into(), value: vec![b'v'; bytes].into(), ..PutRequest::default() })
    }

    #[test]
    fn only_small_batches_are_taken_for_inline_apply() {
        let entry = |index: u64, mutations: usize| {
            let mutations = vec![Mutation::Delete { key: "k".into() }; mutations];
            let term = Term(1);
            let time = UnixMillis(0);
            let revision = Revision(index as i64);
            Arc::new(Entry { index: LogIndex(index), term, time, revision, mutations })
        };
        let state = |target| {
            let pending = VecDeque::from([entry(4, 1), entry(5, 1), entry(6, 1), entry(7, INLINE_MUTATIONS_MAX)]);
            let bytes = pending.iter().map(|e| entry_cost(e)).sum();
            Queue { pending, bytes, target: LogIndex(target), ..Queue::default() }
        };
        let taken = |state: &mut Queue, next| {
            let taken = state.take_few(LogIndex(next));
            taken.map(|entries| entries.iter().map(|e| e.index.0).collect::<Vec<_>>())
        };
        let mut little = state(6);
        assert_eq!(taken(&mut little, 5), Some(vec![5, 6]));
        assert_eq!(little.bytes, entry_cost(&entry(7, INLINE_MUTATIONS_MAX)), "what is left");
        assert_eq!(taken(&mut state(7), 5), None, "too much");
        assert_eq!(taken(&mut state(7), 7), Some(vec![7]));
        assert_eq!(taken(&mut state(6), 3), None, "not at hand");
        assert_eq!(
            taken(
                &mut Queue {
                    snapshot: Some(localdb::LogEnd { index: LogIndex(5), ..localdb::LogEnd::EMPTY }),
                    ..state(6)
                },
                5
            ),
            None,
            "within a snapshot"
        );
        assert_eq!(taken(&mut Queue { applying: true, ..state(6) }, 5), None, "somebody is at it");
        assert_eq!(taken(&mut Queue { leading: true, ..state(6) }, 5), None, "the publisher applies it");
    }

    #[tokio::test]
    async fn a_small_batch_is_applied_without_the_thread() {
        let directory = tempfile::tempdir().expect("a directory");
        let a = member(directory.path(), "a", buckets(directory.path()).await, |_| ()).await;
        let b = member(directory.path(), "b", buckets(directory.path()).await, |_| ()).await;
        a.write(put("k".into(), 1)).await.expect("a write");
        b.components.state.wait_applied(a.components.state.applied_index()).await.expect("it has come");
        // Stop the thread but keep the node running.
        let applier = b.components.driver.applier();
        let owners = Arc::strong_count(applier);
        applier.stop();
        eventually("the thread to drop the applier", || Arc::strong_count(applier) < owners).await;
        applier.queue.lock().stopped = false;

        let mut applied = false;
        for _ in 0..5 {
            a.write(put("k".into(), 1)).await.expect("a write");
            let written = a.components.state.applied_index();
            eventually("the replica to handle the commit", || {
                let queue = applier.queue.lock();
                queue.target >= written && !queue.applying
            })
            .await;
            applied = b.components.state.applied_index() >= written;
            if applied {
                break;
            }
            // A concurrent read left the entry to the thread. The next write applies both.
        }
        assert!(applied);
        for node in [b, a] {
            node.finish().await;
        }
    }

    #[tokio::test]
    async fn positions_are_compared_when_the_disk_catches_up() {
        let directory = tempfile::tempdir().expect("a directory");
        let a = member(directory.path(), "a", buckets(directory.path()).await, |_| ()).await;
        let b = member(directory.path(), "b", buckets(directory.path()).await, |_| ()).await;
        let disk = HungDisk::of(&b).await;
        let revision = a.write(put("k".into(), 1)).await.expect("a write").revision;
        b.wait_revision(revision).await.expect("applied from memory");

        let applier = b.components.driver.applier();
        applier.unchecked.lock().as_mut().expect("an entry that is not stored").1.0 += 1;
        disk.resume().await;
        eventually("the node to halt", || {
            b.components.host.failure().is_some_and(|why| why.contains("ends at position"))
        })
        .await;
        for node in [b, a] {
            node.finish().await;
        }
    }

    #[tokio::test]
    async fn small_and_large_batches_are_applied_in_order() {
        let directory = tempfile::tempdir().expect("a directory");
        let a = member(directory.path(), "a", buckets(directory.path()).await, |_| ()).await;
        let b = member(directory.path(), "b", buckets(directory.path()).await, |_| ()).await;
        for round in 0..20 {
            // A single write, many concurrent ones, and a large one.
            for (count, bytes) in [(1, 1), (5 * INLINE_MUTATIONS_MAX, 1), (1, 2 * INLINE_BYTES_MAX)] {
                let writes = (0..count).map(|number| a.write(put(format!("k{}", (round + number) % 9), bytes)));
                for written in join_all(writes).await {
                    written.expect("a write");
                }
            }
        }
        b.components.state.wait_applied(a.components.state.applied_index()).await.expect("it has come");
        let hash = a.hash_kv(Revision(0)).await.expect("a hash");
        assert_eq!(b.hash_kv(Revision(0)).await.expect("a hash"), hash);
        for node in [b, a] {
            node.finish().await;
        }
    }
}
