//! The data directory: its files and its lock.

use crate::{Error, files};
use parking_lot::Mutex;
use std::fs::{File, TryLockError};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

pub(crate) const LOCK_FILE: &str = "LOCK";
pub(crate) const COMMIT_MARK_FILE: &str = "commit-mark";
/// The file name prefix of databases that are being built.
const RESTORING: &str = "restore-";
/// Numbers the restores of this process. It is global because a node that quarantines its database restarts in the same
/// process, and the old instance may abandon a restore, and remove its file, after the new one has begun another.
static RESTORES: AtomicU64 = AtomicU64::new(0);

/// The suffixes of the database and its companion files, in the order in which they are moved or removed.
///
/// The database goes first. Left without its WAL, it would open in an older state and forget its promises. A WAL
/// without a database is harmless: SQLite removes it when it creates the next one.
const SUFFIXES: [&str; 8] =
    ["", "-wal", "-shm", "-journal", WATERMARK_SUFFIX, DAMAGE_SUFFIX, KEYS_SUFFIX, DELETED_KEYS_SUFFIX];
/// The files without which committed entries are lost.
const CONTENT_SUFFIXES: [&str; 2] = ["", "-wal"];
/// The index cache and its deletion log.
pub(crate) const KEYS_SUFFIX: &str = "-keys";
pub(crate) const DELETED_KEYS_SUFFIX: &str = "-keys-deleted";
/// The file that holds a lower bound on the number of commits.
pub(crate) const WATERMARK_SUFFIX: &str = "-commits";
/// The file that marks a database as damaged and says why.
pub(crate) const DAMAGE_SUFFIX: &str = "-damaged";

/// Whether `name` is the database of a restore, or one of its companion files. Earlier builds did not number them.
/// netsy must leave unrelated files in the directory alone.
fn is_restore_file(name: &str) -> bool {
    let Some((stem, suffix)) = name.split_once(".sqlite3") else { return false };
    let numbered = || stem.strip_prefix(RESTORING).is_some_and(|number| number.parse::<u64>().is_ok());
    SUFFIXES.contains(&suffix) && (stem == "restore" || numbered())
}

/// Does not open the file: closing any descriptor of a database would release SQLite's locks on it.
fn file_id(path: &Path) -> std::io::Result<FileId> {
    path.metadata().map(|file| (file.dev(), file.ino()))
}

/// Locks `file`, which is the lock file of the data directory at `path`.
fn try_lock(file: &File, path: &Path) -> Result<(), Error> {
    file.try_lock().map_err(|error| match error {
        TryLockError::WouldBlock => Error::InUse { folder: path.to_path_buf() },
        TryLockError::Error(e) => Error::io(&path.join(LOCK_FILE), "locking", e),
    })
}

/// The locked data directory.
pub(crate) struct DataDir {
    path: PathBuf,
    database: PathBuf,
    /// Held while the database is in use. The kernel releases the lock when the process exits, even in a crash.
    lock: Mutex<Option<File>>,
    /// The device and inode of each of the [`CONTENT_SUFFIXES`], as the writer opened them.
    opened: Mutex<[Option<FileId>; 2]>,
}

type FileId = (u64, u64);

impl DataDir {
    /// The path of the database in a data directory.
    pub(crate) fn database_in(path: &Path) -> PathBuf {
        path.join("db.sqlite3")
    }

    /// Creates the directory if needed, and locks it.
    pub(crate) fn lock(path: &Path) -> Result<Self, Error> {
        if !path.is_dir() {
            std::fs::create_dir_all(path).map_err(|e| Error::io(path, "creating the data directory", e))?;
            if let Some(parent) = path.parent().filter(|parent| !parent.as_os_str().is_empty()) {
                files::sync_dir(parent).map_err(|e| Error::io(parent, "syncing the directory", e))?;
            }
        }

        let lock_path = path.join(LOCK_FILE);
        let mut lock = File::options()
            .create(true)
            .truncate(false)
            .write(true)
            .open(&lock_path)
            .map_err(|e| Error::io(&lock_path, "opening", e))?;
        try_lock(&lock, path)?;

        // The process ID is only information for the operator; the lock does the excluding.
        let pid_line = format!("{}\n", std::process::id());
        lock.set_len(0)
            .and_then(|()| lock.write_all(pid_line.as_bytes()))
            .map_err(|e| Error::io(&lock_path, "writing", e))?;

        let lock = Mutex::new(Some(lock));
        Ok(Self { path: path.to_path_buf(), database: Self::database_in(path), lock, opened: Mutex::default() })
    }

