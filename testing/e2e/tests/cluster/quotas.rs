//! What frees space still works at a full quota, and every node names the quota that refuses.

use super::etcd_mode::members::await_log;
use netsy_e2e::nodes::Nodes;
use netsy_e2e::ops::{get, op, put, txn, version_is};
use netsy_e2e::{netsy_only, retry};

#[tokio::test]
async fn a_full_prefix_takes_the_updates_of_a_deletion_but_no_flood() {
    netsy_only!();
    let mut nodes = Nodes::new(3, r#""limits": { "prefix_bytes_max": { "/registry/*/": "200 KiB" } },"#);
    nodes.start().await;
    nodes.await_voters(3).await;
    let primary = nodes.primary().await;
    let (client, replica) = (nodes.node(primary).client().await, primary % 3 + 1);
    let stores =
        async |pod: usize, bytes| client.try_put(put(format!("/registry/pods/{pod}"), vec![0; bytes])).await.is_ok();
    let mut pods = 0;
    while stores(pods, 10_000).await {
        pods += 1;
        assert!(pods < 30, "the quota does not apply");
    }
    let mut updates = 0;
    while stores(0, 10_000).await {
        updates += 1;
        assert!(updates < 30, "a flood is not bounded");
    }
    for pod in 1..pods {
        assert!(!stores(pod, 20_000).await);
        assert!(stores(pod, 10_030).await && stores(pod, 10_500).await && stores(pod, 9_000).await);
    }
    await_log(nodes.node(primary), "prefix_quota_exceeded").await;
    // Only the Primary has refused anything.
    retry(60, async || match nodes.command(replica, &["status"])? {
        output if output.contains(&format!("PROBLEM: node n{primary} reports: the quota \"/registry/*/\"")) => Ok(()),
        output => Err(output),
    })
    .await;
    let usage = nodes.command(replica, &["usage"]).unwrap();
    assert!(usage.contains("200.0 KiB  /registry/*/  refuses writes"), "{usage}");
}

#[tokio::test]
async fn kube_apiserver_records_its_compaction_under_nospace() {
    netsy_only!();
    let mut nodes = Nodes::new(1, r#""limits": { "db_bytes_max": "4 MiB" },"#);
    nodes.start().await;
    let client = nodes.node(1).client().await;
    let mut written = 0;
    while client.try_put(put("key", vec![0; 200_000])).await.is_ok() {
        written += 1;
        assert!(written < 50, "the quota does not apply");
    }
    let record = async |key: &str, version| {
        let (key, revision) = (key.to_owned(), client.revision().await);
        let request = txn(
            vec![version_is(key.clone(), version)],
            vec![op(put(key.clone(), revision.to_string()))],
            vec![op(get(key))],
        );
        client.txn(request).await.ok().map(|_| revision)
    };
    assert_eq!(record("another_key", 0).await, None);
    let revision = record("compact_rev_key", 0).await.expect("it passes the alarm");
    assert!(client.try_put(put("key", "")).await.is_err());
    client.compact(revision, true).await.unwrap();
    retry(60, async || client.try_put(put("key", "")).await.map_err(|error| error.to_string())).await;
}
