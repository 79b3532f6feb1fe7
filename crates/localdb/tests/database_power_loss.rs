//! Kills a process while it writes, then discards its unsynced writes, as a power failure would. Every acknowledged
//! commit must survive. Controls that do not sync prove that the simulation loses data.
//!
//! Run with `--features crashfs`. NETSY_POWER_LOSS_ROUNDS sets the kills per test (default 12).

use bytes::Bytes;
use netsy_api::ids::{ChunkSeq, LeaseId, LogIndex, Position, Revision, Term, UnixMillis};
use netsy_api::log::{Entry, Mutation};
use netsy_crashfs::{Loss, drop_unsynced};
use netsy_localdb::{Batch, LocalDb, OpenOptions, Readers, RestoreEnd, RowMutation, Uploaded, Writer};
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

const CHILD: &str = "NETSY_POWER_LOSS_CHILD";
const ABORT_AFTER: &str = "NETSY_POWER_LOSS_ABORT_AFTER";
const RESTORED_ROWS: u64 = 40;
/// Tests that abort the child at successive operations try one operation in this many.
const STRIDE: usize = 3;

fn rounds() -> u64 {
    std::env::var("NETSY_POWER_LOSS_ROUNDS").ok().and_then(|text| text.parse().ok()).unwrap_or(12)
}

/// A deterministic pseudo-random function of `n`.
fn mix(n: u64) -> u64 {
    netsy_fuzz::Random::new(n).number()
}

fn value_of(n: u64, salt: u64) -> Bytes {
    // Long enough to contain the salt.
    let length = 40 + mix(n ^ salt) % 9_000;
    Bytes::from(format!("{n}/{salt}/").into_bytes().into_iter().cycle().take(length as usize).collect::<Vec<_>>())
}

/// Entry `n` begins at position `2 * n - 1` and has two mutations.
fn entry(n: u64, salt: u64) -> (Position, Arc<Entry>) {
    let put = |key: String, value| Mutation::Put {
        key: Bytes::from(key),
        value,
        create_revision: Revision(n as i64 + 1),
        version: 1,
        lease: LeaseId(0),
    };
    let entry = Entry {
        index: LogIndex(n),
        term: Term(1 + n / 500),
        time: UnixMillis(n as i64),
        revision: Revision(n as i64 + 1),
        mutations: vec![put(format!("a{n}"), value_of(n, salt)), put(format!("b{n}"), Bytes::new())],
    };
    (Position(2 * n - 1), Arc::new(entry))
}

fn acknowledge(n: u64) {
    let mut out = std::io::stdout().lock();
    // Ignore pipe errors: the parent is going to kill this process.
    let _ = writeln!(out, "ack {n}");
    let _ = out.flush();
}

fn open(dir: &Path, vfs: bool) -> (Writer, Readers) {
    let mut options = OpenOptions::new("test");
    if vfs {
        netsy_crashfs::enable(dir).expect("enable");
        options.vfs = Some(netsy_crashfs::register().expect("register").to_string());
    }
    // Another test's child, between its fork and its exec, may still hold the lock of a database that is closed here.
    let give_up = Instant::now() + Duration::from_secs(10);
    loop {
        match LocalDb::open(dir, &options) {
            Err(netsy_localdb::Error::InUse { .. }) if Instant::now() < give_up => {
                std::thread::sleep(Duration::from_millis(5));
            }
            opened => {
                let (writer, readers, _) = opened.expect("open");
                return (writer, readers);
            }
        }
    }
}

/// The child process's entry point, which works until it is killed. As an ordinary test it does nothing.
#[test]
fn child() {
    let Ok(what) = std::env::var(CHILD) else { return };
    let (role, dir) = what.split_once(':').expect("role:folder");
    let dir = Path::new(dir);
    match role {
        "commits" => child_commits(dir, u64::MAX),
        "restores" => child_restores(dir, u64::MAX),
        "one-restore" => child_restores(dir, 1),
        "few-commits" => child_commits(dir, 12),
        "full" | "off" => child_plain(dir, role),
        "files" | "files-unsynced" => child_files(dir, role == "files"),
        _ => panic!("{role} is not known"),
    }
}

/// Arranges to abort at a later operation, if the parent requested that.
fn abort_at_crash_point() {
    if let Some(operations) = std::env::var(ABORT_AFTER).ok().and_then(|text| text.parse().ok()) {
        netsy_crashfs::abort_after(operations);
    }
}

