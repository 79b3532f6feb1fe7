//! The commands on Kubernetes' objects. The tests play the API server and the controllers.

use super::*;
use netsy_harness::Process;
use serde_json::{Value, json};

const NAMESPACE: &str = "/registry/namespaces/shop";

fn object(kind: &str, metadata: Value, spec: Value) -> String {
    let mut object = json!({ "apiVersion": "v1", "kind": kind, "metadata": metadata, "spec": spec });
    object["metadata"]["namespace"] = "shop".into();
    object.to_string()
}

fn marked(kind: &str) -> String {
    object(kind, json!({ "deletionTimestamp": "2027-01-05T10:00:00Z" }), json!({}))
}

async fn value(client: &Client, key: &str) -> String {
    String::from_utf8(client.get(key).await.expect(key).value.to_vec()).unwrap()
}

#[tokio::test]
async fn a_namespace_that_is_stuck_on_a_finalizer_comes_back() {
    let (nodes, client) = started(1, "").await;
    let (claim, set) = ("/registry/persistentvolumeclaims/shop/data", "/registry/statefulsets/shop/pg");
    let objects = [
        (NAMESPACE, object("Namespace", json!({}), json!({}))),
        (claim, object("PersistentVolumeClaim", json!({}), json!({}))),
        (set, object("StatefulSet", json!({ "uid": "pg" }), json!({}))),
    ];
    let (cleaned, volume) = ("/registry/configmaps/shop/cleaned", "/registry/persistentvolumes/v");
    client.put(cleaned, object("ConfigMap", json!({}), json!({}))).await;
    client.put(volume, object("PersistentVolume", json!({ "ownerReferences": [{ "uid": "pg" }] }), json!({}))).await;
    for (key, value) in &objects[1..] {
        client.put(*key, value.as_str()).await;
    }
    // A creation after the delete shows that the namespace's deletion is another action.
    client.delete(cleaned).await;
    client.put(NAMESPACE, objects[0].1.as_str()).await;
    let mark = client.put(NAMESPACE, marked("Namespace")).await;
    let before = mark - 1;
    client.put(claim, marked("PersistentVolumeClaim")).await;
    client.put(set, object("StatefulSet", json!({ "uid": "pg" }), json!({ "degraded": true }))).await;
    client.delete(set).await;
    client.delete(volume).await;
    // What a controller replaces by itself is no deletion.
    let (slice, controlled) =
        ("/registry/endpointslices/other/s", json!({ "ownerReferences": [{ "uid": "s", "controller": true }] }));
    client.put(slice, object("EndpointSlice", controlled, json!({}))).await;
    client.delete(slice).await;
    assert!(!on(&nodes, &["history", "--deleted"]).unwrap().contains(slice));

    let listed = on(&nodes, &["history", "--deleted", "--namespace=shop"]).unwrap();
    assert!(listed.contains("4 keys in the namespace \"shop\", still terminating"), "{listed}");
    let at_point = on(&nodes, &["undelete", "namespace/shop", "--dry-run", "--to", &before.to_string()]).unwrap();
    assert!(at_point.contains(&format!("create  \"{volume}\"")), "{at_point}");
    let output = on(&nodes, &["undelete", "namespace/shop", "--yes"]).unwrap();
    assert!(output.contains("Undeleted 4 keys.") && client.get(volume).await.is_some(), "{output}");
    for (key, expected) in &objects {
        assert_eq!(&value(&client, key).await, expected);
    }
    assert!(client.get(cleaned).await.is_none());
    let listed = on(&nodes, &["history", "--deleted", "--namespace=shop"]).unwrap();
    assert!(listed.contains(&format!("shop\"  by 127.0.0.1\n    netsy undelete --range={mark}..{mark} ")), "{listed}");
}

#[tokio::test]
async fn the_order_of_changes_shows_when_an_encrypted_namespace_was_marked() {
    let (nodes, client) = started(1, "").await;
    let encrypted = |text: &str| format!("k8s:enc:aescbc:v1:key:{text}");
    let (account, secret) = ("/registry/serviceaccounts/shop/default", "/registry/secrets/shop/s");
    let mut late = 0;
    for (key, text) in [
        (NAMESPACE, "created"),
        (NAMESPACE, "labelled"),
        (account, "created"),
        (secret, "created"),
        (secret, "rotated"),
        (NAMESPACE, "marked"),
        (NAMESPACE, "waits for Pods"),
    ] {
        late = client.put(key, encrypted(text)).await;
    }
    client.delete(secret).await;
    client.delete(account).await;
    client.put(NAMESPACE, encrypted("emptied")).await;
    client.delete(NAMESPACE).await;

    let refused = on(&nodes, &["undelete", "--namespace=shop", "--yes", "--to", &late.to_string()]).unwrap_err();
    assert!(refused.contains(&format!("such as --to {},", late - 2)), "{refused}");
    on(&nodes, &["undelete", "--namespace=shop", "--yes"]).unwrap();
    assert_eq!(value(&client, NAMESPACE).await, encrypted("labelled"));
    assert_eq!(value(&client, secret).await, encrypted("rotated"));
}

