//! Coalesces SQLite's writes to adjacent offsets into one system call.
//!
//! SQLite writes one page per call. Building a gigabyte takes a quarter of a million calls and a third of the CPU time,
//! and a commit makes two calls for each WAL frame. Larger writes also let the kernel cache the file in larger units.
//!
//! This module replaces the I/O methods of one open file with versions that buffer a contiguous run of writes. The
//! buffer is flushed before a write that does not continue it or does not fit, a read that overlaps it, a sync, a
//! truncation, a size query and the close. A sync therefore still covers every earlier write, but a write's error may
//! surface in a later call.

#![allow(unsafe_code, reason = "replaces SQLite's file methods")]

use crate::connection;
use crate::file_layer::{self, call_original};
use rusqlite::{Connection, ffi};
use std::ffi::{c_int, c_void};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The buffer's capacity. SQLite's Unix VFS takes a write's length modulo 128 KiB, so it must stay below that.
const BUFFER_BYTES_MAX: usize = 124 << 10;
/// The file-control opcode with which [`discard_wal_buffer`] discards the buffer. SQLite leaves large opcodes (above
/// 100) to extensions.
const FCNTL_DISCARD: c_int = 0x6e74_7379;

struct WriteBuffer {
    /// The file offset of `bytes`.
    at: i64,
    /// Buffered data that has not been written yet.
    bytes: Vec<u8>,
    /// Counts the bytes that reach the file.
    written: Arc<AtomicU64>,
}

/// Coalesces this connection's writes to the database file. The connection must be the file's only user, and must call
/// [`flush`] before anything else reads the file.
pub(crate) fn coalesce_writes(conn: &Connection) -> rusqlite::Result<()> {
    install_buffer(conn, ffi::SQLITE_FCNTL_FILE_POINTER, Arc::default())
}

/// Coalesces this connection's writes to the WAL.
///
/// The connection must be the only writer, and must have read already, which opens the WAL. Other connections never
/// miss buffered data: they read only committed frames, and each commit syncs the WAL before it publishes them. Call
/// [`discard_wal_buffer`] after every rollback.
pub(crate) fn coalesce_wal_writes(conn: &Connection, written: &Arc<AtomicU64>) -> rusqlite::Result<()> {
    install_buffer(conn, ffi::SQLITE_FCNTL_JOURNAL_POINTER, written.clone())
}

fn install_buffer(conn: &Connection, which: c_int, written: Arc<AtomicU64>) -> rusqlite::Result<()> {
    let file = connection::file(conn, which)?;
    let buffer = WriteBuffer { at: 0, bytes: Vec::with_capacity(BUFFER_BYTES_MAX), written };

    // SAFETY: the file belongs to `conn`, which nothing else uses during the call.
    unsafe {
        file_layer::install(file, buffer, |original| ffi::sqlite3_io_methods {
            xClose: Some(close),
            xRead: Some(read),
            xWrite: Some(write),
            xTruncate: Some(truncate),
            xSync: Some(sync),
            xFileSize: Some(file_size),
            xFileControl: Some(file_control),
            ..original
        });
    }
    Ok(())
}

/// Writes the database file's buffer. After an error the data stays buffered, so the call can be retried.
pub(crate) fn flush(conn: &Connection) -> rusqlite::Result<()> {
    match connection::file_control(conn, ffi::SQLITE_FCNTL_SYNC, None::<&mut c_void>) {
        // `SQLITE_NOTFOUND` comes from the underlying VFS, which does not know the opcode and buffers nothing.
        ffi::SQLITE_OK | ffi::SQLITE_NOTFOUND => Ok(()),
        code => Err(rusqlite::Error::SqliteFailure(ffi::Error::new(code), None)),
    }
}

