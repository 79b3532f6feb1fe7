//! The file provider: conformance, several processes, and what it refuses.

use crate::common;
use crate::timing::{ignore_stalls, wait_for};

use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use common::sim_fs::SimFs;
use common::{Effort, Versions};
use netsy_objects::{Bucket, BucketConfig, CreateOutcome, ErrorKind, SwapOutcome, open, open_over};

const CHILD_DIR: &str = "NETSY_TEST_COUNTER_FOLDER";
const PROCESSES: usize = 4;
const STEPS: usize = 100;

async fn bucket(path: &std::path::Path) -> std::sync::Arc<dyn Bucket> {
    open(&BucketConfig::file(path)).await.unwrap().data
}

#[tokio::test(flavor = "multi_thread")]
async fn conforms() {
    let dir = tempfile::tempdir().unwrap();
    common::conforms(bucket(dir.path()).await, Effort::FULL, Versions::Unique).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn conforms_below_a_prefix() {
    let dir = tempfile::tempdir().unwrap();
    let config = BucketConfig { key_prefix: "team/one".into(), ..BucketConfig::file(dir.path().join("new/folder")) };
    let buckets = open(&config).await.unwrap();
    common::conforms(buckets.data, Effort { listed_keys: 50, race_rounds: 5, ..Effort::FULL }, Versions::Unique).await;
    assert!(dir.path().join("new/folder/team/one/s/one").exists());
}

#[tokio::test]
async fn an_emptied_directory_takes_writes_again() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("store");
    let config = BucketConfig { key_prefix: "prod".into(), ..BucketConfig::file(&path) };
    let bucket = open(&config).await.unwrap().data;
    let deletions: [&[&str]; 4] = [&[], &["prod", ".netsy"], &["prod", ".netsy/locks"], &[""]];
    for deleted in deletions {
        for name in deleted {
            std::fs::remove_dir_all(path.join(name)).unwrap();
        }
        std::fs::create_dir_all(&path).unwrap();

        let CreateOutcome::Created(version) = bucket.create("log/1", "first".into()).await.unwrap() else { panic!() };
        let swapped = bucket.swap("log/1", Some(&version), "second".into()).await.unwrap();
        assert!(matches!(swapped, SwapOutcome::Swapped(_)));
    }
}

#[tokio::test]
async fn nothing_is_written_where_the_directory_has_been() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("store");
    let elsewhere = dir.path().join("elsewhere");
    let bucket = bucket(&path).await;

    // As after an unmount, the store still exists, and its path leads to nothing or to an empty directory.
    std::fs::rename(&path, &elsewhere).unwrap();
    assert!(bucket.create("log/1", "x".into()).await.unwrap_err().is_retryable());
    std::fs::create_dir(&path).unwrap();
    assert!(bucket.create("log/1", "x".into()).await.unwrap_err().reason.contains("mount it again"));
    assert_eq!(path.read_dir().unwrap().count(), 0);

    std::fs::rename(&elsewhere, &path).unwrap();
    bucket.create("log/1", "x".into()).await.unwrap();
}

/// Does nothing unless another test runs it as a child process.
#[tokio::test]
async fn child_counts() {
    let Some(directory) = std::env::var_os(CHILD_DIR) else { return };
    let bucket = bucket(directory.as_ref()).await;
    let me = std::process::id();
    for step in 0..STEPS {
        while !common::increment(&*bucket, "counter", &format!("{me}.{step}")).await {}
        // Append as the protocol does: each number is taken exactly once.
        let mut number = 1;
        while bucket.create(&format!("log/{number:020}"), Bytes::from(me.to_string())).await.unwrap()
            == CreateOutcome::Exists
        {
            number += 1;
        }
    }
}

#[tokio::test]
async fn several_processes_lose_no_update() {
    let dir = tempfile::tempdir().unwrap();
    let bucket = bucket(dir.path()).await;
    bucket.create("counter", Bytes::from_static(b"0 start")).await.unwrap();
    let children: Vec<_> = (0..PROCESSES)
        .map(|_| {
            Command::new(std::env::current_exe().unwrap())
                .args(["--exact", "file_provider::child_counts"])
                .env(CHILD_DIR, dir.path())
                .stdout(Stdio::null())
                .spawn()
                .unwrap()
        })
        .collect();
    for mut child in children {
        assert!(child.wait().unwrap().success());
    }
    assert_eq!(common::count(&*bucket, "counter").await, PROCESSES * STEPS);
    let log = bucket.list("log/", None, usize::MAX).await.unwrap();
    assert_eq!(log.len(), PROCESSES * STEPS);
}

