//! The streams on which the log travels: to this node from the Primary it follows, and from it to its followers.

use crate::clock::boot_millis;
use crate::local_queue::Brought;
use crate::node::Inner;
use crate::primary::Primary;
use crate::window::{EntryBatch, LONG_BYTES, Next};
use crate::wire;
use netsy_api::ids::{LogIndex, NodeId};
use netsy_api::peer::{PrimaryFrame, ReplicaFrame, primary_frame};
use netsy_objects::object_log::LogPoint;
use netsy_peer::{FollowerStream, FrameReceiver, FrameSender, Remote};
use netsy_protocol::event::{Event, StreamId};
use netsy_protocol::message::{Append, Hello, ToPrimary, ToReplica};
use netsy_protocol::reconcile::Run;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinHandle, spawn_blocking};

/// Frames that may wait to be sent on a stream, beside entries: a stream that takes none of so many is closed.
const FRAMES_MAX: usize = 4096;
/// Bytes of entries read back for a follower at a time.
const READ_BACK_BYTES: usize = 2 << 20;
/// Numbers of accepted streams begin here: the engine numbers those it opens from the other end.
const ACCEPTED_FIRST: u64 = 1 << 63;
/// Pause after a stream could not be opened, so that a Primary that is gone is not called without end.
const OPEN_PAUSE: Duration = Duration::from_millis(20);

/// One end of a stream that runs.
struct Handle<T> {
    frames: mpsc::Sender<T>,
    /// True: the stream is to end.
    stop: watch::Sender<bool>,
}

/// Those that run.
#[derive(Default)]
pub(crate) struct Streams {
    accepted: AtomicU64,
    /// When a Primary was last sent a receipt or a sign of life, by the boot clock; 0: never.
    told: AtomicU64,
    following: Mutex<Option<(StreamId, Handle<ToPrimary>)>>,
    followers: Mutex<BTreeMap<StreamId, Handle<ToReplica>>>,
}

impl Streams {
    /// When a Primary was last sent a receipt or a sign of life; `None`: never.
    pub(crate) fn told_at(&self) -> Option<u64> {
        Some(self.told.load(Ordering::Relaxed)).filter(|at| *at != 0)
    }

    /// This node leads no more: nobody is sent anything any more.
    pub(crate) fn close_followers(&self) {
        for follower in std::mem::take(&mut *self.followers.lock()).into_values() {
            follower.stop.send_replace(true);
        }
    }
}

impl Inner {
    /// Opens a stream to the Primary; an older one ends.
    pub(crate) fn follow(self: &Arc<Self>, stream: StreamId, primary: NodeId, hello: Hello) {
        let (frames, queue) = mpsc::channel(FRAMES_MAX);
        let (stop, stopping) = watch::channel(false);
        let before = self.driver.streams.following.lock().replace((stream, Handle { frames, stop }));
        if let Some((_, before)) = before {
            before.stop.send_replace(true);
        }
        let node = self.clone();
        self.spawn("following", async move {
            let mut stopping = stopping;
            tokio::select! {
                () = run_following(&node, stream, &primary, hello, queue) => {}
                _ = stopping.wait_for(|stop| *stop) => {}
                () = node.wait_ended() => return,
            }
            {
                let mut following = node.driver.streams.following.lock();
                if following.as_ref().is_some_and(|(id, _)| *id == stream) {
                    *following = None;
                }
            }
            node.engine(|engine, now| engine.handle(now, Event::StreamClosed(stream)));
            crate::roles::look(&node);
        });
    }

    pub(crate) fn to_primary(&self, stream: StreamId, frame: ToPrimary) {
        let following = self.driver.streams.following.lock();
        if let Some((id, handle)) = following.as_ref()
            && *id == stream
            && handle.frames.try_send(frame).is_err()
        {
            // It takes nothing any more.
            handle.stop.send_replace(true);
        }
    }

    pub(crate) fn to_replica(&self, stream: StreamId, frame: ToReplica) {
        let followers = self.driver.streams.followers.lock();
        if let Some(handle) = followers.get(&stream)
            && handle.frames.try_send(frame).is_err()
        {
            handle.stop.send_replace(true);
        }
    }

