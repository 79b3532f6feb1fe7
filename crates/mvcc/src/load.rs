//! Rebuilds the state at startup from the rows of the local database or of a snapshot.

use crate::error::ApplyError;
use crate::key_index::Version;
use crate::store::{DeadRow, Mark, Store};
use bytes::Bytes;
use netsy_api::ids::{LeaseId, LogIndex, Position, Revision, Term};
use netsy_api::log::{Mutation, RowMutation};
use netsy_api::writer::Writer;
use std::sync::Arc;

/// A stored row, borrowed. A key change may also come as [`RowMutation::Other`].
pub type RowMeta<'a> = netsy_api::log::RowMeta<RowMutation<'a>>;

/// The end of the loaded log. The rows do not determine it, because compaction may have removed the last ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LoadEnd {
    /// Index of the last entry.
    pub last_index: LogIndex,
    /// Its term.
    pub last_term: Term,
    /// The position of the next mutation.
    pub next_position: Position,
    /// The store's revision.
    pub revision: Revision,
    /// The compaction revision; -1 before the first compaction.
    pub compact_revision: Revision,
}

impl Store {
    /// Loads a stored row. Positions must ascend, and may have gaps where compaction removed rows.
    ///
    /// `value` is cached if there is space; with `None` it stays only in the database. Load only rows of committed
    /// entries. Pass later entries to [`apply`](Self::apply), after [`finish_load`](Self::finish_load).
    pub fn load_row(&mut self, row: RowMeta<'_>, value: Option<Bytes>) -> Result<(), ApplyError> {
        if row.position <= self.loaded || row.index < self.head.index {
            return Err(ApplyError::RowOrder { last: self.loaded, got: row.position });
        }
        if row.term < self.head.term {
            return Err(ApplyError::TermFell { index: row.index, last: self.head.term, got: row.term });
        }
        if row.revision < self.head.revision {
            return Err(ApplyError::RevisionMismatch {
                index: row.index,
                expected: self.head.revision,
                got: row.revision,
            });
        }

        match row.what {
            RowMutation::Put { key, create_revision, version, lease, .. } => {
                self.load_put(&row, key, (create_revision, version, lease), value)?;
            }
            RowMutation::Delete { key } => self.load_delete(&row, key),
            RowMutation::Other(mutation) => self.load_other(&row, mutation, value)?,
        }

        self.loaded = row.position;
        self.head.index = row.index;
        self.head.term = row.term;
        self.head.revision = row.revision;
        self.head.next_position = Position(row.position.0 + 1);
        self.visible = self.head;
        Ok(())
    }

    /// Finishes loading, and marks everything loaded as visible and stored.
    pub fn finish_load(&mut self, end: LoadEnd) -> Result<(), ApplyError> {
        let wrong = |what: String| Err(ApplyError::LoadEnd { what });
        let loaded = self.head;
        if end.last_index < loaded.index || end.last_term < loaded.term {
            return wrong(format!(
                "entry {} of term {}, but the recorded end is entry {} of term {}",
                loaded.index, loaded.term, end.last_index, end.last_term
            ));
        }
        if end.next_position <= self.loaded || end.revision < loaded.revision {
            return wrong(format!(
                "row {} of revision {}, but the recorded end is before row {} at revision {}",
                self.loaded, loaded.revision, end.next_position, end.revision
            ));
        }
        if end.compact_revision < loaded.compact || end.compact_revision > end.revision {
            return wrong(format!(
                "compaction {}, but the recorded end has compaction {} at revision {}",
                loaded.compact, end.compact_revision, end.revision
            ));
        }

        self.head = Mark {
            index: end.last_index,
            term: end.last_term,
            revision: end.revision,
            next_position: end.next_position,
            compact: end.compact_revision,
        };
        self.visible = self.head;
        self.visible_records = self.head_records.clone();

        self.ledger.loaded_compaction = end.compact_revision;
        // An earlier process, or the writer of the snapshot, may have deleted any superseded row.
        self.superseded.deleted_through = end.last_index;
        self.cache.set_written_through(Position(end.next_position.0.saturating_sub(1)));
        Ok(())
    }

