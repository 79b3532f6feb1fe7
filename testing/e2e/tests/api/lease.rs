//! Lease semantics beyond those in the `mismatch_*` modules.

use crate::api::check::{fails, revision};
use netsy_api::etcdserverpb as pb;
use netsy_e2e::ops::{op, put, txn, watch_all};
use netsy_e2e::watch::all_short;
use netsy_e2e::{Client, Server, retry, wait_for};
use std::time::{Duration, Instant};
use tonic::Code;

/// The shortest TTL that is granted.
const SHORT_TTL: Duration = Duration::from_secs(2);

fn with(lease: i64, key: &str) -> pb::PutRequest {
    pb::PutRequest { lease, ..put(key, "v") }
}

/// Puts `keys` in one revision, attached to a new lease of two seconds. Returns the lease and when it was requested.
pub async fn put_with_short_lease(client: &Client, keys: &[&str]) -> (i64, Instant) {
    retry(60, async || {
        let requested = Instant::now();
        let id = client.grant(2, 0).await;
        let puts = keys.iter().map(|key| op(with(id, key))).collect();
        let Err(status) = client.txn(txn(vec![], puts, vec![])).await else { return Ok((id, requested)) };

        // On a busy machine, a lease may expire before its keys arrive.
        assert!(status.code() == Code::NotFound && requested.elapsed() >= SHORT_TTL, "{status:?}");
        Err(status.to_string())
    })
    .await
}

async fn keys_of(client: &Client, lease: i64) -> Vec<String> {
    let response = client.time_to_live(lease).await.expect("time to live");
    let mut keys: Vec<String> = response.keys.iter().map(|key| String::from_utf8_lossy(key).into_owned()).collect();
    keys.sort();
    keys
}

/// Waits until no key has `prefix`. Unlike the limit of other waits, `seconds` is an assertion about the server.
async fn expires_within(seconds: u64, client: &Client, prefix: &str) {
    retry(seconds, async || match client.range(netsy_e2e::ops::prefix(prefix)).await.expect("range").count {
        0 => Ok(()),
        count => Err(format!("{count} keys with the prefix {prefix:?} have not expired")),
    })
    .await;
}

#[tokio::test]
async fn keys_follow_their_last_put() {
    let server = Server::start().await;
    let client = server.client().await;
    let (first, second) = (client.grant(100, 0).await, client.grant(100, 0).await);
    for key in ["a", "b", "c", "d"] {
        client.try_put(with(first, key)).await.expect("put");
    }
    assert_eq!(keys_of(&client, first).await, ["a", "b", "c", "d"]);
    client.try_put(with(second, "b")).await.expect("moves to the other lease");
    client.put("c", "detached").await;
    client.delete("d").await;
    client.try_put(pb::PutRequest { ignore_lease: true, ..put("a", "2") }).await.expect("keeps its lease");
    assert_eq!(keys_of(&client, first).await, ["a"]);
    assert_eq!(keys_of(&client, second).await, ["b"]);
    assert_eq!(client.get("a").await.expect("a").lease, first);
    assert_eq!(client.get("c").await.expect("c").lease, 0);
    let untouched = client
        .lease()
        .lease_time_to_live(pb::LeaseTimeToLiveRequest { id: first, keys: false })
        .await
        .expect("ttl")
        .into_inner();
    assert!(untouched.keys.is_empty(), "keys only where asked for");

    client.revoke(first).await.expect("revoke");
    assert!(client.get("a").await.is_none());
    assert_eq!(client.get("b").await.expect("b").value, "v");
    assert_eq!(client.get("c").await.expect("c").value, "detached");
    // A lease outlives its keys.
    client.delete("b").await;
    assert_eq!(client.time_to_live(second).await.expect("ttl").granted_ttl, 100);
}

