//! What would grow until it stops a cluster: compacted rows during a bucket outage, history, and superseded records.

use crate::cluster::metrics::{scrape, until};
use crate::cluster::repair::files;
use netsy_api::authpb::Permission;
use netsy_api::etcdserverpb as pb;
use netsy_clients::auth_client::AuthClient;
use netsy_e2e::nodes::Nodes;
use netsy_e2e::ports::free_address;
use netsy_e2e::{Client, Kind, Options, Server, eventually, netsy_only, ops, retry, served, wait_for};
use netsy_harness::net::Net;
use netsy_harness::proxy::Mode;
use netsy_harness::{Cluster, Directory, Spec, Store, StoreKind};
use serde_json::json;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::Path;
use std::time::Duration;

const MIB: f64 = (1 << 20) as f64;
const BACKLOG: &str = "netsy_compaction_backlog_bytes";
const IN_USE: &str = "etcd_mvcc_db_total_size_in_use_in_bytes";
const NOSPACE: &str = r#"netsy_alarm{alarm="NOSPACE"}"#;
const SHORTENED: &str = "netsy_history_shortened_total";

/// 64 KiB that do not compress.
fn noise(seed: u64) -> Vec<u8> {
    let word = |at: u64| {
        let mut hasher = DefaultHasher::new();
        (seed, at).hash(&mut hasher);
        hasher.finish().to_le_bytes()
    };
    (0..8 << 10).flat_map(word).collect()
}

/// Overwrites one key with `mib` MiB, and compacts after each. Returns the last value.
async fn churn(client: &Client, mib: u64) -> Vec<u8> {
    let mut value = vec![];
    for _ in 0..mib {
        let mut revision = client.revision().await;
        for _ in 0..16 {
            value = noise(revision as u64);
            revision = client.put("key", value.clone()).await;
        }
        client.compact(revision, false).await.expect("a compaction");
        tokio::time::sleep(Duration::from_millis(100)).await;
        wait_for("the compaction to free the quota", async || {
            client.status().await.unwrap().db_size_in_use < 2_500_000
        })
        .await;
    }
    value
}

fn has_cached_three_voters(node: &Server) -> bool {
    let Ok(bytes) = std::fs::read(node.database_dir().join("cluster-cache.json")) else { return false };
    let cache: serde_json::Value = serde_json::from_slice(&bytes).expect("JSON");
    let has_three = |list: &serde_json::Value| list.as_array().is_some_and(|list| list.len() == 3);
    has_three(&cache["manifest"]["voters"]) && has_three(&cache["registrations"])
}