    fn load_put(
        &mut self,
        row: &RowMeta<'_>,
        key: &[u8],
        (create, version, lease): (Revision, i64, LeaseId),
        value: Option<Bytes>,
    ) -> Result<(), ApplyError> {
        let diverged = |what: String| Err(ApplyError::Diverged { index: row.index, what });
        if key.is_empty() || version < 1 || create > row.revision {
            let bytes = key.len();
            return diverged(format!(
                "row {} puts a key of {bytes} bytes, version {version} since {create}",
                row.position
            ));
        }

        let mut new = Version::put(row.position, row.revision, lease);
        new.create = create;
        new.version = version;
        if let Some(value) = value
            && (value.is_empty() || self.cache.has_space(value.len()))
        {
            new.slot = self.cache.insert(row.position, value);
        }

        if let Some(before) = self.index.push(key, new, |_, _| {}) {
            // Compaction removes only a key's oldest rows, so the remaining versions must be consecutive. A
            // migration that copies etcd again continues after a tombstone with a version from before this revision.
            let is_copied = !before.is_live() && create < row.revision;
            let skips_version = version != before.version + 1 && !is_copied;
            let changes_create_revision = before.is_live() && create != before.create;
            if skips_version || changes_create_revision {
                self.index.pop(key);
                return diverged(format!(
                    "row {} puts version {version} since {create} of a key, after version {} since {}",
                    row.position, before.version, before.create
                ));
            }

            self.cache.supersede(before.slot, before.position, row.position);
            if before.lease.0 != 0 && before.lease != lease {
                self.lessor.detach(before.lease, key);
            }
        }

        if lease.0 != 0 {
            self.lessor.attach(lease, key);
        }

        self.cache.set_written_through(row.position);
        Ok(())
    }

    fn load_delete(&mut self, row: &RowMeta<'_>, key: &[u8]) {
        let gone = Version::delete(row.position, row.revision);
        if let Some(before) = self.index.push(key, gone, |_, _| {}) {
            self.cache.supersede(before.slot, before.position, row.position);
            if before.lease.0 != 0 {
                self.lessor.detach(before.lease, key);
            }
        }
        self.cache.set_written_through(row.position);
    }

    /// Loads a row that comes as a whole mutation. Rows that it supersedes are marked dead, for compaction to delete
    /// later. So is the row itself if it leaves no state, as with a revocation or a cleared alarm.
    fn load_other(&mut self, row: &RowMeta<'_>, mutation: &Mutation, value: Option<Bytes>) -> Result<(), ApplyError> {
        let position = row.position;
        if let Some(record) = mutation.as_record() {
            if record.name == Writer::RECORD {
                self.writer.set(row.index, row.revision, position, record.value);
                return Ok(());
            }

            let applied = Arc::make_mut(&mut self.head_records).apply(record, position);
            let replaced =
                applied.map_err(|error| ApplyError::Diverged { index: row.index, what: error.to_string() })?;
            self.mark_dead(row, replaced);
            self.mark_dead(row, record.value.is_empty().then_some(position));
            self.superseded.record_bytes += mutation.payload_bytes();
            return Ok(());
        }

        match mutation {
            Mutation::Put { key, value: inline, create_revision, version, lease } => {
                let value = value.or_else(|| Some(Bytes::copy_from_slice(inline)));
                self.load_put(row, key, (*create_revision, *version, *lease), value)?;
            }
            Mutation::Delete { key } => self.load_delete(row, key),
            Mutation::LeaseGrant { id, ttl_seconds } => match self.lessor.regrant(*id, *ttl_seconds, Some(position)) {
                Some((_, before)) => self.mark_dead(row, before),
                None => self.lessor.grant(*id, *ttl_seconds, (row.index, position)),
            },
            Mutation::LeaseRevoke { id } => {
                if let Some(lease) = self.lessor.remove(*id) {
                    self.mark_dead(row, Some(lease.granted.1));
                    self.mark_dead(row, lease.regranted);
                    self.mark_dead(row, lease.checkpoint);
                }
                self.mark_dead(row, Some(position));
            }
            Mutation::LeaseCheckpoint { id, remaining_seconds } => {
                match self.lessor.checkpoint(*id, *remaining_seconds, Some(position)) {
                    Some((_, before)) => self.mark_dead(row, before),
                    None => self.mark_dead(row, Some(position)),
                }
            }
            Mutation::Compact { revision } => {
                let before = self.compact_row.replace(position);
                self.mark_dead(row, before);
                self.head.compact = self.head.compact.max(*revision);
            }
            Mutation::Alarm { member_id, alarm, active } => {
                let before = self.alarms.set(*member_id, *alarm, active.then_some(position));
                self.mark_dead(row, before);
                self.mark_dead(row, (!active).then_some(position));
            }
        }
        Ok(())
    }

    /// Records that `row` has superseded the row at `position`, if there is one.
    fn mark_dead(&mut self, row: &RowMeta<'_>, position: Option<Position>) {
        let dead = position.map(|position| DeadRow { by: row.index, revision: row.revision, position });
        self.dead_rows.extend(dead);
    }
}
