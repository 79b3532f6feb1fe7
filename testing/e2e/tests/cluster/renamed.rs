//! A crashed voter that returns with its data directory under another node id.

use netsy_e2e::nodes::{Nodes, voters_in};
use netsy_e2e::{Server, netsy_only};
use std::time::Duration;

fn restart_as(server: &mut Server, name: &str) {
    server.kill();
    server.options_mut().extra_args[0] = format!("--node-id={name}");
    server.spawn();
}

#[tokio::test]
async fn the_only_voter_refuses_another_name_and_reports_its_own() {
    netsy_only!();
    let mut nodes = Nodes::new(1, r#""replication": { "copies_min": 1, "chunk_buffer": { "threshold_age": "60s" } },"#);
    nodes.start().await;
    let server = nodes.node(1);
    server.client().await.put("key", "kept").await;
    restart_as(server, "other");
    let exit = server.wait_for_exit(Duration::from_secs(30)).await.expect("the node exits");
    assert!(
        !exit.success() && server.whole_log().contains("under its former name, as node n1"),
        "{}",
        server.whole_log()
    );
    restart_as(server, "n1");
    server.await_ready().await;
    server.stop().await;
    restart_as(server, "other");
    server.await_ready().await;
    assert_eq!(server.client().await.get("key").await.expect("key").value, "kept");
}

#[tokio::test]
async fn a_primary_replaces_the_old_name_of_a_voter() {
    netsy_only!();
    let mut nodes = Nodes::new(3, "");
    nodes.start().await;
    nodes.await_voters(3).await;
    restart_as(nodes.node(3), "other");
    nodes.node(3).await_ready().await;
    let has_new_name = |list: &str| list.lines().any(|line| line.starts_with("other") && line.contains("  voter  "));
    nodes.await_output(&["member", "list"], |list| has_new_name(list) && voters_in(list) == 3).await;
}
