//! Moves pages from the write-ahead log into the database, off the commit path.
//!
//! A thread with its own connection checkpoints, and syncs the database, each time the log has [`STEP_FRAMES`]
//! more. What the writer adds meanwhile keeps the log from ever being empty, and only an empty log is begun anew
//! from its start; so when the log has [`TURN_FRAMES`], the thread repeats this until little is left, and holds
//! the writer's gate for that. The file stays as long as it is, up to [`KEPT_BYTES`]: overwriting blocks that exist is
//! cheap to sync.
//!
//! Whoever reads keeps the log from beginning anew, too, and readers that take turns would do so for ever: from
//! [`LONG_FRAMES`] on the thread waits for them, with the writer, who has to wait for that moment only.
//!
//! A sync of the database that failed ends all this, and the writer's work: the system may have dropped those pages,
//! and tells so once. The log still has them until it begins anew, and the next start moves them again.

use crate::connection::{
    PAGE_BYTES, Role, checkpoint_passive, checkpoint_patiently, make_index_room, open, sync_database,
};
use crate::folder::Folder;
use crate::{Error, files};
use parking_lot::{Condvar, Mutex};
use rusqlite::{Connection, ffi};
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::Duration;

/// Tests that lose power are to meet checkpoints and new beginnings of the log often.
const OFTEN: bool = cfg!(feature = "crashfs");

/// Frames added to the log that call for a checkpoint beside the writer.
pub(crate) const STEP_FRAMES: u32 = if OFTEN { 60 } else { 3_000 };
/// Frames from which on the log is to begin anew.
pub(crate) const TURN_FRAMES: u32 = if OFTEN { 150 } else { 6_000 };
/// Frames that may be left for the moment in which the writer has to wait ...
const LEFT_FRAMES_MAX: u32 = if OFTEN { 10 } else { 200 };
/// ... unless it adds them faster than that many checkpoints take them away.
const PASSES_MAX: u32 = 4;
/// Frames the file has room for from the beginning.
const ROOM_FRAMES: u64 = if OFTEN { 200 } else { 7_500 };
/// Frames from which on readers are waited for, too: as many as the file keeps.
const LONG_FRAMES: u32 = 4 * ROOM_FRAMES as u32;
/// So long at most. Netsy's own reads are far shorter; who reads for longer, as an operator's tool may, is waited for again
/// each time the log has doubled.
const READERS_WAIT_MAX: Duration = Duration::from_millis(500);
/// Header of a frame and of the file.
const FRAME_HEADER_BYTES: u64 = 24;
const WAL_HEADER_BYTES: u64 = 32;
/// What the file keeps when the log begins anew. A large entry makes it grow beyond that, or somebody who reads for long.
pub(crate) const KEPT_BYTES: u64 = WAL_HEADER_BYTES + 4 * ROOM_FRAMES * (PAGE_BYTES + FRAME_HEADER_BYTES);
/// SQLite's index of the log grows by pieces of so many bytes, each for so many frames at least.
const INDEX_BYTES: u32 = 32 << 10;
const INDEX_FRAMES: u64 = 4_062;

/// What writer and checkpointer share.
pub(crate) struct WalState {
    /// Frames in the log after the last commit.
    pub frames: AtomicU32,
    /// Held by the writer from the beginning of a transaction to its end.
    pub gate: Mutex<()>,
    /// Why what was moved into the database may not be there.
    pub unsynced: OnceLock<String>,
    connection: Mutex<Option<Connection>>,
    wish: Mutex<Wish>,
    wished: Condvar,
}

#[derive(Default)]
struct Wish {
    checkpoint: bool,
    stop: bool,
}

/// The thread, and what it shares with the writer.
pub(crate) struct Checkpointer {
    state: Arc<WalState>,
    thread: Option<JoinHandle<()>>,
    /// Frames at which the thread is woken next.
    next: u32,
}

