//! `netsy history` names the client that made each change, whichever node it used.

use super::user::User;
use super::{ALLOWED, Cluster};
use netsy_api::etcdserverpb as pb;
use netsy_e2e::nodes::Nodes;
use netsy_e2e::{ops, retry};
use serde_json::Value;
use std::path::Path;

/// The type and writer of each change under `rw/`.
fn writers(nodes: &Nodes, bucket: &Path) -> Result<Vec<String>, String> {
    let output = nodes.run_netsy(&["history", "--prefix=rw/", "--json", "--bucket", &bucket.display().to_string()])?;
    let describe = |change: Value| {
        let fields = ["type", "writer_kind", "writer"].map(|field| change[field].as_str().unwrap_or("-"));
        fields.join(" ")
    };
    Ok(output.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok()).map(describe).collect())
}

async fn await_writers(nodes: &Nodes, expected: &[&str]) {
    retry(60, async || {
        let found = writers(nodes, &nodes.store())?;
        if found == expected { Ok(()) } else { Err(format!("{found:?} instead of {expected:?}")) }
    })
    .await;
}

/// Puts a key with a new lease. Returns false if the lease expired first.
async fn put_with_lease(user: &User, id: i64, ttl: i64) -> bool {
    user.send("Lease/LeaseGrant", pb::LeaseGrantRequest { id, ttl }).await.expect("a lease");
    user.send("KV/Put", pb::PutRequest { lease: id, ..ops::put("rw/leased", "v") }).await.is_ok()
}

#[tokio::test]
async fn history_names_writers_after_forwarding_a_failover_and_a_backup() {
    let Some(mut cluster) = Cluster::start("", &[]).await else { return };
    assert_eq!(cluster.anonymous[1].put("rw/k").await, ALLOWED);
    let (root, alice) = cluster.enable().await;
    assert!(put_with_lease(&alice[1], 1, 600).await);
    root[2].send("Lease/LeaseRevoke", pb::LeaseRevokeRequest { id: 1 }).await.expect("revoke");
    let mut lease = 2;
    while !put_with_lease(&alice[0], lease, 2).await {
        lease += 1;
        assert!(lease < 20, "the put keeps failing");
    }
    let expiry = format!("DELETE expiry {lease:016x}");
    let mut expected =
        vec!["PUT address 127.0.0.1", "PUT user alice", "DELETE user root", "PUT user alice", expiry.as_str()];
    await_writers(&cluster.nodes, &expected).await;

    assert_eq!(root[0].put("rw/k").await, ALLOWED);
    cluster.nodes.node(cluster.numbers[0]).kill();
    // Only one attempt can find the key.
    retry(60, async || {
        root[1].send("KV/DeleteRange", ops::delete_range("rw/k", "")).await.map_err(|status| status.to_string())
    })
    .await;
    assert_eq!(alice[2].put("rw/k").await, ALLOWED);
    expected.extend(["PUT user root", "DELETE user root", "PUT user alice"]);
    await_writers(&cluster.nodes, &expected).await;

    let nodes = &cluster.nodes;
    let (backup, restored) = (nodes.directory().join("backup"), nodes.directory().join("restored"));
    let [store, to, copy] = [&nodes.store(), &backup, &restored].map(|path| path.display().to_string());
    nodes.run_netsy(&["backup", "--bucket", &store, "--to", &to]).expect("backup");
    assert_eq!(writers(nodes, &backup).expect("history"), expected);
    let text = nodes.run_netsy(&["history", "rw/leased", "--bucket", &to]).expect("history");
    for part in [r#"put     by user 'alice'  "v" with lease"#, "revoked by user 'root')", " expired)"] {
        assert!(text.contains(part), "{text}");
    }
    nodes.run_netsy(&["restore", "--from", &to, "--to", &copy]).expect("restore");
    let inherited = writers(nodes, &restored).expect("history");
    assert!(!inherited.is_empty() && inherited.iter().all(|change| change.ends_with(" - -")), "{inherited:?}");
}
