//! A simple, slow model of the store and the database, as the hub sees them.

use bytes::Bytes;
use netsy_api::ids::{LeaseId, Position, Revision};
use netsy_mvcc::{Event, EventKind, KeyRange, KvRef, ValueRef};
use netsy_watch::{CommittedEvents, History, HistoryBatch, HistoryError};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

/// One key change in the true history.
#[derive(Clone, Debug)]
pub struct Change {
    pub position: Position,
    pub key: Bytes,
    /// `None` for a delete.
    pub now: Option<KvRef>,
    pub before: Option<KvRef>,
}

impl Change {
    pub fn event(&self, revision: Revision) -> Event {
        let kind = if self.now.is_some() { EventKind::Put } else { EventKind::Delete };
        let kv = self.now.clone().unwrap_or_else(|| KvRef {
            key: self.key.clone(),
            create_revision: Revision(0),
            mod_revision: revision,
            version: 0,
            lease: LeaseId(0),
            value: ValueRef::Omitted,
        });
        Event { kind, kv, prev: self.before.clone() }
    }
}

#[derive(Default)]
pub struct WorldState {
    /// The complete history, by revision.
    pub changes: BTreeMap<Revision, Vec<Change>>,
    pub visible: Revision,
    pub compacted: Revision,
    /// The compact revision of a snapshot that has replaced the database but is not applied yet.
    pub installed: Option<Revision>,
    /// The last revision that the database has.
    pub readable: Revision,
    /// Rows that a compaction has deleted.
    pub removed: BTreeSet<Position>,
    current: BTreeMap<Bytes, (KvRef, Position)>,
    next_position: u64,
    /// Makes database reads fail.
    pub broken: bool,
    /// Bytes of values that were read by position and are still referenced.
    pub held: Arc<AtomicUsize>,
    /// Actions to interleave with database reads, one per call.
    pub midway: VecDeque<Box<dyn FnOnce() + Send>>,
}

#[derive(Clone)]
pub struct World(Arc<Mutex<WorldState>>);

/// A value that was read by position. It counts in `held` until its last reference is dropped.
struct ReadValue {
    value: Bytes,
    held: Arc<AtomicUsize>,
}

impl AsRef<[u8]> for ReadValue {
    fn as_ref(&self) -> &[u8] {
        &self.value
    }
}

impl Drop for ReadValue {
    fn drop(&mut self) {
        self.held.fetch_sub(self.value.len(), Ordering::Relaxed);
    }
}

impl World {
    /// An empty store, which is at revision 1.
    pub fn new() -> Self {
        let state = WorldState {
            visible: Revision(1),
            readable: Revision(1),
            compacted: Revision(-1),
            ..WorldState::default()
        };
        Self(Arc::new(Mutex::new(state)))
    }

    pub fn lock(&self) -> MutexGuard<'_, WorldState> {
        self.0.lock().unwrap()
    }

    /// Runs the next interleaved action, as another thread might. Returns whether there was one.
    pub fn interrupt(&self) -> bool {
        let happening = self.lock().midway.pop_front();
        let any = happening.is_some();
        if let Some(happening) = happening {
            happening();
        }
        any
    }

    /// Commits a transaction of (key, value) pairs, where `None` deletes the key if it exists. Returns the events,
    /// which are empty if nothing changed. With `stored`, the previous values count as evicted from memory.
    pub fn commit(&self, writes: &[(Bytes, Option<Bytes>)], stored: bool) -> Vec<Event> {
        let mut guard = self.lock();
        let state = &mut *guard;
        let revision = state.visible.next();
        let mut changes = Vec::new();
        for (key, value) in writes {
            let before = state.current.get(key).cloned();
            if value.is_none() && before.is_none() {
                continue;
            }
            state.next_position += 1;
            let position = Position(state.next_position);
            let now = value.as_ref().map(|value| KvRef {
                key: key.clone(),
                create_revision: before.as_ref().map_or(revision, |(kv, _)| kv.create_revision),
                mod_revision: revision,
                version: before.as_ref().map_or(0, |(kv, _)| kv.version) + 1,
                lease: LeaseId(0),
                value: ValueRef::Here(value.clone()),
            });
            match &now {
                Some(kv) => state.current.insert(key.clone(), (kv.clone(), position)),
                None => state.current.remove(key),
            };
            changes.push((
                Change { position, key: key.clone(), now, before: before.as_ref().map(|b| b.0.clone()) },
                before,
            ));
        }
        if changes.is_empty() {
            return Vec::new();
        }
        state.visible = revision;
        let events = changes
            .iter()
            .map(|(change, before)| {
                let mut event = change.event(revision);
                if let (true, Some(prev), Some((_, at))) = (stored, &mut event.prev, before) {
                    prev.value = ValueRef::Stored(*at);
                }
                event
            })
            .collect();
        state.changes.insert(revision, changes.into_iter().map(|(change, _)| change).collect());
        events
    }

    /// Logical compaction: only raises the compact revision.
    pub fn compact(&self, revision: Revision) {
        let mut state = self.lock();
        state.compacted = state.compacted.max(revision.min(state.visible));
    }

    /// Replaces the database with a snapshot that has this compact revision.
    pub fn install(&self, compacted: Revision) {
        {
            let mut state = self.lock();
            let compacted = compacted.min(state.visible).max(state.compacted);
            state.installed = state.installed.max(Some(compacted));
        }
        self.remove_rows();
    }

    /// Applies the installed snapshot.
    pub fn apply_installed(&self) {
        let mut state = self.lock();
        if let Some(compacted) = state.installed.take() {
            state.compacted = state.compacted.max(compacted);
            state.readable = state.visible;
        }
    }

    /// Physical compaction. At or below the compact revision, only each key's newest version remains, and a tombstone
    /// remains only if it is at that revision.
    pub fn remove_rows(&self) {
        let mut guard = self.lock();
        let state = &mut *guard;
        let compacted = state.compacted.max(state.installed.unwrap_or(state.compacted));
        let mut newest: BTreeMap<&Bytes, (Position, Revision, bool)> = BTreeMap::new();
        for (&revision, changes) in state.changes.range(..=compacted) {
            for change in changes {
                let last = newest.insert(&change.key, (change.position, revision, change.now.is_some()));
                if let Some((position, ..)) = last {
                    state.removed.insert(position);
                }
            }
        }
        for (position, revision, live) in newest.into_values() {
            if !live && revision < compacted {
                state.removed.insert(position);
            }
        }
    }
}

