//! What can go wrong, with the thing, the value and the remedy.

use netsy_api::ids::LogIndex;
use std::path::{Path, PathBuf};

/// An error of the local database.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Another process works on the folder.
    #[error("data directory {} is in use by another process: stop it, or give this node its own directory", folder.display())]
    InUse {
        /// The data folder.
        folder: PathBuf,
    },
    /// The database belongs to another cluster (R11).
    #[error("{} belongs to cluster {found:?}, not to {wanted:?}: correct cluster_id, or give this node another data directory", path.display())]
    OtherCluster {
        /// The database.
        path: PathBuf,
        /// The cluster it was made for.
        found: String,
        /// The cluster it was opened for.
        wanted: String,
    },
    /// A file of that name which netsy did not make.
    #[error("{} is not a netsy database ({found}): move it away, or choose another data directory", path.display())]
    Foreign {
        /// The file.
        path: PathBuf,
        /// What it seems to be.
        found: String,
    },
    /// Made by a later version.
    #[error("{} has schema version {found}, this binary supports up to {known}: start the newer netsy that wrote it, or move its directory away to load everything from object storage", path.display())]
    NewerSchema {
        /// The database.
        path: PathBuf,
        /// Its `user_version`.
        found: i64,
        /// Ours.
        known: i64,
    },
    /// No space is left; nothing of the call was kept and the call may be repeated once there is space.
    #[error("no space left for {} while {doing}: free space on its file system", path.display())]
    DiskFull {
        /// The database.
        path: PathBuf,
        /// What was going on.
        doing: &'static str,
    },
    /// The content cannot be right.
    #[error("{} is damaged: {detail}", path.display())]
    Damaged {
        /// The database.
        path: PathBuf,
        /// What was found.
        detail: String,
    },
    /// Entries that were asked for have lost rows to compaction.
    #[error(
        "entry {asked} is no longer complete in the local database, whose complete entries start at {first_whole}: \
         read rows, or load a snapshot"
    )]
    Compacted {
        /// The entry asked for.
        asked: LogIndex,
        /// The first entry that can be had.
        first_whole: LogIndex,
    },
    /// What was given does not continue what is stored.
    #[error("{what} {given} does not continue the local log, expected {expected}: this is a bug, please report it")]
    NotContiguous {
        /// Which number.
        what: &'static str,
        /// The value given.
        given: u64,
        /// The value that would have fitted.
        expected: u64,
    },
    /// Entries that may have been shown would be deleted (R7, R8).
    #[error(
        "cannot delete entries after {index}, because entries up to {visible} may have been applied: the node must \
         halt; `netsy recover` explains what to do"
    )]
    TruncatesVisible {
        /// The last entry that was to stay.
        index: LogIndex,
        /// The stored visible index.
        visible: LogIndex,
    },
    /// An argument beyond its bound.
    #[error("{what} is {given}, at most {max} are allowed in one call: split it")]
    TooMany {
        /// What there is too much of.
        what: &'static str,
        /// How much was given.
        given: usize,
        /// The bound.
        max: usize,
    },
    /// SQLite would not promise durability.
    #[error("{}: PRAGMA {pragma} is {found:?}, expected {wanted:?}: the file system may not support it, use a local one", path.display())]
    Setting {
        /// The database.
        path: PathBuf,
        /// Which setting.
        pragma: &'static str,
        /// What it reads back as.
        found: String,
        /// What was set.
        wanted: &'static str,
    },
    /// A write failed earlier in a way after which the disk cannot be believed; nothing is written any more.
    #[error("{} accepts no more writes since one failed ({cause}): check the disk, then restart the node", path.display())]
    Stopped {
        /// The database.
        path: PathBuf,
        /// The failure.
        cause: String,
    },
    /// It is not read any more, as its node has ended.
    #[error("{} was closed", path.display())]
    Closed {
        /// The database.
        path: PathBuf,
    },
    /// The file system said no.
    #[error("{doing} {}: {source}: check the directory's permissions and the disk", path.display())]
    Io {
        /// The file or folder.
        path: PathBuf,
        /// What was going on.
        doing: &'static str,
        /// The cause.
        source: std::io::Error,
    },
    /// SQLite said no.
    #[error("{doing} {}: {source}: check the disk; PRAGMA integrity_check reports whether the file is intact", path.display())]
    Sqlite {
        /// The database.
        path: PathBuf,
        /// What was going on.
        doing: &'static str,
        /// The cause.
        source: rusqlite::Error,
    },
    /// The system gave no random bytes.
    #[error("no random bytes for a new incarnation: {0}")]
    Random(getrandom::Error),
}

impl Error {
    /// Whether the disk is full, so that the node can say so and go on once there is space.
    pub fn is_disk_full(&self) -> bool {
        matches!(self, Error::DiskFull { .. })
    }

    /// Whether another program, such as an operator's `sqlite3`, kept the database from being changed for seconds. Nothing of the
    /// call was kept, and it may be repeated.
    pub fn is_busy(&self) -> bool {
        matches!(self, Error::Sqlite { source, .. }
            if source.sqlite_error_code() == Some(rusqlite::ErrorCode::DatabaseBusy))
    }

    /// Whether the call may be repeated until it succeeds: there is no room, or another program is in the way.
    pub fn may_pass(&self) -> bool {
        self.is_disk_full() || self.is_busy()
    }

    /// Whether the disk failed: what it has cannot be known then, and a later sync that succeeds does not tell.
    pub(crate) fn is_of_disk(&self) -> bool {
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

    pub(crate) fn damaged(path: &Path, detail: impl Into<String>) -> Self {
        Error::Damaged { path: path.to_path_buf(), detail: detail.into() }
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
