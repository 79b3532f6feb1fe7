//! Commands that combine two clusters of one name.

use super::*;
use netsy_e2e::retry;

async fn identity(cluster: &Nodes) -> String {
    retry(60, async || {
        let manifest = read_json(cluster.store().join("cluster.json"));
        manifest["cluster_uid"].as_str().map(str::to_owned).ok_or(format!("no identity in {manifest}"))
    })
    .await
}

#[tokio::test]
async fn another_clusters_bucket_or_backup_is_refused() {
    let ((staging, tester), (production, client)) = tokio::join!(started(1, ""), started(1, ""));
    tester.put("key", "staging").await;
    for value in ["1", "2", "production"] {
        client.put("key", value).await;
    }
    let identities = [identity(&staging).await, identity(&production).await];
    let to = staging.directory().join("backup");
    backup(&staging, &to).unwrap();
    for refused in [revert(&production, staging.store(), "2", &[]), revert(&production, &to, "2", &[])] {
        let refused = refused.unwrap_err();
        assert!(
            identities.iter().all(|uid| refused.contains(uid)) && refused.contains("correct --endpoints"),
            "{refused}"
        );
    }
    assert_eq!(client.get("key").await.unwrap().value, "production");
    let refused = backup(&production, &to).unwrap_err();
    assert!(identities.iter().all(|uid| refused.contains(uid)), "{refused}");
}

#[tokio::test]
async fn a_bucket_without_an_identity_is_distinguished_by_its_nodes() {
    let ((mut staging, tester), (production, client)) = tokio::join!(started(1, ""), started(1, ""));
    tester.put("key", "staging").await;
    for value in ["1", "production"] {
        client.put("key", value).await;
    }
    staging.node(1).stop().await;
    netsy_e2e::nodes::edit_object(&staging.store().join("cluster.json"), |manifest| {
        let manifest = manifest.as_object_mut().unwrap();
        manifest.remove("cluster_uid");
        manifest.remove("feature_level");
    });
    assert!(revert(&production, staging.store(), "2", &[]).unwrap_err().contains("holds another cluster than"));
}

#[tokio::test]
async fn a_clusters_own_backup_serves_a_revert_and_its_ancestor_only_on_request() {
    let (source, client) = started(1, "").await;
    for value in ["first", "second"] {
        client.put("key", value).await;
    }
    identity(&source).await;
    let to = source.directory().join("backup");
    backup(&source, &to).unwrap();
    let (fork, fork_client) = restored(&to, &[]).await;
    identity(&fork).await;
    assert!(!revert(&source, &to, "2", &[]).unwrap().contains("warning"));
    assert_eq!(client.get("key").await.unwrap().value, "first");

    assert!(revert(&fork, &to, "2", &[]).unwrap_err().contains("--allow-other-cluster"));
    revert(&fork, &to, "2", &["--allow-other-cluster"]).unwrap();
    assert_eq!(fork_client.get("key").await.unwrap().value, "first");
}
