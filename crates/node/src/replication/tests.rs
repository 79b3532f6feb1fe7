use super::wire;
use crate::handle::Node;
use crate::lifecycle::peers::handler::PeerHandler;
use crate::test_nodes::{HungDisk, alone, buckets, eventually, member, wait_for};
use crate::write::window::LARGE_BYTES;
use futures::FutureExt;
use netsy_api::etcdserverpb::PutRequest;
use netsy_api::ids::{Incarnation, LogIndex, NodeId, Session, Term};
use netsy_mvcc::WriteRequest;
use netsy_objects::calls::ObjectKind;
use netsy_peer::{LocalNode, PeerConfig, Peers, PrimaryStream};
use netsy_protocol::manifest::ProcessId;
use netsy_protocol::message::{Hello, ReplicaHeartbeat, ToPrimary, ToReplica};
use netsy_protocol::reconcile::Runs;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

#[tokio::test]
async fn a_new_node_loads_a_large_backlog_from_the_bucket() {
    let directory = tempfile::tempdir().expect("a directory");
    let a = member(directory.path(), "a", buckets(directory.path()).await, |_| ()).await;
    let value = bytes::Bytes::from(vec![b'v'; 1 << 20]);
    let put =
        |key: String| WriteRequest::Put(PutRequest { key: key.into(), value: value.clone(), ..PutRequest::default() });
    let chunks = |node: &crate::Node| node.metrics().store.of(ObjectKind::Chunk).reads.bytes.count();
    for number in 0..4 {
        a.write(put(format!("few-{number}"))).await.expect("a write");
    }
    let b = member(directory.path(), "b", buckets(directory.path()).await, |_| ()).await;
    assert_eq!((b.revision(), chunks(&b)), (a.revision(), 0), "it was streamed");
    for number in 0..=netsy_runtime::memory::LOG_TAIL.bytes() / value.len() {
        a.write(put(format!("much-{number}"))).await.expect("a write");
    }
    a.components
        .local
        .watch_uploaded()
        .wait_for(|end| end.last_index >= a.components.state.applied_index())
        .await
        .expect("uploaded");
    let c = member(directory.path(), "c", buckets(directory.path()).await, |_| ()).await;
    assert_eq!(c.revision(), a.revision());
    assert!(chunks(&c) > 0);
    for node in [c, b, a] {
        node.finish().await;
    }
}

#[tokio::test]
async fn a_heartbeat_is_late_after_two_intervals() {
    let directory = tempfile::tempdir().expect("a directory");
    let node = alone(directory.path(), |_| ()).await;
    let streams = &node.components.streams;
    let stream = netsy_protocol::event::StreamId(1);
    let now = crate::host::clock::boot_millis();
    let interval = streams.heartbeat_interval.as_millis() as u64;
    for (beat_at, late) in [(None, 0), (Some(u64::MAX), 0), (Some(now - 3 * interval), 1)] {
        let handle =
            super::Handle { frames: mpsc::channel(1).0, stop: tokio::sync::watch::Sender::new(false), beat_at };
        streams.open.replicas.lock().insert(stream, handle);
        streams
            .send_to_replica(stream, ToReplica::Beat(super::StreamEvents::heartbeat(&*node.components.driver, stream)));
        assert_eq!(node.metrics().etcd.late_heartbeats.load(std::sync::atomic::Ordering::Relaxed), late);
    }
    node.finish().await;
}

#[tokio::test]
async fn a_large_entry_counts_in_a_replicas_backlog() {
    let directory = tempfile::tempdir().expect("a directory");
    let node = alone(directory.path(), |config| config.copies_min = 1).await;
    let put = |bytes| {
        WriteRequest::Put(PutRequest { key: "k".into(), value: vec![b'v'; bytes].into(), ..PutRequest::default() })
    };
    for _ in 0..100 {
        node.write(put(10)).await.expect("a write");
    }
    let durable = node.components.state.applied_index();
    node.write(put(1 << 20)).await.expect("a write");
    assert!(
        node.components.streams.entry_bytes(node.components.driver.role().acting(), LogIndex(0)) < 1 << 20,
        "of all"
    );
    assert!(node.components.streams.entry_bytes(node.components.driver.role().acting(), durable) >= 1 << 20);
    node.finish().await;
}

