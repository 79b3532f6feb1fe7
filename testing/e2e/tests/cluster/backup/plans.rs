//! The single commit of `netsy undelete` and `netsy revert`.

use super::*;
use netsy_api::etcdserverpb::HashKvRequest;
use netsy_e2e::eventually;
use netsy_e2e::ops::delete_range;
use std::io::{BufRead, BufReader, Read, Write};
use std::process::Stdio;

/// Returns the revision of their deletion.
async fn put_and_delete(client: &Client, keys: usize, bytes: usize) -> i64 {
    for number in 0..keys {
        client.put(format!("/app/{number:03}"), vec![b'v'; bytes]).await;
    }
    client.delete_range(delete_range("/app/", "/app0")).await.unwrap();
    client.revision().await
}

async fn watched_revisions(client: &Client, start_revision: i64, count: usize) -> Vec<i64> {
    let mut watch = client.watch().await;
    watch.add(WatchCreateRequest { start_revision, ..watch_all() }).await;
    let mut revisions = vec![];
    while revisions.len() < count {
        revisions.extend(watch.next().await.events.iter().map(|event| event.kv.as_ref().unwrap().mod_revision));
    }
    revisions
}

/// Runs the command, and puts `taken` while it asks whether to write its plan of three keys. Returns its success and output.
async fn run_and_take(nodes: &Nodes, client: &Client, arguments: &[&str], taken: &str) -> (bool, String) {
    let mut running = netsy(&[arguments, &["--endpoints", &nodes.endpoints()]].concat());
    let mut running = running.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let (mut stdout, mut output) = (BufReader::new(running.stdout.take().unwrap()), String::new());
    while !output.contains("3 keys to") {
        assert!(stdout.read_line(&mut output).unwrap() > 0, "{output}");
    }
    client.put(taken, "taken").await;
    running.stdin.take().unwrap().write_all(b"y\ny\n").unwrap();
    stdout.read_to_string(&mut output).unwrap();
    let done = running.wait_with_output().unwrap();
    (done.status.success(), output + &String::from_utf8(done.stderr).unwrap())
}

#[tokio::test]
async fn undelete_plans_again_if_a_key_is_taken_and_revert_leaves_that_key() {
    for (command, expected) in [("undelete", "Undeleted 2 keys."), ("revert", "Reverted 2 keys.")] {
        let (nodes, client) = started(1, "").await;
        let before = (put_and_delete(&client, 3, 1).await - 1).to_string();
        let arguments = [command, "--prefix=/app/", "--to", &before];
        let (is_success, output) = run_and_take(&nodes, &client, &arguments, "/app/001").await;
        assert!(output.contains(expected), "{output}");
        let is_undelete = command == "undelete";
        assert_eq!((output.contains("planning again"), is_success), (is_undelete, is_undelete), "{output}");
        assert_eq!(client.get("/app/001").await.unwrap().value, "taken");
    }
}

