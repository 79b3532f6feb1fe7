//! With a wrapping key, or from a source that encrypts, `backup` and `restore` write no plaintext.

use super::*;
use netsy_e2e::eventually;
use serde_json::json;

const VARIABLE: &str = "NETSY_ENCRYPTION_KEYS";

fn generate_key(nodes: &Nodes) -> String {
    let path = text(nodes.directory().join("key"));
    run(&["keys", "generate", &path]).unwrap();
    format!("file:{path}")
}

fn run_with(variable: &str, value: &str, args: &[&str]) -> Result<String, String> {
    let mut command = netsy(args);
    command.env(variable, value);
    output_of(command)
}

/// The objects from which `inspect` prints a key without a wrapping key.
fn readable(directory: &Path) -> Vec<PathBuf> {
    let is_readable = |file: &PathBuf| run(&["inspect", &text(file)]).is_ok_and(|printed| printed.contains("marker"));
    files(directory).into_iter().filter(is_readable).collect()
}

#[tokio::test]
async fn a_key_that_is_configured_anywhere_keeps_a_plaintext_source_from_being_copied_as_it_is() {
    let (source, client) = started(1, "").await;
    client.put("marker", "").await;
    let key = generate_key(&source);
    let store = text(source.store());
    let to = source.directory().join("target");
    let file_with_key = |name: &str, mut storage: serde_json::Value| {
        storage["encryption_keys"] = json!([key]);
        let file = source.directory().join(name);
        std::fs::write(&file, json!({ "cluster_id": "e2e", "storage": storage }).to_string()).unwrap();
        text(file)
    };
    let source_file = file_with_key("source.json", json!({ "provider": "file", "path": store }));
    let target_file = file_with_key("target.json", json!({ "provider": "file", "path": to }));
    // No command contacts this bucket.
    let member_file =
        file_with_key("member.json", json!({ "bucket_name": "other", "endpoint": "https://127.0.0.1:1" }));

    let back_up = ["backup", "--bucket", &store, "--to", &text(&to)];
    for refused in [
        run_with(VARIABLE, &key, &back_up),
        run_with(VARIABLE, &key, &[&back_up[..], &["--follow"]].concat()),
        run_with("NETSY_CONFIG", &member_file, &back_up),
        run(&["backup", "--config", &source_file, "--to", &text(&to)]),
        run(&["backup", "--bucket", &store, "--to", &target_file]),
    ] {
        assert!(refused.as_ref().is_err_and(|error| error.contains("would be plaintext")), "{refused:?}");
    }
    let refused = run(&["restore", "--from", &source_file, "--to", &text(&to)]).unwrap_err();
    assert!(refused.contains("--decrypt"), "{refused}");
    assert_eq!(files(&to), [] as [PathBuf; 0]);

    let output = run_with("NETSY_CONFIG", &member_file, &["restore", "--from", &store, "--to", &text(&to)]).unwrap();
    assert!(output.contains("It is encrypted"), "{output}");
    assert_eq!(readable(&to), [] as [PathBuf; 0]);
}

#[tokio::test]
async fn the_plaintext_history_of_a_converted_cluster_is_not_copied() {
    let (mut source, client) = started(1, "").await;
    let [earlier, new, fork] = ["earlier", "new", "fork"].map(|name| source.directory().join(name));
    let first = client.put("marker/1", "").await.to_string();
    backup(&source, &earlier).unwrap();
    let copied_earlier = readable(&earlier);
    assert!(!copied_earlier.is_empty());
    client.put("marker/2", "").await;

    let key = generate_key(&source);
    let store = text(source.store());
    source.node(1).stop().await;
    source.node(1).options_mut().env.push((VARIABLE.to_owned(), key.clone()));
    source.hold("snapshots");
    source.start().await;
    let encrypts = || read_json(source.store().join("cluster.json")).to_string().contains("plaintext_remains");
    eventually("the cluster to encrypt", encrypts).await;
    // A write waits until the node has finished the switch.
    source.node(1).client().await.put("marker/2", "encrypted").await;

    let back_up = |keys: &str, to: &Path| run_with(VARIABLE, keys, &["backup", "--bucket", &store, "--to", &text(to)]);
    assert!(back_up("", &new).is_err());
    assert!(back_up(&key, &new).unwrap_err().contains("an encrypted snapshot"));
    let refused = run(&["restore", "--from", &store, "--at", &first, "--to", &text(&fork)]).unwrap_err();
    assert!(refused.contains("needs the wrapping key"), "{refused}");

    let running = format!("http://{}", source.node(1).address());
    let refused = run(&["restore", "--from", &running, "--to", &text(&fork)]).unwrap_err();
    assert!(refused.contains("--decrypt"), "{refused}");

    source.step_until("snapshots", || back_up(&key, &new).is_ok()).await;
    source.node(1).client().await.put("marker/3", "").await;
    let gap = back_up(&key, &earlier).unwrap_err();
    assert!(gap.contains("lacks the changes of revisions 3 to 4") && gap.contains("only in plaintext"), "{gap}");
    for (to, expected) in [(&new, vec![]), (&earlier, copied_earlier)] {
        back_up(&key, to).unwrap();
        assert_eq!(readable(to), expected);
        assert!(run_with(VARIABLE, &key, &["verify", &text(to)]).unwrap().contains("is intact: cluster e2e, 3 keys"));
    }
    run_with(VARIABLE, &key, &["get", "marker/1", "--at", &first, "--bucket", &text(&earlier)]).unwrap();

    // A backup that holds both kinds of objects is such a source too.
    run_with(VARIABLE, &key, &["backup", "--bucket", &text(&earlier), "--to", &text(&fork)]).unwrap();
    assert_eq!(readable(&fork), [] as [PathBuf; 0]);
}
