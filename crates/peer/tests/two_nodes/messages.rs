//! Engine messages, and the counters of a peer's traffic.

use super::{both, never, no_log};
use crate::support::{self, TestNode, quiet};
use bytes::Bytes;
use netsy_peer::{Direction, PeerEvent, SendError};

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
