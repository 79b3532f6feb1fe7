//! The current build never runs beside a node of a release before 0.6.0.

use super::archive::released_binary;
use super::feature_level;
use netsy_e2e::nodes::Nodes;
use netsy_e2e::ports::free_address;
use netsy_e2e::{Kind, Server, eventually};
use netsy_harness::Spec;
use serde_json::{Value, json};
use std::time::Duration;

const RELEASE_0_4: &str = "48ab0181";
const RELEASE_0_5: &str = "8a1db2e4";
const HOLD: &str = "--feature-level-max=5";

/// Nodes of `release` at its own feature level, which are not started yet.
fn older_nodes(release: &str, count: usize) -> Nodes {
    let mut spec = Spec::new(Kind::Netsy, &released_binary(release), count);
    spec.config = json!({ "elector": { "leader_timeout": "2s" } });
    Nodes::of(&spec)
}

fn upgrade(server: &mut Server) {
    server.set_binary(&Kind::Netsy.binary()).expect("the current build");
    server.options_mut().extra_args.retain(|argument| argument != HOLD);
}

async fn assert_refused(server: &mut Server, text: &str) {
    server.spawn();
    let status = server.wait_for_exit(Duration::from_secs(60)).await.expect("an exit");
    let log = server.log_since_start();
    assert!(!status.success() && log.contains(text), "{status}: {log}");
}

/// Tries to upgrade one node of three, and then upgrades two after a crash of all. Returns with n3 still down.
async fn upgrade_needs_a_full_stop(release: &str) -> Nodes {
    let mut nodes = older_nodes(release, 3);
    nodes.start().await;
    nodes.await_voters(3).await;
    nodes.node(1).client().await.put("key", "value").await;

    let level = feature_level(&nodes);
    nodes.node(1).stop().await;
    upgrade(nodes.node(1));
    assert_refused(nodes.node(1), "this release runs only beside 0.6.0 or later").await;
    assert_eq!(feature_level(&nodes), level);
    nodes.node(1).set_binary(&released_binary(release)).expect("the release");
    nodes.node(1).start_again().await;
    nodes.await_voters(3).await;

    nodes.kill_all();
    for number in [1, 2] {
        upgrade(nodes.node(number));
        nodes.node(number).spawn();
    }
    nodes.node(1).await_ready().await;
    assert!(nodes.node(1).client().await.get("key").await.is_some());
    eventually("the current feature level", || feature_level(&nodes) == 6).await;
    nodes
}

#[tokio::test]
async fn a_cluster_of_0_4_is_upgraded_only_with_a_full_stop_and_its_nodes_cannot_return() {
    let mut nodes = upgrade_needs_a_full_stop(RELEASE_0_4).await;
    assert_refused(nodes.node(3), "use a newer netsy").await;
}

#[tokio::test]
async fn a_cluster_of_0_5_is_upgraded_only_with_a_full_stop_and_its_nodes_return_once_upgraded() {
    let mut nodes = upgrade_needs_a_full_stop(RELEASE_0_5).await;
    upgrade(nodes.node(3));
    nodes.node(3).start_again().await;
}

#[tokio::test]
async fn an_older_elector_that_is_out_of_reach_is_found_through_the_bucket() {
    let mut nodes = older_nodes(RELEASE_0_5, 2);
    nodes.node(1).options_mut().extra_args.push(format!("--advertise-peer=http://{}", free_address()));
    nodes.node(1).start_again().await;

    upgrade(nodes.node(2));
    assert_refused(nodes.node(2), "renews the elector lock").await;
    assert!(nodes.node(2).log_since_start().contains("node n1 runs netsy 0.5.0"));
    nodes.node(1).client().await.put("key", "value").await;
}

#[tokio::test]
async fn a_hold_below_the_current_level_is_refused_unless_the_cluster_is_already_there() {
    let mut nodes = Nodes::new(1, "");
    let server = nodes.node(1);
    server.options_mut().extra_args.push(HOLD.to_owned());
    assert_refused(server, "cannot run at feature level 5").await;

    upgrade(server);
    server.start_again().await;
    server.stop().await;
    server.options_mut().extra_args.push(HOLD.to_owned());
    server.start_again().await;
    assert!(server.log_since_start().contains("feature_level_not_held"));
}

#[tokio::test]
async fn the_upgrade_of_an_older_cluster_whose_bucket_has_lost_its_manifest_is_refused() {
    let mut spec = Spec::new(Kind::Netsy, &released_binary(RELEASE_0_5), 3);
    spec.config = json!({ "replication": { "elections": "voters" } });
    let mut nodes = Nodes::of(&spec);
    nodes.start().await;
    nodes.await_voters(3).await;
    nodes.node(1).client().await.put("key", "value").await;

    let cache = nodes.node(1).database_dir().join("cluster-cache.json");
    let voters = || {
        serde_json::from_slice::<Value>(&std::fs::read(&cache).ok()?).ok()?["manifest"]["voters"]
            .as_array()
            .map(Vec::len)
    };
    eventually("the cache has the voters", || voters() == Some(3)).await;
    nodes.kill_all();
    std::fs::remove_file(nodes.store().join("cluster.json")).expect("remove");

    upgrade(nodes.node(1));
    assert_refused(nodes.node(1), "start the earlier release on every node").await;
}
