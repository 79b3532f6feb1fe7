//! Client-side encryption on real nodes, with key files.

use crate::cluster::repair::files;
use netsy_api::etcdserverpb::AuthUserAddRequest;
use netsy_clients::auth_client::AuthClient;
use netsy_e2e::nodes::Nodes;
use netsy_e2e::ops::{self, range};
use netsy_e2e::{Client, Kind, eventually, netsy_only, retry};
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const VARIABLE: &str = "NETSY_ENCRYPTION_KEYS";
const MARKER: &str = "M4rk3r-7f9c1e";
const SNAPSHOTS: &str = r#""snapshot": { "threshold_records": 40 },"#;

fn text(path: impl AsRef<Path>) -> String {
    path.as_ref().display().to_string()
}

/// Standard output and error of a command with these wrapping keys.
fn run(keys: &str, args: &[&str]) -> Result<String, String> {
    let output = Command::new(Kind::Netsy.binary()).args(args).env(VARIABLE, keys).output().unwrap();
    let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    if output.status.success() { Ok(printed) } else { Err(printed) }
}

fn generate(nodes: &Nodes, name: &str) -> String {
    let path = text(nodes.directory().join(name));
    run("", &["keys", "generate", &path]).unwrap();
    format!("file:{path}")
}

fn configure(nodes: &mut Nodes, number: usize, keys: &str) {
    let env = &mut nodes.node(number).options_mut().env;
    env.retain(|(name, _)| name != VARIABLE);
    env.push((VARIABLE.to_owned(), keys.to_owned()));
}

fn rotate(nodes: &Nodes, keys: &str) -> Result<String, String> {
    run(keys, &["keys", "rotate", "--bucket", &text(nodes.store()), "--endpoints", &nodes.endpoints()])
}

fn encryption(nodes: &Nodes, number: usize) -> Value {
    let status = nodes.command(number, &["status", "--json"]).unwrap_or_default();
    serde_json::from_str::<Value>(&status).unwrap_or_default()["cluster"]["encryption"].take()
}

fn files_with_marker(directory: &Path) -> Vec<PathBuf> {
    let holds = |bytes: Vec<u8>| bytes.windows(MARKER.len()).any(|window| window == MARKER.as_bytes());
    files(directory, "").into_iter().filter(|path| holds(std::fs::read(path).unwrap_or_default())).collect()
}

async fn count(client: &Client) -> usize {
    client.kv().range(range("\0", "\0")).await.unwrap().into_inner().kvs.len()
}

/// A lone node that has written 100 keys and a user, and has merged chunks and written a snapshot. Returns its key too.
/// Further snapshots are held.
async fn encrypted_node() -> (Nodes, String) {
    let mut nodes = Nodes::new(1, SNAPSHOTS);
    let key = generate(&nodes, "key");
    configure(&mut nodes, 1, &key);
    nodes.node(1).options_mut().extra_args.push("--log=debug".to_owned());
    nodes.hold("snapshots");
    nodes.start().await;
    let client = nodes.node(1).client().await;
    let user = AuthUserAddRequest { name: MARKER.into(), password: MARKER.into(), ..Default::default() };
    AuthClient::new(client.channel()).user_add(user).await.unwrap();
    retry(60, async || {
        for number in 0..100 {
            client.put(format!("{MARKER}/{number}"), MARKER).await;
        }
        nodes.step("snapshots").await;

        let has = |prefix: &str, suffix| {
            nodes.store().join(prefix).exists() && !files(&nodes.store().join(prefix), suffix).is_empty()
        };
        (has("segments", ".netsy") && has("snapshots", ".json"))
            .then_some(())
            .ok_or("no segment or snapshot".to_owned())
    })
    .await;
    (nodes, key)
}

