//! Applies entries that the Primary has already evaluated, on a replica or during a restore.

use crate::effects::{Effects, MUTATIONS_MAX};
use crate::error::{ApplyError, Error};
use crate::store::Store;
use crate::system_records::RecordError;
use crate::types::Event;
use bytes::Bytes;
use netsy_api::ids::{LeaseId, LogIndex, Position, Revision};
use netsy_api::log::{AlarmKind, Entry, Mutation};
use std::sync::Arc;

/// The result of applying an entry.
#[derive(Clone, Debug, PartialEq)]
pub struct Applied {
    /// The position of the entry's first mutation.
    pub first_position: Position,
    /// Key changes, in order.
    pub events: Vec<Event>,
}

/// How a mutation contradicts the state.
#[derive(Debug, thiserror::Error)]
enum Contradiction {
    #[error(transparent)]
    Record(#[from] RecordError),
    #[error(transparent)]
    Limit(#[from] Error),
    #[error("a put without a key")]
    PutWithoutKey,
    #[error("a put names lease {0}, which does not exist")]
    PutWithUnknownLease(LeaseId),
    /// Each pair is a create revision and a version.
    #[error(
        "a put claims version {} since revision {}, here it is version {} since {}",
        claimed.1, claimed.0, actual.1, actual.0
    )]
    PutVersion { claimed: (Revision, i64), actual: (Revision, i64) },
    #[error("a delete of a key that does not exist")]
    DeleteOfUnknownKey,
    #[error("a grant of lease {0}, whose id is not free")]
    GrantOfTakenId(LeaseId),
    #[error("a revoke of lease {0}, which does not exist")]
    RevokeOfUnknownLease(LeaseId),
    #[error("a revoke of lease {id}, to which {keys} keys are still attached")]
    RevokeWithKeys { id: LeaseId, keys: usize },
    #[error("a checkpoint of lease {0}, which does not exist")]
    CheckpointOfUnknownLease(LeaseId),
    #[error("a compaction to {revision}, expected a revision between {compact} and {head}")]
    Compaction { revision: Revision, compact: Revision, head: Revision },
    #[error("an alarm {alarm:?} of member {member_id} that changes nothing")]
    AlarmWithoutEffect { alarm: AlarmKind, member_id: u64 },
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

/// Checks `mutation` against the state, and adds it to `effects`.
fn apply_one(effects: &mut Effects<'_>, mutation: &Mutation) -> Result<(), Contradiction> {
    if let Some(record) = mutation.as_record() {
        return Ok(effects.record(record)?);
    }

    match mutation {
        Mutation::Put { key, value, create_revision, version, lease } => {
            if key.is_empty() {
                return Err(Contradiction::PutWithoutKey);
            }
            if lease.0 != 0 && !effects.store.lessor.contains(*lease) {
                return Err(Contradiction::PutWithUnknownLease(*lease));
            }

            // Copy the value, so that the cache does not keep a large receive buffer alive.
            let cached = Bytes::copy_from_slice(value);
            // A copy of etcd lacks the key's earlier versions, so it takes the entry's create revision and version.
            let is_copied =
                effects.store.is_copying() && *version > 1 && *create_revision <= effects.store.head.revision;
            let claimed = (*create_revision, *version);
            let actual = effects.put(key.clone(), value.clone(), cached, *lease, is_copied.then_some(claimed))?;
            if actual != claimed {
                return Err(Contradiction::PutVersion { claimed, actual });
            }
        }
        Mutation::Delete { key } => {
            let before = effects.live_version(key);
            if before.is_none() && !effects.store.is_copying() {
                return Err(Contradiction::DeleteOfUnknownKey);
            }
            effects.tombstone(key.clone(), before)?;
        }
        // During a migration, a second grant corrects the TTL.
        Mutation::LeaseGrant { id, ttl_seconds }
            if effects.store.is_migrating() && effects.store.lessor.contains(*id) =>
        {
            effects.regrant(*id, *ttl_seconds);
        }
        Mutation::LeaseGrant { id, ttl_seconds } => {
            if id.0 == 0 || effects.store.lessor.contains(*id) {
                return Err(Contradiction::GrantOfTakenId(*id));
            }
            effects.grant(*id, *ttl_seconds);
        }
        Mutation::LeaseRevoke { id } => {
            let Some(lease) = effects.store.lessor.get(*id) else {
                return Err(Contradiction::RevokeOfUnknownLease(*id));
            };
            if !lease.keys.is_empty() {
                return Err(Contradiction::RevokeWithKeys { id: *id, keys: lease.keys.len() });
            }
            effects.revoke(*id)?;
        }
        Mutation::LeaseCheckpoint { id, remaining_seconds } => {
            if !effects.store.lessor.contains(*id) {
                return Err(Contradiction::CheckpointOfUnknownLease(*id));
            }
            effects.checkpoint(*id, *remaining_seconds);
        }
        Mutation::Compact { revision } => {
            let compact = effects.store.head.compact;
            let head = effects.store.head.revision;
            if *revision <= compact || *revision > head || *revision < Revision(0) {
                return Err(Contradiction::Compaction { revision: *revision, compact, head });
            }
            effects.compact(*revision);
        }
        Mutation::Alarm { member_id, alarm, active } => {
            if effects.store.alarms.contains(*member_id, *alarm) == *active {
                return Err(Contradiction::AlarmWithoutEffect { alarm: *alarm, member_id: *member_id });
            }
            effects.alarm(*member_id, *alarm, *active);
        }
    }
    Ok(())
}
