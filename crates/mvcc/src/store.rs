//! The store, which holds all of the state machine's state.

use crate::Error;
use crate::alarms::Alarms;
use crate::compaction::Compaction;
use crate::key_index::{KeyIndex, Version};
use crate::last_writer::{LastWriter, WriterRow};
use crate::lessor::Lessor;
use crate::pins::{Pin, Pins};
use crate::prefix_quota::Ledger;
use crate::superseded::Superseded;
use crate::system_records::SystemRecords;
use crate::types::{KvRef, ValueRef, ValueSource};
use crate::value_cache::ValueCache;
use bytes::Bytes;
use netsy_api::ids::{LeaseId, LogIndex, Position, Revision, Term};
use netsy_api::log::{AlarmKind, ENTRY_BYTES_MAX, Entry};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// Limits of a [`Store`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreConfig {
    /// The value cache's size in bytes. Values that are not yet in the local database can exceed it.
    pub value_cache_bytes_max: usize,
    /// The most compares, or operations in a branch, of a transaction (etcd's `--max-txn-ops`).
    pub txn_ops_max: usize,
    /// The most keys that one transaction may scan, so that it cannot block writes for long. etcd has no such limit.
    ///
    /// It counts the keys that compares and ranges visit, and the tombstones that deletes skip. Reading a value from
    /// the local database, to compare or sort by it, counts as 100 keys. The error is "too many operations".
    pub txn_scan_keys_max: usize,
    /// The limit on the encoded size of a request's entry, in bytes. A request that exceeds it is rejected.
    pub entry_bytes_max: usize,
}

impl Default for StoreConfig {
    fn default() -> Self {
        Self {
            value_cache_bytes_max: 64 << 20,
            txn_ops_max: 128,
            txn_scan_keys_max: 10_000_000,
            entry_bytes_max: ENTRY_BYTES_MAX,
        }
    }
}

/// A point in the log, with the store's counters at that point.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Mark {
    pub(crate) index: LogIndex,
    pub(crate) term: Term,
    pub(crate) revision: Revision,
    pub(crate) next_position: Position,
    pub(crate) compact: Revision,
}

impl Mark {
    /// Asserts that one entry leads from `before` to this point. A log that breaks this is refused earlier, with an error.
    #[track_caller]
    pub(crate) fn assert_follows(&self, before: &Self) {
        assert!(self.index == before.index.next(), "an index is skipped or repeated: {before:?}, then {self:?}");
        assert!(self.next_position > before.next_position, "a position is reused: {before:?}, then {self:?}");
        assert!(self.revision >= before.revision, "the revision goes backwards: {before:?}, then {self:?}");
        assert!(self.compact >= before.compact, "the compaction revision goes backwards: {before:?}, then {self:?}");
    }
}

/// How to undo a mutation that is not a key change.
#[derive(Debug)]
pub(crate) enum Undo {
    Grant(LeaseId),
    Regrant(LeaseId, i64, Option<Position>),
    Revoke(LeaseId),
    Checkpoint(LeaseId, i64, Option<Position>),
    Compact(Option<Position>),
    Alarm(u64, AlarmKind, Option<Position>),
    /// The first record of an entry keeps the system records before it.
    Record(Option<Arc<SystemRecords>>),
    Writer(Option<WriterRow>),
    /// The start of a plan, which changes no state.
    Plan,
}

/// An entry that is not yet visible to readers.
#[derive(Debug)]
pub(crate) struct Pending {
    pub(crate) entry: Arc<Entry>,
    /// The state after it.
    pub(crate) after: Mark,
    /// The system records after it, if it changes them.
    pub(crate) records: Option<Arc<SystemRecords>>,
    /// One for each mutation that is not a key change, in order.
    pub(crate) undo: Vec<Undo>,
}

/// A row that entry `by` superseded, so that it no longer contributes to the state.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DeadRow {
    pub(crate) by: LogIndex,
    /// That entry's revision.
    pub(crate) revision: Revision,
    pub(crate) position: Position,
}

