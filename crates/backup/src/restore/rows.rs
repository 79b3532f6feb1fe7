//! Turns a source's rows into those of a new cluster's first snapshot.
//!
//! Leases and system records come first, then the key changes with their revisions, then the compaction.

use super::TERM;
use crate::point::now;
use crate::replica::Replica;
use crate::state::State;
use netsy_api::ids::{LeaseId, LogIndex, Position, Revision, UnixMillis};
use netsy_api::log::{Mutation, Row};
use netsy_api::record::Migration;
use netsy_mvcc::ApplyError;
use netsy_mvcc::auth::auth_records;
use prost::{DecodeError, Message};
use xxhash_rust::xxh3::xxh3_64;

/// Why a source's rows cannot begin a cluster.
#[derive(Debug, thiserror::Error)]
pub(super) enum Unrestorable {
    #[error("its migration from etcd is {state} at that point, so keys may be missing: use another point, or etcd")]
    Migrating { state: &'static str },
    #[error("the migration record: {0}")]
    MigrationRecord(DecodeError),
    #[error(transparent)]
    AuthRecord(Box<dyn std::error::Error + Send + Sync>),
    #[error("its history is inconsistent at revision {revision}: {error}")]
    Inconsistent { revision: Revision, error: ApplyError },
    #[error("it changed while it was read: try again")]
    Changed,
}

pub(super) struct Rewriter<'a> {
    /// Without its keys.
    pub(super) state: &'a State,
    /// The source's current values in order: their positions, and their keys' hashes, which reveal a source that has changed.
    current: Vec<(Position, u64)>,
    /// The new cluster's. If it is above the source's, only current values are kept.
    pub(super) revision: Revision,
    pub(super) detached_keys: usize,
    /// How many of `current` have been read.
    current_values: usize,
    /// In the source, whose scan may start again.
    last_read: Position,
    /// Position, index and revision of the last row written.
    last: (Position, LogIndex, Revision),
    /// Rejects what no node could load.
    replica: Replica,
}

impl<'a> Rewriter<'a> {
    /// Frees the state's keys, whose memory the rewriting can then use.
    pub(super) fn new(state: &'a mut State, revision: Revision) -> Self {
        let keys = std::mem::take(&mut state.keys);
        let mut current: Vec<_> = keys.into_iter().map(|(key, version)| (version.position, xxh3_64(&key))).collect();
        current.sort_unstable();

        let (last_read, last) = Default::default();
        Self { state, current, revision, detached_keys: 0, current_values: 0, last_read, last, replica: Replica::new() }
    }

    fn keeps_history(&self) -> bool {
        self.revision == self.state.at.revision
    }

    pub(super) fn compact_revision(&self) -> Revision {
        if self.keeps_history() { self.state.compact_revision } else { self.revision }
    }

    pub(super) fn rows_max(&self) -> u64 {
        let state = self.state;
        let key_rows = if self.keeps_history() { state.key_changes } else { self.current.len() as u64 };
        key_rows + (2 * state.leases.len() + state.records.len() + 1) as u64
    }

    /// The leases, users and roles.
    pub(super) fn first_rows(&mut self) -> Result<Vec<Row>, Unrestorable> {
        let migration = self.state.records.get(Migration::RECORD.as_bytes()).map(|value| Migration::decode(&value[..]));
        if let Some(migration) = migration.transpose().map_err(Unrestorable::MigrationRecord)?
            && migration.refusal().is_some()
        {
            return Err(Unrestorable::Migrating { state: migration.state_name() });
        }

        let mut mutations = vec![];
        for (&id, lease) in &self.state.leases {
            mutations.push(Mutation::LeaseGrant { id, ttl_seconds: lease.ttl_seconds });
            if lease.remaining_seconds > 0 {
                mutations.push(Mutation::LeaseCheckpoint { id, remaining_seconds: lease.remaining_seconds });
            }
        }

        let records = auth_records(&self.state.records).map_err(|error| Unrestorable::AuthRecord(error.into()))?;
        mutations.extend(records.map(Mutation::from));

        let time = now();
        mutations.into_iter().map(|mutation| self.place(Revision(1), time, 0, mutation)).collect()
    }

    pub(super) fn key_rows(&mut self, rows: Vec<Row>) -> Result<Vec<Row>, Unrestorable> {
        let mut kept = vec![];
        for mut row in rows {
            if row.position <= self.last_read || !row.mutation.is_key_change() {
                continue;
            }
            self.last_read = row.position;
            match &mut row.mutation {
                Mutation::Put { key, lease, .. }
                    if self.current.get(self.current_values) == Some(&(row.position, xxh3_64(key))) =>
                {
                    self.current_values += 1;
                    if lease.0 != 0 && !self.state.leases.contains_key(lease) {
                        self.detached_keys += 1;
                        *lease = LeaseId(0);
                    }
                }
                _ if self.keeps_history() => {}
                _ => continue,
            }
            kept.push(self.place(row.revision, row.time, row.sub, row.mutation)?);
        }
        Ok(kept)
    }

    pub(super) fn last_rows(&mut self) -> Result<Vec<Row>, Unrestorable> {
        if self.current_values != self.current.len() {
            return Err(Unrestorable::Changed);
        }
        match self.compact_revision() {
            Revision(0) => Ok(vec![]),
            revision => Ok(vec![self.place(self.revision, now(), 0, Mutation::Compact { revision })?]),
        }
    }

    /// Rows of one revision form one entry.
    fn place(
        &mut self,
        revision: Revision,
        time: UnixMillis,
        sub: u32,
        mutation: Mutation,
    ) -> Result<Row, Unrestorable> {
        let (position, index, previous) = self.last;
        let is_compaction = matches!(mutation, Mutation::Compact { .. });
        let position = position.next();
        let index = if revision == previous && !is_compaction { index } else { index.next() };
        self.last = (position, index, revision);
        let row = Row { position, index, term: TERM, time, revision, sub, mutation };
        self.replica.load(&row).map_err(|error| Unrestorable::Inconsistent { revision, error })?;
        Ok(row)
    }
}