/// Discards the WAL's buffer after a rollback, when it holds only frames of the aborted transaction.
///
/// If a full disk rejected the last write, the buffer still holds the commit frame. Were it flushed later, recovery
/// would treat the transaction as committed. That flush would also need free space, and so block a WAL reset, which
/// needs none.
pub(crate) fn discard_wal_buffer(conn: &Connection) -> rusqlite::Result<()> {
    let file = connection::file(conn, ffi::SQLITE_FCNTL_JOURNAL_POINTER)?;
    // SAFETY: SQLite has stored a pointer to a file of this connection, which nothing else uses during the call and
    // which has methods while it is open. A VFS ignores an unknown opcode, and none uses the argument.
    unsafe {
        let methods = file.as_ref().and_then(|open| open.pMethods.as_ref());
        if let Some(file_control) = methods.and_then(|methods| methods.xFileControl) {
            file_control(file, FCNTL_DISCARD, std::ptr::null_mut());
        }
    }
    Ok(())
}

/// # Safety
/// `file` must be open, with methods installed by [`coalesce_writes`] or [`coalesce_wal_writes`].
unsafe fn buffer(file: *mut ffi::sqlite3_file) -> *mut WriteBuffer {
    // SAFETY: guaranteed by the caller.
    unsafe { &raw mut (*file_layer::layer::<WriteBuffer>(file)).state }
}

/// # Safety
/// As [`buffer`].
unsafe fn flush_buffer(file: *mut ffi::sqlite3_file) -> c_int {
    // SAFETY: SQLite uses a file from one thread at a time. The buffer does not change during the write, and is smaller
    // than 2 GiB.
    unsafe {
        let buffer = buffer(file);
        if (*buffer).bytes.is_empty() {
            return ffi::SQLITE_OK;
        }
        let from = (*buffer).bytes.as_ptr();
        let count = (*buffer).bytes.len();
        let code = call_original!(file, xWrite, from.cast(), count as c_int, (*buffer).at);
        if code == ffi::SQLITE_OK {
            (*buffer).written.fetch_add(count as u64, Ordering::Relaxed);
            (*buffer).bytes.clear();
        }
        code
    }
}

/// Flushes the buffer and, if that succeeds, evaluates the call.
macro_rules! after_flush {
    ($file:expr, $call:expr) => {
        match flush_buffer($file) {
            ffi::SQLITE_OK => $call,
            code => code,
        }
    };
}

unsafe extern "C" fn write(file: *mut ffi::sqlite3_file, from: *const c_void, count: c_int, at: i64) -> c_int {
    // SAFETY: SQLite passes an open file, as it does to every method below, and `count` bytes, at least one.
    unsafe {
        let buffer = buffer(file);
        let bytes = std::slice::from_raw_parts(from.cast::<u8>(), count as usize);
        let follows = (*buffer).at + (*buffer).bytes.len() as i64 == at;
        if !follows || (*buffer).bytes.len() + bytes.len() > BUFFER_BYTES_MAX {
            let code = flush_buffer(file);
            if code != ffi::SQLITE_OK {
                return code;
            }
        }
        if (*buffer).bytes.is_empty() {
            (*buffer).at = at;
        }
        (*buffer).bytes.extend_from_slice(bytes);
        ffi::SQLITE_OK
    }
}

unsafe extern "C" fn read(file: *mut ffi::sqlite3_file, to: *mut c_void, count: c_int, at: i64) -> c_int {
    // SAFETY: as in `write`.
    unsafe {
        let buffer = buffer(file);
        let from = (*buffer).at;
        let end = (*buffer).at + (*buffer).bytes.len() as i64;
        // Flush only for an overlapping read. SQLite also reads during a rollback, when the buffer must not be written.
        if at + i64::from(count) <= from || end <= at {
            return call_original!(file, xRead, to, count, at);
        }
        after_flush!(file, call_original!(file, xRead, to, count, at))
    }
}

unsafe extern "C" fn truncate(file: *mut ffi::sqlite3_file, size: i64) -> c_int {
    // SAFETY: as in `write`.
    unsafe { after_flush!(file, call_original!(file, xTruncate, size)) }
}

