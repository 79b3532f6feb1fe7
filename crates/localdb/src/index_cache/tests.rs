use super::*;
use crate::{Batch, LocalDb, OpenOptions, Readers, RestoreEnd, ScanOptions, Writer};
use netsy_api::ids::{LeaseId, LogIndex, Revision, Term, UnixMillis};
use netsy_api::log::{AlarmKind, Entry, Mutation, Record};
use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

const FILES: [&str; 2] = ["db.sqlite3-keys", "db.sqlite3-keys-deleted"];

struct Db(Writer, Readers);

impl Db {
    fn open(dir: &Path) -> Self {
        let (writer, readers, _) = LocalDb::open(dir, &OpenOptions::new("c")).expect("open");
        Self(writer, readers)
    }

    /// Appends entries of one row each, of all kinds. The last two stay uncommitted.
    fn append(&mut self, count: u64, term: u64) {
        let end = self.0.end().index.0;
        let entries: Vec<_> = (end + 1..=end + count).map(|n| entry(n, term)).collect();
        let visible_index = Some(LogIndex(end + count - 2));
        self.0.commit(&Batch { entries: &entries, visible_index, ..Batch::default() }).expect("commit");
    }

    fn delete(&mut self, positions: impl IntoIterator<Item = u64>) {
        let delete: Vec<_> = positions.into_iter().map(Position).collect();
        self.0.commit(&Batch { delete: &delete, ..Batch::default() }).expect("delete");
    }

    fn update(&self) {
        while self.1.update_index_cache().expect("update") {}
    }

    /// Checks that a scan equals one of SQLite alone, and returns the last row of the index cache.
    fn checked(&self) -> Option<u64> {
        let mut scanned = Vec::new();
        let yields = AtomicUsize::new(0);
        let count = || _ = yields.fetch_add(1, Ordering::Relaxed);
        let end = self.1.scan(ScanOptions { after_row: Some(&count), ..ScanOptions::default() }, |row| {
            scanned.push(format!("{row:?}"));
            Ok::<_, Error>(())
        });
        assert_eq!((yields.into_inner(), end.expect("scan").rows as usize), (scanned.len(), scanned.len()));

        let stored = self.1.batch_after(Position(0), usize::MAX, usize::MAX).expect("rows");
        let without_value = |mut row: crate::RowMeta<'_>| {
            if let netsy_api::log::RowMutation::Put { value, .. } = &mut row.what {
                *value = None;
            }
            format!("{row:?}")
        };
        assert_eq!(scanned, Vec::from_iter(stored.iter().map(without_value)));
        self.1.shared().index_cache.lock().cursor().map(|cursor| cursor.after.0)
    }
}

fn entry(n: u64, term: u64) -> (Position, Arc<Entry>) {
    let key = format!("key/{}", n * 37 % 120).into();
    let id = LeaseId(i64::MIN + n as i64);
    let revision = Revision(n as i64);
    let mutation = match n % 10 {
        0 => Mutation::Delete { key },
        1 => Mutation::LeaseGrant { id, ttl_seconds: 60 },
        2 => Mutation::LeaseCheckpoint { id, remaining_seconds: 0 },
        3 => Mutation::LeaseRevoke { id },
        4 => Mutation::Compact { revision },
        5 => Mutation::Alarm { member_id: u64::MAX, alarm: AlarmKind::NoSpace, active: true },
        6 => Record { name: b"record", value: &vec![1; n as usize % 3] }.into(),
        _ => Mutation::Put { key, value: vec![2; 5_000].into(), create_revision: revision, version: 1, lease: id },
    };
    let index = LogIndex(n);
    let term = Term(term);
    let time = UnixMillis(1_000 - n as i64);
    (Position(n), Arc::new(Entry { index, term, time, revision, mutations: vec![mutation] }))
}

/// 30 rows, of which 18 are in two frames, and two deletions.
fn sample(dir: &Path, term: u64) -> Db {
    let mut db = Db::open(dir);
    for _ in 0..2 {
        db.append(10, term);
        db.update();
    }
    db.append(10, term);
    db.delete([7, 22, 31]);
    db.delete([1]);
    db
}

#[test]
fn the_index_cache_survives_appends_deletions_truncations_and_restarts() {
    let dir = tempfile::tempdir().expect("a directory");
    let footprint = sample(dir.path(), 1).1.footprint();
    let mut db = Db::open(dir.path());
    assert_eq!((db.checked(), db.1.footprint()), (Some(18), footprint));
    db.update();
    db.0.truncate_after(LogIndex(28)).expect("truncate");
    db.append(5_000, 2);
    db.update();
    db.delete([29, 5_026]);
    assert_eq!(db.checked(), Some(5_026));
    drop(db);
    assert_eq!(Db::open(dir.path()).checked(), Some(5_026));
}

#[test]
fn a_start_does_not_read_the_rows_that_the_index_cache_has_but_a_read_verifies_them() {
    let dir = tempfile::tempdir().expect("a directory");
    sample(dir.path(), 1).0.conn.execute("DELETE FROM rows WHERE position = 8", []).expect("damage");
    let Db(_writer, readers) = Db::open(dir.path());
    assert_eq!(readers.scan(ScanOptions::default(), |_| Ok::<_, Error>(())).expect("scan").rows, 27);
    assert!(matches!(readers.value(Position(8)), Err(Error::Damaged { .. })));
}

