//! `netsy cluster move`: a running cluster changes its bucket (R31).

use super::etcd_mode::members::{Members, assert_refused, member};
use crate::cluster::etcd_mode::members::recover_without_disks;
use netsy_e2e::nodes::Nodes;
use netsy_e2e::ops::{prefix, put};
use netsy_e2e::ports::free_address;
use netsy_e2e::{Server, eventually, retry};
use netsy_fakestore::real::{KEY_ID, SECRET};
use netsy_fakestore::{BUCKET, Calls, Conditions, Dialect, FakeStore, Fault, FaultKind, Op};
use netsy_harness::proxy::Mode;
use netsy_harness::{Store, StoreKind};
use serde_json::{Value, json};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

/// Writes new keys through all members in turn, as a client with several endpoints does.
struct Load {
    is_done: Arc<AtomicBool>,
    /// The acknowledged keys, and the longest time without one.
    writer: JoinHandle<(Vec<String>, Duration)>,
}

impl Load {
    async fn start(servers: &[Server]) -> Self {
        let clients = futures::future::join_all(servers.iter().map(Server::client)).await;
        let is_done = Arc::new(AtomicBool::new(false));
        let stops = is_done.clone();
        let writer = tokio::spawn(async move {
            let (mut acknowledged, mut longest, mut last) = (vec![], Duration::ZERO, Instant::now());
            for (number, client) in clients.iter().cycle().enumerate() {
                if stops.load(Ordering::Relaxed) {
                    break;
                }
                let key = format!("load/{number}");
                if client.try_put(put(key.clone(), "value")).await.is_ok() {
                    acknowledged.push(key);
                    longest = longest.max(std::mem::replace(&mut last, Instant::now()).elapsed());
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            (acknowledged, longest.max(last.elapsed()))
        });
        Self { is_done, writer }
    }

    async fn stop(self) -> Vec<String> {
        self.is_done.store(true, Ordering::Relaxed);
        let (acknowledged, longest) = self.writer.await.unwrap();
        println!("{} writes, at most {longest:?} apart", acknowledged.len());
        assert!(!acknowledged.is_empty());
        acknowledged
    }
}

fn operate(server: &Server, args: &[&str]) -> Result<String, String> {
    server.command(&[args, &["--endpoints", server.address()]].concat())
}

async fn await_success(server: &Server, args: &[&str]) -> String {
    retry(120, async || operate(server, args)).await
}

/// How many nodes report this condition.
fn nodes_with(server: &Server, name: &str) -> usize {
    let status: Value = serde_json::from_str(&operate(server, &["status", "--json"]).unwrap()).unwrap();
    status["conditions"].as_array().unwrap().iter().filter(|condition| condition["name"] == name).count()
}

fn url(directory: &Path) -> String {
    format!("file://{}", directory.display())
}

fn set_variable(server: &mut Server, name: &str, value: &str) {
    let env = &mut server.options_mut().env;
    env.retain(|(known, _)| known != name);
    env.push((name.to_owned(), value.to_owned()));
}

fn assert_reports_no_loss(server: &Server) {
    let log = server.whole_log();
    for loss in ["bucket_damaged", "bucket_metadata_damaged", "log_gap_skipped", "registration_restored"] {
        assert!(!log.contains(loss), "{loss}: {log}");
    }
}

async fn discard_disks(servers: &mut [Server]) {
    for server in servers {
        server.stop().await;
        std::fs::remove_dir_all(server.data_dir()).unwrap();
    }
}

/// Starts the members again with empty disks, and checks that the bucket alone has these keys.
async fn assert_bucket_has(servers: &mut [Server], acknowledged: &[String]) {
    discard_disks(servers).await;
    recover_without_disks(servers).await;
    assert_serves(&servers[0], acknowledged).await;
}

async fn assert_serves(server: &Server, acknowledged: &[String]) {
    let client = server.client().await;
    let live = retry(60, async || client.range(prefix("load/")).await.map_err(|status| status.to_string())).await.kvs;
    for key in acknowledged {
        assert!(live.iter().any(|found| found.key == key.as_bytes()), "{key} is lost");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn three_encrypted_members_move_under_load_and_their_backup_continues() {
    let directory = tempfile::tempdir().unwrap();
    let [new, backup, key] = ["new", "backup", "key"].map(|name| directory.path().join(name));
    let [new, backup] = [url(&new), url(&backup)];
    let mut members = Members::new(3, "http", &[]);
    let (_, old) = members.storage();
    members.servers[0].command(&["keys", "generate", key.to_str().unwrap()]).unwrap();
    for server in &mut members.servers {
        set_variable(server, "NETSY_ENCRYPTION_KEYS", &format!("file:{}", key.display()));
    }
    members.start().await;
    members.await_voters(3).await;
    let servers = &mut members.servers;
    await_success(&servers[0], &["status", "--check"]).await;
    let load = Load::start(servers).await;
    servers[0].command(&["backup", "--to", &backup]).unwrap();

    let output = operate(&servers[1], &["cluster", "move", "--to", &new, "--yes"]).unwrap();
    assert!(output.contains("Every node must keep its data directory"), "{output}");
    operate(&servers[1], &["cluster", "move", "--to", &new, "--yes"]).expect("the command is idempotent");

    // Nothing has changed yet.
    let checked = await_success(&servers[0], &["status", "--check"]).await;
    assert!(checked.contains("bucket_move_pending") && checked.contains(&new), "{checked}");
    servers[0].command(&["backup", "--to", &backup]).unwrap();

    for (at, server) in servers.iter_mut().enumerate() {
        await_success(server, &["status", "--can-stop", &format!("Member-{at}")]).await;
        server.stop().await;
        set_variable(server, "NETSY_STORAGE_URL", &new);
        server.command(&["config", "check", "--live"]).unwrap();
        server.start_again().await;
        eventually("the others are listed", || nodes_with(server, "bucket_moved") == 2 - at).await;
    }
    await_success(&servers[0], &["status", "--check"]).await;
    let acknowledged = load.stop().await;
    for server in servers.iter() {
        assert_reports_no_loss(server);
    }
    servers[0].command(&["verify", &new]).unwrap();

    let last_of_old = servers[0].command(&["backup", "--bucket", &old, "--to", &backup]).unwrap_err();
    assert!(last_of_old.contains(&format!("has moved to {new}")), "{last_of_old}");

    // Some of the load's writes may be in neither bucket. The backup must fail exactly then.
    let first_of_new = servers[0].command(&["backup", "--to", &backup]);
    servers[0].command(&["backup", "--to", &backup]).unwrap();
    let verified = servers[0].command(&["verify", &backup]).unwrap();
    match first_of_new {
        Ok(_) => assert!(!verified.contains("Missing: "), "{verified}"),
        Err(failed) => assert!(failed.contains("but lacks") && verified.contains("Missing: "), "{failed}\n{verified}"),
    }
    servers[0].command(&["verify", &old]).expect("the history stays readable");
    assert_bucket_has(servers, &acknowledged).await;

    let mut stranger = member("Member-0", "http", &[]);
    set_variable(&mut stranger, "NETSY_STORAGE_URL", &old);
    assert_refused(&mut stranger, &format!("has moved to {new}")).await;
}

/// Three members whose storage is the one in `config`, once that bucket is restorable.
async fn members_with(config: &Path) -> Members {
    let mut members = Members::new(3, "http", &[]);
    for server in &mut members.servers {
        server.options_mut().env.retain(|(name, _)| name != "NETSY_STORAGE_URL");
        set_variable(server, "NETSY_CONFIG", config.to_str().unwrap());
        set_variable(server, "AWS_ACCESS_KEY_ID", KEY_ID);
        set_variable(server, "AWS_SECRET_ACCESS_KEY", SECRET);
    }
    members.start().await;
    members.await_voters(3).await;
    await_success(&members.servers[0], &["status", "--check"]).await;
    members
}

fn configure(config: &Path, storage: Value) {
    std::fs::write(config, json!({ "storage": storage }).to_string()).unwrap();
}

/// Restarts each member once `--can-stop` agrees, and checks that the new bucket has every write of the `load`.
async fn finish_move(servers: &mut [Server], load: Load) {
    for (at, server) in servers.iter_mut().enumerate() {
        await_success(server, &["status", "--can-stop", &format!("Member-{at}")]).await;
        server.stop().await;
        server.start_again().await;
    }
    await_success(&servers[0], &["status", "--check"]).await;
    let acknowledged = load.stop().await;
    assert_bucket_has(servers, &acknowledged).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn three_members_move_from_a_dead_store_under_load() {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::start(StoreKind::Fake, free_address().parse().unwrap(), directory.path()).await.unwrap();
    let config = directory.path().join("cluster.json");
    configure(&config, store.config());
    let servers = &mut members_with(&config).await.servers;
    let load = Load::start(servers).await;

    store.set(Mode::Refuse).unwrap();
    let new = directory.path().join("new");
    operate(&servers[0], &["cluster", "move", "--to", &url(&new), "--yes"]).unwrap();

    // The rehearsal accepts only the bucket that is claimed.
    configure(&config, json!({ "provider": "file", "path": directory.path().join("mistyped") }));
    let can_stop = |server: &Server| operate(server, &["status", "--can-stop", "Member-0"]);
    eventually("a refusal", || can_stop(&servers[0]).is_err_and(|error| error.contains("rehearsal_failed"))).await;
    configure(&config, json!({ "provider": "file", "path": new }));
    finish_move(servers, load).await;
}

/// The faults of the bucket that a cluster has left must not hold up its restarts.
async fn move_from_bucket_with(condition: &str, cause: impl Fn(&FakeStore)) {
    let directory = tempfile::tempdir().unwrap();
    let [config, new] = ["cluster.json", "new"].map(|name| directory.path().join(name));
    let store = FakeStore::start(Dialect::S3).await.unwrap();
    let storage = json!({
        "provider": "s3",
        "bucket_name": BUCKET,
        "endpoint": store.endpoint(),
        "allow_http": true,
        "path_style": true,
        "region": "us-east-1",
        "encryption": "none",
    });
    configure(&config, storage);
    let servers = &mut members_with(&config).await.servers;
    let load = Load::start(servers).await;

    cause(&store);
    let is_raised = || (nodes_with(&servers[0], condition) > 0).then_some(()).ok_or(format!("no {condition}"));
    retry(120, async || is_raised()).await;

    operate(&servers[0], &["cluster", "move", "--to", &url(&new), "--yes"]).unwrap();
    configure(&config, json!({ "provider": "file", "path": new }));
    finish_move(servers, load).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn three_members_move_from_a_store_that_ignores_conditions() {
    move_from_bucket_with("bucket_ignores_conditions", |store| store.set_conditions(Conditions::Ignored)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn three_members_move_from_a_bucket_that_they_cannot_repair() {
    let damage = |store: &FakeStore| {
        store.inject(Fault::new(Calls::new(Op::Put, "snapshots/*"), FaultKind::Rejected(403, "AccessDenied")));
        for key in store.keys().iter().filter(|key| key.starts_with("log/")) {
            store.put_object(key, "damaged");
        }
    };
    move_from_bucket_with("bucket_damaged", damage).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_refuses_bad_targets_before_anything_changes_and_then_moves() {
    let mut nodes = Nodes::new(1, r#""replication": { "copies_min": 1, "elections": "bucket" },"#);
    nodes.start().await;
    nodes.node(1).client().await.put("load/1", "value").await;
    let [new, used, foreign] = ["new", "used", "foreign"].map(|name| nodes.directory().join(name));
    let move_to = |nodes: &Nodes, target: &Path| nodes.command(1, &["cluster", "move", "--to", &url(target), "--yes"]);

    let refusal = move_to(&nodes, &new).unwrap_err();
    assert!(refusal.contains("cluster set --elections voters"), "{refusal}");
    nodes.command(1, &["cluster", "set", "--elections", "voters"]).unwrap();
    nodes.await_output(&["status", "--json"], |status| status.contains("\"elects_without_bucket\": true")).await;

    std::fs::create_dir(&used).unwrap();
    std::fs::write(used.join("notes.txt"), "mine").unwrap();
    std::fs::create_dir(&foreign).unwrap();
    let claim =
        json!({ "schema_version": 2, "cluster_id": "other", "cluster_uid": "1".repeat(32), "claim": "2".repeat(32) });
    std::fs::write(foreign.join("cluster.json"), claim.to_string()).unwrap();
    for (target, expected) in [
        (used.clone(), "is not empty (it holds notes.txt)"),
        (nodes.store(), "is not empty"),
        (foreign, "is claimed by another cluster, other"),
        (used.join("notes.txt/below"), "notes.txt"),
    ] {
        let refusal = move_to(&nodes, &target).unwrap_err();
        assert!(refusal.contains(expected), "{refusal}");
    }
    let mistyped = nodes.command(1, &["cluster", "move", "--to", "new-bucket/prod", "--yes"]).unwrap_err();
    assert!(mistyped.contains("neither a URL nor a cluster file"), "{mistyped}");
    let unconfirmed = nodes.command(1, &["cluster", "move", "--to", &url(&new)]).unwrap_err();
    assert!(unconfirmed.contains("pass --yes") && !new.exists(), "{unconfirmed}");
    await_success(nodes.node(1), &["status", "--check"]).await;

    move_to(&nodes, &new).unwrap();
    nodes.node(1).client().await.put("load/2", "value").await;
    let old = nodes.store().display().to_string();
    let server = nodes.node(1);
    server.stop().await;
    assert!(server.whole_log().contains("drain_disk_needed"), "the next process needs its vote");
    let (_, config) = server.options_mut().template.as_mut().unwrap();
    *config = config.replace(&old, new.to_str().unwrap());
    server.start_again().await;
    await_success(server, &["status", "--check"]).await;
    discard_disks(std::slice::from_mut(server)).await;
    server.start_again().await;
    assert_serves(server, &["load/1".into(), "load/2".into()]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_crash_before_the_first_snapshot_leaves_the_new_bucket_intact() {
    let settings =
        r#""replication": { "copies_min": 1, "elections": "voters" }, "snapshot": { "threshold_records": 1 },"#;
    let mut nodes = Nodes::new(1, settings);
    nodes.hold("snapshots");
    nodes.start().await;
    nodes.node(1).client().await.put("load/1", "value").await;
    nodes.await_output(&["status", "--json"], |status| status.contains("\"elects_without_bucket\": true")).await;
    let new = nodes.directory().join("new");
    nodes.command(1, &["cluster", "move", "--to", &url(&new), "--yes"]).unwrap();

    let old = nodes.store().display().to_string();
    nodes.node(1).stop().await;
    nodes.hold("bucket-check");
    nodes.hold("start.sealed");
    let server = nodes.node(1);
    let (_, config) = server.options_mut().template.as_mut().unwrap();
    *config = config.replace(&old, new.to_str().unwrap());
    server.spawn();
    eventually("the new log begins", || server.log_since_start().contains("new_log_begun")).await;

    // A snapshot is due, and the last chunk that the node knows is in the old bucket.
    nodes.step("snapshots").await;
    assert!(!nodes.node(1).log_since_start().contains("snapshot_written"));
    nodes.node(1).kill();

    for held in ["snapshots", "bucket-check", "start.sealed"] {
        nodes.release(held);
    }
    let server = nodes.node(1);
    server.start_again().await;
    await_success(server, &["status", "--check"]).await;
    server.command(&["verify", &url(&new)]).unwrap();
    assert_reports_no_loss(server);
}
