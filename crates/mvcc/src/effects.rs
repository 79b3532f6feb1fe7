//! Builds one entry. Its mutations take effect in the index immediately, and are undone if the entry fails.

use crate::error::Error;
use crate::key_index::Version;
use crate::request::{Evaluated, Outcome};
use crate::store::{DeadRow, Mark, Pending, Store, Undo};
use crate::system_records::RecordError;
use crate::types::{Event, EventKind, KvRef, ValueRef};
use bytes::Bytes;
use netsy_api::ids::{LeaseId, LogIndex, Position, Revision, Term, UnixMillis};
use netsy_api::log::{AlarmKind, Entry, Mutation, Record};
use netsy_api::writer::Writer;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The most mutations in an entry, so that sub-revisions cannot overflow.
pub(crate) const MUTATIONS_MAX: usize = u32::MAX as usize - 1;
/// Upper bounds on the encoded size of a delete and of a put, excluding key and value.
const DELETE_FRAME_BYTES: usize = 16;
const PUT_FRAME_BYTES: usize = 64;

/// An entry under construction. Dropping it without a [commit](Effects::commit) or [abort](Effects::abort) corrupts the
/// state.
pub(crate) struct Effects<'a> {
    pub(crate) store: &'a mut Store,
    index: LogIndex,
    first: Position,
    /// The revision of the entry's key changes, or in a plan that of the latest.
    main: Revision,
    is_plan: bool,
    sub: u32,
    mutations: Vec<Mutation>,
    undo: Vec<Undo>,
    events: Vec<Event>,
    compact: Revision,
    /// The remaining budget for the entry's encoded size, in bytes.
    bytes_left: usize,
    /// To be recorded before the first key change.
    new_writer: Option<&'a Writer>,
}

/// The result of [`Effects::commit`].
pub(crate) struct Committed {
    pub(crate) entry: Option<Arc<Entry>>,
    pub(crate) first_position: Position,
    pub(crate) events: Vec<Event>,
    pub(crate) revision: Revision,
}

impl Committed {
    pub(crate) fn with_outcome(self, outcome: Outcome) -> Evaluated {
        let Self { entry, first_position, events, revision } = self;
        Evaluated { entry, first_position, outcome, events, revision }
    }
}

impl<'a> Effects<'a> {
    /// Starts the entry after the head, with capacity for `mutations` and an encoded size limit of `bytes_max`.
    pub(crate) fn new(store: &'a mut Store, mutations: usize, bytes_max: usize) -> Self {
        let head = store.head;
        Self {
            store,
            index: head.index.next(),
            first: head.next_position,
            main: head.revision.next(),
            is_plan: false,
            sub: 0,
            mutations: Vec::with_capacity(mutations),
            undo: Vec::new(),
            events: Vec::with_capacity(mutations),
            compact: head.compact,
            bytes_left: bytes_max,
            new_writer: None,
        }
    }

    /// Attributes the entry's key changes to `writer`.
    pub(crate) fn by(mut self, writer: &'a Writer) -> Self {
        self.new_writer = (!writer.encodes_to(self.store.writer.value())).then_some(writer);
        self
    }

    /// Call it before a key change that can no longer fail. The writer's record is short, and is not charged.
    fn begin_change(&mut self) {
        if self.is_plan && self.has_changes() {
            self.main = self.main.next();
        }
        if let Some(writer) = self.new_writer.take() {
            self.record_writer(&writer.encode());
        }
    }

    fn record_writer(&mut self, value: &[u8]) {
        let row = self.position();
        let before = self.store.writer.set(self.index, self.main, row, value);
        self.undo.push(Undo::Writer(before));
        self.mutations.push(Record { name: Writer::RECORD, value }.into());
    }

    fn position(&self) -> Position {
        Position(self.first.0 + self.mutations.len() as u64)
    }

    /// Whether a key was changed.
    pub(crate) fn has_changes(&self) -> bool {
        self.sub > 0
    }

    /// The store's revision, including this entry's changes so far.
    pub(crate) fn revision(&self) -> Revision {
        if self.has_changes() { self.main } else { self.store.head.revision }
    }

