//! The file provider under power loss.
//!
//! The power is cut before each file operation of a short history, with several random outcomes for unsynced data.
//! Whatever was acknowledged or observed must survive, and no object may be torn.

use crate::common;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use common::sim_fs::SimFs;
use netsy_objects::fs_ops::FsOps;
use netsy_objects::{Bucket, BucketConfig, CreateOutcome, SwapOutcome, open_over};
use parking_lot::Mutex;

const KEYS: [&str; 5] = ["cluster.json", "log/1", "log/2", "nodes/a/deep.json", "part/y"];
/// The keys that the history also deletes.
const DELETED: [&str; 2] = ["nodes/a/deep.json", "part/y"];
const SEEDS_PER_CUT: u64 = 6;

async fn bucket(fs: &SimFs, config: &BucketConfig) -> Option<Arc<dyn Bucket>> {
    Some(open_over(config, Arc::new(fs.clone())).await.ok()?.data)
}

/// The acknowledged state of each key: its body, or `None` if it was deleted.
type Acknowledged = BTreeMap<&'static str, Option<&'static str>>;

/// Runs every kind of write. Stops at the first failure and returns its key.
async fn history(b: &dyn Bucket, promised: &Mutex<Acknowledged>) -> Option<&'static str> {
    let promise = |key, body| promised.lock().insert(key, body);
    for (key, body) in
        [("cluster.json", "c1"), ("log/1", "l1"), ("log/2", "l2"), ("nodes/a/deep.json", "n1"), ("part/y", "y1")]
    {
        let Ok(CreateOutcome::Created(_)) = b.create(key, Bytes::from_static(body.as_bytes())).await else {
            return Some(key);
        };
        promise(key, Some(body));
    }
    for body in ["c2", "c3"] {
        let Ok(Some(found)) = b.get("cluster.json").await else { return Some("cluster.json") };
        let swapped = b.swap("cluster.json", Some(&found.version), Bytes::from_static(body.as_bytes())).await;
        let Ok(SwapOutcome::Swapped(_)) = swapped else { return Some("cluster.json") };
        promise("cluster.json", Some(body));
    }
    // This empties a directory, which is removed too.
    if b.delete("nodes/a/deep.json").await.is_err() {
        return Some("nodes/a/deep.json");
    }
    promise("nodes/a/deep.json", None);
    if b.delete("part/y").await.is_err() {
        return Some("part/y");
    }
    promise("part/y", None);
    // The directory is recreated.
    let Ok(CreateOutcome::Created(_)) = b.create("nodes/a/deep.json", Bytes::from_static(b"n2")).await else {
        return Some("nodes/a/deep.json");
    };
    promise("nodes/a/deep.json", Some("n2"));
    None
}

fn bodies(key: &str) -> &'static [&'static str] {
    match key {
        "cluster.json" => &["c1", "c2", "c3"],
        "log/1" => &["l1"],
        "log/2" => &["l2"],
        "nodes/a/deep.json" => &["n1", "n2"],
        _ => &["y1"],
    }
}

async fn contents(b: &dyn Bucket) -> BTreeMap<&'static str, Option<Bytes>> {
    let mut all = BTreeMap::new();
    for key in KEYS {
        all.insert(key, b.get(key).await.expect("a read after the power came back").map(|o| o.bytes));
    }
    all
}

/// How another process observes the store just before the power fails.
#[derive(Clone, Copy, Debug)]
enum Observation {
    Get,
    List,
    Create,
}

