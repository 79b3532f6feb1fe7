//! What the commands print of a Kubernetes Secret.

use super::*;
use serde_json::{Value, json};

const DATA: &str = "c3dvcmRmaXNo";

fn secret(version: u32) -> String {
    let data = json!({ "password": format!("{DATA}{version}") });
    json!({ "apiVersion": "v1", "kind": "Secret", "metadata": { "name": "s" }, "data": data }).to_string()
}

fn json_lines(output: &str) -> Vec<Value> {
    output.lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
}

#[tokio::test]
async fn no_format_of_any_command_prints_a_secret_unless_asked() {
    let (nodes, client) = started_with_snapshots_held("").await;
    let key = "/tenant/secrets/shop/s";
    let first = client.put(key, secret(1)).await.to_string();
    let second = client.put(key, secret(2)).await.to_string();
    client.delete(key).await;
    client.put("/tenant/other", "plain").await;

    for (flags, is_hidden) in [(&[][..], true), (&["--show-secrets"], false)] {
        let lines = |args: &[&str]| json_lines(&on(&nodes, &[args, &["--json"], flags].concat()).unwrap());
        let history = lines(&["history", "--prefix=/tenant/"]);
        let diff = lines(&["diff", &first, &second]);
        for kv in [&history[0]["kv"], &history[1]["kv"], &diff[0]["before"], &diff[0]["after"]] {
            assert_eq!((kv["value"].is_null(), kv["is_hidden"] == true), (is_hidden, is_hidden), "{kv}");
        }
        assert_eq!([&history[2]["kv"]["value"], &history[3]["kv"]["value"]], ["", "cGxhaW4="]);

        let inspect = |chunk: &PathBuf| run(&[&["inspect", "--json", &text(chunk)], flags].concat()).unwrap();
        let inspected: String = files(&nodes.store().join("log")).iter().map(inspect).collect();
        assert!(inspected.contains(key) && inspected.contains("plain"), "{inspected}");
        assert_eq!(inspected.contains(DATA), !is_hidden, "{inspected}");
    }

    // A decoder could decrypt it.
    client.put(key, "k8s:enc:aescbc:v1:key:x").await;
    let refused = on(&nodes, &["get", key, "--at=latest", "--decoder=cat"]).unwrap_err();
    assert!(refused.contains("--show-secrets"), "{refused}");
}
