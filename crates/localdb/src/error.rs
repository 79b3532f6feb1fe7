//! Errors. Each message names the thing, the value and the remedy.

use netsy_api::ids::LogIndex;
use std::fmt::Display;
use std::path::{Path, PathBuf};

/// An error of the local database.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Another process has locked the data directory.
    #[error("data directory {} is in use by another process: stop it, or give this node its own directory", folder.display())]
    InUse {
        /// The data directory.
        folder: PathBuf,
    },
    /// A file that the writer has open was deleted, moved or replaced.
    #[error("{} was deleted, moved or replaced, so this node's copy ends with its process: move it back, or restart this node alone, which then loads a new copy", path.display())]
    Unlinked {
        /// Where the file was.
        path: PathBuf,
    },
    /// The database belongs to another cluster (R11).
    #[error("{} belongs to cluster {found:?}, not to {wanted:?}: correct cluster_id, or give this node another data directory", path.display())]
    OtherCluster {
        /// The database.
        path: PathBuf,
        /// The cluster that it was created for.
        found: String,
        /// The cluster it was opened for.
        wanted: String,
    },
    /// The file at the database's path was not created by netsy.
    #[error("{} is not a netsy database ({found}): move it away, or choose another data directory", path.display())]
    Foreign {
        /// The file.
        path: PathBuf,
        /// What it seems to be.
        found: String,
    },
    /// The database was written by a later version.
    #[error("{} has schema version {found}, this binary supports up to {known}: start the newer netsy that wrote it, or move its directory away to load everything from object storage", path.display())]
    NewerSchema {
        /// The database.
        path: PathBuf,
        /// Its `user_version`.
        found: i64,
        /// The newest schema version that this binary supports.
        known: i64,
    },
    /// The disk is full. The call had no effect, and can be retried once there is free space.
    #[error("no space left for {} while {doing}: free space on its file system", path.display())]
    DiskFull {
        /// The database.
        path: PathBuf,
        /// The operation that failed.
        doing: &'static str,
    },
    /// The database is corrupt.
    #[error("{} is damaged: {detail}", path.display())]
    Damaged {
        /// The database.
        path: PathBuf,
        /// What was found.
        detail: String,
    },
    /// Compaction has deleted rows of the requested entries.
    #[error(
        "entry {asked} is no longer complete in the local database, whose complete entries start at {first_whole}: \
         read rows, or load a snapshot"
    )]
    Compacted {
        /// The requested entry.
        asked: LogIndex,
        /// The first entry from which the log is complete.
        first_whole: LogIndex,
    },
    /// The input does not continue the stored log.
    #[error("{what} {given} does not continue the local log, expected {expected}: this is a bug, please report it")]
    NotContiguous {
        /// The field that does not match.
        what: &'static str,
        /// The value given.
        given: u64,
        /// The value expected.
        expected: u64,
    },
    /// A truncation would delete entries that may have been applied (R7, R8).
    #[error(
        "cannot delete entries after {index}, because entries up to {visible} may have been applied: the node must \
         halt; `netsy recover` explains what to do"
    )]
    TruncatesVisible {
        /// The last entry to keep.
        index: LogIndex,
        /// The stored visible index.
        visible: LogIndex,
    },
    /// An argument exceeds its limit.
    #[error("{what} is {given}, at most {max} are allowed in one call: split it")]
    TooMany {
        /// The quantity that is limited.
        what: &'static str,
        /// The value given.
        given: usize,
        /// The limit.
        max: usize,
    },
    /// A SQLite setting that durability depends on did not take effect.
    #[error("{}: PRAGMA {pragma} is {found:?}, expected {wanted:?}: the file system may not support it, use a local one", path.display())]
    Setting {
        /// The database.
        path: PathBuf,
        /// The pragma's name.
        pragma: &'static str,
        /// The value read back.
        found: String,
        /// The value expected.
        wanted: &'static str,
    },
    /// An earlier failure left the disk's state unknown, so all writes are refused.
    #[error("{} accepts no more writes since one failed ({cause}): check the disk, then restart the node", path.display())]
    Stopped {
        /// The database.
        path: PathBuf,
        /// The earlier failure.
        cause: String,
    },
    /// The database was closed because its node has stopped.
    #[error("{} was closed", path.display())]
    Closed {
        /// The database.
        path: PathBuf,
    },
    /// A file system operation failed.
    #[error("{doing} {}: {source}: check the directory's permissions and the disk", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The operation that failed.
        doing: &'static str,
        /// The cause.
        source: std::io::Error,
    },
    /// A SQLite call failed.
    #[error("{doing} {}: {source}: check the disk; PRAGMA integrity_check reports whether the file is intact", path.display())]
    Sqlite {
        /// The database.
        path: PathBuf,
        /// The operation that failed.
        doing: &'static str,
        /// The cause.
        source: rusqlite::Error,
    },
    /// The operating system's random source failed.
    #[error("no random bytes for a new incarnation: {0}")]
    Random(getrandom::Error),
}

