//! Naming a cluster without a cluster file.

use super::*;
use netsy_e2e::ports::free_address;
use netsy_harness::Process;
use std::time::Instant;

#[tokio::test]
async fn a_url_stands_for_a_cluster_file() {
    let (source, client) = started(1, "").await;
    client.put("key", "value").await;
    let mut target = Nodes::new(1, "");
    let (from, url) = (text(source.store()), format!("file://{}", text(target.store())));
    let mut restore = netsy(&["restore", "--from", &from, "--cluster-id", "e2e"]);
    assert!(restore.env("NETSY_STORAGE_URL", &url).output().unwrap().status.success());
    target.start().await;
    assert_eq!(target.node(1).client().await.get("key").await.unwrap().value, "value");

    assert!(run(&["history", "key", "--config", &url]).unwrap().contains("1 change"));
    let checked = run(&["config", "check", "--config", "s3://bucket/prefix"]).unwrap();
    assert!(checked.contains("etcd-cluster") && checked.contains("prefix"), "{checked}");
    assert!(checked.contains("\"voters\""), "{checked}");
    let both = run(&["config", "check", "--config", &cluster_file(&target), "--cluster-id", "other"]).unwrap_err();
    assert!(both.contains("--cluster-id applies only to a URL"), "{both}");
    assert!(run(&["restore", "--from", &from]).unwrap_err().contains("no cluster is named"));
}

#[tokio::test]
async fn commands_merge_the_storage_url_with_a_file_as_a_member_does() {
    let (nodes, client) = started(1, "").await;
    client.put("key", "value").await;
    let (file, store) = (nodes.directory().join("settings.jsonc"), nodes.store());
    // Neither names the store alone.
    let settings = serde_json::json!({ "storage": { "key_prefix": store.file_name().unwrap().to_str() } });
    std::fs::write(&file, settings.to_string()).unwrap();
    let url = format!("file://{}", text(store.parent().unwrap()));
    let output = |alias: &str, args: &[&str]| {
        let mut command = netsy(args);
        command.env(format!("{alias}NETSY_STORAGE_URL"), &url).env(format!("{alias}NETSY_CONFIG"), &file);
        let output = command.output().unwrap();
        (output.status.success(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    };
    for alias in ["", "ETCD_"] {
        let (is_ok, printed) = output(alias, &["get", "key", "--at", "latest"]);
        assert!(is_ok && printed.starts_with("value") && !printed.contains("no effect"), "{printed}");
        let (is_ok, printed) = output(alias, &["config", "check"]);
        assert!(is_ok && printed.contains("(NETSY_STORAGE_URL)"), "{printed}");
    }
    let (is_ok, printed) = output("ETCD_", &["restore", "--from", &text(&store), "--cluster-id", "e2e"]);
    assert!(!is_ok && printed.contains(&text(&store)), "the target is the member's bucket, which is in use: {printed}");
    std::fs::write(&file, r#"{ "storage": { "provider": "file", "path": "/elsewhere" } }"#).unwrap();
    for args in [&["history", "key"][..], &["config", "check", "--live"], &["restore", "--from", &text(&store)]] {
        let (is_ok, printed) = output("", args);
        assert!(!is_ok && printed.contains("contradicts storage.path"), "{printed}");
    }
    std::fs::write(&file, r#"{ "cluster_id": "c", "storage": { "provider": "file", "path": "/elsewhere" } }"#).unwrap();
    let (is_ok, printed) = output("", &["config", "check"]);
    assert!(is_ok && printed.contains("no effect"), "{printed}");
}

#[tokio::test]
async fn netsy_dev_begins_with_its_banner_and_the_history_commands_find_its_store() {
    let (directory, address, began) = (tempfile::tempdir().unwrap(), free_address(), Instant::now());
    let history = || {
        netsy(&["history", "key"]).env("ETCDCTL_ENDPOINTS", &address).current_dir(directory.path()).output().unwrap()
    };
    assert!(String::from_utf8(history().stderr).unwrap().contains("no bucket is named: pass"));
    let mut dev = Process::new("dev", directory.path().join("output"));
    dev.start(netsy(&["dev", "--listen-client", &address]).env_remove("NETSY_LOG").current_dir(directory.path()))
        .unwrap();
    netsy_e2e::eventually("it is ready", || dev.log_since_start().contains("event=ready")).await;
    let output = std::fs::read_to_string(dev.log()).unwrap();
    // A slow start shows its log after five seconds.
    let is_quiet = output.starts_with("netsy ") && !output.contains("event=node_started");
    assert!(is_quiet || began.elapsed() >= Duration::from_secs(5), "{output}");
    assert!(output.contains("--log info"), "{output}");
    assert!(String::from_utf8(history().stderr).unwrap().contains("0 changes"), "{:?}", history());
}
