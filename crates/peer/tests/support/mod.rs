//! Test support: in-process nodes, generated certificates, and a handler that records what it receives.

pub mod pki;
pub mod raw;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use netsy_api::ids::{Incarnation, NodeId, Session};
use netsy_net::tls;
use netsy_peer::{
    CallError, ForwardReply, ForwardRequest, Handler, LocalNode, Outcome, Peer, PeerConfig, PeerEvent, Peers, Remote,
    ReplicaStream,
};
use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, mpsc};

pub const CLUSTER: &str = "test";
/// A deadline that is generous on any machine. Only a failing test reaches it.
pub const TIMEOUT: Duration = Duration::from_secs(30);

pub type ForwardFn = Box<dyn Fn(ForwardRequest) -> BoxFuture<'static, ForwardReply> + Send + Sync>;
pub type ReplicateFn = Box<dyn Fn(Arc<Remote>, ReplicaStream) -> BoxFuture<'static, ()> + Send + Sync>;

pub struct TestHandler {
    engine: mpsc::UnboundedSender<(Arc<Remote>, Bytes)>,
    events: mpsc::UnboundedSender<PeerEvent>,
    forward: ForwardFn,
    replicate: ReplicateFn,
}

impl Handler for TestHandler {
    fn engine(&self, from: &Arc<Remote>, message: Bytes) {
        let _ = self.engine.send((from.clone(), message));
    }

    fn forward(&self, _: &Arc<Remote>, request: ForwardRequest) -> BoxFuture<'static, ForwardReply> {
        (self.forward)(request)
    }

    fn replicate(&self, from: &Arc<Remote>, stream: ReplicaStream) -> BoxFuture<'static, ()> {
        (self.replicate)(from.clone(), stream)
    }

    fn event(&self, event: PeerEvent) {
        let _ = self.events.send(event);
    }
}

/// A node under test.
pub struct TestNode {
    pub peers: Peers,
    pub id: NodeId,
    pub engine: Mutex<mpsc::UnboundedReceiver<(Arc<Remote>, Bytes)>>,
    pub events: Mutex<mpsc::UnboundedReceiver<PeerEvent>>,
}

pub struct Setup {
    pub id: &'static str,
    pub cluster: &'static str,
    pub config: PeerConfig,
    pub tls: Option<Arc<tls::TlsStore>>,
    pub forward: ForwardFn,
    pub replicate: ReplicateFn,
}

pub fn node_id(name: &str) -> NodeId {
    NodeId::new(name).expect("valid")
}

/// A configuration whose keepalive never fires, with a short backoff.
pub fn quiet() -> PeerConfig {
    PeerConfig {
        keepalive_after: Duration::from_secs(3600),
        keepalive_timeout: Duration::from_secs(3600),
        backoff_max: Duration::from_millis(100),
        ..PeerConfig::default()
    }
}

impl Setup {
    pub fn new(id: &'static str) -> Self {
        Self {
            id,
            cluster: CLUSTER,
            config: quiet(),
            tls: None,
            forward: Box::new(|_| std::future::pending().boxed()),
            replicate: Box::new(|_, _| async {}.boxed()),
        }
    }

    pub async fn start(self) -> TestNode {
        let listener = tokio::net::TcpListener::bind(SocketAddr::from(([127, 0, 0, 1], 0))).await.expect("a free port");
        let tls = self.tls.clone().map(|tls| tls.peers());
        self.start_on(listener.into(), tls)
    }

    pub fn start_on(self, listeners: netsy_net::Listeners, tls: Option<tls::PeerTls>) -> TestNode {
        let (engine_send, engine) = mpsc::unbounded_channel();
        let (events_send, events) = mpsc::unbounded_channel();
        let handler =
            TestHandler { engine: engine_send, events: events_send, forward: self.forward, replicate: self.replicate };
        let local = LocalNode {
            cluster_id: self.cluster.to_owned(),
            node_id: node_id(self.id),
            incarnation: Incarnation(7),
            session: Session(u128::from(getrandom::u64().expect("random"))),
        };
        let peers = Peers::start_with(self.config, local, listeners, tls, Arc::new(handler)).expect("an address");
        TestNode { peers, id: node_id(self.id), engine: Mutex::new(engine), events: Mutex::new(events) }
    }
}

impl TestNode {
    pub fn dials(&self, others: &[&TestNode]) {
        self.peers.set_addresses(others.iter().map(|o| (o.id.clone(), o.peers.addr().to_string())));
    }

    pub fn peer(&self, other: &TestNode) -> Peer {
        self.peers.peer(&other.id).expect("it is called")
    }

    /// Waits for the next event for which `pick` returns a value.
    pub async fn event<T>(&self, mut pick: impl FnMut(&PeerEvent) -> Option<T>) -> T {
        let mut events = self.events.lock().await;
        tokio::time::timeout(TIMEOUT, async {
            loop {
                let event = events.recv().await.expect("the node runs");
                if let Some(found) = pick(&event) {
                    return found;
                }
            }
        })
        .await
        .expect("the event came")
    }

    pub async fn up(&self, direction: netsy_peer::Direction) -> Arc<Remote> {
        self.event(|event| match event {
            PeerEvent::Up { remote, direction: d } if *d == direction => Some(remote.clone()),
            _ => None,
        })
        .await
    }

    pub async fn message(&self) -> (Arc<Remote>, Bytes) {
        let mut engine = self.engine.lock().await;
        tokio::time::timeout(TIMEOUT, engine.recv()).await.expect("a message came").expect("the node runs")
    }
}

/// A request with a generous deadline.
pub fn request(path: &str, body: &[u8]) -> Box<ForwardRequest> {
    Box::new(ForwardRequest {
        path: path.to_owned(),
        body: Bytes::copy_from_slice(body),
        deadline: tokio::time::Instant::now() + TIMEOUT,
        client: String::new(),
        require_leader: false,
        token: String::new(),
        trace: HashMap::new(),
    })
}

/// Concatenates the parts of a response.
pub fn whole(outcome: Result<Outcome, CallError>) -> Vec<u8> {
    match outcome {
        Ok(Outcome::Answer { begin, rest }) => [vec![begin], rest].concat().concat(),
        other => panic!("{other:?}"),
    }
}
