//! Damage to the files: every read returns what was committed, or an error.

use netsy_api::ids::{LeaseId, LogIndex, Position, Revision, Term, UnixMillis};
use netsy_api::log::{Entry, Mutation, Row};
use netsy_localdb::{Batch, Error, LocalDb, OpenOptions, Readers, Writer};
use rusqlite::Connection;
use std::fs;
use std::path::Path;
use std::sync::Arc;

const DATABASE: &str = "db.sqlite3";
const PAGE: usize = 4096;
const ROWS: u64 = 60;
const DELETED: [Position; 2] = [Position(3), Position(17)];

fn open(dir: &Path) -> Result<(Writer, Readers), Error> {
    LocalDb::open(dir, &OpenOptions::new("test")).map(|(writer, readers, _)| (writer, readers))
}

fn entry(n: u64) -> (Position, Arc<Entry>) {
    let revision = Revision(n as i64 + 1);
    let value = vec![n as u8; if n.is_multiple_of(20) { 9_000 } else { 200 }].into();
    let put = Mutation::Put {
        key: format!("key/{n}").into(),
        value,
        create_revision: revision,
        version: 1,
        lease: LeaseId(0),
    };
    let index = LogIndex(n);
    let term = Term(1 + n / 25);
    (Position(n), Arc::new(Entry { index, term, time: UnixMillis(0), revision, mutations: vec![put] }))
}

fn expected_rows() -> Vec<Row> {
    let rows = (1..=ROWS).map(entry).flat_map(|(at, entry)| entry.rows(at).collect::<Vec<_>>());
    rows.filter(|row| !DELETED.contains(&row.position)).collect()
}

fn commit(dir: &Path, entries: std::ops::RangeInclusive<u64>, delete: &[Position]) -> Vec<u8> {
    let (mut writer, readers) = open(dir).unwrap();
    let promised_term = Some(Term(*entries.end()));
    let entries: Vec<_> = entries.map(entry).collect();
    writer.commit(&Batch { entries: &entries, delete, promised_term, ..Batch::default() }).unwrap();
    drop((writer, readers));
    Connection::open(dir.join(DATABASE)).unwrap().execute_batch("PRAGMA wal_checkpoint(TRUNCATE)").unwrap();
    fs::read(dir.join(DATABASE)).unwrap()
}

/// A closed database, and its file as of an earlier transaction.
fn filled() -> (tempfile::TempDir, Vec<u8>) {
    let dir = tempfile::tempdir().unwrap();
    let earlier = commit(dir.path(), 1..=ROWS / 2, &[]);
    commit(dir.path(), ROWS / 2 + 1..=ROWS, &DELETED);
    (dir, earlier)
}

/// Checks each kind of read on its own. Returns whether all succeeded.
fn reads_are_right(readers: &Readers) -> bool {
    let expected = expected_rows();
    let mut all = readers.rows_after(Position(0), usize::MAX, usize::MAX).map(|rows| assert!(rows == expected)).is_ok();
    for n in 1..=ROWS {
        let row = expected.iter().find(|row| row.position.0 == n);
        let value = row.map(|row| if let Mutation::Put { value, .. } = &row.mutation { value } else { unreachable!() });
        all &= readers.value(Position(n)).map(|found| assert_eq!(found.as_ref(), value)).is_ok();
    }
    let tail = (20..=ROWS).map(entry).map(|(at, entry)| (at, Entry::clone(&entry)));
    all &= readers.entries_from(LogIndex(20), usize::MAX).map(|found| assert!(found.into_iter().eq(tail))).is_ok();
    all & readers.position_of_revision(Revision(18)).map(|found| assert_eq!(found, Some(Position(18)))).is_ok()
}

#[test]
fn a_zeroed_or_stale_page_is_never_misread() {
    let (source, earlier) = filled();
    let intact = fs::read(source.path().join(DATABASE)).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let mut detected = 0;
    let zeroes = [0; PAGE];
    let zeroed = (0..intact.len() / PAGE).map(|page| (page, &zeroes[..]));
    for (case, (page, content)) in zeroed.chain(earlier.chunks(PAGE).enumerate()).enumerate() {
        let mut damaged = intact.clone();
        damaged[page * PAGE..][..PAGE].copy_from_slice(content);
        for while_open in [false, true] {
            let directory = dir.path().join(format!("{case}-{while_open}"));
            fs::create_dir(&directory).unwrap();
            fs::copy(source.path().join("db.sqlite3-commits"), directory.join("db.sqlite3-commits")).unwrap();
            fs::write(directory.join(DATABASE), if while_open { &intact } else { &damaged }).unwrap();
            match open(&directory) {
                Ok((writer, readers)) => {
                    assert_eq!((writer.promised_term(), writer.end().index), (Term(ROWS), LogIndex(ROWS)));
                    fs::write(directory.join(DATABASE), &damaged).unwrap();
                    let served = reads_are_right(&readers);
                    assert_eq!(served, readers.damage().is_none(), "page {page}: a failed read records damage");
                    detected += usize::from(!served);
                }
                Err(Error::Damaged { .. }) => detected += 1,
                Err(other) => panic!("page {page}: {other}"),
            }
            fs::remove_dir_all(&directory).unwrap();
        }
    }
    assert!(detected >= intact.len() / PAGE, "only {detected} cases reached live data");
}

