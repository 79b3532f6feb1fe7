//! The verdict of running nodes, in the states where an all-clear would be false.

use super::verdict::RestoreState;
use crate::handle::Node;
use crate::lifecycle::settings::NodeSettings;
use crate::lifecycle::start::Opened;
use crate::test_nodes::{alone, buckets, eventually, member, wait_for};
use netsy_api::etcdserverpb::{PutRequest, RangeRequest};
use netsy_bucket::encryption::KeySettings;
use netsy_bucket::encryption::wrapping::LocalKey;
use netsy_bucket::verify::ScrubBudget;
use netsy_bucket::verify::unwrap_check::{Tried, UnwrapCheck};
use netsy_mvcc::WriteRequest;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

const PROMISE: &str = "survives the loss of this node and its disk";

async fn put(node: &Node) {
    node.write(WriteRequest::Put(PutRequest { key: "k".into(), ..PutRequest::default() })).await.expect("a write");
}

fn write_new_key(path: &Path) {
    let (_, text) = LocalKey::generate().expect("a key");
    fs::write(path, text.as_bytes()).expect("written");
}

/// A lone node with two key files.
async fn encrypted(directory: &Path) -> (Node, [PathBuf; 2]) {
    let paths = ["first", "second"].map(|name| directory.join(name));
    let mut names = vec![];
    for path in &paths {
        write_new_key(path);
        names.push(format!("file:{}", path.display()));
    }
    let mut settings = NodeSettings::new(crate::config::tests::config(&directory.join("node")));
    settings.keys = KeySettings::parse(names.iter().map(String::as_str)).expect("names");
    let opened = Opened::with_settings(&settings, buckets(directory).await).await.expect("opens");
    let node = Node::start_on(opened, None).expect("starts");
    node.serving().await.expect("serves");
    put(&node).await;
    (node, paths)
}

/// Runs every check now.
async fn check(node: &Node) -> RestoreState {
    let checker = &node.components.bucket_checker;
    let budget =
        ScrubBudget { objects: usize::MAX, bytes: u64::MAX, time: Duration::from_secs(60), is_rationed: false };
    checker.check_keys(&mut UnwrapCheck::default(), Tried::Each).await;
    checker.check_and_repair(budget, true).await;
    checker.verdict().state
}

#[tokio::test]
async fn the_verdict_follows_the_key_files() {
    let directory = tempfile::tempdir().expect("a directory");
    let (node, [first, second]) = encrypted(directory.path()).await;
    assert_eq!(check(&node).await, RestoreState::Restorable);
    assert_eq!(node.bucket_status().problems(), Vec::<String>::new());

    let key = fs::read(&first).expect("read");
    write_new_key(&first);
    assert_eq!(check(&node).await, RestoreState::Restorable, "the other key works");
    let status = node.bucket_status();
    assert!(status.failing_wrapping_keys == 1 && status.problems()[0].contains("first fails"), "{status:?}");

    let report = node.health_of_nodes(crate::Depth::Machine).await.into_values().next().expect("its own report");
    assert!(matches!(&report.problems[..], [line] if line.starts_with(&status.problems()[0])), "{report:?}");
    assert!(report.conditions.iter().any(|condition| condition.name == "wrapping_key_failing"), "{report:?}");

    fs::remove_file(second).expect("removed");
    assert_eq!(check(&node).await, RestoreState::Unrestorable);
    assert!(!node.survives().expect("a line").contains(PROMISE));
    assert!(node.cluster_status(crate::Depth::Machine).await.bucket.restorable.is_none());

    fs::write(first, key).expect("written");
    assert_eq!(check(&node).await, RestoreState::Restorable);
    assert!(node.survives().expect("a line").contains(PROMISE));
    node.drain().await.expect("one key suffices");
    node.finish().await;
}

#[tokio::test]
async fn the_last_stop_is_incomplete_if_no_wrapping_key_works() {
    let directory = tempfile::tempdir().expect("a directory");
    let (node, paths) = encrypted(directory.path()).await;
    for path in &paths {
        write_new_key(path);
    }
    let undone = node.drain().await.expect_err("the disk is the only readable copy").to_string();
    assert!(undone.contains("needs the wrapping key"), "{undone}");
    node.finish().await;
}

