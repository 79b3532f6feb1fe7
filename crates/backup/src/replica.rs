//! Checks rows and entries with the state machine that a node would load them into.

use crate::scan::Batch;
use crate::timeline::Base;
use netsy_api::ids::{Position, Revision};
use netsy_api::log::Row;
use netsy_mvcc::{ApplyError, LoadEnd, Store, StoreConfig};

/// Keys per step of a compaction.
const COMPACTION_KEYS: usize = 1 << 16;

/// A node's state machine without values.
pub(crate) struct Replica {
    store: Store,
    /// The snapshot whose rows are being loaded.
    loading: Base,
}

impl Replica {
    pub(crate) fn new() -> Self {
        Self { store: Store::new(StoreConfig { value_cache_bytes_max: 0, ..StoreConfig::default() }), loading: None }
    }

    pub(crate) fn load(&mut self, row: &Row) -> Result<(), ApplyError> {
        self.store.load_row(row.borrowed(), None)
    }

    pub(crate) fn take(&mut self, batch: Batch) -> Result<(), ApplyError> {
        match batch {
            Batch::Begin(base) => *self = Self { loading: base, ..Self::new() },
            Batch::Rows(rows) => rows.iter().try_for_each(|row| self.load(row))?,
            Batch::Entries(_, entries) => {
                self.finish_load()?;
                entries.into_iter().try_for_each(|entry| self.store.apply(entry).map(drop))?;
                let last = self.store.last_index();
                self.store.set_visible(last);
                self.store.written_through(Position(self.store.next_position().0 - 1));
                while !self.store.compact_index(COMPACTION_KEYS, Revision(i64::MAX), last).done {}
            }
        }
        Ok(())
    }

    pub(crate) fn live_key_count(&self) -> usize {
        self.store.live_key_count()
    }

    pub(crate) fn finish_load(&mut self) -> Result<(), ApplyError> {
        let Some(snapshot) = self.loading.take() else { return Ok(()) };
        let end = snapshot.covers();
        self.store.finish_load(LoadEnd {
            last_index: end.last_index,
            last_term: end.last_term,
            next_position: end.next_position,
            revision: end.revision,
            compact_revision: self.store.compact_revision(),
        })
    }
}
