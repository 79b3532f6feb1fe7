//! The Lock and Election services.

use bytes::Bytes;
use netsy_api::v3electionpb::election_client::ElectionClient;
use netsy_api::v3electionpb::{CampaignRequest, LeaderKey, LeaderRequest, ProclaimRequest, ResignRequest};
use netsy_api::v3lockpb::lock_client::LockClient;
use netsy_api::v3lockpb::{LockRequest, UnlockRequest};
use netsy_e2e::{Client, Server, netsy_only, ops, retry};
use std::time::Duration;
use tokio::task::JoinHandle;
use tonic::{Code, Status};

const TIMEOUT: Duration = Duration::from_secs(20);

/// A server with the leases `1..=leases`.
async fn start(leases: i64) -> (Server, Client) {
    let server = Server::start().await;
    let client = server.client().await;
    for id in 1..=leases {
        client.grant(600, id).await;
    }
    (server, client)
}

/// Requests the lock `l`. The task returns its key.
fn lock(client: &Client, lease: i64) -> JoinHandle<Result<Bytes, Status>> {
    let mut locks = LockClient::new(client.channel());
    tokio::spawn(async move { Ok(locks.lock(LockRequest { name: "l".into(), lease }).await?.into_inner().key) })
}

async fn unlock(client: &Client, key: impl Into<Bytes>) {
    LockClient::new(client.channel()).unlock(UnlockRequest { key: key.into() }).await.expect("unlock");
}

async fn finish<T>(task: JoinHandle<T>) -> T {
    tokio::time::timeout(TIMEOUT, task).await.expect("a response in time").expect("no panic")
}

/// Waits until the keys under `l/` are `expected`, in order of creation.
pub async fn await_queue(client: &Client, expected: &[&str]) {
    retry(60, async || {
        let mut queue = client.range(ops::prefix("l/")).await.expect("range").kvs;
        queue.sort_by_key(|kv| kv.create_revision);
        if queue.iter().map(|kv| &kv.key[..]).eq(expected.iter().map(|key| key.as_bytes())) {
            return Ok(());
        }
        Err(format!("the queue is {queue:?}, expected {expected:?}"))
    })
    .await;
}

/// Asserts that a request still waits after a later request has taken and released another lock.
async fn assert_waiting<T>(client: &Client, task: &JoinHandle<T>) {
    let other = LockClient::new(client.channel()).lock(LockRequest { name: "other".into(), lease: 0 }).await;
    unlock(client, other.expect("a free lock").into_inner().key).await;
    assert!(!task.is_finished());
}

fn error<T: std::fmt::Debug>(result: Result<T, Status>) -> (Code, String) {
    let status = result.expect_err("an error");
    (status.code(), status.message().to_owned())
}

#[tokio::test]
async fn a_lock_is_reentrant_and_granted_in_request_order() {
    let (_server, client) = start(10).await;
    assert_eq!(finish(lock(&client, 10)).await.expect("lock"), "l/a");
    let third = lock(&client, 3);
    await_queue(&client, &["l/a", "l/3"]).await;
    let first = lock(&client, 1);
    await_queue(&client, &["l/a", "l/3", "l/1"]).await;
    let revision = client.revision().await;
    assert_eq!(finish(lock(&client, 10)).await.expect("reentry"), "l/a");
    unlock(&client, "l/missing").await;
    assert_eq!(client.revision().await, revision);
    assert_waiting(&client, &third).await;

    unlock(&client, "l/a").await;
    assert_eq!(finish(third).await.expect("lock"), "l/3");
    assert_waiting(&client, &first).await;
    client.revoke(3).await.expect("revoke");
    assert_eq!(finish(first).await.expect("lock"), "l/1");
    unlock(&client, "l/1").await;

    let key = finish(lock(&client, 0)).await.expect("a lock without a lease");
    let lease = client.get(key.to_vec()).await.expect("its key").lease;
    assert_eq!(
        (key, client.time_to_live(lease).await.expect("lease").granted_ttl),
        (format!("l/{lease:x}").into(), 60)
    );
    assert!(error(finish(lock(&client, 99)).await).1.contains("requested lease not found"));
}

