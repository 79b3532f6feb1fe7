//! The index cache: a sequential copy of a large database's rows without their values, so that a start reads only keys.
//!
//! It is a cache, and is never synced. Committed rows are appended in the background, and a second file logs each deletion
//! before it commits. A start reads both, and the newer rows from the database. It uses them only if their checksums add
//! up to the database's row digest, which a stale, damaged or foreign file fails.

mod format;
mod restored;
#[cfg(test)]
mod tests;

use crate::Error;
use crate::data_dir::{DELETED_KEYS_SUFFIX, DataDir, KEYS_SUFFIX};
use crate::inventory::Tally;
use crate::row_codec::Columns;
use format::{FrameReader, FrameWriter, RowCodec, decode_deletion, encode_deletion};
use netsy_api::ids::Position;
use netsy_runtime::simulation::limit;
pub(crate) use restored::RestoredKeys;
use roaring::RoaringTreemap;
use std::io;
use std::path::{Path, PathBuf};

/// A frame is full at this many rows or bytes.
const FRAME_ROWS_MAX: usize = 4_096;
const FRAME_BYTES_MAX: usize = 256 << 10;
/// A smaller database has no index cache: verifying all its rows takes a fraction of a second.
const DATABASE_BYTES_MIN: u64 = if cfg!(test) { 0 } else { 64 << 20 };

/// Whether a database of this size should have an index cache.
pub(crate) fn is_worthwhile(footprint: u64) -> bool {
    footprint > limit(DATABASE_BYTES_MIN, 4 << 10)
}

/// How much of the two files is valid.
#[derive(Clone, Copy, Default)]
pub(crate) struct Extent {
    /// The last row.
    pub last: Position,
    rows_bytes: u64,
    deletions_bytes: u64,
    deleted: u64,
}

/// Adds up the rows that the index cache of `database` has after `commits` transactions. Changes nothing.
pub(crate) fn tally(database: &Path, commits: u64) -> Option<(Tally, Extent)> {
    let open = |suffix| FrameReader::open(&DataDir::companion(database, suffix)).ok();
    let mut rows = KeyReader(open(KEYS_SUFFIX)?);
    let mut deletions = open(DELETED_KEYS_SUFFIX)?;
    let mut tally = Tally::default();
    let mut extent = Extent::default();
    let mut deleted = RoaringTreemap::new();
    loop {
        extent.deletions_bytes = deletions.end;
        // A crash can leave a deletion that never committed.
        match deletions.next().and_then(decode_deletion).filter(|(needs, _)| *needs <= commits) {
            Some((_, positions)) => deleted.extend(positions),
            None => break,
        }
    }
    let Ok(last) = rows.for_each(|row, checksum| {
        if !deleted.contains(row.head.position.0) {
            tally.add(row, checksum);
        }
        Ok::<_, !>(())
    });
    Some((tally, Extent { last, rows_bytes: rows.0.end, deleted: deleted.len(), ..extent }))
}

/// Reads the index cache, including the rows that were deleted since.
pub(crate) struct KeyReader(FrameReader);

impl KeyReader {
    /// Calls `each` with the rows and their checksums. Returns the position after which the database must be read.
    pub(crate) fn for_each<E>(
        &mut self,
        mut each: impl FnMut(&Columns<'_>, u64) -> Result<(), E>,
    ) -> Result<Position, E> {
        let mut last = Position(0);
        while let Some(mut bytes) = self.0.next() {
            let mut codec = RowCodec::default();
            while let Some((row, checksum)) = codec.decode(&mut bytes) {
                last = row.head.position;
                each(&row, checksum)?;
            }
        }
        Ok(last)
    }
}

/// Rows on their way into the index cache.
#[derive(Default)]
pub(crate) struct Frame {
    codec: RowCodec,
    bytes: Vec<u8>,
    rows: usize,
    last: Position,
}

impl Frame {
    pub(crate) fn push(&mut self, row: &Columns<'_>, checksum: u64) {
        self.codec.encode(row, checksum, &mut self.bytes);
        self.rows += 1;
        self.last = row.head.position;
    }

