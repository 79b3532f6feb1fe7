//! The position of a stable scan, and the deleted rows that are kept for it.

use crate::{Error, files};
use netsy_api::ids::Position;
use parking_lot::Mutex;
use rusqlite::Connection;
use std::path::PathBuf;

pub(crate) struct ScanState {
    pub last: Position,
    pub progress: Mutex<Progress>,
}

pub(crate) struct Progress {
    /// Rows through this one have been returned.
    pub after: Position,
    pub scratch: Result<Option<Scratch>, RowLost>,
}

/// Why a deleted row is lost to a scan.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RowLost {
    #[error("the disk has no space for copies of compacted rows")]
    NoSpace,
    #[error(transparent)]
    NotCopied(Error),
    #[error("the copies of compacted rows are unreadable: {0}")]
    Unreadable(Box<dyn std::error::Error + Send + Sync>),
}

/// Copies of deleted rows. It is named like a restore's database, so the next start removes it after a crash.
pub(crate) struct Scratch {
    pub conn: Connection,
    pub path: PathBuf,
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let path = std::mem::take(&mut self.path);
        netsy_runtime::serving::run_elsewhere(move || drop(files::remove_if_exists(&path)));
    }
}