#[tokio::test(flavor = "multi_thread")]
async fn only_live_data_fills_the_quota_during_a_bucket_outage() {
    netsy_only!();
    let mut spec = Spec::new(Kind::Netsy, &Kind::Netsy.binary(), 3);
    spec.config = json!({ "limits": { "db_bytes_max": "6 MiB" }, "replication": { "quorum_timeout": "30s" } });
    let directory = Directory::temporary_in(&std::env::temp_dir()).unwrap();
    let store = Store::start(StoreKind::Fake, free_address().parse().unwrap(), directory.path()).await.unwrap();
    let mut cluster = Cluster::new(&spec, directory, Net::loopback(), store).unwrap();
    cluster.start_all().await.unwrap();
    eventually("three voters", || cluster.voters().is_some_and(|voters| voters.len() == 3)).await;
    // A node restarts without the bucket only if it has cached the voters.
    eventually("every node to cache the voters", || cluster.nodes.iter().all(has_cached_three_voters)).await;
    let first = retry(60, async || cluster.primary().await.ok_or_else(|| "no Primary".to_owned())).await;
    cluster.store.set(Mode::Refuse).unwrap();
    churn(&cluster.nodes[first].client().await, 12).await;
    for node in &cluster.nodes {
        until(node, "a backlog beyond the quota", |found| found[BACKLOG] > 11.0 * MIB && found[IN_USE] < MIB).await;
    }

    // A node finds its backlog again after a restart.
    for node in [(first + 1) % 3, (first + 2) % 3] {
        cluster.nodes[node].kill();
        cluster.nodes[node].start_again().await;
        let client = cluster.nodes[node].client().await;
        retry(60, async || client.try_put(ops::put("key", "v")).await.map_err(|status| status.to_string())).await;
        until(&cluster.nodes[node], "the backlog", |found| found[BACKLOG] > 11.0 * MIB).await;
    }
    let client = cluster.nodes[first].client().await;
    churn(&client, 2).await;
    until(&cluster.nodes[first], "free quota", |found| found[IN_USE] < MIB).await;

    let mut live = 0;
    while client.try_put(ops::put(format!("live/{live}"), noise(live))).await.is_ok() {
        live += 1;
        assert!(live < 6 * 16, "live data has passed the quota");
    }
    assert!(live > 5 * 16, "refused after {live} values");
    until(&cluster.nodes[first], "the alarm", |found| found[NOSPACE] == 1.0).await;
    let deleted = client.delete_range(ops::delete_range("live/", "live0")).await.unwrap();
    client.compact(deleted.header.unwrap().revision, false).await.unwrap();
    for node in &cluster.nodes {
        until(node, "free quota", |found| found[IN_USE] < MIB).await;
    }
    let get = pb::AlarmRequest::default();
    for alarm in client.maintenance().alarm(get).await.unwrap().into_inner().alarms {
        let action = pb::alarm_request::AlarmAction::Deactivate as i32;
        let disarm = pb::AlarmRequest { action, member_id: alarm.member_id, alarm: alarm.alarm };
        client.maintenance().alarm(disarm).await.unwrap();
    }

    // An election needs the bucket. The next Primary takes writes while the backlog is uploaded and deleted.
    cluster.nodes[first].kill();
    cluster.nodes[first].spawn();
    served(&cluster.nodes[first], 60, "/metrics", BACKLOG).await;
    until(&cluster.nodes[first], "the backlog", |found| found[BACKLOG] > 11.0 * MIB && found[IN_USE] < MIB).await;
    cluster.store.heal();
    let client = retry(60, async || Client::try_connect(&cluster.nodes[first].url()).await).await;
    retry(60, async || client.try_put(ops::put("key", "v")).await.map_err(|status| status.to_string())).await;
    retry(90, async || {
        client.put("key", "small").await;
        let backlog = scrape(&cluster.nodes[first]).await[BACKLOG];
        if backlog == 0.0 { Ok(()) } else { Err(format!("a backlog of {backlog} bytes")) }
    })
    .await;
    for node in &cluster.nodes {
        let found = until(node, "no backlog", |found| found[BACKLOG] == 0.0 && found[IN_USE] < MIB).await;
        assert_eq!(found[NOSPACE], 0.0);
    }
}

fn stored_mib(store: &Path) -> f64 {
    let sizes = files(store, ".netsy").into_iter().filter_map(|path| Some(path.metadata().ok()?.len()));
    sizes.sum::<u64>() as f64 / MIB
}

async fn restored(source: &Path) -> Nodes {
    let mut copy = Nodes::new(1, "");
    let config = copy.directory().join("restore.json");
    let storage = json!({ "provider": "file", "path": copy.store() });
    std::fs::write(&config, json!({ "cluster_id": "e2e", "storage": storage }).to_string()).unwrap();
    copy.run_netsy(&["restore", "--from", source.to_str().unwrap(), "--config", config.to_str().unwrap()]).unwrap();
    copy.start().await;
    copy
}

/// Starts `server`, which has a quota of 4 MiB and no other setting.
async fn assert_history_follows_the_quota(server: &mut Server, store: &Path) {
    server.process.allow_holds();
    server.start_again().await;
    let client = server.client().await;
    let mut last = churn(&client, 14).await;
    // The log between the two newest snapshots always stays. If a slow snapshot made it long, only later writes replace it.
    server.process.hold("snapshots");
    wait_for("the history to fit", async || {
        until(server, "the uploads", |found| found["netsy_primary_chunk_buffer_records"] == 0.0).await;
        server.process.step("snapshots").await;
        let fits = stored_mib(store) < 8.0;
        if !fits {
            last = churn(&client, 2).await;
        }
        fits
    })
    .await;

    let found = until(server, "a shortened history", |found| found[SHORTENED] > 0.0).await;
    assert_eq!(found["netsy_history_limit_bytes"], 4.0 * MIB);
    eventually("the warning", || server.whole_log().contains("history_shortened")).await;
    server.stop().await;
    let mut copy = restored(store).await;
    assert!(copy.node(1).client().await.get("key").await.expect("the key").value == last);
}

