//! A bucket that was copied by hand, with the original's cluster id, node ids and peer addresses.

use super::*;
use crate::cluster::etcd_mode::members::assert_refused;
use netsy_e2e::logged;

#[tokio::test]
async fn nodes_on_a_copy_do_not_disturb_the_original() {
    let (mut original, client) = started(3, "").await;
    original.await_voters(3).await;
    client.put("key", "original").await;

    // n1 has a copy of its namesake's database too, and so its incarnation.
    let mut copy = Nodes::new(3, "");
    copy_directory(&original.store(), &copy.store());
    let cache = original.node(1).database_dir().join("cluster-cache.json");
    netsy_e2e::eventually("the cluster is cached", || cache.exists()).await;
    original.node(1).signal(libc::SIGSTOP);
    copy_directory(&original.node(1).data_dir(), &copy.node(1).data_dir());
    original.node(1).signal(libc::SIGCONT);
    // The pause may have caused an election.
    original.primary().await;
    let term = client.status().await.unwrap().raft_term;

    assert_refused(copy.node(1), "is a copy of the data directory of node n1").await;
    // Without its cache, the clone does not know where its original runs.
    std::fs::remove_file(copy.node(1).database_dir().join("cluster-cache.json")).unwrap();
    for number in 1..=2 {
        assert_refused(copy.node(number), "belongs to the member that runs at").await;
        // As if the copy had been made while this node was stopped.
        netsy_e2e::nodes::edit_object(&copy.store().join(format!("nodes/n{number}.json")), |node| {
            node["stopped"] = true.into()
        });
    }

    for number in 1..=2 {
        copy.node(number).spawn();
        let refusal = format!("process of n{number} is not registered");
        wait_for(&refusal, async || {
            client.put("key", "original").await;
            (1..=3).any(|number| original.node(number).whole_log().contains(&refusal))
        })
        .await;
        // The copy has no n3 of its own, so that address still leads to the original.
        logged(copy.node(number), 60, &["peer_unreachable", "peer=n3", &refusal]).await;
    }

    // The copies' election timeouts must pass, and no hold steps the engine's clock.
    tokio::time::sleep(Duration::from_secs(3)).await;
    client.put("key", "original").await;
    assert_eq!(client.status().await.unwrap().raft_term, term);
    let log = copy.node(2).whole_log();
    assert!(!log.lines().any(|line| line.contains("peer_up") && line.contains("peer=n3")), "{log}");
}

#[tokio::test]
async fn a_primary_whose_registration_is_missing_is_still_admitted() {
    let (mut nodes, client) = started(3, "").await;
    nodes.await_voters(3).await;
    client.put("key", "value").await;
    let primary = nodes.primary().await;
    std::fs::remove_file(nodes.store().join(format!("nodes/n{primary}.json"))).unwrap();
    let replica = nodes.node(primary % 3 + 1);
    replica.kill();
    replica.start_again().await;
    assert!(replica.client().await.get("key").await.is_some());
}