#[tokio::test]
async fn a_taken_address_is_skipped_and_a_retired_key_is_refused() {
    let (nodes, client) = started(1, "").await;
    let key = |name: &str| format!("/registry/services/specs/shop/{name}");
    let service =
        |ip: &str, port: u16| object("Service", json!({}), json!({ "clusterIP": ip, "ports": [{ "nodePort": port }] }));
    let secret = "/registry/secrets/shop/old";
    client.put(secret, "k8s:enc:aescbc:v1:first:x").await;
    for (name, ip, port) in [("ip", "10.0.0.1", 0), ("port", "10.0.0.2", 30001), ("headless", "None", 0)] {
        client.put(key(name), service(ip, port)).await;
    }
    client.delete_range(netsy_e2e::ops::delete_range("/", "0")).await.unwrap();
    client.put(key("new"), service("10.0.0.1", 30001)).await;
    client.put(key("new-headless"), service("None", 0)).await;
    client.put("/registry/secrets/other/new", "k8s:enc:aescbc:v1:second:x").await;

    let refused = on(&nodes, &["undelete", "--namespace=shop", "--yes"]).unwrap_err();
    assert!(refused.contains("aescbc:v1:first") && client.get(secret).await.is_none(), "{refused}");
    let output = on(&nodes, &["undelete", "--namespace=shop", "--yes", "--allow-retired-key"]).unwrap_err();
    for expected in [
        "2 objects not recovered",
        "new\" has its address 10.0.0.1",
        "new\" has its node port 30001",
        "Undeleted 2 keys.",
    ] {
        assert!(output.contains(expected), "{output}");
    }
    assert!(client.get(key("headless")).await.is_some() && client.get(key("ip")).await.is_none());
}

#[tokio::test]
async fn a_value_is_refused_unless_a_live_value_has_its_form() {
    let (nodes, client) = started(1, "").await;
    let kms = |key_id: &str| format!("k8s:enc:kms:v2:vault:\x0a\x01x\x12\x03{key_id}");
    let plaintext = object("Secret", json!({}), json!({}));
    let forms = [plaintext, "k8s:enc:aescbc:v1:key:x".to_owned(), kms("one"), kms("two")];

    let key = "/registry/secrets/shop/deleted";
    for deleted in &forms {
        let point = client.put(key, deleted.as_str()).await.to_string();
        client.delete(key).await;

        for live in &forms {
            client.put("/registry/secrets/other/live", live.as_str()).await;
            let plan = on(&nodes, &["undelete", key, "--to", &point, "--dry-run"]).unwrap();
            assert_eq!(plan.contains("--allow-retired-key"), deleted != live, "{deleted:?} beside {live:?}: {plan}");
        }
    }
}