    /// Checks that deleting these keys fits in the entry. Call it first, because undoing millions of deletes is slow.
    pub(crate) fn check_deletes(&self, keys: &[Bytes]) -> Result<(), Error> {
        let bytes: usize = keys.iter().map(|key| DELETE_FRAME_BYTES + key.len()).sum();
        if bytes > self.bytes_left { Err(Error::RequestTooLarge) } else { Ok(()) }
    }

    /// Makes space for this many more key changes at once, because growing would copy those before.
    pub(crate) fn reserve(&mut self, changes: usize) {
        if changes <= 1 {
            return;
        }

        let changes = changes.min(self.bytes_left / DELETE_FRAME_BYTES);
        // A writer's record may precede them, and a revoke follow.
        self.mutations.reserve(changes + 2);
        self.events.reserve(changes);
    }

    fn charge(&mut self, bytes: usize) -> Result<(), Error> {
        if self.mutations.len() >= MUTATIONS_MAX {
            return Err(Error::RequestTooLarge);
        }

        self.bytes_left = self.bytes_left.checked_sub(bytes).ok_or(Error::RequestTooLarge)?;
        Ok(())
    }

    /// Puts a key, and returns its create revision and version. `cached` is the same value in its own allocation.
    /// `if_new` overrides the result for a key that does not exist.
    pub(crate) fn put(
        &mut self,
        key: Bytes,
        value: Bytes,
        cached: Bytes,
        lease: LeaseId,
        if_new: Option<(Revision, i64)>,
    ) -> Result<(Revision, i64), Error> {
        // `charge` fails with `RequestTooLarge` if the entry is full. The lease and the quotas are not checked here.
        self.charge(PUT_FRAME_BYTES + key.len() + value.len())?;
        // This may first add the writer's record. In a plan, it also gives each write its own revision.
        self.begin_change();

        let position = self.position();
        let mut version = Version::put(position, self.main, lease);
        (version.create, version.version) = if_new.unwrap_or((version.create, version.version));

        let store = &mut *self.store;
        store.ledger.add(position, &key, value.len());
        version.slot = store.cache.insert(position, cached.clone());
        if store.is_copying() {
            // Nothing reads a copy of etcd yet, so the value is needed only until its own row is stored.
            store.cache.supersede(version.slot, position, position);
        }

        // An update continues the create revision and the version number of the live key.
        let mut pushed = version;
        let before = store.index.push(&key, version, |version, before| {
            if let Some(before) = before.filter(|b| b.is_live()) {
                version.create = before.create;
                version.version = before.version.saturating_add(1);
            }
            pushed = *version;
        });
        let Version { create: create_revision, version, .. } = pushed;
        let before = before.filter(Version::is_live);

        if let Some(before) = &before {
            store.cache.supersede(before.slot, before.position, position);
            if before.lease.0 != 0 && before.lease != lease {
                store.lessor.detach(before.lease, &key);
            }
        }
        if lease.0 != 0 {
            store.lessor.attach(lease, &key);
        }

        let prev = before.map(|before| store.kv(key.clone(), &before));
        self.events.push(Event {
            kind: EventKind::Put,
            kv: KvRef {
                key: key.clone(),
                create_revision,
                mod_revision: self.main,
                version,
                lease,
                value: ValueRef::Here(cached),
            },
            prev,
        });
        self.mutations.push(Mutation::Put { key, value, create_revision, version, lease });
        self.sub += 1;
        Ok((create_revision, version))
    }

    /// The version of a key that is about to be deleted. The index then finds the key again without a search.
    pub(crate) fn live_version(&mut self, key: &[u8]) -> Option<Version> {
        self.store.index.newest_mut(key).copied().filter(Version::is_live)
    }

    /// Deletes a key. Returns false if it does not exist.
    pub(crate) fn delete(&mut self, key: Bytes) -> Result<bool, Error> {
        let Some(before) = self.live_version(&key) else {
            return Ok(false);
        };
        self.tombstone(key, Some(before)).map(|()| true)
    }

