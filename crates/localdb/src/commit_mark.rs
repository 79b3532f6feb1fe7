//! The commit mark: the newest entry a node knows to be committed, in a small memory-mapped file.
//!
//! The database stores its commit index with the next batch, so after a crash it can lack the last acknowledged writes.
//! A node updates the mark within about a millisecond of a commit. It is never synced: it survives a process crash, and
//! may be stale after power loss. A stale mark is still true, and an invalid one is ignored.
//!
//! The file has two copies of this big-endian record, written in turn so that a crash tears at most one:
//!
//! ```text
//! | index: 8 bytes | term: 8 bytes | check value of index, term and incarnation: 16 bytes |
//! ```

#![allow(unsafe_code, reason = "maps a file into memory")]

use crate::data_dir::COMMIT_MARK_FILE;
use crate::{Batch, Error, Writer};
use memmap2::MmapMut;
use netsy_api::ids::{Incarnation, LogIndex, Term};
use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::sync::atomic::{Ordering, compiler_fence};

const RECORD_BYTES: usize = 32;
const FILE_BYTES: usize = 2 * RECORD_BYTES;
/// Odd, so that different entries have different check values.
const CHECK_FACTOR: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;

/// Records the commit index between database commits. Survives a process crash, but not always a power loss.
pub struct CommitMark {
    map: MmapMut,
    incarnation: Incarnation,
}

impl CommitMark {
    /// Opens the mark in `dir`, the data directory of `db`, and advances the database's visible index to it.
    ///
    /// # Errors
    /// The file cannot be created or mapped, or the database cannot be written.
    pub fn recover(dir: &Path, incarnation: Incarnation, db: &mut Writer) -> Result<Self, Error> {
        let path = dir.join(COMMIT_MARK_FILE);
        let mark = Self { map: map(&path).map_err(|e| Error::io(&path, "mapping", e))?, incarnation };
        if let Some((index, term)) = decode(&mark.map, incarnation) {
            // Replicas can commit an entry before the Primary's own copy is durable. Earlier entries of the same term
            // are then committed too.
            let index = index.min(db.end().index);
            if index > db.progress().visible_index && db.term_at(index) == Some(term) {
                db.commit(&Batch { visible_index: Some(index), ..Batch::default() })?;
            }
        }
        Ok(mark)
    }

    /// Records that the entry at `index`, created in `term`, is committed. May wait for the file system.
    pub fn set(&mut self, index: LogIndex, term: Term) {
        netsy_runtime::serving::assert_may_wait();
        let entry = u128::from(index.0) << 64 | u128::from(term.0);
        let record = [entry.to_be_bytes(), check_value(entry, self.incarnation).to_be_bytes()];
        for copy in self.map.as_chunks_mut::<RECORD_BYTES>().0 {
            copy.copy_from_slice(record.as_flattened());
            compiler_fence(Ordering::SeqCst);
        }
    }

    /// The index that the mark in `dir` records, if it is valid for `incarnation`. Needs no database.
    pub fn read(dir: &Path, incarnation: Incarnation) -> Option<LogIndex> {
        decode(&std::fs::read(dir.join(COMMIT_MARK_FILE)).ok()?, incarnation).map(|(index, _)| index)
    }
}

fn decode(file: &[u8], incarnation: Incarnation) -> Option<(LogIndex, Term)> {
    let (copies, _) = file.as_chunks::<RECORD_BYTES>();
    copies.iter().find_map(|copy| {
        let entry = u128::from_be_bytes(*copy.first_chunk()?);
        let valid = u128::from_be_bytes(*copy.last_chunk()?) == check_value(entry, incarnation);
        valid.then_some((LogIndex((entry >> 64) as u64), Term(entry as u64)))
    })
}

fn check_value(entry: u128, incarnation: Incarnation) -> u128 {
    entry.wrapping_mul(CHECK_FACTOR) ^ incarnation.0
}

fn map(path: &Path) -> io::Result<MmapMut> {
    let mut file = File::options().read(true).write(true).create(true).truncate(false).open(path)?;
    if file.metadata()?.len() != FILE_BYTES as u64 {
        // Allocate the block now: on a full disk, a store into a sparse mapping raises SIGBUS.
        file.write_all(&[0; FILE_BYTES])?;
        file.set_len(FILE_BYTES as u64)?;
    }
    // SAFETY: the open database holds the data directory's lock, so no other node changes or truncates the file.
    unsafe { MmapMut::map_mut(&file) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{LocalDb, OpenOptions};
    use netsy_api::ids::{Position, Revision, UnixMillis};
    use netsy_api::log::{Entry, Mutation};
    use std::sync::Arc;

    /// The visible index that a log of three entries of term 1 recovers from a mark.
    fn recovered(index: u64, term: u64, incarnation: u128, damaged_bytes: &[usize]) -> u64 {
        let dir = tempfile::tempdir().expect("a directory");
        let (mut db, _readers, _) = LocalDb::open(dir.path(), &OpenOptions::new("c")).expect("open");
        let entries = [1, 2, 3].map(|n| {
            let mutations = vec![Mutation::Compact { revision: Revision(1) }];
            let index = LogIndex(n);
            let term = Term(1);
            let time = UnixMillis(0);
            (Position(n), Arc::new(Entry { index, term, time, revision: Revision(1), mutations }))
        });
        db.commit(&Batch { entries: &entries, ..Batch::default() }).expect("commit");
        let mut mark = CommitMark::recover(dir.path(), Incarnation(incarnation), &mut db).expect("create");
        mark.set(LogIndex(index), Term(term));
        for &at in damaged_bytes {
            mark.map[at] ^= 1;
        }
        drop(mark);
        CommitMark::recover(dir.path(), Incarnation(7), &mut db).expect("recover");
        db.progress().visible_index.0
    }

    #[test]
    fn only_a_valid_mark_of_this_log_advances_the_visible_index() {
        assert_eq!(recovered(2, 1, 7, &[]), 2);
        assert_eq!(recovered(9, 1, 7, &[]), 3, "past the end of the log");
        assert_eq!(recovered(2, 2, 7, &[]), 0, "another term");
        assert_eq!(recovered(2, 1, 8, &[]), 0, "another database");
        assert_eq!(recovered(2, 1, 7, &[7]), 2, "one copy is torn");
        assert_eq!(recovered(2, 1, 7, &[7, RECORD_BYTES + 7]), 0, "both copies are damaged");
    }
}