#[tokio::test]
async fn undelete_fails_and_names_each_claim_whose_disk_is_in_danger() {
    let (nodes, client) = started(1, "").await;
    let claim = |name: &str| format!("/registry/persistentvolumeclaims/shop/{name}");
    let volume = |name: &str| format!("/registry/persistentvolumes/{name}");
    let released = |policy: &str| {
        let spec = json!({ "persistentVolumeReclaimPolicy": policy });
        json!({ "apiVersion": "v1", "kind": "V", "metadata": {}, "spec": spec, "status": { "phase": "Released" } })
    };

    let mut point = 0;
    for name in ["retained", "released", "gone", "used"] {
        point = client.put(claim(name), object("Claim", json!({}), json!({ "volumeName": name }))).await;
    }
    client.put(volume("retained"), released("Retain").to_string()).await;
    client.put(volume("released"), released("Delete").to_string()).await;
    client.put(claim("used"), marked("Claim")).await;
    for name in ["retained", "released", "gone"] {
        client.delete(claim(name)).await;
    }

    // An undelete of a prefix revives nothing.
    let arguments = ["undelete", "--prefix", &claim(""), "--to", &point.to_string(), "--yes"];
    let refusal = on(&nodes, &arguments).unwrap_err();
    let faults = ["shop/released\" was released", "shop/gone\" was deleted", "shop/used\" is terminating"];
    for expected in faults.into_iter().chain(["3 claims", "not the contents of their disks"]) {
        assert!(refusal.contains(expected), "{expected}: {refusal}");
    }
    assert!(client.get(claim("retained")).await.is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_undelete_retains_volumes_while_a_sweep_goes_on() {
    retains_volumes_and_restores_their_policy(&["undelete"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revert_retains_volumes_while_a_sweep_goes_on() {
    retains_volumes_and_restores_their_policy(&["revert", "--to=4"]).await;
}

async fn retains_volumes_and_restores_their_policy(command: &[&str]) {
    let (nodes, client) = started(1, "").await;
    let claim = "/registry/persistentvolumeclaims/shop/data";
    let volume = "/registry/persistentvolumes/disk";
    let spec = json!({ "persistentVolumeReclaimPolicy": "Delete", "claimRef": { "uid": "data" } });
    let bound =
        json!({ "apiVersion": "v1", "kind": "V", "metadata": {}, "spec": spec, "status": { "phase": "Bound" } });
    let objects = [
        (NAMESPACE, object("Namespace", json!({}), json!({ "finalizers": ["kubernetes"] }))),
        (claim, object("Claim", json!({ "uid": "data" }), json!({ "volumeName": "disk" }))),
        (volume, bound.to_string()),
    ];
    for (key, value) in &objects {
        client.put(*key, value.as_str()).await;
    }
    client.put(NAMESPACE, marked("Namespace")).await;

    let mut undo = Process::new("undo", nodes.directory().join("undo.log"));
    undo.hold("undo.protected");
    undo.start(&mut netsy(&[command, &["-nshop", "--yes", "--endpoints", &nodes.endpoints()]].concat())).unwrap();
    undo.await_held("undo.protected").await;
    assert!(value(&client, volume).await.contains("Retain"));
    assert_eq!(value(&client, NAMESPACE).await, objects[0].1);

    // The controller finishes its pass, and then removes its finalizer.
    client.delete(claim).await;
    client.put(NAMESPACE, object("Namespace", json!({}), json!({}))).await;
    undo.release("undo.protected");

    let status = undo.wait(Duration::from_secs(60)).await.unwrap().expect("it exits");
    assert!(status.success(), "{}", undo.log_since_start());
    for (key, expected) in &objects {
        assert_eq!(&value(&client, key).await, expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn undelete_fails_if_an_object_does_not_stay() {
    let (nodes, client) = started(1, "").await;
    let key = "/registry/secrets/shop/s";
    client.put(key, object("Secret", json!({}), json!({}))).await;
    client.delete(key).await;

    let mut undelete = Process::new("undelete", nodes.directory().join("undelete.log"));
    undelete.hold("undelete.written");
    undelete.start(&mut netsy(&["undelete", key, "--yes", "--endpoints", &nodes.endpoints()])).unwrap();
    undelete.await_held("undelete.written").await;
    assert_eq!(client.delete(key).await.1, 1);
    undelete.release("undelete.written");

    assert!(!undelete.wait(Duration::from_secs(60)).await.unwrap().expect("it exits").success());
    let output = undelete.log_since_start();
    assert!(output.contains("it was deleted again") && output.contains("Undeleted 0 keys."), "{output}");
}

#[tokio::test]
async fn objects_are_named_as_for_kubectl_and_their_status_is_folded() {
    let (nodes, client) = started(1, "").await;
    let web = |replicas: u8| {
        let metadata = json!({ "name": "web", "uid": "u", "generation": replicas });
        object("Deployment", metadata, json!({ "replicas": replicas }))
    };
    let first = client.put("/registry/deployments/shop/web", web(3)).await.to_string();
    client.put("/registry/deployments/shop/web", web(0)).await;
    client.put("/registry/deployments/default/web", web(7)).await;

    for command in [&["diff", &first, "latest"][..], &["history"]] {
        for selection in [&["-n", "shop", "deploy/web"][..], &["--namespace=shop"]] {
            let output = on(&nodes, &[command, selection].concat()).unwrap();
            assert!(
                output.contains("| spec.replicas: 3 -> 0 | (1 field of") && !output.contains("default"),
                "{output}"
            );
        }
        assert!(on(&nodes, &[command, &["-nshop", "--all-fields"]].concat()).unwrap().contains("generation: 3 -> 0"));
    }
    let get = || on(&nodes, &["get", "deployment/web", "-oyaml"]);
    let expected =
        "apiVersion: v1\nkind: Deployment\nmetadata:\n  name: web\n  namespace: shop\nspec:\n  replicas: 7\n";
    assert!(get().unwrap().starts_with(expected), "{:?}", get());
    client.put("deployment/web", "a key of its own").await;
    assert!(get().unwrap_err().contains("\"deployment/web\" is no Kubernetes object"));
}
