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
    let range = format!("{}..{}", before + 1, before + 3);
    assert_eq!((&listed[1]["range"], &listed[1]["before_revision"]), (&range.as_str().into(), &before.into()));
    assert!(command.contains(&format!("--range={range} ")) && command.ends_with("--prefix=/app/"), "{command}");
    assert_eq!(listed[1]["writer"], "127.0.0.1");

    let plan = on(&nodes, &["undelete", "--prefix=/app/", "--dry-run", "--at", &rough]).unwrap();
    assert!(plan.contains("outdated values of \"/app/token\"") && plan.contains("lacks \"/app/added\""), "{plan}");
    let refused = on(&nodes, &["undelete", "--prefix=/app/", "/elsewhere", "--yes"]).unwrap_err();
    assert!(refused.contains("has no deletion of \"/elsewhere\""), "{refused}");

    let output = on(&nodes, &["undelete", "--prefix=/app/", "--yes"]).unwrap();
    let both = format!("pass --range {}..{}.", before - 2, before + 3);
    assert!(output.contains("Undeleted 2 keys.") && output.contains(&both), "{output}");
    assert_eq!(client.get("/app/token").await.unwrap().value, "valid");
    // A repetition must not reach further back.
    assert!(on(&nodes, &["undelete", "--prefix=/app/", "--yes"]).unwrap().contains("0 keys to undelete."));
    assert!(client.get("/app/obsolete").await.is_none());
}

#[tokio::test]
async fn a_range_revives_only_what_was_lost_in_it() {
    let (nodes, client) = started(1, "").await;
    for key in ["/app/mistake", "/app/token", "/other/mistake"] {
        client.put(key, "").await;
    }
    let first = client.revision().await + 1;
    for key in ["/app/mistake", "/other/mistake", "/app/token"] {
        client.delete(key).await;
    }

    let range = format!("--range={first}..{}", first + 1);
    let output = on(&nodes, &["undelete", &range, "--prefix=/app/", "--yes"]).unwrap();
    assert!(output.contains("Undeleted 1 key.") && output.contains("burst of deletes: \"/other/mistake\""), "{output}");
    assert!(on(&nodes, &["undelete", &range, "--yes"]).unwrap().contains("Undeleted 1 key."));
    assert!(client.get("/app/token").await.is_none());

    let refused = on(&nodes, &["undelete", "--range=2..3", "--yes"]).unwrap_err();
    assert!(refused.contains("in the revisions 2..3"), "{refused}");
}

#[tokio::test]
async fn a_deletion_many_snapshots_ago_is_found_without_temporary_space() {
    let (nodes, client) = started_with_snapshots_held(FREQUENT_SNAPSHOTS).await;
    for key in ["/app/first", "/app/second"] {
        client.put(key, key).await;
        client.delete(key).await;
    }
    write_until(&nodes, &client, || manifests(&nodes.store()).len() >= 3).await;

    let listing = |flags: &[&str]| {
        let mut command = netsy(&["history", "--deleted", "--bucket", &text(nodes.store())]);
        let output = command.args(flags).env("TMPDIR", nodes.store().join("missing")).output().unwrap();
        String::from_utf8(output.stdout).unwrap()
    };
    assert!(listing(&[]).contains("/app/first"));
    let latest = listing(&["--limit=1"]);
    assert!(latest.contains("/app/second") && !latest.contains("/app/first"), "{latest}");

    on(&nodes, &["undelete", "--prefix=/app/", "--yes"]).unwrap();
    assert_eq!(client.get("/app/second").await.unwrap().value, "/app/second");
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