    pub(crate) fn close_stream(&self, stream: StreamId) {
        if let Some(follower) = self.driver.streams.followers.lock().remove(&stream) {
            follower.stop.send_replace(true);
        }
        let following = self.driver.streams.following.lock();
        if let Some((id, handle)) = following.as_ref()
            && *id == stream
        {
            handle.stop.send_replace(true);
        }
    }

    /// What an entry takes on average, in bytes: of those stored since the start, of all rows, as those may have been few,
    /// or of what a replica with the log up to `held` lacks, as one long entry is lost in the average of all.
    fn entry_bytes(&self, held: LogIndex) -> u64 {
        let of = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let stored = of(&self.metrics.entry_bytes) / of(&self.metrics.entries).max(1);
        let rows = self.store.read().next_position().0.max(1);
        let lacks = self.acting().map_or(0, |primary| {
            let end = *primary.window.watch_end().borrow();
            primary.window.bytes_after(held) / end.0.saturating_sub(held.0).max(1)
        });
        stored.max(of(&self.metrics.db_bytes_in_use) / rows).max(lacks)
    }

    /// Serves a replica that wants to follow; ends with the stream.
    pub(crate) async fn serve_follower(self: Arc<Self>, from: Arc<Remote>, stream: FollowerStream) {
        let FollowerStream { sender, mut receiver } = stream;
        let hello = match receiver.next().await {
            Ok(Some(frame)) => wire::hello(frame),
            _ => return,
        };
        let hello = match hello {
            Ok(hello) if hello.process.node_id == from.node_id && hello.process.session == from.session => hello,
            Ok(_) => {
                tracing::warn!(
                    event = "stream_of_other_name",
                    peer = %from.node_id,
                    "refused a replication stream opened under another process's identity"
                );
                return;
            }
            Err(error) => {
                tracing::warn!(
                    event = "stream_refused",
                    peer = %from.node_id,
                    %error,
                    "refused a replication stream with an invalid handshake"
                );
                return;
            }
        };
        self.learn_membership(&from.node_id).await;
        let id = StreamId(ACCEPTED_FIRST + self.driver.streams.accepted.fetch_add(1, Ordering::Relaxed));
        let (frames, queue) = mpsc::channel(FRAMES_MAX);
        let (stop, mut stopping) = watch::channel(false);
        self.driver.streams.followers.lock().insert(id, Handle { frames, stop });
        let hello = Box::new(hello);
        let entry_bytes = self.entry_bytes(hello.runs.end().last_index);
        self.engine(|engine, now| {
            engine.set_entry_bytes(entry_bytes);
            engine.handle(now, Event::StreamHello { stream: id, hello });
        });
        tokio::select! {
            () = send_to_follower(&self, id, sender, queue) => {}
            () = hear_follower(&self, id, &from, receiver) => {}
            _ = stopping.wait_for(|stop| *stop) => {}
            () = self.wait_ended() => {}
        }
        self.driver.streams.followers.lock().remove(&id);
        self.engine(|engine, now| engine.handle(now, Event::StreamClosed(id)));
    }
}

/// Replica: runs the stream until it breaks.
async fn run_following(
    node: &Arc<Inner>,
    stream: StreamId,
    primary: &NodeId,
    hello: Hello,
    mut queue: mpsc::Receiver<ToPrimary>,
) {
    let Some(peer) = node.peers().and_then(|peers| peers.peer(primary)) else {
        tokio::time::sleep(OPEN_PAUSE).await;
        return;
    };
    peer.connect_now();
    let opened = match peer.follow().await {
        Ok(opened) => opened,
        Err(error) => {
            tracing::debug!(%primary, %error, "no stream to the Primary yet");
            tokio::time::sleep(OPEN_PAUSE).await;
            return;
        }
    };
    let (sender, receiver) = (opened.sender, opened.receiver);
    if sender.send(&wire::follow(&hello)).await.is_err() {
        return;
    }
    let send = async {
        while let Some(frame) = queue.recv().await {
            if sender.send(&wire::to_primary(&frame)).await.is_err() {
                return;
            }
            node.driver.streams.told.store(boot_millis(), Ordering::Relaxed);
        }
    };
    tokio::select! {
        () = send => {}
        () = hear_primary(node, stream, receiver) => {}
    }
}

