//! `netsy undelete` without a point, and `netsy history --deleted`, on keys that are not Kubernetes'.

use super::*;
use netsy_api::etcdserverpb::PutRequest;
use netsy_e2e::ops::{delete_range, put};
use serde_json::Value;

#[tokio::test]
async fn undelete_finds_the_latest_deletion_and_a_rough_point_gets_a_warning() {
    let (nodes, client) = started(1, "").await;
    client.put("/app/obsolete", "").await;
    let rough = client.put("/app/token", "expired").await.to_string();
    client.delete("/app/obsolete").await;
    client.put("/app/token", "valid").await;
    let before = client.put("/app/added", "").await;
    client.delete("/app/added").await;
    client.put("/elsewhere", "").await;
    client.delete("/app/token").await;

    let listed = netsy(&["history", "--deleted", "--json", "--bucket", &text(nodes.store())]).output().unwrap().stdout;
    let listed: Vec<Value> = serde_json::Deserializer::from_slice(&listed).into_iter().map(Result::unwrap).collect();
    assert_eq!(listed.iter().map(|deletion| deletion["keys"].clone()).collect::<Vec<_>>(), [1, 2]);
    let command = listed[1]["command"].as_str().unwrap();
    assert!(command.contains(&format!("--to={before} ")) && command.ends_with("--prefix=/app/"), "{command}");
    assert_eq!(listed[1]["writer"], "127.0.0.1");

    let plan = on(&nodes, &["undelete", "--prefix=/app/", "--dry-run", "--at", &rough]).unwrap();
    assert!(plan.contains("outdated values of \"/app/token\"") && plan.contains("lacks \"/app/added\""), "{plan}");
    let refused = on(&nodes, &["undelete", "--prefix=/app/", "/elsewhere", "--yes"]).unwrap_err();
    assert!(refused.contains("has no deletion of \"/elsewhere\""), "{refused}");

    let output = on(&nodes, &["undelete", "--prefix=/app/", "--yes"]).unwrap();
    assert!(output.contains("Undeleted 2 keys.") && output.contains(&format!("pass --to {rough}.")), "{output}");
    assert_eq!(client.get("/app/token").await.unwrap().value, "valid");
    // A repetition must not reach further back.
    assert!(on(&nodes, &["undelete", "--prefix=/app/", "--yes"]).unwrap().contains("0 keys to undelete."));
    assert!(client.get("/app/obsolete").await.is_none());
}

#[tokio::test]
async fn a_released_lock_stays_free_unless_it_is_named() {
    let (nodes, client) = started(1, "").await;
    let lease = client.grant(600, 0).await;
    let lock = format!("/app/lock/{lease:x}");
    client.try_put(PutRequest { lease, ..put(lock.as_str(), "") }).await.unwrap();
    let good = client.put("/app/config", "").await.to_string();
    for command in ["undelete", "revert"] {
        client.delete_range(delete_range("/", "0")).await.unwrap();
        let output = on(&nodes, &[command, "--prefix=/app/", "--yes", "--to", &good]).unwrap();
        assert!(output.contains("attached to a lease"), "{output}");
        assert_eq!(keys_at(&client, 0).await.len(), 1, "{command}");
    }
    on(&nodes, &["undelete", &lock, "--yes"]).unwrap();
    assert_eq!(client.get(lock).await.unwrap().lease, lease);
}