/// A writer that is killed at any moment leaves only complete objects, and nothing that blocks others.
#[tokio::test]
async fn killed_writers_leave_complete_objects_and_no_temporary_files() {
    let dir = tempfile::tempdir().unwrap();
    let watching = bucket(dir.path()).await;
    watching.create("counter", Bytes::from_static(b"0 start")).await.unwrap();
    let log_length = async || watching.list("log/", None, usize::MAX).await.unwrap().len();
    for round in 0..=20 {
        let before = log_length().await;
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "file_provider::child_counts"])
            .env(CHILD_DIR, dir.path())
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        // The delay starts at the child's first write, so that a slow machine also kills it while it writes.
        let has_written_or_exited = async || child.try_wait().unwrap().is_some() || log_length().await != before;
        wait_for("the child's first write", has_written_or_exited).await;
        std::thread::sleep(Duration::from_millis(3 * round));
        child.kill().unwrap();
        child.wait().unwrap();
        common::count(&*watching, "counter").await;
    }
    // The log is dense, and every object in it is complete.
    let log = watching.list("log/", None, usize::MAX).await.unwrap();
    for (n, object) in log.iter().enumerate() {
        assert_eq!(object.key, format!("log/{:020}", n + 1));
        assert!(object.size > 0);
    }
    assert!(log.len() > 20, "the children did nothing");
    // The killed processes' locks were released.
    assert!(common::increment(&*watching, "counter", "after").await);
    // The next open removes the temporary files of the killed processes.
    drop(watching);
    // On a busy machine, a killed process may hold its lock a little longer.
    wait_for("the removal of the dead processes' temporary files", async || {
        let _again = bucket(dir.path()).await;
        std::fs::read_dir(dir.path().join(".netsy/tmp")).unwrap().count() == 1
    })
    .await;
}

/// A reader syncs an object that is visible but not yet durable before acting on it.
#[tokio::test]
async fn accessing_a_pending_object_makes_it_durable() {
    let dir = tempfile::tempdir().unwrap();
    let bucket = bucket(dir.path()).await;
    let file = dir.path().join("x/one");
    let mode = || std::fs::metadata(&file).unwrap().mode() & 0o777;
    let pend = || std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o400)).unwrap();
    bucket.create("x/one", Bytes::from_static(b"1")).await.unwrap();
    assert_eq!(mode(), 0o600);
    pend();
    bucket.get("x/one").await.unwrap();
    assert_eq!(mode(), 0o600, "get");
    pend();
    assert_eq!(bucket.create("x/one", Bytes::new()).await.unwrap(), CreateOutcome::Exists);
    assert_eq!(mode(), 0o600, "create");
    pend();
    bucket.download("x/one").await.unwrap();
    assert_eq!(mode(), 0o600, "download");
}

#[tokio::test]
async fn versions_do_not_repeat_after_a_deletion() {
    let dir = tempfile::tempdir().unwrap();
    let bucket = bucket(dir.path()).await;
    let mut seen = std::collections::HashSet::new();
    for _ in 0..300 {
        let CreateOutcome::Created(version) = bucket.create("same", Bytes::from_static(b"same")).await.unwrap() else {
            panic!("exists")
        };
        assert!(seen.insert(version), "a version was repeated");
        bucket.delete("same").await.unwrap();
    }
}

/// Each version is later than the last, even if the clock stops or goes back.
#[tokio::test]
async fn versions_do_not_depend_on_the_clock() {
    let dir = tempfile::tempdir().unwrap();
    let bucket = bucket(dir.path()).await;
    bucket.create("k", Bytes::from_static(b"0")).await.unwrap();
    let future = std::time::SystemTime::now() + Duration::from_secs(1_000_000);
    std::fs::File::open(dir.path().join("k")).unwrap().set_modified(future).unwrap();
    let mut version = bucket.get("k").await.unwrap().unwrap().version;
    for _ in 0..10 {
        let SwapOutcome::Swapped(next) = bucket.swap("k", Some(&version), Bytes::from_static(b"0")).await.unwrap()
        else {
            panic!("conflict")
        };
        assert_ne!(next, version);
        assert!(std::fs::metadata(dir.path().join("k")).unwrap().modified().unwrap() > future);
        version = next;
    }
}