#[test]
fn every_column_is_covered_by_a_checksum() {
    let (source, _) = filled();
    let conn = Connection::open(source.path().join(DATABASE)).unwrap();
    let mut changes = vec!["DELETE FROM rows WHERE position = 5".to_owned(), "DELETE FROM term_runs".to_owned()];
    changes.push("INSERT INTO notes VALUES ('led', x'00')".to_owned());
    for (table, row) in [("rows", "position = 60"), ("identity", "1"), ("progress", "1"), ("term_runs", "term = 3")] {
        let mut columns = conn.prepare("SELECT name, type FROM pragma_table_info(?) WHERE name <> 'one'").unwrap();
        let columns = columns.query_map([table], |column| Ok((column.get(0)?, column.get(1)?))).unwrap();
        changes.extend(columns.map(Result::unwrap).map(|(name, kind): (String, String)| {
            let changed = format!("CAST(iif(substr({name}, 1, 1) = '0', '1', '0') || substr({name}, 2) AS {kind})");
            let changed = if kind == "INTEGER" { format!("{name} + 1") } else { changed };
            format!("UPDATE {table} SET {name} = {changed} WHERE {row}")
        }));
    }
    for change in changes {
        let dir = tempfile::tempdir().unwrap();
        fs::copy(source.path().join(DATABASE), dir.path().join(DATABASE)).unwrap();
        Connection::open(dir.path().join(DATABASE)).unwrap().execute_batch(&change).unwrap();
        match open(dir.path()) {
            Ok((_writer, readers)) => assert!(change.contains(" value =") && !reads_are_right(&readers), "{change}"),
            Err(error) => assert!(matches!(error, Error::Damaged { .. }), "{change}: {error}"),
        }
    }
}

#[test]
fn a_database_that_forgot_commits_is_damaged() {
    let (dir, earlier) = filled();
    fs::write(dir.path().join(DATABASE), earlier).unwrap();
    let error = open(dir.path()).err().unwrap();
    assert!(matches!(&error, Error::Damaged { detail, .. } if detail.contains("write-ahead log")), "{error}");
}

#[test]
fn recorded_damage_outlasts_the_process_but_not_the_database() {
    let (dir, _) = filled();
    open(dir.path()).unwrap().1.report_damage("a wrong digest");
    let error = open(dir.path()).err().unwrap();
    assert!(matches!(&error, Error::Damaged { detail, .. } if detail == "a wrong digest"), "{error}");
    fs::remove_file(dir.path().join(DATABASE)).unwrap();
    assert_eq!(open(dir.path()).unwrap().1.damage(), None);
}

/// The bytes that this thread has passed to `write` and similar calls.
#[cfg(target_os = "linux")]
fn bytes_written() -> u64 {
    let counters = fs::read_to_string("/proc/thread-self/io").unwrap();
    counters.lines().find_map(|line| line.strip_prefix("wchar: ")).unwrap().parse().unwrap()
}

/// After a failed sync, the page cache has a commit that the disk lacks, and the watermark is one commit behind.
#[test]
#[cfg(target_os = "linux")]
fn the_wal_is_written_again_unless_its_last_sync_is_known_to_have_succeeded() {
    let dir = tempfile::tempdir().unwrap();
    let file = |dir: &Path, suffix: &str| dir.join(format!("{DATABASE}{suffix}"));
    let (mut writer, _readers) = open(dir.path()).unwrap();
    let watermarks = [1, 2].map(|n| {
        writer.commit(&Batch { entries: &[entry(n)], ..Batch::default() }).unwrap();
        fs::read(file(dir.path(), "-commits")).unwrap()
    });

    let is_written_again = watermarks.map(|watermark| {
        let restarted = tempfile::tempdir().unwrap();
        fs::copy(file(dir.path(), ""), file(restarted.path(), "")).unwrap();
        let wal_bytes = fs::copy(file(dir.path(), "-wal"), file(restarted.path(), "-wal")).unwrap();
        fs::write(file(restarted.path(), "-commits"), watermark).unwrap();

        let before = bytes_written();
        let (writer, _readers) = open(restarted.path()).unwrap();
        assert_eq!(writer.end().index, LogIndex(2));
        bytes_written() - before >= wal_bytes
    });
    assert_eq!(is_written_again, [true, false]);
}