#[test]
fn a_deletion_that_never_committed_is_ignored_for_good() {
    let dir = tempfile::tempdir().expect("a directory");
    let db = sample(dir.path(), 1);
    db.1.shared().index_cache.lock().log_deletion(db.0.state.commits + 1, &[Position(8)]);
    drop(db);
    Db::open(dir.path()).append(3, 1);
    assert_eq!(Db::open(dir.path()).checked(), Some(18));
}

#[test]
fn a_deletion_that_was_rolled_back_leaves_the_index_cache_valid() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut db = sample(dir.path(), 1);
    let refuse = "CREATE TEMP TRIGGER refuse BEFORE UPDATE ON progress BEGIN SELECT RAISE(ABORT, 'refused'); END";
    db.0.conn.execute_batch(refuse).expect("a trigger");
    assert!(db.0.commit(&Batch { delete: &[Position(8)], ..Batch::default() }).is_err());
    db.0.conn.execute_batch("DROP TRIGGER refuse").expect("no trigger");
    db.delete([9]);
    drop(db);
    assert_eq!(Db::open(dir.path()).checked(), Some(18));
}

#[test]
fn damaged_torn_and_foreign_files_change_no_result() {
    let [dir, other] = [1, 2].map(|term| {
        let dir = tempfile::tempdir().expect("a directory");
        sample(dir.path(), term);
        dir
    });
    let read = |dir: &Path| FILES.map(|name| fs::read(dir.join(name)).expect("a file"));
    let open_with = |files: [Vec<u8>; 2]| {
        FILES.iter().zip(files).for_each(|(name, bytes)| fs::write(dir.path().join(name), bytes).expect("write"));
        Db::open(dir.path()).checked()
    };
    let intact = read(dir.path());
    assert_eq!(open_with(read(other.path())), None);
    for (file, expected) in [&[Some(0), Some(8)][..], &[None]].into_iter().enumerate() {
        for at in (0..intact[file].len()).step_by(13) {
            let mut flipped = intact.clone();
            let mut torn = intact.clone();
            flipped[file][at] ^= 1;
            torn[file].truncate(at);
            assert!([flipped, torn].map(open_with).iter().all(|last| expected.contains(last)), "file {file} at {at}");
        }
    }
}

#[test]
fn the_files_are_bounded_by_the_rows_that_remain() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut db = Db::open(dir.path());
    db.append(100, 1);
    db.update();
    let bytes = || FILES.map(|name| fs::metadata(dir.path().join(name)).expect("a file").len()).iter().sum::<u64>();
    let first = bytes();
    for round in 0..20 {
        db.append(50, 1);
        db.delete(round * 50 + 1..=round * 50 + 50);
        db.update();
        assert!(bytes() < 3 * first, "{} bytes after {first}", bytes());
    }
    drop(db);
    assert_eq!(Db::open(dir.path()).checked(), Some(1_098));
}

#[test]
fn a_restore_discards_the_index_cache() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut db = sample(dir.path(), 1);
    let mut restore = db.0.begin_restore().expect("begin");
    restore.push_entries(&[entry(1, 2), entry(2, 2)]).expect("entries");
    let end = RestoreEnd { visible_index: LogIndex(2), uploaded: Default::default() };
    db.0.finish_restore(restore, &end).expect("install");
    assert_eq!(db.checked(), None);
    db.update();
    assert_eq!(db.checked(), Some(2));
}

#[test]
fn a_restored_snapshot_brings_its_index_cache_and_an_abandoned_one_leaves_none() {
    let [dir, other] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    let mut db = sample(dir.path(), 1);
    let mut source = sample(other.path(), 2);
    source.append(4_970, 2);
    let rows = source.1.rows_after(Position(0), usize::MAX, usize::MAX).expect("rows");
    let [abandoned, restore] = [(); 2].map(|()| {
        let mut restore = db.0.begin_restore().expect("begin");
        restore.push_rows(&rows).expect("rows");
        restore.end_snapshot(source.0.end(), source.0.state.ledger.runs.clone()).expect("the end");
        restore.push_entries(&[entry(5_001, 2)]).expect("an entry");
        restore
    });
    drop(abandoned);
    let end = RestoreEnd { visible_index: LogIndex(0), uploaded: Default::default() };
    db.0.finish_restore(restore, &end).expect("install");
    let names: Vec<_> = fs::read_dir(dir.path()).expect("list").map(|file| file.expect("a file").file_name()).collect();
    assert!(!format!("{names:?}").contains("restore"), "{names:?}");
    assert_eq!(db.checked(), Some(5_000));
    db.append(9, 2);
    db.delete([8]);
    db.update();
    drop(db);
    assert_eq!(Db::open(dir.path()).checked(), Some(5_008));
}

#[test]
fn migrated_rows_can_be_truncated_and_replaced() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut db = sample(dir.path(), 1);
    crate::migrate::copy(&mut db.0).expect("migrate");
    db.0.truncate_after(LogIndex(28)).expect("truncate");
    db.append(5, 2);
    db.update();
    assert_eq!(db.checked(), Some(31));
}

#[test]
fn the_files_of_format_1_are_used() {
    let dir = tempfile::tempdir().expect("a directory");
    let fixtures = Path::new("tests/fixtures/keys-v1");
    sample(dir.path(), 1);
    for name in FILES {
        if std::env::var_os("NETSY_WRITE_FIXTURES").is_some() && !fixtures.join(name).exists() {
            fs::copy(dir.path().join(name), fixtures.join(name)).expect("a new fixture");
        }
        fs::copy(fixtures.join(name), dir.path().join(name)).expect("the fixture");
    }
    assert_eq!(Db::open(dir.path()).checked(), Some(18));
}
