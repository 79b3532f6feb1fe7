//! Replaces the database's whole content atomically.
//!
//! A restore builds a second database next to the first, syncs it, and renames it into place. A crash leaves the old
//! database before the rename, and the complete new one after it.

use crate::coalesced_writes::{coalesce_wal_writes, coalesce_writes, flush};
use crate::connection::{self, Role};
use crate::identity::insert_identity;
use crate::index_cache::RestoredKeys;
use crate::inventory::{Inventory, Tally};
use crate::progress::{LogEnd, Progress, TermRun, Uploaded};
use crate::row_codec::{Columns, INSERT, RowHead, insert_entry, insert_row};
use crate::steady_sync::IncrementalSync;
use crate::writer::{check_contiguous, insert_runs};
use crate::{Error, Writer, checkpoint, files, schema};
use netsy_api::ids::{LogIndex, Position};
use netsy_api::log::{Entry, Row};
use rusqlite::Connection;
use std::path::PathBuf;
use std::sync::Arc;

/// The progress to record in a restored database.
#[derive(Clone, Debug)]
pub struct RestoreEnd {
    /// Entries up to this index may be applied.
    pub visible_index: LogIndex,
    /// The known end of the object log.
    pub uploaded: Uploaded,
}

/// A database that is being built.
///
/// It is independent of the writer until [`Writer::finish_restore`], so another thread can fill it. Dropping it removes
/// its file; after a crash, the next start does.
pub struct Restore {
    conn: Connection,
    path: PathBuf,
    end: LogEnd,
    partial_through: LogIndex,
    tally: Tally,
    runs: Vec<TermRun>,
    /// How many of `runs` are already in the file.
    runs_written: usize,
    last: Position,
    snapshot_done: bool,
    /// Has only the snapshot's rows, because entries can still be truncated.
    keys: RestoredKeys,
    /// Dropped after `conn` and before `syncs`. The sync thread then has the last descriptor of the unlinked file, so
    /// it bears the cost of freeing the blocks.
    file: Unfinished,
    syncs: IncrementalSync,
}

/// A complete and durable database that is ready to be installed. Dropping it before then removes its file.
pub struct Restored {
    file: Unfinished,
    inventory: Inventory,
    keys: RestoredKeys,
}

/// Removes the file on drop, unless it was renamed into place.
struct Unfinished(PathBuf);

impl Drop for Unfinished {
    fn drop(&mut self) {
        let path = std::mem::take(&mut self.0);
        netsy_runtime::serving::run_elsewhere(move || {
            if let Err(error) = files::remove_if_exists(&path) {
                tracing::warn!(
                    event = "restore_not_removed",
                    path = %path.display(),
                    %error,
                    "could not remove an abandoned restore; the next start removes it"
                );
            }
        });
    }
}

impl Writer {
    /// Starts building a new database.
    pub fn begin_restore(&self) -> Result<Restore, Error> {
        let path = self.shared.dir.new_restore_path();
        let file = Unfinished(path.clone());
        let conn = connection::open(&path, self.shared.vfs.as_deref(), Role::Builder)?;

        let failed = |e| Error::sqlite(&path, "making", e);
        coalesce_writes(&conn).map_err(failed)?;
        conn.execute_batch("BEGIN").map_err(failed)?;
        schema::create(&conn, &path)?;
        // SQLite writes the first page only on commit. Commit now, to allocate that page before the disk can fill up.
        conn.execute_batch("COMMIT; BEGIN").map_err(failed)?;
        flush(&conn).map_err(failed)?;

        let syncs = IncrementalSync::start(&path)?;
        Ok(Restore {
            conn,
            syncs,
            keys: RestoredKeys::begin(&path),
            path,
            end: LogEnd::EMPTY,
            partial_through: LogIndex(0),
            tally: Tally::default(),
            runs: Vec::new(),
            runs_written: 0,
            last: Position(0),
            snapshot_done: false,
            file,
        })
    }

