//! WAL checkpoints, off the commit path.
//!
//! A thread with its own connection runs a passive checkpoint and syncs the database every [`CHECKPOINT_FRAMES`]
//! frames. SQLite resets the WAL (writes it from the start again) only once every frame is checkpointed, which never
//! happens while the writer keeps appending. So when the WAL has [`RESET_FRAMES`], the thread repeats the checkpoint
//! until few frames remain, then blocks the writer for one last pass. A reset keeps the file's size, up to
//! `WAL_BYTES_LIMIT`, because overwriting allocated blocks syncs faster than appending.
//!
//! An open read transaction also prevents a reset, and overlapping readers could do so forever. From
//! [`READER_WAIT_FRAMES`] on, the last pass therefore waits for readers, and the writer stays blocked during that wait.
//!
//! A failed sync of the database stops both checkpoints and writes: the kernel may have dropped the dirty pages, and
//! reports the error only once. The WAL keeps those pages as long as it is not reset, and they are checkpointed again
//! after a restart.

use crate::connection::{
    FRAME_HEADER_BYTES, LOW_THRESHOLDS, PAGE_BYTES, PREALLOCATED_BYTES, PREALLOCATED_FRAMES, Role, checkpoint_passive,
    checkpoint_restart, grow_wal_index, open, sync_database,
};
use crate::data_dir::DataDir;
use crate::{Error, files};
use netsy_runtime::last_error::LastError;
use parking_lot::{Condvar, Mutex};
use rusqlite::{Connection, ffi};
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::Duration;

/// The number of new frames that triggers a background checkpoint.
pub(crate) const CHECKPOINT_FRAMES: u32 = if LOW_THRESHOLDS { 60 } else { 3_000 };
/// The WAL length from which the checkpointer tries to get it reset.
pub(crate) const RESET_FRAMES: u32 = if LOW_THRESHOLDS { 150 } else { 6_000 };
/// The target number of frames left for the last pass, which blocks the writer.
const LAST_PASS_FRAMES_MAX: u32 = if LOW_THRESHOLDS { 10 } else { 200 };
/// Bounds the passes before the last one, in case the writer appends faster than they checkpoint.
const PASSES_MAX: u32 = 4;
/// The WAL length from which the last pass waits for readers. It matches `WAL_BYTES_LIMIT`.
const READER_WAIT_FRAMES: u32 = 4 * PREALLOCATED_FRAMES as u32;
/// The longest wait for readers. netsy's own reads are far shorter. After a timeout, which an operator's tool can
/// cause, the checkpointer waits again only when the WAL has doubled.
const READERS_WAIT_MAX: Duration = Duration::from_millis(500);
/// SQLite's WAL index grows in regions of this size, each of which covers at least `INDEX_FRAMES` frames.
const INDEX_BYTES: u32 = 32 << 10;
const INDEX_FRAMES: u64 = 4_062;

/// Why the WAL grows.
#[derive(Default)]
pub(crate) struct CheckpointErrors {
    pub failed: LastError,
    /// Lasts from a timed-out wait for readers until the WAL is reset.
    pub blocked: LastError,
}

/// State shared by the writer and the checkpointer.
pub(crate) struct WalState {
    /// Frames in the WAL after the last commit.
    pub frames: AtomicU32,
    /// Held by the writer for each transaction, and by the checkpointer for its last pass.
    pub gate: Mutex<()>,
    /// The error of a failed database sync. Once it is set, checkpointed pages may be lost and writes are refused.
    pub sync_error: OnceLock<String>,
    errors: Arc<CheckpointErrors>,
    connection: Mutex<Option<Connection>>,
    requests: Mutex<Requests>,
    requested: Condvar,
}

#[derive(Default)]
struct Requests {
    checkpoint: bool,
    stop: bool,
}

