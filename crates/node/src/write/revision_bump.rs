//! After a recovery (R12) or a resumption without the disks (R32), raises the revision past those of the entries that may be
//! lost.
//!
//! The bump is the first entry after that event, so no revision is issued twice, and a Primary that finds no such entry knows
//! that it is still due.

use crate::host::clock::unix_millis;
use crate::write::worker::LogWorker;
use netsy_api::ids::{Position, Revision, Term, UnixMillis};
use netsy_api::log::Entry;
use netsy_api::revision_bump::unreachable_revision;
use netsy_mvcc::{ApplyError, Store};
use std::sync::Arc;

impl LogWorker {
    /// The revision that a new Primary must jump to before its first write, if any. Acknowledged writes may have been
    /// lost with the disks, and their revisions must not be issued again.
    pub(super) fn due_revision_bump(&self) -> Option<Revision> {
        let end = self.db.end();
        let manifest = self.registry.store.newest()?;
        let recovered_in = manifest.recovered.map(|recovered| recovered.term);
        let first_term_without_disks = recovered_in.max(manifest.resumed_without_disks())?;

        // Only the first entry since then bumps the revision.
        if end.term >= first_term_without_disks {
            return None;
        }

        let now = unix_millis();
        let last_write_time = self.time_of_row_near(end.position).unwrap_or(now);
        Some(unreachable_revision(end.revision, last_write_time, now))
    }

    /// The time of a readable row at or shortly before `end`. Compaction may have removed the last rows, so the search
    /// doubles its distance until it finds a row. An earlier row's time only makes the revision bump larger.
    fn time_of_row_near(&self, end: Position) -> Option<UnixMillis> {
        for power in 0..u64::BITS {
            let after = Position(end.0.saturating_sub(1 << power));
            if let Ok(rows) = self.local.readers.rows_after(after, 1, 1)
                && let Some(row) = rows.last()
            {
                return Some(row.time);
            }
        }
        None
    }
}

/// Applies the bump to the newest state. Returns its entry with its position.
pub(super) fn apply(store: &mut Store, term: Term, to: Revision) -> Result<(Position, Arc<Entry>), ApplyError> {
    let from = store.head_revision();
    let entry = Arc::new(Entry::bump(store.last_index().next(), term, unix_millis(), from, to));
    let applied = store.apply(entry.clone())?;

    tracing::warn!(
        event = "revision_bumped",
        from = from.0,
        to = to.0,
        "raising the revision and compacting the history after a loss of disks, so that watchers relist"
    );
    Ok((applied.first_position, entry))
}
