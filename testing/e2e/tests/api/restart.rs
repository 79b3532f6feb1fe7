//! What survives a restart, and what survives the loss of the disk.

use crate::api::check::{fails, revision};
use netsy_api::etcdserverpb as pb;
use netsy_api::mvccpb::KeyValue;
use netsy_e2e::ops::{self, get, op, prefix, put, txn, watch_all};
use netsy_e2e::watch::all_short;
use netsy_e2e::{Client, Options, Server, netsy_only};
use std::time::{Duration, Instant};
use tonic::Code;

/// Creates history, deletions, a lease and a compaction. Returns the lease.
async fn fill(client: &Client) -> i64 {
    let lease = client.grant(5000, 0).await;
    for at in 0..50 {
        client.put(format!("k/{at:02}"), format!("first {at}")).await;
    }
    for at in (0..50).step_by(3) {
        client.put(format!("k/{at:02}"), vec![b'x'; 10_000]).await;
    }
    for at in (0..50).step_by(7) {
        client.delete(format!("k/{at:02}")).await;
    }
    client.try_put(pb::PutRequest { lease, ..put("leased", "v") }).await.expect("put");
    let ops = (0..20).map(|at| op(put(format!("t/{at:02}"), "v"))).collect();
    client.txn(txn(vec![], ops, vec![])).await.expect("txn");
    client.compact(60, true).await.expect("compact");
    for at in 0..10 {
        client.put(format!("t/{at:02}"), "again").await;
    }
    lease
}

#[derive(Debug, PartialEq)]
struct Everything {
    revision: i64,
    now: Vec<KeyValue>,
    then: Vec<KeyValue>,
    history: Vec<String>,
    hash: (i64, i64),
    keys_of_lease: Vec<bytes::Bytes>,
}

async fn observe(client: &Client, lease: i64) -> Everything {
    let everything = ops::range(ops::OPEN, ops::OPEN);
    let now = client.range(everything.clone()).await.expect("range");
    let then =
        client.range(pb::RangeRequest { revision: 60, ..everything }).await.expect("range at the compacted revision");
    fails(
        client.range(pb::RangeRequest { revision: 59, ..get("k") }).await,
        Code::OutOfRange,
        "etcdserver: mvcc: required revision has been compacted",
    );
    let mut stream = client.watch().await;
    stream.add(pb::WatchCreateRequest { start_revision: 60, ..watch_all() }).await;
    let (_, events) = stream.progress().await;
    let hash = client.maintenance().hash_kv(pb::HashKvRequest { revision: 0 }).await.expect("hash").into_inner();
    let left = client.time_to_live(lease).await.expect("ttl");
    assert_eq!(left.granted_ttl, 5000);
    Everything {
        revision: revision(&now.header),
        now: now.kvs,
        then: then.kvs,
        history: all_short(&events),
        hash: (i64::from(hash.hash), hash.compact_revision),
        keys_of_lease: left.keys,
    }
}

#[tokio::test]
async fn all_state_survives_a_kill() {
    let mut server = Server::start().await;
    let client = server.client().await;
    let lease = fill(&client).await;
    let before = observe(&client, lease).await;
    server.kill();
    server.start_again().await;
    let client = server.client().await;
    assert_eq!(observe(&client, lease).await, before);
    assert_eq!(client.put("next", "v").await, before.revision + 1);
}

#[tokio::test]
async fn all_state_survives_a_graceful_stop() {
    let mut server = Server::start().await;
    let client = server.client().await;
    let lease = fill(&client).await;
    let before = observe(&client, lease).await;
    drop(client);
    server.stop().await;
    server.start_again().await;
    let client = server.client().await;
    assert_eq!(observe(&client, lease).await, before);
    assert_eq!(client.put("next", "v").await, before.revision + 1);
}

#[tokio::test]
async fn everything_comes_back_from_the_object_store() {
    netsy_only!();
    for snapshot_records in [None, Some(20)] {
        let mut server =
            Server::start_with(Options { copies_min: Some(2), snapshot_records, ..Options::default() }).await;
        let client = server.client().await;
        let lease = fill(&client).await;
        let before = observe(&client, lease).await;
        for round in 0..3 {
            server.kill();
            server.wipe_local_database();
            server.start_again().await;
            let client = server.client().await;
            let after = observe(&client, lease).await;
            assert_eq!(after, before, "restore {round}");
        }
        let client = server.client().await;
        assert_eq!(client.put("next", "v").await, before.revision + 1);
        // The lease ID is still in use, and revoking it deletes its key.
        fails(client.try_grant(60, lease).await, Code::FailedPrecondition, "etcdserver: lease already exists");
        client.revoke(lease).await.expect("revoke");
        assert!(client.get("leased").await.is_none());
    }
}