/// Returns the history's number of operations, if it finished before the cut.
async fn run(cut: u64, observation: Observation) -> Option<u64> {
    let dir = tempfile::tempdir().unwrap();
    let config = BucketConfig::file(dir.path());
    let fs = SimFs::new();
    // The observer opens the store first.
    let observer = bucket(&fs.bystander(), &config).await.unwrap();
    let seen: Arc<Mutex<Vec<&'static str>>> = Arc::default();
    {
        let seen = Arc::clone(&seen);
        let runtime = tokio::runtime::Handle::current();
        let disk = fs.bystander();
        let root = dir.path().to_path_buf();
        fs.cut_before(cut, move || {
            let looking = async move {
                for key in KEYS {
                    let there = match observation {
                        Observation::Get => observer.get(key).await.unwrap().is_some(),
                        Observation::List => observer.list("", None, 100).await.unwrap().iter().any(|l| l.key == key),
                        // Only for existing keys, as the create would otherwise write one.
                        Observation::Create => {
                            disk.stat(&root.join(key)).is_ok_and(|s| s.is_file)
                                && observer.create(key, Bytes::new()).await.unwrap() == CreateOutcome::Exists
                        }
                    };
                    if there {
                        seen.lock().push(key);
                    }
                }
            };
            // On its own thread, because the hook may run inside a task.
            std::thread::spawn(move || runtime.block_on(looking)).join().unwrap();
        });
    }
    let promised = Mutex::new(Acknowledged::new());
    let failed = match bucket(&fs, &config).await {
        Some(b) => history(&*b, &promised).await,
        None => Some("(opening)"),
    };
    let promised = promised.into_inner();
    for seed in 0..SEEDS_PER_CUT {
        let after = fs.after_power_cut(cut * SEEDS_PER_CUT + seed);
        let b = bucket(&after, &config).await.expect("opening after the power came back");
        let found = contents(&*b).await;
        for key in KEYS {
            let body = found[key].as_deref().map(|b| std::str::from_utf8(b).unwrap());
            let case = format!("cut before operation {cut}, luck {seed}, {observation:?}: {key} is {body:?}");
            // An object that exists is complete.
            assert!(body.is_none_or(|b| bodies(key).contains(&b)), "torn: {case}");
            if failed != Some(key) {
                assert_eq!(body, promised.get(key).copied().flatten(), "not as acknowledged: {case}");
            } else if let Some(Some(last)) = promised.get(key) {
                // A write was in flight: the old body, the new one or a deletion are all valid.
                assert!(body.is_none_or(|b| b >= *last), "older than acknowledged: {case}");
                assert!(body.is_some() || DELETED.contains(&key), "gone: {case}");
            }
            // An observed write must be as durable as an acknowledged one.
            assert!(!seen.lock().contains(&key) || body.is_some() || DELETED.contains(&key), "seen, then gone: {case}");
        }
        // The store accepts writes again, despite the dead writer's temporary files.
        let more = seed > 0 || history_goes_on(&*b).await;
        assert!(more, "cut before operation {cut}, luck {seed}: the store does not work any more");
    }
    failed.is_none().then(|| fs.operations())
}

async fn history_goes_on(b: &dyn Bucket) -> bool {
    let promised = Mutex::new(Acknowledged::new());
    b.delete_many(&KEYS.map(String::from)).await.unwrap();
    history(b, &promised).await.is_none()
}

#[tokio::test(flavor = "multi_thread")]
async fn power_loss_at_any_operation_loses_nothing_acknowledged() {
    for observation in [Observation::Get, Observation::List, Observation::Create] {
        let mut cut = 0;
        let operations = loop {
            if let Some(operations) = run(cut, observation).await {
                break operations;
            }
            cut += 1;
        };
        assert!(cut > 60, "only {cut} cuts in {operations} operations");
    }
}

/// This bounds how long a small sync on the same disk has to wait.
#[tokio::test]
async fn large_objects_are_synced_incrementally() {
    const MIB: usize = 1 << 20;
    let dir = tempfile::tempdir().unwrap();
    let fs = SimFs::new();
    let bucket = bucket(&fs, &BucketConfig::file(dir.path())).await.expect("a bucket");
    let body = Bytes::from(vec![7; 4 * MIB]);
    assert!(matches!(bucket.create("log/1", body.clone()).await, Ok(CreateOutcome::Created(_))));
    assert!(fs.unsynced_max() <= MIB / 2, "{} bytes at once", fs.unsynced_max());
}

#[tokio::test]
async fn a_repeated_delete_is_durable() {
    let dir = tempfile::tempdir().unwrap();
    let config = BucketConfig::file(dir.path());
    let fs = SimFs::new();
    let before = bucket(&fs, &config).await.expect("a bucket");
    for key in ["log/1", "log/2"] {
        before.create(key, Bytes::from_static(b"chunk")).await.expect("created");
    }

    // The first attempt got this far.
    fs.remove(&dir.path().join("log/1")).expect("removed");
    before.delete("log/1").await.expect("deleted");

    for seed in 0..SEEDS_PER_CUT * 4 {
        let after = bucket(&fs.after_power_cut(seed), &config).await.expect("a bucket");
        assert!(after.get("log/1").await.expect("read").is_none(), "seed {seed}");
    }
}