#[tokio::test]
async fn a_bucket_and_its_backup_reveal_nothing_and_every_command_needs_the_key() {
    netsy_only!();
    let (mut nodes, key) = encrypted_node().await;
    let (store, backup) = (text(nodes.store()), text(nodes.directory().join("backup")));
    let (first, endpoints) = (format!("{MARKER}/0"), nodes.endpoints());
    let commands = [
        &["backup", "--bucket", &store, "--to", &backup][..],
        &["history", &first, "--bucket", &backup],
        &["diff", "1", "latest", "--bucket", &backup],
        &["revert", "--prefix", &first, "--to", "2", "--yes", "--bucket", &store, "--endpoints", &endpoints],
    ];
    for command in commands {
        let refusal = run("", command).unwrap_err();
        assert!(refusal.contains("needs the wrapping key file:#") && !refusal.contains("damage"), "{refusal}");
        run(&key, command).unwrap();
    }
    assert!(run(&key, &["verify", &backup]).unwrap().contains("is intact: cluster e2e, 100 keys"));
    assert!(run("", &["verify", &backup]).unwrap().contains("content was not checked"));
    let part = text(&files(&nodes.store().join("snapshots"), ".netsy")[0]);
    assert!(run(&key, &["inspect", &part]).unwrap().contains(MARKER));
    let header = run("", &["inspect", &part]).unwrap();
    assert!(header.contains("key_id") && !header.contains(MARKER), "{header}");
    assert_eq!([files_with_marker(&nodes.store()), files_with_marker(Path::new(&backup))].concat(), [] as [PathBuf; 0]);

    let secret = std::fs::read_to_string(key.trim_start_matches("file:")).unwrap();
    let status = nodes.command(1, &["status"]).unwrap();
    assert!(status.contains("no plaintext remains"), "{status}");
    assert!(!nodes.node(1).whole_log().contains(secret.trim()) && !status.contains(secret.trim()));
    assert!(run("", &["keys", "generate", key.trim_start_matches("file:")]).unwrap_err().contains("exists"));
}

#[tokio::test]
async fn verify_without_a_key_notices_that_the_end_of_the_log_is_missing() {
    netsy_only!();
    let (mut nodes, _) = encrypted_node().await;
    nodes.node(1).client().await.put("after the snapshot", "value").await;
    nodes.node(1).stop().await;
    let store = text(nodes.store());
    assert!(run("", &["verify", &store]).unwrap().contains("lacks no object"));
    std::fs::remove_file(files(&nodes.store().join("log"), ".netsy").into_iter().max().unwrap()).unwrap();
    let refusal = run("", &["verify", &store]).unwrap_err();
    assert!(refusal.contains("is known to have reached"), "{refusal}");
}

#[tokio::test]
async fn a_restore_encrypts_under_a_new_key_or_decrypts_on_request() {
    netsy_only!();
    let (source, key) = encrypted_node().await;
    let from = source.directory().join("source.json");
    let storage = serde_json::json!({ "provider": "file", "path": source.store(), "encryption_keys": [key] });
    std::fs::write(&from, serde_json::json!({ "cluster_id": "e2e", "storage": storage }).to_string()).unwrap();
    for encrypts in [true, false] {
        let mut target = Nodes::new(1, "");
        let new_key = if encrypts { generate(&target, "key") } else { String::new() };
        let (from, to) = (text(&from), format!("file://{}", text(target.store())));
        let flag = if encrypts { "--drop-others" } else { "--decrypt" };
        let restore = ["restore", "--from", &from, "--to", &to, "--cluster-id", "e2e", flag];
        assert!(run(&new_key, &restore[..7]).unwrap_err().contains(flag));
        run(&new_key, &restore).unwrap();
        configure(&mut target, 1, &new_key);
        target.start().await;
        assert_eq!(count(&target.node(1).client().await).await, 100);
        assert_eq!(encryption(&target, 1).is_object(), encrypts);
        assert_ne!(encryption(&target, 1), encryption(&source, 1));
    }
}

#[tokio::test]
async fn a_node_without_the_key_exits_and_an_offline_key_rescues_the_cluster() {
    netsy_only!();
    let (mut nodes, key) = encrypted_node().await;
    let (offline, wrong) = (generate(&nodes, "offline"), generate(&nodes, "wrong"));
    let (store, backup) = (text(nodes.store()), text(nodes.directory().join("backup")));
    let back_up = || run(&key, &["backup", "--bucket", &store, "--to", &backup]).unwrap();
    back_up();
    run(&format!("{key},{offline}"), &["keys", "rewrap", "--bucket", &store]).unwrap();
    assert!(rotate(&nodes, &key).unwrap_err().contains("--drop-others"));
    rotate(&nodes, &format!("{key},{offline}")).unwrap();
    back_up();
    assert!(run(&offline, &["verify", &backup]).unwrap().contains("is intact"));

    nodes.node(1).stop().await;
    for keys in ["", &wrong] {
        configure(&mut nodes, 1, keys);
        nodes.node(1).spawn();
        assert!(!nodes.node(1).wait_for_exit(Duration::from_secs(30)).await.unwrap().success());
        let last = nodes.node(1).log_since_start().lines().last().unwrap().to_owned();
        assert!(last.contains("needs the wrapping key file:#"), "{last}");
    }
    nodes.node(1).wipe_local_database();
    configure(&mut nodes, 1, &offline);
    nodes.start().await;
    assert_eq!(count(&nodes.node(1).client().await).await, 100);
}

