//! Objects that vanish from the bucket or rot in it, and commits lost to a rolled-back disk.

use crate::cluster::backup::chunk;
use crate::cluster::metrics::{scrape, until};
use netsy_e2e::nodes::Nodes;
use netsy_e2e::{Client, Kind, Server, eventually, netsy_only, ops, wait_for};
use std::fs;
use std::path::{Path, PathBuf};

const FREQUENT_SNAPSHOTS: &str = r#""snapshot": { "threshold_records": 1, "retention": "0s" },"#;
const LATE_UPLOADS: &str = r#""replication": { "quorum_timeout": "30s", "chunk_buffer": { "threshold_age": "60s" } },"#;
const REPORTS: &str = "netsy_lost_commit_reports";
const REPAIRS: &str = "netsy_bucket_repairs_total";

/// The sorted files below `directory` whose names end in `suffix`.
pub fn files(directory: &Path, suffix: &str) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).into_iter().flatten().map(|file| file.expect("directory entry").path());
    let mut found: Vec<_> =
        paths.flat_map(|path| if path.is_dir() { files(&path, suffix) } else { vec![path] }).collect();
    found.retain(|path| path.to_string_lossy().ends_with(suffix));
    found.sort();
    found
}

fn chunks(nodes: &Nodes) -> Vec<PathBuf> {
    files(&nodes.store().join("log"), ".netsy")
}

fn delete(path: &Path) {
    fs::remove_file(path).expect("delete");
}

fn flip_bit(path: &Path) {
    let mut bytes = fs::read(path).expect("read");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 0x80;
    fs::write(path, bytes).expect("write");
}

pub fn status(server: &Server) -> String {
    use std::io::{Read, Write};
    let mut socket = std::net::TcpStream::connect(server.health_address()).expect("connect");
    socket.write_all(b"GET /status HTTP/1.1\r\nhost: test\r\nconnection: close\r\n\r\n").expect("request");
    let mut response = String::new();
    socket.read_to_string(&mut response).expect("response");
    response
}

