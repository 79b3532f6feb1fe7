//! Estimates how much of the database file given rows occupy, from SQLite's layout of table pages.

use crate::connection::PAGE_BYTES;
use crate::row_codec::Columns;
use crate::row_visitor::runs;
use crate::{Error, Readers};
use netsy_api::ids::Position;

/// The record header and the numeric columns of a typical row.
const COLUMNS_BYTES: u64 = 50;
/// A cell's pointer, length and row ID.
const CELL_BYTES: u64 = 8;
/// What a leaf page has for cells.
const LEAF_BYTES: u64 = PAGE_BYTES - 8;
/// What an overflow page holds.
const OVERFLOW_BYTES: u64 = PAGE_BYTES - 4;
/// The most of a row that stays on its leaf page, and the least if it overflows.
const LOCAL_BYTES_MAX: u64 = PAGE_BYTES - 35;
const LOCAL_BYTES_MIN: u64 = (PAGE_BYTES - 12) * 32 / 255 - 23;

impl Columns<'_> {
    /// The row's overflow pages, and its share of a leaf page that is filled with rows like it.
    pub(crate) fn footprint(&self) -> u64 {
        let bytes = COLUMNS_BYTES + self.key.map_or(0, <[u8]>::len) as u64 + self.value_bytes;
        let local = match bytes {
            ..=LOCAL_BYTES_MAX => bytes,
            _ => Some(LOCAL_BYTES_MIN + (bytes - LOCAL_BYTES_MIN) % OVERFLOW_BYTES)
                .filter(|local| *local <= LOCAL_BYTES_MAX)
                .unwrap_or(LOCAL_BYTES_MIN),
        };
        PAGE_BYTES / (LEAF_BYTES / (local + CELL_BYTES)) + (bytes - local).div_ceil(OVERFLOW_BYTES) * PAGE_BYTES
    }
}

impl Readers {
    /// The estimated bytes of all rows. Reads nothing.
    pub fn footprint(&self) -> u64 {
        self.shared().inventory.read().state.footprint
    }

    /// The number of rows. Reads nothing.
    pub fn row_count(&self) -> u64 {
        self.shared().inventory.read().positions().len()
    }

    /// By how much deleting these rows lowers [`footprint`](Self::footprint). Reads no values of keys.
    pub fn footprint_of(&self, mut rows: Vec<Position>) -> Result<u64, Error> {
        // Callers pass rows in deletion order. Sorting lets one walk read each run of adjacent rows.
        rows.sort_unstable();
        let pooled = self.acquire()?;
        let of_run = |run: &[Position]| {
            self.confirming(|end| {
                let mut bytes = 0;
                self.walk(&pooled, run[0]..=run[run.len() - 1].min(end), false, |row, _| {
                    bytes += row.footprint();
                    Ok(true)
                })?;
                Ok(bytes)
            })
        };
        runs(&rows).map(of_run).sum()
    }
}