#[tokio::test]
async fn a_cached_read_sees_what_another_handle_wrote() {
    let dir = tempfile::tempdir().unwrap();
    let one = bucket(dir.path()).await;
    let two = bucket(dir.path()).await;
    one.create("cluster.json", Bytes::from_static(b"0 x")).await.unwrap();
    for n in 0..50 {
        assert_eq!(common::count(&*one, "cluster.json").await, n);
        assert!(common::increment(&*two, "cluster.json", "y").await);
    }
    one.delete("cluster.json").await.unwrap();
    assert!(two.get("cluster.json").await.unwrap().is_none());
    assert!(one.get("cluster.json").await.unwrap().is_none());
}

#[tokio::test]
async fn links_that_lead_outside_are_not_followed() {
    let dir = tempfile::tempdir().unwrap();
    let outside = tempfile::tempdir().unwrap();
    std::fs::write(outside.path().join("secret"), "secret").unwrap();
    let bucket = bucket(dir.path()).await;
    symlink(outside.path().join("secret"), dir.path().join("link")).unwrap();
    symlink(outside.path(), dir.path().join("folder")).unwrap();
    let e = bucket.get("link").await.unwrap_err();
    assert_eq!(e.kind, ErrorKind::Refused, "{e}");
    let e = bucket.create("folder/new", Bytes::from_static(b"x")).await.unwrap_err();
    assert_eq!(e.kind, ErrorKind::Refused, "{e}");
    assert!(!outside.path().join("new").exists());
    let e = bucket.get("folder/secret").await.unwrap_err();
    assert_eq!(e.kind, ErrorKind::Refused, "{e}");
    assert!(bucket.list("", None, 10).await.unwrap().is_empty());
}

#[tokio::test]
async fn an_unusable_directory_is_refused_with_the_reason() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("file");
    std::fs::write(&file, "").unwrap();
    for (path, expected_text) in
        [(file.join("below"), "below"), (file.clone(), "file"), (std::path::PathBuf::new(), "storage.path is empty")]
    {
        let e = open(&BucketConfig::file(&path)).await.unwrap_err();
        assert!(e.to_string().contains(expected_text), "{e}");
    }
    let config = BucketConfig { key_prefix: "../up".into(), ..BucketConfig::file(dir.path()) };
    assert!(open(&config).await.unwrap_err().to_string().contains("storage.key_prefix"));
}

/// Files that an operator copies in, such as `bootstrap.netsy`, are ordinary objects.
#[tokio::test]
async fn files_put_there_by_hand_are_objects() {
    let dir = tempfile::tempdir().unwrap();
    let bucket = bucket(dir.path()).await;
    std::fs::write(dir.path().join("bootstrap.netsy"), "by hand").unwrap();
    let found = bucket.get("bootstrap.netsy").await.unwrap().unwrap();
    assert_eq!(&found.bytes[..], b"by hand");
    assert!(matches!(
        bucket.swap("bootstrap.netsy", Some(&found.version), Bytes::from_static(b"new")).await.unwrap(),
        SwapOutcome::Swapped(_)
    ));
    // The file holds exactly the object's bytes, so other tools can read and copy it.
    assert_eq!(std::fs::read(dir.path().join("bootstrap.netsy")).unwrap(), b"new");
}

/// Otherwise a write would be retried beside its first attempt, and a read restarted, forever.
#[tokio::test]
async fn the_timeout_grows_with_the_object_size() {
    ignore_stalls();
    let dir = tempfile::tempdir().unwrap();
    let config = BucketConfig { timeout: Duration::from_millis(300), ..BucketConfig::file(dir.path()) };
    let disk = SimFs::new().slow(Duration::from_millis(10));
    let bucket = open_over(&config, Arc::new(disk)).await.unwrap().data;
    // 64 pieces.
    let bytes = Bytes::from(vec![7; 4 << 20]);
    assert!(matches!(bucket.create("large", bytes.clone()).await.unwrap(), CreateOutcome::Created(_)));
    assert!(bucket.get("large").await.unwrap().unwrap().bytes == bytes);
}