#[tokio::test]
async fn damage_is_not_repaired_until_a_member_could_start() {
    let directory = tempfile::tempdir().expect("a directory");
    let node = alone(directory.path(), |config| config.copies_min = 1).await;
    put(&node).await;
    node.components.driver.wait_uploaded(node.components.state.applied_index()).await.expect("uploaded");
    eventually("a voter", || node.components.registry.manifest().is_some_and(|manifest| !manifest.voters.is_empty()))
        .await;
    let store = directory.path().join("store");
    let registration = store.join("nodes/n.json");
    let aside = directory.path().join("aside");
    fs::rename(&registration, &aside).expect("moved");
    // Keeps the node from writing its registration again in the background.
    fs::create_dir(&registration).expect("a directory");
    fs::remove_file(store.join(netsy_objects::layout::chunk(node.components.local.uploaded().seq))).expect("removed");

    assert_eq!(check(&node).await, RestoreState::Unrestorable);
    let status = node.bucket_status();
    assert_eq!((status.damage.as_deref(), status.repairs), (None, 0), "{status:?}");
    assert!(status.problems()[0].contains("nodes/n.json is missing"), "{status:?}");

    fs::remove_dir(&registration).expect("removed");
    fs::rename(aside, registration).expect("moved back");
    assert_eq!(check(&node).await, RestoreState::Restorable);
    assert_eq!(node.bucket_status().repairs, 1);
    node.finish().await;
}

#[tokio::test]
async fn a_lone_member_that_restarts_does_not_promise_to_survive_its_disk() {
    let directory = tempfile::tempdir().expect("a directory");
    let node = alone(directory.path(), |config| config.copies_min = 1).await;
    put(&node).await;
    node.drain().await.expect("drains");
    // The next process starts with this manifest.
    assert!(node.components.registry.manifest().expect("a manifest").voters.is_empty());
    let line = node.survives().expect("a line");
    assert!(line.contains("losing the disk loses the most recent writes"), "{line}");
    node.finish().await;
}

#[tokio::test]
async fn a_replica_reports_the_verdict_of_the_primary() {
    let directory = tempfile::tempdir().expect("a directory");
    let a = member(directory.path(), "a", buckets(directory.path()).await, |_| ()).await;
    let b = member(directory.path(), "b", buckets(directory.path()).await, |_| ()).await;
    wait_for("the verdict", async || {
        let (primary, replica) = if a.is_primary() { (&a, &b) } else { (&b, &a) };
        check(primary).await;
        let verdict = replica.restorability().await;
        let is_reported = verdict.state == RestoreState::Restorable && !replica.is_primary();
        if is_reported {
            assert!(verdict.age.is_some());
            assert_eq!(replica.bucket_status().verdict.state, RestoreState::Unknown, "it has checked nothing itself");
        }
        is_reported
    })
    .await;
    b.finish().await;
    a.finish().await;
}

#[tokio::test]
async fn the_durability_line_says_that_the_bucket_is_unchecked() {
    let directory = tempfile::tempdir().expect("a directory");
    let node = alone(directory.path(), |_| ()).await;
    put(&node).await;
    let line = |state| node.components.bucket_checker.durability(state).expect("a line");
    assert!(line(RestoreState::Unknown).ends_with("the bucket has not been checked yet"));
    assert!(!line(RestoreState::Restorable).contains("has not been checked"));
    node.finish().await;
}

#[tokio::test]
async fn a_missing_registration_prevents_neither_the_last_stop_nor_a_restore() {
    for is_noticed in [false, true] {
        let directory = tempfile::tempdir().expect("a directory");
        let node = alone(directory.path(), |config| config.copies_min = 1).await;
        put(&node).await;
        eventually("a voter", || {
            node.components.registry.manifest().is_some_and(|manifest| !manifest.voters.is_empty())
        })
        .await;
        fs::remove_file(directory.path().join("store/nodes/n.json")).expect("removed");
        if is_noticed {
            assert_eq!(check(&node).await, RestoreState::Unrestorable);
        }
        node.drain().await.expect("drains");
        node.depart().await.expect("departs");
        node.finish().await;

        let node = alone(directory.path(), |config| config.data_dir = directory.path().join("new")).await;
        let request = RangeRequest { key: "k".into(), ..RangeRequest::default() };
        assert_eq!(node.range(&request).await.expect("a read").kvs.len(), 1);
        node.finish().await;
    }
}

#[tokio::test]
async fn another_nodes_corrupt_registration_keeps_no_cluster_from_being_restored() {
    let directory = tempfile::tempdir().expect("a directory");
    let node = alone(directory.path(), |config| config.copies_min = 1).await;
    put(&node).await;
    eventually("a voter", || node.components.registry.manifest().is_some_and(|manifest| !manifest.voters.is_empty()))
        .await;
    let other = directory.path().join("store/nodes/other.json");
    fs::write(&other, "{").expect("written");
    assert_eq!(check(&node).await, RestoreState::Restorable);
    node.drain().await.expect("the bucket has everything");
    node.finish().await;
    node.release();

    fs::remove_dir_all(directory.path().join("node")).expect("removed");
    let restored = alone(directory.path(), |config| config.copies_min = 1).await;
    assert_eq!(restored.status().keys, 1);
    restored.finish().await;
}
