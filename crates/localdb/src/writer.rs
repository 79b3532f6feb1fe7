//! The database's single writer.

use crate::checkpoint::Checkpointer;
use crate::coalesced_writes::discard_wal_buffer;
use crate::connection::{PAGE_BYTES, PREALLOCATED_BYTES, WAL_BYTES_LIMIT, system_errno};
use crate::data_dir::DataDir;
use crate::progress::{LogEnd, Progress, TermRun, Uploaded, term_at};
use crate::row_codec::{INSERT, insert_entry};
use crate::row_visitor::{self, visit_rows};
use crate::shared::Shared;
use crate::state::State;
use crate::watermark::Watermark;
use crate::{Error, Readers};
use netsy_api::ids::{LogIndex, Position, Revision, Term};
use netsy_api::log::Entry;
use rusqlite::{Connection, ffi, params};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The maximum number of rows that one batch deletes, which keeps its commit short.
pub const DELETE_ROWS_MAX: usize = 1_000;

const ENOSPC: i32 = 28;
const EDQUOT: i32 = if cfg!(target_os = "linux") { 122 } else { 69 };

/// Changes that become durable atomically.
#[derive(Clone, Copy, Debug, Default)]
pub struct Batch<'a> {
    /// Consecutive entries that continue the log, each with the position of its first mutation.
    pub entries: &'a [(Position, Arc<Entry>)],
    /// Entries up to this index may be applied (R8). `None` or a lower index changes nothing.
    pub visible_index: Option<LogIndex>,
    /// The known end of the object log. `None` changes nothing.
    pub uploaded: Option<Uploaded>,
    /// Compacted rows to delete, at most [`DELETE_ROWS_MAX`]. Missing rows are ignored.
    pub delete: &'a [Position],
    /// Raises the promised term (R2). `None` or a lower term changes nothing.
    pub promised_term: Option<Term>,
}

/// The outcome of one step of [`Writer::vacuum_step`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VacuumStep {
    /// Pages returned to the file system in this step.
    pub freed_pages: u64,
    /// Free pages still in the file.
    pub left_pages: u64,
}

/// The only connection that changes the database.
///
/// Each call is one transaction with one WAL sync, or two when the WAL is reset.
pub struct Writer {
    // Must be dropped before `checkpointer`, which owns the counter that this connection's WAL hook writes to.
    pub(crate) conn: Connection,
    pub(crate) checkpointer: Checkpointer,
    pub(crate) shared: Arc<Shared>,
    pub(crate) readers: Readers,
    pub(crate) state: State,
    /// The failure after which writes are refused.
    pub(crate) stopped: Option<String>,
    /// Whether `stopped` is transient: a full disk or another program's lock prevented reopening the database after a
    /// restore, and the install or the next write can try again.
    pub(crate) can_retry_reopen: bool,
    /// The temporary path of the last restore that was renamed into place.
    pub(crate) restored: Option<PathBuf>,
    last_sync: Duration,
    /// The next reset of the WAL truncates it to its preallocated size.
    is_shrinking_wal: bool,
    watermark: Watermark,
}

impl Writer {
    pub(crate) fn new(
        shared: Arc<Shared>,
        readers: Readers,
        conn: Connection,
        checkpointer: Checkpointer,
        state: State,
        watermark: Watermark,
    ) -> Self {
        Self {
            conn,
            checkpointer,
            shared,
            readers,
            state,
            stopped: None,
            can_retry_reopen: false,
            restored: None,
            last_sync: Duration::ZERO,
            is_shrinking_wal: false,
            watermark,
        }
    }

    /// The end of the stored log.
    pub fn end(&self) -> LogEnd {
        self.state.end
    }

    /// The watermarks that are stored with the rows.
    pub fn progress(&self) -> Progress {
        self.state.progress
    }

    /// The term runs of the whole log, in order (R7).
    pub fn term_runs(&self) -> &[TermRun] {
        &self.state.ledger.runs
    }

    /// The term of the entry at `index`, even if it is compacted. `None` for index 0 and past the end of the log.
    pub fn term_at(&self, index: LogIndex) -> Option<Term> {
        if index == LogIndex(0) || index > self.state.end.index {
            return None;
        }
        term_at(self.term_runs(), index)
    }

