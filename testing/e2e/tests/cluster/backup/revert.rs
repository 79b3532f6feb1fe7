//! `netsy revert` at the limits of a request.

use super::*;
use netsy_api::etcdserverpb::PutRequest;
use netsy_e2e::ops::put;

/// Writes the largest value that a request has space for.
async fn put_largest(client: &Client, key: &str, limit: usize) {
    for bytes in (0..limit - key.len()).rev().take(64) {
        if client.try_put(put(key, vec![7; bytes])).await.is_ok() {
            return;
        }
    }
    panic!("no value fits");
}

#[tokio::test]
async fn revert_restores_the_largest_values_and_keys() {
    let (nodes, client) = started(1, r#""limits": { "request_bytes_max": 4096 },"#).await;
    let (long_key, lease) = ("k".repeat(3000), client.grant(600, 0).await);
    for key in ["changed", "deleted", "leased", &long_key] {
        put_largest(&client, key, 4096).await;
    }
    client.try_put(PutRequest { lease, ignore_value: true, ..put("leased", "") }).await.unwrap();
    let contents =
        async || keys_at(&client, 0).await.into_iter().map(|kv| (kv.key, kv.value, kv.lease)).collect::<Vec<_>>();
    let (good, before) = (client.revision().await, contents().await);
    client.put("changed", "bad").await;
    client.put("n".repeat(3000), "").await;
    for key in ["deleted", "leased", &long_key] {
        client.delete(key).await;
    }
    assert!(revert(&nodes, nodes.store(), &good.to_string(), &[]).unwrap().contains("Reverted 5 keys."));
    assert!(contents().await == before);
}

#[tokio::test]
async fn a_key_that_the_cluster_rejects_does_not_stop_the_others() {
    let (source, client) = started(1, "").await;
    client.put("a-large", vec![7; 8192]).await;
    for number in 0..40 {
        client.put(format!("small/{number}"), "").await;
    }
    let (nodes, other) = started(1, r#""limits": { "request_bytes_max": 4096 },"#).await;
    let output = revert(&nodes, source.store(), "42", &["--allow-other-cluster"]).unwrap_err();
    assert!(
        output.contains("Reverted 40 keys.") && output.contains("\"a-large\": etcdserver: request is too large"),
        "{output}"
    );
    assert_eq!(keys_at(&other, 0).await.len(), 40);
}

#[tokio::test]
async fn revert_reads_past_a_value_larger_than_a_usual_response() {
    let (nodes, client) = started(1, r#""limits": { "request_bytes_max": "18 MiB" },"#).await;
    let good = client.put("key", vec![1; 17 << 20]).await;
    client.put("key", vec![2; 17 << 20]).await;
    assert!(revert(&nodes, nodes.store(), &good.to_string(), &[]).unwrap().contains("Reverted 1 key."));
    assert!(revert(&nodes, nodes.store(), &good.to_string(), &[]).unwrap().contains("0 keys to revert."));
}
