//! Has SQLite's writes of neighbouring pages reach the file as one.
//!
//! SQLite writes page by page. Of a gigabyte that is built at a time these are a quarter of a million calls, and a third of all
//! the processor time that it takes; the kernel also puts what comes together into larger pieces of its cache. A commit is two calls
//! for each page in the write-ahead log.

use crate::connection;
use rusqlite::{Connection, ffi};
use std::ffi::{c_int, c_void};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// What is gathered at most. The layer below writes less than 128 KiB at a time, and takes 128 KiB for nothing.
const GATHERED_MAX: usize = 124 << 10;
/// What [`forget_log`] asks a file for. SQLite knows no such operation, and leaves numbers from 100 on to others.
const FORGET: c_int = 0x6e74_7379;

/// The methods of a file, with what is gathered for it. The file points to the first field.
#[repr(C)]
struct Gathered {
    methods: ffi::sqlite3_io_methods,
    /// Those it had before.
    real: *const ffi::sqlite3_io_methods,
    /// The place in the file of …
    at: i64,
    /// … what was not written yet.
    bytes: Vec<u8>,
    /// Counts the bytes that reach the file.
    written: Arc<AtomicU64>,
}

/// From now on writes to the database's file are gathered, for this connection. Only for one that has the file for itself, and
/// is told to [`flush`] before anybody else reads it.
pub(crate) fn gather(conn: &Connection) -> rusqlite::Result<()> {
    gather_for(conn, ffi::SQLITE_FCNTL_FILE_POINTER, Arc::default())
}

/// The same for its write-ahead log, which the connection has opened, as it has read, and alone writes. Others read there what a
/// commit told of, and each syncs the log before. After each transaction that was rolled back [`forget_log`] is to be called.
pub(crate) fn gather_log(conn: &Connection, written: &Arc<AtomicU64>) -> rusqlite::Result<()> {
    gather_for(conn, ffi::SQLITE_FCNTL_JOURNAL_POINTER, written.clone())
}

fn gather_for(conn: &Connection, which: c_int, written: Arc<AtomicU64>) -> rusqlite::Result<()> {
    let mut file: *mut ffi::sqlite3_file = std::ptr::null_mut();
    control(conn, which, Some(&mut file))?;
    // SAFETY: SQLite has stored a file of this connection, which nobody else uses during the call. Its methods stay
    // valid for as long as it is open, and ours as well: `close` frees them.
    unsafe {
        if file.is_null() || (*file).pMethods.is_null() {
            return Ok(()); // Not open: nothing is to be gathered.
        }
        let real = (*file).pMethods;
        let methods = ffi::sqlite3_io_methods {
            // Without mapping the file, which would show it as it is.
            iVersion: (*real).iVersion.min(2),
            xClose: Some(close),
            xRead: Some(read),
            xWrite: Some(write),
            xTruncate: Some(truncate),
            xSync: Some(sync),
            xFileSize: Some(file_size),
            xFileControl: Some(file_control),
            ..*real
        };
        let gathered = Gathered { methods, real, at: 0, bytes: Vec::with_capacity(GATHERED_MAX), written };
        (*file).pMethods = Box::into_raw(Box::new(gathered)).cast();
    }
    Ok(())
}

/// Writes what was gathered. After an error it is still there, and may be tried again.
pub(crate) fn flush(conn: &Connection) -> rusqlite::Result<()> {
    control(conn, ffi::SQLITE_FCNTL_SYNC, None::<&mut c_void>)
}

/// Forgets what is gathered for the write-ahead log, all of which is of a transaction that was rolled back. Where the disk had no
/// room for its end, that is there yet, with the mark of a commit: written later, the next start would take it for one. And a
/// log that begins anew needs no room, but this would.
pub(crate) fn forget_log(conn: &Connection) -> rusqlite::Result<()> {
    let mut file: *mut ffi::sqlite3_file = std::ptr::null_mut();
    control(conn, ffi::SQLITE_FCNTL_JOURNAL_POINTER, Some(&mut file))?;
    // SAFETY: SQLite has stored a file of this connection, which nobody else uses during the call; it has methods while it is
    // open. Layers that do not know the operation do nothing, and none uses the argument.
    unsafe {
        let methods = file.as_ref().and_then(|open| open.pMethods.as_ref());
        if let Some(file_control) = methods.and_then(|methods| methods.xFileControl) {
            file_control(file, FORGET, std::ptr::null_mut());
        }
    }
    Ok(())
}

fn control<T>(conn: &Connection, operation: c_int, arg: Option<&mut T>) -> rusqlite::Result<()> {
    match connection::file_control(conn, operation, arg) {
        // Not known to the layer below, which gathers nothing.
        ffi::SQLITE_OK | ffi::SQLITE_NOTFOUND => Ok(()),
        code => Err(rusqlite::Error::SqliteFailure(ffi::Error::new(code), None)),
    }
}

/// Calls a method that the file had before.
macro_rules! real_call {
    ($file:expr, $method:ident $(, $arg:expr)*) => {
        match (*(*gathered($file)).real).$method {
            Some(method) => method($file $(, $arg)*),
            None => ffi::SQLITE_IOERR,
        }
    };
}

