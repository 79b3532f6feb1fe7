//! What `undelete` and `revert` do around their commit, and when they fail. The tests play the controllers.

use super::*;
use netsy_harness::Process;
use serde_json::{Value, json};

const NAMESPACE: &str = "/registry/namespaces/shop";
const WEB: &str = "/registry/deployments/shop/web";
const MARK: &str = "2027-01-05T10:00:00Z";

fn object(uid: &str, mut fields: Value) -> String {
    fields["apiVersion"] = "v1".into();
    fields["kind"] = "K".into();
    fields["metadata"]["namespace"] = "shop".into();
    fields["metadata"]["uid"] = uid.into();
    fields.to_string()
}

/// `Null` for an absent key.
async fn read(client: &Client, key: &str) -> Value {
    client.get(key).await.map_or(Value::Null, |found| serde_json::from_slice(&found.value).unwrap())
}

async fn edit(client: &Client, key: &str, change: impl FnOnce(&mut Value)) -> i64 {
    let mut object = read(client, key).await;
    change(&mut object);
    client.put(key, object.to_string()).await
}

async fn await_mark(client: &Client, key: &str) {
    wait_for("the mark", async || read(client, key).await["metadata"]["deletionTimestamp"].is_string()).await;
}

fn start(nodes: &Nodes, args: &[&str]) -> Process {
    let mut process = Process::new("undo", nodes.directory().join("undo.log"));
    process.start(&mut netsy(&[args, &["--yes", "--endpoints", &nodes.endpoints()]].concat())).unwrap();
    process
}

async fn succeeds(mut process: Process) -> String {
    let status = process.wait(Duration::from_secs(60)).await.unwrap().expect("it exits");
    assert!(status.success(), "{}", process.log_since_start());
    process.log_since_start()
}

