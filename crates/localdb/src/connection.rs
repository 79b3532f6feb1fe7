//! Opens SQLite connections with the settings that durability and performance depend on.

#![allow(unsafe_code, reason = "calls SQLite functions that rusqlite does not wrap")]

use crate::Error;
use rusqlite::{Connection, OpenFlags, ffi};
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// The database's page size.
pub(crate) const PAGE_BYTES: u64 = 4096;

/// Lowers the WAL's thresholds, so that power-loss tests often interrupt checkpoints and WAL resets.
pub(crate) const LOW_THRESHOLDS: bool = cfg!(feature = "crashfs");
/// Frames preallocated in the WAL file.
pub(crate) const PREALLOCATED_FRAMES: u64 = if LOW_THRESHOLDS { 200 } else { 7_500 };
/// The sizes of a frame's header and of the WAL's header.
pub(crate) const FRAME_HEADER_BYTES: u64 = 24;
pub(crate) const WAL_HEADER_BYTES: u64 = 32;
/// The size of a WAL with those frames.
pub(crate) const PREALLOCATED_BYTES: u64 = WAL_HEADER_BYTES + PREALLOCATED_FRAMES * (PAGE_BYTES + FRAME_HEADER_BYTES);
/// The size to which a reset truncates a larger WAL. A large entry or a long read can grow it beyond this.
pub(crate) const WAL_BYTES_LIMIT: u64 = WAL_HEADER_BYTES + 4 * PREALLOCATED_FRAMES * (PAGE_BYTES + FRAME_HEADER_BYTES);

/// What a connection is for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// The only connection that writes.
    Writer,
    /// Checkpoints the WAL.
    Checkpointer,
    /// A connection of the read pool.
    Reader,
    /// Builds a new database for a restore. It has no readers and no journal, and the caller syncs the file.
    Builder,
}

/// Opens the database, then applies and verifies the role's settings.
pub(crate) fn open(path: &Path, vfs: Option<&str>, role: Role) -> Result<Connection, Error> {
    let conn = open_unconfigured(path, vfs, role)?;
    configure(&conn, path, role)?;
    Ok(conn)
}

/// Opens the database without changing it, so that it can be inspected first.
pub(crate) fn open_unconfigured(path: &Path, vfs: Option<&str>, role: Role) -> Result<Connection, Error> {
    let mut flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    if matches!(role, Role::Writer | Role::Builder) {
        flags |= OpenFlags::SQLITE_OPEN_CREATE;
    }
    let failed = |e| Error::sqlite(path, "opening", e);
    let conn = match vfs.or(crate::data_sync::vfs()) {
        Some(vfs) => Connection::open_with_flags_and_vfs(path, flags, vfs),
        None => Connection::open_with_flags(path, flags),
    }
    .map_err(failed)?;
    // Only an external tool can hold a conflicting lock, briefly, for a checkpoint or a vacuum.
    conn.busy_timeout(Duration::from_secs(5)).map_err(failed)?;
    conn.set_prepared_statement_cache_capacity(32);
    crate::row_visitor::register(&conn).map_err(failed)?;
    Ok(conn)
}

