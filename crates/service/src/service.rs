//! The state that all requests of one node share.

use crate::auth::{AuthOptions, Authenticator};
use crate::body::{Body, check_length, framed};
use crate::context::RequestContext;
use crate::deadline::until;
use crate::errors::{self, timed_out};
use crate::forward::FromPeers;
use crate::kv::plan::PlanQueue;
use crate::metrics::Metrics;
use crate::migration::{self, Migrator};
use crate::status::Status;
use crate::traffic::Traffic;
use crate::write_history::{self, WriteHistory};
use bytes::Bytes;
use netsy_net::tls::{EtcdTls, Expiry};
use netsy_node::fair_queue::Gate;
use netsy_node::{Node, trace};
use prost::Message;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

/// For how long after its start a member in etcd mode holds back local reads until it has caught up.
const STARTUP_GRACE: Duration = Duration::from_secs(10);
/// How long a local read waits on a node without data, which may be about to catch up. Its client then tries another node.
const DATA_WAIT: Duration = Duration::from_secs(1);
const CATCH_UP_RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Who may do what.
#[derive(Clone, Default)]
pub struct Options {
    /// Tokens and password hashing.
    pub auth: AuthOptions,
    /// Clients whose certificate has no `netsy://` name may change the cluster, as in etcd.
    pub plain_clients_operate: bool,
    /// Refuse a membership change that would leave no majority of healthy members.
    pub strict_reconfig_check: bool,
}

/// Bounds on requests.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// A larger write is refused.
    pub request_bytes_max: usize,
    /// The server's own deadline.
    pub request_timeout: Duration,
    /// Every client has a certificate, so a forwarded request without one is refused.
    pub require_certificates: bool,
}

/// The etcd API and the operator API of one node.
pub struct Service {
    pub(crate) node: Node,
    pub(crate) metrics: Metrics,
    pub(crate) write_history: WriteHistory,
    pub(crate) request_bytes_max: usize,
    pub(crate) request_timeout: Duration,
    pub(crate) require_certificates: bool,
    pub(crate) plain_clients_operate: bool,
    pub(crate) strict_reconfig_check: bool,
    pub(crate) authenticator: Authenticator,
    /// Admits the writes that wait here while another server executes them.
    pub(crate) forwarding: Arc<Gate>,
    /// One permit per Snapshot call in progress.
    pub(crate) snapshots: Arc<Semaphore>,
    /// Admits one Usage call at a time.
    pub(crate) usage_scan: Semaphore,
    pub(crate) plans: PlanQueue,
    pub(crate) traffic: Arc<Traffic>,
    pub(crate) migrator: Migrator,
    /// The certificates of the client port, in etcd mode. The node knows only those of the peer port.
    client_tls: OnceLock<Arc<EtcdTls>>,
    drain: watch::Receiver<bool>,
    /// Turns true once the node has caught up with its cluster since it started.
    pub(crate) caught_up: watch::Sender<bool>,
    /// The same, for the read path.
    has_caught_up: AtomicBool,
    started: Instant,
    /// For work that must outlive its request.
    pub(crate) this: Weak<Self>,
}

impl Service {
    /// Starts serving the requests that other nodes forward to `node`. `drain` turns true when the server stops.
    /// Must be called once per node, in a Tokio runtime.
    pub fn start(
        node: Node,
        limits: Limits,
        options: Options,
        metrics: Metrics,
        drain: watch::Receiver<bool>,
    ) -> Arc<Self> {
        let traffic = Arc::new(Traffic::new(node.slow_request_threshold()));
        let service = Arc::new_cyclic(|this| Self {
            node,
            metrics,
            write_history: WriteHistory::default(),
            request_bytes_max: limits.request_bytes_max,
            request_timeout: limits.request_timeout,
            require_certificates: limits.require_certificates,
            plain_clients_operate: options.plain_clients_operate,
            strict_reconfig_check: options.strict_reconfig_check,
            authenticator: Authenticator::new(options.auth),
            forwarding: Gate::new(netsy_runtime::memory::PENDING_WRITES.bytes()),
            snapshots: Arc::new(Semaphore::new(crate::snapshot::CONCURRENT_MAX)),
            usage_scan: Semaphore::new(1),
            plans: PlanQueue::default(),
            traffic,
            migrator: Migrator::default(),
            client_tls: OnceLock::new(),
            drain,
            caught_up: watch::Sender::new(false),
            has_caught_up: AtomicBool::new(false),
            started: Instant::now(),
            this: this.clone(),
        });

        service.node.set_forwarded(Arc::new(FromPeers { service: service.clone() }));
        netsy_runtime::spawn(service.clone().catch_up());
        netsy_runtime::spawn(write_history::record(service.this.clone()));
        // The simulator has no etcd.
        if !netsy_runtime::simulation::is_active() {
            netsy_runtime::spawn(migration::run(service.clone()));
        }
        service
    }

    /// The node that it serves.
    pub fn node(&self) -> &Node {
        &self.node
    }

    /// Includes the client port's own certificates in [`Self::certificate_expiry`].
    pub fn set_client_tls(&self, tls: Arc<EtcdTls>) {
        self.client_tls.get_or_init(|| tls);
    }

