//! The lifetime of simple tokens.

use super::user::User;
use super::{ALLOWED, BAD_TOKEN, Cluster, ROOT_PASSWORD, outcome};
use netsy_api::etcdserverpb as pb;
use netsy_e2e::nodes::Nodes;
use netsy_e2e::ops;
use netsy_harness::Shim;
use std::time::Duration;

const TTL_ARGUMENT: &str = "--auth-token-ttl=5";

/// Lets every unused token expire.
async fn outlast_tokens() {
    tokio::time::sleep(Duration::from_millis(6_500)).await;
}

/// Logs in on each node, and returns each of those tokens on each node.
async fn login_everywhere(cluster: &Cluster) -> Vec<User> {
    let mut users = Vec::new();
    for issuer in &cluster.anonymous {
        let token = issuer.login("root", ROOT_PASSWORD).await.expect("login");
        users.extend(cluster.anonymous.iter().map(|user| user.with_token(&token)));
    }
    users
}

async fn outcomes(users: &[User]) -> Vec<String> {
    futures::future::join_all(users.iter().map(|user| user.get("key", true))).await
}

#[tokio::test]
async fn wall_clocks_neither_shorten_nor_extend_a_token() {
    let directory = tempfile::tempdir().expect("a directory");
    let shim = Shim::build(directory.path()).expect("the shim");
    let mut clocks = Vec::new();
    let skew = |nodes: &mut Nodes| {
        for (number, seconds) in [(1, -3_600.0), (2, 0.0), (3, 3_600.0)] {
            let env = &mut nodes.node(number).options_mut().env;
            let mut clock = shim.preload(&format!("n{number}"), env).expect("preloaded");
            clock.set_clock_offset(seconds).expect("set");
            clocks.push(clock);
        }
    };
    let Some(cluster) = Cluster::start_after("", &[TTL_ARGUMENT], skew).await else { return };
    cluster.enable().await;

    let used = login_everywhere(&cluster).await;
    let unused = login_everywhere(&cluster).await;
    assert_eq!(outcomes(&used).await, [ALLOWED; 9]);

    for (clock, seconds) in clocks.iter_mut().zip([3_600.0, 0.0, -3_600.0]) {
        clock.set_clock_offset(seconds).expect("set");
    }
    assert_eq!(outcomes(&used).await, [ALLOWED; 9]);

    outlast_tokens().await;
    assert_eq!(outcomes(&used).await, [BAD_TOKEN; 9]);
    assert_eq!(outcomes(&unused).await, [BAD_TOKEN; 9]);
}

#[tokio::test]
async fn an_open_stream_accepts_no_request_with_an_expired_token() {
    let Some(cluster) = Cluster::start("", &[TTL_ARGUMENT]).await else { return };
    let (root, _) = cluster.enable().await;
    let lease = pb::LeaseKeepAliveRequest { id: 7 };
    root[1].send("Lease/LeaseGrant", pb::LeaseGrantRequest { ttl: 600, id: lease.id }).await.expect("grant");

    let mut watches = root[1].watch();
    let running = watches.add(ops::watch_key("key")).await;
    let (renewals, mut renewed) = root[1].keep_alive().await;
    renewals.send(lease).await.expect("sent");
    assert_eq!(outcome(renewed.message().await), ALLOWED);

    outlast_tokens().await;
    renewals.send(lease).await.expect("sent");
    assert_eq!(outcome(renewed.message().await), BAD_TOKEN);
    let refused = watches.create(ops::watch_key("other")).await;
    assert!(refused.canceled, "{refused:?}");
    assert_eq!(refused.cancel_reason, "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token");

    // As in etcd, a watch that is running goes on.
    assert_eq!(cluster.login("root", ROOT_PASSWORD).await[0].put("key").await, ALLOWED);
    let response = watches.next().await;
    assert_eq!((response.watch_id, response.events.len()), (running, 1));
}
