//! Two nodes on loopback, with and without TLS: messages, streams, calls, and how each ends.

use crate::support;
use crate::timing::{eventually, ignore_stalls};

use bytes::Bytes;
use futures::FutureExt;
use netsy_api::ids::{LogIndex, Revision, Term, UnixMillis};
use netsy_api::log::{Entry, Mutation};
use netsy_api::peer::{
    Append, CallStatus, Follow, NotRun, PrimaryFrame, Receipt, ReplicaFrame, not_run, primary_frame, replica_frame,
};
use netsy_peer::{
    CallError, Direction, EncodedEntries, ForwardReply, Lost, NoResponse, NotSent, Outcome, PeerConfig, PeerEvent,
    SendError, VERSION_MAX, append_frame, decode_entries,
};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use support::pki::Ca;
use support::{CLUSTER, ForwardFn, ReplicateFn, Setup, TIMEOUT, TestNode, quiet, request, whole};
use tempfile::TempDir;
use tokio::sync::{Notify, Semaphore, mpsc};
use tokio::time::Instant;

/// Runs a test without TLS and with it.
async fn both<F: Future<Output = ()>>(test: impl Fn(Tls) -> F) {
    test(Tls(None)).await;
    let dir = TempDir::new().expect("a directory");
    test(Tls(Some(Arc::new((Ca::new(), dir))))).await;
}

/// Runs a test of requests from the first node to the second, over a connection that either has opened.
async fn over_either_connection<F: Future<Output = ()>>(test: impl Fn(Route) -> F) {
    for direction in [Direction::Outgoing, Direction::Incoming] {
        both(|tls| test(Route { tls, direction })).await;
    }
}

struct Route {
    tls: Tls,
    /// As the first node sees the connection.
    direction: Direction,
}

impl Route {
    /// Like [`Tls::pair`], but only the node that `direction` names dials.
    async fn pair(&self, config: PeerConfig, forward: ForwardFn, replicate: ReplicateFn) -> (TestNode, TestNode) {
        if self.direction == Direction::Outgoing {
            return self.tls.pair(config, forward, replicate).await;
        }

        let a = Setup { config: config.clone(), ..self.tls.setup("a") }.start().await;
        let b = Setup { config, forward, replicate, ..self.tls.setup("b") }.start().await;
        b.dials(&[&a]);
        a.up(Direction::Incoming).await;

        let deadline = Instant::now() + TIMEOUT;
        while !a.peer(&b).can_request() {
            assert!(Instant::now() < deadline, "the reverse streams were not opened");
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        assert!(!a.peer(&b).has_outgoing());
        (a, b)
    }
}

#[derive(Clone)]
struct Tls(Option<Arc<(Ca, TempDir)>>);

impl Tls {
    fn setup(&self, id: &'static str) -> Setup {
        let tls = self.0.as_ref().map(|made| made.0.node(made.1.path(), CLUSTER, id));
        Setup { tls, ..Setup::new(id) }
    }

