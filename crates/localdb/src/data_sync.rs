//! A SQLite VFS that syncs with `fdatasync` on Linux, whatever flags SQLite was compiled with.
//!
//! SQLite defaults to `fsync`, which also waits for the file's timestamps, and so for the file system's journal. Only a
//! compile-time flag changes that, and a crate cannot set one for a dependency: `cargo install --git` does not read
//! `.cargo/config.toml`. This VFS is the system's with one method replaced.

#![allow(unsafe_code, reason = "implements a SQLite VFS")]

use rusqlite::ffi;
use std::ffi::{CStr, OsStr, c_char, c_int, c_void};
use std::fs::File;
use std::io;
use std::mem::ManuallyDrop;
use std::os::fd::FromRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::ptr;
use std::sync::OnceLock;

const NAME: &CStr = c"netsy-fdatasync";
const JOURNALS: c_int = ffi::SQLITE_OPEN_WAL | ffi::SQLITE_OPEN_MAIN_JOURNAL | ffi::SQLITE_OPEN_SUPER_JOURNAL;

/// The first fields of SQLite's private `unixFile`. [`descriptor`] verifies what it reads through them.
#[repr(C)]
struct UnixFile {
    _methods: *const ffi::sqlite3_io_methods,
    vfs: *mut ffi::sqlite3_vfs,
    _inode: *mut c_void,
    fd: c_int,
}

/// Follows the system's file object in the same allocation, where [`sync`] finds it even if another layer wraps the methods.
#[repr(C)]
struct Extension {
    methods: ffi::sqlite3_io_methods,
    fd: c_int,
    /// The path of a journal that may be new, until its directory is synced; otherwise null.
    new_journal: *const c_char,
}

/// The name of the VFS, which is registered on first use. `None` selects SQLite's default, which on macOS uses
/// `F_FULLFSYNC`.
pub(crate) fn vfs() -> Option<&'static str> {
    static REGISTERED: OnceLock<bool> = OnceLock::new();
    REGISTERED.get_or_init(register).then(|| NAME.to_str().ok()).flatten()
}

fn register() -> bool {
    // SAFETY: the option takes one int. The system's VFS is static, and the copy is leaked.
    unsafe {
        // Memory statistics take a global lock for each allocation. SQLite refuses the call once it is initialized.
        ffi::sqlite3_config(ffi::SQLITE_CONFIG_MEMSTATUS, 0 as c_int);
        let system = ffi::sqlite3_vfs_find(c"unix".as_ptr());
        if !cfg!(target_os = "linux") || system.is_null() {
            return false;
        }
        let &System { extension_offset, .. } = SYSTEM.get_or_init(|| System {
            vfs: system,
            extension_offset: ((*system).szOsFile as usize).next_multiple_of(align_of::<Extension>()),
        });
        let vfs = ffi::sqlite3_vfs {
            szOsFile: (extension_offset + size_of::<Extension>()) as c_int,
            pNext: ptr::null_mut(),
            zName: NAME.as_ptr(),
            xOpen: Some(open),
            ..*system
        };
        ffi::sqlite3_vfs_register(Box::leak(Box::new(vfs)), 0) == ffi::SQLITE_OK
    }
}

struct System {
    vfs: *mut ffi::sqlite3_vfs,
    extension_offset: usize,
}

// SAFETY: SQLite shares a VFS between all threads.
unsafe impl Send for System {}
// SAFETY: as above.
unsafe impl Sync for System {}

static SYSTEM: OnceLock<System> = OnceLock::new();

unsafe extern "C" fn open(
    _: *mut ffi::sqlite3_vfs,
    name: *const c_char,
    file: *mut ffi::sqlite3_file,
    flags: c_int,
    flags_out: *mut c_int,
) -> c_int {
    let Some(system) = SYSTEM.get() else { return ffi::SQLITE_CANTOPEN };

    // SAFETY: SQLite passes `szOsFile` aligned bytes, and a name that is null or stays valid until the file is closed.
    unsafe {
        let Some(system_open) = (*system.vfs).xOpen else { return ffi::SQLITE_CANTOPEN };
        let code = system_open(system.vfs, name, file, flags, flags_out);
        // A file without a name is temporary, and never synced.
        if code != ffi::SQLITE_OK || name.is_null() {
            return code;
        }

        // Without a verified descriptor, the file keeps SQLite's own sync, which is as durable.
        if let Some(fd) = descriptor(system, file, path(name)) {
            let is_new_journal = flags & ffi::SQLITE_OPEN_CREATE != 0 && flags & JOURNALS != 0;
            let extension = file.byte_add(system.extension_offset).cast::<Extension>();
            extension.write(Extension {
                methods: ffi::sqlite3_io_methods { xSync: Some(sync), ..*(*file).pMethods },
                fd,
                new_journal: if is_new_journal { name } else { ptr::null() },
            });
            (*file).pMethods = &raw const (*extension).methods;
        }
        code
    }
}

/// The descriptor of `file`, if it refers to `path`. Opening a second one is no option: closing it would release SQLite's
/// POSIX locks.
///
/// # Safety
/// The system's VFS must have opened `file`.
unsafe fn descriptor(system: &System, file: *mut ffi::sqlite3_file, path: &Path) -> Option<c_int> {
    // SAFETY: the system's file object is initialized, and larger than these fields.
    let UnixFile { vfs, fd, .. } = unsafe { file.cast::<UnixFile>().read() };
    if vfs != system.vfs || fd < 0 {
        return None;
    }
    // SAFETY: the file is open.
    let opened = unsafe { borrowed(fd) }.metadata().ok()?;
    let named = path.metadata().ok()?;
    ((opened.dev(), opened.ino()) == (named.dev(), named.ino())).then_some(fd)
}