    /// The highest term promised (R2).
    pub fn promised_term(&self) -> Term {
        self.state.ledger.identity.promised_term
    }

    /// Commits the batch atomically. On `Ok` it is durable and visible to readers.
    ///
    /// # Errors
    /// Any error rolls the batch back. After [`Error::DiskFull`] it can be retried. [`Error::NotContiguous`] and
    /// [`Error::TooMany`] mean that it is invalid. After a disk failure the writer returns [`Error::Stopped`], because
    /// the effect of a failed sync is unknown until a restart.
    pub fn commit(&mut self, batch: &Batch<'_>) -> Result<(), Error> {
        if batch.delete.len() > DELETE_ROWS_MAX {
            let what = "the number of rows to delete";
            let given = batch.delete.len();
            return Err(Error::TooMany { what, given, max: DELETE_ROWS_MAX });
        }
        let (end, new_runs) = check_contiguous(self.state.end, batch.entries)?;
        let promised = batch.promised_term.filter(|term| *term > self.promised_term());

        let shared = Arc::clone(&self.shared);
        let _deleting = (!batch.delete.is_empty()).then(|| shared.deleting.lock());
        self.change("committing to", |conn, state, deleted| {
            state.end = end;
            state.progress.visible_index = state.progress.visible_index.max(batch.visible_index.unwrap_or_default());
            state.progress.uploaded = batch.uploaded.unwrap_or(state.progress.uploaded);

            if !batch.entries.is_empty() {
                let mut insert = conn.prepare_cached(INSERT)?;
                for (first, entry) in batch.entries {
                    state.footprint += insert_entry(&mut insert, *first, entry, &mut state.row_digest)?;
                }
            }
            if !new_runs.is_empty() {
                insert_runs(conn, &new_runs)?;
                state.amend(|ledger| ledger.runs.extend(new_runs));
            }
            if !batch.delete.is_empty() {
                // This also raises `partial_through` to the last entry that loses a row.
                *deleted = delete_rows(conn, batch.delete, state)?;
            }

            if let Some(term) = promised {
                conn.prepare_cached("UPDATE identity SET promised_term = ?1")?.execute([term.0 as i64])?;
                state.amend(|ledger| ledger.identity.promised_term = term);
            }
            Ok(())
        })
    }

    /// Durably raises the promised term (R2). A lower term changes nothing.
    pub fn set_promised_term(&mut self, term: Term) -> Result<(), Error> {
        if term <= self.promised_term() {
            return Ok(());
        }
        self.commit(&Batch { promised_term: Some(term), ..Batch::default() })
    }

    /// Deletes the entries after `index` (R7).
    ///
    /// # Errors
    /// [`Error::TruncatesVisible`] if a later entry may have been applied, or [`Error::Compacted`] if one may have lost
    /// rows.
    pub fn truncate_after(&mut self, index: LogIndex) -> Result<(), Error> {
        if index >= self.state.end.index {
            return Ok(());
        }

        let progress = self.state.progress;
        if index < progress.visible_index {
            return Err(Error::TruncatesVisible { index, visible: progress.visible_index });
        }
        if index < progress.partial_through {
            return Err(Error::Compacted { asked: index.next(), first_whole: progress.partial_through.next() });
        }

        let shared = Arc::clone(&self.shared);
        let Some(first_deleted) = self.readers.first_of_index(index.next())? else {
            let detail = format!("no row after entry {index}, but the log ends at {}", self.state.end.index);
            return Err(shared.record_if_damage(Error::damaged(self.path(), detail)));
        };

        // Takes the rows to be deleted out of the revision, the digest and the footprint.
        let mut revision = self.state.end.revision;
        let mut row_digest = self.state.row_digest;
        let mut footprint = self.state.footprint;
        let tail = first_deleted..=self.state.end.position;
        let mut previous_compaction: Option<(LogIndex, i64)> = None;
        let walked = self.readers.walk(&self.conn, tail, false, |row, checksum| {
            // The first of two compactions in one entry is the revision before a bump.
            let is_compaction = row.kind == crate::row_codec::COMPACT;
            let compacts_to = if is_compaction { row.create_revision } else { None };
            if compacts_to.is_some()
                && let Some((previous_index, before_bump)) = previous_compaction
                && previous_index == row.head.index
            {
                revision = revision.min(Revision(before_bump));
            }
            previous_compaction = compacts_to.map(|to| (row.head.index, to));

            // The first key change has advanced the revision by one.
            revision = revision.min(Revision(row.head.revision.0 - i64::from(row.is_key_change())));
            row_digest = row_digest.wrapping_sub(checksum);
            footprint = footprint.saturating_sub(row.footprint());
            Ok(true)
        });
        walked.map_err(|error| shared.record_if_damage(error))?;

        let term = self.term_at(index).unwrap_or_default();
        let _deleting = shared.deleting.lock();
        self.change("truncating", |conn, state, _| {
            conn.execute("DELETE FROM rows WHERE position >= ?1", [first_deleted.0 as i64])?;
            conn.execute("DELETE FROM term_runs WHERE first_index > ?1", [index.0 as i64])?;
            state.end = LogEnd { index, term, position: Position(first_deleted.0 - 1), revision };
            state.row_digest = row_digest;
            state.footprint = footprint;
            state.amend(|ledger| ledger.runs.retain(|run| run.first_index <= index));
            Ok(())
        })
    }