#[tokio::test]
async fn a_replica_with_a_slow_disk_does_not_time_out_its_primary() {
    let directory = tempfile::tempdir().expect("a directory");
    let a = member(directory.path(), "a", buckets(directory.path()).await, |_| ()).await;
    let b = member(directory.path(), "b", buckets(directory.path()).await, |_| ()).await;
    let disk = HungDisk::of(&b).await;
    let value = bytes::Bytes::from(vec![b'v'; 1 << 20]);
    let put = || WriteRequest::Put(PutRequest { key: "k".into(), value: value.clone(), ..PutRequest::default() });
    let has_capacity = || b.components.log_thread.queue.wait_for_space().now_or_never().is_some();
    while has_capacity() {
        a.write(put()).await.expect("a write");
    }
    // These writes wait for space in the replica's queue.
    for _ in 0..2 {
        a.write(put()).await.expect("a write");
    }
    let following = || b.components.streams.open.following.lock().as_ref().map(|(stream, _)| *stream);
    let before = following();
    tokio::time::sleep(2 * b.components.config.heartbeat_interval * b.components.config.degradation_count).await;
    assert_eq!(following(), before, "the stream goes on");
    disk.resume().await;
    b.components.state.wait_applied(a.components.state.applied_index()).await.expect("it has come");
    for node in [b, a] {
        node.finish().await;
    }
}

/// Opens a replication stream to `node` from a bare peer, which runs no node.
async fn bare_peer(node: &Node, address: String) -> (Peers, ProcessId, PrimaryStream) {
    let me =
        ProcessId { node_id: NodeId::new("other").expect("a name"), incarnation: Incarnation(1), session: Session(1) };
    let local = LocalNode {
        cluster_id: "c".into(),
        node_id: me.node_id.clone(),
        incarnation: me.incarnation,
        session: me.session,
    };
    let mut registration = node.components.registry.store.registrations().await.expect("listed").remove(0);
    registration.node_id = me.node_id.clone();
    registration.incarnation = me.incarnation;
    registration.stopped = true;
    registration.set_session(me.session);
    node.components.registry.store.swap_registration(None, &registration).await.expect("registered");
    let loopback = "127.0.0.1:0".parse().expect("an address");
    let nobody = Arc::new(PeerHandler::default());
    let peers = Peers::start(PeerConfig::default(), local, loopback, None, nobody).await.expect("a port");
    peers.set_addresses([(node.identity().node_id.clone(), address)]);

    let peer = peers.peer(&node.identity().node_id).expect("it is called");
    let mut stream = None;
    wait_for("a replication stream", async || {
        stream = peer.follow().await.ok();
        stream.is_some()
    })
    .await;
    (peers, me, stream.expect("a stream"))
}

/// The handshake of a replica with an empty log.
fn hello(process: ProcessId, term: Term, session: Session) -> Hello {
    Hello {
        process,
        term,
        session,
        promised: Term(0),
        runs: Runs::default(),
        stopping: false,
        may_load: false,
        building: false,
    }
}

#[tokio::test]
async fn a_long_entry_reaches_a_replica() {
    let directory = tempfile::tempdir().expect("a directory");
    let a = member(directory.path(), "a", buckets(directory.path()).await, |_| ()).await;
    let b = member(directory.path(), "b", buckets(directory.path()).await, |_| ()).await;
    let value = vec![b'v'; LARGE_BYTES + 1].into();
    a.write(WriteRequest::Put(PutRequest { key: "k".into(), value, ..PutRequest::default() })).await.expect("a write");
    b.components.state.wait_applied(a.components.state.applied_index()).await.expect("it has come");
    assert_eq!(b.revision(), a.revision());
    for node in [b, a] {
        node.finish().await;
    }
}