async fn hear_primary(node: &Arc<Inner>, stream: StreamId, mut receiver: FrameReceiver<PrimaryFrame>) {
    let mut look = tokio::time::interval(node.config.heartbeat_interval / 2);
    let mut partial = 0;
    loop {
        let next = tokio::select! {
            biased;
            next = receiver.next() => next,
            _ = look.tick() => {
                // What else a Primary says waits behind a long entry, which may take longer than it may be silent.
                let before = std::mem::replace(&mut partial, receiver.partial_bytes());
                if partial != before {
                    node.engine(|engine, now| engine.heard(now, stream));
                }
                continue;
            }
        };
        let frame = match next {
            Ok(Some(frame)) => frame,
            Ok(None) => return,
            Err(lost) => {
                tracing::debug!(%lost, "the replication stream from the Primary failed");
                return;
            }
        };
        let parts = if entries_bytes(&frame) < LONG_BYTES {
            wire::to_replica(frame)
        } else {
            let mut decoding = spawn_blocking(move || wire::to_replica(frame));
            loop {
                tokio::select! {
                    biased;
                    decoded = &mut decoding => match decoded {
                        Ok(parts) => break parts,
                        // A panic, which has a line of its own, or the end of this process.
                        Err(_) => return,
                    },
                    // It would take its Primary for silent, and be sent the same again; nor may it fall silent itself.
                    _ = look.tick() => node.engine(|engine, now| engine.heard(now, stream)),
                }
            }
        };
        let (frame, entries, log_end) = match parts {
            Ok(parts) => parts,
            Err(error) => {
                tracing::error!(event = "primary_not_understood", %error, "could not decode a message from the Primary");
                return;
            }
        };
        if let Some(point) = log_end {
            node.saw_tail(point);
        }
        let tells = matches!(frame, ToReplica::Welcome(_) | ToReplica::Refused { .. });
        if !entries.is_empty() {
            let mut room = std::pin::pin!(node.driver.locals.room());
            loop {
                tokio::select! {
                    biased;
                    () = &mut room => break,
                    // This node's disk is slow, and takes nothing more for now: its Primary is not silent.
                    _ = look.tick() => node.engine(|engine, now| engine.heard(now, stream)),
                }
            }
        }
        let brought = Brought { entries, snapshot: None };
        node.engine_with(brought, |engine, now| engine.handle(now, Event::FromPrimary { stream, frame }));
        if tells {
            crate::roles::look(node);
        }
    }
}

fn entries_bytes(frame: &PrimaryFrame) -> usize {
    match &frame.kind {
        Some(primary_frame::Kind::Append(append)) => append.entries.iter().map(|entry| entry.len()).sum(),
        _ => 0,
    }
}

/// Primary: takes receipts and signs of life until the stream breaks.
async fn hear_follower(node: &Arc<Inner>, stream: StreamId, from: &Remote, mut receiver: FrameReceiver<ReplicaFrame>) {
    loop {
        match receiver.next().await.map(|frame| frame.map(wire::from_replica)) {
            Ok(Some(Ok(ToPrimary::Receipt(receipt)))) => {
                node.engine(|engine, now| engine.receipt(now, stream, receipt));
            }
            Ok(Some(Ok(frame))) => {
                node.engine(|engine, now| engine.handle(now, Event::FromReplica { stream, frame }));
            }
            Ok(Some(Err(error))) => {
                tracing::error!(
                    event = "replica_not_understood",
                    peer = %from.node_id,
                    %error,
                    "could not decode a message from a replica"
                );
                return;
            }
            Ok(None) | Err(_) => return,
        }
    }
}