impl Checkpointer {
    pub(crate) fn start(database: &Path, vfs: Option<&str>) -> Result<Self, Error> {
        let state = Arc::new(WalState {
            frames: AtomicU32::new(0),
            gate: Mutex::new(()),
            unsynced: OnceLock::new(),
            connection: Mutex::new(Some(open(database, vfs, Role::Checkpointer)?)),
            wish: Mutex::new(Wish::default()),
            wished: Condvar::new(),
        });
        let (shared, path) = (Arc::clone(&state), database.to_path_buf());
        let thread = std::thread::Builder::new()
            .name("db-checkpoint".to_string())
            .spawn(move || run(&shared, &path))
            .map_err(|e| Error::io(database, "starting the checkpoint thread for", e))?;
        Ok(Self { state, thread: Some(thread), next: STEP_FRAMES })
    }

    pub(crate) fn state(&self) -> &Arc<WalState> {
        &self.state
    }

    /// To be called after each commit.
    pub(crate) fn committed(&mut self) {
        let frames = self.state.frames.load(Ordering::Acquire);
        if frames + STEP_FRAMES <= self.next {
            // The log has begun anew.
            self.next = STEP_FRAMES;
        }
        if frames >= self.next {
            self.next = frames + STEP_FRAMES;
            self.wake();
        }
    }

    /// To be called after a commit for which the disk had no room. The log may only be long as somebody read when it was
    /// to begin anew, and nothing is committed any more that would call for the next checkpoint.
    pub(crate) fn disk_full(&self) {
        self.wake();
    }

    fn wake(&self) {
        self.state.wish.lock().checkpoint = true;
        self.state.wished.notify_one();
    }

    /// Closes the connection, waiting for a checkpoint under way.
    pub(crate) fn close_connection(&self) {
        *self.state.connection.lock() = None;
    }

    /// Opens it again.
    pub(crate) fn open_connection(&mut self, database: &Path, vfs: Option<&str>) -> Result<(), Error> {
        *self.state.connection.lock() = Some(open(database, vfs, Role::Checkpointer)?);
        self.next = STEP_FRAMES;
        Ok(())
    }
}

impl Drop for Checkpointer {
    fn drop(&mut self) {
        self.state.wish.lock().stop = true;
        self.state.wished.notify_one();
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!(event = "checkpoint_panicked", "the checkpoint thread panicked");
        }
    }
}

fn run(state: &WalState, database: &Path) {
    let mut failing = false;
    let mut wait_from = LONG_FRAMES;
    loop {
        {
            let mut wish = state.wish.lock();
            while !wish.checkpoint && !wish.stop {
                state.wished.wait(&mut wish);
            }
            if wish.stop {
                return;
            }
            wish.checkpoint = false;
        }
        let connection = state.connection.lock();
        let stepped = connection.as_ref().map_or(Ok(None), |connection| step(state, connection, &mut wait_from));
        drop(connection);
        let e = match stepped {
            Err(e) => e,
            Ok(held_up) => {
                failing = false;
                if let Some(frames) = held_up {
                    tracing::warn!(
                        event = "checkpoint_held_up",
                        database = %database.display(),
                        bytes = u64::from(frames) * (PAGE_BYTES + FRAME_HEADER_BYTES),
                        "the WAL is growing because a long-running reader blocks checkpoints"
                    );
                }
                continue;
            }
        };
        if e.sqlite_error().is_some_and(|e| e.extended_code == ffi::SQLITE_IOERR_FSYNC) {
            tracing::error!(
                event = "checkpoint_not_synced",
                database = %database.display(),
                error = %e,
                "the database could not be synced: no further writes are accepted"
            );
            state.unsynced.get_or_init(|| format!("syncing a checkpoint: {e}"));
            return;
        }
        // The log only grows meanwhile; a disk that is full or broken shows in commits, too. Said once: while the disk
        // is full, each try of a commit calls for a checkpoint.
        if !std::mem::replace(&mut failing, true) {
            tracing::warn!(
                event = "checkpoint_failed",
                database = %database.display(),
                error = %e,
                "checkpoint failed; retrying later"
            );
        }
    }
}

