//! A cluster is as durable as its members' settings state, and a start without its disks reuses no revision.

use super::backup::copy_directory;
use netsy_e2e::nodes::Nodes;
use netsy_e2e::ops::get;

/// Restarts node n`number` with these flags in place of the earlier ones.
async fn restart_with(nodes: &mut Nodes, number: usize, flags: &[&str]) {
    let node = nodes.node(number);
    node.stop().await;
    let arguments = &mut node.options_mut().extra_args;
    arguments.retain(|flag| !flag.starts_with("--quorum") && !flag.starts_with("--copies-min"));
    arguments.extend(flags.iter().map(ToString::to_string));
    node.start_again().await;
}

fn discard_disks(nodes: &mut Nodes, count: usize) {
    for number in 1..=count {
        std::fs::remove_dir_all(nodes.node(number).data_dir()).unwrap();
    }
}

async fn three_voters() -> Nodes {
    let mut nodes = Nodes::new(3, "");
    nodes.start().await;
    nodes.await_voters(3).await;
    nodes
}

#[tokio::test]
async fn a_quorum_that_one_member_states_covers_its_first_write() {
    // Nothing is uploaded in the background.
    let mut nodes = Nodes::new(3, r#""replication": { "chunk_buffer": { "threshold_age": "1h" } },"#);
    nodes.start().await;
    nodes.await_voters(3).await;

    restart_with(&mut nodes, 2, &["--quorum=0"]).await;
    nodes.node(2).client().await.put("first", "acknowledged").await;

    nodes.kill_all();
    discard_disks(&mut nodes, 3);
    nodes.start().await;
    assert_eq!(nodes.node(1).client().await.range(get("first")).await.unwrap().kvs.len(), 1);
}

#[tokio::test]
async fn only_an_operator_weakens_a_cluster_and_only_after_its_settings() {
    let mut nodes = three_voters().await;
    restart_with(&mut nodes, 2, &["--quorum=0", "--copies-min=3"]).await;
    nodes
        .await_output(&["cluster", "show"], |shown| shown.contains("quorum 0") && shown.contains("copies_min 3"))
        .await;

    for (weaker, objection) in [("--quorum=-1", "n2 needs quorum 0"), ("--copies-min=2", "n2 states copies_min 3")] {
        let refused = nodes.command(1, &["cluster", "set", weaker]).unwrap_err();
        assert!(refused.contains(objection), "{refused}");
    }

    restart_with(&mut nodes, 2, &["--quorum=-1", "--copies-min=1"]).await;
    let shown = nodes.command(2, &["cluster", "show"]).unwrap();
    assert!(shown.contains("quorum 0") && shown.contains("copies_min 3"), "{shown}");

    let shown = nodes.command(1, &["cluster", "set", "--quorum=-1", "--copies-min=2"]).unwrap();
    assert!(shown.contains("quorum -1") && shown.contains("copies_min 2"), "{shown}");
}

#[tokio::test]
async fn an_earlier_copy_of_the_bucket_reuses_no_revision() {
    let mut nodes = three_voters().await;
    let before = nodes.node(1).client().await.put("key", "before").await;
    for number in 1..=3 {
        nodes.node(number).stop().await;
    }
    let copy = nodes.directory().join("copy");
    copy_directory(&nodes.store(), &copy);

    nodes.start().await;
    let lost = nodes.node(1).client().await.put("key", "lost").await;
    assert_eq!(lost, before + 1, "a restart with the disks keeps the revision");

    nodes.kill_all();
    discard_disks(&mut nodes, 3);
    std::fs::remove_dir_all(nodes.store()).unwrap();
    std::fs::rename(copy, nodes.store()).unwrap();
    nodes.start().await;

    let client = nodes.node(1).client().await;
    assert!(client.put("other", "value").await > lost + 1_000_000_000);
    assert_eq!(client.range(get("key")).await.unwrap().kvs[0].value, "before");
    let at_lost = client.range(netsy_api::etcdserverpb::RangeRequest { revision: lost, ..get("key") }).await;
    assert!(at_lost.unwrap_err().message().contains("compacted"));
}

#[tokio::test]
async fn a_lone_node_that_overlapped_its_predecessor_is_replaced_without_an_operator() {
    let mut nodes = Nodes::new(3, r#""elector": { "leader_timeout": "2s" },"#);
    nodes.node(1).start_again().await;
    nodes.node(2).start_again().await;
    nodes.await_voters(2).await;

    nodes.node(1).kill();
    nodes.await_voters(1).await;
    nodes.node(2).client().await.put("key", "acknowledged").await;

    nodes.node(2).kill();
    nodes.node(3).start_again().await;
    assert_eq!(nodes.node(3).client().await.range(get("key")).await.unwrap().kvs.len(), 1);
}
