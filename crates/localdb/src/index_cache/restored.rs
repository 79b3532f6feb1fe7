//! The index cache of a snapshot that is being restored. It saves reading the new database again for the key index.

use super::format::FrameWriter;
use super::{Extent, Frame, IndexCache, is_worthwhile};
use crate::data_dir::{DataDir, KEYS_SUFFIX};
use crate::row_codec::Columns;
use netsy_api::ids::Position;
use std::path::{Path, PathBuf};

/// An error only abandons the file: the background update builds another, and reports a lasting cause.
pub(crate) struct RestoredKeys {
    path: PathBuf,
    file: Option<FrameWriter>,
    frame: Frame,
    /// The last row in the file.
    last: Position,
}

impl RestoredKeys {
    pub(crate) fn begin(database: &Path) -> Self {
        let path = DataDir::companion(database, KEYS_SUFFIX);
        Self { file: FrameWriter::open(&path, 0).ok(), path, frame: Frame::default(), last: Position(0) }
    }

    /// The row must be committed.
    pub(crate) fn push(&mut self, row: &Columns<'_>, checksum: u64) {
        self.frame.push(row, checksum);
        if self.frame.is_full() {
            self.flush();
        }
    }

    pub(crate) fn flush(&mut self) {
        let frame = std::mem::take(&mut self.frame);
        if frame.rows > 0 {
            self.last = frame.last;
            if self.file.as_mut().is_some_and(|file| file.append(&frame.bytes).is_err()) {
                self.abandon();
            }
        }
    }

    pub(crate) fn abandon(&mut self) {
        self.file = None;
        // The next start removes a file that remains.
        let _ = std::fs::remove_file(&self.path);
    }

    /// Moves the file to `target`, which must have been removed. Call it once its database is in place.
    pub(crate) fn install(&self, target: &mut IndexCache, footprint: u64) {
        let Some(file) = self.file.as_ref().filter(|file| file.end > 0 && is_worthwhile(footprint)) else { return };
        let extent = Extent { last: self.last, rows_bytes: file.end, ..Extent::default() };
        if std::fs::rename(&self.path, &target.paths[0]).and_then(|()| target.open_at(extent)).is_err() {
            target.remove();
        }
    }
}

impl Drop for RestoredKeys {
    fn drop(&mut self) {
        self.abandon();
    }
}