    /// Fails if a process holds the lock of the data directory at `path`. Creates nothing.
    pub(crate) fn check_unlocked(path: &Path) -> Result<(), Error> {
        let lock_path = path.join(LOCK_FILE);
        let lock = match File::options().write(true).open(&lock_path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            opened => opened.map_err(|e| Error::io(&lock_path, "opening", e))?,
        };

        try_lock(&lock, path)?;
        // Closing would not release the lock while a child process still has a copy of the descriptor.
        lock.unlock().map_err(|e| Error::io(&lock_path, "unlocking", e))
    }

    /// Fails if the lock file was replaced, and another process has locked the new one.
    pub(crate) fn check_no_other_holder(&self) -> Result<(), Error> {
        let held = self.lock.lock().as_ref().and_then(|lock| lock.metadata().ok()).map(|file| (file.dev(), file.ino()));
        if held == file_id(&self.path.join(LOCK_FILE)).ok() { Ok(()) } else { Self::check_unlocked(&self.path) }
    }

    /// The files in the data directory at `path` that opening it reads and writes. They need not exist.
    pub(crate) fn files_in(path: &Path) -> Vec<PathBuf> {
        let mut files = vec![path.join(LOCK_FILE), path.join(COMMIT_MARK_FILE)];
        files.extend(SUFFIXES.map(|suffix| Self::companion(&Self::database_in(path), suffix)));
        files
    }

    /// Records which files the writer has just opened.
    pub(crate) fn record_opened(&self) {
        *self.opened.lock() = CONTENT_SUFFIXES.map(|suffix| file_id(&Self::companion(&self.database, suffix)).ok());
    }

    /// Fails unless the paths still lead to the files that the writer has open.
    pub(crate) fn check_opened(&self) -> Result<(), Error> {
        let opened = *self.opened.lock();
        for (suffix, opened) in CONTENT_SUFFIXES.into_iter().zip(opened) {
            let path = Self::companion(&self.database, suffix);
            let found = match file_id(&path) {
                Err(error) if error.kind() == ErrorKind::NotFound => None,
                other => Some(other.map_err(|e| Error::io(&path, "looking up", e))?),
            };
            if opened.is_some() && found != opened {
                return Err(Error::Unlinked { path });
            }
        }
        Ok(())
    }

    /// Releases the lock. The database must no longer be in use.
    pub(crate) fn unlock(&self) {
        *self.lock.lock() = None;
    }

    /// The database's file.
    pub(crate) fn database(&self) -> &Path {
        &self.database
    }

    /// A new path at which a restore builds its database. Each gets its own, as an abandoned restore may still be
    /// writing.
    pub(crate) fn new_restore_path(&self) -> PathBuf {
        let number = RESTORES.fetch_add(1, Ordering::Relaxed) + 1;
        self.path.join(format!("{RESTORING}{number}.sqlite3"))
    }

    /// Removes the files of unfinished restores.
    pub(crate) fn remove_unfinished_restores(&self) -> Result<(), Error> {
        let failed = |e| Error::io(&self.path, "listing the data directory", e);
        let mut removed = false;
        for file in std::fs::read_dir(&self.path).map_err(failed)? {
            let file = file.map_err(failed)?;
            if is_restore_file(&file.file_name().to_string_lossy()) {
                let path = file.path();
                removed |= files::remove_if_exists(&path).map_err(|e| Error::io(&path, "removing", e))?;
            }
        }
        if removed { self.sync() } else { Ok(()) }
    }

