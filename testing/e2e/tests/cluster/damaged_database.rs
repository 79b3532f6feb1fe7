//! When a node with a damaged database rebuilds itself, and when it refuses to.

use crate::cluster::metrics::until;
use crate::cluster::repair::{files, status};
use netsy_api::etcdserverpb::HashRequest;
use netsy_e2e::nodes::Nodes;
use netsy_e2e::{Server, eventually, netsy_only};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::Duration;

const VALUE: &str = "balance=1000";
const REPORTS: &str = "netsy_local_db_damage_reports";
/// A lone node that acknowledges from its own disk and uploads late.
const DISK_ONLY: &str = r#""replication": { "copies_min": 1, "chunk_buffer": { "threshold_age": "60s" } },"#;

/// Puts the balance on an overflow page, which later writes do not rewrite from the cache.
fn padded_value() -> String {
    "x".repeat(9_000) + VALUE
}

fn directory(server: &Server) -> PathBuf {
    server.data_dir().join("node")
}

async fn loaded(count: usize, settings: &str) -> Nodes {
    let mut nodes = Nodes::new(count, settings);
    nodes.start().await;
    nodes.await_voters(count).await;
    nodes.node(1).client().await.put("account", padded_value()).await;
    for number in 1..=count {
        // The hash waits until the node has stored what it serves.
        nodes.node(number).client().await.get("account").await;
        hash(nodes.node(number)).await.expect("hash");
    }
    nodes
}

async fn hash(server: &Server) -> Result<(), tonic::Status> {
    server.client().await.maintenance().hash(HashRequest::default()).await.map(drop)
}

/// Turns the balance into 9000 wherever the database files hold it.
fn flip_balance(server: &Server) {
    let mut flipped = 0;
    // The WAL comes first, or a checkpoint could copy the intact page into a file that has been searched.
    for path in ["db.sqlite3-wal", "db.sqlite3"].map(|name| directory(server).join(name)) {
        let mut bytes = fs::read(&path).expect("read");
        bytes.truncate(1 << 20);
        let file = File::options().write(true).open(&path).expect("open");
        for (at, _) in bytes.windows(VALUE.len()).enumerate().filter(|(_, window)| *window == VALUE.as_bytes()) {
            file.write_all_at(b"9", (at + "balance=".len()) as u64).expect("write");
            flipped += 1;
        }
    }
    assert!(flipped > 0, "the value is not on disk");
}

async fn assert_rebuilt(server: &mut Server) {
    eventually("a damage report", || !files(&directory(server), ".txt").is_empty()).await;
    server.await_ready().await;
    assert_eq!(server.client().await.get("account").await.expect("key").value, padded_value());
    let metrics = until(server, "the report is counted", |found| found[REPORTS] == 1.0).await;
    assert_eq!(metrics["netsy_local_db_rebuilds_total{reason=\"damaged\"}"], 1.0);
    assert!(
        server.log_since_start().contains("database_damaged")
            && status(server).contains("quarantined a damaged database")
    );
    assert_eq!(files(&directory(server), "db.sqlite3").len(), 2, "the damaged database is kept");
    fs::remove_file(&files(&directory(server), ".txt")[0]).expect("delete");
    until(server, "the report is cleared", |found| found[REPORTS] == 0.0).await;
}

async fn assert_refuses(server: &mut Server, reason: &str) {
    let exit = server.wait_for_exit(Duration::from_secs(60)).await.expect("the node exits");
    let log = server.log_since_start();
    assert!(!exit.success() && log.contains("was not rebuilt") && log.contains(reason), "{log}");
    assert_eq!(files(&directory(server), "db.sqlite3"), [directory(server).join("db.sqlite3")]);
}

/// Reads the damaged row. The write before it invalidates SQLite's page cache.
async fn meet_damage(server: &Server) {
    // Either request may be the one that fails.
    let _ = server.client().await.try_put(netsy_e2e::ops::put("other", "v")).await;
    if let Ok(client) = netsy_e2e::Client::try_connect(&server.url()).await {
        let _ = client.maintenance().hash(HashRequest::default()).await;
    }
}

#[tokio::test]
async fn a_running_primary_transfers_leadership_and_rebuilds() {
    netsy_only!();
    let mut nodes = loaded(3, "").await;
    let primary = nodes.primary().await;
    flip_balance(nodes.node(primary));
    meet_damage(nodes.node(primary)).await;
    assert_rebuilt(nodes.node(primary)).await;
    nodes.await_voters(3).await;
}

#[tokio::test]
async fn a_crashed_voter_rebuilds_once_the_primary_has_removed_it() {
    netsy_only!();
    let mut nodes = loaded(3, "").await;
    let primary = nodes.primary().await;
    let server = nodes.node(primary);
    server.kill();
    flip_balance(server);
    server.spawn();
    assert_rebuilt(server).await;
    nodes.await_voters(3).await;
}

#[tokio::test]
async fn a_running_lone_node_uploads_its_last_writes_before_it_rebuilds() {
    netsy_only!();
    let mut nodes = loaded(1, DISK_ONLY).await;
    flip_balance(nodes.node(1));
    meet_damage(nodes.node(1)).await;
    assert_rebuilt(nodes.node(1)).await;
}

#[tokio::test]
async fn the_only_copy_of_acknowledged_writes_is_not_quarantined() {
    netsy_only!();
    let mut nodes = loaded(1, DISK_ONLY).await;
    let server = nodes.node(1);
    server.kill();
    flip_balance(server);
    for _ in 0..2 {
        server.spawn();
        assert_refuses(server, "the only copy of acknowledged writes").await;
    }
}

#[tokio::test]
async fn a_voter_waits_for_the_other_voters_before_it_rebuilds() {
    netsy_only!();
    let mut nodes = loaded(3, r#""elector": { "leader_timeout": "4s" },"#).await;
    nodes.kill_all();
    flip_balance(nodes.node(1));
    nodes.node(1).spawn();
    assert_refuses(nodes.node(1), "start the other voters").await;
    for number in [2, 3] {
        nodes.node(number).spawn();
    }
    nodes.node(2).await_ready().await;
    nodes.node(1).spawn();
    assert_rebuilt(nodes.node(1)).await;
}

#[tokio::test]
async fn a_lone_node_rebuilds_only_from_an_intact_bucket() {
    netsy_only!();
    let mut nodes = loaded(1, "").await;
    nodes.kill_all();
    flip_balance(nodes.node(1));
    let chunks = files(&nodes.store().join("log"), ".netsy");
    // Without its newest chunk the log has no gap.
    for (chunk, reason) in [(&chunks[0], "the bucket is damaged too"), (&chunks[chunks.len() - 1], "was committed")] {
        let intact = fs::read(chunk).expect("read");
        fs::remove_file(chunk).expect("delete");
        nodes.spawn();
        assert_refuses(nodes.node(1), reason).await;
        fs::write(chunk, intact).expect("write");
    }
    nodes.spawn();
    assert_rebuilt(nodes.node(1)).await;
}