    /// Replaces the database: [`complete_restore`](Self::complete_restore), then [`install`](Self::install).
    pub fn finish_restore(&mut self, restore: Restore, end: &RestoreEnd) -> Result<(), Error> {
        let restored = self.complete_restore(restore, end)?;
        self.install(&restored)
    }

    /// Replaces the database, which must not have changed since `restored` was completed.
    ///
    /// Waits for running reads, and blocks new ones until it returns.
    ///
    /// # Errors
    /// After an error, either the old or the new database is in place, complete. If the disk failed or the database
    /// could not be reopened, the writer returns [`Error::Stopped`] from then on. After [`Error::DiskFull`] or an error
    /// that [`Error::is_busy`], this call can be retried. A write then first tries to reopen the database.
    pub fn install(&mut self, restored: &Restored) -> Result<(), Error> {
        if std::mem::take(&mut self.can_retry_reopen) {
            self.stopped = None;
        }
        self.check_stopped()?;

        let new_path = &restored.file.0;
        // An earlier attempt may have done the rename already.
        let was_renamed = self.restored.as_ref() == Some(new_path);
        let is_unchanged = restored.inventory.state.commits == self.state.commits;
        assert!(was_renamed || is_unchanged, "a restore would discard a later commit");

        self.readers.pause();
        self.shared.index_cache.lock().remove();

        let switched = if was_renamed { self.shared.dir.sync() } else { self.rename_into_place(new_path) };
        // The rename may have succeeded although the sync after it failed.
        let is_renamed = self.restored.as_ref() == Some(new_path);
        if is_renamed && !was_renamed {
            self.state = restored.inventory.state.clone();
            *self.shared.inventory.write() = restored.inventory.clone();
            restored.keys.install(&mut self.shared.index_cache.lock(), self.state.footprint);
        }

        let opened = self.reopen();
        self.readers.resume();

        if let Err(e) = &opened {
            self.stopped = Some(format!("opening it again after a restore: {e}"));
        } else if let Err(e) = &switched
            && e.is_disk_failure()
        {
            self.stopped = Some(format!("installing a restore: {e}"));
        }
        self.can_retry_reopen =
            opened.as_ref().is_err_and(Error::is_transient) && switched.as_ref().err().is_none_or(Error::is_transient);
        switched.and(opened)
    }

    /// Writes the metadata and makes the new database durable under its temporary name.
    ///
    /// The cluster ID, incarnation, boot counter, promised term and notes are copied from the old database.
    pub fn complete_restore(&self, restore: Restore, end: &RestoreEnd) -> Result<Restored, Error> {
        self.check_stopped()?;
        let Restore { conn, path, partial_through, tally, runs, runs_written, syncs, file, .. } = restore;

        let mut state = self.state.clone();
        state.end = restore.end;
        state.row_digest = tally.digest;
        state.footprint = tally.footprint;
        state.progress = Progress { visible_index: end.visible_index, uploaded: end.uploaded, partial_through };
        state.amend(|ledger| ledger.runs = runs);

        let write = || {
            insert_identity(&conn, &state.ledger.identity)?;
            for (name, value) in &state.ledger.notes {
                conn.execute("INSERT INTO notes (name, value) VALUES (?1, ?2)", rusqlite::params![name, value])?;
            }
            insert_runs(&conn, &state.ledger.runs[runs_written..])?;
            state.save(&conn)?;
            conn.execute_batch("COMMIT")?;
            // Flush explicitly, because closing would not report a write error.
            flush(&conn)
        };
        write().map_err(|e| Error::sqlite(&path, "completing", e))?;

        conn.close().map_err(|(_, e)| Error::sqlite(&path, "closing", e))?;
        // SQLite has now written every page, so this sync covers them all.
        syncs.finish()?;
        self.shared.dir.sync()?;

        Ok(Restored { file, inventory: Inventory::new(tally.positions, state), keys: restore.keys })
    }

