//! A cluster that is made from another's keys has its users and roles, unless the operator gives them up.

use super::user::User;
use super::{ALICE_PASSWORD, ALLOWED, Cluster, NO_USER};
use crate::cluster::etcd_mode::members::await_log;
use netsy_e2e::nodes::Nodes;
use netsy_e2e::retry;

#[tokio::test]
async fn a_restore_to_an_earlier_point_does_not_turn_authentication_off() {
    let Some(cluster) = Cluster::start("", &[]).await else { return };
    cluster.anonymous[0].put("rw/first").await;
    cluster.anonymous[0].put("rw/second").await;
    let (root, _) = cluster.enable().await;
    root[0].put("rw/third").await;
    let from = cluster.nodes.store().display().to_string();
    retry(60, async || cluster.nodes.run_netsy(&["get", "rw/third", "--at=latest", "--bucket", &from])).await;

    for (flags, expected) in [(&[][..], NO_USER), (&["--without-auth"], ALLOWED)] {
        let mut target = Nodes::new(1, "");
        let to = target.store().display().to_string();
        let restore = [&["restore", "--from", &from, "--at=2", "--to", &to], flags].concat();
        let output = target.run_netsy(&restore).unwrap();
        assert!(output.contains("Restored 1 key "), "{output}");

        target.spawn();
        await_log(target.node(1), "ready to serve client requests").await;
        let anonymous = User::anonymous(target.node(1).client().await);
        assert_eq!(anonymous.get("rw/first", false).await, expected);
        assert_eq!(anonymous.login("alice", ALICE_PASSWORD).await.is_ok(), flags.is_empty());
    }
}