#[tokio::test]
async fn expiry_deletes_in_one_revision_and_not_early() {
    let server = Server::start().await;
    let client = server.client().await;
    let mut stream = client.watch().await;
    stream.add(watch_all()).await;
    let (id, start) = put_with_short_lease(&client, &["b", "a"]).await;
    stream.events(2).await;
    let response = stream.next().await;
    assert!(start.elapsed() >= Duration::from_secs(2), "expired after {:?}", start.elapsed());
    assert_eq!(all_short(&response.events), ["D a @3", "D b @3"]);
    assert_eq!(client.time_to_live(id).await.expect("ttl").ttl, -1);
    fails(client.try_put(with(id, "a")).await, Code::NotFound, "etcdserver: requested lease not found");
    fails(client.revoke(id).await, Code::NotFound, "etcdserver: requested lease not found");
    client.grant(100, id).await; // The id is free again.
}

#[tokio::test]
async fn keep_alive_keeps_alive() {
    let server = Server::start().await;
    let client = server.client().await;
    wait_for("five seconds without a stall", async || {
        let (id, start) = put_with_short_lease(&client, &["a"]).await;
        let revision_before = client.revision().await;
        let mut renewed = start;
        while renewed - start < Duration::from_secs(5) {
            tokio::time::sleep(Duration::from_millis(500)).await;
            let requested = Instant::now();
            let response = client.keep_alive(id).await.expect("keep alive");
            let key = client.get("a").await;
            // After a stall of a whole TTL, the lease may rightly have expired.
            if renewed.elapsed() >= SHORT_TTL {
                return false;
            }

            assert_eq!((response.id, response.ttl), (id, 2));
            assert_eq!(revision(&response.header), revision_before, "renewing makes no revision");
            assert!(key.is_some());
            renewed = requested;
        }
        true
    })
    .await;
}

#[tokio::test]
async fn keep_alive_stream_responds_to_each_request_in_order() {
    let server = Server::start().await;
    let client = server.client().await;
    let (first, second) = (client.grant(50, 0).await, client.grant(60, 0).await);
    let asked: Vec<_> = [first, 4711, second, first].iter().map(|id| pb::LeaseKeepAliveRequest { id: *id }).collect();
    let mut stream = client.lease().lease_keep_alive(tokio_stream::iter(asked)).await.expect("stream").into_inner();
    let mut responses = Vec::new();
    while let Some(response) = stream.message().await.expect("answer") {
        responses.push((response.id, response.ttl));
    }
    assert_eq!(responses, [(first, 50), (4711, 0), (second, 60), (first, 50)]);
}

#[tokio::test]
async fn leases_are_listed_by_expiry() {
    let server = Server::start().await;
    let client = server.client().await;
    let mut expected = Vec::new();
    for ttl in [300, 100, 200] {
        expected.push((ttl, client.grant(ttl, 0).await));
    }
    expected.sort_unstable();
    let list = client.lease().lease_leases(pb::LeaseLeasesRequest {}).await.expect("leases").into_inner();
    let ids: Vec<i64> = list.leases.iter().map(|lease| lease.id).collect();
    assert_eq!(ids, expected.iter().map(|(_, id)| *id).collect::<Vec<_>>());
    assert_eq!(revision(&list.header), 1);
}

#[tokio::test]
async fn leases_survive_a_restart_with_their_keys() {
    let mut server = Server::start().await;
    let client = server.client().await;
    let long = client.grant(500, 0).await;
    client.try_put(with(long, "long")).await.expect("put");
    put_with_short_lease(&client, &["short"]).await;
    server.kill();
    server.start_again().await;
    let client = server.client().await;
    let left = client.time_to_live(long).await.expect("ttl");
    assert_eq!(left.granted_ttl, 500);
    assert!((450..=501).contains(&left.ttl), "{} s left", left.ttl);
    assert_eq!(keys_of(&client, long).await, ["long"]);
    expires_within(15, &client, "short").await;
    assert!(client.get("long").await.is_some());
}

#[tokio::test]
async fn a_thousand_leases_expire() {
    let server = Server::start().await;
    let client = server.client().await;
    let grants = (0..1000).map(|at| {
        let client = client.clone();
        async move { put_with_short_lease(&client, &[&format!("k/{at}")]).await }
    });
    futures::future::join_all(grants).await;
    expires_within(20, &client, "k/").await;
    assert_eq!(client.revision().await, 2001, "one revision for each lease's end");
}
