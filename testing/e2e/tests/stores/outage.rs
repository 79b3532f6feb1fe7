//! A store that is down behind a proxy.

use crate::stores::setup::{Setting, server};
use netsy_e2e::{eventually, logged, netsy_only, ops, retry};
use netsy_fakestore::{Calls, Dialect, FakeStore, Fault, FaultKind};

const SETTING: Setting = Setting { prefix: "outage", quorum: 0, snapshot_records: 1_000_000 };

#[tokio::test(flavor = "multi_thread")]
async fn a_node_restarts_from_its_disk_while_a_proxy_responds_with_404() {
    netsy_only!();
    let store = FakeStore::start(Dialect::S3).await.unwrap();
    let mut server = server(Dialect::S3, &store.endpoint(), SETTING);
    server.start_again().await;
    server.client().await.put("key", "value").await;
    let cache = server.data_dir().join("node/cluster-cache.json");
    eventually("the cluster is cached", || cache.exists()).await;

    store.inject(Fault::new(Calls::all(), FaultKind::Proxy(404, "404 page not found\n")));
    logged(&server, 60, &["behind a proxy"]).await;
    server.kill();
    server.spawn();
    logged(&server, 60, &["start_without_bucket"]).await;
    assert!(!server.whole_log().contains("is missing"), "{}", server.log_tail());

    store.clear_faults();
    server.await_ready().await;
    let client = server.client().await;
    retry(60, async || client.try_put(ops::put("other", "value")).await.map_err(|e| e.to_string())).await;
    assert_eq!(client.get("key").await.expect("the key").value, "value");
}
