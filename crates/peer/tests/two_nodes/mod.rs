//! Two nodes on loopback, with and without TLS: messages, streams, calls, and how each ends.

mod calls;
mod connections;
mod messages;
mod replication;

use crate::support::pki::Ca;
use crate::support::{CLUSTER, ForwardFn, ReplicateFn, Setup, TIMEOUT, TestNode};
use crate::timing::eventually;
use futures::FutureExt;
use netsy_peer::{Direction, PeerConfig, VERSION_MAX};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tempfile::TempDir;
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
