//! Turns what a running etcd has done into entries, on the Primary of a cluster that follows it.

use crate::apply::Applied;
use crate::error::ApplyError;
use crate::store::Store;
use crate::system_records::RecordError;
use netsy_api::ids::{LeaseId, Revision, Term, UnixMillis};
use netsy_api::log::{Entry, Mutation, Record};
use netsy_api::record::Migration;
use netsy_api::record::migration::State;
use prost::Message;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The TTL of a lease that is known only from a put, until a [`Step::Grant`] corrects it. Watches show no grants. It
/// is long, because a backup of that moment keeps it, and unusual, because each poll fetches such leases again.
pub const UNKNOWN_TTL_SECONDS: i64 = 3_607;

/// Repeating a step changes nothing.
#[derive(Clone, Debug)]
pub enum Step {
    /// Fails if a migration could not start.
    CheckEmpty,
    /// Replaces the migration record, if it still is `from`.
    Transition {
        from: Option<Arc<Migration>>,
        to: Migration,
    },
    /// All key changes of one revision. Only a copy may skip revisions, which compacts them, or have no changes.
    Revision(Revision, Vec<Mutation>),
    Compact(Revision),
    /// Grants leases, or corrects their TTLs.
    Grant(BTreeMap<LeaseId, i64>),
    /// Revokes those of these leases that have no keys.
    Revoke(BTreeSet<LeaseId>),
    /// Replaces the auth settings, users and roles with these records.
    Auth(BTreeMap<Vec<u8>, Vec<u8>>),
}

/// Why a step was rejected.
#[derive(Debug, thiserror::Error)]
pub enum MirrorError {
    #[error("this cluster does not follow etcd")]
    NotFollowing,
    #[error(
        "this cluster has been written to (revision {revision}, {leases} leases, {users} users): start one on an empty \
         bucket"
    )]
    NotEmpty { revision: Revision, leases: usize, users: usize },
    #[error("the migration has changed meanwhile: see `netsy migrate status`")]
    Changed,
    #[error("etcd was fenced at revision {fenced}, but has reached {revision}")]
    PastFence { fenced: i64, revision: Revision },
    #[error("etcd sent revision {revision} after {last}")]
    Gap { revision: Revision, last: Revision },
    #[error("etcd's revision {0} does not fit the copy: {1}")]
    Diverged(Revision, ApplyError),
    #[error(transparent)]
    Apply(#[from] ApplyError),
    #[error(transparent)]
    Record(#[from] RecordError),
}

/// Appends the entries of steps to a store.
pub struct Mirror<'a> {
    pub store: &'a mut Store,
    pub term: Term,
    pub time: UnixMillis,
    /// The clock of leases.
    pub now_ms: u64,
    /// Receives each entry. Those before an error remain appended.
    pub appended: &'a mut dyn FnMut(Arc<Entry>, Applied),
}

impl Mirror<'_> {
    pub fn step(&mut self, step: Step) -> Result<(), MirrorError> {
        let store = &*self.store;
        let mutations = match step {
            Step::CheckEmpty => return self.check_empty(),
            Step::Transition { from, to } => return self.transition(from, &to),
            _ if !store.is_migrating() => return Err(MirrorError::NotFollowing),
            Step::Revision(revision, changes) => return self.revision(revision, changes),
            Step::Compact(revision) if revision <= store.head.compact.max(Revision(0)) => vec![],
            Step::Compact(revision) => vec![Mutation::Compact { revision }],
            Step::Grant(mut leases) => {
                leases.retain(|id, ttl| store.lessor.get(*id).is_none_or(|lease| lease.ttl_seconds != *ttl));
                leases.into_iter().map(|(id, ttl_seconds)| Mutation::LeaseGrant { id, ttl_seconds }).collect()
            }
            Step::Revoke(mut leases) => {
                leases.retain(|id| store.lessor.get(*id).is_some_and(|lease| lease.keys.is_empty()));
                leases.into_iter().map(|id| Mutation::LeaseRevoke { id }).collect()
            }
            Step::Auth(records) => store.head_records.auth.replacement(&records)?,
        };
        Ok(self.append(self.store.head.revision, mutations)?)
    }

    fn check_empty(&self) -> Result<(), MirrorError> {
        let store = &*self.store;
        let revision = store.head.revision;
        let leases = store.lessor.len();
        if revision > Revision(1) || leases > 0 || !store.head_records.is_unused() {
            let users = store.head_records.auth.user_names().count();
            return Err(MirrorError::NotEmpty { revision, leases, users });
        }
        Ok(())
    }

    fn transition(&mut self, from: Option<Arc<Migration>>, to: &Migration) -> Result<(), MirrorError> {
        let store = &*self.store;
        if store.head_records.migration != from {
            return Err(MirrorError::Changed);
        }
        if from.is_none() {
            self.check_empty()?;
        }
        let revision = store.head.revision;
        if to.state() == State::Done && to.final_revision != revision.0 {
            return Err(MirrorError::PastFence { fenced: to.final_revision, revision });
        }
        self.append(revision, vec![Record { name: Migration::RECORD.as_bytes(), value: &to.encode_to_vec() }.into()])?;
        if to.state() == State::Done {
            self.store.lease_extend_all(self.now_ms);
        }
        Ok(())
    }

    fn revision(&mut self, revision: Revision, changes: Vec<Mutation>) -> Result<(), MirrorError> {
        let head = self.store.head;
        if revision <= head.revision {
            return Ok(());
        }
        let skipped_through = Revision(revision.0 - i64::from(!changes.is_empty()));
        if skipped_through > head.revision {
            if !self.store.is_copying() {
                return Err(MirrorError::Gap { revision, last: head.revision });
            }
            self.apply(Entry::bump(head.index.next(), self.term, self.time, head.revision, skipped_through))?;
        }
        let unknown = changes.iter().filter_map(|change| match change {
            Mutation::Put { lease, .. } if lease.0 != 0 && !self.store.lessor.contains(*lease) => Some(*lease),
            _ => None,
        });
        self.step(Step::Grant(unknown.map(|id| (id, UNKNOWN_TTL_SECONDS)).collect()))?;
        self.append(revision, changes).map_err(|error| MirrorError::Diverged(revision, error))
    }

    fn append(&mut self, revision: Revision, mutations: Vec<Mutation>) -> Result<(), ApplyError> {
        if mutations.is_empty() {
            return Ok(());
        }
        self.apply(Entry { index: self.store.head.index.next(), term: self.term, time: self.time, revision, mutations })
    }

    fn apply(&mut self, entry: Entry) -> Result<(), ApplyError> {
        let entry = Arc::new(entry);
        let applied = self.store.apply(entry.clone())?;
        (self.appended)(entry, applied);
        Ok(())
    }
}
