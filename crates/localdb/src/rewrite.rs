//! Replaces the database with a copy of itself that has no free pages.

use crate::state::State;
use crate::{Error, Restore, RestoreEnd, Restored, Writer};
use netsy_api::ids::Position;
use std::time::Duration;

/// The limits of one read.
const READ_ROWS_MAX: usize = 1024;
const READ_BYTES_MAX: usize = 256 << 10;
/// The longest wait for a running read, or for another program's lock. New reads wait meanwhile.
const WAIT_MAX: Duration = Duration::from_millis(250);

/// The outcome of [`Writer::rewrite`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rewritten {
    /// The copy is in place.
    Done,
    /// A long read or another program uses the database, which is unchanged.
    InUse,
}

impl Writer {
    /// Copies the rows into a new file, which replaces the database atomically. The work depends only on the rows, whereas
    /// that of [`vacuum_step`](Self::vacuum_step) grows with the free pages. The disk needs space for the copy.
    ///
    /// # Errors
    /// As for [`install`](Self::install). After any earlier error, the database is unchanged.
    pub fn rewrite(&mut self) -> Result<Rewritten, Error> {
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
        let copy = self.complete_copy(copy)?;

        if !self.readers.pause_within(WAIT_MAX) {
            return Ok(Rewritten::InUse);
        }
        // The installation opens a new connection, which has the usual timeout. This call cannot fail on an open one.
        let _ = self.conn.busy_timeout(WAIT_MAX);
        let installed = self.install(&copy);
        self.readers.resume();
        match installed {
            Ok(()) => Ok(Rewritten::Done),
            Err(error) if error.is_busy() => Ok(Rewritten::InUse),
            Err(error) => Err(error),
        }
    }

    /// Completes `copy`, which has all rows of this database, with this database's log end and progress.
    pub(crate) fn complete_copy(&self, mut copy: Restore) -> Result<Restored, Error> {
        let State { end, progress, .. } = self.state;
        copy.end_snapshot(end, self.term_runs().to_vec())?;
        copy.set_partial_through(progress.partial_through);
        self.complete_restore(copy, &RestoreEnd { visible_index: progress.visible_index, uploaded: progress.uploaded })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{LocalDb, OpenOptions};
    use rusqlite::Connection;

    #[test]
    fn a_long_read_leaves_the_database_as_it_is_and_delays_no_later_read() {
        let dir = tempfile::tempdir().expect("a directory");
        let (mut writer, readers, _) = LocalDb::open(dir.path(), &OpenOptions::new("test")).expect("open");
        let long_read = readers.acquire().expect("a connection");
        assert_eq!(writer.rewrite().expect("no error"), Rewritten::InUse);
        readers.size_bytes().expect("a later read");

        drop(long_read);
        assert_eq!(writer.rewrite().expect("no error"), Rewritten::Done);
    }

    #[test]
    fn writes_resume_once_another_program_has_released_the_database() {
        for begin in ["BEGIN", "BEGIN IMMEDIATE"] {
            let dir = tempfile::tempdir().expect("a directory");
            let (mut writer, _readers, _) = LocalDb::open(dir.path(), &OpenOptions::new("test")).expect("open");
            writer.set_note("before", b"1").expect("a write");
            let other = Connection::open(writer.path()).expect("open");
            other.execute_batch(begin).expect("begin");
            other.query_row("SELECT count(*) FROM rows", [], |row| row.get::<_, i64>(0)).expect("it reads");
            assert_eq!(writer.rewrite().expect("no error"), Rewritten::InUse, "{begin}");

            other.execute_batch("COMMIT").expect("end");
            writer.set_note("after", b"2").expect("a write");
            let notes = other.query_row("SELECT count(*) FROM notes", [], |row| row.get::<_, i64>(0));
            assert_eq!(notes, Ok(2), "{begin}");
        }
    }
}