unsafe extern "C" fn sync(file: *mut ffi::sqlite3_file, _flags: c_int) -> c_int {
    let Some(system) = SYSTEM.get() else { return ffi::SQLITE_IOERR_FSYNC };
    // SAFETY: only files with an extension have this method, and SQLite uses a file from one thread at a time.
    unsafe {
        let extension = file.byte_add(system.extension_offset).cast::<Extension>();
        // SQLite reads the cause from `errno`.
        if sync_data(&borrowed((*extension).fd)).is_err() {
            return ffi::SQLITE_IOERR_FSYNC;
        }
        let journal = ptr::replace(&raw mut (*extension).new_journal, ptr::null());
        if !journal.is_null()
            && let Some(directory) = path(journal).parent()
        {
            // Like SQLite, ignore errors: some file systems cannot sync a directory.
            let _ = File::open(directory).and_then(|directory| sync_directory(&directory));
        }
    }
    ffi::SQLITE_OK
}

fn sync_data(file: &File) -> io::Result<()> {
    #[cfg(test)]
    tests::record("fdatasync", file);
    file.sync_data()
}

/// Uses `fsync`, as a default SQLite build does: a new directory entry is metadata.
fn sync_directory(directory: &File) -> io::Result<()> {
    #[cfg(test)]
    tests::record("fsync", directory);
    directory.sync_all()
}

/// # Safety
/// `fd` must stay open while the result is used.
unsafe fn borrowed(fd: c_int) -> ManuallyDrop<File> {
    // SAFETY: guaranteed by the caller; the descriptor is never closed here.
    ManuallyDrop::new(unsafe { File::from_raw_fd(fd) })
}

/// # Safety
/// `name` must be a C string that outlives the result.
unsafe fn path<'a>(name: *const c_char) -> &'a Path {
    // SAFETY: guaranteed by the caller.
    Path::new(OsStr::from_bytes(unsafe { CStr::from_ptr(name) }.to_bytes()))
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::fs::File;
    use std::os::unix::fs::MetadataExt;

    thread_local! {
        /// The system call and inode of each sync that this thread made through the VFS.
        static SYNCED: RefCell<Vec<(&'static str, u64)>> = const { RefCell::new(vec![]) };
    }

    pub(super) fn record(call: &'static str, file: &File) {
        SYNCED.with_borrow_mut(|synced| synced.extend(file.metadata().map(|metadata| (call, metadata.ino()))));
    }

    #[cfg(target_os = "linux")]
    mod linux {
        use super::super::*;
        use super::SYNCED;
        use crate::connection::{self, Role};
        use crate::{LocalDb, OpenOptions};
        use std::os::fd::AsRawFd;

        fn inode(path: impl AsRef<Path>) -> u64 {
            path.as_ref().metadata().expect("metadata").ino()
        }

        #[test]
        fn each_commit_calls_fdatasync_whatever_flags_sqlite_was_built_with() {
            let directory = tempfile::tempdir().expect("directory");
            let (mut writer, _readers, _) = LocalDb::open(directory.path(), &OpenOptions::new("test")).expect("open");
            writer.set_note("first", b"1").expect("commit");
            SYNCED.take();
            for value in 0..3 {
                writer.set_note("next", &[value]).expect("commit");
                assert_eq!(SYNCED.take(), [("fdatasync", inode(directory.path().join("db.sqlite3-wal")))]);
            }
        }

        #[test]
        fn a_new_wal_is_followed_by_its_directory_and_a_checkpoint_syncs_the_database() {
            let directory = tempfile::tempdir().expect("directory");
            let path = directory.path().join("db");
            let conn = connection::open(&path, None, Role::Writer).expect("open");
            conn.execute_batch("CREATE TABLE t (x)").expect("commit");
            let synced = SYNCED.take();
            let wal = ("fdatasync", inode(directory.path().join("db-wal")));
            assert!(synced.ends_with(&[wal, ("fsync", inode(directory.path())), wal]), "{synced:?}");
            connection::sync_database(&conn).expect("sync");
            assert_eq!(SYNCED.take(), [("fdatasync", inode(&path))]);
        }

        #[test]
        fn a_failed_sync_fails_the_commit() {
            let directory = tempfile::tempdir().expect("directory");
            let conn = connection::open(&directory.path().join("db"), None, Role::Writer).expect("open");
            conn.execute_batch("CREATE TABLE t (x)").expect("commit");
            let (cannot_sync, _writer) = io::pipe().expect("pipe");
            let wal = connection::file(&conn, ffi::SQLITE_FCNTL_JOURNAL_POINTER).expect("the WAL");
            let offset = SYSTEM.get().expect("registered").extension_offset;
            // SAFETY: the VFS opened the file, and the connection is idle.
            unsafe { (*wal.byte_add(offset).cast::<Extension>()).fd = cannot_sync.as_raw_fd() };
            let error = conn.execute_batch("INSERT INTO t VALUES (1)").expect_err("not durable");
            assert_eq!(error.sqlite_extended_error_code(), Some(ffi::SQLITE_IOERR_FSYNC));
            drop(conn);
        }
    }
}