/// Applies the role's settings, and reads back those that matter for correctness.
pub(crate) fn configure(conn: &Connection, path: &Path, role: Role) -> Result<(), Error> {
    // On macOS only F_FULLFSYNC flushes the drive's cache. Other systems ignore the setting.
    set(conn, path, "fullfsync", "ON", Some("1"))?;

    match role {
        Role::Builder => {
            set(conn, path, "page_size", &PAGE_BYTES.to_string(), None)?;
            set(conn, path, "auto_vacuum", "INCREMENTAL", Some("2"))?;
            set(conn, path, "locking_mode", "EXCLUSIVE", None)?;
            set(conn, path, "journal_mode", "OFF", Some("off"))?;
            set(conn, path, "synchronous", "OFF", Some("0"))?;
            // Rows arrive in order, so a full page is not needed again. A small cache spills it to the file early,
            // where it is synced incrementally.
            set(conn, path, "cache_size", "-1024", None)?;
        }
        Role::Writer => {
            set(conn, path, "page_size", &PAGE_BYTES.to_string(), None)?;
            // Before the mode, in which every commit would otherwise return all free pages.
            vacuum_at_commit(conn, 0);
            set(conn, path, "auto_vacuum", "FULL", Some("1"))?;
            set(conn, path, "journal_mode", "WAL", Some("wal"))?;

            // One WAL sync per commit.
            set(conn, path, "synchronous", "FULL", Some("2"))?;
            // Only the checkpointer runs checkpoints.
            set(conn, path, "wal_autocheckpoint", "0", Some("0"))?;
            // On the last connection to close, this setting would truncate the WAL to zero. The writer's connection is
            // never the last.
            set(conn, path, "journal_size_limit", &WAL_BYTES_LIMIT.to_string(), None)?;

            // Rows are appended, so a full page is not needed again. A small cache reuses memory that the CPU still caches.
            set(conn, path, "cache_size", "-512", None)?;
            // A transaction may still keep this many pages, so that it writes each to the WAL once.
            set(conn, path, "cache_spill", "4000", Some("4000"))?;

            keep_wal(conn, path)?;
        }
        Role::Checkpointer | Role::Reader => {
            set(conn, path, "synchronous", "FULL", Some("2"))?;
            set(conn, path, "wal_autocheckpoint", "0", Some("0"))?;
            // This holds the top of the tree. Every commit empties it, and a larger one would only slow a scan.
            set(conn, path, "cache_size", "-256", None)?;
            if role == Role::Reader {
                set(conn, path, "query_only", "ON", Some("1"))?;
                let file = file(conn, ffi::SQLITE_FCNTL_FILE_POINTER).map_err(|e| Error::sqlite(path, "opening", e))?;
                // SAFETY: the connection is new, and only reads until it closes.
                unsafe { crate::read_ahead::install(file) };
            }
            keep_wal(conn, path)?;
        }
    }
    Ok(())
}

fn set(
    conn: &Connection,
    path: &Path,
    pragma: &'static str,
    value: &str,
    wanted: Option<&'static str>,
) -> Result<(), Error> {
    let failed = |e| Error::sqlite(path, "changing a setting of", e);
    conn.pragma_update(None, pragma, value).map_err(failed)?;
    let Some(wanted) = wanted else { return Ok(()) };
    let found: rusqlite::types::Value = conn.pragma_query_value(None, pragma, |row| row.get(0)).map_err(failed)?;
    let found = match found {
        rusqlite::types::Value::Integer(n) => n.to_string(),
        rusqlite::types::Value::Text(text) => text,
        other => format!("{other:?}"),
    };
    if found.eq_ignore_ascii_case(wanted) {
        Ok(())
    } else {
        Err(Error::Setting { path: path.to_path_buf(), pragma, found, wanted })
    }
}

/// Keeps the WAL file, and so its preallocated blocks, when the last connection closes.
fn keep_wal(conn: &Connection, path: &Path) -> Result<(), Error> {
    let mut on: std::ffi::c_int = 1;
    match file_control(conn, ffi::SQLITE_FCNTL_PERSIST_WAL, Some(&mut on)) {
        ffi::SQLITE_OK => Ok(()),
        code => Err(Error::sqlite(
            path,
            "changing a setting of",
            rusqlite::Error::SqliteFailure(ffi::Error::new(code), None),
        )),
    }
}

/// Calls `sqlite3_file_control` on the main database. `arg` must have the type that SQLite documents for `operation`.
pub(crate) fn file_control<T>(conn: &Connection, operation: std::ffi::c_int, arg: Option<&mut T>) -> std::ffi::c_int {
    let arg = arg.map_or(std::ptr::null_mut(), std::ptr::from_mut);
    // SAFETY: the handle is open for as long as `conn` is borrowed; "main" is a C string; `arg` outlives the call, and has the
    // operation's type.
    unsafe { ffi::sqlite3_file_control(conn.handle(), c"main".as_ptr(), operation, arg.cast()) }
}