fn child_commits(dir: &Path, commits: u64) {
    netsy_crashfs::enable(dir).expect("enable");
    abort_at_crash_point();
    let (mut writer, _readers) = open(dir, true);
    for _ in 0..commits {
        let next = writer.end().index.0 + 1;
        let count = 1 + mix(next) % 4;
        let entries: Vec<_> = (next..next + count).map(|n| entry(n, 0)).collect();
        // Every third entry loses its second row 100 entries later.
        let delete: Vec<_> =
            (next..next + count).filter(|n| n % 3 == 0 && *n > 100).map(|n| Position(2 * (n - 100))).collect();
        let visible_index = Some(LogIndex(next - 1));
        let uploaded = Some(Uploaded { seq: ChunkSeq(next), term: Term(1), index: LogIndex(next - 1) });
        let batch = Batch { entries: &entries, visible_index, uploaded, delete: &delete, ..Batch::default() };
        writer.commit(&batch).expect("commit");
        acknowledge(next + count - 1);
        if mix(next).is_multiple_of(64) {
            writer.vacuum_step(8).expect("vacuum");
        }
    }
}

fn child_restores(dir: &Path, restores: u64) {
    let (mut writer, readers) = open(dir, true);
    let mut salt = generation(&readers);
    abort_at_crash_point();
    for _ in 0..restores {
        salt += 1;
        let mut restore = writer.begin_restore().expect("begin");
        for n in 1..=RESTORED_ROWS / 2 {
            restore.push_entries(&[entry(n, salt)]).expect("entries");
        }
        let end = RestoreEnd { visible_index: LogIndex(RESTORED_ROWS / 2), uploaded: Uploaded::default() };
        writer.finish_restore(restore, &end).expect("finish");
        acknowledge(salt);
    }
}

/// The salt of the restored content: all rows must have the same.
fn generation(readers: &Readers) -> u64 {
    let mut salt = 0;
    let mut rows = 0;
    for row in readers.batch_after(Position(0), usize::MAX, usize::MAX).expect("rows").iter() {
        rows += 1;
        if let RowMutation::Put { value: Some(value), .. } = row.what
            && row.position.0 % 2 == 1
        {
            let text = String::from_utf8_lossy(value);
            let found = text.split('/').nth(1).and_then(|text| text.parse().ok());
            if text.matches('/').count() >= 2
                && let Some(found) = found
            {
                assert!(salt == 0 || salt == found, "row {} is of {found}, others of {salt}", row.position);
                salt = found;
            }
            assert_eq!(value, value_of(row.position.0.div_ceil(2), salt).as_ref());
        }
    }
    assert!(rows == 0 || rows == RESTORED_ROWS, "{rows} rows: neither nothing nor all");
    salt
}

fn child_plain(dir: &Path, synchronous: &str) {
    netsy_crashfs::enable(dir).expect("enable");
    let vfs = netsy_crashfs::register().expect("register");
    let conn = rusqlite::Connection::open_with_flags_and_vfs(dir.join("plain"), Default::default(), vfs).expect("open");
    conn.pragma_update(None, "journal_mode", "WAL").expect("journal_mode");
    conn.pragma_update(None, "synchronous", "FULL").expect("synchronous");
    conn.execute_batch("CREATE TABLE IF NOT EXISTS t (n INTEGER PRIMARY KEY, x)").expect("table");
    netsy_crashfs::files::sync_dir(dir).expect("sync_dir");
    conn.pragma_update(None, "synchronous", synchronous).expect("synchronous");
    let mut n = plain_count(&conn);
    loop {
        n += 1;
        conn.execute("INSERT INTO t VALUES (?1, zeroblob(1000))", [n]).expect("insert");
        acknowledge(n as u64);
    }
}

fn plain_count(conn: &rusqlite::Connection) -> i64 {
    conn.query_row("SELECT count(*) FROM t", [], |row| row.get(0)).expect("count")
}

/// Writes objects as the file store does: under a temporary name, followed by a rename.
fn child_files(dir: &Path, synced: bool) {
    use netsy_crashfs::files::{File, create_dir, rename, sync_dir};
    netsy_crashfs::enable(dir).expect("enable");
    let objects = dir.join("objects");
    if !objects.exists() {
        create_dir(&objects).expect("create_dir");
        sync_dir(dir).expect("sync_dir");
    }
    let mut n = objects_in(&objects);
    loop {
        n += 1;
        let temporary = dir.join(format!("temporary-{n}-{}", std::process::id()));
        let file = File::create_new(&temporary).expect("create");
        file.append(&value_of(n, 1)).expect("write");
        file.append(b"end").expect("write");
        if synced {
            file.sync().expect("sync");
        }
        rename(&temporary, &objects.join(n.to_string())).expect("rename");
        if synced {
            sync_dir(&objects).expect("sync_dir");
        }
        acknowledge(n);
    }
}

