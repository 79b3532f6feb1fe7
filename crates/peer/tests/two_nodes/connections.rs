//! How a connection ends, and when it is dialed again.

use super::{Tls, Watched, both, never, no_log};
use crate::support::{Setup, TestNode, quiet, request};
use crate::timing::ignore_stalls;
use bytes::Bytes;
use netsy_peer::{CallError, Direction, Lost, NoResponse, NotSent, PeerConfig, PeerEvent};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::Instant;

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