    /// Durably stores a caller-defined value under `name`.
    pub fn set_note(&mut self, name: &str, value: &[u8]) -> Result<(), Error> {
        self.change("writing a note to", |conn, state, _| {
            state.amend(|ledger| _ = ledger.notes.insert(name.to_owned(), value.to_vec()));
            conn.execute(
                "INSERT INTO notes (name, value) VALUES (?1, ?2) ON CONFLICT (name) DO UPDATE SET value = ?2",
                params![name, value],
            )?;
            Ok(())
        })
    }

    /// The value stored under a name.
    pub fn note(&self, name: &str) -> Result<Option<Vec<u8>>, Error> {
        Ok(self.state.ledger.notes.get(name).cloned())
    }

    /// Returns at most `pages_max` free pages to the file system.
    ///
    /// Repeat it, between commits, until `left_pages` is 0. At worst, SQLite walks the free list once for each page.
    /// A step that returns all free pages walks it only once.
    pub fn vacuum_step(&mut self, pages_max: u32) -> Result<VacuumStep, Error> {
        let before = self.free_pages()?;
        if before == 0 {
            return Ok(VacuumStep { freed_pages: 0, left_pages: 0 });
        }
        crate::connection::vacuum_at_commit(&self.conn, pages_max);
        let committed = self.change("vacuuming", |_, _, _| Ok(()));
        crate::connection::vacuum_at_commit(&self.conn, 0);
        let left = committed.and_then(|()| self.free_pages())?;
        // The moved pages are scattered. Syncing thousands of them at once would delay the sync of a commit.
        self.checkpointer.wake();
        Ok(VacuumStep { freed_pages: before.saturating_sub(left), left_pages: left })
    }

    fn free_pages(&self) -> Result<u64, Error> {
        let count = self.conn.query_row("PRAGMA freelist_count", [], |row| row.get::<_, i64>(0));
        count.map(|count| count as u64).map_err(|e| self.failed("counting free pages of", e))
    }

    /// Takes a step towards a database file that is as short as its content, and a WAL of its preallocated size. Returns whether
    /// both are reached. Repeat it after a pause, in which a checkpoint runs.
    pub fn shrink_files(&mut self) -> Result<bool, Error> {
        let wal = DataDir::companion(self.path(), "-wal");
        let wal_bytes = std::fs::metadata(&wal).map_err(|e| Error::io(&wal, "inspecting", e))?.len();
        let is_wal_long = wal_bytes > PREALLOCATED_BYTES;
        if is_wal_long {
            // The first commit after a complete checkpoint resets the WAL, and truncates it to this limit.
            self.limit_wal(PREALLOCATED_BYTES)?;
            self.change("shrinking the WAL of", |_, _, _| Ok(()))?;
        }

        let pages = self.conn.query_row("PRAGMA page_count", [], |row| row.get::<_, i64>(0));
        let pages = pages.map_err(|e| self.failed("counting the pages of", e))?;
        if is_wal_long || self.readers.file_bytes()? > pages as u64 * PAGE_BYTES {
            self.checkpointer.wake();
            return Ok(false);
        }
        Ok(true)
    }