/// The writer's handle to the checkpoint thread.
pub(crate) struct Checkpointer {
    state: Arc<WalState>,
    thread: Option<JoinHandle<()>>,
    /// The WAL length, in frames, that triggers the next checkpoint.
    next: u32,
}

impl Checkpointer {
    pub(crate) fn start(database: &Path, vfs: Option<&str>, errors: Arc<CheckpointErrors>) -> Result<Self, Error> {
        let state = Arc::new(WalState {
            frames: AtomicU32::new(0),
            gate: Mutex::new(()),
            sync_error: OnceLock::new(),
            errors,
            connection: Mutex::new(Some(open(database, vfs, Role::Checkpointer)?)),
            requests: Mutex::new(Requests::default()),
            requested: Condvar::new(),
        });
        let shared = Arc::clone(&state);
        let path = database.to_path_buf();
        let thread = std::thread::Builder::new()
            .name("db-checkpoint".to_string())
            .spawn(move || run(&shared, &path))
            .map_err(|e| Error::io(database, "starting the checkpoint thread for", e))?;
        Ok(Self { state, thread: Some(thread), next: CHECKPOINT_FRAMES })
    }

    pub(crate) fn state(&self) -> &Arc<WalState> {
        &self.state
    }

    /// Triggers a checkpoint if one is due. Call it after each commit.
    pub(crate) fn committed(&mut self) {
        let frames = self.state.frames.load(Ordering::Acquire);
        if frames < READER_WAIT_FRAMES {
            self.state.errors.blocked.clear();
        }

        if frames + CHECKPOINT_FRAMES <= self.next {
            // The WAL was reset.
            self.next = CHECKPOINT_FRAMES;
        }
        if frames >= self.next {
            self.next = frames + CHECKPOINT_FRAMES;
            self.wake();
        }
    }

    /// Triggers a checkpoint after a commit failed on a full disk. The WAL may be long only because a reader prevented
    /// its last reset, and with commits failing, nothing else would trigger one.
    pub(crate) fn disk_full(&self) {
        self.wake();
    }

    pub(crate) fn wake(&self) {
        self.state.requests.lock().checkpoint = true;
        self.state.requested.notify_one();
    }

    /// Closes the connection, after waiting for a running checkpoint.
    pub(crate) fn close_connection(&self) {
        *self.state.connection.lock() = None;
    }

    /// Reopens the connection after a restore.
    pub(crate) fn open_connection(&mut self, database: &Path, vfs: Option<&str>) -> Result<(), Error> {
        *self.state.connection.lock() = Some(open(database, vfs, Role::Checkpointer)?);
        self.next = CHECKPOINT_FRAMES;
        Ok(())
    }
}

impl Drop for Checkpointer {
    fn drop(&mut self) {
        self.state.requests.lock().stop = true;
        self.state.requested.notify_one();
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!(event = "checkpoint_panicked", "the checkpoint thread panicked");
        }
    }
}

fn run(state: &WalState, database: &Path) {
    let mut wait_from = READER_WAIT_FRAMES;
    loop {
        {
            let mut requests = state.requests.lock();
            while !requests.checkpoint && !requests.stop {
                state.requested.wait(&mut requests);
            }
            if requests.stop {
                return;
            }
            requests.checkpoint = false;
        }
        let connection = state.connection.lock();
        let outcome = connection.as_ref().map_or(Ok(Round::Done), |connection| step(state, connection, &mut wait_from));
        drop(connection);

        let was_failing = state.errors.failed.is_set();
        state.errors.failed.record(&outcome);
        match outcome {
            Ok(Round::Done) => {}
            Ok(Round::BlockedByReader { wal_frames }) => {
                let bytes = u64::from(wal_frames) * (PAGE_BYTES + FRAME_HEADER_BYTES);
                state.errors.blocked.set(format_args!("a long-running reader has let the WAL grow to {bytes} bytes"));
                tracing::warn!(
                    event = "checkpoint_held_up",
                    database = %database.display(),
                    bytes,
                    "the WAL is growing because a long-running reader blocks checkpoints"
                );
            }
            Err(e) if e.sqlite_extended_error_code() == Some(ffi::SQLITE_IOERR_FSYNC) => {
                tracing::error!(
                    event = "checkpoint_not_synced",
                    database = %database.display(),
                    error = %e,
                    "the database could not be synced: no further writes are accepted"
                );
                state.sync_error.get_or_init(|| format!("syncing a checkpoint: {e}"));
                return;
            }
            // A failed checkpoint only lets the WAL grow, and a full or broken disk fails commits too. Log it once: on
            // a full disk, every retry of a commit triggers a checkpoint.
            Err(_) if was_failing => {}
            Err(e) => {
                tracing::warn!(
                    event = "checkpoint_failed",
                    database = %database.display(),
                    error = %e,
                    "checkpoint failed; retrying later"
                );
            }
        }
    }
}

