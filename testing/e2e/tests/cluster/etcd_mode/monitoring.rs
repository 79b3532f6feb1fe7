//! What etcd's alerts and dashboards read. `testing/deploy/grafana/check --etcd` compares the values with real etcd's.

use super::members::{Members, member};
use super::outages::Cluster;
use crate::cluster::metrics::{scrape, until};
use netsy_api::etcdserverpb::{MemberRemoveRequest, SnapshotRequest};
use netsy_e2e::etcdctl::Etcdctl;
use netsy_e2e::ops::{delete, delete_range, get, op, put, txn, version_is};
use netsy_e2e::{Server, http, retry};
use std::collections::BTreeMap;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

fn total(found: &BTreeMap<String, f64>, prefix: &str) -> f64 {
    found.iter().filter(|(series, _)| series.starts_with(prefix)).map(|(_, value)| value).sum()
}

async fn await_totals(server: &Server, expected: &[(&str, f64)]) {
    let what = format!("{expected:?}");
    until(server, &what, |found| expected.iter().all(|(prefix, value)| total(found, prefix) == *value)).await;
}

/// Moves the leader to the front.
async fn leader_first(members: &mut Members) {
    let leader = retry(60, async || {
        for (at, server) in members.servers.iter().enumerate() {
            if scrape(server).await.get("etcd_server_is_leader") == Some(&1.0) {
                return Ok(at);
            }
        }
        Err("no leader".to_owned())
    });
    let leader = leader.await;
    members.servers.swap(0, leader);
}

#[tokio::test]
async fn operations_are_counted_by_etcds_rules() {
    let mut server = member("solo", "http", &[]);
    server.start_again().await;
    let client = server.client().await;
    let before = scrape(&server).await;
    for key in ["a", "a", "b", "c", "d"] {
        client.put(key, "value").await;
    }
    client.delete_range(delete_range("a", "c")).await.unwrap();
    client.txn(txn(vec![version_is("c", 1)], vec![op(put("c", "2")), op(delete("d"))], vec![])).await.unwrap();
    client.txn(txn(vec![version_is("c", 2)], vec![op(get("c"))], vec![])).await.unwrap();
    client.get("c").await;
    client.compact(client.put("e", "value").await, true).await.unwrap();
    let mut snapshot = client.maintenance().snapshot(SnapshotRequest {}).await.unwrap().into_inner();
    while snapshot.message().await.unwrap().is_some() {}
    http::get(server.address(), "/health").await.unwrap();

    let after = scrape(&server).await;
    let rise = |name: &str| after[name] - before[name];
    for (name, expected) in [
        ("etcd_mvcc_put_total", 7.0),
        ("etcd_mvcc_delete_total", 2.0),
        ("etcd_mvcc_range_total", 4.0),
        ("etcd_mvcc_txn_total", 2.0),
        ("etcd_debugging_mvcc_keys_total", 2.0),
        // Three versions of a, two of b, two of d and one of c.
        ("etcd_debugging_mvcc_db_compaction_keys_total", 8.0),
        ("etcd_debugging_mvcc_db_compaction_total_duration_milliseconds_count", 1.0),
        ("etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds_count", 1.0),
        ("etcd_disk_backend_snapshot_duration_seconds_count", 1.0),
        ("etcd_server_health_success", 1.0),
        ("etcd_server_health_failures", 0.0),
    ] {
        assert_eq!(rise(name), expected, "{name}");
    }
    assert!(rise("etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds_count") >= 1.0);
    client.put("large", vec![b'v'; 1 << 20]).await;
    let name = "etcd_disk_wal_write_bytes_total";
    let written = until(&server, "the value in the WAL", |found| found[name] >= after[name] + f64::from(1 << 20)).await;
    assert!(written[name] < after[name] + f64::from(3 << 20), "{} after {}", written[name], after[name]);
}

