//! Unusable objects in the bucket: the node logs one error that names the object, and recovers once it is repaired.

use crate::stores::setup::{Setting, server};
use netsy_e2e::{Server, eventually, logged, netsy_only, ops, served};
use netsy_fakestore::{Calls, Dialect, FakeStore, Fault, FaultKind, Op};

const READINESS: &str = "/readyz/storage";
const SETTING: Setting = Setting { prefix: "wrong", quorum: 0, snapshot_records: 1_000_000 };

/// Waits until the store has received `more` further calls of this kind.
async fn called(store: &FakeStore, calls: &Calls, more: u64) {
    let begun = store.calls(calls);
    eventually("further calls", || store.calls(calls) >= begun + more).await;
}

fn lines(server: &Server, holding: &str) -> usize {
    let count = |level: &str, log: &str| log.lines().filter(|l| l.contains(level) && l.contains(holding)).count();
    let log = server.log_since_start();
    count("WARN", &log) + count("ERROR", &log)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bucket_that_cannot_be_restored_from() {
    netsy_only!();
    let store = FakeStore::start(Dialect::S3).await.expect("the fake starts");
    let mut server = server(Dialect::S3, &store.endpoint(), SETTING);
    server.start_again().await;
    let at = server.client().await.put("a", "1").await;
    server.kill();
    server.wipe_local_database();
    let last = store.keys().into_iter().filter(|key| key.contains("/log/")).max().expect("a chunk");
    let whole = store.object(&last).expect("a chunk");
    let mut damaged = whole.to_vec();
    damaged[whole.len() / 2] ^= 1;
    store.put_object(&last, damaged);
    server.spawn();
    let name = last.rsplit('/').next().expect("a name");
    let response = served(&server, 60, READINESS, name).await;
    assert!(response.contains("[-]storage failed: object storage: "), "{response}");
    // Each attempt reads the chunk twice.
    called(&store, &Calls::new(Op::Get, &last), 4).await;
    assert_eq!(lines(&server, name), 1, "{}", server.log_tail());
    store.put_object(&last, whole);
    server.await_ready().await;
    logged(&server, 60, &["has recovered"]).await;
    assert_eq!(server.client().await.put("a", "2").await, at + 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_lock_or_manifest_is_reported_once() {
    netsy_only!();
    let store = FakeStore::start(Dialect::S3).await.expect("the fake starts");
    let mut server = server(Dialect::S3, &store.endpoint(), SETTING);
    server.start_again().await;
    for name in ["elector.json", "cluster.json"] {
        let key = store.keys().into_iter().find(|key| key.ends_with(name)).expect("it is there");
        let whole = store.object(&key).expect("it is there");
        store.put_object(&key, "{ no");
        let response = served(&server, 60, READINESS, name).await;
        assert!(response.contains("[-]storage failed: object storage: "), "{response}");
        called(&store, &Calls::new(Op::Get, &key), 2).await;
        assert_eq!(lines(&server, name), 1, "{}", server.log_tail());
        store.put_object(&key, whole);
        served(&server, 60, READINESS, "200 OK").await;
    }
    server.client().await.put("a", "1").await;
}

/// A manifest recreated by a node with a cluster's data would name that node as the only voter.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_data_does_not_recreate_a_missing_manifest() {
    netsy_only!();
    let store = FakeStore::start(Dialect::S3).await.expect("the fake starts");
    let mut server = server(Dialect::S3, &store.endpoint(), SETTING);
    server.start_again().await;
    let at = server.client().await.put("a", "1").await;
    let key = store.keys().into_iter().find(|key| key.ends_with("cluster.json")).expect("it is there");
    let whole = store.object(&key).expect("it is there");
    for restarted in [false, true] {
        if restarted {
            server.kill();
        }
        store.remove_object(&key);
        if restarted {
            server.spawn();
        }
        let response = served(&server, 60, READINESS, "cluster.json is missing, but").await;
        assert!(response.contains("[-]storage failed: object storage: "), "{response}");
        if !restarted {
            let recover = ["recover", "--lost", "gone", "--endpoints", server.address()];
            let refused = server.command(&recover).expect_err("nothing says who votes");
            assert!(refused.contains("if it was deleted, put it back"), "{refused}");
        }
        called(&store, &Calls::new(Op::Get, &key), 2).await;
        assert!(store.object(&key).is_none(), "another cluster was made; it printed:\n{}", server.log_tail());
        store.put_object(&key, whole.clone());
        served(&server, 60, READINESS, "200 OK").await;
    }
    server.await_ready().await;
    assert_eq!(server.client().await.put("a", "2").await, at + 1);
}

/// The procedure in docs/disasters.md for a permanently lost manifest.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_data_recreates_the_manifest_from_the_log() {
    netsy_only!();
    let store = FakeStore::start(Dialect::S3).await.expect("the fake starts");
    let mut server = server(Dialect::S3, &store.endpoint(), SETTING);
    let mut at = 0;
    // Each start begins a new term.
    for value in ["1", "2", "3", "4", "5"] {
        server.start_again().await;
        at = server.client().await.put("a", value).await;
        server.kill();
    }
    let key = store.keys().into_iter().find(|key| key.ends_with("cluster.json")).expect("it is there");
    let term = || -> u64 {
        let manifest = store.object(&key).expect("it is there");
        let manifest: serde_json::Value = serde_json::from_slice(&manifest).expect("JSON");
        manifest["term"].as_u64().expect("a term")
    };
    let before = term();
    store.remove_object(&key);
    server.wipe_local_database();
    server.start_again().await;
    let client = server.client().await;
    assert_eq!(client.get("a").await.expect("a").value, "5");
    assert_eq!(client.put("a", "6").await, at + 1);
    // R1: terms are never reused.
    assert!(term() > before, "term {} after {before}", term());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_storage_outage_and_its_end_are_each_logged_once() {
    netsy_only!();
    let store = FakeStore::start(Dialect::S3).await.expect("the fake starts");
    let mut server = server(Dialect::S3, &store.endpoint(), SETTING);
    server.start_again().await;
    let client = server.client().await;
    client.put("a", "1").await;
    for op in [Op::Put, Op::Get, Op::List] {
        store.inject(Fault::new(Calls::new(op, "*"), FaultKind::StatusBefore(503)));
    }
    // This write blocks on its upload.
    let write = tokio::spawn(async move { client.try_put(ops::put("a", "2")).await });
    logged(&server, 60, &["object log", "requests have failed for ", "503"]).await;
    store.clear_faults();
    logged(&server, 60, &["object log", "responding again"]).await;
    // The write may have timed out.
    let _ = write.await.expect("no panic");
    for text in ["requests have failed for ", "responding again"] {
        let count = server.log_since_start().lines().filter(|l| l.contains("object log") && l.contains(text)).count();
        assert_eq!(count, 1, "{text}: {}", server.log_tail());
    }
}
