//! `netsy get` of a whole namespace. `conformance/kubernetes/copy.sh` applies its output to a real API server.

use super::*;
use serde_json::{Value, json};

const NAMESPACE: &str = "/registry/namespaces/shop";

/// Writes an object of the namespace `shop` as the API server would. `path` is `RESOURCE/NAME`.
async fn store(client: &Client, path: &str, kind: &str, mut object: Value) -> i64 {
    let (resource, name) = path.rsplit_once('/').unwrap();
    object["apiVersion"] = "v1".into();
    object["kind"] = kind.into();
    object["metadata"]["name"] = name.into();
    object["metadata"]["namespace"] = "shop".into();
    object["metadata"]["uid"] = path.into();
    client.put(format!("/registry/{resource}/shop/{name}"), object.to_string()).await
}

async fn store_namespace(client: &Client, metadata: Value) -> i64 {
    client.put(NAMESPACE, json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": metadata }).to_string()).await
}

/// Each `KIND/NAME` with its object, and the warnings.
fn declared(nodes: &Nodes, flags: &[&str]) -> (Vec<(String, Value)>, String) {
    let output = netsy(&["get", "-nshop", "-ojson", "--bucket", &text(nodes.store())]).args(flags).output().unwrap();
    let warnings = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success(), "{warnings}");

    let list: Value = serde_json::from_slice(&output.stdout).unwrap();
    let name = |item: &Value| format!("{}/{}", item["kind"], item["metadata"]["name"]).replace('"', "");
    (list["items"].as_array().unwrap().iter().map(|item| (name(item), item.clone())).collect(), warnings)
}

#[tokio::test]
async fn a_namespace_is_printed_without_what_kubernetes_has_added() {
    let (nodes, client) = started(1, "").await;
    store_namespace(&client, json!({ "name": "shop" })).await;
    let fields = json!({ "f:spec": { "f:ports": { r#"k:{"port":443,"protocol":"TCP"}"#: { "f:nodePort": {} } } } });
    let ports = [80, 443].map(|port| json!({ "port": port, "protocol": "TCP", "nodePort": 30_000 + port }));
    let service = json!({
        "metadata": { "managedFields": [{ "fieldsV1": fields }] },
        "spec": { "selector": { "app": "web" }, "clusterIP": "192.0.2.7", "clusterIPs": ["192.0.2.7"], "ports": ports },
    });
    let set = json!({ "spec": { "volumeClaimTemplates": [{ "metadata": { "name": "data" } }] } });
    let managed = json!({ "endpoints.kubernetes.io/managed-by": "endpoint-controller" });
    let mut at = 0;
    for (path, kind, object) in [
        ("services/specs/web", "Service", service),
        ("services/endpoints/web", "Endpoints", json!({ "metadata": { "labels": managed } })),
        ("services/endpoints/outside", "Endpoints", json!({})),
        ("statefulsets/pg", "StatefulSet", set),
        ("persistentvolumeclaims/data-pg-0", "PersistentVolumeClaim", json!({})),
        ("persistentvolumeclaims/uploads", "PersistentVolumeClaim", json!({})),
        ("pods/pg-0", "Pod", json!({ "metadata": { "ownerReferences": [{ "controller": true }] } })),
        ("jobs/done", "Job", json!({ "status": { "conditions": [{ "type": "Complete", "status": "True" }] } })),
        ("resourcequotas/quota", "ResourceQuota", json!({})),
        ("serviceaccounts/default", "ServiceAccount", json!({})),
        ("configmaps/kube-root-ca.crt", "ConfigMap", json!({})),
        ("events/started", "Event", json!({})),
        ("example.com/dbs/main", "Db", json!({})),
        ("secrets/login", "Secret", json!({ "data": { "password": "c2VjcmV0" } })),
    ] {
        at = store(&client, path, kind, object).await;
    }
    store(&client, "configmaps/later", "ConfigMap", json!({})).await;
    let at = format!("--at={at}");

    let (objects, warnings) = declared(&nodes, &[&at]);
    let expected = [
        "Namespace/shop",
        "PersistentVolumeClaim/uploads",
        "Db/main",
        "Endpoints/outside",
        "Service/web",
        "StatefulSet/pg",
        "ResourceQuota/quota",
    ];
    assert_eq!(Vec::from_iter(objects.iter().map(|(name, _)| name)), expected);
    let ports = json!([{ "port": 80, "protocol": "TCP" }, { "port": 443, "protocol": "TCP", "nodePort": 30_443 }]);
    assert_eq!(objects[4].1["spec"], json!({ "selector": { "app": "web" }, "ports": ports }));
    for omitted in ["--show-secrets: \"Secret/login\"", "jobs/shop/done", "\"dbs.example.com\"", "\"StatefulSet/pg\""] {
        assert!(warnings.contains(omitted), "{warnings}");
    }
    assert_eq!(declared(&nodes, &[&at, "--show-secrets"]).0[1].1["data"]["password"], "c2VjcmV0");
}

#[tokio::test]
async fn a_namespace_that_would_be_incomplete_fails_the_command() {
    let (nodes, client) = started(1, "").await;
    store_namespace(&client, json!({})).await;
    let encrypted = client.put("/registry/configmaps/shop/web", "k8s:enc:aescbc:v1:key:x").await;
    let terminating = store_namespace(&client, json!({ "deletionTimestamp": "2027-01-05T10:00:00Z" })).await;

    for (at, reason) in [(1, "does not exist"), (encrypted, "has encrypted"), (terminating, "already deleting")] {
        let refused = on(&nodes, &["get", "-nshop", "-oyaml", &format!("--at={at}")]).unwrap_err();
        assert!(refused.contains(reason), "{refused}");
    }
    assert!(on(&nodes, &["get", "-nshop", "--at=2"]).unwrap_err().contains("pass -o yaml"));
    assert!(on(&nodes, &["get", "-nshop", "-nother", "-oyaml"]).unwrap_err().contains("pass it once"));
}
