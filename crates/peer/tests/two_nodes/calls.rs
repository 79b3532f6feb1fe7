//! Forwarded requests: their outcomes, their cancellation, and the bounds on those that run.

use super::{Tls, Watched, no_log, over_either_connection};
use crate::support::{ForwardFn, TIMEOUT, TestNode, quiet, request, whole};
use crate::timing::{eventually, ignore_stalls};
use bytes::Bytes;
use futures::FutureExt;
use netsy_api::peer::{CallStatus, NotRun, not_run};
use netsy_peer::{CallError, ForwardReply, NoResponse, NotSent, Outcome, PeerConfig};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::Instant;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwarded_requests_return_a_response_a_status_or_not_run() {
    over_either_connection(async |route| {
        let forward: ForwardFn = Box::new(|request| {
            async move {
                match request.path.as_str() {
                    "/etcdserverpb.KV/Put" => {
                        assert_eq!((request.client.as_str(), request.token.as_str()), ("kube", "t"));
                        assert!(request.require_leader);
                        assert_eq!(request.trace["traceparent"], "00-1-2-01");
                        assert!(request.deadline > Instant::now());
                        assert!(request.deadline <= Instant::now() + TIMEOUT);
                        ForwardReply::Answer(request.body)
                    }
                    "/status" => ForwardReply::Status(CallStatus {
                        code: 11,
                        message: "etcdserver: mvcc: required revision has been compacted".into(),
                        details: Bytes::from_static(b"d"),
                    }),
                    "/panic" => panic!("as the test asks for"),
                    _ => ForwardReply::NotRun(NotRun {
                        reason: not_run::Reason::NotPrimary.into(),
                        primary: "c".into(),
                        term: 9,
                    }),
                }
            }
            .boxed()
        });
        let (a, b) = route.pair(quiet(), forward, no_log()).await;
        let peer = a.peer(&b);
        for size in [0, 1, 1000, 100_000, 3 << 20] {
            let mut put = request("/etcdserverpb.KV/Put", &vec![size as u8; size]);
            put.client = "kube".into();
            put.token = "t".into();
            put.require_leader = true;
            put.trace.insert("traceparent".into(), "00-1-2-01".into());
            assert_eq!(whole(peer.forward(put).await), vec![size as u8; size]);
        }
        match peer.forward(request("/status", b"")).await {
            Ok(Outcome::Status(status)) => {
                assert_eq!((status.code, &status.details[..]), (11, &b"d"[..]));
                assert_eq!(status.message, "etcdserver: mvcc: required revision has been compacted");
            }
            other => panic!("{other:?}"),
        }
        match peer.forward(request("/elsewhere", b"")).await {
            Err(CallError::NotSent(NotSent::NotRun(why))) => assert_eq!((why.primary.as_str(), why.term), ("c", 9)),
            other => panic!("{other:?}"),
        }
        match peer.forward(request("/panic", b"")).await {
            Ok(Outcome::Status(status)) => assert_eq!(status.code, 13),
            other => panic!("{other:?}"),
        }
        let too_large = request("/etcdserverpb.KV/Put", &vec![0; (72 << 20) + 1]);
        assert!(matches!(peer.forward(too_large).await, Err(CallError::NotSent(NotSent::TooLarge { .. }))));
        // The connection has survived all that.
        assert!(matches!(peer.forward(request("/status", b"")).await, Ok(Outcome::Status(_))));
    })
    .await;
}

#[tokio::test]
async fn calls_are_cancelled_at_their_deadline_or_when_dropped() {
    ignore_stalls();
    over_either_connection(async |route| {
        let watched = Watched::default();
        let (a, b) = route.pair(quiet(), watched.forward(), no_log()).await;
        let peer = a.peer(&b);
        let mut late = request("/s/m", b"");
        late.deadline = Instant::now() + Duration::from_millis(200);
        assert_eq!(peer.forward(late).await, Err(CallError::Unknown(NoResponse::Deadline)));
        watched.until(1, 1).await;
        let mut too_late = request("/s/m", b"");
        too_late.deadline = Instant::now();
        assert_eq!(peer.forward(too_late).await, Err(CallError::NotSent(NotSent::Deadline)));
        let call = tokio::spawn({
            let peer = peer.clone();
            async move { peer.forward(request("/s/m", b"")).await }
        });
        watched.until(2, 1).await;
        call.abort();
        watched.until(2, 2).await;
    })
    .await;
}

/// Sends a message from `a` to `b` and back, over the connection that carries their calls.
async fn round_trip(a: &TestNode, b: &TestNode) {
    a.peers.send_engine(&b.id, Bytes::from_static(b"there")).expect("space");
    b.message().await;
    b.peers.send_engine(&a.id, Bytes::from_static(b"back")).expect("space");
    a.message().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_max_bounds_concurrent_calls() {
    let watched = Watched::default();
    let config = PeerConfig { calls_max: 3, ..quiet() };
    let (a, b) = Tls(None).pair(config, watched.forward(), no_log()).await;
    let calls: Vec<_> = (0..10)
        .map(|_| {
            let peer = a.peer(&b);
            let mut call = Box::pin(async move { peer.forward(request("/s/m", b"")).await });
            // The first poll queues the call, so every call precedes the round trip.
            assert!(call.as_mut().now_or_never().is_none());
            tokio::spawn(call)
        })
        .collect();
    watched.until(3, 0).await;
    round_trip(&a, &b).await;
    watched.until(3, 0).await;
    // Waiting calls then start, and those that were already cancelled end immediately.
    calls[0].abort();
    for call in &calls {
        call.abort();
    }
    a.peers.stop("the test is over").await;
    eventually("every call to end", || watched.0.0.load(Ordering::SeqCst) == watched.0.1.load(Ordering::SeqCst)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_bytes_max_bounds_running_calls_and_the_rest_run_later() {
    let begun = Arc::new(AtomicUsize::new(0));
    let done = Arc::new(Semaphore::new(0));
    let forward: ForwardFn = Box::new({
        let begun = begun.clone();
        let done = done.clone();
        move |request| {
            begun.fetch_add(1, Ordering::SeqCst);
            let done = done.clone();
            async move {
                done.acquire().await.expect("never closed").forget();
                ForwardReply::Answer(request.body.slice(..1))
            }
            .boxed()
        }
    });
    let until = async |count: usize| {
        eventually(&format!("{count} calls"), || begun.load(Ordering::SeqCst) == count).await;
    };
    let config = PeerConfig { calls_bytes_max: 2 << 20, ..quiet() };
    let (a, b) = Tls(None).pair(config, forward, no_log()).await;
    let calls: Vec<_> = (0..5)
        .map(|_| {
            let peer = a.peer(&b);
            tokio::spawn(async move { peer.forward(request("/s/m", &vec![7; 1 << 20])).await })
        })
        .collect();
    let received_mib = || b.peers.traffic().iter().map(|(_, traffic)| traffic.received()).sum::<u64>() >> 20;
    for count in [2, 3] {
        until(count).await;
        eventually("the next request to arrive", || received_mib() > count as u64).await;
        round_trip(&a, &b).await;
        assert_eq!(begun.load(Ordering::SeqCst), count);
        done.add_permits(1);
    }
    done.add_permits(3);
    for call in calls {
        assert_eq!(whole(call.await.expect("no panic")), [7]);
    }
}
