//! Restores from etcd snapshots, running members and data directories.

use super::*;
use crate::cluster::etcd_mode::members::Members;
use crate::cluster::repair::await_member_list;
use netsy_api::etcdserverpb::{PutRequest, SnapshotRequest};
use netsy_e2e::ops::put;
use netsy_e2e::{Server, eventually};
use netsy_harness::Process;

pub(super) async fn save_snapshot(client: &Client, path: &Path) {
    let mut stream = client.maintenance().snapshot(SnapshotRequest::default()).await.unwrap().into_inner();
    let mut bytes = vec![];
    while let Some(response) = stream.message().await.unwrap() {
        bytes.extend(response.blob);
    }
    std::fs::write(path, bytes).unwrap();
}

#[tokio::test]
async fn the_snapshot_of_a_running_member_keeps_revisions_history_and_leases() {
    let (mut source, client) = started(1, "").await;
    let url = source.node(1).url();
    assert_eq!(restored(&url, &["--keep-revisions"]).await.1.put("first", "").await, 2);
    let lease = client.grant(600, 0).await;
    for number in 0..60 {
        let request = put(format!("key/{}", number % 25), vec![number; usize::from(number) * 500]);
        client.try_put(PutRequest { lease: if number % 3 == 0 { lease } else { 0 }, ..request }).await.unwrap();
    }
    let (last, _) = client.delete("key/3").await;
    client.compact(30, true).await.unwrap();

    let mut nodes = Nodes::new(3, "");
    assert!(restore_into(&nodes, &url, &["--keep-revisions"]).unwrap().contains("Revisions and history are unchanged"));
    nodes.start().await;
    let copy = nodes.node(2).client().await;
    for revision in 30..=last {
        assert!(keys_at(&copy, revision).await == keys_at(&client, revision).await, "revision {revision}");
    }
    assert_watch_is_compacted(&copy, 29).await;
    let history = async |client: &Client| {
        let mut watch = client.watch().await;
        watch.add(WatchCreateRequest { start_revision: 31, prev_kv: true, ..watch_all() }).await;
        watch.events(last as usize - 30).await
    };
    assert!(history(&copy).await == history(&client).await);
    assert_eq!(copy.time_to_live(lease).await.unwrap().keys, client.time_to_live(lease).await.unwrap().keys);
    assert_eq!(copy.put("next", "").await, last + 1);
    nodes.await_voters(3).await;

    let (_nodes, bumped) = restored(&url, &["--keep-revisions", "--bump-revision", "1000", "--mark-compacted"]).await;
    assert!(keys_at(&bumped, 0).await == keys_at(&client, 0).await);
    assert_watch_is_compacted(&bumped, last + 1).await;
    assert_eq!(bumped.put("next", "").await, last + 1001);
}

#[tokio::test]
async fn a_snapshot_file_reuses_no_revision_and_does_not_fill_its_clusters_prefix() {
    let (mut source, client) = started(1, "").await;
    let file = source.directory().join("snapshot.db");
    client.put("key", "saved").await;
    save_snapshot(&client, &file).await;
    let seen = client.put("key", "lost").await;

    let (_nodes, copy) = restored(&file, &[]).await;
    assert_watch_is_compacted(&copy, seen + 1).await;

    let backup_directory = source.directory().join("backup");
    backup(&source, &backup_directory).unwrap();
    source.kill_all();
    std::fs::remove_dir_all(source.store()).unwrap();
    for from in [&file, &backup_directory] {
        let refused = restore_into(&source, from, &[]).unwrap_err();
        assert!(refused.contains("unused prefix") && refused.contains("--allow-same-prefix"), "{refused}");
    }
    assert_eq!(files(&source.store()), [] as [PathBuf; 0]);
}

#[tokio::test]
async fn no_source_passes_for_the_latest_state_without_evidence() {
    let (mut source, client) = started(3, "").await;
    source.await_voters(3).await;
    client.put("key", "early").await;
    let is_stale = |from: &Path| restore_into(&Nodes::new(1, ""), from, &[]).unwrap_err().contains("--allow-stale");

    // The restore waits for the running cluster's upload.
    let primary = source.primary().await;
    let [behind, other] = [primary % 3 + 1, (primary + 1) % 3 + 1];
    source.node(behind).kill();
    let last = source.node(primary).client().await.put("key", "late").await;
    let output = restore_into(&Nodes::new(1, ""), source.store(), &[]).unwrap();
    assert!(output.contains(&format!("as of revision {last},")), "{output}");

    let older_disk = source.node(behind).database_dir();
    assert!(is_stale(&older_disk));

    source.node(primary).kill();
    assert!(is_stale(&source.store()));
    assert!(is_stale(source.node(other).url().as_ref()));
    restore_into(&Nodes::new(1, ""), &older_disk, &["--allow-stale"]).unwrap();
}