#[tokio::test]
async fn a_refill_directly_after_a_rewrap_keeps_the_new_wrapping_key() {
    netsy_only!();
    let mut nodes = Nodes::new(3, "");
    let (key, offline, store) = (generate(&nodes, "key"), generate(&nodes, "offline"), text(nodes.store()));
    (1..=3).for_each(|number| configure(&mut nodes, number, &key));
    nodes.hold("key-check");
    nodes.hold("bucket-check");
    nodes.start().await;
    nodes.await_voters(3).await;
    nodes.await_output(&["status"], |status| status.contains("without the bucket")).await;

    let output = run(&format!("{key},{offline}"), &["keys", "rewrap", "--bucket", &store]).unwrap();
    assert!(!output.contains("waiting"), "{output}");
    let stored = files(&nodes.store().join("keys"), ".json").remove(0);
    let rewrapped = std::fs::read(&stored).unwrap();

    for lost in [stored.clone(), nodes.store().join("cluster.json")] {
        std::fs::remove_file(lost).unwrap();
    }
    eventually("the refill", || nodes.store().join("cluster.json").exists()).await;
    assert_eq!(std::fs::read(&stored).unwrap(), rewrapped);
}

#[tokio::test]
async fn dropping_the_only_key_of_a_node_is_refused() {
    netsy_only!();
    let mut nodes = Nodes::new(1, "");
    let (old, new, store) = (generate(&nodes, "old"), generate(&nodes, "new"), text(nodes.store()));
    configure(&mut nodes, 1, &old);
    nodes.start().await;
    let rewrap = |keys: &str, flags: &[&str]| run(keys, &[&["keys", "rewrap", "--bucket", &store][..], flags].concat());
    let both = format!("{old},{new}");
    rewrap(&both, &[]).unwrap();
    let refusal = rewrap(&new, &["--drop-others"]).unwrap_err();
    assert!(refusal.contains("node n1 started with only file:#"), "{refusal}");
    // The old key still opens the data key.
    rewrap(&old, &[]).unwrap();

    nodes.node(1).stop().await;
    configure(&mut nodes, 1, &new);
    nodes.start().await;
    assert!(rewrap(&new, &["--drop-others"]).unwrap().contains("no longer opens"));
    rewrap(&both, &[]).unwrap();
    rewrap(&old, &["--drop-others"]).unwrap_err();
    rewrap(&old, &["--drop-others", "--force"]).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_converts_and_rotates_under_load_and_across_a_crash() {
    netsy_only!();
    let mut nodes = Nodes::new(3, r#""snapshot": { "threshold_records": 40, "retention": "0s" },"#);
    let key = generate(&nodes, "key");
    for number in 1..=3 {
        nodes.node(number).process.allow_holds();
    }
    nodes.start().await;
    nodes.await_voters(3).await;
    nodes.node(1).client().await.put(MARKER, MARKER).await;
    retry(60, async || files_with_marker(&nodes.store()).pop().ok_or("no plaintext".to_owned())).await;
    for number in 1..=3 {
        assert!(rotate(&nodes, &key).unwrap_err().contains("has no data key to rotate"));
        assert!(encryption(&nodes, 1).is_null());
        nodes.node(number).stop().await;
        configure(&mut nodes, number, &key);
        nodes.start().await;
        nodes.await_voters(3).await;
    }
    eventually("the cluster to encrypt", || encryption(&nodes, 1).is_object()).await;

    let (primary, done) = (nodes.primary().await, AtomicBool::new(false));
    let (survivor, mut acknowledged) = (primary % 3 + 1, vec![]);
    let client = nodes.node(survivor).client().await;
    let load = async {
        for number in (0..).take_while(|_| !done.load(Ordering::Relaxed)) {
            let key = format!("{MARKER}/{number}");
            acknowledged.extend(client.try_put(ops::put(key.clone(), MARKER)).await.map(|_| key));
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let operate = async {
        for round in 0..3 {
            let (keys, store, endpoints) = (key.clone(), text(nodes.store()), nodes.endpoints());
            let rotate = move || run(&keys, &["keys", "rotate", "--bucket", &store, "--endpoints", &endpoints]);
            if round == 1 {
                // A rotation begins by creating its key, and cannot finish before the Primary has uploaded a chunk.
                let key_directory = nodes.store().join("keys");
                let earlier_keys = files(&key_directory, ".json");
                let has_new_key = || files(&key_directory, ".json").iter().any(|file| !earlier_keys.contains(file));
                nodes.node(primary).process.hold("upload.chunk-encoded");
                let rotation = tokio::task::spawn_blocking(rotate);
                eventually("the rotation's key", has_new_key).await;

                nodes.node(primary).kill();
                nodes.node(primary).process.release("upload.chunk-encoded");
                drop(rotation.await);
                nodes.start().await;
                nodes.await_voters(3).await;
            } else {
                tokio::task::spawn_blocking(rotate).await.unwrap().unwrap();
            }
        }
        retry(60, async || {
            let state = encryption(&nodes, survivor);
            (state["plaintext_remains"] == false).then_some(()).ok_or(state.to_string())
        })
        .await;
        done.store(true, Ordering::Relaxed);
    };
    tokio::join!(load, operate);
    assert_eq!(files_with_marker(&nodes.store()), [] as [PathBuf; 0]);
    let list = run("", &["keys", "list", "--bucket", &text(nodes.store())]).unwrap();
    assert!(list.starts_with("not encrypted: no objects") && list.contains("(current)"), "{list}");

    for number in 1..=3 {
        nodes.node(number).stop().await;
        nodes.node(number).wipe_local_database();
    }
    nodes.start().await;
    let all = nodes.node(1).client().await.kv().range(range("\0", "\0")).await.unwrap().into_inner().kvs;
    assert!(!acknowledged.is_empty() && acknowledged.iter().all(|key| all.iter().any(|kv| kv.key == key)));
}

#[tokio::test]
async fn a_bucket_that_lost_its_keys_or_its_manifest_stays_encrypted_and_readable() {
    netsy_only!();
    let (mut nodes, key) = encrypted_node().await;

    // A bucket check would write the key back. That is left to the last stop.
    nodes.hold("bucket-check");
    nodes.node(1).process.await_held("bucket-check").await;
    std::fs::write(&files(&nodes.store().join("keys"), ".json")[0], "damaged").unwrap();
    assert!(run("", &["keys", "list", "--bucket", &text(nodes.store())]).unwrap_err().contains("MISSING"));
    nodes.node(1).stop().await;
    assert!(run(&key, &["verify", &text(nodes.store())]).unwrap().contains("is intact"));

    let (data, target) =
        (text(nodes.node(1).database_dir()), format!("file://{}", text(nodes.directory().join("new"))));
    assert!(run("", &["restore", "--from", &data, "--to", &target]).unwrap_err().contains("--decrypt"));

    std::fs::remove_file(nodes.store().join("cluster.json")).unwrap();
    nodes.node(1).wipe_local_database();
    configure(&mut nodes, 1, "");
    nodes.node(1).spawn();
    assert!(!nodes.node(1).wait_for_exit(Duration::from_secs(30)).await.unwrap().success());
    configure(&mut nodes, 1, &key);
    nodes.start().await;
    nodes.node(1).client().await.put("last", MARKER).await;
    assert_eq!((count(&nodes.node(1).client().await).await, files_with_marker(&nodes.store())), (101, vec![]));
}

#[tokio::test]
async fn the_first_write_after_a_start_with_a_key_is_encrypted() {
    netsy_only!();
    let [mut existing, restored] = [(); 2].map(|()| Nodes::new(1, r#""replication": { "quorum": 0 },"#));
    existing.start().await;
    existing.node(1).client().await.put("first", "plain").await;
    existing.node(1).stop().await;
    let target = format!("file://{}", text(restored.store()));
    run("", &["restore", "--from", &text(existing.store()), "--to", &target, "--cluster-id", "e2e"]).unwrap();

    for mut nodes in [existing, restored] {
        let key = generate(&nodes, "key");
        configure(&mut nodes, 1, &key);
        nodes.start().await;
        nodes.node(1).client().await.put("second", MARKER).await;
        nodes.node(1).stop().await;

        let get = ["get", "second", "--at", "latest", "--bucket", &text(nodes.store())];
        assert!(run(&key, &get).unwrap().contains(MARKER));
        assert!(run("", &get).unwrap_err().contains("needs the wrapping key"));
        assert_eq!(files_with_marker(&nodes.store()), [] as [PathBuf; 0]);
    }
}

#[tokio::test]
async fn the_check_fails_until_every_node_has_the_same_key() {
    netsy_only!();
    let mut nodes = Nodes::new(3, "");
    let key = generate(&nodes, "key");
    let other = generate(&nodes, "other");
    nodes.start().await;
    nodes.await_voters(3).await;

    for (number, keys) in [(1, &key), (2, &key), (3, &other), (3, &key)] {
        assert!(encryption(&nodes, 1).is_null() && !nodes.store().join("keys").exists());
        nodes.node(number).stop().await;
        configure(&mut nodes, number, keys);
        nodes.start().await;
        nodes.await_voters(3).await;

        let is_last = number == 3 && *keys == key;
        if !is_last {
            let names_lacking_node = |status: &str| status.contains("n3 started without a wrapping key of n1");
            eventually("the problem", || names_lacking_node(&nodes.command(1, &["status"]).unwrap_or_default())).await;
            nodes.command(1, &["status", "--check"]).unwrap_err();
        }
    }

    retry(60, async || nodes.command(1, &["status", "--check"])).await;
    assert!(encryption(&nodes, 1).is_object());
    assert_eq!(files(&nodes.store().join("keys"), ".json").len(), 1);
}

#[tokio::test]
async fn plaintext_in_the_bucket_of_an_encrypted_cluster_is_refused() {
    netsy_only!();
    let mut plain = Nodes::new(1, "");
    let mut nodes = Nodes::new(1, "");
    let key = generate(&nodes, "key");
    configure(&mut nodes, 1, &key);
    for cluster in [&mut plain, &mut nodes] {
        cluster.hold("snapshots");
        cluster.start().await;
        cluster.node(1).client().await.put("key", MARKER).await;
        cluster.node(1).stop().await;
    }
    let planted = files_with_marker(&plain.store().join("log")).remove(0);
    let replaced = nodes.store().join("log").join(planted.file_name().unwrap());
    std::fs::copy(planted, replaced).unwrap();

    let refusal = run(&key, &["get", "key", "--at", "latest", "--bucket", &text(nodes.store())]).unwrap_err();
    assert!(refusal.contains("it is not encrypted, although"), "{refusal}");

    nodes.node(1).wipe_local_database();
    nodes.node(1).spawn();
    eventually("the refusal", || nodes.node(1).log_since_start().contains("it is not encrypted, although")).await;
}

#[tokio::test]
async fn plaintext_also_leaves_the_bucket_of_an_idle_cluster() {
    netsy_only!();
    let mut nodes = Nodes::new(1, r#""snapshot": { "retention": "1s" },"#);
    let key = generate(&nodes, "key");
    nodes.start().await;
    nodes.node(1).client().await.put(MARKER, MARKER).await;
    nodes.node(1).stop().await;
    configure(&mut nodes, 1, &key);
    nodes.hold("garbage-collection");
    nodes.start().await;

    eventually("the cluster to encrypt", || encryption(&nodes, 1)["plaintext_remains"] == true).await;
    assert!(!files_with_marker(&nodes.store()).is_empty());

    nodes.release("garbage-collection");
    eventually("the plaintext to expire", || encryption(&nodes, 1)["plaintext_remains"] == false).await;
    assert_eq!(files_with_marker(&nodes.store()), [] as [PathBuf; 0]);
}

#[tokio::test]
async fn a_node_continues_to_encrypt_under_a_manifest_from_before_the_conversion() {
    netsy_only!();
    let mut nodes = Nodes::new(1, "");
    let key = generate(&nodes, "key");
    nodes.start().await;
    nodes.node(1).client().await.put("first", "plain").await;
    nodes.node(1).stop().await;
    let manifest = nodes.store().join("cluster.json");
    let cache = nodes.node(1).database_dir().join("cluster-cache.json");
    let earlier = std::fs::read(&manifest).unwrap();
    configure(&mut nodes, 1, &key);
    nodes.start().await;
    let encrypts = |path: &Path| std::fs::read_to_string(path).is_ok_and(|json| json.contains("plaintext_remains"));
    eventually("the data directory to record the key", || encrypts(&cache)).await;
    nodes.node(1).kill();
    std::fs::write(&manifest, earlier).unwrap();
    nodes.start().await;
    nodes.node(1).client().await.put("third", MARKER).await;
    nodes.node(1).stop().await;
    assert!(encrypts(&manifest));
    assert_eq!(files_with_marker(&nodes.store()), [] as [PathBuf; 0]);
}

#[tokio::test]
async fn commands_start_after_the_objects_of_a_lost_key() {
    netsy_only!();
    let (mut nodes, key) = encrypted_node().await;
    let path = key.trim_start_matches("file:");
    std::fs::remove_file(path).unwrap();
    run("", &["keys", "generate", path]).unwrap();
    let (store, backup) = (text(nodes.store()), text(nodes.directory().join("backup")));
    run(&key, &["keys", "rotate", "--drop-others", "--bucket", &store, "--endpoints", &nodes.endpoints()]).unwrap();
    nodes.step_until("snapshots", || run(&key, &["verify", &store]).is_ok()).await;
    nodes.node(1).stop().await;
    assert!(run(&key, &["verify", &store]).unwrap().contains("restores only the points above"));
    run(&key, &["backup", "--bucket", &store, "--to", &backup]).unwrap();
    assert!(run(&key, &["verify", &backup]).unwrap().contains("is intact: cluster e2e, 100 keys"));
}

#[tokio::test]
async fn a_follower_fills_an_emptied_backup_again() {
    netsy_only!();
    let (nodes, key) = encrypted_node().await;
    let (store, backup) = (text(nodes.store()), nodes.directory().join("backup"));
    let mut follower = netsy_harness::Process::new("follower", nodes.directory().join("follower.log"));
    let mut command = Command::new(Kind::Netsy.binary());
    command.args(["backup", "--follow", "--bucket", &store, "--to", &text(&backup)]).env(VARIABLE, &key);
    follower.start(&mut command).unwrap();
    retry(60, async || run(&key, &["verify", &text(&backup)])).await;
    for name in ["keys", "log", "segments", "snapshots"] {
        // The follower may be writing, and a backup may have no segment.
        drop(std::fs::rename(backup.join(name), nodes.directory().join(format!("deleted-{name}"))));
    }
    // A save that is in progress brings the file back before the follower can notice.
    eventually("a warning", || {
        drop(std::fs::remove_file(backup.join("cluster.json")));
        follower.log_since_start().contains("warning: ")
    })
    .await;
    retry(60, async || run(&key, &["verify", &text(&backup)])).await;
    std::fs::rename(&backup, nodes.directory().join("deleted")).unwrap();
    retry(60, async || run(&key, &["verify", &text(&backup)])).await;
}

#[tokio::test]
async fn the_checks_of_the_settings_notice_a_replaced_key_file() {
    netsy_only!();
    let mut nodes = Nodes::new(1, "");
    let (key, other) = (generate(&nodes, "key"), generate(&nodes, "other"));
    configure(&mut nodes, 1, &key);
    nodes.start().await;
    nodes.node(1).client().await.put("key", "value").await;
    nodes.node(1).stop().await;
    let file = text(nodes.directory().join("checked.json"));
    let storage = serde_json::json!({ "provider": "file", "path": nodes.store() });
    std::fs::write(&file, serde_json::json!({ "cluster_id": "e2e", "storage": storage }).to_string()).unwrap();
    let data_dir = format!("--data-dir={}", nodes.directory().display());
    let server = ["server", "--check", "--config", &file, "--node-id", "n1", &data_dir, "--insecure-loopback-only"];
    run(&key, &server).unwrap();
    std::fs::copy(other.trim_start_matches("file:"), key.trim_start_matches("file:")).unwrap();
    for command in [&server[..], &["config", "check", "--live", "--config", &file]] {
        let refusal = run(&key, command).unwrap_err();
        assert!(refusal.contains("the cluster's data key was not unwrapped"), "{refusal}");
    }
}
