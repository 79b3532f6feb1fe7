//! The holds with which other tests control background work.

use crate::cluster::metrics::{scrape, until};
use netsy_e2e::nodes::Nodes;
use netsy_e2e::{Server, logged, wait_for};

const SNAPSHOTS: &str = "netsy_snapshots_total";

/// A node that is not started yet, and for which a snapshot is due after its first write.
fn lone_node() -> Nodes {
    Nodes::new(1, r#""snapshot": { "threshold_records": 1 },"#)
}

async fn bucket_checks(server: &Server) -> f64 {
    let metrics = scrape(server).await;
    let by_result = metrics.iter().filter(|(series, _)| series.starts_with("netsy_bucket_checks_total"));
    by_result.map(|(_, count)| count).sum()
}

#[tokio::test]
async fn held_work_happens_only_after_its_release() {
    let mut nodes = lone_node();
    nodes.hold("snapshots");
    nodes.hold("refill");
    nodes.start().await;
    nodes.node(1).client().await.put("key", "value").await;

    // Each round of the refill lasts as long as the pause between two rounds of the snapshots.
    nodes.step("refill").await;
    nodes.step("refill").await;
    assert_eq!(scrape(nodes.node(1)).await[SNAPSHOTS], 0.0);

    nodes.release("snapshots");
    until(nodes.node(1), "a snapshot", |found| found[SNAPSHOTS] > 0.0).await;
}

#[tokio::test]
async fn a_step_runs_exactly_one_round_also_after_a_kill() {
    let mut nodes = lone_node();
    let server = nodes.node(1);
    server.process.allow_holds();
    server.start_again().await;
    server.process.hold("bucket-check");
    server.process.await_held("bucket-check").await;

    for _ in 0..3 {
        let before = bucket_checks(server).await;
        server.process.step("bucket-check").await;
        assert_eq!(bucket_checks(server).await, before + 1.0);
    }

    server.kill();
    server.spawn();
    server.process.step("bucket-check").await;
    assert_eq!(bucket_checks(server).await, 1.0);
}

#[tokio::test]
async fn a_held_point_or_failpoint_blocks_neither_writes_nor_a_stop() {
    for name in ["garbage-collection", "snapshot.manifest-written"] {
        let mut nodes = lone_node();
        nodes.hold(name);
        nodes.start().await;
        let server = nodes.node(1);
        server.client().await.put("key", "before").await;

        server.process.await_held(name).await;
        server.client().await.put("key", "meanwhile").await;
        server.stop().await;
    }
}

#[tokio::test]
async fn failpoints_hold_a_start_and_a_write() {
    let mut nodes = lone_node();
    let server = nodes.node(1);
    server.process.hold("start.counted");
    server.spawn();
    server.process.await_held("start.counted").await;
    server.process.release("start.counted");
    server.await_ready().await;

    let client = server.client().await;
    server.process.hold("write.evaluated");
    let write = tokio::spawn(async move { client.put("key", "value").await });
    server.process.await_held("write.evaluated").await;
    assert!(!write.is_finished());

    server.process.release("write.evaluated");
    assert_eq!(write.await.expect("the write"), 2);
}

#[tokio::test]
async fn an_unknown_name_fails_the_start() {
    let mut nodes = lone_node();
    nodes.hold("snapshot");
    nodes.spawn();
    logged(nodes.node(1), 60, &["cannot be held: use one of bucket-check, ", "write.accepted"]).await;
    wait_for("the exit", async || !nodes.node(1).is_running()).await;
}

#[tokio::test]
#[should_panic(expected = "cannot be held: use one of bucket-check, ")]
async fn an_unknown_name_fails_the_test_after_the_start() {
    let mut nodes = lone_node();
    nodes.node(1).process.allow_holds();
    nodes.start().await;
    nodes.hold("snapshot");
}
