//! Two processes with one node ID on one bucket, which an operator may start by mistake.

use crate::stores::setup::{Setting, server};
use netsy_e2e::ops::put;
use netsy_e2e::{Server, eventually, netsy_only};
use netsy_fakestore::{Dialect, FakeStore};
use serde_json::Value;
use std::time::Duration;

const SETTING: Setting = Setting { prefix: "twins", quorum: -1, snapshot_records: 1_000 };

#[tokio::test(flavor = "multi_thread")]
async fn a_node_id_is_taken_over_only_from_an_unresponsive_process() {
    netsy_only!();
    let store = FakeStore::start(Dialect::S3).await.expect("the fake starts");
    let mut first = server(Dialect::S3, &store.endpoint(), SETTING);
    first.start_again().await;
    first.client().await.try_put(put("k", "1")).await.expect("a put");
    let mut second = server(Dialect::S3, &store.endpoint(), SETTING);
    second.spawn();
    fails_with(&mut second, "belongs to the member that runs at").await;
    first.client().await.try_put(put("k", "2")).await.expect("the first one serves");

    first.signal(libc::SIGSTOP);
    second.start_again().await;
    // Until then, the first one would keep its name (R24).
    eventually("the second one has the vote", || {
        let manifest: Value = serde_json::from_slice(&store.object("twins/cluster.json").expect("a manifest")).unwrap();
        manifest["voters"][0]["incarnation"] == manifest["primary"]["incarnation"]
    })
    .await;
    first.signal(libc::SIGCONT);
    fails_with(&mut first, "another process has since started as node n1, with another database").await;
    // Its supervisor restarts it, which must not evict the second one in turn.
    first.spawn();
    fails_with(&mut first, "belongs to the member that runs at").await;
    second.client().await.try_put(put("k", "3")).await.expect("the second one serves");
}

async fn fails_with(server: &mut Server, text: &str) {
    let ended = server.wait_for_exit(Duration::from_secs(60)).await.expect("it exits");
    assert!(!ended.success() && server.log_since_start().contains(text), "{}", server.log_tail());
}