/// Starts a cluster and writes `keys` keys, each in a chunk of its own. Snapshots and bucket checks are held.
async fn loaded(count: usize, settings: &str, keys: usize) -> Nodes {
    let mut nodes = Nodes::new(count, &format!(r#""replication": {{ "quorum": 0 }}, {settings}"#));
    nodes.hold("snapshots");
    nodes.hold("bucket-check");
    nodes.start().await;
    let client = nodes.node(1).client().await;
    for key in 0..keys {
        client.put(format!("k{key}"), "v").await;
    }
    nodes
}

async fn assert_restores(server: &mut Server, keys: usize) {
    server.wipe_local_database();
    server.start_again().await;
    let client = server.client().await;
    for key in 0..keys {
        assert_eq!(client.get(format!("k{key}")).await.expect("restored key").value, b"v"[..]);
    }
}

async fn assert_stop_repairs(server: &mut Server, keys: usize) {
    server.stop().await;
    let log = server.log_since_start();
    let order = ["bucket_damaged", "bucket_repaired", "object storage has everything"].map(|text| log.find(text));
    assert!(order[0].is_some() && order.is_sorted(), "{log}");
    assert_restores(server, keys).await;
}

#[tokio::test]
async fn the_last_stop_repairs_chunks() {
    netsy_only!();
    for damage in [delete, flip_bit] {
        // The seal, a chunk in the middle, and the newest chunk.
        for chunk in [0, 2, 3] {
            let mut nodes = loaded(1, "", 3).await;
            damage(&chunks(&nodes)[chunk]);
            assert_stop_repairs(nodes.node(1), 3).await;
            assert_eq!(nodes.node(1).client().await.put("next", "v").await, 5, "a repair uses no revision");
        }
    }
}

#[tokio::test]
async fn an_empty_node_on_a_damaged_bucket_yields_to_one_with_a_database() {
    netsy_only!();
    let mut nodes = Nodes::new(2, "");
    nodes.node(1).start_again().await;
    nodes.node(1).client().await.put("k0", "v").await;
    nodes.node(1).stop().await;
    flip_bit(&chunks(&nodes)[0]);
    nodes.node(2).spawn();
    eventually("a failed restore", || nodes.node(2).whole_log().contains("cannot be restored from")).await;
    nodes.node(1).start_again().await;
    nodes.node(2).await_ready().await;
    assert_eq!(nodes.node(2).client().await.get("k0").await.expect("key").value, b"v"[..]);
}

#[tokio::test]
async fn the_last_stop_repairs_segments() {
    netsy_only!();
    for damage in [delete, flip_bit] {
        let mut nodes = loaded(1, "", 70).await;
        nodes.step_until("snapshots", || chunks(&nodes).len() < 10).await;
        damage(&files(&nodes.store().join("segments"), ".netsy")[0]);
        assert_stop_repairs(nodes.node(1), 70).await;
    }
}

#[tokio::test]
async fn the_last_stop_repairs_the_snapshot_of_an_idle_cluster() {
    netsy_only!();
    for damage in [delete, flip_bit] {
        for suffix in [".netsy", "manifest.json"] {
            let mut nodes = loaded(1, FREQUENT_SNAPSHOTS, 3).await;
            let snapshots = nodes.store().join("snapshots");
            let newest = snapshots.join(format!("{:020}/manifest.json", 3));
            nodes.step_until("snapshots", || newest.exists()).await;
            assert!(chunks(&nodes).len() < 4, "covered chunks are deleted");
            for path in &files(&snapshots, suffix) {
                damage(path);
            }
            assert_stop_repairs(nodes.node(1), 3).await;
        }
    }
}

#[tokio::test]
async fn a_nospace_alarm_does_not_block_a_repair() {
    netsy_only!();
    let mut nodes = loaded(1, r#""limits": { "db_bytes_max": 1048576 },"#, 3).await;
    let large = ops::put("large", "x".repeat(1_200_000));
    nodes.node(1).client().await.try_put(large).await.expect_err("over the quota");
    delete(chunks(&nodes).last().expect("a chunk"));
    assert_stop_repairs(nodes.node(1), 3).await;
    assert_eq!(scrape(nodes.node(1)).await[r#"netsy_alarm{alarm="NOSPACE"}"#], 1.0);
}

#[tokio::test]
async fn a_running_cluster_repairs_the_bucket() {
    netsy_only!();
    let mut nodes = loaded(3, "", 3).await;
    flip_bit(chunks(&nodes).iter().nth_back(1).expect("a chunk"));
    nodes.release("bucket-check");
    let primary = nodes.primary().await;
    until(nodes.node(primary), "a repair", |found| found[REPAIRS] == 1.0 && found["netsy_bucket_damaged"] == 0.0).await;
    nodes.kill_all();
    assert_restores(nodes.node(primary), 3).await;
}

#[tokio::test]
async fn a_node_that_cannot_repair_the_bucket_fails_its_stop_and_keeps_its_vote() {
    netsy_only!();
    let mut nodes = Nodes::new(1, r#""replication": { "copies_min": 1 },"#);
    nodes.hold("bucket-check");
    nodes.start().await;
    nodes.node(1).client().await.put("k0", "v").await;
    eventually("an upload", || chunks(&nodes).len() == 2).await;
    // Files in the place of the next snapshots' directories make those uploads fail.
    let snapshots = nodes.store().join("snapshots");
    fs::create_dir_all(&snapshots).expect("create");
    (0..100).for_each(|index| fs::write(snapshots.join(format!("{index:020}")), "").expect("write"));
    delete(&chunks(&nodes)[1]);
    let manifest = nodes.store().join("cluster.json");
    let server = nodes.node(1);
    wait_for("damage", async || {
        server.process.step("bucket-check").await;
        scrape(server).await["netsy_bucket_damaged"] == 1.0
    })
    .await;
    assert!(status(server).contains("the bucket is damaged"));

    assert!(server.try_stop().await.expect_err("a failed stop").to_string().contains("exit status: 1"));
    let log = server.whole_log();
    assert!(log.contains("was not repaired") && !log.contains("has everything"), "{log}");
    let manifest: serde_json::Value = serde_json::from_slice(&fs::read(manifest).expect("read")).expect("JSON");
    assert_eq!(manifest["voters"][0]["node_id"], "n1");

    for path in &files(&snapshots, "") {
        delete(path);
    }
    server.start_again().await;
    assert_stop_repairs(server, 1).await;
}

/// Waits for the entry in which the Primary records the members, which follows the first write.
pub async fn await_member_list(client: &Client) {
    wait_for("the member list", async || {
        let status = client.status().await.expect("a status");
        // etcd's index also counts an entry for each term.
        status.raft_applied_index - status.raft_term >= 2
    })
    .await;
}

/// Three voters that upload late; returns the Primary first.
async fn three_voters() -> (Nodes, [usize; 3]) {
    let mut nodes = Nodes::new(3, LATE_UPLOADS);
    for number in 1..=3 {
        nodes.node(number).process.allow_holds();
    }
    nodes.start().await;
    let primary = nodes.primary().await;
    nodes.await_voters(3).await;
    nodes.node(primary).client().await.put("k", "old").await;
    for number in 1..=3 {
        let client = nodes.node(number).client().await;
        assert!(client.get("k").await.is_some());
        await_member_list(&client).await;
    }
    until(nodes.node(primary), "quorum writes", |found| found[r#"netsy_primary_write_path{path="quorum"}"#] == 1.0)
        .await;
    (nodes, [primary, primary % 3 + 1, (primary + 1) % 3 + 1])
}

/// Commits a write on two nodes, rolls one back, and lets the cluster continue without the other, the witness.
async fn assert_rollback_is_reported(mut nodes: Nodes, [witness, rolled_back, absent]: [usize; 3]) {
    let primary = nodes.primary().await;
    let (data, image) =
        (nodes.node(rolled_back).data_dir().join("node"), nodes.node(rolled_back).data_dir().join("image"));
    fs::create_dir(&image).expect("create");

    // The node is idle and saves no cache, so the copy is consistent.
    let process = &nodes.node(rolled_back).process;
    process.hold("cluster-cache");
    process.await_held("cluster-cache").await;
    for file in files(&data, "") {
        fs::copy(&file, image.join(file.file_name().expect("a name"))).expect("copy");
    }
    process.release("cluster-cache");

    nodes.node(absent).kill();
    let client = nodes.node(witness).client().await;
    client.put("k", "acknowledged-value").await;
    assert!(client.get("k").await.is_some());

    // The witness records the commit on another thread. etcd's index also counts an entry for each term.
    let reported = client.status().await.expect("a status");
    let index = reported.raft_applied_index - reported.raft_term;
    let mark = nodes.node(witness).database_dir().join("commit-mark");
    eventually("the commit mark", || fs::read(&mark).expect("read").starts_with(&index.to_be_bytes())).await;

    // A Primary that outlived its quorum would upload the write.
    nodes.node(primary).kill();
    nodes.kill_all();
    nodes.node(rolled_back).wipe_local_database();
    fs::rename(image, data).expect("roll back");
    nodes.node(absent).spawn();
    nodes.node(rolled_back).start_again().await;

    let server = nodes.node(witness);
    server.start_again().await;
    assert!(server.whole_log().contains("committed_entries_lost"));
    assert_eq!(server.client().await.get("k").await.expect("key").value, b"old"[..]);
    let mut quarantined = files(&server.data_dir(), "");
    quarantined.retain(|path| path.to_string_lossy().contains("set-aside-"));
    let has_write = |path| String::from_utf8_lossy(&fs::read(path).expect("read")).contains("acknowledged-value");
    assert!(quarantined.iter().any(has_write), "{quarantined:?}");

    server.kill();
    server.start_again().await;
    until(server, "the report to survive a restart", |found| found[REPORTS] == 1.0).await;
    assert!(status(server).contains("lost committed writes"));
    let report = &files(&server.data_dir(), ".txt")[0];
    let text = fs::read_to_string(report).expect("read");
    assert!(text.starts_with(&format!("Entries {index} to {index} ")), "{text}");
    delete(report);
    until(server, "the alert to clear", |found| found[REPORTS] == 0.0).await;
}

#[tokio::test]
async fn a_crashed_primary_reports_the_write_that_a_rolled_back_replica_lost() {
    if Kind::under_test() == Kind::Netsy {
        let (nodes, roles) = three_voters().await;
        assert_rollback_is_reported(nodes, roles).await;
    }
}

#[tokio::test]
async fn a_crashed_replica_reports_the_write_that_a_rolled_back_primary_lost() {
    if Kind::under_test() == Kind::Netsy {
        let (nodes, [primary, replica, absent]) = three_voters().await;
        assert_rollback_is_reported(nodes, [replica, primary, absent]).await;
    }
}

#[tokio::test]
async fn an_uncommitted_entry_is_dropped_without_an_error() {
    netsy_only!();
    let (mut nodes, [primary, a, b]) = three_voters().await;
    let client = nodes.node(primary).client().await;
    let durable = scrape(nodes.node(primary)).await["netsy_entries_total"];
    // A directory in the place of the next chunk keeps the object log from committing the write.
    let obstacle = nodes.store().join(chunk(chunks(&nodes).len() as u64 + 1));
    fs::create_dir(&obstacle).expect("create");
    nodes.node(a).kill();
    nodes.node(b).kill();
    tokio::select! {
        result = client.try_put(ops::put("k", "uncommitted")) => panic!("answered without a quorum: {result:?}"),
        _ = until(nodes.node(primary), "a durable entry", |found| found["netsy_entries_total"] > durable) => {}
    }
    nodes.kill_all();
    fs::remove_dir(obstacle).expect("remove");
    nodes.node(a).spawn();
    nodes.node(b).start_again().await;

    let server = nodes.node(primary);
    server.start_again().await;
    assert_eq!(server.client().await.get("k").await.expect("key").value, b"old"[..]);
    let log = server.whole_log();
    assert!(!log.contains("committed_entries_lost") && !log.contains("database_set_aside"), "{log}");
}