/// Primary: what the engine says, and from its welcome on all entries, in order.
async fn send_to_follower(
    node: &Arc<Inner>,
    stream: StreamId,
    sender: FrameSender<PrimaryFrame>,
    mut queue: mpsc::Receiver<ToReplica>,
) {
    let mut sending: Option<Sending> = None;
    let mut told = LogPoint::START;
    let mut shown = node.shown.subscribe();
    let mut logged = node.logged.subscribe();
    loop {
        // What the engine says goes first: it is small.
        while let Ok(frame) = queue.try_recv() {
            if !send_frame(node, &sender, frame, &mut sending, &mut told).await {
                return;
            }
        }
        let Some(now) = &mut sending else {
            let Some(frame) = queue.recv().await else { return };
            if !send_frame(node, &sender, frame, &mut sending, &mut told).await {
                return;
            }
            continue;
        };
        let batch = match now.primary.window.after(now.prev.last_index.next()) {
            Next::Entries(batch) => batch,
            Next::Stored => {
                let reading = read_back(node, now.prev.last_index.next());
                match telling(node, &sender, &mut queue, &mut told, reading).await.flatten() {
                    Some(batch) => batch,
                    None => return,
                }
            }
            Next::Nothing => {
                // The commit index moved, or a chunk landed (a follower that is elected reads no chunk that it knows),
                // and there is nothing to tell it with.
                if *shown.borrow_and_update() > now.commit || logged.borrow_and_update().seq > told.seq {
                    let beat = node.ask_engine(|engine, _| engine.beat(stream));
                    now.commit = beat.commit;
                    if sender.send(&wire::from_primary(&ToReplica::Beat(beat), news(node, &mut told))).await.is_err() {
                        return;
                    }
                    continue;
                }
                let frame = tokio::select! {
                    frame = queue.recv() => frame,
                    changed = now.ends.changed() => match changed {
                        Ok(()) => continue,
                        Err(_) => return,
                    },
                    changed = shown.changed() => match changed {
                        Ok(()) => continue,
                        Err(_) => return,
                    },
                    changed = logged.changed() => match changed {
                        Ok(()) => continue,
                        Err(_) => return,
                    },
                };
                let Some(frame) = frame else { return };
                if !send_frame(node, &sender, frame, &mut sending, &mut told).await {
                    return;
                }
                continue;
            }
        };
        if batch.entries.is_empty() {
            // Handed over, and about to be in the database.
            tokio::time::sleep(Duration::from_millis(2)).await;
            continue;
        }
        if batch.is_long_to_encode() {
            let long = batch.clone();
            let encoding = spawn_blocking(move || {
                long.encoded();
            });
            if telling(node, &sender, &mut queue, &mut told, encoding).await.is_none() {
                return;
            }
        }
        let beat = node.ask_engine(|engine, _| engine.beat(stream));
        if beat.term != now.primary.term {
            // Deposed meanwhile: what is committed now is not of the log that these entries are from.
            return;
        }
        let runs = runs_of(&batch.entries);
        let Some(last) = runs.last().copied() else { return };
        let head = Append { term: now.primary.term, prev: now.prev, runs, commit: beat.commit };
        now.commit = head.commit;
        let head = wire::append_head(&head, news(node, &mut told));
        if sender.append(&head, batch.encoded()).await.is_err() {
            return;
        }
        now.prev = last;
    }
}

/// What a follower was sent.
struct Sending {
    primary: Arc<Primary>,
    prev: Run,
    /// The commit index it was told.
    commit: LogIndex,
    ends: watch::Receiver<LogIndex>,
}

async fn send_frame(
    node: &Arc<Inner>,
    sender: &FrameSender<PrimaryFrame>,
    frame: ToReplica,
    sending: &mut Option<Sending>,
    told: &mut LogPoint,
) -> bool {
    if let ToReplica::Welcome(welcome) = &frame {
        let Some(primary) = node.acting().filter(|primary| primary.term == welcome.term) else { return false };
        let Some(term) = node.ask_engine(|engine, _| engine.term_at(welcome.common)) else { return false };
        let ends = primary.window.watch_end();
        *sending =
            Some(Sending { primary, prev: Run { term, last_index: welcome.common }, commit: welcome.commit, ends });
    }
    sender.send(&wire::from_primary(&frame, news(node, told))).await.is_ok()
}

