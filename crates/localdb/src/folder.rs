//! The data folder: its files and its lock.

use crate::{Error, files};
use parking_lot::Mutex;
use std::fs::{File, TryLockError};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

pub(crate) const LOCK_FILE: &str = "LOCK";
/// How the names of databases begin that are being built.
const RESTORING: &str = "restore-";
/// Such databases that this process has begun. Not counted by folder: a node that sets its database aside goes on in the same
/// process, and what the one before was building may be given up, and its file removed, after the new one has begun.
static RESTORES: AtomicU64 = AtomicU64::new(0);

/// What the names of the database and of its files end with. The database first: without its log it may be an older one, which
/// opens, too, and forgot what it promised. A log without its database is removed by SQLite when the next one is made.
const BESIDE: [&str; 6] = ["", "-wal", "-shm", "-journal", crate::watermark::SUFFIX, DAMAGE_SUFFIX];
/// The file that marks a database as damaged and says why.
pub(crate) const DAMAGE_SUFFIX: &str = "-damaged";

/// Whether a file is a database that was being built, or what SQLite keeps beside one. Those of earlier builds had no number.
/// Whatever else lies in the folder is not netsy's to remove.
fn is_restoring(name: &str) -> bool {
    let Some((stem, suffix)) = name.split_once(".sqlite3") else { return false };
    let numbered = || stem.strip_prefix(RESTORING).is_some_and(|number| number.parse::<u64>().is_ok());
    BESIDE.contains(&suffix) && (stem == "restore" || numbered())
}

/// The locked data folder.
pub(crate) struct Folder {
    path: PathBuf,
    database: PathBuf,
    /// Held as long as anything of the database is in use; the lock goes with the process, however it ends.
    lock: Mutex<Option<File>>,
}

impl Folder {
    /// Where the database of a data folder is.
    pub(crate) fn database_in(path: &Path) -> PathBuf {
        path.join("db.sqlite3")
    }

    /// Makes the folder if need be and locks it.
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
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(Error::InUse { folder: path.to_path_buf() }),
            Err(TryLockError::Error(e)) => return Err(Error::io(&lock_path, "locking", e)),
        }
        // For the operator's eyes only; the lock itself is what counts.
        let note = format!("{}\n", std::process::id());
        lock.set_len(0)
            .and_then(|()| lock.write_all(note.as_bytes()))
            .map_err(|e| Error::io(&lock_path, "writing", e))?;
        Ok(Self { path: path.to_path_buf(), database: Self::database_in(path), lock: Mutex::new(Some(lock)) })
    }

    /// Nothing of the database is in use any more.
    pub(crate) fn unlock(&self) {
        *self.lock.lock() = None;
    }

    /// The database's file.
    pub(crate) fn database(&self) -> &Path {
        &self.database
    }

    /// The database that a restore builds before it takes the place of the other. Each has a file of its own: one that was
    /// given up may still be written to.
    pub(crate) fn restoring(&self) -> PathBuf {
        let number = RESTORES.fetch_add(1, Ordering::Relaxed) + 1;
        self.path.join(format!("{RESTORING}{number}.sqlite3"))
    }

    /// Removes what restores left that did not come to their end.
    pub(crate) fn remove_restoring(&self) -> Result<(), Error> {
        let failed = |e| Error::io(&self.path, "listing the data directory", e);
        let mut removed = false;
        for file in std::fs::read_dir(&self.path).map_err(failed)? {
            let file = file.map_err(failed)?;
            if is_restoring(&file.file_name().to_string_lossy()) {
                let path = file.path();
                removed |= files::remove_if_there(&path).map_err(|e| Error::io(&path, "removing", e))?;
            }
        }
        if removed { self.sync() } else { Ok(()) }
    }

    /// A file that SQLite keeps beside `database`: `-wal`, `-shm`, `-journal`.
    pub(crate) fn beside(database: &Path, suffix: &str) -> PathBuf {
        let mut name = database.as_os_str().to_os_string();
        name.push(suffix);
        PathBuf::from(name)
    }

    /// Makes created, renamed and removed names durable.
    pub(crate) fn sync(&self) -> Result<(), Error> {
        files::sync_dir(&self.path).map_err(|e| Error::io(&self.path, "syncing the directory", e))
    }

    /// Removes the database and what SQLite keeps beside it.
    pub(crate) fn remove_database(&self) -> Result<(), Error> {
        // In the order in which it is moved.
        for suffix in BESIDE {
            let path = Self::beside(&self.database, suffix);
            files::remove_if_there(&path).map_err(|e| Error::io(&path, "removing", e))?;
        }
        self.sync()
    }

    /// Moves the database and what SQLite keeps beside it into another folder of the same file system.
    pub(crate) fn move_database(&self, to: &Path) -> Result<(), Error> {
        for suffix in BESIDE {
            let from = Self::beside(&self.database, suffix);
            let Some(name) = from.file_name().filter(|_| from.exists()) else { continue };
            std::fs::rename(&from, to.join(name)).map_err(|e| Error::io(&from, "moving", e))?;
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
    fn a_database_is_never_left_without_its_log() {
        let folder = tempfile::tempdir().expect("folder");
        let (data, aside) = (folder.path().join("data"), folder.path().join("aside"));
        let open = || {
            let (_writer, _readers, identity) = LocalDb::open(&data, &OpenOptions::new("test")).expect("open");
            identity.incarnation
        };
        let first = open();
        // As if the process ended before this file was moved.
        let stop_before = |name: &str| {
            let in_the_way = aside.join(name);
            std::fs::create_dir_all(&in_the_way).expect("a folder");
            assert!(LocalDb::set_aside(&data, &aside).is_err());
            std::fs::remove_dir(&in_the_way).expect("removed");
        };
        stop_before("db.sqlite3");
        assert!(Folder::beside(&Folder::database_in(&data), "-wal").exists());
        assert_eq!(open(), first);
        stop_before("db.sqlite3-wal");
        assert_ne!(open(), first);
    }

    #[test]
    fn only_what_a_restore_left_is_removed() {
        let folder = tempfile::tempdir().expect("folder");
        let left = ["restore.sqlite3", "restore-1.sqlite3", "restore-12.sqlite3-journal"];
        let others = ["restore.log", "restore-notes.sqlite3", "restore-1.sqlite3.bak", "db.sqlite3"];
        for name in left.iter().chain(&others) {
            std::fs::write(folder.path().join(name), "x").expect("a file");
        }
        std::fs::create_dir(folder.path().join("restore-here")).expect("a folder");
        Folder::lock(folder.path()).expect("locked").remove_restoring().expect("removed");
        assert!(left.iter().all(|name| !folder.path().join(name).exists()));
        assert!(others.iter().chain(&["restore-here"]).all(|name| folder.path().join(name).exists()));
    }
}