    /// Checkpoints and closes the old database, then renames the new one over it.
    fn rename_into_place(&mut self, new: &std::path::Path) -> Result<(), Error> {
        let path = self.shared.dir.database().to_path_buf();
        let failed = |e| Error::sqlite(&path, "closing", e);

        self.checkpointer.close_connection();
        // The old WAL must be gone before the new database is opened under this name. Checkpoint it first, so that a
        // crash before the rename loses none of its commits.
        let busy: i64 = self.conn.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |row| row.get(0)).map_err(failed)?;
        if busy != 0 {
            return Err(Error::Sqlite {
                path,
                doing: "emptying the write-ahead log of",
                source: rusqlite::Error::SqliteFailure(
                    rusqlite::ffi::Error::new(rusqlite::ffi::SQLITE_BUSY),
                    Some("another process is reading the database".to_string()),
                ),
            });
        }

        // After this swap, the writer has no usable connection until the caller reopens the database.
        let placeholder = Connection::open_in_memory().map_err(failed)?;
        let old = std::mem::replace(&mut self.conn, placeholder);
        old.close().map_err(|(_, e)| failed(e))?;
        for suffix in ["-wal", "-shm"] {
            let companion = crate::data_dir::DataDir::companion(&path, suffix);
            files::remove_if_exists(&companion).map_err(|e| Error::io(&companion, "removing", e))?;
        }

        self.shared.dir.sync()?;
        files::rename(new, &path).map_err(|e| Error::io(&path, "renaming the restored database to", e))?;
        self.restored = Some(new.to_path_buf());
        self.shared.dir.sync()
    }

    /// Reopens the database if only a transient error kept an installation from doing so.
    pub(crate) fn retry_reopen(&mut self) -> Result<(), Error> {
        if self.can_retry_reopen {
            self.reopen()?;
            self.can_retry_reopen = false;
            self.stopped = None;
        }
        Ok(())
    }

    fn reopen(&mut self) -> Result<(), Error> {
        let path = self.shared.dir.database().to_path_buf();
        let vfs = self.shared.vfs.as_deref();
        let conn = connection::open(&path, vfs, Role::Writer)?;
        // Reading also opens the write-ahead log, which the next steps need.
        schema::inspect(&conn, &path)?;
        checkpoint::preallocate_wal(&conn, &path)?;
        coalesce_wal_writes(&conn, &self.shared.wal_bytes).map_err(|e| Error::sqlite(&path, "opening", e))?;
        self.shared.dir.sync()?;
        self.shared.dir.record_opened();
        self.checkpointer.open_connection(&path, vfs)?;
        connection::report_wal_frames(&conn, &self.checkpointer.state().frames);
        self.conn = conn;
        Ok(())
    }
}

impl Restore {
    /// Adds rows of a snapshot, in ascending order of position.
    pub fn push_rows(&mut self, rows: &[Row]) -> Result<(), Error> {
        let mut insert = self.conn.prepare_cached(INSERT).map_err(|e| self.failed(e))?;
        for row in rows {
            if row.position <= self.last || self.snapshot_done {
                let given = row.position.0;
                let expected = self.last.next().0;
                return Err(Error::NotContiguous { what: "position", given, expected });
            }
            self.last = row.position;
            let columns = Columns::of(RowHead::of(row), &row.mutation);
            let checksum = insert_row(&mut insert, &columns).map_err(|e| self.failed(e))?;
            self.tally.add(&columns, checksum);
            self.keys.push(&columns, checksum);
            if self.syncs.added(row.mutation.payload_bytes()) {
                write_dirty_pages(&self.conn).map_err(|e| Error::sqlite(&self.path, "filling", e))?;
                self.syncs.step()?;
            }
        }
        Ok(())
    }

    /// Ends the snapshot's rows, and records the end and the term runs of the log that it covers. Entries may follow.
    pub fn end_snapshot(&mut self, end: LogEnd, runs: Vec<TermRun>) -> Result<(), Error> {
        if end.position < self.last || self.snapshot_done {
            let given = end.position.0;
            let expected = self.last.0;
            return Err(Error::NotContiguous { what: "position of the snapshot's end", given, expected });
        }
        self.snapshot_done = true;
        self.end = end;
        self.partial_through = end.index;
        self.runs = runs;
        self.keys.flush();
        Ok(())
    }