/// A graceful stop uploads everything, including writes that were acknowledged from the local disk.
#[tokio::test]
async fn a_graceful_stop_uploads_everything() {
    netsy_only!();
    let mut server = Server::start_with(Options { copies_min: Some(1), ..Options::default() }).await;
    let client = server.client().await;
    let lease = fill(&client).await;
    let before = observe(&client, lease).await;
    drop(client);
    server.stop().await;
    server.wipe_local_database();
    server.start_again().await;

    // Without its disk, the node bumps the revision and compacts the history.
    let client = server.client().await;
    let after = client.range(ops::range(ops::OPEN, ops::OPEN)).await.expect("range");
    assert!(revision(&after.header) > before.revision + 1_000_000_000);
    assert_eq!(after.kvs, before.now);
    assert_eq!(client.time_to_live(lease).await.expect("ttl").keys, before.keys_of_lease);
}

#[tokio::test]
async fn a_slow_revision_bump_delays_reads_and_costs_leases_no_time() {
    const EVALUATED: &str = "write.evaluated";
    const TTL: i64 = 5000;
    netsy_only!();
    let mut server = Server::start_with(Options { copies_min: Some(1), ..Options::default() }).await;
    let granted = Instant::now();
    let lease = server.client().await.grant(TTL, 0).await;
    server.stop().await;
    let before_stop = granted.elapsed();

    server.wipe_local_database();
    server.process.hold(EVALUATED);
    server.spawn();
    server.process.await_held(EVALUATED).await;
    assert!(server.try_await_ready(Duration::from_secs(3)).await.is_err(), "a read was served before the bump");

    let released = Instant::now();
    server.process.release(EVALUATED);
    server.await_ready().await;
    let left = server.client().await.time_to_live(lease).await.expect("ttl").ttl;
    let counted_max = (before_stop + released.elapsed()).as_secs() as i64 + 1;
    assert!(left >= TTL - counted_max, "{left} s are left, after at most {counted_max} s of serving");
}

#[tokio::test]
async fn an_alarm_survives() {
    let mut server = Server::start().await;
    let client = server.client().await;
    let member_id = client.status().await.expect("status").header.expect("a header").member_id;
    client.maintenance().alarm(pb::AlarmRequest { action: 1, member_id, alarm: 1 }).await.expect("alarm");
    server.kill();
    server.start_again().await;
    let client = server.client().await;
    let status = client.status().await.expect("status");
    assert_eq!(status.errors.len(), 1, "{status:?}");
    assert_eq!(status.header.expect("a header").member_id, member_id, "a member keeps its id");
    fails(client.try_put(put("a", "1")).await, Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded");
}

/// Compacting away the last tombstone must not lower the revision after a restart (etcd issue 17780).
#[tokio::test]
async fn the_revision_survives_compaction_of_everything() {
    let mut server = Server::start().await;
    let client = server.client().await;
    for at in 0..10 {
        client.put(format!("k/{at}"), "v").await;
    }
    let deleted = client.delete_range(ops::delete_range("k/", "k0")).await.expect("delete");
    assert_eq!(revision(&deleted.header), 12);
    client.compact(12, true).await.expect("compact");
    for _ in 0..2 {
        server.kill();
        server.start_again().await;
        assert_eq!(server.client().await.revision().await, 12);
    }
    let client = server.client().await;
    assert_eq!(client.range(prefix("k/")).await.expect("range").count, 0);
    assert_eq!(client.put("a", "1").await, 13);
}

#[tokio::test]
async fn a_port_in_use_fails_startup_at_once() {
    netsy_only!();
    let mut server = Server::new(Options::default());
    let taken = std::net::TcpListener::bind(server.address()).expect("take the port");
    server.spawn();
    // The node binds before it joins the cluster, so it exits at once. A stop during an election would take 30 s.
    let ended = server.wait_for_exit(std::time::Duration::from_secs(20)).await.expect("an end");
    assert!(!ended.success());
    let told = server.log_since_start();
    assert!(told.contains(&format!("cannot listen on {}; choose another address", server.address())), "{told}");
    assert!(!server.has_local_database(), "it was not begun");
    drop(taken);
}
