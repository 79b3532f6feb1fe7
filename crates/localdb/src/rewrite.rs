//! Replaces the database with a copy of itself that has no free pages.

use crate::state::State;
use crate::{Error, Restore, RestoreEnd, Writer};
use netsy_api::ids::Position;

/// The limits of one read.
const READ_ROWS_MAX: usize = 1024;
const READ_BYTES_MAX: usize = 256 << 10;

impl Writer {
    /// Copies the rows into a new file, which replaces the database atomically. The work depends only on the rows, whereas
    /// that of [`vacuum_step`](Self::vacuum_step) grows with the free pages. The disk needs space for the copy.
    ///
    /// # Errors
    /// As for [`install`](Self::install). After any earlier error, the database is unchanged.
    pub fn rewrite(&mut self) -> Result<(), Error> {
        let mut copy = self.begin_restore()?;
        let mut after = Position(0);
        loop {
            let rows = self.readers.rows_after(after, READ_ROWS_MAX, READ_BYTES_MAX)?;
            let Some(last) = rows.last() else { break };
            after = last.position;
            copy.push_rows(&rows)?;
        }

        // The copy gets a digest of its own, which must not vouch for a wrong row.
        if copy.row_digest() != self.state.row_digest {
            let detail = "its rows do not add up to their digest";
            return Err(self.shared.record_if_damage(Error::damaged(self.path(), detail)));
        }
        self.replace_with_copy(copy)
    }

    /// Installs `copy`, which has all rows of this database, with this database's log end and progress.
    pub(crate) fn replace_with_copy(&mut self, mut copy: Restore) -> Result<(), Error> {
        let State { end, progress, .. } = self.state;
        copy.end_snapshot(end, self.term_runs().to_vec())?;
        copy.set_partial_through(progress.partial_through);
        self.finish_restore(copy, &RestoreEnd { visible_index: progress.visible_index, uploaded: progress.uploaded })
    }
}