/// The state machine's state: every key with its versions, leases and alarms.
///
/// It tracks two points in the log. The *head* is the newest entry, against which writes are evaluated. The *visible*
/// point is the last committed entry that readers can see, which etcd calls the applied index.
#[derive(Debug)]
pub struct Store {
    pub(crate) config: StoreConfig,
    pub(crate) index: KeyIndex,
    pub(crate) cache: ValueCache,
    pub(crate) lessor: Lessor,
    pub(crate) alarms: Alarms,
    pub(crate) ledger: Ledger,
    pub(crate) head_records: Arc<SystemRecords>,
    pub(crate) visible_records: Arc<SystemRecords>,
    /// At the head.
    pub(crate) writer: LastWriter,
    pub(crate) head: Mark,
    pub(crate) visible: Mark,
    /// The entries after the visible point, in order. The node's limit on uncommitted entries bounds it.
    pub(crate) pending: VecDeque<Pending>,
    /// In ascending order of `by`. Any prefix can be deleted on its own.
    pub(crate) dead_rows: VecDeque<DeadRow>,
    pub(crate) superseded: Superseded,
    /// The row of the newest compaction.
    pub(crate) compact_row: Option<Position>,
    pub(crate) pins: Pins,
    pub(crate) compaction: Compaction,
    /// The position of the last row loaded.
    pub(crate) loaded: Position,
}

impl Store {
    /// An empty state: revision 1, nothing compacted.
    pub fn new(config: StoreConfig) -> Self {
        let start = Mark {
            index: LogIndex(0),
            term: Term(0),
            revision: Revision(1),
            next_position: Position(1),
            compact: Revision(-1),
        };
        Self {
            config,
            index: KeyIndex::default(),
            cache: ValueCache::new(config.value_cache_bytes_max),
            lessor: Lessor::default(),
            alarms: Alarms::default(),
            ledger: Ledger::default(),
            head_records: Arc::default(),
            visible_records: Arc::default(),
            writer: LastWriter::default(),
            head: start,
            visible: start,
            pending: VecDeque::new(),
            dead_rows: VecDeque::new(),
            superseded: Superseded::default(),
            compact_row: None,
            pins: Pins::default(),
            compaction: Compaction::default(),
            loaded: Position(0),
        }
    }

    /// Index of the newest entry.
    pub fn last_index(&self) -> LogIndex {
        self.head.index
    }

    /// Term of the newest entry.
    pub fn last_term(&self) -> Term {
        self.head.term
    }

    /// The position of the next mutation.
    pub fn next_position(&self) -> Position {
        self.head.next_position
    }

    /// The revision at the head.
    pub fn head_revision(&self) -> Revision {
        self.head.revision
    }

    /// The last index that readers see: the applied index.
    pub fn visible_index(&self) -> LogIndex {
        self.visible.index
    }

    /// The revision that readers see.
    pub fn visible_revision(&self) -> Revision {
        self.visible.revision
    }

    /// The compaction revision at the visible point; -1 before the first compaction.
    pub fn compact_revision(&self) -> Revision {
        self.visible.compact
    }

    /// The active alarms at the head, ordered by member.
    pub fn head_alarms(&self) -> Vec<(u64, AlarmKind)> {
        self.alarms.list()
    }

    /// The members that have a NOSPACE alarm at the head, by the row that raised it.
    pub fn nospace_alarms(&self) -> BTreeMap<Position, u64> {
        self.alarms.rows(AlarmKind::NoSpace)
    }

    /// The active alarms at the visible point, ordered by member.
    pub fn alarms(&self) -> Vec<(u64, AlarmKind)> {
        let mut alarms = self.alarms.clone();
        for undo in self.pending.iter().rev().flat_map(|p| p.undo.iter().rev()) {
            if let Undo::Alarm(member_id, alarm, before) = undo {
                alarms.set(*member_id, *alarm, *before);
            }
        }
        alarms.list()
    }

    /// The number of keys in the index, including deleted ones that compaction has not removed.
    pub fn key_count(&self) -> usize {
        self.index.len()
    }

    /// Keys that exist at the head.
    pub fn live_key_count(&self) -> usize {
        self.index.live_len()
    }

    /// The bytes that the value cache holds.
    pub fn value_cache_bytes(&self) -> usize {
        self.cache.bytes()
    }