fn objects_in(objects: &Path) -> u64 {
    std::fs::read_dir(objects).map_or(0, |items| items.count() as u64)
}

/// Runs a child on the directory, kills it after a delay, and returns its last acknowledgement.
fn run_and_kill(role: &str, dir: &Path, round: u64, acks_min: u64) -> u64 {
    let mut child = Command::new(std::env::current_exe().expect("own path"))
        .args(["--exact", "child", "--nocapture", "--test-threads", "1"])
        .env(CHILD, format!("{role}:{}", dir.display()))
        .stdout(Stdio::piped())
        .spawn()
        .expect("spawn");
    let out = child.stdout.take().expect("stdout");
    // Read on another thread, so that the timed kill can hit any point of the child's work.
    let (first_ack, seen) = std::sync::mpsc::channel();
    let reader = std::thread::spawn(move || {
        let mut last = 0;
        let mut count = 0;
        for line in BufReader::new(out).lines() {
            let Ok(line) = line else { break };
            if let Some(number) = line.strip_prefix("ack ").and_then(|text| text.parse().ok()) {
                last = number;
                count += 1;
                // The receiver only waits for the first few.
                let _ = first_ack.send(count);
            }
        }
        (last, count)
    });
    let deadline = Instant::now() + Duration::from_secs(60);
    while let Ok(count) = seen.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
        if count >= acks_min {
            break;
        }
    }
    std::thread::sleep(Duration::from_micros(mix(round ^ 0x5eed) % 400_000));
    child.kill().expect("kill");
    let status = child.wait().expect("wait");
    let (last, count) = reader.join().expect("reader");
    assert!(status.code().is_none(), "the child ended by itself: {status}");
    assert!(count >= acks_min, "the child acknowledged {count} times only");
    last
}

/// Runs a child that aborts after `operations`, unless it finishes first. Returns its last acknowledgement and whether
/// it finished.
fn run_until(role: &str, dir: &Path, operations: usize) -> (u64, bool) {
    let output = Command::new(std::env::current_exe().expect("own path"))
        .args(["--exact", "child", "--nocapture", "--test-threads", "1"])
        .env(CHILD, format!("{role}:{}", dir.display()))
        .env(ABORT_AFTER, operations.to_string())
        .output()
        .expect("run");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_ne!(
        output.status.code(),
        Some(101),
        "the child found something wrong after {operations} operations: {stderr}"
    );
    let text = String::from_utf8_lossy(&output.stdout);
    let acks = text.lines().filter_map(|line| line.strip_prefix("ack ")).filter_map(|text| text.parse().ok());
    (acks.max().unwrap_or(0), output.status.success())
}

fn loss(round: u64) -> Loss {
    if round.is_multiple_of(2) { Loss::All } else { Loss::Some { seed: round } }
}

fn dir() -> (tempfile::TempDir, PathBuf) {
    let scratch = tempfile::tempdir().expect("a directory");
    let dir = scratch.path().join("data");
    std::fs::create_dir(&dir).expect("a directory");
    (scratch, dir)
}

#[test]
fn no_acknowledged_commit_is_lost() {
    let (_scratch, dir) = dir();
    for round in 0..rounds() {
        let acknowledged = run_and_kill("commits", &dir, round, 1);
        drop_unsynced(&dir, loss(round)).expect("drop");
        check_commits(&dir, acknowledged, &format!("round {round}"));
    }
}

#[test]
fn no_commit_is_lost_at_any_crash_point() {
    for operations in (0..).step_by(STRIDE) {
        // Start with an empty directory each time, to cover the creation of the database.
        let (_scratch, dir) = dir();
        let (acknowledged, ended) = run_until("few-commits", &dir, operations);
        drop_unsynced(&dir, loss(operations as u64)).expect("drop");
        check_commits(&dir, acknowledged, &format!("stopped after {operations} operations"));
        if ended {
            assert!(operations > 40, "the child did only {operations} operations");
            break;
        }
    }
}