    /// Adds a tombstone after `before`, the key's live version.
    ///
    /// Fails with `RequestTooLarge`, and changes nothing, if the entry is full.
    pub(crate) fn tombstone(&mut self, key: Bytes, before: Option<Version>) -> Result<(), Error> {
        self.charge(DELETE_FRAME_BYTES + key.len())?;
        self.begin_change();

        let position = self.position();
        let store = &mut *self.store;
        store.index.push(&key, Version::delete(position, self.main), |_, _| {});
        store.ledger.add(position, &key, 0);

        if let Some(before) = &before {
            store.cache.supersede(before.slot, before.position, position);
            if before.lease.0 != 0 {
                store.lessor.detach(before.lease, &key);
            }
        }

        let prev = before.map(|before| store.kv(key.clone(), &before));
        self.events.push(Event {
            kind: EventKind::Delete,
            kv: KvRef {
                key: key.clone(),
                create_revision: Revision(0),
                mod_revision: self.main,
                version: 0,
                lease: LeaseId(0),
                value: ValueRef::Omitted,
            },
            prev,
        });
        self.mutations.push(Mutation::Delete { key });
        self.sub += 1;
        Ok(())
    }

    /// The version that the last key change replaced.
    pub(crate) fn last_prev(&self) -> Option<&KvRef> {
        self.events.last().and_then(|e| e.prev.as_ref())
    }

    /// Grants a lease, which must not exist.
    pub(crate) fn grant(&mut self, id: LeaseId, ttl_seconds: i64) {
        self.store.lessor.grant(id, ttl_seconds, (self.index, self.position()));
        self.undo.push(Undo::Grant(id));
        self.mutations.push(Mutation::LeaseGrant { id, ttl_seconds });
    }

    /// Corrects the TTL of an existing lease. Its first grant stays, because a load attaches keys only to granted leases.
    pub(crate) fn regrant(&mut self, id: LeaseId, ttl_seconds: i64) {
        let row = self.position();
        let Some((seconds, before)) = self.store.lessor.regrant(id, ttl_seconds, Some(row)) else { return };
        if let Some(before) = before {
            self.dead_row(before);
        }
        self.undo.push(Undo::Regrant(id, seconds, before));
        self.mutations.push(Mutation::LeaseGrant { id, ttl_seconds });
    }

    /// Revokes a lease, whose keys must already be deleted.
    pub(crate) fn revoke(&mut self, id: LeaseId) -> Result<(), Error> {
        self.charge(DELETE_FRAME_BYTES)?;
        let position = self.position();
        let Some(lease) = self.store.lessor.remove(id) else { return Ok(()) };
        let rows = [Some(lease.granted.1), lease.regranted, lease.checkpoint, Some(position)];
        self.store.lessor.keep_revoked(id, self.index, lease);
        for row in rows.into_iter().flatten() {
            self.dead_row(row);
        }
        self.undo.push(Undo::Revoke(id));
        self.mutations.push(Mutation::LeaseRevoke { id });
        Ok(())
    }

    /// Records the remaining TTL of an existing lease.
    pub(crate) fn checkpoint(&mut self, id: LeaseId, remaining_seconds: i64) {
        let row = self.position();
        let Some((seconds, before)) = self.store.lessor.checkpoint(id, remaining_seconds, Some(row)) else { return };
        if let Some(before) = before {
            self.dead_row(before);
        }
        self.undo.push(Undo::Checkpoint(id, seconds, before));
        self.mutations.push(Mutation::LeaseCheckpoint { id, remaining_seconds });
    }

    /// Records a compaction, which the caller has validated.
    pub(crate) fn compact(&mut self, revision: Revision) {
        let row = self.position();
        let before = self.store.compact_row.replace(row);
        if let Some(before) = before {
            self.dead_row(before);
        }
        self.undo.push(Undo::Compact(before));
        self.compact = revision;
        self.mutations.push(Mutation::Compact { revision });
    }