/// Moves what there is. Gives the log's frames where it is long, and readers that were waited for keep it from beginning
/// anew; `wait_from` is the length from which on they are.
fn step(state: &WalState, connection: &Connection, wait_from: &mut u32) -> rusqlite::Result<Option<u32>> {
    for _ in 0..PASSES_MAX {
        let moved = checkpoint_passive(connection)?;
        sync_database(connection)?;
        if moved.frames < TURN_FRAMES {
            return Ok(None);
        }
        if state.frames.load(Ordering::Acquire).saturating_sub(moved.done) <= LEFT_FRAMES_MAX {
            break;
        }
    }
    let _writer_waits = state.gate.lock();
    let frames = state.frames.load(Ordering::Acquire);
    if frames < LONG_FRAMES {
        *wait_from = LONG_FRAMES; // It has begun anew since.
    }
    if frames < *wait_from {
        checkpoint_passive(connection)?;
    } else if !checkpoint_patiently(connection, READERS_WAIT_MAX)? {
        *wait_from = frames.saturating_mul(2);
        return Ok(Some(frames));
    }
    Ok(None)
}

/// Gives the write-ahead log's file its full size, so that commits overwrite blocks instead of adding some; and its index
/// in shared memory room for all of that file, so that a disk that becomes full is met by the log, where SQLite says
/// so and can go on later, and never by the index, where it is an error of the disk. To be called while nobody writes, with
/// a connection that has read.
pub(crate) fn make_room(conn: &Connection, database: &Path) -> Result<(), Error> {
    const DOING: &str = "freeing space in";
    let wal = Folder::beside(database, "-wal");
    let frame_bytes = PAGE_BYTES + FRAME_HEADER_BYTES;
    files::extend_with_zeros(&wal, WAL_HEADER_BYTES + ROOM_FRAMES * frame_bytes)
        .map_err(|e| Error::io(&wal, DOING, e))?;
    if OFTEN {
        return Ok(()); // A file layer that forgets knows nothing of shared memory.
    }
    let wal_bytes = std::fs::metadata(&wal).map_err(|e| Error::io(&wal, "inspecting", e))?.len();
    let pieces = wal_bytes / frame_bytes / INDEX_FRAMES + 1;
    make_index_room(conn, pieces as u32, INDEX_BYTES).map_err(|e| {
        // How SQLite says that the index cannot grow.
        if e.sqlite_error().is_some_and(|e| e.extended_code == ffi::SQLITE_IOERR_SHMSIZE) {
            return Error::DiskFull { path: Folder::beside(database, "-shm"), doing: DOING };
        }
        Error::sqlite(database, DOING, e)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connection::tests::change_methods;
    use crate::{Batch, LocalDb, OpenOptions};
    use netsy_api::ids::Term;
    use std::sync::atomic::AtomicBool;
    use std::time::Instant;

    /// Has all syncs of the database through this connection fail.
    fn fail_syncs(connection: &Connection) {
        unsafe extern "C" fn fail(_: *mut ffi::sqlite3_file, _: std::ffi::c_int) -> std::ffi::c_int {
            ffi::SQLITE_IOERR_FSYNC
        }
        change_methods(connection, |methods| methods.xSync = Some(fail));
    }

    #[test]
    fn nothing_is_written_after_a_checkpoint_that_was_not_synced() {
        let folder = tempfile::tempdir().expect("folder");
        let (mut writer, _readers, _) = LocalDb::open(folder.path(), &OpenOptions::new("test")).expect("open");
        fail_syncs(writer.checkpointer.state().connection.lock().as_ref().expect("a connection"));
        writer.set_note("large", &vec![1; (STEP_FRAMES as usize + 1) * PAGE_BYTES as usize]).expect("a note");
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
    }

    #[test]
    fn a_log_that_grew_gives_its_room_back() {
        let folder = tempfile::tempdir().expect("folder");
        let (mut writer, _readers, _) = LocalDb::open(folder.path(), &OpenOptions::new("test")).expect("open");
        let wal = std::fs::File::options().write(true).open(folder.path().join("db.sqlite3-wal")).expect("the log");
        wal.set_len(10 * KEPT_BYTES).expect("longer");
        writer.set_note("large", &vec![1; (TURN_FRAMES as usize + 1) * PAGE_BYTES as usize]).expect("a note");
        let began = Instant::now();
        let mut term = Term(0);
        while wal.metadata().expect("its length").len() > KEPT_BYTES {
            assert!(began.elapsed() < Duration::from_secs(60), "it stays as long as it was");
            term = term.next();
            writer.commit(&Batch { promised_term: Some(term), ..Batch::default() }).expect("a commit");
            std::thread::sleep(Duration::from_millis(5));
        }
        drop(writer);
        assert!(wal.metadata().expect("its length").len() > 0, "the next start finds its room");
    }

    #[test]
    fn readers_that_take_turns_do_not_keep_the_log_growing() {
        let folder = tempfile::tempdir().expect("folder");
        let (mut writer, readers, _) = LocalDb::open(folder.path(), &OpenOptions::new("test")).expect("open");
        let (over, began) = (AtomicBool::new(false), Instant::now());
        let (reads, reading) = std::sync::mpsc::channel();
        let mut value = vec![1; STEP_FRAMES as usize / 4 * PAGE_BYTES as usize];
        let (longest, last) = std::thread::scope(|scope| {
            let (readers, over) = (&readers, &over);
            scope.spawn(move || {
                let read = || {
                    let lent = readers.lend().expect("a connection");
                    lent.execute_batch("BEGIN").expect("a beginning");
                    lent.query_row("SELECT count(*) FROM notes", [], |row| row.get::<_, i64>(0)).expect("a number");
                    lent
                };
                let mut before = read();
                reads.send(()).expect("somebody waits");
                while !over.load(Ordering::Acquire) && began.elapsed() < Duration::from_secs(60) {
                    std::thread::sleep(Duration::from_millis(5));
                    // Each begins before the one before it ends.
                    let next = read();
                    before.execute_batch("COMMIT").expect("an end");
                    before = next;
                }
            });
            reading.recv().expect("it reads");
            let (mut longest, mut last) = (0, 0);
            while last >= longest && last < 10 * LONG_FRAMES && writer.set_note("large", &value).is_ok() {
                (longest, last) = (last, writer.wal_frames());
                // SQLite writes no page again that stays as it is.
                value.iter_mut().for_each(|byte| *byte = !*byte);
            }
            over.store(true, Ordering::Release);
            (longest, last)
        });
        assert!(last < longest, "it never began anew: {last} frames");
    }

    #[test]
    fn a_full_disk_calls_for_a_checkpoint() {
        let folder = tempfile::tempdir().expect("folder");
        let (mut writer, _readers, _) = LocalDb::open(folder.path(), &OpenOptions::new("test")).expect("open");
        // Fewer frames than call for a checkpoint; then the database gets no further page.
        writer.set_note("large", &vec![1; STEP_FRAMES as usize / 2 * PAGE_BYTES as usize]).expect("a note");
        writer.conn.pragma_update(None, "max_page_count", 1).expect("limit");
        let before = writer.wal_frames();
        let begins_anew = (1..50).any(|tries| {
            let refused = writer.set_note("more", &vec![1; 100 * PAGE_BYTES as usize]);
            assert!(refused.as_ref().is_err_and(Error::is_disk_full), "{refused:?}");
            std::thread::sleep(Duration::from_millis(20 * tries));
            writer.commit(&Batch { promised_term: Some(Term(tries)), ..Batch::default() }).expect("no new page");
            writer.wal_frames() < before
        });
        assert!(begins_anew, "{} frames", writer.wal_frames());
    }
}
