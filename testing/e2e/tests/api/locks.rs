//! The Lock and Election services.

use bytes::Bytes;
use netsy_api::v3electionpb::{CampaignRequest, LeaderKey, LeaderRequest, ProclaimRequest, ResignRequest};
use netsy_api::v3lockpb::{LockRequest, UnlockRequest};
use netsy_clients::election_client::ElectionClient;
use netsy_clients::lock_client::LockClient;
use netsy_e2e::{Client, Kind, Options, Server, netsy_only, ops, retry, served, wait_for};
use std::time::Duration;
use tokio::task::JoinHandle;
use tonic::{Code, Status};

const TIMEOUT: Duration = Duration::from_secs(20);
const LEAVING: &str = "lock.leaving";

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

/// Waits until a call has claimed a key that was already queued, which raises the key's version.
async fn await_claim(client: &Client, key: &str, version: i64) {
    wait_for("the claim", async || client.get(key).await.is_some_and(|kv| kv.version == version)).await;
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
    assert_eq!(finish(lock(&client, 10)).await.expect("reentry"), "l/a");
    let revision = client.revision().await;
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
    if Kind::under_test() == Kind::Netsy {
        await_claim(&client, "l/2", 2).await;
    }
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
    assert_eq!(client.get("l/1").await.expect("the holder's key").create_revision, 2);
}

/// Lease 1 holds the lock, and a call of lease 2 waits for it. The clean-up of abandoned calls is held.
async fn start_with_waiter() -> (Server, Client, JoinHandle<Result<Bytes, Status>>) {
    let mut server = Server::new(Options::default());
    server.process.hold(LEAVING);
    server.start_again().await;
    let client = server.client().await;
    for id in 1..=3 {
        client.grant(600, id).await;
    }

    finish(lock(&client, 1)).await.expect("lock");
    let waiter = lock(&client, 2);
    await_queue(&client, &["l/1", "l/2"]).await;
    (server, client, waiter)
}

async fn abandon<T>(server: &Server, call: JoinHandle<T>) {
    call.abort();
    server.process.await_held(LEAVING).await;
}

/// Releases the held clean-up, and waits for its transaction. No other call may be writing.
async fn clean_up(server: &Server) {
    const TRANSACTIONS: &str = "\netcd_server_request_duration_seconds_count{success=\"true\",type=\"Txn\"} ";
    let count = async || {
        let metrics = served(server, 60, "/metrics", TRANSACTIONS).await;
        metrics.split_once(TRANSACTIONS).and_then(|(_, rest)| rest.lines().next()).map(str::to_owned)
    };
    let before = count().await;
    server.process.release(LEAVING);
    wait_for("the clean-up", async || count().await != before).await;
}

#[tokio::test]
async fn a_late_clean_up_spares_the_key_of_a_retry() {
    // etcd deletes it.
    netsy_only!();
    for retry_holds in [true, false] {
        let (server, client, first) = start_with_waiter().await;
        abandon(&server, first).await;
        let retried = lock(&client, 2);
        await_claim(&client, "l/2", 2).await;

        if retry_holds {
            unlock(&client, "l/1").await;
            finish(retried).await.expect("lock");
            clean_up(&server).await;
        } else {
            clean_up(&server).await;
            unlock(&client, "l/1").await;
            finish(retried).await.expect("lock");
        }
        let rival = lock(&client, 3);
        await_queue(&client, &["l/2", "l/3"]).await;
        assert_waiting(&client, &rival).await;
    }
}

#[tokio::test]
async fn a_late_clean_up_of_a_second_call_spares_the_lock_of_the_first() {
    netsy_only!();
    let (server, client, first) = start_with_waiter().await;
    let second = lock(&client, 2);
    await_claim(&client, "l/2", 2).await;
    abandon(&server, second).await;

    unlock(&client, "l/1").await;
    finish(first).await.expect("lock");
    clean_up(&server).await;
    await_queue(&client, &["l/2"]).await;
}

#[tokio::test]
async fn an_abandoned_key_that_has_become_first_is_still_deleted() {
    netsy_only!();
    for is_retried in [false, true] {
        let (server, client, mut call) = start_with_waiter().await;
        if is_retried {
            abandon(&server, call).await;
            call = lock(&client, 2);
            await_claim(&client, "l/2", 2).await;
            clean_up(&server).await;
            server.process.hold(LEAVING);
        }
        abandon(&server, call).await;

        unlock(&client, "l/1").await;
        let next = lock(&client, 3);
        await_queue(&client, &["l/2", "l/3"]).await;
        server.process.release(LEAVING);
        assert_eq!(finish(next).await.expect("lock"), "l/3");
    }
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