#[tokio::test]
async fn a_bad_snapshot_file_is_named_and_leaves_the_target_empty() {
    let (source, client) = started(1, "").await;
    client.put("key", vec![1; 50_000]).await;
    let (file, target) = (source.directory().join("snapshot.db"), Nodes::new(1, ""));
    save_snapshot(&client, &file).await;
    let whole = std::fs::read(&file).unwrap();
    let mut flipped = whole.clone();
    flipped[whole.len() / 2] ^= 1;
    let unhashed = &whole[..whole.len() - 32];
    for (bytes, reason) in [
        (&[][..], "not an etcd snapshot"),
        (&whole[..whole.len() / 2], "truncated"),
        (&flipped, "does not match its SHA-256"),
        (unhashed, "--skip-hash-check"),
    ] {
        std::fs::write(&file, bytes).unwrap();
        let refused = restore_into(&target, &file, &[]).unwrap_err();
        assert!(refused.contains("snapshot.db") && refused.contains(reason), "{refused}");
    }
    assert!(restore_into(&target, &file, &["--skip-hash-check", "--at", "2"]).unwrap_err().contains("leave out --at"));
    assert_eq!(files(&target.store()), Vec::<PathBuf>::new());
    assert!(restore_into(&target, &file, &["--skip-hash-check"]).unwrap().contains("1 key "));
}

#[tokio::test]
async fn a_stopped_nodes_data_directory_replaces_an_emptied_bucket() {
    let (mut source, client) = started(1, "").await;
    client.put("deleted", "").await;
    client.put("key", "value").await;
    let (last, _) = client.delete("deleted").await;
    let (keys, directory) = (keys_at(&client, 0).await, source.node(1).data_dir().join("node"));
    assert!(restore_into(&Nodes::new(1, ""), &directory, &[]).unwrap_err().contains("in use"));
    source.kill_all();
    std::fs::remove_dir_all(source.store()).unwrap();
    restore_into(&source, &directory, &["--allow-same-prefix"]).unwrap();

    // The old database belongs to the old history.
    source.spawn();
    assert!(!source.node(1).wait_for_exit(Duration::from_secs(30)).await.unwrap().success());
    source.node(1).wipe_local_database();
    source.start().await;
    let client = source.node(1).client().await;
    assert_eq!(keys_at(&client, 0).await, keys);
    assert_watch_is_compacted(&client, last + 1).await;
}

#[tokio::test]
async fn a_killed_restore_starts_no_cluster_and_can_be_run_again() {
    let (source, client) = started(1, "").await;
    client.put("key", "value").await;
    let (mut target, keys) = (Nodes::new(1, ""), keys_at(&client, 0).await);
    let args = ["restore", "--from", &text(source.store()), "--config", &cluster_file(&target)];
    let mut restore = Process::new("restore", target.directory().join("restore.log"));

    // Each point follows one more object: the placeholder, the part, the snapshot's manifest and the seal.
    let points = ["restore.claimed", "snapshot.parts-written", "restore.snapshot-written", "restore.sealed"];
    for (objects, point) in (1..).zip(points) {
        restore.hold(point);
        restore.start(&mut netsy(&args)).unwrap();
        restore.await_held(point).await;
        restore.kill().unwrap();
        restore.release(point);
        assert_eq!(files(&target.store()).len(), objects, "{point}");

        target.spawn();
        assert!(!target.node(1).wait_for_exit(Duration::from_secs(30)).await.unwrap().success());
        assert!(target.node(1).log_since_start().contains("it marks an unfinished restore"));
    }
    run(&args).unwrap();
    target.start().await;
    assert_eq!(keys_at(&target.node(1).client().await, 0).await, keys);
}

/// An entry that the Primary creates after the others have stopped is never uploaded, and leaves the bucket in doubt. So this
/// waits for the entry that records the members' starts, which follows the first write, and causes no election.
async fn stop_when_settled(servers: &mut [Server]) {
    let mut is_leader = vec![];
    for server in &*servers {
        let client = server.client().await;
        await_member_list(&client).await;
        let status = client.status().await.unwrap();
        is_leader.push(status.leader == status.header.unwrap().member_id);
    }

    let mut in_order: Vec<_> = servers.iter_mut().zip(is_leader).collect();
    in_order.sort_by_key(|(_, is_leader)| *is_leader);
    for (server, _) in in_order {
        server.stop().await;
    }
}

#[tokio::test]
async fn members_that_keep_their_votes_vouch_for_their_bucket_only_with_a_graceful_stop() {
    let mut members = Members::new(3, "http", &[]);
    members.start().await;
    members.await_voters(3).await;
    let bucket = members.storage().1;

    members.servers[0].client().await.put("key", "").await;
    stop_when_settled(&mut members.servers).await;
    assert!(restore_into(&Nodes::new(1, ""), &bucket, &[]).unwrap().contains("Restored 1 key "));

    members.start().await;
    members.servers[0].client().await.put("later", "").await;
    let is_running = |path: &PathBuf| read_json(path)["stopped_log"]["start"] != read_json(path)["process"]["start"];
    let registrations = Path::new(bucket.trim_start_matches("file://")).join("nodes");
    eventually("a start to be registered", || files(&registrations).iter().any(is_running)).await;
    members.servers.iter_mut().for_each(Server::kill);
    let refused = restore_into(&Nodes::new(1, ""), &bucket, &[]).unwrap_err();
    assert!(refused.contains("--allow-stale") && !refused.contains("--endpoints"), "{refused}");
}
