//! Records every client operation with its times and outcome.

use crate::connection::connect;
use netsy_harness::Client;
use netsy_harness::NodeView;
use netsy_harness::record::{outcome_of, send};
use netsy_history::{Op, Outcome, Request};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tonic::Status;

/// All times are in microseconds.
pub const UNITS_PER_SECOND: u64 = 1_000_000;

/// How often paused clients check whether to resume.
const REST: Duration = Duration::from_millis(50);

/// What all clients of a run share.
pub struct Shared {
    start: Instant,
    /// The nodes.
    pub nodes: Vec<NodeView>,
    /// The members of an etcd that is being left. Their numbers follow those of `nodes`.
    source: Vec<NodeView>,
    /// The numbers of the servers that get requests.
    pub targets: Mutex<Range<usize>>,
    ops: Mutex<Vec<Op>>,
    /// The source of unique numbers for values and leases.
    pub number: AtomicU64,
    /// The highest revision that any client has observed.
    pub revision: AtomicI64,
    /// The highest revision that a watcher of all keys has recorded.
    pub logged: AtomicI64,
    /// Successful writes so far.
    pub acknowledged: AtomicU64,
    /// The latest send time of any acknowledged write.
    acknowledged_sent: AtomicU64,
    /// Set to stop all clients between two operations.
    pub stop: AtomicBool,
    /// Set to pause all clients between two operations.
    pub paused: AtomicBool,
    /// The errors of requests with an unknown outcome, with counts.
    unknown: Mutex<BTreeMap<String, u64>>,
}

impl Shared {
    #[cfg(test)]
    pub fn new(nodes: Vec<NodeView>) -> Arc<Self> {
        Self::with_source(nodes, Vec::new())
    }

    /// The state of a run that starts now. If `source` has members, requests go only to them at first.
    pub fn with_source(nodes: Vec<NodeView>, source: Vec<NodeView>) -> Arc<Self> {
        let first = if source.is_empty() { 0 } else { nodes.len() };
        Arc::new(Self {
            start: Instant::now(),
            targets: Mutex::new(first..nodes.len() + source.len()),
            source,
            nodes,
            ops: Mutex::default(),
            number: AtomicU64::new(1),
            revision: AtomicI64::new(1),
            logged: AtomicI64::new(1),
            acknowledged: AtomicU64::new(0),
            acknowledged_sent: AtomicU64::new(0),
            stop: AtomicBool::new(false),
            paused: AtomicBool::new(false),
            unknown: Mutex::default(),
        })
    }

    fn server(&self, number: usize) -> &NodeView {
        self.nodes.get(number).unwrap_or_else(|| &self.source[number - self.nodes.len()])
    }

    /// The time since the run started.
    pub fn now(&self) -> u64 {
        self.start.elapsed().as_micros() as u64
    }

    /// Takes all operations recorded so far.
    pub fn take(&self) -> Vec<Op> {
        std::mem::take(&mut self.ops.lock())
    }

    /// Notes the acknowledgment of a write that was sent at `sent`.
    pub fn acknowledge(&self, sent: u64) {
        self.acknowledged.fetch_add(1, Ordering::SeqCst);
        self.acknowledged_sent.fetch_max(sent, Ordering::SeqCst);
    }

    /// Whether a write sent at or after `at` has been acknowledged.
    pub fn serves_since(&self, at: u64) -> bool {
        self.acknowledged_sent.load(Ordering::SeqCst) >= at
    }

    /// Records an operation.
    pub fn add(&self, op: Op) {
        self.ops.lock().push(op);
    }

    /// Takes the errors of requests with an unknown outcome, most frequent first.
    pub fn take_unknown_errors(&self) -> Vec<(String, u64)> {
        let mut errors: Vec<(String, u64)> = std::mem::take(&mut *self.unknown.lock()).into_iter().collect();
        errors.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
        errors
    }

    /// A number that is unique in the run.
    pub fn next(&self) -> u64 {
        self.number.fetch_add(1, Ordering::SeqCst)
    }

    fn stopped(&self) -> bool {
        self.stop.load(Ordering::SeqCst)
    }
}

/// One client with a connection to each node.
pub struct Recorder {
    /// The run's shared state.
    pub shared: Arc<Shared>,
    number: u32,
    connections: Vec<Option<Client>>,
    timeout: Duration,
}

impl Recorder {
    /// A client that connects on first use.
    pub fn new(shared: Arc<Shared>, number: u32, timeout: Duration) -> Self {
        let connections = vec![None; shared.nodes.len() + shared.source.len()];
        Self { shared, number, connections, timeout }
    }