/// # Safety
/// `file` must be one that [`gather`] gave its methods, and is open.
unsafe fn gathered(file: *mut ffi::sqlite3_file) -> *mut Gathered {
    // SAFETY: they are the first field.
    unsafe { (*file).pMethods.cast_mut().cast() }
}

/// # Safety
/// As [`gathered`].
unsafe fn write_gathered(file: *mut ffi::sqlite3_file) -> c_int {
    // SAFETY: SQLite uses a file from one thread at a time; what is written is not changed meanwhile, and below 2 GiB.
    unsafe {
        let gathered = gathered(file);
        if (*gathered).bytes.is_empty() {
            return ffi::SQLITE_OK;
        }
        let (from, count) = ((*gathered).bytes.as_ptr(), (*gathered).bytes.len());
        let code = real_call!(file, xWrite, from.cast(), count as c_int, (*gathered).at);
        if code == ffi::SQLITE_OK {
            (*gathered).written.fetch_add(count as u64, Ordering::Relaxed);
            (*gathered).bytes.clear();
        }
        code
    }
}

/// What was gathered first, then this.
macro_rules! after_gathered {
    ($file:expr, $call:expr) => {
        match write_gathered($file) {
            ffi::SQLITE_OK => $call,
            code => code,
        }
    };
}

unsafe extern "C" fn write(file: *mut ffi::sqlite3_file, from: *const c_void, count: c_int, at: i64) -> c_int {
    // SAFETY: SQLite gives `count` bytes, at least one, and an open file; so in all that follow.
    unsafe {
        let (gathered, bytes) = (gathered(file), std::slice::from_raw_parts(from.cast::<u8>(), count as usize));
        let follows = (*gathered).at + (*gathered).bytes.len() as i64 == at;
        if !follows || (*gathered).bytes.len() + bytes.len() > GATHERED_MAX {
            let code = write_gathered(file);
            if code != ffi::SQLITE_OK {
                return code;
            }
        }
        if (*gathered).bytes.is_empty() {
            (*gathered).at = at;
        }
        (*gathered).bytes.extend_from_slice(bytes);
        ffi::SQLITE_OK
    }
}

unsafe extern "C" fn read(file: *mut ffi::sqlite3_file, to: *mut c_void, count: c_int, at: i64) -> c_int {
    // SAFETY: as in `write`.
    unsafe {
        let gathered = gathered(file);
        let (from, end) = ((*gathered).at, (*gathered).at + (*gathered).bytes.len() as i64);
        // SQLite also reads while it rolls back: what is gathered then is not to be written any more.
        if at + i64::from(count) <= from || end <= at {
            return real_call!(file, xRead, to, count, at);
        }
        after_gathered!(file, real_call!(file, xRead, to, count, at))
    }
}

unsafe extern "C" fn truncate(file: *mut ffi::sqlite3_file, size: i64) -> c_int {
    // SAFETY: as in `write`.
    unsafe { after_gathered!(file, real_call!(file, xTruncate, size)) }
}

unsafe extern "C" fn sync(file: *mut ffi::sqlite3_file, flags: c_int) -> c_int {
    // SAFETY: as in `write`.
    unsafe { after_gathered!(file, real_call!(file, xSync, flags)) }
}

unsafe extern "C" fn file_size(file: *mut ffi::sqlite3_file, size: *mut i64) -> c_int {
    // SAFETY: as in `write`.
    unsafe { after_gathered!(file, real_call!(file, xFileSize, size)) }
}

unsafe extern "C" fn file_control(file: *mut ffi::sqlite3_file, operation: c_int, arg: *mut c_void) -> c_int {
    // SAFETY: as in `write`.
    unsafe {
        if operation == FORGET {
            (*gathered(file)).bytes.clear();
            return ffi::SQLITE_OK;
        }
        // SQLite says so at the end of each transaction, also where it does not sync.
        if operation == ffi::SQLITE_FCNTL_SYNC {
            return after_gathered!(file, real_call!(file, xFileControl, operation, arg));
        }
        real_call!(file, xFileControl, operation, arg)
    }
}