    /// The path of a companion file of `database`, such as `-wal`, `-shm` or `-journal`.
    pub(crate) fn companion(database: &Path, suffix: &str) -> PathBuf {
        let mut name = database.as_os_str().to_os_string();
        name.push(suffix);
        PathBuf::from(name)
    }

    /// Makes the directory's entries durable.
    pub(crate) fn sync(&self) -> Result<(), Error> {
        files::sync_dir(&self.path).map_err(|e| Error::io(&self.path, "syncing the directory", e))
    }

    /// Removes the database and its companion files.
    pub(crate) fn remove_database(&self) -> Result<(), Error> {
        // The order matters; see `SUFFIXES`.
        for suffix in SUFFIXES {
            let path = Self::companion(&self.database, suffix);
            files::remove_if_exists(&path).map_err(|e| Error::io(&path, "removing", e))?;
        }
        self.sync()
    }

    /// Moves the database and its companion files to another directory on the same file system.
    pub(crate) fn move_database(&self, to: &Path) -> Result<(), Error> {
        for suffix in SUFFIXES {
            let from = Self::companion(&self.database, suffix);
            if let Some(name) = from.file_name()
                && from.exists()
            {
                std::fs::rename(&from, to.join(name)).map_err(|e| Error::io(&from, "moving", e))?;
            }
        }

        files::sync_dir(to).map_err(|e| Error::io(to, "syncing the directory", e))?;
        self.sync()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{LocalDb, OpenOptions};

    #[test]
    fn a_database_is_never_left_without_its_wal() {
        let dir = tempfile::tempdir().expect("a directory");
        let data = dir.path().join("data");
        let quarantine_dir = dir.path().join("aside");
        let open = || {
            let (_writer, _readers, identity) = LocalDb::open(&data, &OpenOptions::new("test")).expect("open");
            identity.incarnation
        };
        let first = open();
        // Simulates a crash just before this file is moved.
        let stop_before = |name: &str| {
            let obstacle = quarantine_dir.join(name);
            std::fs::create_dir_all(&obstacle).expect("a directory");
            assert!(LocalDb::quarantine(&data, &quarantine_dir).is_err());
            std::fs::remove_dir(&obstacle).expect("removed");
        };
        stop_before("db.sqlite3");
        assert!(DataDir::companion(&DataDir::database_in(&data), "-wal").exists());
        assert_eq!(open(), first);
        stop_before("db.sqlite3-wal");
        assert_ne!(open(), first);
    }

    #[test]
    fn a_database_that_its_path_no_longer_leads_to_could_not_be_opened_again() {
        type Fault = fn(&Path) -> std::io::Result<()>;
        let faults: [Fault; 3] = [
            |data| std::fs::remove_dir_all(data),
            |data| std::fs::remove_file(data.join("db.sqlite3-wal")),
            |data| std::fs::write(data.join("new"), "").and(std::fs::rename(data.join("new"), data.join("db.sqlite3"))),
        ];
        for fault in faults {
            let dir = tempfile::tempdir().expect("a directory");
            let data = dir.path().join("data");
            let (_writer, readers, _) = LocalDb::open(&data, &OpenOptions::new("test")).expect("open");
            readers.rehearse_open().expect("in place");

            fault(&data).expect("changed");
            assert!(matches!(readers.rehearse_open(), Err(Error::Unlinked { .. })));
        }
    }

    #[test]
    fn only_leftover_restore_files_are_removed() {
        let dir = tempfile::tempdir().expect("a directory");
        let left = ["restore.sqlite3", "restore-1.sqlite3", "restore-12.sqlite3-journal"];
        let others = ["restore.log", "restore-notes.sqlite3", "restore-1.sqlite3.bak", "db.sqlite3"];
        for name in left.iter().chain(&others) {
            std::fs::write(dir.path().join(name), "x").expect("a file");
        }
        std::fs::create_dir(dir.path().join("restore-here")).expect("a directory");
        DataDir::lock(dir.path()).expect("locked").remove_unfinished_restores().expect("removed");
        assert!(left.iter().all(|name| !dir.path().join(name).exists()));
        assert!(others.iter().chain(&["restore-here"]).all(|name| dir.path().join(name).exists()));
    }
}
