//! Replication streams: their frames, their flow control, and how they end.

use super::{Tls, never, over_either_connection};
use crate::support::{ForwardFn, ReplicateFn, TIMEOUT, quiet, request, whole};
use crate::timing::ignore_stalls;
use bytes::Bytes;
use futures::FutureExt;
use netsy_api::ids::{LogIndex, Revision, Term, UnixMillis};
use netsy_api::log::{Entry, Mutation};
use netsy_api::peer::{Append, Follow, PrimaryFrame, Receipt, ReplicaFrame, primary_frame, replica_frame};
use netsy_peer::{EncodedEntries, ForwardReply, SendError, append_frame, decode_entries};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, mpsc};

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
                stream.sender.try_send(&PrimaryFrame { kind: None, term_starts: vec![] }).expect("room");
                drop(stream);
            }
            .boxed()
        });
        let (a, b) = route.pair(quiet(), never(), replicate).await;

        // More than a connection allows at a time.
        for _ in 0..50 {
            let mut stream = a.peer(&b).follow().await.expect("connected");
            stream.sender.try_send(&follow()).expect("room");
            assert_eq!(stream.receiver.next().await, Ok(Some(PrimaryFrame { kind: None, term_starts: vec![] })));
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
async fn a_frame_of_unknown_kind_is_delivered_and_keeps_the_connection() {
    let replicate: ReplicateFn = Box::new(|_, mut stream| {
        async move {
            // The Primary sends a frame without a kind, which is how an unknown frame decodes.
            let _ = stream.receiver.next().await;
            let _ = stream.sender.try_send(&PrimaryFrame { kind: None, term_starts: vec![] });
            std::future::pending().await
        }
        .boxed()
    });
    let (a, b) = Tls(None).pair(quiet(), never(), replicate).await;
    let mut stream = a.peer(&b).follow().await.expect("connected");
    stream.sender.try_send(&follow()).expect("room");
    assert_eq!(stream.receiver.next().await, Ok(Some(PrimaryFrame { kind: None, term_starts: vec![] })));
    assert!(a.peer(&b).can_request());
}