/// Runs the command that follows `label` in the output.
fn run_printed(output: &str, label: &str) -> String {
    let command = output.lines().find_map(|line| Some(line.split_once(label)?.1)).expect(output);
    let words: Vec<&str> = command.split(' ').skip(1).collect();
    run(&[&words[..1], &["--yes"], &words[1..]].concat()).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revert_waits_for_a_finalizer_before_it_deletes_that_finalizers_controller() {
    let (nodes, client) = started(1, "").await;
    let db = "/registry/example.com/dbs/shop/trial";
    let point = client.put(NAMESPACE, object("shop", json!({}))).await.to_string();
    client.put(WEB, object("operator", json!({}))).await;
    client.put(db, object("db", json!({ "metadata": { "finalizers": ["example.com/cleanup"] } }))).await;

    let revert = start(&nodes, &["revert", "-nshop", "--to", &point]);
    await_mark(&client, db).await;
    let (cleaned_up, _) = client.delete(db).await;
    succeeds(revert).await;

    assert!(client.get(WEB).await.is_none());
    assert!(keys_at(&client, cleaned_up).await.iter().any(|kv| kv.key == WEB));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_newer_object_leaves_before_the_earlier_one_returns() {
    let (nodes, client) = started(1, "").await;
    let guarded = json!({ "metadata": { "finalizers": ["example.com/cleanup"] } });
    let point = client.put(WEB, object("earlier", json!({}))).await.to_string();
    client.delete(WEB).await;
    client.put(WEB, object("newer", guarded)).await;

    let stuck = on(&nodes, &["revert", WEB, "--yes", "--wait=0s", "--to", &point]).unwrap_err();
    assert!(stuck.contains("waits for the controller of example.com/cleanup"), "{stuck}");
    assert_eq!(read(&client, WEB).await["metadata"]["uid"], "newer");

    let revert = start(&nodes, &["revert", WEB, "--to", &point]);
    wait_for("the plan", async || revert.log_since_start().contains("1 key to revert.")).await;
    let (gone, _) = client.delete(WEB).await;
    succeeds(revert).await;
    assert_eq!(read(&client, WEB).await["metadata"]["uid"], "earlier");
    assert!(client.get(WEB).await.unwrap().create_revision > gone);
}

#[tokio::test]
async fn a_regenerated_password_fails_the_undelete_and_its_remedy_works() {
    let (nodes, client) = started(1, "").await;
    let secret = "/registry/secrets/shop/password";
    client.put(WEB, object("web", json!({}))).await;
    client.put(secret, object("earlier", json!({ "data": { "password": "old" } }))).await;
    client.delete_range(netsy_e2e::ops::delete_range("/", "0")).await.unwrap();
    let regenerated = client.put(secret, object("newer", json!({ "data": { "password": "new" } }))).await;

    let failure = on(&nodes, &["undelete", "-nshop", "--yes"]).unwrap_err();
    assert!(failure.contains(&format!("not recovered: \"{secret}\"")) && client.get(WEB).await.is_some(), "{failure}");

    run_printed(&failure, "To get the earlier content: ");
    assert_eq!(read(&client, secret).await["data"]["password"], "old");
    assert!(client.get(secret).await.unwrap().create_revision > regenerated);
    on(&nodes, &["undelete", "-nshop", "--yes", "--range=4..4"]).unwrap();
}

#[tokio::test]
async fn an_undelete_of_objects_fails_if_it_cannot_read_what_went_with_them() {
    let (nodes, client) = started(1, "").await;
    let plain = "/app/plain";
    client.put(plain, "value").await;
    let point = client.put(WEB, object("web", json!({}))).await.to_string();
    client.put("later", "value").await;
    client.delete_range(netsy_e2e::ops::delete_range("/", "0")).await.unwrap();

    let copy = nodes.directory().join("backup");
    backup(&nodes, &copy).unwrap();
    flip_a_bit(files(&copy.join("log")).iter().max().unwrap());
    let endpoints = nodes.endpoints();
    let undelete =
        |key| run(&["undelete", key, "--yes", "--to", &point, "--bucket", &text(&copy), "--endpoints", &endpoints]);

    undelete(plain).unwrap();
    for _ in 0..2 {
        let failure = undelete(WEB).unwrap_err();
        assert!(failure.contains("whether the objects' dependents are back"), "{failure}");
        assert!(client.get(WEB).await.is_some());
    }
}

#[tokio::test]
async fn a_revert_of_a_custom_resource_fails_until_its_operator_has_followed() {
    let (nodes, client) = started(1, "").await;
    let db = "/registry/example.com/dbs/shop/pg";
    let database =
        |replicas: u8| object("pg", json!({ "metadata": { "generation": 1 }, "spec": { "replicas": replicas } }));
    let web = |replicas: u8| {
        let metadata = json!({ "ownerReferences": [{ "uid": "pg", "controller": true }] });
        let status = json!({ "replicas": replicas, "availableReplicas": replicas, "updatedReplicas": replicas });
        object("web", json!({ "metadata": metadata, "spec": { "replicas": replicas }, "status": status }))
    };
    client.put(db, database(2)).await;
    let point = client.put(WEB, web(2)).await.to_string();
    client.put(db, database(0)).await;
    client.put(WEB, web(0)).await;

    for _ in 0..2 {
        let failure = on(&nodes, &["revert", db, "--yes", "--wait=0s", "--to", &point]).unwrap_err();
        assert!(failure.contains(&format!("not recovered: \"{WEB}\": it has no Pods")), "{failure}");
    }

    client.put(db, database(0)).await;
    let revert = start(&nodes, &["revert", db, "--to", &point]);
    wait_for("the update", async || read(&client, db).await["spec"]["replicas"] == 2).await;
    client.put(WEB, web(2)).await;
    assert!(succeeds(revert).await.contains("1 workload available."));
}

#[tokio::test]
async fn a_workload_that_does_not_recover_fails_the_command() {
    let (nodes, client) = started(1, "").await;
    let web = |generation: u8, image: &str, status: Value| {
        let spec = json!({ "replicas": 2, "image": image });
        object("web", json!({ "metadata": { "generation": generation }, "spec": spec, "status": status }))
    };
    let point = client.put(WEB, web(1, "good", json!({ "replicas": 2, "availableReplicas": 2 }))).await.to_string();

    // An observed generation of 3 stands for a controller that has seen the revert at once.
    let observed = |available: u8, updated: u8| json!({ "observedGeneration": 3, "replicas": 2, "availableReplicas": available, "updatedReplicas": updated });
    let refused = json!([{ "type": "ReplicaFailure", "status": "True", "message": "no account" }]);
    for (status, expected) in [
        (json!({ "observedGeneration": 2, "replicas": 2, "availableReplicas": 2 }), Err("has not observed it")),
        (json!({ "observedGeneration": 3, "conditions": refused }), Err("it has no Pods (no account)")),
        (observed(1, 2), Err("1 Pod available, and earlier 2")),
        (observed(2, 1), Err("it still has 1 Pod of another version")),
        (observed(2, 2), Ok("1 workload available.")),
    ] {
        client.put(WEB, web(2, "bad", status)).await;
        match (on(&nodes, &["revert", WEB, "--yes", "--wait=0s", "--to", &point]), expected) {
            (Ok(output), Ok(text)) | (Err(output), Err(text)) => assert!(output.contains(text), "{output}"),
            (result, _) => panic!("{expected:?}: {result:?}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revived_namespace_has_only_its_starved_replica_sets_created_again() {
    let (nodes, client) = started(1, "").await;
    let [starved, healthy] = ["starved", "healthy"].map(|name| format!("/registry/replicasets/shop/{name}"));
    let running = json!({ "spec": { "replicas": 1 }, "status": { "replicas": 1, "availableReplicas": 1 } });
    client.put(NAMESPACE, object("shop", json!({}))).await;
    client.put(&starved[..], object("starved", running.clone())).await;
    let point = client.put(&healthy[..], object("healthy", running.clone())).await;
    edit(&client, NAMESPACE, |namespace| namespace["metadata"]["deletionTimestamp"] = MARK.into()).await;
    let emptied = edit(&client, &starved, |set| set["status"] = json!({})).await;

    // Only a controller that has seen the object as new creates its Pod.
    let revert = start(&nodes, &["revert", "-nshop", "--to", &point.to_string()]);
    wait_for("a new ReplicaSet", async || {
        client.get(&starved[..]).await.is_some_and(|set| set.create_revision > emptied)
    })
    .await;
    client.put(&starved[..], object("starved", running)).await;

    assert!(succeeds(revert).await.contains("1 workload available."));
    assert_eq!(client.get(healthy).await.unwrap().mod_revision, point);
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_sweep_takes_after_the_revival_returns_too() {
    let secret = "/registry/secrets/shop/s";
    for command in ["undelete", "revert"] {
        let (nodes, client) = started(1, "").await;
        client.put(NAMESPACE, object("shop", json!({}))).await;
        let point = client.put(secret, object("s", json!({}))).await.to_string();
        edit(&client, NAMESPACE, |namespace| namespace["metadata"]["deletionTimestamp"] = MARK.into()).await;

        let mut undo = Process::new("undo", nodes.directory().join("undo.log"));
        undo.hold("undo.revived");
        undo.start(&mut netsy(&[command, "-nshop", "--yes", "--to", &point, "--endpoints", &nodes.endpoints()]))
            .unwrap();
        undo.await_held("undo.revived").await;
        assert_eq!(read(&client, NAMESPACE).await["metadata"]["deletionTimestamp"], Value::Null);
        client.delete(secret).await;
        undo.release("undo.revived");

        succeeds(undo).await;
        assert_eq!(read(&client, secret).await["metadata"]["uid"], "s", "{command}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reverted_stateful_set_loses_only_its_broken_pod() {
    let (nodes, client) = started(1, "").await;
    let key = "/registry/statefulsets/shop/pg";
    let set = |generation: u8, image: &str, available: u8| {
        let status =
            json!({ "observedGeneration": generation, "updateRevision": image, "availableReplicas": available });
        let spec = json!({ "replicas": 3, "image": image });
        object("pg", json!({ "metadata": { "generation": generation }, "spec": spec, "status": status }))
    };
    let point = client.put(key, set(1, "good", 3)).await.to_string();
    client.put(key, set(2, "bad", 1)).await;

    let pod = |ordinal: usize| format!("/registry/pods/shop/pg-{ordinal}");
    for (ordinal, (image, is_ready)) in [("good", "False"), ("bad", "True"), ("bad", "False")].into_iter().enumerate() {
        let metadata = json!({ "labels": { "controller-revision-hash": image }, "ownerReferences": [{ "uid": "pg" }] });
        let status = json!({ "conditions": [{ "type": "Ready", "status": is_ready }] });
        client
            .put(
                pod(ordinal),
                object("pod", json!({ "metadata": metadata, "spec": { "nodeName": "n" }, "status": status })),
            )
            .await;
    }

    let revert = start(&nodes, &["revert", key, "--to", &point]);
    wait_for("the update", async || read(&client, key).await["spec"]["image"] == "good").await;
    client.put(key, set(3, "good", 1)).await;
    await_mark(&client, &pod(2)).await;
    client.put(key, set(3, "good", 3)).await;
    succeeds(revert).await;

    for ordinal in 0..2 {
        assert_eq!(client.get(pod(ordinal)).await.unwrap().version, 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_status_that_changes_after_the_plan_does_not_stop_a_revert() {
    use std::io::{BufRead, BufReader, Write};
    use std::process::Stdio;

    let (nodes, client) = started(1, "").await;
    let other = "/registry/deployments/shop/api";
    let mut point = client.put(NAMESPACE, object("shop", json!({}))).await;
    for key in [WEB, other] {
        point = client.put(key, object(key, json!({ "spec": "good" }))).await;
    }
    for key in [WEB, other] {
        client.put(key, object(key, json!({ "spec": "bad" }))).await;
    }

    let mut command = netsy(&["revert", "-nshop", "--to", &point.to_string(), "--endpoints", &nodes.endpoints()]);
    let mut revert = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(revert.stdout.take().unwrap()).lines();
    assert!(lines.any(|line| line.unwrap() == "2 keys to revert."));

    edit(&client, WEB, |web| web["status"] = "newer".into()).await;
    edit(&client, other, |api| api["spec"] = "edited meanwhile".into()).await;
    revert.stdin.take().unwrap().write_all(b"y\n").unwrap();
    assert!(!revert.wait().unwrap().success());

    let web = read(&client, WEB).await;
    assert_eq!((&web["spec"], &web["status"]), (&json!("good"), &json!("newer")));
    assert_eq!(read(&client, other).await["spec"], "edited meanwhile");
}

#[tokio::test]
async fn a_restored_node_port_is_allocated() {
    let (nodes, client) = started(1, "").await;
    let bitmap = "/registry/ranges/servicenodeports";
    let service = "/registry/services/specs/shop/web";
    client.put(bitmap, object("", json!({ "range": "30000-32767", "data": "AQ==" }))).await;
    let point = client.put(service, object("web", json!({ "spec": { "ports": [{ "nodePort": 30001 }] } }))).await;
    client.delete(service).await;

    on(&nodes, &["revert", service, "--yes", "--to", &point.to_string()]).unwrap();
    assert_eq!(read(&client, bitmap).await["data"], "Aw==");
}

#[tokio::test]
async fn a_release_is_selected_by_its_name() {
    let (nodes, client) = started(1, "").await;
    let record = "/registry/configmaps/shop/sh.helm.release.v1.web.v1";
    let role = "/registry/clusterroles/web";
    let unrelated = "/registry/secrets/shop/unrelated";
    let annotations = json!({ "meta.helm.sh/release-name": "web", "meta.helm.sh/release-namespace": "shop" });
    client.put(unrelated, object("unrelated", json!({}))).await;
    client.put(role, object("role", json!({ "metadata": { "annotations": annotations } }))).await;
    let point = client.put(record, object("record", json!({}))).await.to_string();
    edit(&client, record, |record| record["metadata"]["labels"]["status"] = "uninstalling".into()).await;
    for key in [role, unrelated, record] {
        client.delete(key).await;
    }

    for command in ["undelete", "revert"] {
        let mistyped = on(&nodes, &[command, "-nshop", "--release=wbe", "--yes", "--to", &point]).unwrap_err();
        assert!(mistyped.contains("nearest match"), "{mistyped}");
    }
    for flags in [&[][..], &["--to", &point]] {
        let output = on(&nodes, &[&["undelete", "-nshop", "--release=web", "--yes"], flags].concat()).unwrap();
        assert!(output.contains("To create: clusterroles (1), configmaps (1)."), "{output}");
        assert_eq!(keys_at(&client, 0).await.len(), 2);

        run_printed(&output, "To undo this: ");
        assert!(keys_at(&client, 0).await.is_empty());
    }
}

#[tokio::test]
async fn a_plan_shows_its_changes_and_the_printed_command_undoes_only_that_plan() {
    let (nodes, client) = started(1, "").await;
    client.put("/app/config", json!({ "padding": "x".repeat(200), "timeout": 1 }).to_string()).await;
    let point = client.put("/app/mode", "old").await.to_string();
    edit(&client, "/app/config", |config| config["timeout"] = 2.into()).await;
    client.put("/app/mode", "new").await;

    let output = on(&nodes, &["revert", "--prefix=/app/", "--yes", "--to", &point]).unwrap();
    assert!(output.contains("timeout: 2 -> 1") && output.contains(r#""/app/mode"  "new" -> "old""#), "{output}");

    client.put("/app/later", "").await;
    assert!(run_printed(&output, "To undo this: ").contains("Reverted 2 keys."));
    assert_eq!(client.get("/app/mode").await.unwrap().value, "new");
    assert!(client.get("/app/later").await.is_some());

    let backwards =
        on(&nodes, &["revert", "--prefix=/app/", "--yes", "--to", &point, "--changed-in=2..4"]).unwrap_err();
    assert!(backwards.contains("--changed-in 2..4 does not follow --to"), "{backwards}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_printed_command_leaves_what_others_wrote_during_the_plan() {
    let (nodes, client) = started(1, "").await;
    let [db, theirs] = ["/registry/example.com/dbs/shop/trial", "/registry/configmaps/shop/theirs"];
    let point = client.put(NAMESPACE, object("shop", json!({}))).await.to_string();
    client.put(WEB, object("operator", json!({}))).await;
    client.put(db, object("db", json!({ "metadata": { "finalizers": ["example.com/cleanup"] } }))).await;

    let revert = start(&nodes, &["revert", "-nshop", "--to", &point]);
    await_mark(&client, db).await;
    client.put(theirs, object("theirs", json!({}))).await;
    client.delete(db).await;
    run_printed(&succeeds(revert).await, "To undo this: ");

    for key in [WEB, db, theirs] {
        assert!(client.get(key).await.is_some(), "{key}");
    }
}
