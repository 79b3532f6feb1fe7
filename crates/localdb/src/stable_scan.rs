//! A long read of all rows that does not block their deletion.
//!
//! A read transaction of that length would keep the WAL from being reset. Instead, the caller passes rows to
//! [`Readers::preserve`] before it deletes them. Those that a scan has yet to reach are copied to a scratch database, and the
//! scan merges the two.

use crate::connection::{self, Role};
use crate::damage::Damage;
use crate::row_codec::{Columns, INSERT, RowHead, insert_row};
use crate::row_visitor::visit_rows;
use crate::scan_state::{Progress, RowLost, ScanState, Scratch};
use crate::{Error, Readers, schema};
use netsy_api::ids::Position;
use netsy_api::log::Row;
use parking_lot::Mutex;
use std::sync::Arc;

/// Reads the rows that existed when it began, in order. Clones share their position.
#[derive(Clone)]
pub struct StableScan {
    readers: Readers,
    state: Arc<ScanState>,
}

impl Readers {
    /// Begins a scan of the rows before `end`. No deletion may be between [`preserve`](Self::preserve) and its commit.
    pub fn begin_stable_scan(&self, end: Position) -> StableScan {
        let last = Position(end.0.saturating_sub(1)).min(self.shared().inventory.read().state.end.position);
        let progress = Mutex::new(Progress { after: Position(0), scratch: Ok(None) });
        let scan = Arc::new(ScanState { last, progress });
        let mut scans = self.shared().scans.lock();
        scans.retain(|scan| scan.strong_count() > 0);
        scans.push(Arc::downgrade(&scan));
        StableScan { readers: self.clone(), state: scan }
    }

    /// Whether [`preserve`](Self::preserve) has anything to do.
    pub fn has_stable_scans(&self) -> bool {
        self.shared().scans.lock().iter().any(|scan| scan.strong_count() > 0)
    }

    /// Keeps these rows for the running scans; they may be deleted afterwards. If that fails, or without `has_space` on the
    /// disk, a scan that needs them fails instead of the deletion.
    pub fn preserve(&self, positions: &[Position], has_space: bool) {
        let scans: Vec<_> = self.shared().scans.lock().iter().filter_map(std::sync::Weak::upgrade).collect();
        for scan in scans {
            let mut progress = scan.progress.lock();
            let Progress { after, scratch: Ok(scratch) } = &mut *progress else { continue };
            let mut ahead: Vec<_> = positions.iter().copied().filter(|at| *at > *after && *at <= scan.last).collect();
            ahead.sort_unstable();
            if ahead.is_empty() {
                continue;
            }
            if !has_space {
                progress.scratch = Err(RowLost::NoSpace);
            } else if let Err(error) = self.copy_rows(&ahead, scratch) {
                progress.scratch = Err(RowLost::NotCopied(error));
            }
        }
    }

    fn copy_rows(&self, positions: &[Position], scratch: &mut Option<Scratch>) -> Result<(), Error> {
        let Scratch { conn, path } = match scratch {
            Some(scratch) => scratch,
            none => {
                let path = self.shared().dir.new_restore_path();
                let scratch = none.insert(Scratch { conn: connection::open(&path, None, Role::Builder)?, path });
                schema::create(&scratch.conn, &scratch.path)?;
                scratch
            }
        };
        let failed = |e| Error::sqlite(path, "copying compacted rows to", e);
        let transaction = conn.unchecked_transaction().map_err(failed)?;
        let mut insert = conn.prepare_cached(&INSERT.replacen("INSERT", "REPLACE", 1)).map_err(failed)?;
        for &at in positions {
            let found = self.rows_after(Position(at.0 - 1), 1, usize::MAX)?;
            if let Some(row) = found.first().filter(|row| row.position == at) {
                insert_row(&mut insert, &Columns::of(RowHead::of(row), &row.mutation)).map_err(failed)?;
            }
        }
        transaction.commit().map_err(failed)
    }
}

impl StableScan {
    /// The next rows, about `rows_max` of them or `bytes_max` bytes of keys and values. Empty at the end.
    pub fn next_rows(&self, rows_max: usize, bytes_max: usize) -> Result<Vec<Row>, Error> {
        self.next(rows_max, Some(bytes_max), |row, _| row.to_row())
    }

