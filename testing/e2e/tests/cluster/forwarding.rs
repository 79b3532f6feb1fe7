//! A client gets the same response from any node.

use netsy_api::etcdserverpb as pb;
use netsy_e2e::netsy_only;
use netsy_e2e::nodes::Nodes;
use netsy_e2e::ops;

#[tokio::test]
async fn a_large_write_response_is_forwarded_intact() {
    netsy_only!();
    // Together the values exceed the size limit of a peer message.
    const KEYS: usize = 76;
    const VALUE_BYTES: usize = 1 << 20;
    let mut nodes = Nodes::new(2, "");
    nodes.start().await;
    nodes.await_voters(2).await;
    let replica = 3 - nodes.primary().await;
    let client = nodes.node(replica).client().await;
    for key in 0..KEYS {
        client.put(format!("k/{key:02}"), vec![key as u8; VALUE_BYTES]).await;
    }
    let all = pb::DeleteRangeRequest { prev_kv: true, ..ops::delete_range("k/", "k0") };
    let deleted = client.delete_range(all).await.expect("an answer");
    assert_eq!((deleted.deleted, deleted.prev_kvs.len()), (KEYS as i64, KEYS));
    let own = client.status().await.expect("a status").header.expect("a header").member_id;
    assert_eq!(deleted.header.expect("a header").member_id, own);
    for (key, kv) in deleted.prev_kvs.iter().enumerate() {
        assert!(kv.value.len() == VALUE_BYTES && kv.value.iter().all(|byte| *byte == key as u8), "{key}");
    }
}

#[tokio::test]
async fn a_replica_reads_its_own_forwarded_writes() {
    netsy_only!();
    // A replica rarely lags at the next request, so many rounds are needed.
    const ROUNDS: usize = 200;
    let mut nodes = Nodes::new(3, "");
    nodes.start().await;
    nodes.await_voters(3).await;
    let replica = nodes.primary().await % 3 + 1;
    let client = nodes.node(replica).client().await;
    let listed = async |id: i64| {
        let list = client.lease().lease_leases(pb::LeaseLeasesRequest {}).await.expect("leases").into_inner();
        list.leases.iter().any(|lease| lease.id == id)
    };
    for round in 0..ROUNDS {
        let lease = client.grant(600, 0).await;
        assert!(listed(lease).await, "round {round}: granted");
        client.revoke(lease).await.expect("revoked");
        assert!(!listed(lease).await, "round {round}: revoked");
        let revision = client.put("k", "v").await;
        client.compact(revision, false).await.expect("compacted");
        let before = pb::RangeRequest { revision: revision - 1, serializable: true, ..ops::get("k") };
        assert!(client.range(before).await.is_err(), "round {round}: compacted");
    }
}
