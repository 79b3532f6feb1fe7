//! Reads the database file in blocks while a reader scans it.
//!
//! SQLite reads one page per system call, which is a fifth of a scan's CPU time. Reading blocks halves that.
//!
//! A block is used only within the read transaction that read it. A checkpoint may change the file meanwhile, but only in
//! pages that this transaction reads from the WAL. Every transaction begins and ends with a lock, which discards the block.

#![allow(unsafe_code, reason = "replaces SQLite's file methods")]

use crate::file_layer::{self, call_original};
use rusqlite::ffi;
use std::ffi::{c_int, c_void};

const BLOCK_BYTES: usize = 64 << 10;
/// A block costs as much as this many single reads.
const DENSE_READS_MIN: u32 = 7;

/// Where a reader is in the file.
#[derive(Default)]
struct Scan {
    /// The number of the current block.
    block: u64,
    /// The reads within it so far.
    reads: u32,
    /// Whether the reader came from the block before it, and read that densely.
    is_dense: bool,
    /// The current block, or nothing.
    bytes: Vec<u8>,
}

impl Scan {
    /// Records a read in `block`, and returns whether the whole block is worth reading.
    fn visit(&mut self, block: u64) -> bool {
        // A row's overflow pages can precede its leaf.
        if block + 1 == self.block {
            return false;
        }

        if block != self.block {
            self.is_dense = block == self.block + 1 && self.reads >= DENSE_READS_MIN;
            self.block = block;
            self.reads = 0;
            self.bytes.clear();
        }
        self.reads = self.reads.saturating_add(1);
        self.is_dense
    }
}

/// Makes a connection read ahead in its database `file`.
///
/// # Safety
/// As [`file_layer::install`]. The connection must not read the file after it has written to it.
pub(crate) unsafe fn install(file: *mut ffi::sqlite3_file) {
    // SAFETY: guaranteed by the caller.
    unsafe {
        file_layer::install(file, Scan::default(), |original| ffi::sqlite3_io_methods {
            xRead: Some(read),
            xLock: Some(lock),
            xShmLock: Some(lock_wal),
            ..original
        });
    }
}

/// # Safety
/// `file` must be open, with the layer of [`install`]. The result must not outlive the call of one of its methods.
unsafe fn scan<'a>(file: *mut ffi::sqlite3_file) -> &'a mut Scan {
    // SAFETY: SQLite uses a file from one thread at a time.
    unsafe { &mut (*file_layer::layer::<Scan>(file)).state }
}

unsafe extern "C" fn read(file: *mut ffi::sqlite3_file, to: *mut c_void, count: c_int, at: i64) -> c_int {
    let block = at as u64 / BLOCK_BYTES as u64;
    let start = (at as u64 % BLOCK_BYTES as u64) as usize;

    // SAFETY: SQLite passes an open file, as it does to every method below, and space for `count` bytes.
    unsafe {
        let scan = scan(file);
        if scan.visit(block) {
            if scan.bytes.is_empty() {
                scan.is_dense = load_block(file, block, &mut scan.bytes);
            }
            if let Some(bytes) = scan.bytes.get(start..start + count as usize) {
                to.cast::<u8>().copy_from_nonoverlapping(bytes.as_ptr(), bytes.len());
                return ffi::SQLITE_OK;
            }
        }
        call_original!(file, xRead, to, count, at)
    }
}

/// Fills the empty `bytes`. Returns false at the end of the file and after an error, which may concern only other pages.
///
/// # Safety
/// As [`scan`].
unsafe fn load_block(file: *mut ffi::sqlite3_file, block: u64, bytes: &mut Vec<u8>) -> bool {
    bytes.reserve_exact(BLOCK_BYTES);
    let at = block as i64 * BLOCK_BYTES as i64;
    // SAFETY: the vector has this capacity, and a successful read initializes all of it.
    unsafe {
        let is_read =
            call_original!(file, xRead, bytes.as_mut_ptr().cast(), BLOCK_BYTES as c_int, at) == ffi::SQLITE_OK;
        if is_read {
            bytes.set_len(BLOCK_BYTES);
        }
        is_read
    }
}

unsafe extern "C" fn lock(file: *mut ffi::sqlite3_file, level: c_int) -> c_int {
    // SAFETY: as in `read`.
    unsafe {
        scan(file).bytes.clear();
        call_original!(file, xLock, level)
    }
}