    /// Decodes the next rows with their checksums. Reads values only with `value_bytes_max`.
    pub(crate) fn next<T>(
        &self,
        rows_max: usize,
        value_bytes_max: Option<usize>,
        decode: impl Fn(&Columns<'_>, u64) -> Result<T, Damage>,
    ) -> Result<Vec<T>, Error> {
        let readers = &self.readers;
        let ScanState { last, progress } = &*self.state;
        let with_values = value_bytes_max.is_some();

        // Adds a row to a page and returns whether the page has space for another.
        let add = |page: &mut Page<T>, row: &Columns<'_>, checksum| {
            page.rows.push((row.head.position, decode(row, checksum)?));
            page.bytes += row.value_bytes as usize + row.key.map_or(0, <[u8]>::len);
            Ok(page.rows.len() < rows_max && value_bytes_max.is_none_or(|max| page.bytes < max))
        };

        let first = progress.lock().after.next();
        let (mut page, mut covered) = {
            let pooled = readers.acquire()?;
            readers.confirming(|end| {
                let mut page = Page::new();
                let through = end.min(*last);
                let covered =
                    readers.walk(&pooled, first..=through, with_values, |row, sum| add(&mut page, row, sum))?;
                Ok((page, covered))
            })?
        };

        // A row that the read above missed was copied before it was deleted, so it is in the scratch database by now.
        let mut progress = progress.lock();
        let lost = |why: &RowLost| Error::io(readers.path(), "scanning", std::io::Error::other(why.to_string()));
        if let Some(Scratch { conn, .. }) = progress.scratch.as_ref().map_err(lost)? {
            let mut deleted = Page::new();

            // If the deleted rows fill a page first, the range that this call covers ends there.
            let mut read_deleted = || -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
                let visited = visit_rows(conn, first.0 as i64..=covered.0 as i64, with_values, |row, checksum| {
                    let has_space = add(&mut deleted, row, checksum)?;
                    if !has_space {
                        covered = row.head.position;
                    }
                    Ok(has_space)
                });
                Ok(visited??)
            };
            read_deleted().map_err(|error| lost(&RowLost::Unreadable(error)))?;

            page.rows.append(&mut deleted.rows);
            page.rows.retain(|(at, _)| *at <= covered);
            page.rows.sort_by_key(|(at, _)| *at);
            // A row that was copied and not deleted yet is in both.
            page.rows.dedup_by_key(|(at, _)| *at);
        }

        progress.after = progress.after.max(covered);
        Ok(page.rows.into_iter().map(|(_, row)| row).collect())
    }
}

struct Page<T> {
    rows: Vec<(Position, T)>,
    bytes: usize,
}

impl<T> Page<T> {
    fn new() -> Self {
        Self { rows: Vec::new(), bytes: 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Batch, LocalDb, OpenOptions};
    use netsy_api::ids::{LeaseId, LogIndex, Revision, Term, UnixMillis};
    use netsy_api::log::{Entry, Mutation};

    #[test]
    fn a_scan_returns_the_rows_that_were_deleted_under_it() {
        let dir = tempfile::tempdir().expect("directory");
        let (mut writer, readers, _) = LocalDb::open(dir.path(), &OpenOptions::new("c")).expect("open");
        let entry = |n: u64| {
            let key = n.to_string().into();
            let value = vec![n as u8; 5_000].into();
            let revision = Revision(n as i64 + 1);
            let mutations =
                vec![Mutation::Put { key, value, create_revision: revision, version: 1, lease: LeaseId(0) }];
            (
                Position(n),
                Arc::new(Entry { index: LogIndex(n), term: Term(1), time: UnixMillis(0), revision, mutations }),
            )
        };
        let entries: Vec<_> = (1..=100).map(entry).collect();
        writer.commit(&Batch { entries: &entries, ..Batch::default() }).expect("commit");
        let expected = readers.rows_after(Position(0), 90, usize::MAX).expect("rows");
        let scan = readers.begin_stable_scan(Position(91));
        let mut scanned = scan.next_rows(7, usize::MAX).expect("rows");
        // Behind the scan, ahead of it, its last row, and past its end. Row 20 is copied but stays.
        let delete: Vec<_> = [3, 8, 90, 95].into_iter().chain(30..70).map(Position).collect();
        readers.preserve(&[Position(20)], true);
        readers.preserve(&delete, true);
        writer.commit(&Batch { delete: &delete, ..Batch::default() }).expect("delete");
        loop {
            let rows = scan.next_rows(7, usize::MAX).expect("rows");
            assert!(rows.len() <= 14, "{} rows", rows.len());
            if rows.is_empty() {
                break;
            }
            scanned.extend(rows);
        }
        assert_eq!(scanned, expected);
        let files = || std::fs::read_dir(dir.path()).expect("listing").count();
        let before = files();
        drop(scan);
        assert_eq!((files(), readers.has_stable_scans()), (before - 1, false));
        let scan = readers.begin_stable_scan(Position(91));
        readers.preserve(&[Position(20)], false);
        assert!(scan.next_rows(7, usize::MAX).is_err(), "a row may be missing");
    }
}