#[tokio::test]
async fn a_call_whose_connection_closes_is_counted_as_canceled() {
    let mut server = member("solo", "http", &[]);
    server.start_again().await;
    let mut gateway = TcpStream::connect(server.address()).await.unwrap();
    let watch = r#"{"create_request":{"key":"YQ=="}}"#;
    let request =
        format!("POST /v3/watch HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n{watch}", watch.len());
    gateway.write_all(request.as_bytes()).await.unwrap();
    // A killed client cannot reset its stream first.
    let etcdctl = Etcdctl::new(&server).start(&["watch", "a"]);
    await_totals(&server, &[("etcd_debugging_mvcc_watcher_total", 2.0)]).await;
    drop((gateway, etcdctl));
    let canceled = r#"grpc_server_handled_total{grpc_code="Canceled",grpc_method="Watch""#;
    await_totals(&server, &[(canceled, 2.0), ("etcd_debugging_mvcc_watch_stream_total", 0.0)]).await;
}

#[tokio::test]
async fn the_metrics_flag_selects_the_latency_histograms() {
    for (flags, expected) in [
        (&[][..], [true, false, false]),
        (&["--metrics=basic"], [false; 3]),
        (&["--metrics=extensive"], [true; 3]),
        (&["--metrics=other"], [true, false, false]),
    ] {
        let mut server = member("solo", "http", flags);
        server.start_again().await;
        let found = scrape(&server).await;
        let has = |method| {
            let prefix = format!("grpc_server_handling_seconds_count{{grpc_method=\"{method}\"");
            found.keys().any(|series| series.starts_with(&prefix))
        };
        assert_eq!(["Put", "Lock", "Campaign"].map(has), expected, "{flags:?}");
    }
}

#[tokio::test]
async fn survivors_report_a_killed_or_stopped_member_until_it_is_removed() {
    let mut members = Members::new(3, "http", &[]);
    members.start().await;
    let ids = scrape(&members.servers[2]).await;
    let id =
        ids.keys().find_map(|series| series.strip_prefix("etcd_server_id{server_id=\"")?.strip_suffix("\"}")).unwrap();
    let unsent = format!("etcd_network_peer_sent_failures_total{{To=\"{id}\"}}");
    let disconnects = "etcd_network_disconnected_peers_total";
    for is_killed in [true, false] {
        let [first, second, lost] = &mut members.servers[..] else { unreachable!() };
        if !lost.is_running() {
            lost.start_again().await;
        }
        await_totals(first, &[("etcd_network_active_peers", 2.0)]).await;
        let before = total(&scrape(first).await, disconnects);
        if is_killed {
            lost.kill()
        } else {
            lost.stop().await
        }
        until(first, "a disconnect", |found| total(found, disconnects) > before).await;
        await_totals(first, &[("etcd_network_active_peers", 1.0)]).await;
        let failures = async || total(&scrape(first).await, &unsent) + total(&scrape(second).await, &unsent);
        // Again and again, because one burst of failures fires no alert.
        for _ in 0..5 {
            let before = failures().await;
            retry(60, async || if failures().await > before { Ok(()) } else { Err("no further failure".to_owned()) })
                .await;
        }
    }
    let (client, id) = (members.servers[0].client().await, u64::from_str_radix(id, 16).unwrap());
    // The cluster refuses a removal until its members have been connected for a while.
    retry(60, async || client.cluster().member_remove(MemberRemoveRequest { id }).await.map_err(|e| e.to_string()))
        .await;
    for server in &members.servers[..2] {
        until(server, "no series of the removed member", |found| !found.contains_key(&unsent)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_that_wait_for_a_frozen_leader_are_counted() {
    // Not on a directory: a leader that is frozen within a swap would keep its lock.
    let mut cluster = Cluster::start(3).await;
    let members = &mut cluster.members;
    let names = [
        "etcd_server_read_indexes_failed_total",
        "etcd_server_slow_read_indexes_total",
        "etcd_server_slow_apply_total",
    ];
    // The election may finish before the read arrives.
    for _ in 0..10 {
        leader_first(members).await;
        let [leader, follower, _] = &members.servers[..] else { unreachable!() };
        let (client, before) = (follower.client().await, scrape(follower).await);
        leader.signal(libc::SIGSTOP);
        retry(60, async || client.try_get("key").await.map_err(|e| e.to_string())).await;
        let after = scrape(follower).await;
        leader.signal(libc::SIGCONT);
        if names.iter().all(|name| after[*name] > before[*name]) {
            return;
        }
        until(leader, "a Primary again", |found| found["netsy_term"] >= after["netsy_term"]).await;
    }
    panic!("one of {names:?} never rose");
}
