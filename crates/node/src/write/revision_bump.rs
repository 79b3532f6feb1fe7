//! After a recovery, raises the revision past those of the entries that may be lost.
//!
//! The bump is the first entry after the recovery, so no revision is issued twice, and a Primary that finds no such entry
//! knows that it is still due.

use crate::host::clock::unix_millis;
use crate::write::worker::LogWorker;
use netsy_api::ids::{Position, Revision, Term};
use netsy_api::log::Entry;
use netsy_api::revision_bump::unreachable_revision;
use netsy_mvcc::{ApplyError, Store};
use netsy_objects::feature_level::FeatureLevel;
use std::sync::Arc;

impl LogWorker {
    /// The revision that a new Primary must jump to before its first write, if any.
    pub(super) fn due_revision_bump(&self) -> Option<Revision> {
        let end = self.db.end();
        self.registry.manifest()?.recovered.filter(|recovered| end.term < recovered.term)?;
        if self.registry.store.feature_level() < FeatureLevel::REVISION_BUMPS {
            tracing::warn!(
                event = "revision_not_bumped",
                "the cluster is at feature level 1 and will reuse the revisions of lost writes: restart every client that watches"
            );
            return None;
        }
        let now = unix_millis();
        // Compaction may have removed the last rows. An earlier row's time only makes the bump larger.
        let row_within = |distance: u64| {
            let after = Position(end.position.0.saturating_sub(distance));
            self.local.readers.rows_after(after, 1, 1).ok()?.pop()
        };
        let last = (0..u64::BITS).find_map(|power| row_within(1 << power));
        Some(unreachable_revision(end.revision, last.map_or(now, |row| row.time), now))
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
        "raising the revision and compacting the history after a recovery, so that watchers relist"
    );
    Ok((applied.first_position, entry))
}