    fn limit_wal(&mut self, bytes: u64) -> Result<(), Error> {
        let limited = self.conn.pragma_update(None, "journal_size_limit", bytes as i64);
        limited.map_err(|e| self.failed("changing a setting of", e))?;
        self.is_shrinking_wal = bytes < WAL_BYTES_LIMIT;
        Ok(())
    }

    /// How long the last transaction took to write and sync the WAL, for metrics.
    pub fn last_sync(&self) -> Duration {
        self.last_sync
    }

    /// Frames in SQLite's write-ahead log after the last commit, for metrics.
    pub fn wal_frames(&self) -> u32 {
        self.checkpointer.state().frames.load(std::sync::atomic::Ordering::Acquire)
    }

    /// Runs a transaction that changes the content, then updates the watermark and the inventory. `apply` mirrors its
    /// changes in the state, and lists the rows that it deletes other than by moving the end of the log.
    pub(crate) fn change(
        &mut self,
        doing: &'static str,
        apply: impl FnOnce(&Connection, &mut State, &mut Vec<Position>) -> rusqlite::Result<()>,
    ) -> Result<(), Error> {
        let before = self.state.clone();
        let mut state = before.clone();
        let mut deleted = Vec::new();
        state.commits += 1;

        let shared = Arc::clone(&self.shared);
        let mut is_logged = false;
        let committed = self.transaction(doing, |conn| {
            apply(conn, &mut state, &mut deleted)?;
            state.assert_follows(&before);
            is_logged = !deleted.is_empty();
            if is_logged {
                shared.index_cache.lock().log_deletion(state.commits, &deleted);
            }
            state.save(conn)
        });

        if committed.is_err() && is_logged {
            shared.index_cache.lock().undo_deletion(&deleted);
        }
        committed?;

        self.watermark.advance(&state);
        self.shared.inventory.write().advance(state.clone(), &deleted);
        self.state = state;
        Ok(())
    }

    /// Runs `change` as one transaction, and rolls it back on any error.
    fn transaction<T>(
        &mut self,
        doing: &'static str,
        change: impl FnOnce(&Connection) -> rusqlite::Result<T>,
    ) -> Result<T, Error> {
        netsy_runtime::serving::assert_may_wait();
        self.retry_reopen()?;
        self.check_stopped()?;
        if let Some(error) = netsy_runtime::simulation::disk_error() {
            return Err(Error::io(self.shared.dir.database(), doing, error));
        }

        let frames_before = self.wal_frames();
        let outcome = {
            let _gate = self.checkpointer.state().gate.lock();
            self.conn.prepare_cached("BEGIN IMMEDIATE").and_then(|mut begin| begin.execute([])).and_then(|_| {
                let value = change(&self.conn)?;
                let began = Instant::now();
                self.conn.prepare_cached("COMMIT")?.execute([])?;
                Ok((value, began.elapsed()))
            })
        };

        match outcome {
            Ok((value, synced)) => {
                self.last_sync = synced;
                self.checkpointer.committed();
                if self.is_shrinking_wal && self.wal_frames() < frames_before {
                    // The commit has succeeded. After an error, the next reset tries again.
                    let _ = self.limit_wal(WAL_BYTES_LIMIT);
                }
                Ok(value)
            }
            Err(e) => {
                // An I/O error, corruption or a failed rollback also stops the writer. A write that SQLite cleanly
                // rejects for lack of space does not.
                let error = self.roll_back(doing, e);
                if error.is_disk_full() {
                    self.checkpointer.disk_full();
                }
                Err(error)
            }
        }
    }

    fn roll_back(&mut self, doing: &'static str, e: rusqlite::Error) -> Error {
        use rusqlite::ErrorCode::{DatabaseCorrupt, NotADatabase, SystemIoFailure};
        let broken = matches!(e.sqlite_error_code(), Some(SystemIoFailure | DatabaseCorrupt | NotADatabase));
        let full = matches!(system_errno(&self.conn), ENOSPC | EDQUOT);
        let error = if broken && full {
            // The disk is full, but the I/O error leaves it unknown how much was persisted. Unlike a write that was
            // cleanly rejected for lack of space, this must not be retried.
            let cause = format!("{e}; no space left on its file system");
            self.stopped = Some(cause.clone());
            Error::Stopped { path: self.path().to_path_buf(), cause }
        } else {
            if broken {
                self.stopped = Some(e.to_string());
            }
            self.failed(doing, e)
        };
        // After some errors, SQLite has already rolled back.
        let rolled_back = if self.conn.is_autocommit() { Ok(()) } else { self.conn.execute_batch("ROLLBACK") };
        if let Err(e) = rolled_back.and(discard_wal_buffer(&self.conn)) {
            self.stopped = Some(format!("rolling back: {e}"));
        }
        error
    }