    /// Makes the entries up to `index`, which must be committed, visible to readers (R8).
    ///
    /// The visible point never moves backwards or past the head.
    pub fn set_visible(&mut self, index: LogIndex) {
        while let Some(next) = self.pending.front()
            && next.after.index <= index
        {
            let Some(next) = self.pending.pop_front() else { return };
            next.after.assert_follows(&self.visible);
            self.visible = next.after;
            if let Some(records) = next.records {
                self.visible_records = records;
            }
            for undo in next.undo {
                if let Undo::Revoke(id) = undo {
                    self.lessor.forget_revoked(id, next.after.index);
                }
            }
        }
    }

    /// Reports that the local database has the rows up to `position`, so that their values can be evicted.
    pub fn written_through(&mut self, position: Position) {
        self.cache.set_written_through(position);
    }

    /// The last position whose value may be evicted.
    pub fn evictable_through(&self) -> Position {
        self.cache.written_through()
    }

    /// Protects everything readable at `revision` or later from physical compaction, until the pin is dropped.
    pub fn pin(&self, revision: Revision) -> Result<Pin, Error> {
        self.check_revision(revision)?;
        Ok(self.pins.pin(revision))
    }

    /// Checks that `revision` is neither compacted nor in the future.
    pub(crate) fn check_revision(&self, revision: Revision) -> Result<(), Error> {
        if revision > self.visible.revision {
            Err(Error::FutureRevision)
        } else if revision < self.visible.compact {
            Err(Error::Compacted)
        } else {
            // Revision 0 has no history to lose.
            let removed_below = self.compacted_physically();
            assert!(
                removed_below <= revision.max(Revision(0)),
                "revision {revision} is readable, but its history is gone"
            );
            Ok(())
        }
    }

    /// The key's version at `revision`, or `None` if it did not exist.
    pub fn get(&self, key: &[u8], revision: Revision) -> Result<Option<KvRef>, Error> {
        self.check_revision(revision)?;
        let version = self.index.get(key).and_then(|versions| versions.at(revision));
        Ok(version.map(|v| self.kv(Bytes::copy_from_slice(key), v)))
    }

    /// Whether the row at `position` holds the value that `key` had at `revision`, which the caller must have pinned.
    pub fn is_live_at(&self, key: &[u8], position: Position, revision: Revision) -> bool {
        self.index
            .get(key)
            .and_then(|versions| versions.at(revision))
            .is_some_and(|version| version.position == position)
    }

    /// The key's version before the row at `position`, or `None` if it did not exist or is compacted.
    pub fn before(&self, key: &[u8], position: Position) -> Option<KvRef> {
        let version = self.index.get(key).and_then(|versions| versions.before(position));
        version.map(|v| self.kv(Bytes::copy_from_slice(key), v))
    }

    /// Whether the value cache has space for a value of this size without evicting another.
    pub fn can_cache(&self, value_bytes: usize) -> bool {
        self.cache.has_space(value_bytes)
    }

    /// Caches a value that was read from the row at `position`, if that is the key's newest version and the cache has
    /// space.
    pub fn offer_value(&mut self, key: &[u8], position: Position, value: &[u8]) {
        if !self.cache.has_space(value.len()) {
            return;
        }
        let Some(version) = self.index.newest_mut(key) else { return };
        if version.position == position && version.is_live() && self.cache.get(version.slot, position).is_none() {
            version.slot = self.cache.insert(position, Bytes::copy_from_slice(value));
        }
    }

    pub(crate) fn kv(&self, key: Bytes, version: &Version) -> KvRef {
        KvRef {
            key,
            create_revision: version.create,
            mod_revision: version.main,
            version: version.version,
            lease: version.lease,
            value: self.value_ref(version),
        }
    }

    pub(crate) fn value_ref(&self, version: &Version) -> ValueRef {
        match self.cache.get(version.slot, version.position) {
            Some(bytes) => ValueRef::Here(bytes),
            None => ValueRef::Stored(version.position),
        }
    }

    pub(crate) fn value(&self, version: &Version, values: &dyn ValueSource) -> Result<Bytes, Error> {
        match self.cache.get(version.slot, version.position) {
            Some(bytes) => Ok(bytes),
            None => {
                values.value(version.position).map_err(|reason| Error::ValueUnreadable { at: version.position, reason })
            }
        }
    }

    /// The key's version at the head, unless it is deleted.
    pub(crate) fn head_version(&self, key: &[u8]) -> Option<&Version> {
        self.index.get(key).map(|versions| versions.newest()).filter(|v| v.is_live())
    }
}