/// How a round of checkpoints ended. It is blocked if the wait for readers timed out.
enum Round {
    Done,
    BlockedByReader { wal_frames: u32 },
}

/// Runs one round of checkpoints. `wait_from` is the WAL's length, in frames, from which it waits for readers.
fn step(state: &WalState, connection: &Connection, wait_from: &mut u32) -> rusqlite::Result<Round> {
    for _ in 0..PASSES_MAX {
        let moved = checkpoint_passive(connection)?;
        sync_database(connection)?;
        if moved.frames < RESET_FRAMES {
            return Ok(Round::Done);
        }
        if state.frames.load(Ordering::Acquire).saturating_sub(moved.done) <= LAST_PASS_FRAMES_MAX {
            break;
        }
    }
    let _writer_waits = state.gate.lock();
    let frames = state.frames.load(Ordering::Acquire);
    if frames < READER_WAIT_FRAMES {
        *wait_from = READER_WAIT_FRAMES; // The WAL was reset since the last timeout.
    }
    if frames < *wait_from {
        checkpoint_passive(connection)?;
    } else if !checkpoint_restart(connection, READERS_WAIT_MAX)? {
        *wait_from = frames.saturating_mul(2);
        return Ok(Round::BlockedByReader { wal_frames: frames });
    }
    Ok(Round::Done)
}

/// Preallocates the WAL, so that commits overwrite blocks instead of appending, and a WAL index that covers it.
///
/// A full disk then fails a WAL write, which SQLite reports as such and can retry, rather than the growth of the index,
/// which it reports as an I/O error. Call it while nothing writes, on a connection that has already read.
pub(crate) fn preallocate_wal(conn: &Connection, database: &Path) -> Result<(), Error> {
    const DOING: &str = "freeing space in";
    let wal = DataDir::companion(database, "-wal");
    let frame_bytes = PAGE_BYTES + FRAME_HEADER_BYTES;
    files::extend_with_zeros(&wal, PREALLOCATED_BYTES).map_err(|e| Error::io(&wal, DOING, e))?;
    if LOW_THRESHOLDS {
        return Ok(()); // The power-loss VFS does not track shared memory.
    }
    let wal_bytes = std::fs::metadata(&wal).map_err(|e| Error::io(&wal, "inspecting", e))?.len();
    let pieces = wal_bytes / frame_bytes / INDEX_FRAMES + 1;
    grow_wal_index(conn, pieces as u32, INDEX_BYTES).map_err(|e| {
        // SQLite's error code for a WAL index that cannot grow.
        if e.sqlite_extended_error_code() == Some(ffi::SQLITE_IOERR_SHMSIZE) {
            return Error::DiskFull { path: DataDir::companion(database, "-shm"), doing: DOING };
        }
        Error::sqlite(database, DOING, e)
    })
}

#[cfg(test)]
mod tests {
    #![allow(unsafe_code, reason = "injects faults into SQLite")]