    /// Declares that the snapshot's entries after `index` are complete, and may be uncommitted.
    pub(crate) fn set_partial_through(&mut self, index: LogIndex) {
        self.partial_through = index;
        self.keys.abandon();
    }

    /// Adds entries that follow the snapshot, or that start the log if there is no snapshot.
    pub fn push_entries(&mut self, entries: &[(Position, Arc<Entry>)]) -> Result<(), Error> {
        if self.last > self.end.position {
            let given = self.last.0;
            let expected = self.end.position.0;
            return Err(Error::NotContiguous { what: "position before the snapshot's end was given", given, expected });
        }
        let (end, runs) = check_contiguous(self.end, entries)?;
        let mut insert = self.conn.prepare_cached(INSERT).map_err(|e| self.failed(e))?;
        for (first, entry) in entries {
            self.tally.footprint += insert_entry(&mut insert, *first, entry, &mut self.tally.digest)
                .map_err(|e| Error::sqlite(&self.path, "filling", e))?;
            if self.syncs.added(entry.payload_bytes()) {
                write_dirty_pages(&self.conn).map_err(|e| Error::sqlite(&self.path, "filling", e))?;
                self.syncs.step()?;
            }
        }
        drop(insert);
        self.tally.positions.extend(self.end.position.0 + 1..=end.position.0);
        self.snapshot_done = true;
        self.end = end;
        self.last = end.position;
        self.runs.extend(runs);
        Ok(())
    }

    /// Writes everything added so far to the file system, so that a full disk is detected now.
    ///
    /// [`Writer::complete_restore`] then only writes to pages that the file already has. After an error, abandon the
    /// restore.
    pub fn flush(&mut self) -> Result<(), Error> {
        insert_runs(&self.conn, &self.runs[self.runs_written..]).map_err(|e| self.failed(e))?;
        self.runs_written = self.runs.len();
        write_dirty_pages(&self.conn).map_err(|e| self.failed(e))
    }

    /// The term runs of the whole log, in order.
    pub fn term_runs(&self) -> &[TermRun] {
        &self.runs
    }

    /// The end of what was added so far.
    pub fn end(&self) -> LogEnd {
        self.end
    }

    /// The sum of the checksums of the rows added so far.
    pub(crate) fn row_digest(&self) -> u64 {
        self.tally.digest
    }

    fn failed(&self, e: rusqlite::Error) -> Error {
        Error::sqlite(&self.path, "filling", e)
    }
}

/// Writes all dirty pages to the file, in page order.
fn write_dirty_pages(conn: &Connection) -> rusqlite::Result<()> {
    conn.cache_flush()?;
    flush(conn)
}

#[cfg(test)]
mod tests {
    #![allow(unsafe_code, reason = "injects faults into SQLite")]

    use super::*;
    use crate::connection::tests::change_methods;
    use crate::file_layer::tests::change_real_methods;
    use crate::{Batch, LocalDb, OpenOptions};
    use netsy_api::ids::{Revision, Term, UnixMillis};
    use netsy_api::log::Mutation;
    use rusqlite::ffi;
    use std::sync::atomic::{AtomicBool, Ordering};

    fn entry(revision: i64) -> [(Position, Arc<Entry>); 1] {
        let mutations = vec![Mutation::Compact { revision: Revision(1) }];
        let index = LogIndex(1);
        let term = Term(1);
        let time = UnixMillis(0);
        [(Position(1), Arc::new(Entry { index, term, time, revision: Revision(revision), mutations }))]
    }

    /// Makes writes through these methods fail as on a full disk.
    fn fill_disk(methods: &mut ffi::sqlite3_io_methods) {
        unsafe extern "C" fn full(
            _: *mut ffi::sqlite3_file,
            _: *const std::ffi::c_void,
            _: std::ffi::c_int,
            _: ffi::sqlite3_int64,
        ) -> std::ffi::c_int {
            ffi::SQLITE_FULL
        }
        methods.xWrite = Some(full);
    }

