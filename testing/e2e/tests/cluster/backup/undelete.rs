//! `netsy undelete` and `netsy get`, and the selections of `history` and `revert`.

use super::*;
use netsy_api::etcdserverpb::PutRequest;
use netsy_e2e::ops::{delete_range, put};
use serde_json::{Value, json};

fn object(kind: &str, metadata: Value) -> String {
    json!({ "apiVersion": "v1", "kind": kind, "metadata": metadata }).to_string()
}

#[tokio::test]
async fn undelete_restores_a_namespace_and_a_definition_in_order() {
    let (nodes, client) = started(1, "").await;
    let owned = json!({ "namespace": "shop", "ownerReferences": [{ "uid": "d", "controller": true }] });
    let restored = [
        (
            "apiextensions.k8s.io/customresourcedefinitions/dbs.example.com",
            object("CustomResourceDefinition", json!({})),
        ),
        ("namespaces/shop", object("Namespace", json!({}))),
        ("example.com/dbs/other/db", object("Db", json!({ "namespace": "other" }))),
        ("deployments/shop/web", object("Deployment", json!({ "namespace": "shop", "uid": "d" }))),
        ("configmaps/shop/web", object("ConfigMap", owned.clone())),
        ("secrets/shop/s", "k8s:enc:aescbc:v1:key:x".to_owned()),
    ];
    let absent = [
        ("pods/shop/web", object("Pod", owned)),
        ("events/shop/e", object("Event", json!({ "namespace": "shop" }))),
        ("configmaps/other/shop", object("ConfigMap", json!({ "namespace": "other" }))),
        ("example.com/shop/cluster-scoped", object("Shop", json!({}))),
    ];
    for (key, value) in restored.iter().chain(&absent).rev() {
        client.put(format!("/registry/{key}"), value.as_str()).await;
    }
    let good = client.put("/registry/configmaps/shop/again", "old").await.to_string();
    let terminating = object("Namespace", json!({ "deletionTimestamp": "2027-01-05T10:00:00Z" }));
    client.put("/registry/namespaces/shop", terminating.as_str()).await;
    let late = client.put("/registry/namespaces/shop", terminating.as_str()).await.to_string();
    let undelete =
        |to: &str| on(&nodes, &["undelete", "--namespace", "shop", "--crd", "dbs.example.com", "--yes", "--to", to]);
    client.delete("/registry/deployments/shop/web").await;
    let refused = on(&nodes, &["undelete", "-n", "shop", "deployment/web", "--dry-run", "--to", &good]).unwrap_err();
    assert!(refused.contains("is still terminating"), "{refused}");
    client.delete_range(delete_range("/", "0")).await.unwrap();
    client.put("/registry/configmaps/shop/again", "new").await;
    let refused = undelete(&late).unwrap_err();
    assert!(refused.contains(&format!("--to {good},")), "{refused}");

    let output = undelete(&good).unwrap();
    assert!(output.contains("Undeleted 6 keys.") && output.contains("again\" (it exists again)"), "{output}");
    let mut revisions = vec![];
    for (key, value) in &restored {
        let found = client.get(format!("/registry/{key}")).await.unwrap();
        assert_eq!(&found.value[..], value.as_bytes());
        revisions.push(found.create_revision);
    }
    let (definition, namespace, owner) = (revisions[0], revisions[1], revisions[3]);
    assert!(definition < namespace && namespace < revisions[4] && revisions[4] < owner, "{revisions:?}");
    assert_eq!(keys_at(&client, 0).await.len(), 7);
    assert_eq!(client.get("/registry/configmaps/shop/again").await.unwrap().value, "new");
}