#[tokio::test]
async fn an_abandoned_or_expired_waiter_leaves_the_queue() {
    let (_server, client) = start(5).await;
    finish(lock(&client, 1)).await.expect("lock");
    // Left behind by an earlier attempt, as after the crash of a node.
    client.try_put(netsy_api::etcdserverpb::PutRequest { lease: 2, ..ops::put("l/2", "") }).await.expect("put");
    let (retried, abandoned) = (lock(&client, 2), lock(&client, 3));
    await_queue(&client, &["l/1", "l/2", "l/3"]).await;
    let expired = lock(&client, 4);
    await_queue(&client, &["l/1", "l/2", "l/3", "l/4"]).await;
    let last = lock(&client, 5);
    await_queue(&client, &["l/1", "l/2", "l/3", "l/4", "l/5"]).await;

    retried.abort();
    abandoned.abort();
    client.revoke(4).await.expect("revoke");
    await_queue(&client, &["l/1", "l/5"]).await;
    assert_waiting(&client, &last).await;
    unlock(&client, "l/1").await;
    assert_eq!(error(finish(expired).await), (Code::Unknown, "mutex: session is expired".into()));
    assert_eq!(finish(last).await.expect("lock"), "l/5");
}

#[tokio::test]
async fn an_abandoned_reentry_keeps_the_lock() {
    // etcd releases it.
    netsy_only!();
    let (_server, client) = start(1).await;
    finish(lock(&client, 1)).await.expect("lock");
    for micros in (1..40).map(|step| step * 25) {
        let mut request = tonic::Request::new(LockRequest { name: "l".into(), lease: 1 });
        request.set_timeout(Duration::from_micros(micros));
        let _ = LockClient::new(client.channel()).lock(request).await;
    }
    assert_waiting(&client, &lock(&client, 0)).await;
    assert_eq!(client.get("l/1").await.expect("the holder's key").version, 1);
}

#[tokio::test]
async fn contending_clients_exclude_each_other() {
    let (_server, client) = start(8).await;
    client.put("counter", "").await;
    let increment = async |lease| {
        for _ in 0..5 {
            let key = finish(lock(&client, lease)).await.expect("lock");
            let count = client.get("counter").await.expect("counter").value.len();
            client.put("counter", "x".repeat(count + 1)).await;
            unlock(&client, key).await;
        }
    };
    futures::future::join_all((1..=8).map(increment)).await;
    assert_eq!(client.get("counter").await.expect("counter").value.len(), 40);
    await_queue(&client, &[]).await;
}

#[tokio::test]
async fn an_observer_sees_each_leader_and_each_value() {
    let (_server, client) = start(2).await;
    let election = || ElectionClient::new(client.channel());
    let name = || LeaderRequest { name: "l".into() };
    let campaign = |lease, value: &'static str| {
        let (mut election, request) = (election(), CampaignRequest { name: "l".into(), lease, value: value.into() });
        tokio::spawn(async move { election.campaign(request).await.expect("campaign").into_inner().leader })
    };
    let proclaim = async |leader: &Option<LeaderKey>, value: &'static str| {
        election().proclaim(ProclaimRequest { leader: leader.clone(), value: value.into() }).await
    };
    let resign = async |leader: &Option<LeaderKey>| election().resign(ResignRequest { leader: leader.clone() }).await;
    assert_eq!(error(election().leader(name()).await), (Code::Unknown, "election: no leader".into()));
    let required = (Code::Unknown, r#""leader" field must be provided"#.to_owned());
    assert_eq!([error(proclaim(&None, "").await), error(resign(&None).await)], [required.clone(), required]);

    let first = finish(campaign(1, "one")).await;
    assert_eq!(first, Some(LeaderKey { name: "l".into(), key: "l/1".into(), rev: 2, lease: 1 }));
    let mut observer = election().observe(name()).await.expect("observe").into_inner();
    let mut observe = async || {
        let response = tokio::time::timeout(TIMEOUT, observer.message()).await.expect("a response in time");
        response.expect("no error").and_then(|response| response.kv).expect("a leader").value
    };
    assert_eq!(observe().await, "one");
    let second = campaign(2, "two");
    await_queue(&client, &["l/1", "l/2"]).await;
    proclaim(&first, "proclaimed").await.expect("proclaim");
    assert_eq!(finish(campaign(1, "campaigned again")).await, first);
    assert_eq!([observe().await, observe().await], ["proclaimed", "campaigned again"]);
    assert_waiting(&client, &second).await;

    resign(&first).await.expect("resign");
    assert_eq!(finish(second).await.expect("a leader").key, "l/2");
    assert_eq!(observe().await, "two");
    assert_eq!(error(proclaim(&first, "late").await), (Code::Unknown, "election: not leader".into()));
    resign(&first).await.expect("resign again");
    assert_eq!(election().leader(name()).await.expect("leader").into_inner().kv.expect("a leader").value, "two");
}