    /// Starts two nodes. The first dials the second, which uses the given handlers.
    async fn pair(&self, config: PeerConfig, forward: ForwardFn, replicate: ReplicateFn) -> (TestNode, TestNode) {
        let a = Setup { config: config.clone(), ..self.setup("a") }.start().await;
        let b = Setup { config, forward, replicate, ..self.setup("b") }.start().await;
        a.dials(&[&b]);
        let seen = a.up(Direction::Outgoing).await;
        assert_eq!(seen.node_id, b.id);
        assert_eq!(seen.version, VERSION_MAX);
        let seen = b.up(Direction::Incoming).await;
        assert_eq!(seen.node_id, a.id);
        (a, b)
    }
}

fn never() -> ForwardFn {
    Box::new(|_| std::future::pending().boxed())
}

fn no_log() -> ReplicateFn {
    Box::new(|_, _| async {}.boxed())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn engine_messages_go_both_ways_over_one_connection_in_order() {
    both(async |tls| {
        let (a, b) = tls.pair(quiet(), never(), no_log()).await;
        for i in 0..1000u32 {
            a.peers.send_engine(&b.id, Bytes::from(i.to_be_bytes().to_vec())).expect("room");
            b.peers.send_engine(&a.id, Bytes::from((i * 2).to_be_bytes().to_vec())).expect("room");
        }
        for i in 0..1000u32 {
            let (from, message) = b.message().await;
            assert_eq!((from.node_id.as_str(), &message[..]), ("a", &i.to_be_bytes()[..]));
            let (from, message) = a.message().await;
            assert_eq!((from.node_id.as_str(), &message[..]), ("b", &(i * 2).to_be_bytes()[..]));
        }
        assert_eq!(a.peers.send_engine(&support::node_id("nobody"), Bytes::new()), Err(SendError::Closed));
        a.peers.stop("the test is over").await;
        b.peers.stop("the test is over").await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn traffic_is_counted_per_peer_across_connections() {
    both(async |tls| {
        const BYTES: u64 = 100_000;
        let counted = |node: &TestNode| -> Vec<_> {
            let traffic = node.peers.traffic().into_iter();
            traffic.map(|(id, traffic)| (id, traffic.sent() / BYTES, traffic.received() / BYTES)).collect()
        };
        let (a, b) = tls.pair(quiet(), never(), no_log()).await;
        for times in 1..=2 {
            a.peers.send_engine(&b.id, Bytes::from(vec![7; BYTES as usize])).expect("room");
            b.message().await;
            b.peers.send_engine(&a.id, Bytes::from_static(b"little")).expect("room");
            a.message().await;
            assert_eq!(counted(&a), [(b.id.clone(), times, 0)]);
            assert_eq!(counted(&b), [(a.id.clone(), 0, times)]);
            if times == 1 {
                // The counters survive when another connection replaces this one.
                b.dials(&[&a]);
                b.up(Direction::Outgoing).await;
                a.up(Direction::Incoming).await;
                a.dials(&[]);
                b.event(|event| matches!(event, PeerEvent::Down { direction: Direction::Incoming, .. }).then_some(()))
                    .await;
                a.event(|event| matches!(event, PeerEvent::Down { .. }).then_some(())).await;
            }
        }
        b.peers.stop("the test is over").await;
        a.event(|event| matches!(event, PeerEvent::Down { last: true, .. }).then_some(())).await;
        assert!(counted(&a).is_empty(), "a node that is neither dialed nor connected has no counters");
    })
    .await;
}

fn entry(index: u64, value: usize) -> Entry {
    let mutation = Mutation::Put {
        key: Bytes::from(format!("k{index}")),
        value: Bytes::from(vec![index as u8; value]),
        create_revision: Revision(index as i64),
        version: 1,
        lease: netsy_api::ids::LeaseId(0),
    };
    Entry {
        index: LogIndex(index),
        term: Term(1),
        time: UnixMillis(0),
        revision: Revision(index as i64),
        mutations: vec![mutation],
    }
}

fn follow() -> ReplicaFrame {
    ReplicaFrame { kind: Some(replica_frame::Kind::Follow(Follow { term: 1, ..Follow::default() })) }
}

fn receipt(held: u64) -> ReplicaFrame {
    ReplicaFrame { kind: Some(replica_frame::Kind::Receipt(Receipt { term: 1, held, ..Receipt::default() })) }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_frame_arrives_on_each_of_many_streams_that_end_at_once() {
    over_either_connection(async |route| {
        let replicate: ReplicateFn = Box::new(|_, mut stream| {
            async move {
                stream.receiver.next().await.expect("sound");
                stream.sender.try_send(&PrimaryFrame { kind: None }).expect("room");
                drop(stream);
            }
            .boxed()
        });
        let (a, b) = route.pair(quiet(), never(), replicate).await;

        // More than a connection allows at a time.
        for _ in 0..50 {
            let mut stream = a.peer(&b).follow().await.expect("connected");
            stream.sender.try_send(&follow()).expect("room");
            assert_eq!(stream.receiver.next().await, Ok(Some(PrimaryFrame { kind: None })));
            assert_eq!(stream.receiver.next().await, Ok(None));
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_log_goes_one_way_and_receipts_the_other() {
    over_either_connection(async |route| {
        const ENTRIES: u64 = 500;
        let (done_send, mut done) = mpsc::unbounded_channel();
        let replicate: ReplicateFn = Box::new(move |from, mut stream| {
            let done = done_send.clone();
            async move {
                assert_eq!(from.node_id.as_str(), "a");
                let first = stream.receiver.next().await.expect("sound").expect("a Follow");
                assert_eq!(first, follow());
                for index in 1..=ENTRIES {
                    // Mostly small entries, with an occasional one that spans frames.
                    let size = if index % 50 == 0 { 600_000 } else { 100 };
                    let head = Append { term: 1, commit: index - 1, ..Append::default() };
                    stream.sender.append(&head, &EncodedEntries::encode([&entry(index, size)])).await.expect("sent");
                }
                let mut held = 0;
                while held < ENTRIES {
                    match stream.receiver.next().await.expect("sound").expect("a receipt").kind {
                        Some(replica_frame::Kind::Receipt(receipt)) => {
                            assert_eq!(receipt.held, held + 1);
                            held = receipt.held;
                        }
                        other => panic!("{other:?}"),
                    }
                }
                let _ = done.send(held);
            }
            .boxed()
        });
        let (a, b) = route.pair(quiet(), never(), replicate).await;
        let mut stream = a.peer(&b).follow().await.expect("connected");
        stream.sender.try_send(&follow()).expect("room");
        for index in 1..=ENTRIES {
            let frame = stream.receiver.next().await.expect("sound").expect("an append");
            let Some(primary_frame::Kind::Append(append)) = frame.kind else { panic!("{frame:?}") };
            assert_eq!(append.commit, index - 1);
            let size = if index % 50 == 0 { 600_000 } else { 100 };
            assert_eq!(decode_entries(&append).expect("sound"), [entry(index, size)]);
            stream.sender.send(&receipt(index)).await.expect("sent");
        }
        assert_eq!(done.recv().await, Some(ENTRIES));
        assert_eq!(stream.receiver.next().await, Ok(None), "the Primary's half ended with its future");
    })
    .await;
}

#[tokio::test]
async fn a_replica_that_does_not_read_blocks_only_its_own_stream() {
    ignore_stalls();
    over_either_connection(async |route| {
        let (sent_send, mut sent) = mpsc::unbounded_channel();
        let go_on = Arc::new(Notify::new());
        let replicate: ReplicateFn = Box::new({
            let go_on = go_on.clone();
            move |_, stream| {
                let sent = sent_send.clone();
                let go_on = go_on.clone();
                async move {
                    let stream = stream;
                    let batch = EncodedEntries::encode([&entry(1, 256 << 10)]);
                    let head = Append::default();
                    let mut count = 0usize;
                    // Send until the queue stays full.
                    loop {
                        match stream.sender.try_append(&head, &batch) {
                            Ok(()) => count += 1,
                            Err(SendError::Full) => {
                                let _ =
                                    tokio::time::timeout(Duration::from_millis(300), stream.sender.wait_for_space())
                                        .await;
                                if stream.sender.try_append(&head, &batch).is_err() {
                                    break;
                                }
                                count += 1;
                            }
                            Err(other) => panic!("{other}"),
                        }
                    }
                    let _ = sent.send(count);
                    go_on.notified().await;
                    let _ = sent.send(count);
                    for _ in 0..20 {
                        stream.sender.append(&head, &batch).await.expect("there is room in time");
                    }
                }
                .boxed()
            }
        });
        let forward: ForwardFn = Box::new(|request| async move { ForwardReply::Answer(request.body) }.boxed());
        let (a, b) = route.pair(quiet(), forward, replicate).await;
        let mut stream = a.peer(&b).follow().await.expect("connected");
        stream.sender.try_send(&follow()).expect("room");
        let count = tokio::time::timeout(TIMEOUT, sent.recv()).await.expect("it is held up").expect("a count");
        let bytes = count * (256 << 10);
        assert!((8 << 20..80 << 20).contains(&bytes), "{bytes} bytes were taken");
        // Calls and engine messages on the same connection are not blocked.
        let outcome = a.peer(&b).forward(request("/s/m", b"hello")).await;
        assert_eq!(whole(outcome), b"hello");
        a.peers.send_engine(&b.id, Bytes::from_static(b"beat")).expect("room");
        assert_eq!(b.message().await.1, "beat");
        go_on.notify_one();
        for _ in 0..count + 20 {
            let frame = stream.receiver.next().await.expect("sound").expect("an append");
            assert!(matches!(frame.kind, Some(primary_frame::Kind::Append(_))));
        }
        assert_eq!(stream.receiver.next().await, Ok(None));
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropping_either_half_of_a_stream_is_noticed_at_the_other_end() {
    let (ended_send, mut ended) = mpsc::unbounded_channel();
    let replicate: ReplicateFn = Box::new(move |_, mut stream| {
        let ended = ended_send.clone();
        async move {
            let outcome = loop {
                match stream.receiver.next().await {
                    Ok(Some(_)) => stream.sender.try_send(&append_frame(Append::default())).expect("room"),
                    Ok(None) => break "ended",
                    Err(_) => break "cut",
                }
            };
            let _ = ended.send(outcome);
            // Sending eventually fails once the peer has dropped both halves.
            while stream.sender.try_send(&append_frame(Append::default())) != Err(SendError::Closed) {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            let _ = ended.send("closed");
        }
        .boxed()
    });
    let (a, b) = Tls(None).pair(quiet(), never(), replicate).await;
    let stream = a.peer(&b).follow().await.expect("connected");
    stream.sender.try_send(&follow()).expect("room");
    let sender = stream.sender;
    let receiver = stream.receiver;
    drop(sender);
    assert_eq!(ended.recv().await, Some("ended"));
    drop(receiver);
    assert_eq!(ended.recv().await, Some("closed"));
    let mut stream = a.peer(&b).follow().await.expect("connected");
    stream.sender.try_send(&follow()).expect("room");
    // Wait until the stream is open on the peer, which would not see one that is reset earlier.
    assert!(matches!(stream.receiver.next().await, Ok(Some(_))));
    drop(stream.receiver);
    assert_eq!(ended.recv().await, Some("cut"));
    assert_eq!(ended.recv().await, Some("closed"));
    assert_eq!(stream.sender.try_send(&follow()), Err(SendError::Closed));
}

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

/// Counts the handler futures that were started and dropped.
#[derive(Clone, Default)]
struct Watched(Arc<(AtomicUsize, AtomicUsize)>);

struct Begun(Watched);

impl Drop for Begun {
    fn drop(&mut self) {
        self.0.0.1.fetch_add(1, Ordering::SeqCst);
    }
}

impl Watched {
    fn forward(&self) -> ForwardFn {
        let this = self.clone();
        Box::new(move |_| {
            this.0.0.fetch_add(1, Ordering::SeqCst);
            let begun = Begun(this.clone());
            async move {
                let _begun = begun;
                std::future::pending().await
            }
            .boxed()
        })
    }

    async fn until(&self, begun: usize, dropped: usize) {
        let counts = || (self.0.0.load(Ordering::SeqCst), self.0.1.load(Ordering::SeqCst));
        eventually(&format!("{begun} begun, {dropped} dropped"), || counts() == (begun, dropped)).await;
    }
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

/// A node in its own runtime, which a test can shut down to simulate a crash.
struct Crashable {
    runtime: Option<tokio::runtime::Runtime>,
    node: TestNode,
}

impl Crashable {
    fn start(setup: Setup) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("one");
        let node = std::thread::scope(|s| s.spawn(|| runtime.block_on(setup.start())).join().expect("started"));
        Self { runtime: Some(runtime), node }
    }

    fn crash(&mut self) {
        self.runtime.take().expect("it runs").shutdown_background();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_crash_is_noticed_at_once_and_sent_calls_have_an_unknown_outcome() {
    both(async |tls| {
        let a = tls.setup("a").start().await;
        let watched = Watched::default();
        let mut b = Crashable::start(Setup { forward: watched.forward(), ..tls.setup("b") });
        a.dials(&[&b.node]);
        let first = a.up(Direction::Outgoing).await;
        let peer = a.peer(&b.node);
        let call = tokio::spawn({
            let peer = peer.clone();
            async move { peer.forward(request("/s/m", b"")).await }
        });
        watched.until(1, 0).await;
        b.crash();
        // The keepalive would take hours to notice.
        let lost = a
            .event(|event| match event {
                PeerEvent::Down { remote, lost, last, direction } => {
                    assert_eq!((remote, *direction), (&first, Direction::Outgoing));
                    assert!(*last);
                    Some(lost.clone())
                }
                _ => None,
            })
            .await;
        assert!(matches!(lost, Lost::Broken(_)), "{lost:?}");
        let outcome = call.await.expect("no panic");
        assert!(matches!(outcome, Err(CallError::Unknown(NoResponse::Lost(Lost::Broken(_))))), "{outcome:?}");
        let outcome = peer.forward(request("/s/m", b"")).await;
        assert_eq!(outcome, Err(CallError::NotSent(NotSent::NotConnected)));
        assert!(peer.follow().await.is_err());
        // The process is gone but its machine is up, so connections are refused.
        a.event(|event| match event {
            PeerEvent::Unreachable { node_id, error: netsy_peer::DialError::ConnectionRefused { .. }, connected } => {
                assert_eq!((node_id.as_str(), *connected), ("b", false));
                Some(())
            }
            _ => None,
        })
        .await;
        // A new process replaces it, at another address.
        let b = tls.setup("b").start().await;
        a.dials(&[&b]);
        let second = a.up(Direction::Outgoing).await;
        assert_ne!(first.session, second.session);
        a.peers.send_engine(&b.id, Bytes::from_static(b"again")).expect("room");
        assert_eq!(b.message().await.1, "again");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_graceful_stop_sends_a_goodbye() {
    both(async |tls| {
        let (a, b) = tls.pair(quiet(), never(), no_log()).await;
        b.dials(&[&a]);
        b.up(Direction::Outgoing).await;
        let call = tokio::spawn({
            let peer = a.peer(&b);
            async move { peer.forward(request("/s/m", b"")).await }
        });
        b.peers.stop("maintenance").await;
        for _ in 0..2 {
            let lost = a
                .event(|event| match event {
                    PeerEvent::Down { lost, .. } => Some(lost.clone()),
                    _ => None,
                })
                .await;
            assert_eq!(lost, Lost::Goodbye("maintenance".into()));
        }
        let outcome = call.await.expect("no panic");
        assert!(matches!(outcome, Err(CallError::Unknown(NoResponse::Lost(Lost::Goodbye(_))) | CallError::NotSent(_))));
    })
    .await;
}

#[tokio::test]
async fn the_keepalive_reports_round_trips() {
    let config = PeerConfig {
        keepalive_after: Duration::from_millis(100),
        keepalive_timeout: Duration::from_secs(5),
        ..quiet()
    };
    let a = Setup { config, ..Setup::new("a") }.start().await;
    let b = Setup::new("b").start().await;
    a.dials(&[&b]);

    let round_trip = async || {
        let of_b = |event: &PeerEvent| match event {
            PeerEvent::RoundTrip { node_id, took } if *node_id == b.id => Some(*took),
            _ => None,
        };
        a.event(of_b).await
    };
    assert!(round_trip().await + round_trip().await > Duration::ZERO);
}

#[tokio::test]
async fn the_keepalive_closes_a_silent_connection() {
    ignore_stalls();
    let config = PeerConfig {
        keepalive_after: Duration::from_millis(100),
        keepalive_timeout: Duration::from_millis(200),
        ..quiet()
    };
    let a = Setup { config: config.clone(), ..Setup::new("a") }.start().await;
    let b = Setup { config, ..Setup::new("b") }.start().await;
    let swallow = Arc::new(AtomicBool::new(false));
    let through = proxy(b.peers.addr(), swallow.clone(), swallow.clone()).await;
    a.peers.set_addresses([(b.id.clone(), through.to_string())]);
    a.up(Direction::Outgoing).await;
    b.up(Direction::Incoming).await;
    // An idle connection is kept.
    tokio::time::sleep(Duration::from_millis(1000)).await;
    assert!(a.peer(&b).can_request());
    swallow.store(true, Ordering::SeqCst);
    for node in [&a, &b] {
        let lost = node
            .event(|event| match event {
                PeerEvent::Down { lost, .. } => Some(lost.clone()),
                _ => None,
            })
            .await;
        assert!(matches!(lost, Lost::Silent(300)), "{lost:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_on_a_closing_connection_counts_as_not_sent() {
    let a = Setup::new("a").start().await;
    let b = Setup::new("b").start().await;
    let swallow = Arc::new(AtomicBool::new(false));
    let through = proxy(b.peers.addr(), Arc::default(), swallow.clone()).await;
    a.peers.set_addresses([(b.id.clone(), through.to_string())]);
    a.up(Direction::Outgoing).await;
    b.up(Direction::Incoming).await;
    let peer = a.peer(&b);
    // `a` never sees the peer close, so it stays in its graceful close for a while.
    swallow.store(true, Ordering::SeqCst);
    a.peers.set_addresses([]);
    b.event(|event| matches!(event, PeerEvent::Down { lost: Lost::Goodbye(_), .. }).then_some(())).await;
    let outcome = peer.forward(request("/s/m", b"")).await;
    assert!(matches!(outcome, Err(CallError::NotSent(_))), "{outcome:?}");
}

/// Starts a proxy to `target` that blackholes each direction once its flag is set.
async fn proxy(target: SocketAddr, there: Arc<AtomicBool>, back: Arc<AtomicBool>) -> SocketAddr {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let through = listener.local_addr().expect("an address");
    tokio::spawn(async move {
        while let Ok((from, _)) = listener.accept().await {
            let to = tokio::net::TcpStream::connect(target).await.expect("it listens");
            let (from_read, from_write) = from.into_split();
            let (to_read, to_write) = to.into_split();
            tokio::spawn(relay(from_read, to_write, there.clone()));
            tokio::spawn(relay(to_read, from_write, back.clone()));
        }
    });
    through
}

async fn relay(
    mut from: tokio::net::tcp::OwnedReadHalf,
    mut to: tokio::net::tcp::OwnedWriteHalf,
    swallow: Arc<AtomicBool>,
) {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let mut buffer = vec![0; 16 << 10];
    loop {
        let n = from.read(&mut buffer).await.unwrap_or(0);
        if swallow.load(Ordering::SeqCst) {
            // Both sockets stay open, but nothing is relayed.
            std::future::pending::<()>().await;
        }
        if n == 0 || to.write_all(&buffer[..n]).await.is_err() {
            return;
        }
    }
}

/// Two processes with the same node ID keep replacing each other's connection.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn short_lived_connections_are_redialed_with_backoff() {
    let a = Setup::new("a").start().await;
    let patient = || PeerConfig { backoff_max: Duration::from_secs(1), ..quiet() };
    let first = Setup { config: patient(), ..Setup::new("b") }.start().await;
    let second = Setup { config: patient(), ..Setup::new("b") }.start().await;
    let began = Instant::now();
    first.dials(&[&a]);
    second.dials(&[&a]);
    for _ in 0..12 {
        a.up(Direction::Incoming).await;
    }
    // One of them connected six times, with a growing backoff. It is shorter after a handshake that timed out.
    assert!(began.elapsed() >= Duration::from_millis(100), "{:?}", began.elapsed());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_removed_from_the_addresses_is_no_longer_dialed() {
    let (a, b) = Tls(None).pair(quiet(), never(), no_log()).await;
    let peer = a.peer(&b);
    a.peers.set_addresses([]);
    let lost = b
        .event(|event| match event {
            PeerEvent::Down { lost, .. } => Some(lost.clone()),
            _ => None,
        })
        .await;
    assert!(matches!(lost, Lost::Goodbye(_)), "no crash: {lost:?}");
    a.event(|event| matches!(event, PeerEvent::Down { last: true, .. }).then_some(())).await;
    assert!(!peer.can_request());
    // Dialing resumes, and the earlier handle still works. The node's own address is ignored.
    a.peers.set_addresses([
        (b.id.clone(), format!("http://{}/", b.peers.addr())),
        (a.id.clone(), a.peers.addr().to_string()),
    ]);
    a.up(Direction::Outgoing).await;
    assert!(peer.can_request());
    assert_eq!(a.peers.connected().len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_frame_of_unknown_kind_is_delivered_and_keeps_the_connection() {
    let replicate: ReplicateFn = Box::new(|_, mut stream| {
        async move {
            // The Primary sends a frame without a kind, which is how an unknown frame decodes.
            let _ = stream.receiver.next().await;
            let _ = stream.sender.try_send(&PrimaryFrame { kind: None });
            std::future::pending().await
        }
        .boxed()
    });
    let (a, b) = Tls(None).pair(quiet(), never(), replicate).await;
    let mut stream = a.peer(&b).follow().await.expect("connected");
    stream.sender.try_send(&follow()).expect("room");
    assert_eq!(stream.receiver.next().await, Ok(Some(PrimaryFrame { kind: None })));
    assert!(a.peer(&b).can_request());
}