unsafe extern "C" fn close(file: *mut ffi::sqlite3_file) -> c_int {
    // SAFETY: SQLite closes an open file once, and uses its methods no more; the layer below gets the file as it was.
    unsafe {
        let written = write_gathered(file);
        let gathered = Box::from_raw(gathered(file));
        (*file).pMethods = gathered.real;
        let closed = match (*gathered.real).xClose {
            Some(close) => close(file),
            None => ffi::SQLITE_IOERR_CLOSE,
        };
        if written == ffi::SQLITE_OK { closed } else { written }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::{Error, LocalDb, OpenOptions};
    use std::sync::OnceLock;
    use std::sync::atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering};
    use std::time::{Duration, Instant};

    /// Has the layer below behave otherwise, for this connection alone.
    pub(crate) fn change_real_methods(conn: &Connection, change: impl FnOnce(&mut ffi::sqlite3_io_methods)) {
        change_real_methods_of(conn, ffi::SQLITE_FCNTL_FILE_POINTER, change);
    }

    fn change_real_methods_of(conn: &Connection, which: c_int, change: impl FnOnce(&mut ffi::sqlite3_io_methods)) {
        let mut file: *mut ffi::sqlite3_file = std::ptr::null_mut();
        control(conn, which, Some(&mut file)).expect("the file");
        // SAFETY: `conn` gathers, and nobody else uses it during the call. The new methods stay for ever.
        unsafe {
            let gathered = gathered(file);
            let mut methods = *(*gathered).real;
            change(&mut methods);
            (*gathered).real = Box::leak(Box::new(methods));
        }
    }

    static BELOW: OnceLock<ffi::sqlite3_io_methods> = OnceLock::new();
    static WRITES: AtomicUsize = AtomicUsize::new(0);
    static FULL: AtomicBool = AtomicBool::new(false);

    unsafe extern "C" fn counted(file: *mut ffi::sqlite3_file, from: *const c_void, count: c_int, at: i64) -> c_int {
        if FULL.load(Ordering::Relaxed) {
            return ffi::SQLITE_FULL;
        }
        WRITES.fetch_add(1, Ordering::Relaxed);
        // SAFETY: passed on as it came.
        unsafe { write_below(file, from, count, at) }
    }

    /// The system's files are all written in the same way.
    unsafe fn write_below(file: *mut ffi::sqlite3_file, from: *const c_void, count: c_int, at: i64) -> c_int {
        let write = BELOW.get().and_then(|methods| methods.xWrite).expect("set before");
        // SAFETY: passed on as it came.
        unsafe { write(file, from, count, at) }
    }

    #[test]
    fn neighbouring_pages_are_one_write_and_nothing_is_lost() {
        let folder = tempfile::tempdir().expect("folder");
        let path = folder.path().join("db");
        let conn = Connection::open(&path).expect("open");
        conn.execute_batch("PRAGMA locking_mode = EXCLUSIVE; PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF")
            .expect("settings");
        gather(&conn).expect("gather");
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
        let (writes, pages) = (WRITES.load(Ordering::Relaxed), 1000);
        assert!(writes < pages / 10, "{writes} writes");
        // Changed out of order, and read by this connection meanwhile.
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
    fn a_commit_that_had_no_room_does_not_come_back() {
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
            // SAFETY: passed on as it came.
            unsafe { write_below(file, from, count, at) }
        }
        let folder = tempfile::tempdir().expect("folder");
        let (mut writer, readers, _) = LocalDb::open(folder.path(), &OpenOptions::new("test")).expect("open");
        change_real_methods_of(&writer.conn, ffi::SQLITE_FCNTL_JOURNAL_POINTER, |methods| {
            BELOW.get_or_init(|| *methods);
            methods.xWrite = Some(refused_once);
        });
        // With new pages, so that SQLite reads the first one again as it rolls back: there is room by then.
        let refused = writer.set_note("refused", &[1; 20_000]);
        assert!(refused.as_ref().is_err_and(Error::is_disk_full), "{refused:?}");
        assert!(REFUSED.load(Ordering::Relaxed));
        drop((writer, readers));
        let (writer, _readers, _) = LocalDb::open(folder.path(), &OpenOptions::new("test")).expect("open");
        assert_eq!(writer.note("refused").expect("read"), None);
    }

    #[test]
    fn a_log_that_cannot_grow_begins_anew() {
        static ROOM: AtomicI64 = AtomicI64::new(i64::MAX);
        unsafe extern "C" fn within_room(
            file: *mut ffi::sqlite3_file,
            from: *const c_void,
            count: c_int,
            at: i64,
        ) -> c_int {
            if at + i64::from(count) > ROOM.load(Ordering::Relaxed) {
                return ffi::SQLITE_FULL;
            }
            // SAFETY: passed on as it came.
            unsafe { write_below(file, from, count, at) }
        }
        let folder = tempfile::tempdir().expect("folder");
        let (mut writer, _readers, _) = LocalDb::open(folder.path(), &OpenOptions::new("test")).expect("open");
        change_real_methods_of(&writer.conn, ffi::SQLITE_FCNTL_JOURNAL_POINTER, |methods| {
            BELOW.get_or_init(|| *methods);
            methods.xWrite = Some(within_room);
        });
        writer.set_note("first", &[1; 40_000]).expect("there is room");
        // A header, and frames of a page and 24 bytes.
        ROOM.store(32 + i64::from(writer.wal_frames()) * (4096 + 24), Ordering::Relaxed);
        let refused = writer.set_note("second", b"2");
        assert!(refused.as_ref().is_err_and(Error::is_disk_full), "{refused:?}");
        // That called for a checkpoint, after which the log's beginning is free.
        let began = Instant::now();
        while let Err(error) = writer.set_note("second", b"2") {
            assert!(error.is_disk_full() && began.elapsed() < Duration::from_secs(60), "{error}");
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}