    /// Raises or clears an alarm.
    pub(crate) fn alarm(&mut self, member_id: u64, alarm: AlarmKind, active: bool) {
        let row = self.position();
        let before = self.store.alarms.set(member_id, alarm, active.then_some(row));
        if let Some(before) = before {
            self.dead_row(before);
        }
        if !active {
            self.dead_row(row);
        }
        self.undo.push(Undo::Alarm(member_id, alarm, before));
        self.mutations.push(Mutation::Alarm { member_id, alarm, active });
    }

    /// Gives each key change a revision of its own. Call it first.
    pub(crate) fn begin_plan(&mut self) {
        self.is_plan = true;
        self.dead_row(self.position());
        self.undo.push(Undo::Plan);
        self.mutations.push(Record::PLAN.into());
    }

    /// Sets or deletes a system record.
    pub(crate) fn record(&mut self, record: Record<'_>) -> Result<(), RecordError> {
        if record.name == Writer::RECORD {
            self.record_writer(record.value);
            return Ok(());
        }
        if record == Record::PLAN && self.mutations.is_empty() {
            self.begin_plan();
            return Ok(());
        }
        let row = self.position();
        let before = (!changes_records(&self.undo)).then(|| self.store.head_records.clone());
        let replaced = Arc::make_mut(&mut self.store.head_records).apply(record, row)?;
        for dead in replaced.into_iter().chain(record.value.is_empty().then_some(row)) {
            self.dead_row(dead);
        }
        self.store.superseded.record_bytes += record.name.len() + record.value.len();
        self.undo.push(Undo::Record(before));
        self.mutations.push(record.into());
        Ok(())
    }

    fn dead_row(&mut self, position: Position) {
        // `commit` corrects the revision, once it is known whether the entry advances it.
        self.store.dead_rows.push_back(DeadRow { by: self.index, revision: self.main, position });
    }

    /// Checks that the puts so far stay within the quotas of their prefixes.
    pub(crate) fn check_quotas(&mut self) -> Result<(), Error> {
        self.store.check_quotas(self.first, &self.mutations)
    }

    /// Undoes all mutations.
    pub(crate) fn abort(self) {
        self.store.undo(self.index, self.first, &self.mutations, self.undo);
    }

    /// Makes this entry the head. `given` is the existing entry, if this one is being applied rather than evaluated.
    pub(crate) fn commit(self, term: Term, time: UnixMillis, given: Option<Arc<Entry>>) -> Committed {
        let revision = self.revision();
        let Self { store, index, first, main, mutations, undo, mut events, compact, .. } = self;
        set_prev_to_previous_revision(&mut events, main);
        if mutations.is_empty() {
            return Committed { entry: None, first_position: first, events, revision };
        }
        for dead in store.dead_rows.iter_mut().rev().take_while(|d| d.by == index) {
            dead.revision = revision;
        }
        let next_position = Position(first.0 + mutations.len() as u64);
        let entry = given.unwrap_or_else(|| Arc::new(Entry { index, term, time, revision, mutations }));

        let head = Mark { index, term, revision, next_position, compact };
        head.assert_follows(&store.head);
        store.head = head;

        let records = changes_records(&undo).then(|| store.head_records.clone());
        store.pending.push_back(Pending { entry: entry.clone(), after: store.head, records, undo });
        Committed { entry: Some(entry), first_position: first, events, revision }
    }
}

fn changes_records(undo: &[Undo]) -> bool {
    undo.iter().any(|step| matches!(step, Undo::Record(_)))
}

/// Makes each event's `prev` the key's version before this revision.
///
/// A transaction can put a key and then delete it (see `check_duplicates`). Its response reports what the delete found,
/// but watchers get the version before the revision, as in etcd and as when the event is later read from the database.
fn set_prev_to_previous_revision(events: &mut [Event], main: Revision) {
    let is_own = |prev: &Option<KvRef>| prev.as_ref().is_some_and(|prev| prev.mod_revision == main);
    if !events.iter().any(|event| is_own(&event.prev)) {
        return;
    }
    let mut before: BTreeMap<Bytes, Option<KvRef>> = BTreeMap::new();
    for event in events {
        let first = before.entry(event.kv.key.clone()).or_insert_with(|| event.prev.clone());
        if is_own(&event.prev) {
            event.prev = first.clone();
        }
    }
}