/// Checks that every commit of [`child_commits`] through `acknowledged` survived, and that no commit is partial.
fn check_commits(dir: &Path, acknowledged: u64, when: &str) {
    let (writer, readers) = open(dir, false);
    let end = writer.end().index.0;
    assert!(end >= acknowledged, "{when}: {acknowledged} was acknowledged, the log ends at {end}");
    assert!(writer.progress().visible_index.0 + 4 >= acknowledged, "{when}: {:?}", writer.progress());
    assert_eq!(writer.progress().visible_index, writer.progress().uploaded.index);
    assert_eq!(readers.integrity_check().expect("check"), Vec::<String>::new(), "{when}");
    let gone = |position: u64| {
        let by = position / 2 + 100;
        position.is_multiple_of(2) && by.is_multiple_of(3) && by <= end
    };
    let mut expected = 1;
    for row in readers.batch_after(Position(0), usize::MAX, usize::MAX).expect("rows").iter() {
        while gone(expected) {
            expected += 1;
        }
        assert_eq!(row.position.0, expected, "{when}");
        let n = expected.div_ceil(2);
        if let RowMutation::Put { value, .. } = row.what
            && expected % 2 == 1
        {
            assert_eq!(value, Some(value_of(n, 0).as_ref()), "{when}, entry {n}");
        }
        expected += 1;
    }
    assert_eq!(expected, 2 * end + 1, "{when}");
}

#[test]
fn a_restore_is_atomic_at_any_crash_point() {
    let (_scratch, dir) = dir();
    run_until("one-restore", &dir, 1_000_000);
    let mut before = 1;
    for operations in 0.. {
        let (acknowledged, ended) = run_until("one-restore", &dir, operations);
        drop_unsynced(&dir, loss(operations as u64)).expect("drop");
        let (_writer, readers) = open(&dir, false);
        let found = generation(&readers);
        assert!(found >= before.max(acknowledged), "stopped after {operations} operations: {before} became {found}");
        assert_eq!(readers.integrity_check().expect("check"), Vec::<String>::new());
        before = found;
        if ended {
            assert!(operations > 40, "the child did only {operations} operations");
            break;
        }
    }
}

#[test]
fn a_restore_is_atomic_under_random_kills() {
    let (_scratch, dir) = dir();
    for round in 0..rounds() {
        let acknowledged = run_and_kill("restores", &dir, round, u64::from(round == 0));
        drop_unsynced(&dir, loss(round)).expect("drop");
        let (_writer, readers) = open(&dir, false);
        let found = generation(&readers);
        assert!(found >= acknowledged, "round {round}: {acknowledged} was acknowledged, found {found}");
        assert_eq!(readers.integrity_check().expect("check"), Vec::<String>::new(), "round {round}");
    }
}

/// Counts the rounds in which a plain SQLite program lost an acknowledged write.
fn plain_losses(synchronous: &str) -> u64 {
    let (_scratch, dir) = dir();
    let mut lossy = 0;
    for round in 0..rounds().min(12) {
        let acknowledged = run_and_kill(synchronous, &dir, round, 20);
        drop_unsynced(&dir, Loss::All).expect("drop");
        let conn = rusqlite::Connection::open(dir.join("plain")).expect("open");
        lossy += u64::from((plain_count(&conn) as u64) < acknowledged);
    }
    lossy
}

#[test]
fn the_crash_vfs_drops_unsynced_writes() {
    assert_eq!(plain_losses("full"), 0);
    assert!(plain_losses("off") > 0, "a program that never syncs lost nothing: the layer does nothing");
}

fn file_losses(role: &str) -> u64 {
    let (_scratch, dir) = dir();
    let mut lossy = 0;
    for round in 0..rounds().min(12) {
        let acknowledged = run_and_kill(role, &dir, round, 20);
        drop_unsynced(&dir, Loss::All).expect("drop");
        let objects = dir.join("objects");
        let whole = (1..=acknowledged).all(|n| {
            let mut expected = value_of(n, 1).to_vec();
            expected.extend_from_slice(b"end");
            std::fs::read(objects.join(n.to_string())).is_ok_and(|bytes| bytes == expected)
        });
        lossy += u64::from(!whole);
        if !whole {
            // Start the next round without these objects, as the child resumes from those that exist.
            let _ = std::fs::remove_dir_all(&objects);
        }
    }
    lossy
}

#[test]
fn files_keep_what_was_synced_and_lose_the_rest() {
    assert_eq!(file_losses("files"), 0);
    assert!(file_losses("files-unsynced") > 0, "files that were never synced lost nothing: the layer does nothing");
}