unsafe extern "C" fn lock_wal(file: *mut ffi::sqlite3_file, first: c_int, count: c_int, flags: c_int) -> c_int {
    // SAFETY: as in `read`.
    unsafe {
        scan(file).bytes.clear();
        call_original!(file, xShmLock, first, count, flags)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connection::{self, Role};
    use crate::file_layer::tests::change_real_methods;
    use rusqlite::Connection;
    use std::cell::{Cell, RefCell};

    const ROWS: i64 = 1_000;

    thread_local! {
        static BELOW: Cell<Option<ffi::sqlite3_io_methods>> = const { Cell::new(None) };
        /// The size of each read that reached the file.
        static READS: RefCell<Vec<usize>> = const { RefCell::new(vec![]) };
        static BLOCKS_FAIL: Cell<bool> = const { Cell::new(false) };
    }

    unsafe extern "C" fn recorded(file: *mut ffi::sqlite3_file, to: *mut c_void, count: c_int, at: i64) -> c_int {
        READS.with_borrow_mut(|reads| reads.push(count as usize));
        if count as usize == BLOCK_BYTES && BLOCKS_FAIL.get() {
            return ffi::SQLITE_IOERR_READ;
        }
        // SAFETY: the arguments are forwarded unchanged.
        unsafe { BELOW.get().and_then(|methods| methods.xRead).expect("set before")(file, to, count, at) }
    }

    /// A writer and a reader of rows with `padding` bytes each, whose `version` is 1.
    fn table(directory: &tempfile::TempDir, padding: usize) -> (Connection, Connection) {
        let path = directory.path().join("db");
        let writer = connection::open(&path, None, Role::Writer).expect("a writer");
        let fill = format!(
            "CREATE TABLE t (n INTEGER PRIMARY KEY, padding, version);
             WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c WHERE n < {ROWS})
             INSERT INTO t SELECT n, randomblob({padding}), 1 FROM c;
             PRAGMA wal_checkpoint(TRUNCATE)"
        );
        writer.execute_batch(&fill).expect("filled");

        let reader = connection::open(&path, None, Role::Reader).expect("a reader");
        change_real_methods(&reader, |methods| {
            BELOW.set(Some(*methods));
            methods.xRead = Some(recorded);
        });
        (writer, reader)
    }

    fn versions(conn: &Connection, first: i64, last: i64) -> i64 {
        let sql = "SELECT sum(version) FROM t WHERE n BETWEEN ?1 AND ?2";
        conn.query_row(sql, [first, last], |row| row.get(0)).expect("a sum")
    }

    fn contents(conn: &Connection) -> Vec<Vec<u8>> {
        let mut select = conn.prepare("SELECT padding FROM t").expect("a statement");
        select.query_map([], |row| row.get(0)).expect("rows").map(|row| row.expect("a row")).collect()
    }

    #[test]
    fn a_scan_reads_blocks_and_lookups_read_pages() {
        for padding in [1_000, 4_096, 20_000] {
            let directory = tempfile::tempdir().expect("a directory");
            let (writer, reader) = table(&directory, padding);
            for n in (0..20).map(|lookup| 1 + lookup * 389 % ROWS) {
                assert_eq!(versions(&reader, n, n), 1);
            }
            assert!(!READS.take().contains(&BLOCK_BYTES), "{padding}");

            assert!(contents(&reader) == contents(&writer), "{padding}");
            let pages = ROWS as usize * padding / connection::PAGE_BYTES as usize;
            let reads = READS.take().len();
            assert!(reads < pages / 3, "{reads} reads of {pages} pages, with rows of {padding} bytes");
        }
    }

    #[test]
    fn the_next_transaction_reads_what_a_checkpoint_has_written_into_the_block() {
        let directory = tempfile::tempdir().expect("a directory");
        let (writer, reader) = table(&directory, 3_000);
        let file = connection::file(&reader, ffi::SQLITE_FCNTL_FILE_POINTER).expect("the file");
        // SAFETY: the file is open and has the layer, and nothing else uses it.
        let has_block = || unsafe { !scan(file).bytes.is_empty() };

        reader.execute_batch("BEGIN").expect("begun");
        assert_eq!(versions(&reader, 1, 100), 100);
        assert!(has_block());
        reader.execute_batch("ROLLBACK").expect("ended");
        assert!(!has_block());

        writer.execute_batch("UPDATE t SET version = 2; PRAGMA wal_checkpoint(TRUNCATE)").expect("changed");
        assert_eq!(versions(&reader, 101, 101), 2);
    }

    #[test]
    fn a_transaction_keeps_its_state_while_a_checkpoint_runs() {
        let directory = tempfile::tempdir().expect("a directory");
        let (writer, reader) = table(&directory, 3_000);
        writer.execute_batch("UPDATE t SET version = 2 WHERE n % 10 = 0").expect("changed");

        reader.execute_batch("BEGIN").expect("begun");
        assert_eq!(versions(&reader, 1, 500), 550);
        writer.execute_batch("UPDATE t SET version = 3; PRAGMA wal_checkpoint(PASSIVE)").expect("changed");
        assert_eq!(versions(&reader, 501, ROWS), 550);
        reader.execute_batch("ROLLBACK").expect("ended");
        assert_eq!(versions(&reader, 1, ROWS), 3 * ROWS);
    }

    #[test]
    fn an_unreadable_block_does_not_fail_the_read_of_a_page() {
        let directory = tempfile::tempdir().expect("a directory");
        let (writer, reader) = table(&directory, 3_000);
        BLOCKS_FAIL.set(true);
        assert!(contents(&reader) == contents(&writer));
        assert!(READS.take().contains(&BLOCK_BYTES));
    }
}