    pub(crate) fn check_stopped(&self) -> Result<(), Error> {
        match self.stopped.as_ref().or_else(|| self.checkpointer.state().sync_error.get()) {
            None => Ok(()),
            Some(cause) => Err(Error::Stopped { path: self.path().to_path_buf(), cause: cause.clone() }),
        }
    }

    pub(crate) fn path(&self) -> &Path {
        self.shared.dir.database()
    }

    fn failed(&self, doing: &'static str, e: rusqlite::Error) -> Error {
        // The writer inserts no key twice, so a duplicate comes from a stale page.
        let duplicate = e.sqlite_extended_error_code() == Some(ffi::SQLITE_CONSTRAINT_PRIMARYKEY);
        let e = if duplicate { corrupt(e) } else { e };
        self.shared.record_if_damage(Error::sqlite(self.path(), doing, e))
    }
}

/// Checks that the entries continue the log. Returns its new end, and the term runs that they start.
pub(crate) fn check_contiguous(
    mut end: LogEnd,
    entries: &[(Position, Arc<Entry>)],
) -> Result<(LogEnd, Vec<TermRun>), Error> {
    let mut runs = Vec::new();
    for (first, entry) in entries {
        let check = |what, given: u64, expected: u64, ok: bool| {
            if ok { Ok(()) } else { Err(Error::NotContiguous { what, given, expected }) }
        };
        let index = end.index.next();
        let position = end.position.next();
        check("index", entry.index.0, index.0, entry.index == index)?;
        check("position", first.0, position.0, *first == position)?;
        check("term", entry.term.0, end.term.0, entry.term >= end.term)?;
        check("revision", entry.revision.0 as u64, end.revision.0 as u64, entry.revision >= end.revision)?;
        check("number of mutations", 0, 1, !entry.mutations.is_empty())?;

        if entry.term > end.term {
            runs.push(TermRun { term: entry.term, first_index: entry.index });
        }
        end = LogEnd {
            index: entry.index,
            term: entry.term,
            position: Position(first.0 + entry.mutations.len() as u64 - 1),
            revision: entry.revision,
        };
    }
    Ok((end, runs))
}

pub(crate) fn insert_runs(conn: &Connection, runs: &[TermRun]) -> rusqlite::Result<()> {
    for run in runs {
        conn.prepare_cached("INSERT INTO term_runs (term, first_index) VALUES (?1, ?2)")?
            .execute(params![run.term.0 as i64, run.first_index.0 as i64])?;
    }
    Ok(())
}

fn corrupt(detail: impl std::fmt::Display) -> rusqlite::Error {
    rusqlite::Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_CORRUPT), Some(detail.to_string()))
}

/// Deletes those of the rows that exist and returns their positions.
fn delete_rows(conn: &Connection, positions: &[Position], state: &mut State) -> rusqlite::Result<Vec<Position>> {
    let mut sorted = positions.to_vec();
    sorted.sort_unstable();

    let mut delete = conn.prepare_cached("DELETE FROM rows WHERE position BETWEEN ?1 AND ?2")?;
    let mut deleted = Vec::with_capacity(positions.len());
    for run in row_visitor::runs(&sorted) {
        let [first, last] = [run[0], run[run.len() - 1]].map(|position| position.0 as i64);
        let visited = visit_rows(conn, first..=last, false, |row, checksum| {
            state.progress.partial_through = state.progress.partial_through.max(row.head.index);
            state.row_digest = state.row_digest.wrapping_sub(checksum);
            state.footprint = state.footprint.saturating_sub(row.footprint());
            deleted.push(row.head.position);
            Ok(true)
        });
        visited?.map_err(corrupt)?;
        delete.execute([first, last])?;
    }
    Ok(deleted)
}

#[cfg(test)]
mod tests {
    #![allow(unsafe_code, reason = "injects faults into SQLite")]

