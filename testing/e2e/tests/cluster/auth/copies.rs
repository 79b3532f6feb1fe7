//! A cluster that is made from another's keys has its users and roles, unless the operator gives them up.

use super::user::User;
use super::{ALICE_PASSWORD, ALLOWED, Cluster, NO_USER};
use crate::cluster::etcd_mode::members::await_log;
use netsy_api::etcdserverpb::AuthUserDeleteRequest;
use netsy_e2e::nodes::Nodes;

#[tokio::test]
async fn a_restore_to_an_earlier_point_has_the_latest_users_unless_the_operator_asks() {
    let Some(cluster) = Cluster::start("", &[]).await else { return };
    cluster.anonymous[0].put("rw/first").await;
    cluster.anonymous[0].put("rw/second").await;
    let (root, _) = cluster.enable().await;
    root[0].put("rw/third").await;
    root[0].put("rw/fourth").await;
    root[0].change("UserDelete", AuthUserDeleteRequest { name: "alice".into() }).await;
    let from = cluster.nodes.store().display().to_string();

    for (flags, anonymous_read, has_alice) in [
        (&["--at=2"][..], NO_USER, false),
        (&["--at=4"], NO_USER, false),
        (&["--at=4", "--earlier-users"], NO_USER, true),
        (&["--at=4", "--without-auth"], ALLOWED, false),
    ] {
        let mut target = Nodes::new(1, "");
        let to = target.store().display().to_string();
        target.run_netsy(&[&["restore", "--from", &from, "--to", &to], flags].concat()).unwrap();

        target.spawn();
        await_log(target.node(1), "ready to serve client requests").await;
        let anonymous = User::anonymous(target.node(1).client().await);
        assert_eq!(anonymous.get("rw/first", false).await, anonymous_read, "{flags:?}");
        assert_eq!(anonymous.login("alice", ALICE_PASSWORD).await.is_ok(), has_alice, "{flags:?}");
    }
}