/// Where the object log ends, if that was not told yet.
fn news(node: &Inner, told: &mut LogPoint) -> Option<LogPoint> {
    let tail = node.tail();
    if tail.seq == told.seq {
        return None;
    }
    *told = tail;
    Some(tail)
}

fn runs_of(entries: &[Arc<netsy_api::log::Entry>]) -> Vec<Run> {
    let mut runs: Vec<Run> = Vec::with_capacity(1);
    for entry in entries {
        match runs.last_mut() {
            Some(run) if run.term == entry.term => run.last_index = entry.index,
            _ => runs.push(Run { term: entry.term, last_index: entry.index }),
        }
    }
    runs
}

/// Waits for what may take seconds, and sends what the engine says meanwhile: a replica that hears nothing takes its Primary for
/// silent, breaks the stream off, and all begins anew. `None`: it came to nothing, or the stream is over.
async fn telling<T>(
    node: &Inner,
    sender: &FrameSender<PrimaryFrame>,
    queue: &mut mpsc::Receiver<ToReplica>,
    told: &mut LogPoint,
    mut work: JoinHandle<T>,
) -> Option<T> {
    loop {
        let frame = tokio::select! {
            biased;
            done = &mut work => {
                if let Err(error) = &done {
                    tracing::warn!(event = "follower_read_failed", %error, "could not read entries for a replica");
                }
                return done.ok();
            }
            // No welcome: that was the first.
            frame = queue.recv() => frame?,
        };
        sender.send(&wire::from_primary(&frame, news(node, told))).await.ok()?;
    }
}