fn etcd_mode_with_4_mib() -> Options {
    let flags = "etcd\n--data-dir={data}\n--listen-client-urls=http://{client}\n--advertise-client-urls=http://{client}\n\
                 --listen-peer-urls=http://{peer}\n--initial-advertise-peer-urls=http://{peer}\n--quota-backend-bytes=4194304";
    Options { template: Some((flags, String::new())), ..Options::default() }
}

/// Exceeds a quota of 4 MiB, and then frees all of it.
async fn fill_and_free(server: &Server) -> Client {
    let client = server.client().await;
    for key in 0..100 {
        let _ = client.try_put(ops::put(format!("live/{key}"), noise(key))).await;
    }
    until(server, "the alarm", |found| found[NOSPACE] == 1.0).await;
    let deleted = client.delete_range(ops::delete_range("live/", "live0")).await.unwrap();
    client.compact(deleted.header.unwrap().revision, false).await.unwrap();
    until(server, "free quota", |found| found[IN_USE] < MIB).await;
    client
}

#[tokio::test]
async fn nospace_clears_itself_by_default_except_in_etcd_mode() {
    netsy_only!();
    let etcd_mode = Server::start_with(etcd_mode_with_4_mib()).await;
    let refused = fill_and_free(&etcd_mode).await;
    let mut nodes = Nodes::new(1, r#""limits": { "db_bytes_max": "4 MiB" }, "replication": { "copies_min": 1 },"#);
    nodes.start().await;
    let client = fill_and_free(nodes.node(1)).await;
    retry(60, async || client.try_put(ops::put("key", "v")).await.map_err(|status| status.to_string())).await;
    // The member in etcd mode has had free space since before the other node started.
    assert!(refused.try_put(ops::put("key", "v")).await.unwrap_err().message().contains("database space exceeded"));
}

#[tokio::test]
async fn a_store_on_the_nodes_disk_keeps_as_much_history_as_the_quota() {
    netsy_only!();
    let dev = Options {
        quota_bytes: Some(4 << 20),
        copies_min: Some(1),
        snapshot_retention: Some("24h"),
        ..Options::default()
    };
    for options in [etcd_mode_with_4_mib(), dev] {
        let mut server = Server::new(options);
        let store = server.data_dir().join("store");
        assert_history_follows_the_quota(&mut server, &store).await;
    }
    let mut nodes = Nodes::new(1, r#""limits": { "db_bytes_max": "4 MiB" }, "replication": { "copies_min": 1 },"#);
    let store = nodes.store();
    assert_history_follows_the_quota(nodes.node(1), &store).await;
}

#[tokio::test]
async fn a_lower_history_limit_frees_space_without_a_write() {
    netsy_only!();
    let directory = tempfile::tempdir().unwrap();
    let config = directory.path().join("config.json");
    let set_limit = |limit: &str| {
        let settings = json!({ "cluster_id": "dev", "snapshot": { "threshold_size_mb": 1 }, "limits": { "history_bytes_max": limit } });
        std::fs::write(&config, settings.to_string()).unwrap();
    };
    set_limit("0 B");
    let template = Some(("dev\n--data-dir={data}\n--listen-client={client}", String::new()));
    let extra_args = vec![format!("--config={}", config.display())];
    let mut server = Server::new(Options { template, extra_args, ..Options::default() });
    server.process.hold("snapshots");
    server.start_again().await;
    let (client, store) = (server.client().await, server.data_dir().join("store"));

    // The first round begins to count the written bytes.
    server.process.step("snapshots").await;
    // Only chunks after the oldest snapshot are merged. A segment is deleted whole, so further snapshots must follow it.
    for (snapshots, mib) in (1..).zip([1, 8, 1, 1, 1]) {
        churn(&client, mib).await;
        wait_for("a snapshot", async || {
            server.process.step("snapshots").await;
            scrape(&server).await["netsy_snapshots_total"] == f64::from(snapshots)
        })
        .await;
    }
    assert!(scrape(&server).await["netsy_segments_total"] > 0.0);
    assert_eq!(scrape(&server).await[SHORTENED], 0.0);
    server.stop().await;
    let before = stored_mib(&store);
    set_limit("1 MiB");
    server.start_again().await;
    server.process.step("snapshots").await;
    assert!(stored_mib(&store) < before - 7.0, "{} of {before} MiB are left", stored_mib(&store));
}

fn tenant(number: usize) -> Permission {
    Permission {
        perm_type: 0,
        key: format!("/tenants/{number:08}/").into(),
        range_end: format!("/tenants/{number:08}0").into(),
    }
}

async fn grant_all(client: &Client, numbers: std::ops::Range<usize>) {
    for some in numbers.collect::<Vec<_>>().chunks(100) {
        let grant = async |number: &usize| {
            let request = pb::AuthRoleGrantPermissionRequest { name: "app".into(), perm: Some(tenant(*number)) };
            AuthClient::new(client.channel()).role_grant_permission(request).await.expect("a grant");
        };
        futures::future::join_all(some.iter().map(grant)).await;
    }
}

async fn assert_has_grants(server: &Server, count: usize) {
    let request = pb::AuthRoleGetRequest { role: "app".into() };
    let role = AuthClient::new(server.client().await.channel()).role_get(request).await.expect("the role");
    assert!(role.into_inner().perm.into_iter().eq((0..count).map(tenant)));
}

#[tokio::test]
async fn deleted_keys_are_not_counted() {
    netsy_only!();
    let mut server = Server::start().await;
    let client = server.client().await;
    for key in ["/a/1", "/a/2", "/a/3", "/b/1"] {
        client.put(key, "v").await;
    }
    client.delete_range(ops::delete_range("/a/2", "/c")).await.unwrap();
    assert_eq!(scrape(&server).await["etcd_debugging_mvcc_keys_total"], 1.0);
    server.stop().await;
    server.start_again().await;
    let built = server.whole_log().lines().rfind(|line| line.contains("index_built")).expect("a load").to_owned();
    assert!(built.contains("keys=1 ") || built.contains(r#""keys":1,"#), "{built}");
}

mod suite_etcdctl {
    use super::*;

    #[tokio::test]
    async fn grants_take_little_space_without_a_compaction_and_survive_etcdctl_snapshots() {
        netsy_only!();
        let mut nodes = Nodes::new(3, r#""compaction_interval": "0s", "snapshot": { "threshold_records": 500 },"#);
        for number in 1..=3 {
            nodes.node(number).process.allow_holds();
        }
        nodes.start().await;
        nodes.await_voters(3).await;
        let client = nodes.node(1).client().await;
        AuthClient::new(client.channel()).role_add(pb::AuthRoleAddRequest { name: "app".into() }).await.unwrap();
        grant_all(&client, 0..400).await;
        for _ in 0..5 {
            grant_all(&client, 400..1_000).await;
        }
        let matched = r#"netsy_state_digest_checks_total{result="match"}"#;
        let mut matches_before = vec![];
        for number in 1..=3 {
            let found = until(nodes.node(number), "few rows", |found| {
                found[IN_USE] < 0.5 * MIB && found["netsy_rows_compacted_total"] > 6_000.0
            })
            .await;
            matches_before.push((number, found[matched]));
        }
        for (number, before) in matches_before {
            let node: &Server = nodes.node(number);
            node.process.hold("digest-comparison");
            wait_for("equal digests", async || {
                node.process.step("digest-comparison").await;
                scrape(node).await[matched] > before
            })
            .await;
            node.process.release("digest-comparison");

            let found = scrape(node).await;
            assert_eq!(found[r#"netsy_state_digest_checks_total{result="mismatch"}"#], 0.0);
            assert!(found["etcd_debugging_mvcc_compact_revision"] <= 0.0);
        }

        nodes.node(3).stop().await;
        nodes.node(3).wipe_local_database();
        nodes.node(3).start_again().await;
        assert_has_grants(nodes.node(3), 1_000).await;
        let export = nodes.directory().join("snapshot.db");
        netsy_e2e::etcdctl::Etcdctl::new(nodes.node(3)).run(&["snapshot", "save", export.to_str().unwrap()]);
        for source in [nodes.store(), export] {
            assert_has_grants(restored(&source).await.node(1), 1_000).await;
        }
    }
}
