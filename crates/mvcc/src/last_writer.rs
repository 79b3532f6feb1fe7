//! The [writer](netsy_api::writer) of the newest key change. An entry records its own only if that is another one.
//!
//! It is kept apart from the other system records, for two reasons. Their changes make every watch check its permissions
//! again. And their superseded rows are deleted early, which would force a replica that lags by a few writes to load from
//! the bucket. These rows stay until compaction reaches them, so there is at most one for each retained revision.

use crate::store::{DeadRow, Store};
use bytes::Bytes;
use netsy_api::ids::{LogIndex, Position, Revision};
use std::collections::VecDeque;

/// The newest `writer` record. It is kept even if its value is empty.
#[derive(Debug)]
pub(crate) struct WriterRow {
    position: Position,
    value: Bytes,
}

#[derive(Debug, Default)]
pub(crate) struct LastWriter {
    newest: Option<WriterRow>,
    /// In ascending order of `by`.
    pub(crate) dead_rows: VecDeque<DeadRow>,
}

impl LastWriter {
    pub(crate) fn value(&self) -> &[u8] {
        self.newest.as_ref().map(|row| &row.value[..]).unwrap_or_default()
    }

    /// Applies the record of entry `by`, which has `revision`. Returns the row that it replaces.
    pub(crate) fn set(
        &mut self,
        by: LogIndex,
        revision: Revision,
        position: Position,
        value: &[u8],
    ) -> Option<WriterRow> {
        let before = self.newest.replace(WriterRow { position, value: Bytes::copy_from_slice(value) });
        self.dead_rows.extend(before.as_ref().map(|before| DeadRow { by, revision, position: before.position }));
        before
    }

    /// Undoes the last [`set`](Self::set), which returned `before`.
    pub(crate) fn undo(&mut self, before: Option<WriterRow>) {
        if before.is_some() {
            self.dead_rows.pop_back();
        }
        self.newest = before;
    }
}

impl Store {}