/// Entries that left memory, ready to be sent. `None`: they are gone from the database, too, and the follower has to load them
/// from the object log.
fn read_back(node: &Inner, from: LogIndex) -> JoinHandle<Option<Arc<EntryBatch>>> {
    let readers = node.readers.clone();
    spawn_blocking(move || match readers.entries_from(from, READ_BACK_BYTES) {
        Ok(entries) => {
            let batch = EntryBatch::new(entries.into_iter().map(|(_, entry)| Arc::new(entry)).collect());
            batch.encoded();
            Some(Arc::new(batch))
        }
        Err(error) => {
            tracing::info!(
                event = "follower_too_far_behind",
                %error,
                "a replica needs entries that this node no longer has"
            );
            None
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::ObjectKind;
    use crate::net::{Incoming, PeerListen};
    use crate::node::Node;
    use crate::test_nodes::{HungDisk, alone, buckets, member};
    use crate::window::WINDOW_BYTES_MAX;
    use netsy_api::etcdserverpb::PutRequest;
    use netsy_api::ids::{Incarnation, Session, Term};
    use netsy_mvcc::WriteRequest;
    use netsy_peer::{LocalNode, PeerConfig, Peers, PrimaryStream};
    use netsy_protocol::manifest::ProcessId;
    use netsy_protocol::message::Alive;
    use netsy_protocol::reconcile::Runs;
    use std::sync::Weak;
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn a_new_node_reads_what_is_much_from_the_bucket() {
        let folder = tempfile::tempdir().expect("folder");
        let a = member(folder.path(), "a", buckets(folder.path()).await, |_| ()).await;
        let value = bytes::Bytes::from(vec![b'v'; 1 << 20]);
        let put = |key: String| {
            WriteRequest::Put(PutRequest { key: key.into(), value: value.clone(), ..PutRequest::default() })
        };
        let chunks = |node: &crate::Node| node.metrics().store.of(ObjectKind::Chunk).reads.bytes.count();
        for number in 0..4 {
            a.write(put(format!("few-{number}"))).await.expect("a write");
        }
        let b = member(folder.path(), "b", buckets(folder.path()).await, |_| ()).await;
        assert_eq!((b.revision(), chunks(&b)), (a.revision(), 0), "it was streamed");
        for number in 0..=WINDOW_BYTES_MAX / value.len() {
            a.write(put(format!("much-{number}"))).await.expect("a write");
        }
        a.0.logged.subscribe().wait_for(|end| end.last_index >= a.0.shown_index()).await.expect("uploaded");
        let c = member(folder.path(), "c", buckets(folder.path()).await, |_| ()).await;
        assert_eq!(c.revision(), a.revision());
        assert!(chunks(&c) > 0);
        for node in [c, b, a] {
            node.finish().await;
        }
    }

    #[tokio::test]
    async fn a_long_entry_counts_in_what_a_replica_lacks() {
        let folder = tempfile::tempdir().expect("folder");
        let node = alone(folder.path(), |config| config.copies_min = 1).await;
        let put = |bytes| {
            WriteRequest::Put(PutRequest { key: "k".into(), value: vec![b'v'; bytes].into(), ..PutRequest::default() })
        };
        for _ in 0..100 {
            node.write(put(10)).await.expect("a write");
        }
        let held = node.0.shown_index();
        node.write(put(1 << 20)).await.expect("a write");
        assert!(node.0.entry_bytes(LogIndex(0)) < 1 << 20, "of all");
        assert!(node.0.entry_bytes(held) >= 1 << 20);
        node.finish().await;
    }

    #[tokio::test]
    async fn a_replica_whose_disk_is_slow_does_not_take_its_primary_for_silent() {
        let folder = tempfile::tempdir().expect("folder");
        let a = member(folder.path(), "a", buckets(folder.path()).await, |_| ()).await;
        let b = member(folder.path(), "b", buckets(folder.path()).await, |_| ()).await;
        let disk = HungDisk::of(&b).await;
        let value = bytes::Bytes::from(vec![b'v'; 1 << 20]);
        let put = || WriteRequest::Put(PutRequest { key: "k".into(), value: value.clone(), ..PutRequest::default() });
        let has_room = async || tokio::time::timeout(Duration::from_millis(50), b.0.driver.locals.room()).await.is_ok();
        while has_room().await {
            a.write(put()).await.expect("a write");
        }
        // These wait.
        for _ in 0..2 {
            a.write(put()).await.expect("a write");
        }
        let following = || b.0.driver.streams.following.lock().as_ref().map(|(stream, _)| *stream);
        let before = following();
        tokio::time::sleep(2 * b.0.config.heartbeat_interval * b.0.config.degradation_count).await;
        assert_eq!(following(), before, "the stream goes on");
        disk.mend().await;
        b.0.wait_shown(a.0.shown_index()).await.expect("it has come");
        for node in [b, a] {
            node.finish().await;
        }
    }

    /// A stream to `node` of a process that has no node around it.
    async fn stranger(node: &Node, address: String) -> (Peers, ProcessId, PrimaryStream) {
        let me = ProcessId {
            node_id: NodeId::new("other").expect("a name"),
            incarnation: Incarnation(1),
            session: Session(1),
        };
        let local = LocalNode {
            cluster_id: "c".into(),
            node_id: me.node_id.clone(),
            incarnation: me.incarnation,
            session: me.session,
        };
        let mut registration = node.0.manifest.registrations().await.expect("listed").remove(0);
        (registration.node_id, registration.incarnation) = (me.node_id.clone(), me.incarnation);
        registration.stopped = true;
        registration.set_session(me.session);
        node.0.manifest.swap_registration(None, &registration).await.expect("registered");
        let loopback = "127.0.0.1:0".parse().expect("an address");
        let nobody = Arc::new(Incoming(Weak::new(), Arc::default()));
        let peers = Peers::start(PeerConfig::default(), local, loopback, None, nobody).await.expect("a port");
        peers.set_addresses([(node.identity().node_id.clone(), address)]);
        loop {
            match peers.peer(&node.identity().node_id).expect("it is called").follow().await {
                Ok(stream) => return (peers, me, stream),
                Err(_) => tokio::time::sleep(Duration::from_millis(5)).await,
            }
        }
    }

    /// It has nothing yet.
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
        let folder = tempfile::tempdir().expect("folder");
        let a = member(folder.path(), "a", buckets(folder.path()).await, |_| ()).await;
        let b = member(folder.path(), "b", buckets(folder.path()).await, |_| ()).await;
        let value = vec![b'v'; LONG_BYTES + 1].into();
        a.write(WriteRequest::Put(PutRequest { key: "k".into(), value, ..PutRequest::default() }))
            .await
            .expect("a write");
        b.0.wait_shown(a.0.shown_index()).await.expect("it has come");
        assert_eq!(b.revision(), a.revision());
        for node in [b, a] {
            node.finish().await;
        }
    }

    #[test]
    fn a_replica_hears_its_primary_while_entries_are_read_for_it() {
        const BLOCKING_THREADS: usize = 16;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .max_blocking_threads(BLOCKING_THREADS)
            .enable_all()
            .build()
            .expect("a runtime");
        runtime.block_on(async {
            let folder = tempfile::tempdir().expect("folder");
            let node = member(folder.path(), "a", buckets(folder.path()).await, |config| config.copies_min = 1).await;
            let put = WriteRequest::Put(PutRequest { key: "k".into(), ..PutRequest::default() });
            node.write(put).await.expect("a write");
            // What was written in an earlier term is not in memory.
            let before = node.0.acting().expect("it leads").term;
            node.0.engine(|engine, now| engine.chunk_taken(now, before, Some(before.next())));
            let term = loop {
                match node.0.acting() {
                    Some(primary) if primary.term > before && primary.leads() => break primary.term,
                    _ => tokio::time::sleep(Duration::from_millis(5)).await,
                }
            };
            let (peers, me, mut stream) = stranger(&node, node.0.config.advertise_peer[0].clone()).await;
            // Nothing is read for now.
            let (release, hangs) = std::sync::mpsc::channel::<()>();
            let hangs = Arc::new(Mutex::new(hangs));
            let (began, mut begins) = mpsc::channel(BLOCKING_THREADS);
            for _ in 0..BLOCKING_THREADS {
                let (began, hangs) = (began.clone(), hangs.clone());
                spawn_blocking(move || {
                    let _ = began.blocking_send(());
                    // An error: the sender is dropped.
                    let _ = hangs.lock().recv();
                });
            }
            for _ in 0..BLOCKING_THREADS {
                begins.recv().await.expect("it hangs");
            }
            stream.sender.send(&wire::follow(&hello(me, term, node.0.session))).await.expect("sent");
            let (mut release, mut beats) = (Some(release), 0);
            loop {
                let frame = stream.receiver.next().await.expect("not broken").expect("the stream goes on");
                match wire::to_replica(frame).expect("understood").0 {
                    ToReplica::Beat(_) => beats += 1,
                    ToReplica::Append(_) => break,
                    _ => {}
                }
                // The first comes with the welcome.
                if beats == 3 {
                    release = None;
                }
                let alive = ToPrimary::Alive(Alive::default());
                stream.sender.send(&wire::to_primary(&alive)).await.expect("sent");
            }
            assert!(release.is_none(), "it was read before");
            peers.stop("a test").await;
            node.finish().await;
        });
    }

    #[tokio::test]
    async fn a_stream_ends_with_its_connection() {
        let folder = tempfile::tempdir().expect("folder");
        let storage = netsy_objects::StorageConfig::file(folder.path().join("store"));
        let buckets = netsy_objects::open(&storage).await.expect("a bucket");
        let config = crate::config::tests::config(&folder.path().join("node"));
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address").to_string();
        let node = Node::start(config, buckets, Some(PeerListen { listener, tls: None })).await.expect("starts");
        let (peers, me, stream) = stranger(&node, address).await;
        // The engine refuses it, and leaves it to the other end to close the stream.
        let hello = hello(me, Term(0), Session(0));
        stream.sender.send(&wire::follow(&hello)).await.expect("sent");
        let followers = || node.0.driver.streams.followers.lock().len();
        let is = async |count| {
            while followers() != count {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(10), is(1)).await.expect("it is served");
        peers.stop("a test").await;
        tokio::time::timeout(Duration::from_secs(10), is(0)).await.expect("its end is noticed");
        drop(stream);
        node.finish().await;
    }
}