    #[test]
    fn a_restore_detects_a_full_disk_when_it_is_flushed() {
        let dir = tempfile::tempdir().expect("a directory");
        let (writer, _readers, _) = LocalDb::open(dir.path(), &OpenOptions::new("test")).expect("open");
        let mut restore = writer.begin_restore().expect("begin");
        change_real_methods(&restore.conn, fill_disk);
        restore.push_entries(&entry(2)).expect("in memory yet");
        let flushed = restore.flush();
        assert!(flushed.as_ref().is_err_and(Error::is_disk_full), "{flushed:?}");
    }

    #[test]
    fn a_flushed_restore_needs_no_more_disk_space() {
        let dir = tempfile::tempdir().expect("a directory");
        let (writer, _readers, _) = LocalDb::open(dir.path(), &OpenOptions::new("test")).expect("open");
        let mut restore = writer.begin_restore().expect("begin");
        // More terms than fit into one page.
        let runs: Vec<TermRun> = (1..=5000).map(|n| TermRun { term: Term(n), first_index: LogIndex(n) }).collect();
        let last = LogEnd { index: LogIndex(5000), term: Term(5000), position: Position(5000), revision: Revision(2) };
        restore.end_snapshot(last, runs).expect("the end");
        restore.flush().expect("there is room");
        let flushed = std::fs::read(&restore.path).expect("a file");
        assert!(flushed.starts_with(b"SQLite format 3"), "its first page has no place yet");
        let end = RestoreEnd { visible_index: LogIndex(1), uploaded: Uploaded::default() };
        let restored = writer.complete_restore(restore, &end).expect("complete");
        assert_eq!(std::fs::metadata(&restored.file.0).expect("a file").len(), flushed.len() as u64);
    }

    #[test]
    fn abandoning_an_old_restore_keeps_the_file_of_a_newer_one() {
        let dir = tempfile::tempdir().expect("a directory");
        let open = || LocalDb::open(dir.path(), &OpenOptions::new("test")).expect("open");
        let (writer, readers, _) = open();
        let late = writer.begin_restore().expect("begin");
        // Reopen in the same process, as after a quarantine.
        drop(writer);
        readers.close();
        let (writer, _readers, _) = open();
        let restore = writer.begin_restore().expect("begin");
        drop(late);
        assert!(restore.path.exists());
    }

    /// A database with one entry, and a completed restore with a different one.
    fn old_and_new(dir: &std::path::Path, options: &OpenOptions) -> (Writer, Restored) {
        let (mut writer, _readers, _) = LocalDb::open(dir, options).expect("open");
        writer.commit(&Batch { entries: &entry(2), ..Batch::default() }).expect("the old content");
        let mut restore = writer.begin_restore().expect("begin");
        restore.push_entries(&entry(3)).expect("the new content");
        restore.flush().expect("there is room");
        let end = RestoreEnd { visible_index: LogIndex(1), uploaded: Uploaded::default() };
        let restored = writer.complete_restore(restore, &end).expect("complete");
        (writer, restored)
    }

    #[test]
    fn a_failed_sync_of_the_old_database_during_a_restore_stops_writes() {
        unsafe extern "C" fn fail(_: *mut ffi::sqlite3_file, _: std::ffi::c_int) -> std::ffi::c_int {
            ffi::SQLITE_IOERR_FSYNC
        }
        let dir = tempfile::tempdir().expect("a directory");
        let (mut writer, restored) = old_and_new(dir.path(), &OpenOptions::new("test"));
        change_methods(&writer.conn, |methods| methods.xSync = Some(fail));
        let refused = writer.install(&restored);
        assert!(refused.as_ref().is_err_and(|e| !e.is_disk_full()), "{refused:?}");
        assert_eq!(writer.end().revision, Revision(2));
        let refused = writer.commit(&Batch { promised_term: Some(Term(9)), ..Batch::default() });
        assert!(matches!(refused, Err(Error::Stopped { .. })), "{refused:?}");
    }

