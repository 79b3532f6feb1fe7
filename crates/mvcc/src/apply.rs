//! Applies entries that the Primary has already evaluated, on a replica or during a restore.

use crate::effects::{Effects, MUTATIONS_MAX};
use crate::error::{ApplyError, Error};
use crate::store::Store;
use crate::types::Event;
use bytes::Bytes;
use netsy_api::ids::{LogIndex, Position, Revision};
use netsy_api::log::{Entry, Mutation};
use std::sync::Arc;

/// The result of applying an entry.
#[derive(Clone, Debug, PartialEq)]
pub struct Applied {
    /// The position of the entry's first mutation.
    pub first_position: Position,
    /// Key changes, in order.
    pub events: Vec<Event>,
}

impl Store {
    /// Appends `entry` at the head, where it is not yet visible.
    ///
    /// Every mutation is validated against the state, and an error leaves the state unchanged.
    pub fn apply(&mut self, entry: Arc<Entry>) -> Result<Applied, ApplyError> {
        let before = self.head.revision;
        if entry.bumped_from() == Some(before) {
            self.head.revision = entry.revision;
        } else if self.head.index == LogIndex(0) && entry.revision > before {
            // A cluster that imports another's keys continues from that cluster's revision, so that its clients never
            // see the revision go backwards.
            self.head.revision = before.max(Revision(entry.revision.0 - entry.revisions_taken().max(1)));
        }
        let applied = self.apply_next(entry);
        if applied.is_err() {
            self.head.revision = before;
        }
        applied
    }

    fn apply_next(&mut self, entry: Arc<Entry>) -> Result<Applied, ApplyError> {
        self.check_entry(&entry)?;
        let mut effects = Effects::new(self, entry.mutations.len(), usize::MAX);
        for (at, mutation) in entry.mutations.iter().enumerate() {
            if let (0, Some(from)) = (at, entry.bumped_from()) {
                // History may be compacted to this revision already.
                effects.compact(from);
            } else if let Err(what) = apply_one(&mut effects, mutation) {
                effects.abort();
                // Identify the mutation by number: errors are logged, and keys must not be.
                let what = format!("mutation {}: {what}", at + 1);
                return Err(ApplyError::Diverged { index: entry.index, what });
            }
        }
        let expected = effects.revision();
        if entry.revision != expected {
            effects.abort();
            return Err(ApplyError::RevisionMismatch { index: entry.index, expected, got: entry.revision });
        }
        let term = entry.term;
        let time = entry.time;
        let done = effects.commit(term, time, Some(entry));
        Ok(Applied { first_position: done.first_position, events: done.events })
    }

    fn check_entry(&self, entry: &Entry) -> Result<(), ApplyError> {
        if entry.index != self.head.index.next() {
            return Err(ApplyError::IndexGap { last: self.head.index, got: entry.index });
        }
        if entry.term < self.head.term {
            return Err(ApplyError::TermFell { index: entry.index, last: self.head.term, got: entry.term });
        }
        if entry.mutations.is_empty() || entry.mutations.len() > MUTATIONS_MAX {
            return Err(ApplyError::MutationCount { index: entry.index, mutations: entry.mutations.len() });
        }
        let expected = Revision(self.head.revision.0.saturating_add(entry.revisions_taken()));
        if entry.revision != expected {
            return Err(ApplyError::RevisionMismatch { index: entry.index, expected, got: entry.revision });
        }
        Ok(())
    }
}

fn apply_one(effects: &mut Effects<'_>, mutation: &Mutation) -> Result<(), String> {
    if let Some(record) = mutation.as_record() {
        return effects.record(record).map_err(|error| error.to_string());
    }

    let full = |e: Error| e.to_string();
    match mutation {
        Mutation::Put { key, value, create_revision, version, lease } => {
            if key.is_empty() {
                return Err("a put without a key".into());
            }
            if lease.0 != 0 && !effects.store.lessor.contains(*lease) {
                return Err(format!("a put names lease {lease}, which does not exist"));
            }

            // Copy the value, so that the cache does not keep a large receive buffer alive.
            let cached = Bytes::copy_from_slice(value);
            let is_copied =
                effects.store.is_copying() && *version > 1 && *create_revision <= effects.store.head.revision;
            let first = is_copied.then_some((*create_revision, *version));
            let numbers = effects.put(key.clone(), value.clone(), cached, *lease, first).map_err(full)?;

            if numbers != (*create_revision, *version) {
                let (create, times) = numbers;
                return Err(format!(
                    "a put claims version {version} since revision {create_revision}, \
                     here it is version {times} since {create}"
                ));
            }
        }
        Mutation::Delete { key } => {
            let before = effects.store.head_version(key).copied();
            if before.is_none() && !effects.store.is_copying() {
                return Err("a delete of a key that does not exist".into());
            }
            effects.tombstone(key.clone(), before).map_err(full)?;
        }
        Mutation::LeaseGrant { id, ttl_seconds }
            if effects.store.is_migrating() && effects.store.lessor.contains(*id) =>
        {
            effects.regrant(*id, *ttl_seconds);
        }
        Mutation::LeaseGrant { id, ttl_seconds } => {
            if id.0 == 0 || effects.store.lessor.contains(*id) {
                return Err(format!("a grant of lease {id}, whose id is not free"));
            }
            effects.grant(*id, *ttl_seconds);
        }
        Mutation::LeaseRevoke { id } => {
            let Some(lease) = effects.store.lessor.get(*id) else {
                return Err(format!("a revoke of lease {id}, which does not exist"));
            };
            if !lease.keys.is_empty() {
                return Err(format!("a revoke of lease {id}, to which {} keys are still attached", lease.keys.len()));
            }
            effects.revoke(*id).map_err(full)?;
        }
        Mutation::LeaseCheckpoint { id, remaining_seconds } => {
            if !effects.store.lessor.contains(*id) {
                return Err(format!("a checkpoint of lease {id}, which does not exist"));
            }
            effects.checkpoint(*id, *remaining_seconds);
        }
        Mutation::Compact { revision } => {
            let compact = effects.store.head.compact;
            let head = effects.store.head.revision;
            if *revision <= compact || *revision > head || *revision < Revision(0) {
                return Err(format!("a compaction to {revision}, expected a revision between {compact} and {head}"));
            }
            effects.compact(*revision);
        }
        Mutation::Alarm { member_id, alarm, active } => {
            if effects.store.alarms.contains(*member_id, *alarm) == *active {
                return Err(format!("an alarm {alarm:?} of member {member_id} that changes nothing"));
            }
            effects.alarm(*member_id, *alarm, *active);
        }
    }
    Ok(())
}
