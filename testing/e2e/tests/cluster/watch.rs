//! Streams that require a leader (the `hasleader` metadata).

use netsy_api::etcdserverpb as pb;
use netsy_api::etcdserverpb::watch_request::RequestUnion;
use netsy_e2e::nodes::Nodes;
use netsy_e2e::{Client, Server, netsy_only, ops, retry, served, wait_for};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::mpsc::Sender;
use tonic::metadata::MetadataMap;
use tonic::{Code, Streaming};

/// Polls the metrics until they contain this line.
async fn await_metric(server: &Server, line: &str) {
    served(server, 60, "/metrics", &format!("\n{line}\n")).await;
}

/// Opens a keep-alive stream that requires a leader.
async fn keep_alive_stream(
    client: &Client,
) -> (Sender<pb::LeaseKeepAliveRequest>, Streaming<pb::LeaseKeepAliveResponse>) {
    let (asks, asked) = tokio::sync::mpsc::channel(4);
    let mut request = tonic::Request::new(tokio_stream::wrappers::ReceiverStream::new(asked));
    request.metadata_mut().insert("hasleader", "true".parse().expect("a value"));
    (asks, client.lease().lease_keep_alive(request).await.expect("a stream").into_inner())
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_that_require_a_leader_survive_failover_but_not_quorum_loss() {
    netsy_only!();
    let mut nodes = Nodes::new(3, "");
    nodes.start().await;
    nodes.await_voters(3).await;
    // The client uses a replica, because a Primary that loses all its peers continues through the bucket.
    let first = nodes.primary().await;
    let (own, third) = (first % 3 + 1, (first + 1) % 3 + 1);
    let client = nodes.node(own).client().await;
    let mut wants = MetadataMap::new();
    wants.insert("hasleader", "true".parse().expect("a value"));
    let mut stream = client.watch_with(wants.clone());
    stream.create(pb::WatchCreateRequest { key: b"k".to_vec().into(), ..Default::default() }).await;
    let mut patient = client.watch().await;
    patient.create(pb::WatchCreateRequest { key: b"k".to_vec().into(), ..Default::default() }).await;
    // Renews continuously, so that some renewals arrive while there is no Primary. Each must get a response.
    let lease = client.grant(600, 0).await;
    let changed = Arc::new(AtomicBool::new(false));
    let renewing = tokio::spawn({
        let (client, changed) = (client.clone(), changed.clone());
        async move {
            let mut open = keep_alive_stream(&client).await;
            while !changed.load(Ordering::Relaxed) {
                for (asks, responses) in [&mut open, &mut keep_alive_stream(&client).await] {
                    asks.send(pb::LeaseKeepAliveRequest { id: lease }).await.expect("asked");
                    let response = responses.message().await.expect("it goes on").expect("an answer");
                    assert_eq!((response.id, response.ttl), (lease, 600));
                }
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            open
        }
    });

    // A change of leader, planned or not, ends no stream.
    nodes.command(own, &["member", "move-primary", &format!("n{third}")]).expect("moved");
    nodes.node(third).kill();
    // Nor are new streams rejected meanwhile, such as those from the lost node's clients.
    let mut opened = Vec::new();
    for _ in 0..50 {
        let mut stream = client.watch_with(wants.clone());
        stream.create(pb::WatchCreateRequest { key: b"k".to_vec().into(), ..Default::default() }).await;
        opened.push(stream);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let next = nodes.primary().await;
    changed.store(true, Ordering::Relaxed);
    let (_asks, mut renewals) = renewing.await.expect("all renewed");
    if next == own {
        nodes.command(own, &["member", "move-primary", &format!("n{first}")]).expect("moved");
    }
    assert_eq!(nodes.primary().await, first);
    client.put("k", "1").await;
    assert_eq!(stream.next().await.events.len(), 1);
    assert_eq!(patient.next().await.events.len(), 1);
    for stream in &mut opened {
        assert_eq!(stream.next().await.events.len(), 1);
    }
    // A forwarded write is counted by the node that received it.
    let timed = r#"etcd_server_request_duration_seconds_count{success="true",type="Put"} 1"#;
    await_metric(nodes.node(own), timed).await;
    await_metric(nodes.node(own), "etcd_server_proposals_pending 0").await;
    await_metric(nodes.node(own), "etcd_server_proposals_failed_total 0").await;
    // The loss of quorum does end the streams.
    nodes.node(first).kill();
    let ended = stream.end().await;
    assert_eq!((ended.code(), ended.message()), (Code::Unavailable, "etcdserver: no leader"));
    let refused = client.watch_with(wants).end().await;
    assert_eq!((refused.code(), refused.message()), (Code::Unavailable, "etcdserver: no leader"));
    let ended = renewals.message().await.expect_err("ended");
    assert_eq!((ended.code(), ended.message()), (Code::Unavailable, "etcdserver: no leader"));
    let mut late = tonic::Request::new(ops::put("k", "late"));
    late.set_timeout(Duration::from_millis(300));
    client.kv().put(late).await.expect_err("nobody to pass it on to");
    await_metric(nodes.node(own), "etcd_server_proposals_failed_total 1").await;
    // A write with `hasleader` fails at once. One without waits 7 s for a leader.
    let wait_min = Duration::from_millis(6_500);
    let mut wishes = tonic::Request::new(ops::put("k", "wishes"));
    wishes.metadata_mut().insert("hasleader", "true".parse().expect("a value"));
    let began = Instant::now();
    let refused = client.kv().put(wishes).await.expect_err("nobody leads");
    assert_eq!((refused.code(), refused.message()), (Code::Unavailable, "etcdserver: no leader"));
    assert!(began.elapsed() < wait_min, "{:?}", began.elapsed());
    // Only a write that has begun to wait counts as a proposal.
    await_metric(nodes.node(own), "etcd_server_proposals_failed_total 1").await;
    let began = Instant::now();
    let refused = client.try_put(ops::put("k", "waits")).await.expect_err("nobody leads");
    assert_eq!((refused.code(), refused.message()), (Code::Unavailable, "etcdserver: request timed out"));
    assert!(began.elapsed() > wait_min, "{:?}", began.elapsed());
    await_metric(nodes.node(own), "etcd_server_proposals_failed_total 2").await;
    // A watch without `hasleader` stays open, and gets events again when the quorum returns.
    nodes.node(first).spawn();
    nodes.node(first).await_ready().await;
    client.put("k", "2").await;
    assert_eq!(patient.next().await.events.len(), 1);
}

/// etcd serves no client before it has caught up.
#[tokio::test(flavor = "multi_thread")]
async fn a_watch_from_now_on_a_starting_node_gets_no_earlier_events() {
    netsy_only!();
    let mut nodes = Nodes::new(3, "");
    nodes.start().await;
    nodes.await_voters(3).await;
    let primary = nodes.primary().await;
    let (new, other) = (primary % 3 + 1, (primary + 1) % 3 + 1);
    let client = nodes.node(primary).client().await;
    nodes.node(new).client().await.put("k", "first").await;
    assert!(nodes.node(new).client().await.get("k").await.is_some());
    nodes.node(new).stop().await;
    let before = client.put("k", "before").await;
    // With its peers paused, the restarted node cannot catch up.
    for number in [primary, other] {
        nodes.node(number).signal(libc::SIGSTOP);
    }
    nodes.node(new).spawn();
    let url = nodes.node(new).url();
    let late = retry(60, async || {
        let late = Client::try_connect(&url).await?;
        // Status works before the node has caught up.
        late.status().await.map_err(|status| status.to_string())?;
        Ok(late)
    })
    .await;
    let mut stream = late.watch().await;
    stream.send(RequestUnion::CreateRequest(ops::watch_key("k"))).await;
    let arrived =
        r#"grpc_server_started_total{grpc_method="Watch",grpc_service="etcdserverpb.Watch",grpc_type="bidi_stream"} 1"#;
    await_metric(nodes.node(new), arrived).await;
    for number in [primary, other] {
        nodes.node(number).signal(libc::SIGCONT);
    }
    let created = stream.next().await;
    assert!(created.created && !created.canceled, "{created:?}");
    assert!(created.header.as_ref().is_some_and(|header| header.revision >= before), "{created:?}");
    // The pause may have been long enough to cause an election.
    wait_for("a write", async || client.try_put(ops::put("k", "after")).await.is_ok()).await;
    let told = stream.next().await;
    let value = told.events.first().and_then(|event| event.kv.as_ref()).map(|kv| &kv.value[..]);
    assert_eq!(value, Some(&b"after"[..]), "{told:?}");
}
