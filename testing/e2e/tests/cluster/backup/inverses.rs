//! The command that `netsy history` gives for one change.

use super::*;
use serde_json::Value;

/// No endpoint is named, so the commands have it from the bucket.
fn commands(nodes: &Nodes, key: &str) -> Vec<Value> {
    let listed = netsy(&["history", key, "--json", "--bucket", &text(nodes.store())]).output().unwrap().stdout;
    let changes = serde_json::Deserializer::from_slice(&listed).into_iter::<Value>();
    changes.map(|change| change.unwrap()["command"].take()).collect()
}

#[tokio::test]
async fn the_command_of_a_change_undoes_it_even_within_a_revert() {
    let (nodes, client) = started(1, "").await;
    let keys = ["/app/a", "/app/b", "/app/c $HOME"];
    for value in ["good", "bad"] {
        for key in keys {
            client.put(key, value).await;
        }
    }
    let values = async || Vec::from_iter(keys_at(&client, 0).await.into_iter().map(|kv| kv.value));

    paste(&nodes, &commands(&nodes, keys[2])[1]);
    assert_eq!(values().await, ["bad", "bad", "good"]);

    // The revision before the second write of this revert is inside its commit.
    revert(&nodes, nodes.store(), "4", &[]).unwrap();
    paste(&nodes, &commands(&nodes, keys[1])[2]);
    assert_eq!(values().await, ["good", "bad", "good"]);

    client.delete(keys[0]).await;
    assert!(paste(&nodes, &commands(&nodes, keys[0])[3]).contains("Undeleted 1 key."));
    paste(&nodes, &commands(&nodes, keys[1])[0]);
    assert_eq!(values().await, ["good", "good"]);
}

#[tokio::test]
async fn a_pipe_gets_one_line_for_each_change_and_the_command_for_the_last_edit() {
    let (nodes, client) = started(1, "").await;
    let key = "/registry/example.com/dbs/shop/main";
    for (spec, status) in [(1, 1), (2, 1), (2, 2)] {
        let db =
            format!(r#"{{"apiVersion":"example.com/v1","kind":"Db","metadata":{{}},"spec":{spec},"status":{status}}}"#);
        client.put(key, db).await;
    }

    let output = netsy(&["history", key, "--bucket", &text(nodes.store())]).output().unwrap();
    assert_eq!(String::from_utf8(output.stdout).unwrap().lines().count(), 3);
    let hints = String::from_utf8(output.stderr).unwrap();
    assert!(hints.contains("to undo the change of revision 3: netsy revert --to=2 "), "{hints}");
}

#[tokio::test]
async fn a_change_that_only_a_snapshot_has_kept_has_no_command() {
    let (nodes, client) = started_with_snapshots_held(NO_RETENTION).await;
    client.put("key", "old").await;
    let is_only_in_snapshots = || commands(&nodes, "key") == [Value::Null];
    assert!(!is_only_in_snapshots());
    write_until(&nodes, &client, is_only_in_snapshots).await;

    client.put("key", "new").await;
    paste(&nodes, &commands(&nodes, "key")[1]);
    assert_eq!(client.get("key").await.unwrap().value, "old");
}