    #[test]
    fn installing_a_restore_can_be_retried_after_a_full_disk() {
        let dir = tempfile::tempdir().expect("a directory");
        let (mut writer, restored) = old_and_new(dir.path(), &OpenOptions::new("test"));
        // The install first checkpoints the old database's WAL, which now fails.
        change_methods(&writer.conn, fill_disk);
        let refused = writer.install(&restored);
        assert!(refused.as_ref().is_err_and(Error::is_disk_full), "{refused:?}");
        assert_eq!(writer.end().revision, Revision(2));
        writer.install(&restored).expect("there is room again");
        assert_eq!(writer.end().revision, Revision(3));
        drop(restored);
        assert!(LocalDb::is_in(dir.path()));
    }

    #[test]
    fn a_restore_waits_for_another_program_that_reads() {
        waits_for_another("BEGIN");
    }

    #[test]
    fn a_restore_waits_for_another_program_that_writes() {
        // The write lock also prevents reopening the old database.
        waits_for_another("BEGIN IMMEDIATE");
    }

    fn waits_for_another(begin: &str) {
        let dir = tempfile::tempdir().expect("a directory");
        let (mut writer, restored) = old_and_new(dir.path(), &OpenOptions::new("test"));
        let other = Connection::open(dir.path().join("db.sqlite3")).expect("open");
        other.execute_batch(begin).expect("begin");
        other.query_row("SELECT count(*) FROM rows", [], |row| row.get::<_, i64>(0)).expect("it reads");
        writer.conn.busy_timeout(std::time::Duration::ZERO).expect("impatient");
        let refused = writer.install(&restored);
        assert!(refused.as_ref().is_err_and(Error::is_busy), "{refused:?}");
        other.execute_batch("COMMIT").expect("end");
        writer.install(&restored).expect("nobody is in the way any more");
        assert_eq!(writer.end().revision, Revision(3));
    }

    #[test]
    fn reopening_after_a_restore_can_be_retried_after_a_full_disk() {
        static FULL: AtomicBool = AtomicBool::new(false);
        unsafe extern "C" fn open_if_there_is_room(
            _: *mut ffi::sqlite3_vfs,
            name: ffi::sqlite3_filename,
            file: *mut ffi::sqlite3_file,
            flags: std::ffi::c_int,
            flags_out: *mut std::ffi::c_int,
        ) -> std::ffi::c_int {
            // SAFETY: the system's VFS is static, and gets the arguments unchanged.
            unsafe {
                (*file).pMethods = std::ptr::null();
                let system = ffi::sqlite3_vfs_find(std::ptr::null());
                match (*system).xOpen {
                    Some(open) if !FULL.swap(false, Ordering::Relaxed) => open(system, name, file, flags, flags_out),
                    _ => ffi::SQLITE_FULL,
                }
            }
        }
        // SAFETY: this is a leaked copy of the system's VFS, with the same file object size.
        let registered = unsafe {
            ffi::sqlite3_initialize();
            let mut layer = *ffi::sqlite3_vfs_find(std::ptr::null());
            layer.zName = c"netsy-full".as_ptr();
            layer.pNext = std::ptr::null_mut();
            layer.xOpen = Some(open_if_there_is_room);
            ffi::sqlite3_vfs_register(Box::leak(Box::new(layer)), 0)
        };
        assert_eq!(registered, ffi::SQLITE_OK);
        let dir = tempfile::tempdir().expect("a directory");
        let options = OpenOptions { vfs: Some("netsy-full".to_string()), ..OpenOptions::new("test") };
        let (mut writer, restored) = old_and_new(dir.path(), &options);
        FULL.store(true, Ordering::Relaxed);
        let refused = writer.install(&restored);
        assert!(refused.as_ref().is_err_and(Error::is_disk_full), "{refused:?}");
        FULL.store(true, Ordering::Relaxed);
        let refused = writer.set_promised_term(Term(9));
        assert!(refused.as_ref().is_err_and(Error::is_disk_full), "{refused:?}");
        writer.install(&restored).expect("there is room again");
        assert_eq!(writer.end().revision, Revision(3));
        writer.set_promised_term(Term(9)).expect("it is written to again");
    }
}
