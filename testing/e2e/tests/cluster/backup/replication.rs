//! The `quorum`, `copies_min` and `elections` of a restored cluster.

use super::*;
use crate::cluster::etcd_mode::members::Members;
use netsy_e2e::eventually;
use netsy_e2e::nodes::edit_object;
use serde_json::{Value, json};

const DURABLE: &str = r#""replication": { "quorum": 0, "copies_min": 3, "elections": "voters" },"#;

/// Restores into a new directory whose cluster file states `replication`. Returns its quorum, copies_min and elections.
fn restored_settings(from: &Path, replication: &Value) -> Value {
    let directory = tempfile::tempdir().unwrap();
    let [file, store] = ["cluster.json", "store"].map(|name| directory.path().join(name));
    let settings = json!({ "storage": { "provider": "file", "path": store }, "replication": replication });
    std::fs::write(&file, settings.to_string()).unwrap();
    run(&["restore", "--from", &text(from), "--to", &text(file)]).unwrap();

    let manifest = read_json(store.join("cluster.json"));
    json!([manifest["quorum"], manifest["copies_min"], manifest["restored_voters_elect"]])
}

#[tokio::test]
async fn a_restore_is_as_durable_as_its_source() {
    let (mut source, client) = started(1, DURABLE).await;
    client.put("key", "").await;
    let [first, second, unstarted] = ["first", "second", "unstarted"].map(|name| source.directory().join(name));
    backup(&source, &first).unwrap();
    run(&["backup", "--bucket", &text(&first), "--to", &text(&second)]).unwrap();
    let output = run(&["restore", "--from", &text(&second), "--to", &text(&unstarted)]).unwrap();
    assert!(output.contains(r#"quorum 0, copies_min 3 and elections "voters", as the source had"#), "{output}");

    let running = PathBuf::from(format!("http://{}", source.node(1).address()));
    assert_eq!(restored_settings(&running, &json!({})), json!([0, 3, true]));

    let disk = source.node(1).database_dir();
    eventually("the cluster is cached", || disk.join("cluster-cache.json").exists()).await;
    source.node(1).stop().await;
    for from in [&source.store(), &first, &second, &unstarted, &disk] {
        assert_eq!(restored_settings(from, &json!({})), json!([0, 3, true]), "{from:?}");
    }

    // The target chooses its elections, but cannot be less durable.
    assert_eq!(restored_settings(&first, &json!({ "quorum": -1 })), json!([0, 3, true]));
    let stated = json!({ "copies_min": 2, "elections": "bucket" });
    assert_eq!(restored_settings(&first, &stated), json!([0, 3, false]));

    // As an earlier release leaves a backup.
    edit_object(&first.join("cluster.json"), |placeholder| {
        placeholder["holds"]["backup"].as_object_mut().unwrap().remove("replication");
    });
    assert_eq!(restored_settings(&first, &json!({})), json!([-1, 2, null]));
}

#[tokio::test]
async fn the_restored_cluster_runs_with_the_inherited_settings() {
    for elections in ["voters", "bucket"] {
        let (source, client) = started(1, &DURABLE.replace("voters", elections)).await;
        client.put("key", "").await;

        let (target, _) = restored(source.store(), &[]).await;
        let expected = ["quorum 0, copies_min 3".to_owned(), format!("elections {elections}")];
        target.await_output(&["cluster", "show"], |shown| expected.iter().all(|line| shown.contains(line))).await;
    }
}

#[tokio::test]
async fn a_backup_follows_a_change_of_the_settings() {
    let (source, client) = started(1, "").await;
    client.put("key", "").await;
    let to = source.directory().join("backup");
    backup(&source, &to).unwrap();

    source.command(1, &["cluster", "set", "--quorum=0"]).unwrap();
    backup(&source, &to).unwrap();
    assert_eq!(restored_settings(&to, &json!({}))[0], 0);
}

#[tokio::test]
async fn one_copy_returns_only_to_a_single_member_in_etcd_mode() {
    let (source, client) = started(1, r#""replication": { "copies_min": 1 },"#).await;
    client.put("key", "").await;

    let mut members = Members::new(1, "http", &[]);
    run(&["restore", "--from", &text(source.store()), "--to", &members.storage().1]).unwrap();
    let manifest = PathBuf::from(members.storage().1.strip_prefix("file://").unwrap()).join("cluster.json");
    assert_eq!(read_json(&manifest)["copies_min"], 2);
    members.start().await;
    eventually("one copy", || read_json(&manifest)["copies_min"] == 1).await;

    let (server, client) = restored(source.store(), &[]).await;
    client.put("later", "").await;
    server.await_voters(1).await;
    assert_eq!(read_json(server.store().join("cluster.json"))["copies_min"], 2);
}
