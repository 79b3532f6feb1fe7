//! Migration from schema 1, which has no checksums.
//!
//! The rows are copied into a new file that replaces the old one atomically, as in a restore. Adding the columns in place
//! would put them behind the value, and startup would have to read every value to reach them.

use crate::row_codec::{Columns, SELECT_SCHEMA_1};
use crate::state::{State, read_end};
use crate::{Error, Writer};
use rusqlite::{Connection, OptionalExtension};
use std::path::Path;
use std::time::{Duration, Instant};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// Not empty from the migration until [`Writer::confirm_migration`].
const UNCONFIRMED_NOTE: &str = "migration_unconfirmed";

impl Writer {
    /// Whether the checksums were computed from migrated rows that no other source has confirmed yet. They would also
    /// vouch for a row that was already wrong.
    pub fn is_migration_unconfirmed(&self) -> bool {
        self.state.ledger.notes.get(UNCONFIRMED_NOTE).is_some_and(|note| !note.is_empty())
    }

    /// Records that the state digest matched that of another node or of the bucket.
    pub fn confirm_migration(&mut self) -> Result<(), Error> {
        if self.is_migration_unconfirmed() { self.set_note(UNCONFIRMED_NOTE, b"") } else { Ok(()) }
    }
}

pub(crate) fn load_schema_1(conn: &Connection, path: &Path) -> Result<State, Error> {
    let mut state = State::load_unverified(conn, path)?;
    let last = conn
        .query_row("SELECT idx, term, position, revision FROM rows ORDER BY position DESC LIMIT 1", [], read_end)
        .optional()
        .map_err(|e| Error::sqlite(path, "reading the last row of", e))?;
    // Schema 1 records the end of the log only when its last row is deleted.
    state.end = last.filter(|last| last.position >= state.end.position).unwrap_or(state.end);
    Ok(state)
}

/// On an error the old database is left intact.
pub(crate) fn from_schema_1(writer: &mut Writer) -> Result<(), Error> {
    copy(writer).map_err(|error| match error {
        Error::DiskFull { .. } => Error::DiskFull {
            path: writer.path().to_path_buf(),
            doing: "migrating it to schema 2, which needs space for a second copy",
        },
        Error::NotContiguous { given, .. } => Error::damaged(writer.path(), format!("row {given} is out of order")),
        other => other,
    })
}

/// Copies the rows of a schema 1 database into a new file, with checksums, and replaces the database with it. The
/// result is marked as unconfirmed.
pub(crate) fn copy(writer: &mut Writer) -> Result<(), Error> {
    let end = writer.end();
    let mut restore = writer.begin_restore()?;

    {
        let failed = |e| Error::sqlite(writer.path(), "migrating", e);
        let mut select = writer.conn.prepare(SELECT_SCHEMA_1).map_err(failed)?;
        let mut rows = select.query([]).map_err(failed)?;
        let mut next_report = Instant::now();
        while let Some(row) = rows.next().map_err(failed)? {
            let row = Columns::read(|column| row.get_ref_unwrap(column), true).and_then(|columns| columns.to_row());
            let row = row.map_err(|detail| Error::damaged(writer.path(), detail))?;

            if Instant::now() >= next_report {
                next_report = Instant::now() + PROGRESS_INTERVAL;
                tracing::info!(
                    event = "database_migrating",
                    position = row.position.0,
                    end = end.position.0,
                    "adding checksums to the local database"
                );
            }

            restore.push_rows(&[row])?;
        }
    }

    writer.state.amend(|ledger| _ = ledger.notes.insert(UNCONFIRMED_NOTE.to_owned(), b"1".to_vec()));
    let copy = writer.complete_copy(restore)?;
    writer.install(&copy)
}