    use super::*;
    use crate::{LocalDb, OpenOptions};
    use netsy_api::ids::{LeaseId, UnixMillis};
    use netsy_api::log::Mutation;

    fn entry(index: u64, value_bytes: usize) -> (Position, Arc<Entry>) {
        let mutations = vec![Mutation::Put {
            key: bytes::Bytes::from_static(b"k"),
            value: vec![0; value_bytes].into(),
            create_revision: Revision(2),
            version: index as i64,
            lease: LeaseId(0),
        }];
        let time = UnixMillis(0);
        let revision = Revision(index as i64 + 1);
        (Position(index), Arc::new(Entry { index: LogIndex(index), term: Term(1), time, revision, mutations }))
    }

    #[test]
    fn a_full_disk_is_reported_and_recoverable() {
        let dir = tempfile::tempdir().expect("a directory");
        let (mut writer, readers, _) = LocalDb::open(dir.path(), &OpenOptions::new("test")).expect("open");
        let pages: i64 = writer.conn.query_row("PRAGMA page_count", [], |row| row.get(0)).expect("pages");
        writer.conn.pragma_update(None, "max_page_count", pages + 10).expect("limit");
        let entries = [entry(1, 100), entry(2, 1 << 20)];
        let outcome = writer.commit(&Batch { entries: &entries, ..Batch::default() });
        assert!(outcome.as_ref().is_err_and(Error::is_disk_full), "{outcome:?}");
        assert_eq!(writer.end(), LogEnd::EMPTY);
        assert_eq!(readers.rows_after(Position(0), 10, 1_000).expect("rows"), []);
        writer.conn.pragma_update(None, "max_page_count", 1_000_000).expect("limit");
        writer.commit(&Batch { entries: &entries, ..Batch::default() }).expect("there is space again");
        assert_eq!(writer.end().index, LogIndex(2));
    }

    #[test]
    #[cfg(not(feature = "crashfs"))]
    fn the_wal_index_is_preallocated_for_the_whole_wal() {
        let dir = tempfile::tempdir().expect("a directory");
        let (writer, readers, _) = LocalDb::open(dir.path(), &OpenOptions::new("test")).expect("open");
        let length = |name: &str| std::fs::metadata(dir.path().join(name)).expect("a file").len();
        // The first 32 KiB of the WAL index cover 4062 frames, and each further region covers 4096.
        let frames = length("db.sqlite3-wal") / (4096 + 24);
        assert!(length("db.sqlite3-shm") >> 15 > (frames + 34) / 4096, "room for {frames} frames");
        drop((writer, readers));
    }

    #[test]
    fn a_start_that_could_not_be_committed_is_not_counted() {
        unsafe extern "C" fn refuse(_: *mut std::ffi::c_void) -> std::ffi::c_int {
            1
        }
        let dir = tempfile::tempdir().expect("a directory");
        let (mut writer, _readers, _) = LocalDb::open(dir.path(), &OpenOptions::new("test")).expect("open");
        // SAFETY: the handle is open, and the hook uses no pointer.
        unsafe { rusqlite::ffi::sqlite3_commit_hook(writer.conn.handle(), Some(refuse), std::ptr::null_mut()) };
        let counted = writer.count_start();
        assert!(counted.is_err(), "{counted:?}");
        // SAFETY: as above.
        unsafe { rusqlite::ffi::sqlite3_commit_hook(writer.conn.handle(), None, std::ptr::null_mut()) };
        assert_eq!(writer.count_start().expect("count"), 1);
    }

    #[test]
    fn a_disk_failure_stops_writes() {
        let dir = tempfile::tempdir().expect("a directory");
        let (mut writer, _readers, _) = LocalDb::open(dir.path(), &OpenOptions::new("test")).expect("open");
        let failed = rusqlite::Error::SqliteFailure(
            rusqlite::ffi::Error::new(rusqlite::ffi::SQLITE_IOERR_FSYNC),
            Some("disk I/O error".to_string()),
        );
        let error = writer.roll_back("committing to", failed);
        assert!(matches!(error, Error::Sqlite { .. }), "{error:?}");
        let outcome = writer.commit(&Batch { entries: &[entry(1, 1)], ..Batch::default() });
        assert!(matches!(outcome, Err(Error::Stopped { .. })), "{outcome:?}");
    }
}