    pub(crate) fn is_full(&self) -> bool {
        self.rows >= FRAME_ROWS_MAX || self.bytes.len() >= FRAME_BYTES_MAX
    }
}

/// Writes the two files. After any error it removes them.
pub(crate) struct IndexCache {
    paths: [PathBuf; 2],
    open: Option<Open>,
    /// Counts the removals, so that rows which were read before one are not appended after it.
    generation: u64,
}

struct Open {
    rows: FrameWriter,
    deletions: FrameWriter,
    last: Position,
    deleted: u64,
}

/// Where the next frame goes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Cursor {
    pub after: Position,
    generation: u64,
}

impl IndexCache {
    /// Continues the files after their `verified` part, or removes them if there is none.
    pub(crate) fn resume(database: &Path, verified: Option<Extent>) -> Self {
        let paths = [KEYS_SUFFIX, DELETED_KEYS_SUFFIX].map(|suffix| DataDir::companion(database, suffix));
        let mut file = Self { paths, open: None, generation: 0 };
        if verified.is_none_or(|extent| file.open_at(extent).is_err()) {
            file.remove();
        }
        file
    }

    fn open_at(&mut self, Extent { last, rows_bytes, deletions_bytes, deleted }: Extent) -> io::Result<()> {
        let rows = FrameWriter::open(&self.paths[0], rows_bytes)?;
        self.open = Some(Open { rows, deletions: FrameWriter::open(&self.paths[1], deletions_bytes)?, last, deleted });
        Ok(())
    }

    /// Creates empty files if there are none. No deletion may be in progress, because it would not be logged.
    pub(crate) fn create(&mut self) -> Result<(), Error> {
        if self.open.is_some() { Ok(()) } else { self.open_at(Extent::default()).map_err(|error| self.failed(error)) }
    }

    /// Returns the open files, because closing a large one that was removed takes long.
    pub(crate) fn remove(&mut self) -> impl Sized + use<> {
        for path in &self.paths {
            // A file that remains is verified before any use.
            let _ = std::fs::remove_file(path);
        }
        self.generation += 1;
        self.open.take()
    }

    /// `None` if there is no index cache.
    pub(crate) fn cursor(&self) -> Option<Cursor> {
        self.open.as_ref().map(|open| Cursor { after: open.last, generation: self.generation })
    }

    /// The number of logged deletions.
    pub(crate) fn deleted(&self) -> u64 {
        self.open.as_ref().map_or(0, |open| open.deleted)
    }

    pub(crate) fn reader(&self) -> Option<KeyReader> {
        self.open.as_ref().and_then(|_| FrameReader::open(&self.paths[0]).ok()).map(KeyReader)
    }

    /// Appends `frame`, unless the file has changed since `cursor`.
    pub(crate) fn append(&mut self, cursor: Cursor, frame: &Frame) -> Result<(), Error> {
        let file_has_changed = self.cursor() != Some(cursor);
        if file_has_changed || frame.rows == 0 {
            return Ok(());
        }

        let Some(open) = self.open.as_mut() else { return Ok(()) };
        open.last = frame.last;
        open.rows.append(&frame.bytes).map_err(|error| self.failed(error))
    }

    /// Call it before transaction number `commits` commits, and [`undo_deletion`](Self::undo_deletion) if that fails.
    pub(crate) fn log_deletion(&mut self, commits: u64, positions: &[Position]) {
        let Some(open) = &mut self.open else { return };
        open.deleted += positions.len() as u64;
        if open.deletions.append(&encode_deletion(commits, positions)).is_err() {
            // The next update reports a lasting cause.
            self.remove();
        }
    }

    pub(crate) fn undo_deletion(&mut self, positions: &[Position]) {
        let Some(open) = &mut self.open else { return };
        open.deleted -= positions.len() as u64;
        if open.deletions.remove_last().is_err() {
            self.remove();
        }
    }

    fn failed(&mut self, error: io::Error) -> Error {
        self.remove();
        Error::io(&self.paths[0], "writing", error)
    }
}