    /// The earliest expiries of the client port and of the peer port, whose expiries are `of_peers`.
    pub fn certificate_expiry(&self, of_peers: Option<Expiry>) -> Option<Expiry> {
        match (of_peers, self.client_tls.get().map(|tls| tls.expiry())) {
            (Some(peers), Some(clients)) => {
                Some(Expiry { server: peers.server.min(clients.server), ca: peers.ca.min(clients.ca), ..peers })
            }
            (peers, clients) => peers.or(clients),
        }
    }

    /// The request metrics.
    pub fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    /// The server's own deadline for a request.
    pub fn request_timeout(&self) -> Duration {
        self.request_timeout
    }

    /// Whether a Primary is known.
    pub fn has_leader(&self) -> bool {
        self.node.leader_member_id() != 0
    }

    /// Whether the server is stopping.
    pub fn is_draining(&self) -> bool {
        *self.drain.borrow() || self.drain.has_changed().is_err()
    }

    /// Resolves once the server is stopping.
    pub(crate) async fn draining(&self) {
        // An error means that the server is gone.
        let _ = self.drain.clone().wait_for(|&draining| draining).await;
    }

    pub(crate) fn has_caught_up(&self) -> bool {
        self.has_caught_up.load(Ordering::Acquire)
    }

    /// Whether this node started with an empty database, and has not caught up since. Its state would suggest that the
    /// cluster has lost its keys.
    pub(crate) fn lacks_data(&self) -> bool {
        !self.has_caught_up() && self.node.started_blank()
    }

    /// Fails if this node still [lacks data](Self::lacks_data) after a short wait.
    pub(crate) async fn require_data(&self, deadline: Instant) -> Result<(), Status> {
        if !self.lacks_data() {
            return Ok(());
        }

        let mut caught_up = self.caught_up.subscribe();
        let deadline = deadline.min(Instant::now() + DATA_WAIT);
        drop(tokio::time::timeout_at(deadline, caught_up.wait_for(|done| *done)).await);
        if self.lacks_data() { Err(errors::no_data()) } else { Ok(()) }
    }

    /// etcd serves nothing before it has caught up, so its clients do not expect the old revision of a member that has just
    /// started. The wait is bounded, so that a member without a quorum can still be examined.
    pub(crate) async fn await_first_catch_up(&self, deadline: Instant) -> Result<(), Status> {
        if self.node.has_membership() {
            let mut caught_up = self.caught_up.subscribe();
            let grace = tokio::time::timeout_at(self.started + STARTUP_GRACE, caught_up.wait_for(|done| *done));
            drop(until(deadline, timed_out, grace).await?);
        }
        Ok(())
    }

    async fn catch_up(self: Arc<Self>) {
        let caught_up = async {
            while self.node.serving().await.is_err() {
                tokio::time::sleep(CATCH_UP_RETRY_PAUSE).await;
            }
        };
        tokio::select! {
            biased;
            () = caught_up => {
                self.has_caught_up.store(true, Ordering::Release);
                self.caught_up.send_replace(true);
            }
            () = self.draining() => {}
        }
    }

    /// Fails if a migration has copied keys since the node counted `copies`, so that a read may have missed some.
    pub(crate) fn check_not_copied(&self, copies: u32) -> Result<(), Status> {
        migration::check_serves(self.node.migration().as_ref(), copies)
    }

    /// Encodes a read's response whose size was not known in advance, and charges it to the response budget.
    pub(crate) async fn budgeted(&self, cx: &RequestContext, message: impl Message) -> Result<Body, Status> {
        check_length(message.encoded_len())?;
        let bytes = framed(&message);
        drop(message);
        self.budgeted_frame(cx, bytes).await
    }

    /// Like [`budgeted`](Self::budgeted), for a response that is already encoded.
    pub(crate) async fn budgeted_frame(&self, cx: &RequestContext, bytes: Bytes) -> Result<Body, Status> {
        let length = bytes.len();
        let mut reservation = cx.reservation();
        let adopted = self.node.response_budget().adopt(&mut reservation, length);
        until(cx.deadline, timed_out, adopted).await?.map_err(errors::status)?;
        Ok(Body::long(std::iter::once(bytes), length, reservation))
    }
}

/// Runs `work` in a task of its own, where another core can take it. Dropping the future ends the task.
pub async fn in_own_task<T: Send + 'static>(
    work: impl Future<Output = Result<T, Status>> + Send + 'static,
) -> Result<T, Status> {
    let mut tasks = JoinSet::new();
    tasks.spawn(netsy_runtime::schedulable(trace::within(trace::current(), work)));
    match tasks.join_next().await {
        Some(Ok(outcome)) => outcome,
        Some(Err(error)) => match error.try_into_panic() {
            // Propagate the panic to the transport's wrapper around the handler, which counts and logs it.
            Ok(panic) => std::panic::resume_unwind(panic),
            Err(error) => Err(Status::internal(format!("netsy: internal error: {error}"))),
        },
        None => Err(Status::internal("netsy: internal error: a task was lost")),
    }
}