unsafe extern "C" fn sync(file: *mut ffi::sqlite3_file, flags: c_int) -> c_int {
    // SAFETY: as in `write`.
    unsafe { after_flush!(file, call_original!(file, xSync, flags)) }
}

unsafe extern "C" fn file_size(file: *mut ffi::sqlite3_file, size: *mut i64) -> c_int {
    // SAFETY: as in `write`.
    unsafe { after_flush!(file, call_original!(file, xFileSize, size)) }
}

unsafe extern "C" fn file_control(file: *mut ffi::sqlite3_file, operation: c_int, arg: *mut c_void) -> c_int {
    // SAFETY: as in `write`.
    unsafe {
        if operation == FCNTL_DISCARD {
            (*buffer(file)).bytes.clear();
            return ffi::SQLITE_OK;
        }
        // SQLite sends this opcode at the end of each transaction, even with syncing turned off.
        if operation == ffi::SQLITE_FCNTL_SYNC {
            return after_flush!(file, call_original!(file, xFileControl, operation, arg));
        }
        call_original!(file, xFileControl, operation, arg)
    }
}

unsafe extern "C" fn close(file: *mut ffi::sqlite3_file) -> c_int {
    // SAFETY: as in `write`.
    unsafe {
        let written = flush_buffer(file);
        let closed = file_layer::close::<WriteBuffer>(file);
        if written == ffi::SQLITE_OK { closed } else { written }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file_layer::tests::{change_real_methods, change_real_methods_of};
    use crate::{Error, LocalDb, OpenOptions};
    use std::sync::OnceLock;
    use std::sync::atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering};
    use std::time::{Duration, Instant};

    static BELOW: OnceLock<ffi::sqlite3_io_methods> = OnceLock::new();
    static WRITES: AtomicUsize = AtomicUsize::new(0);
    static FULL: AtomicBool = AtomicBool::new(false);

    unsafe extern "C" fn counted(file: *mut ffi::sqlite3_file, from: *const c_void, count: c_int, at: i64) -> c_int {
        if FULL.load(Ordering::Relaxed) {
            return ffi::SQLITE_FULL;
        }
        WRITES.fetch_add(1, Ordering::Relaxed);
        // SAFETY: the arguments are forwarded unchanged.
        unsafe { write_below(file, from, count, at) }
    }

    /// Calls the system VFS's write method, which is the same for all its files.
    unsafe fn write_below(file: *mut ffi::sqlite3_file, from: *const c_void, count: c_int, at: i64) -> c_int {
        let write = BELOW.get().and_then(|methods| methods.xWrite).expect("set before");
        // SAFETY: the arguments are forwarded unchanged.
        unsafe { write(file, from, count, at) }
    }

    #[test]
    fn adjacent_pages_are_coalesced_without_loss() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("db");
        let conn = Connection::open(&path).expect("open");
        conn.execute_batch("PRAGMA locking_mode = EXCLUSIVE; PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF")
            .expect("settings");
        coalesce_writes(&conn).expect("gather");
        change_real_methods(&conn, |methods| {
            BELOW.get_or_init(|| *methods);
            methods.xWrite = Some(counted);
        });
        conn.execute_batch(
            "CREATE TABLE t (n INTEGER PRIMARY KEY, x);
             WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c WHERE n < 1000)
             INSERT INTO t SELECT n, randomblob(4000) FROM c",
        )
        .expect("filled");
        let writes = WRITES.load(Ordering::Relaxed);
        let pages = 1000;
        assert!(writes < pages / 10, "{writes} writes");
        // Update scattered pages, and read them on this connection before the commit.
        conn.execute_batch("BEGIN; UPDATE t SET x = 'changed' WHERE n % 100 = 7").expect("changed");
        conn.cache_flush().expect("flush");
        let text = |conn: &Connection| {
            conn.query_row("SELECT count(*) FROM t WHERE x = 'changed'", [], |row| row.get::<_, i64>(0)).expect("read")
        };
        assert_eq!(text(&conn), 10);
        flush(&conn).expect("there is room");
        FULL.store(true, Ordering::Relaxed);
        conn.execute("UPDATE t SET x = 'again' WHERE n = 7", []).expect("in memory yet");
        let full = conn.cache_flush().and_then(|()| flush(&conn));
        assert!(full.is_err(), "{full:?}");
        FULL.store(false, Ordering::Relaxed);
        flush(&conn).expect("there is room again");
        conn.execute_batch("COMMIT").expect("commit");
        conn.close().expect("close");
        let conn = Connection::open(&path).expect("open");
        assert_eq!(text(&conn), 9);
        let whole: String = conn.query_row("PRAGMA integrity_check", [], |row| row.get(0)).expect("check");
        assert_eq!(whole, "ok");
    }

    #[test]
    fn a_commit_that_failed_on_a_full_disk_is_not_recovered() {
        static REFUSED: AtomicBool = AtomicBool::new(false);
        unsafe extern "C" fn refused_once(
            file: *mut ffi::sqlite3_file,
            from: *const c_void,
            count: c_int,
            at: i64,
        ) -> c_int {
            if !REFUSED.swap(true, Ordering::Relaxed) {
                return ffi::SQLITE_FULL;
            }
            // SAFETY: the arguments are forwarded unchanged.
            unsafe { write_below(file, from, count, at) }
        }
        let dir = tempfile::tempdir().expect("a directory");
        let (mut writer, readers, _) = LocalDb::open(dir.path(), &OpenOptions::new("test")).expect("open");
        change_real_methods_of(&writer.conn, ffi::SQLITE_FCNTL_JOURNAL_POINTER, |methods| {
            BELOW.get_or_init(|| *methods);
            methods.xWrite = Some(refused_once);
        });
        // The note adds pages, so SQLite rereads the first page during the rollback. By then writes succeed again.
        let refused = writer.set_note("refused", &[1; 20_000]);
        assert!(refused.as_ref().is_err_and(Error::is_disk_full), "{refused:?}");
        assert!(REFUSED.load(Ordering::Relaxed));
        drop((writer, readers));
        let (writer, _readers, _) = LocalDb::open(dir.path(), &OpenOptions::new("test")).expect("open");
        assert_eq!(writer.note("refused").expect("read"), None);
    }

    #[test]
    fn a_wal_that_cannot_grow_is_reset() {
        static SIZE_LIMIT: AtomicI64 = AtomicI64::new(i64::MAX);
        unsafe extern "C" fn write_within_limit(
            file: *mut ffi::sqlite3_file,
            from: *const c_void,
            count: c_int,
            at: i64,
        ) -> c_int {
            if at + i64::from(count) > SIZE_LIMIT.load(Ordering::Relaxed) {
                return ffi::SQLITE_FULL;
            }
            // SAFETY: the arguments are forwarded unchanged.
            unsafe { write_below(file, from, count, at) }
        }
        let dir = tempfile::tempdir().expect("a directory");
        let (mut writer, _readers, _) = LocalDb::open(dir.path(), &OpenOptions::new("test")).expect("open");
        change_real_methods_of(&writer.conn, ffi::SQLITE_FCNTL_JOURNAL_POINTER, |methods| {
            BELOW.get_or_init(|| *methods);
            methods.xWrite = Some(write_within_limit);
        });
        writer.set_note("first", &[1; 40_000]).expect("there is room");
        // The WAL's header, plus a page and a 24-byte header for each frame.
        SIZE_LIMIT.store(32 + i64::from(writer.wal_frames()) * (4096 + 24), Ordering::Relaxed);
        let refused = writer.set_note("second", b"2");
        assert!(refused.as_ref().is_err_and(Error::is_disk_full), "{refused:?}");
        // The failure triggered a checkpoint, after which the WAL can be reset.
        let began = Instant::now();
        while let Err(error) = writer.set_note("second", b"2") {
            assert!(error.is_disk_full() && began.elapsed() < Duration::from_secs(60), "{error}");
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}