impl Error {
    /// Whether the disk is full. The node can report that, and continue once there is free space.
    pub fn is_disk_full(&self) -> bool {
        matches!(self, Error::DiskFull { .. })
    }

    /// Whether another program, such as an operator's `sqlite3`, held a lock until the busy timeout.
    ///
    /// The call had no effect and can be retried.
    pub fn is_busy(&self) -> bool {
        matches!(self, Error::Sqlite { source, .. }
            if source.sqlite_error_code() == Some(rusqlite::ErrorCode::DatabaseBusy))
    }

    /// Whether the error is transient (a full disk or a busy database), so that the call can be retried.
    pub fn is_transient(&self) -> bool {
        self.is_disk_full() || self.is_busy()
    }

    /// Whether the disk failed. Its content is then unknown, even if a later sync succeeds.
    pub(crate) fn is_disk_failure(&self) -> bool {
        use rusqlite::ErrorCode::SystemIoFailure;
        match self {
            Error::Io { .. } | Error::Damaged { .. } | Error::Foreign { .. } => true,
            Error::Sqlite { source, .. } => source.sqlite_error_code() == Some(SystemIoFailure),
            _ => false,
        }
    }

    /// What is wrong with the content of a database that is known to be ours, if that is what this error means.
    pub(crate) fn damage(&self) -> Option<&str> {
        match self {
            Error::Damaged { detail, .. } | Error::Foreign { found: detail, .. } => Some(detail),
            _ => None,
        }
    }

    pub(crate) fn damaged(path: &Path, detail: impl Display) -> Self {
        Error::Damaged { path: path.to_path_buf(), detail: detail.to_string() }
    }

    pub(crate) fn io(path: &Path, doing: &'static str, source: std::io::Error) -> Self {
        if matches!(source.kind(), std::io::ErrorKind::StorageFull | std::io::ErrorKind::QuotaExceeded) {
            return Error::DiskFull { path: path.to_path_buf(), doing };
        }
        Error::Io { path: path.to_path_buf(), doing, source }
    }

    pub(crate) fn sqlite(path: &Path, doing: &'static str, source: rusqlite::Error) -> Self {
        use rusqlite::ErrorCode;
        let path = path.to_path_buf();
        match source.sqlite_error_code() {
            Some(ErrorCode::DiskFull) => Error::DiskFull { path, doing },
            // The statements are fixed, so one that does not compile, or finds no row or the wrong type, has met damage.
            Some(ErrorCode::DatabaseCorrupt | ErrorCode::Unknown) | None => {
                Error::Damaged { path, detail: source.to_string().escape_debug().to_string() }
            }
            Some(ErrorCode::NotADatabase) => Error::Foreign { path, found: "not a SQLite file".to_string() },
            _ => Error::Sqlite { path, doing, source },
        }
    }
}