    use super::*;
    use crate::connection::WAL_BYTES_LIMIT;
    use crate::connection::tests::change_methods;
    use crate::{Batch, LocalDb, OpenOptions};
    use netsy_api::ids::Term;
    use std::sync::atomic::AtomicBool;
    use std::time::Instant;

    /// Makes every sync of the database on this connection fail.
    fn fail_syncs(connection: &Connection) {
        unsafe extern "C" fn fail(_: *mut ffi::sqlite3_file, _: std::ffi::c_int) -> std::ffi::c_int {
            ffi::SQLITE_IOERR_FSYNC
        }
        change_methods(connection, |methods| methods.xSync = Some(fail));
    }

    #[test]
    fn a_failed_checkpoint_sync_stops_writes() {
        let dir = tempfile::tempdir().expect("a directory");
        let (mut writer, _readers, _) = LocalDb::open(dir.path(), &OpenOptions::new("test")).expect("open");
        fail_syncs(writer.checkpointer.state().connection.lock().as_ref().expect("a connection"));
        writer.set_note("large", &vec![1; (CHECKPOINT_FRAMES as usize + 1) * PAGE_BYTES as usize]).expect("a note");
        let began = Instant::now();
        let mut term = Term(0);
        let refused = loop {
            term = term.next();
            if let Err(error) = writer.commit(&Batch { promised_term: Some(term), ..Batch::default() }) {
                break error;
            }
            assert!(began.elapsed() < Duration::from_secs(60), "still written to");
            std::thread::sleep(Duration::from_millis(5));
        };
        assert!(matches!(refused, Error::Stopped { .. }), "{refused:?}");
        assert!(writer.checkpointer.state().errors.failed.is_set());
    }

    #[test]
    fn a_grown_wal_shrinks_on_reset() {
        let dir = tempfile::tempdir().expect("a directory");
        let (mut writer, _readers, _) = LocalDb::open(dir.path(), &OpenOptions::new("test")).expect("open");
        let wal = std::fs::File::options().write(true).open(dir.path().join("db.sqlite3-wal")).expect("the log");
        wal.set_len(10 * WAL_BYTES_LIMIT).expect("longer");
        writer.set_note("large", &vec![1; (RESET_FRAMES as usize + 1) * PAGE_BYTES as usize]).expect("a note");
        let began = Instant::now();
        let mut term = Term(0);
        while wal.metadata().expect("its length").len() > WAL_BYTES_LIMIT {
            assert!(began.elapsed() < Duration::from_secs(60), "it stays as long as it was");
            term = term.next();
            writer.commit(&Batch { promised_term: Some(term), ..Batch::default() }).expect("a commit");
            std::thread::sleep(Duration::from_millis(5));
        }
        drop(writer);
        assert!(wal.metadata().expect("its length").len() > 0, "the next start finds its room");
    }

    #[test]
    fn a_shrink_returns_the_wal_to_its_preallocated_size() {
        let dir = tempfile::tempdir().expect("a directory");
        let (mut writer, _readers, _) = LocalDb::open(dir.path(), &OpenOptions::new("test")).expect("open");
        let wal_bytes = || dir.path().join("db.sqlite3-wal").metadata().expect("its length").len();
        writer.set_note("large", &vec![1; PREALLOCATED_BYTES as usize]).expect("a note");
        assert!(wal_bytes() > PREALLOCATED_BYTES);

        let began = Instant::now();
        while !writer.shrink_files().expect("a step") {
            assert!(began.elapsed() < Duration::from_secs(60), "the WAL stays long");
            // A step's commit must not overtake each checkpoint.
            std::thread::sleep(began.elapsed());
        }
        assert_eq!(wal_bytes(), PREALLOCATED_BYTES);
    }