/// The database file for `SQLITE_FCNTL_FILE_POINTER`, or the WAL for `SQLITE_FCNTL_JOURNAL_POINTER`. It may not be open yet.
pub(crate) fn file(conn: &Connection, which: std::ffi::c_int) -> rusqlite::Result<*mut ffi::sqlite3_file> {
    let mut file: *mut ffi::sqlite3_file = std::ptr::null_mut();
    match file_control(conn, which, Some(&mut file)) {
        ffi::SQLITE_OK => Ok(file),
        code => Err(rusqlite::Error::SqliteFailure(ffi::Error::new(code), None)),
    }
}

/// Makes each commit return at most this many free pages to the file system.
///
/// `PRAGMA incremental_vacuum` moves each page to its final place, and may walk the whole free list to find that, so its total
/// work is quadratic. A commit takes the first free page below the file's new end. It may have to move that page again later,
/// but moves at most one page for each that it returns.
pub(crate) fn vacuum_at_commit(conn: &Connection, pages_max: u32) {
    use std::ffi::{c_char, c_uint, c_void};
    extern "C" fn limit(pages_max: *mut c_void, _name: *const c_char, _all: c_uint, free: c_uint, _: c_uint) -> c_uint {
        free.min(pages_max.addr() as c_uint)
    }
    // SAFETY: the handle is open, and the pointer is only a number. The call cannot fail on an open handle.
    unsafe {
        ffi::sqlite3_autovacuum_pages(
            conn.handle(),
            Some(limit),
            std::ptr::without_provenance_mut(pages_max as usize),
            None,
        );
    }
}

/// Installs a hook that stores the WAL's length in `frames` after each commit.
///
/// `frames` must outlive the connection, for example in an `Arc` that is dropped after it.
pub(crate) fn report_wal_frames(conn: &Connection, frames: &AtomicU32) {
    unsafe extern "C" fn hook(
        frames: *mut std::ffi::c_void,
        _conn: *mut ffi::sqlite3,
        _name: *const std::ffi::c_char,
        count: std::ffi::c_int,
    ) -> std::ffi::c_int {
        // SAFETY: set below from a reference that outlives the connection.
        let frames = unsafe { &*frames.cast::<AtomicU32>() };
        frames.store(count.max(0) as u32, Ordering::Release);
        ffi::SQLITE_OK
    }
    // SAFETY: the handle is open; the pointer stays valid as this function's contract says.
    unsafe {
        ffi::sqlite3_wal_hook(conn.handle(), Some(hook), std::ptr::from_ref(frames).cast_mut().cast());
    }
}

/// The number of frames that a checkpoint found in the WAL, and how many of them are now in the database.
pub(crate) struct Checkpointed {
    pub frames: u32,
    pub done: u32,
}

/// Checkpoints as many frames as possible without waiting for readers or the writer.
pub(crate) fn checkpoint_passive(conn: &Connection) -> rusqlite::Result<Checkpointed> {
    checkpoint(conn, ffi::SQLITE_CHECKPOINT_PASSIVE).map(|(moved, _)| moved)
}

/// Checkpoints every frame and waits until no reader uses the WAL, so that the next commit resets it. Call it while
/// nothing writes. Returns false if a reader outlasts `timeout`.
pub(crate) fn checkpoint_restart(conn: &Connection, timeout: Duration) -> rusqlite::Result<bool> {
    conn.busy_timeout(timeout)?;
    checkpoint(conn, ffi::SQLITE_CHECKPOINT_RESTART).map(|(_, busy)| !busy)
}

