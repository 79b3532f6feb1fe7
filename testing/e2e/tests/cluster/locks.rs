//! Locks while the cluster is unavailable.

use crate::api::locks::await_queue;
use netsy_api::v3lockpb::LockRequest;
use netsy_clients::lock_client::LockClient;
use netsy_e2e::nodes::Nodes;
use netsy_e2e::{netsy_only, ops, served, wait_for};

#[tokio::test(flavor = "multi_thread")]
async fn a_waiter_that_gives_up_during_an_outage_leaves_the_queue_after_it() {
    netsy_only!();
    let mut nodes = Nodes::new(3, "");
    nodes.start().await;
    nodes.await_voters(3).await;
    let primary = nodes.primary().await;
    let own = primary % 3 + 1;
    let others = [own % 3 + 1, primary];
    let client = nodes.node(own).client().await;
    let lock = |lease| {
        let mut locks = LockClient::new(client.channel());
        tokio::spawn(async move { locks.lock(LockRequest { name: "l".into(), lease }).await })
    };
    for id in [1, 2] {
        client.grant(600, id).await;
    }
    lock(1).await.expect("no panic").expect("lock");
    let waiter = lock(2);
    await_queue(&client, &["l/1", "l/2"]).await;

    for number in others {
        nodes.node(number).kill();
    }
    waiter.abort();
    served(nodes.node(own), 60, "/metrics", "\netcd_server_proposals_failed_total 1\n").await;

    for number in others {
        nodes.node(number).spawn();
    }
    wait_for("a Primary", async || client.range(ops::get("l/1")).await.is_ok()).await;
    await_queue(&client, &["l/1"]).await;
}