    #[test]
    fn overlapping_readers_do_not_prevent_a_wal_reset() {
        let dir = tempfile::tempdir().expect("a directory");
        let (mut writer, readers, _) = LocalDb::open(dir.path(), &OpenOptions::new("test")).expect("open");
        let over = AtomicBool::new(false);
        let began = Instant::now();
        let (reads, reading) = std::sync::mpsc::channel();
        let mut value = vec![1; CHECKPOINT_FRAMES as usize / 4 * PAGE_BYTES as usize];
        let (longest, last) = std::thread::scope(|scope| {
            let readers = &readers;
            let over = &over;
            scope.spawn(move || {
                let read = || {
                    let pooled = readers.acquire().expect("a connection");
                    pooled.execute_batch("BEGIN").expect("a beginning");
                    pooled.query_row("SELECT count(*) FROM notes", [], |row| row.get::<_, i64>(0)).expect("a number");
                    pooled
                };
                let mut before = read();
                reads.send(()).expect("somebody waits");
                while !over.load(Ordering::Acquire) && began.elapsed() < Duration::from_secs(60) {
                    std::thread::sleep(Duration::from_millis(5));
                    // Each read transaction begins before the previous one ends.
                    let next = read();
                    before.execute_batch("COMMIT").expect("an end");
                    before = next;
                }
            });
            reading.recv().expect("it reads");
            let mut longest = 0;
            let mut last = 0;
            while last >= longest && last < 10 * READER_WAIT_FRAMES && writer.set_note("large", &value).is_ok() {
                longest = last;
                last = writer.wal_frames();
                // SQLite does not rewrite an unchanged page.
                for byte in value.iter_mut() {
                    *byte = !*byte;
                }
            }
            over.store(true, Ordering::Release);
            (longest, last)
        });
        assert!(last < longest, "it never began anew: {last} frames");
    }

    #[test]
    fn a_full_disk_triggers_a_checkpoint() {
        let dir = tempfile::tempdir().expect("a directory");
        let (mut writer, _readers, _) = LocalDb::open(dir.path(), &OpenOptions::new("test")).expect("open");
        // Write too few frames to trigger a checkpoint, then forbid further pages.
        writer.set_note("large", &vec![1; CHECKPOINT_FRAMES as usize / 2 * PAGE_BYTES as usize]).expect("a note");
        writer.conn.pragma_update(None, "max_page_count", 1).expect("limit");
        let before = writer.wal_frames();
        let was_reset = (1..50).any(|tries| {
            let refused = writer.set_note("more", &vec![1; 100 * PAGE_BYTES as usize]);
            assert!(refused.as_ref().is_err_and(Error::is_disk_full), "{refused:?}");
            std::thread::sleep(Duration::from_millis(20 * tries));
            writer.commit(&Batch { promised_term: Some(Term(tries)), ..Batch::default() }).expect("no new page");
            writer.wal_frames() < before
        });
        assert!(was_reset, "{} frames", writer.wal_frames());
    }

    #[test]
    fn a_reader_that_blocks_checkpoints_is_reported_until_the_wal_is_reset() {
        let dir = tempfile::tempdir().expect("a directory");
        let (mut writer, readers, _) = LocalDb::open(dir.path(), &OpenOptions::new("test")).expect("open");
        let mut value = vec![1_u8; CHECKPOINT_FRAMES as usize / 4 * PAGE_BYTES as usize];
        let mut write_until_blocked_is = |expected: bool| {
            let began = Instant::now();
            while readers.checkpoint_blockage().is_some() != expected {
                assert!(began.elapsed() < Duration::from_secs(120), "timed out waiting for blocked = {expected}");
                // SQLite does not rewrite an unchanged page.
                let byte = !value[0];
                value.fill(byte);
                writer.set_note("large", &value).expect("a note");
            }
        };

        let reader = readers.acquire().expect("a connection");
        reader.execute_batch("BEGIN").expect("a transaction");
        reader.query_row("SELECT count(*) FROM notes", [], |row| row.get::<_, i64>(0)).expect("a number");
        write_until_blocked_is(true);

        reader.execute_batch("COMMIT").expect("its end");
        write_until_blocked_is(false);
    }
}