#[tokio::test]
async fn both_commands_order_a_namespace_below_another_etcd_prefix() {
    let (nodes, client) = started(1, "").await;
    let inside = json!({ "namespace": "shop", "managedFields": [{ "manager": "creator" }] });
    let (config, namespace) = ("/k8s/configmaps/shop/web", "/k8s/namespaces/shop");
    client.put(config, object("ConfigMap", inside.clone())).await;
    client.put("/k8s/persistentvolumeclaims/shop/data", object("PersistentVolumeClaim", inside.clone())).await;
    client.put("/k8s/services/specs/shop/web", object("Service", inside)).await;
    let good = client.put(namespace, object("Namespace", json!({}))).await.to_string();
    let history = on(&nodes, &["history", config]).unwrap();
    assert!(history.contains("ConfigMap, manager creator"), "{history}");

    for (command, selection, expected) in [
        ("undelete", "--namespace=shop", &["Undeleted 4 keys."][..]),
        ("revert", "--prefix=/k8s/", &["Reverted 4 keys."]),
        ("revert", "--namespace=shop", &["Reverted 4 keys."]),
    ] {
        client.delete_range(delete_range("/", "0")).await.unwrap();
        let output = on(&nodes, &[command, selection, "--etcd-prefix=/k8s", "--yes", "--to", &good]).unwrap();
        assert!(expected.iter().all(|text| output.contains(text)), "{output}");
        let (namespace, config) = (client.get(namespace).await.unwrap(), client.get(config).await.unwrap());
        assert!(namespace.mod_revision < config.mod_revision, "{command}");
    }
    for narrower in [config, "--prefix=/k8s/configmaps/"] {
        let refused =
            on(&nodes, &["revert", "--namespace=shop", narrower, "--etcd-prefix=/k8s", "--yes", "--to", &good]);
        assert!(refused.unwrap_err().contains("would revert the whole namespace"), "{narrower}");
    }
}

#[tokio::test]
async fn history_get_and_revert_select_keys_and_points() {
    let (nodes, client) = started(1, "").await;
    let document = |timeout: &str| json!({ "padding": "x".repeat(200), "timeout": timeout }).to_string();
    for key in ["/app/kept", "/one", "/other"] {
        client.put(key, "old").await;
    }
    let good = client.put("/app/config", document("short")).await.to_string();
    for key in ["/app/kept", "/one", "/other"] {
        client.put(key, "new").await;
    }
    client.put("/app/config", document("endless")).await;
    let lease = client.grant(600, 0).await;
    client.try_put(PutRequest { lease, ..put("/app/lock", "") }).await.unwrap();
    client.revoke(lease).await.unwrap();

    let history = on(&nodes, &["history", "--prefix", "/app/", "--since", &good]).unwrap();
    for expected in ["4 changes of", r#"timeout: "short" -> "endless""#, "revoked by 127.0.0.1)"] {
        assert!(history.contains(expected), "{history}");
    }
    // Only a prefix needs a temporary file.
    let missing = nodes.store().join("missing");
    let without_tmpdir = |selection: &str| {
        let args = ["history", selection, "--endpoints", &nodes.endpoints()];
        netsy(&args).env("TMPDIR", &missing).output().unwrap()
    };
    assert!(without_tmpdir("/app/config").status.success());
    let refused = String::from_utf8(without_tmpdir("--prefix=/app/").stderr).unwrap();
    assert!(refused.contains("set TMPDIR"), "{refused}");
    let mistyped = on(&nodes, &["history", "--prefix", "app/"]).unwrap();
    assert!(mistyped.contains("the nearest match is the prefix \"/app/\""), "{mistyped}");
    assert!(on(&nodes, &["get", "/app/config", "--at", &good]).unwrap().starts_with(&document("short")));

    for (mistake, error) in [
        (&["min", "ago"][..], "quote a --to with spaces"),
        (&["--exclude", "app/k"], "the nearest match is the prefix \"/app/"),
        (&["--exclude", "/app/k", "/app/config"], "give it an --exclude of its own"),
    ] {
        let refused = on(&nodes, &[&["revert", "--prefix", "/app/", "--yes", "--to", &good], mistake].concat());
        assert!(refused.as_ref().is_err_and(|text| text.contains(error)), "{mistake:?}: {refused:?}");
    }
    let output = on(&nodes, &["revert", "/one", "--prefix", "/app/", "--exclude", "/app/k", "--yes", "--to", &good]);
    assert!(output.unwrap().contains("Reverted 2 keys."));
    for (key, value) in [("/one", "old"), ("/app/kept", "new"), ("/other", "new")] {
        assert_eq!(client.get(key).await.unwrap().value, value);
    }
}

#[tokio::test]
async fn a_data_directory_names_its_bucket_and_restore_fills_a_directory() {
    let (mut nodes, client) = started(1, "").await;
    client.put("key", "value").await;
    let (data_dir, copy) = (text(nodes.node(1).database_dir()), text(nodes.directory().join("copy")));
    assert!(run(&["history", "key", "--data-dir", &data_dir]).unwrap().contains("1 change of"));
    run(&["restore", "--from", &text(nodes.store()), "--to", &copy]).unwrap();
    assert!(run(&["get", "key", "--at", "latest", "--bucket", &copy]).unwrap().starts_with("value"));
}