    /// Whether this client must stop.
    pub fn stopped(&self) -> bool {
        self.shared.stopped()
    }

    /// Waits while clients are paused. Returns false if this client must stop.
    pub async fn await_resume(&self) -> bool {
        while self.shared.paused.load(Ordering::SeqCst) && !self.stopped() {
            tokio::time::sleep(REST).await;
        }
        !self.stopped()
    }

    async fn connection(&mut self, node: usize) -> Option<Client> {
        if self.connections[node].is_none() {
            self.connections[node] = connect(self.shared.server(node).address).await.ok();
        }
        self.connections[node].clone()
    }

    /// Sends a request to a node and records it. Returns `None` if it was not sent, for lack of a connection.
    pub async fn request(&mut self, node: usize, request: Request) -> Option<Outcome> {
        let client = self.connection(node).await?;
        let life = &self.shared.server(node).starts;
        let (life_before, invoked) = (life.load(Ordering::SeqCst), self.shared.now());
        let response = tokio::time::timeout(self.timeout, send(&client, &request)).await;
        let (returned, life_after) = (self.shared.now(), life.load(Ordering::SeqCst));
        let (outcome, error) = match response {
            Ok(Ok(done)) => (Outcome::Done(done), String::new()),
            Ok(Err(status)) if was_not_sent(&status) => {
                self.connections[node] = None;
                return None;
            }
            Ok(Err(status)) => (outcome_of(&status), describe_error(&status)),
            Err(_) => (Outcome::Unknown, format!("no answer within {:?}", self.timeout)),
        };
        if outcome == Outcome::Unknown {
            self.connections[node] = None;
            *self.shared.unknown.lock().entry(error).or_default() += 1;
        }
        // A response that overlaps a restart may come from either process, so it gets a session of its own and is
        // exempt from the per-node ordering check.
        let session = if life_before == life_after { life_before } else { (1 << 32) + self.shared.next() };
        let op = Op { client: self.number, node: node as u32 + 1, session, invoked, returned, request, outcome };
        if let Some(done) = op.done() {
            self.shared.revision.fetch_max(done.revision, Ordering::SeqCst);
            if op.wrote() {
                self.shared.acknowledge(op.invoked);
            }
        }
        let outcome = op.outcome.clone();
        self.shared.add(op);
        Some(outcome)
    }
}

/// Whether the request certainly never reached a server's handler, so that it may be retried elsewhere.
///
/// Either there was no connection, or the server refused the stream or excluded it from a graceful GOAWAY.
pub fn was_not_sent(status: &Status) -> bool {
    let (mut cause, mut connected) = (std::error::Error::source(status), false);
    while let Some(error) = cause {
        // A bare timeout comes from the connector. One on an established connection is wrapped in a hyper error.
        let too_late = |error: &std::io::Error| error.kind() == std::io::ErrorKind::TimedOut;
        if !connected && error.downcast_ref().is_some_and(too_late) {
            return true;
        }
        connected |= error.is::<hyper::Error>();
        if error.downcast_ref::<tonic::ConnectError>().is_some() {
            return true;
        }
        if error.downcast_ref::<hyper::Error>().is_some_and(hyper::Error::is_canceled) {
            return true;
        }
        if let Some(error) = error.downcast_ref::<h2::Error>() {
            let refused = error.is_reset() && error.reason() == Some(h2::Reason::REFUSED_STREAM);
            return refused || error.is_go_away() && error.is_remote() && error.reason() == Some(h2::Reason::NO_ERROR);
        }
        cause = error.source();
    }
    false
}

fn describe_error(status: &Status) -> String {
    // A status that the node sent has no source error.
    match std::error::Error::source(status) {
        Some(_) => format!("connection lost: {}", status.message()),
        None => format!("{:?}: {}", status.code(), status.message()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper_util::rt::TokioIo;
    use tokio::net::TcpStream;
    use tonic::transport::Endpoint;

    #[tokio::test]
    async fn a_connect_timeout_means_that_nothing_was_sent() {
        let never = |_: http::Uri| std::future::pending::<std::io::Result<TokioIo<TcpStream>>>();
        let endpoint = Endpoint::from_static("http://nowhere").connect_timeout(Duration::from_millis(10));
        let client = Client::over(endpoint.connect_with_connector_lazy(tower::service_fn(never)));
        let status = client.try_get("k").await.expect_err("nobody answers");
        assert!(was_not_sent(&status), "{status:?}");
    }
}
