//! System records in the local database: they are stored like puts, but are not key changes.

use netsy_api::ids::{LeaseId, LogIndex, Position, Revision, Term, UnixMillis};
use netsy_api::log::{Entry, Mutation, Record};
use netsy_localdb::{Batch, DigestPoint, Error, LocalDb, OpenOptions, Readers, RowMutation, ScanOptions, Writer};
use std::sync::Arc;
use tempfile::TempDir;

/// The rows of `log` that later records replace or delete, and the deletion itself.
const DEAD: [Position; 3] = [Position(1), Position(3), Position(6)];

fn record(name: &str, value: &str) -> Mutation {
    Record { name: name.as_bytes(), value: value.as_bytes() }.into()
}

fn put(key: &'static str, revision: i64) -> Mutation {
    let key = key.into();
    let value = "value".into();
    Mutation::Put { key, value, create_revision: Revision(revision), version: 1, lease: LeaseId(0) }
}

/// One mutation per entry, with the revision after it. Index and position are equal.
fn log(last_value: &str) -> Vec<(i64, Mutation)> {
    vec![
        (1, record("user/a", "first")),
        (2, put("user/a", 2)),
        (2, record("user/b", "other")),
        (3, put("k", 3)),
        (3, record("user/a", last_value)),
        (3, record("user/b", "")),
        (4, put("l", 4)),
        (4, Mutation::Compact { revision: Revision(4) }),
        (5, put("m", 5)),
    ]
}

fn open(directory: &TempDir) -> (Writer, Readers) {
    let (writer, readers, _) = LocalDb::open(directory.path(), &OpenOptions::new("test")).expect("open");
    (writer, readers)
}

fn database(log: Vec<(i64, Mutation)>) -> (TempDir, Writer, Readers) {
    let directory = tempfile::tempdir().expect("a directory");
    let (mut writer, readers) = open(&directory);
    let entry = |(number, (revision, mutation))| {
        let index = LogIndex(number);
        let revision = Revision(revision);
        let mutations = vec![mutation];
        (Position(number), Arc::new(Entry { index, term: Term(1), time: UnixMillis(7), revision, mutations }))
    };
    let entries: Vec<_> = (1..).zip(log).map(entry).collect();
    writer.commit(&Batch { entries: &entries, ..Batch::default() }).expect("commit");
    (directory, writer, readers)
}

#[test]
fn the_integrity_check_accepts_records() {
    let (_directory, _writer, readers) = database(log("second"));
    assert_eq!(readers.integrity_check().expect("check"), Vec::<String>::new());
}

#[test]
fn the_integrity_check_rejects_a_put_that_is_neither_a_key_change_nor_a_record() {
    for change in ["version = 1", "version = -1", "create_revision = 1", "lease = 1"] {
        let (directory, _writer, readers) = database(log("second"));
        let conn = rusqlite::Connection::open(directory.path().join("db.sqlite3")).expect("open");
        conn.execute(&format!("UPDATE rows SET {change} WHERE position = 1"), []).expect("update");
        let expected = ["row 1 (kind 1) has columns that do not belong together"];
        assert_eq!(readers.integrity_check().expect("check"), expected, "{change}");
    }
}

#[test]
fn a_scan_without_values_returns_whole_records() {
    let (directory, writer, readers) = database(log("second"));
    drop((writer, readers));
    let (_writer, readers) = open(&directory);
    let mut others = vec![];
    let mut puts = vec![];
    let scan = readers.scan(ScanOptions::default(), |row| {
        match row.what {
            RowMutation::Other(mutation) => others.push(mutation.clone()),
            RowMutation::Put { value, .. } => puts.push(value.is_some()),
            RowMutation::Delete { .. } => panic!("the log deletes no key"),
        }
        Ok::<_, Error>(())
    });
    scan.expect("scan");
    let expected = log("second").into_iter().map(|(_, mutation)| mutation).filter(|mutation| !mutation.is_key_change());
    assert_eq!(others, expected.collect::<Vec<_>>());
    assert_eq!(puts, [false; 4]);
}

#[test]
fn truncation_restores_the_revision() {
    let (directory, mut writer, mut readers) = database(log("second"));
    for (at, (revision, _)) in log("second").into_iter().enumerate().rev() {
        writer.truncate_after(LogIndex(at as u64 + 1)).expect("truncate");
        assert_eq!(writer.end().revision, Revision(revision), "after entry {}", at + 1);
        let end = writer.end();
        drop((writer, readers));
        (writer, readers) = open(&directory);
        assert_eq!(writer.end(), end);
    }
    writer.truncate_after(LogIndex(0)).expect("truncate");
    assert_eq!(writer.end().revision, Revision(1));
}

#[test]
fn the_state_digest_covers_exactly_the_live_records() {
    let point = DigestPoint { index: LogIndex(9), revision: Revision(5), compact_revision: Revision(4) };
    let digest = |readers: &Readers| {
        let scan = readers.begin_stable_scan(Position(u64::MAX));
        scan.state_digest(point, || true).expect("digest").expect("not interrupted")
    };
    let (_directory, mut writer, readers) = database(log("second"));
    let before = digest(&readers);
    for dead in DEAD {
        writer.commit(&Batch { delete: &[dead], ..Batch::default() }).expect("delete");
        assert_eq!(digest(&readers), before, "without row {dead}");
    }
    let (_other_directory, _other_writer, other) = database(log("different"));
    assert_ne!(digest(&other), before);
    writer.commit(&Batch { delete: &[Position(5)], ..Batch::default() }).expect("delete");
    assert_ne!(digest(&readers), before, "a live record is missing");
}

#[test]
fn truncating_a_revision_bump_restores_the_revision_before_it() {
    let (_directory, mut writer, _readers) = database(vec![(2, put("k", 2))]);
    let bump = Entry::bump(LogIndex(2), Term(1), UnixMillis(0), Revision(2), Revision(900));
    writer.commit(&Batch { entries: &[(Position(2), Arc::new(bump))], ..Batch::default() }).expect("commit");
    assert_eq!(writer.end().revision, Revision(900));
    writer.truncate_after(LogIndex(1)).expect("truncate");
    assert_eq!(writer.end().revision, Revision(2));
}