#[tokio::test]
async fn undelete_fails_if_a_new_claim_takes_a_key_of_its_plan() {
    let (nodes, client) = started(1, "").await;
    let keys = ["a", "b", "c"].map(|name| format!("/registry/persistentvolumeclaims/n/{name}"));
    for key in &keys {
        client.put(key.as_str(), r#"{"apiVersion":"v1","kind":"K","metadata":{}}"#).await;
    }
    let good = client.revision().await.to_string();
    client.delete_range(delete_range("/", "0")).await.unwrap();
    let arguments = ["undelete", "--prefix=/registry/", "--to", &good];
    let (is_success, output) = run_and_take(&nodes, &client, &arguments, &keys[1]).await;
    assert!(!is_success && output.contains("a new claim has replaced"), "{output}");
    assert_eq!(keys_at(&client, 0).await.len(), 1);
}

#[tokio::test]
async fn a_plan_over_a_quota_writes_nothing_and_raises_no_alarm() {
    let (nodes, client) = started(1, r#""limits": { "prefix_bytes_max": { "/app/": "150 KB" } },"#).await;
    put_and_delete(&client, 10, 10_000).await;
    let refusal = nodes.command(1, &["undelete", "--prefix=/app/", "--yes"]).unwrap_err();
    assert!(refusal.contains("the plan needs") && refusal.contains("etcdctl compact"), "{refusal}");
    assert!(keys_at(&client, 0).await.is_empty());
    client.put("/app/small", "fits").await;
}

#[tokio::test]
async fn a_plan_is_checked_against_the_quota_of_each_of_its_own_prefixes() {
    let (nodes, client) = started(1, r#""limits": { "prefix_bytes_max": { "/*/": "150 KB", "/free/": 0 } },"#).await;
    for (prefix, bytes) in [("/full/", 100_000), ("/half/", 60_000), ("/free/", 200_000)] {
        client.put(format!("{prefix}key"), vec![b'v'; bytes]).await;
    }
    client.delete_range(delete_range("/", "0")).await.unwrap();
    let undelete = |prefix: &str| on(&nodes, &["undelete", "--prefix", prefix, "--yes"]);

    let refusal = undelete("/").unwrap_err();
    assert!(refusal.contains("nothing was written") && refusal.contains("below \"/full/\""), "{refusal}");
    undelete("/half/").unwrap();
    undelete("/free/").unwrap();
    assert_eq!(keys_at(&client, 0).await.len(), 2);
}

#[tokio::test]
async fn a_plan_that_fits_only_after_a_compaction_is_refused_before_its_first_commit() {
    let (nodes, client) = started(1, r#""limits": { "db_bytes_max": "8 MB" },"#).await;
    let deleted = put_and_delete(&client, 50, 100_000).await;
    let undelete = |last: &str| on(&nodes, &["undelete", "--prefix=/app/", last]);

    let dry_run = || undelete("--dry-run").unwrap();
    eventually("the size of the database is measured", || dry_run().contains("the plan needs")).await;
    let refusal = undelete("--yes").unwrap_err();
    assert!(refusal.contains("nothing was written") && refusal.contains("etcdctl compact"), "{refusal}");

    client.compact(deleted, true).await.unwrap();
    eventually("the compaction makes space", || !dry_run().contains("the plan needs")).await;
    undelete("--yes").unwrap();
    assert_eq!(keys_at(&client, 0).await.len(), 50);
}

#[tokio::test]
async fn the_end_of_a_chain_of_owners_is_committed_without_its_owner_and_then_gets_it_back() {
    let (nodes, client) = started(1, "").await;
    let (claim, mut original) = ("/registry/persistentvolumeclaims/n/data", String::new());
    for (key, owners) in [
        ("/registry/configmaps/n/db", "[]"),
        ("/registry/statefulsets/n/pg", r#"[{"uid":"db"}]"#),
        (claim, r#"[{"uid":"pg"}]"#),
    ] {
        let uid = key.rsplit('/').next().unwrap();
        original =
            format!(r#"{{"apiVersion":"v1","kind":"K","metadata":{{"uid":"{uid}","ownerReferences":{owners}}}}}"#);
        client.put(key, original.as_str()).await;
    }
    let good = client.revision().await;
    client.delete_range(delete_range("/", "0")).await.unwrap();
    revert(&nodes, nodes.store(), &good.to_string(), &[]).unwrap();
    let committed = keys_at(&client, good + 4).await;
    let has_owner = |kv: &KeyValue| String::from_utf8_lossy(&kv.value).contains("[{");
    assert_eq!(committed.iter().map(has_owner).collect::<Vec<_>>(), [false, false, true]);
    assert_eq!(client.get(claim).await.unwrap().value, original);
}

mod suite_etcdctl {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_large_plan_through_a_replica_is_one_entry_for_watches_restores_and_etcdctl() {
        let (mut nodes, client) = started(3, r#""limits": { "request_bytes_max": 65536 },"#).await;
        let deleted = put_and_delete(&client, 150, 10_000).await;
        let primary = nodes.primary().await;
        let (replica, late) = (primary % 3 + 1, (primary + 1) % 3 + 1);
        nodes.node(late).stop().await;
        let (client, expected) = (nodes.node(replica).client().await, Vec::from_iter(deleted + 1..=deleted + 150));
        let live = tokio::spawn({
            let client = client.clone();
            async move { watched_revisions(&client, deleted + 1, 150).await }
        });
        let output = nodes.command(replica, &["undelete", "--prefix=/app/", "--yes"]).unwrap();
        assert!(output.contains("Undeleted 150 keys."), "{output}");
        assert_eq!(live.await.unwrap(), expected);

        let (inside, last) = (deleted + 70, deleted + 150);
        client.compact(inside, true).await.unwrap();
        nodes.node(late).start_again().await;
        nodes.node(replica).stop().await;
        nodes.node(replica).start_again().await;
        let mut hashes = vec![];
        for number in 1..=3 {
            let client = nodes.node(number).client().await;
            assert_eq!(keys_at(&client, inside).await.len(), 70);
            assert_eq!(watched_revisions(&client, inside + 1, 80).await, expected[70..]);
            hashes
                .push(client.maintenance().hash_kv(HashKvRequest { revision: last }).await.unwrap().into_inner().hash);
        }
        assert_eq!(hashes, [hashes[0]; 3]);

        let store = text(nodes.store());
        netsy_e2e::eventually("the upload", || run(&["diff", "1", &last.to_string(), "--bucket", &store]).is_ok())
            .await;
        for (point, keys) in [(inside, 0), (last, 150)] {
            let changed = run(&["diff", &deleted.to_string(), &point.to_string(), "--bucket", &store]).unwrap();
            assert!(changed.contains(&format!("{keys} keys changed")), "{changed}");
            let (_nodes, copy) = restored(&store, &["--at", &point.to_string()]).await;
            assert_eq!(keys_at(&copy, 0).await.len(), keys, "a point inside the plan rounds down");
        }
        run(&["verify", &store]).unwrap();
        let refusal =
            nodes.command(replica, &["revert", "--prefix=/app/", "--yes", "--to", &inside.to_string()]).unwrap_err();
        assert!(refusal.contains("is inside the commit"), "{refusal}");

        let snapshot = text(nodes.directory().join("etcd.db"));
        netsy_e2e::etcdctl::Etcdctl::new(nodes.node(primary)).run(&["snapshot", "save", &snapshot]);
        let (_nodes, copy) = restored(&snapshot, &[]).await;
        assert_eq!(keys_at(&copy, 0).await.iter().map(|kv| kv.mod_revision).collect::<Vec<_>>(), expected);
    }
}