impl History for World {
    fn visible_revision(&self) -> Revision {
        self.lock().visible
    }

    fn compact_revision(&self) -> Revision {
        self.lock().compacted
    }

    fn is_whole(&self) -> bool {
        self.interrupt();
        self.lock().installed.is_none()
    }

    fn read(
        &self,
        from: Revision,
        until: Revision,
        ranges: &[KeyRange],
        bytes_max: usize,
    ) -> Result<HistoryBatch, HistoryError> {
        self.interrupt();
        let state = self.lock();
        if state.broken {
            return Err(HistoryError("the disk is gone".into()));
        }
        let mut batch = HistoryBatch { revisions: Vec::new(), through: Revision(from.0 - 1) };
        let mut bytes = 0;
        let until = until.min(state.readable);
        if until < from {
            return Ok(batch);
        }
        for (&revision, changes) in state.changes.range(from..=until) {
            let rows = changes.iter().filter(|c| !state.removed.contains(&c.position));
            let rows = rows.filter(|c| ranges.iter().any(|range| range.contains(&c.key)));
            let events: Vec<Event> = rows.map(|c| Event { prev: None, ..c.event(revision) }).collect();
            bytes += events.iter().map(|e| e.kv.key.len() + 8).sum::<usize>();
            if !events.is_empty() {
                batch.revisions.push(CommittedEvents { revision, events });
            }
            batch.through = revision;
            if bytes >= bytes_max {
                break;
            }
        }
        Ok(batch)
    }

    fn previous(&self, wanted: &[(Bytes, Revision)]) -> Result<Vec<Option<KvRef>>, HistoryError> {
        self.interrupt();
        let state = self.lock();
        let find = |(key, at): &(Bytes, Revision)| {
            let mut versions = state.changes.range(..=*at).rev().flat_map(|(_, changes)| changes);
            let change = versions.find(|c| c.key == key)?;
            if state.removed.contains(&change.position) {
                return None;
            }
            change.now.clone()
        };
        Ok(wanted.iter().map(find).collect())
    }

    fn values(&self, at: &[Position]) -> Result<Vec<Option<Bytes>>, HistoryError> {
        self.interrupt();
        let state = self.lock();
        if state.broken {
            return Err(HistoryError("the disk is gone".into()));
        }
        let all = || state.changes.values().flatten();
        let find = |position: &Position| {
            let change = all().find(|c| c.position == *position && !state.removed.contains(position))?;
            match &change.now.as_ref()?.value {
                ValueRef::Here(value) => {
                    state.held.fetch_add(value.len(), Ordering::Relaxed);
                    Some(Bytes::from_owner(ReadValue { value: value.clone(), held: state.held.clone() }))
                }
                ValueRef::Stored(_) | ValueRef::Omitted => None,
            }
        };
        Ok(at.iter().map(find).collect())
    }
}