#[test]
fn heartbeats_continue_while_entries_are_read_back_for_a_replica() {
    const BLOCKING_THREADS: usize = 16;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .max_blocking_threads(BLOCKING_THREADS)
        .enable_all()
        .build()
        .expect("a runtime");
    runtime.block_on(async {
        let directory = tempfile::tempdir().expect("a directory");
        let patient = |config: &mut crate::NodeConfig| {
            config.copies_min = 1;
            // The Primary must not take a stall of the machine for the replica's silence.
            config.degradation_count = 8;
        };
        let node = member(directory.path(), "a", buckets(directory.path()).await, patient).await;
        let put = WriteRequest::Put(PutRequest { key: "k".into(), ..PutRequest::default() });
        node.write(put).await.expect("a write");
        // Entries of an earlier term are not in memory.
        let before = node.components.driver.role().acting().expect("it leads").term;
        node.components.driver.depose(before);
        let acting = || node.components.driver.role().acting();
        eventually("the next term", || acting().is_some_and(|primary| primary.term > before && primary.leads())).await;
        let term = acting().expect("it leads").term;
        let (peers, me, mut stream) = bare_peer(&node, node.components.config.advertise_peer[0].clone()).await;
        // Occupy every blocking thread, so that no entries can be read.
        let (release, hangs) = std::sync::mpsc::channel::<()>();
        let hangs = Arc::new(Mutex::new(hangs));
        let (began, mut begins) = mpsc::channel(BLOCKING_THREADS);
        for _ in 0..BLOCKING_THREADS {
            let began = began.clone();
            let hangs = hangs.clone();
            spawn_blocking(move || {
                let _ = began.blocking_send(());
                // Returns when the sender is dropped.
                let _ = hangs.lock().recv();
            });
        }
        for _ in 0..BLOCKING_THREADS {
            begins.recv().await.expect("it hangs");
        }
        stream.sender.send(&wire::follow(&hello(me, term, node.components.registry.me.session))).await.expect("sent");
        let mut release = Some(release);
        let mut beats = 0;
        loop {
            let frame = stream.receiver.next().await.expect("not broken").expect("the stream goes on");
            match wire::to_replica(frame).expect("understood").0 {
                ToReplica::Beat(_) => beats += 1,
                ToReplica::Append(_) => break,
                _ => {}
            }
            // The first heartbeat comes with the welcome.
            if beats == 3 {
                release = None;
            }
            let alive = ToPrimary::Alive(ReplicaHeartbeat::default());
            stream.sender.send(&wire::to_primary(&alive)).await.expect("sent");
        }
        assert!(release.is_none(), "it was read before");
        peers.stop("a test").await;
        node.finish().await;
    });
}

#[tokio::test]
async fn a_stream_ends_with_its_connection() {
    let directory = tempfile::tempdir().expect("a directory");
    let storage = netsy_objects::BucketConfig::file(directory.path().join("store"));
    let buckets = netsy_objects::open(&storage).await.expect("a bucket");
    let config = crate::config::tests::config(&directory.path().join("node"));
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    let node = crate::test_nodes::start(config, buckets, Some(listener)).await;
    let (peers, me, stream) = bare_peer(&node, address).await;
    // The engine rejects this handshake, and leaves it to the peer to close the stream.
    let hello = hello(me, Term(0), Session(0));
    stream.sender.send(&wire::follow(&hello)).await.expect("sent");
    let replicas = || node.components.streams.open.replicas.lock().len();
    eventually("the stream to be served", || replicas() == 1).await;
    peers.stop("a test").await;
    eventually("the stream to end", || replicas() == 0).await;
    drop(stream);
    node.finish().await;
}