/// Runs one checkpoint. The flag is true if it could not complete (`SQLITE_BUSY`).
fn checkpoint(conn: &Connection, mode: std::ffi::c_int) -> rusqlite::Result<(Checkpointed, bool)> {
    let mut frames = 0;
    let mut done = 0;
    // SAFETY: the handle is open; "main" is a C string; both ints outlive the call.
    let code = unsafe { ffi::sqlite3_wal_checkpoint_v2(conn.handle(), c"main".as_ptr(), mode, &mut frames, &mut done) };
    if code != ffi::SQLITE_OK && code != ffi::SQLITE_BUSY {
        return Err(rusqlite::Error::SqliteFailure(ffi::Error::new(code), None));
    }
    let moved = Checkpointed { frames: frames.max(0) as u32, done: done.max(0) as u32 };
    Ok((moved, code == ffi::SQLITE_BUSY))
}

/// The `errno` of the connection's last failure.
pub(crate) fn system_errno(conn: &Connection) -> i32 {
    // SAFETY: the handle is open for as long as `conn` is borrowed.
    unsafe { ffi::sqlite3_system_errno(conn.handle()) }
}

/// Makes checkpointed pages durable. SQLite itself syncs only after a checkpoint of every frame, which would put the
/// whole cost on the pass that blocks the writer.
pub(crate) fn sync_database(conn: &Connection) -> rusqlite::Result<()> {
    call_file(conn, |file, methods| {
        let sync = methods.xSync?;
        // SAFETY: the file is open, and nobody else uses the connection during the call.
        Some(unsafe { sync(file, ffi::SQLITE_SYNC_FULL) })
    })
}

/// Grows the WAL index to `pieces` regions, through SQLite's own file handle.
///
/// Never open the index file separately. POSIX locks belong to the process, so closing a second descriptor would
/// release the lock that marks the index as in use. The next process to open the database, such as an operator's
/// `sqlite3`, would then truncate the live index.
pub(crate) fn grow_wal_index(conn: &Connection, pieces: u32, piece_bytes: u32) -> rusqlite::Result<()> {
    let last = pieces.saturating_sub(1);
    call_file(conn, |file, methods| {
        let map = methods.xShmMap?;
        let mut mapped: *mut std::ffi::c_void = std::ptr::null_mut();
        // SAFETY: the file is open, and nobody else uses the connection during the call, which stores one pointer.
        Some(unsafe { map(file, last as std::ffi::c_int, piece_bytes as std::ffi::c_int, 1, &mut mapped) })
    })
}

/// Calls an I/O method of the database file. `call` returns `None` if the file lacks that method.
fn call_file(
    conn: &Connection,
    call: impl FnOnce(*mut ffi::sqlite3_file, &ffi::sqlite3_io_methods) -> Option<std::ffi::c_int>,
) -> rusqlite::Result<()> {
    let file = file(conn, ffi::SQLITE_FCNTL_FILE_POINTER)?;
    // SAFETY: SQLite has stored a pointer to a file that stays open as long as the connection, and so do its methods.
    let methods = unsafe { file.as_ref().and_then(|open| open.pMethods.as_ref()) };
    let code = methods.and_then(|methods| call(file, methods)).unwrap_or(ffi::SQLITE_NOTFOUND);
    if code == ffi::SQLITE_OK { Ok(()) } else { Err(rusqlite::Error::SqliteFailure(ffi::Error::new(code), None)) }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Overrides I/O methods of the database file, for this connection only.
    pub(crate) fn change_methods(conn: &Connection, change: impl FnOnce(&mut ffi::sqlite3_io_methods)) {
        let file = file(conn, ffi::SQLITE_FCNTL_FILE_POINTER).expect("the file");
        // SAFETY: the file is open, and nothing else uses the connection during the call. The new methods are leaked.
        unsafe {
            let mut methods = *(*file).pMethods;
            change(&mut methods);
            (*file).pMethods = Box::leak(Box::new(methods));
        }
    }
}
