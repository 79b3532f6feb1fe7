//! The server's entry point: listeners, limits and graceful shutdown.

use crate::gateway::GatewayOptions;
use crate::grpc::call::CallLimits;
use crate::health_port::{self, HealthPort};
use crate::metrics::Metrics;
use crate::site::Site;
use crate::sockets::Sockets;
use crate::split::Half;
use crate::transport::Routes;
use crate::transport::connection::ConnectionLimits;
use crate::transport::handshake::Handshake;
use crate::transport::listener::Listening;
use crate::transport::request_budget::RequestBudget;
use netsy_net::{Address, ListenError, Listeners};
use netsy_node::Node;
use netsy_node::open_files::ConnectionCaps;
use netsy_service::{Client, Limits, Options, Service};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use thiserror::Error;
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// How far a gRPC message may exceed the request size limit. The value is etcd's.
const MESSAGE_OVERHEAD_BYTES: usize = 512 << 10;
/// Separate HTTP listeners get this fraction of the connections, so that the total stays within the limit.
const HTTP_SHARE_DIVISOR: usize = 4;

/// The server's settings. The binary parses the configuration file and applies its defaults.
#[derive(Clone, Debug)]
pub struct ServerConfig {
    /// `limits.request_bytes_max`: larger writes are rejected.
    pub request_bytes_max: usize,
    /// How long a request may take.
    pub request_timeout: Duration,
    /// The limit on open client connections, which a low open-file limit reduces.
    ///
    /// At the limit, a new connection evicts one that has not finished its handshake, or else is closed immediately.
    pub connections_max: usize,
    /// How long a graceful stop waits before it closes the remaining connections.
    pub drain_timeout: Duration,
}

impl Default for ServerConfig {
    fn default() -> Self {
        Self {
            request_bytes_max: 3 << 19,
            // etcd's default: 5 s plus two election timeouts.
            request_timeout: Duration::from_secs(7),
            connections_max: 20_000,
            drain_timeout: Duration::from_secs(30),
        }
    }
}

/// Why the server failed to start.
#[derive(Debug, Error)]
pub enum ServerError {
    /// An address could not be bound.
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// Two metrics have the same name, which is a bug.
    #[error("metrics: {0}")]
    Metrics(#[from] prometheus::Error),
}

/// A running server. Dropping it does not stop it: [`Server::stop`] does.
pub struct Server {
    client: Client,
    drain: watch::Sender<bool>,
    client_addr: SocketAddr,
    health_addr: Option<SocketAddr>,
    tasks: Vec<JoinHandle<()>>,
}

impl Server {
    /// Serves on any number of listeners, each with the TLS of its [`Endpoint`](crate::Endpoint).
    pub fn serve(
        config: ServerConfig,
        node: Node,
        sockets: Sockets,
        options: Options,
        gateway: GatewayOptions,
    ) -> Result<Self, ServerError> {
        let handshake = sockets.clients.handshake();
        let require_certificates = handshake.identifies() && sockets.http.handshake().identifies();
        let Sockets { clients, http, metrics: probes, http2, latencies } = sockets;

        let metrics = Metrics::with_latencies(latencies)?;
        let (drain, draining) = watch::channel(false);
        let ServerConfig { request_bytes_max, request_timeout, connections_max, drain_timeout } = config;
        let limits = Limits { request_bytes_max, request_timeout, require_certificates };
        let service = Service::start(node, limits, options, (*metrics).clone(), draining.clone());
        if let Some(tls) = clients.etcd_tls().or_else(|| http.etcd_tls()) {
            service.set_client_tls(tls);
        }
        let client = Client::new(service.clone());
        let limits = CallLimits { message_bytes_max: request_bytes_max.saturating_add(MESSAGE_OVERHEAD_BYTES) };
        let site = Arc::new(Site {
            service: service.clone(),
            metrics: metrics.clone(),
            limits,
            gateway,
            requests: Arc::new(RequestBudget::for_messages(limits.message_bytes_max)),
        });
        let client_addr = clients.first_addr().unwrap_or(Address::UNIX);
        let health_addr = probes.first_addr();

        let listening = health_port::listening(HealthPort(service), probes.handshake(), &metrics);
        let mut tasks = vec![tokio::spawn(listening.run(probes.listeners, draining.clone(), drain_timeout))];
        let spawner = ClientListeners { metrics, draining, drain_timeout, limits: http2.limits() };
        let connections_max = client_connections_max(connections_max);
        if http.first_addr().is_none() {
            tasks.push(spawner.spawn(site, handshake, clients.listeners, connections_max));
        } else {
            let grpc_half = Arc::new(Half { site: site.clone(), serves_grpc: true });
            let http_half = Arc::new(Half { site, serves_grpc: false });
            let http_max = connections_max / HTTP_SHARE_DIVISOR;
            tasks.push(spawner.spawn(grpc_half, handshake, clients.listeners, connections_max - http_max));
            tasks.push(spawner.spawn(http_half, http.handshake(), http.listeners, http_max));
        }
        Ok(Self { client, drain, client_addr, health_addr, tasks })
    }

    /// A client that calls this server without a socket.
    pub fn client(&self) -> Client {
        self.client.clone()
    }

    /// Where clients are served: the first listener, or [`Address::UNIX`] if that is a unix socket.
    pub fn client_addr(&self) -> SocketAddr {
        self.client_addr
    }

    /// Where probes and scrapers are served.
    pub fn health_addr(&self) -> Option<SocketAddr> {
        self.health_addr
    }

    /// Stops gracefully: accepts no new connections, ends long-lived streams, and lets running calls finish within
    /// `drain_timeout`. The caller stops the node afterwards.
    pub async fn stop(self) {
        self.drain.send_replace(true);
        for task in self.tasks {
            join(task).await;
        }
    }
}

/// What the accept loops of the client listeners share.
struct ClientListeners {
    metrics: Metrics,
    draining: watch::Receiver<bool>,
    drain_timeout: Duration,
    limits: ConnectionLimits,
}

impl ClientListeners {
    fn spawn(
        &self,
        routes: Arc<impl Routes>,
        acceptor: impl Handshake,
        listeners: Listeners,
        connections_max: usize,
    ) -> JoinHandle<()> {
        let listening = Listening {
            routes,
            acceptor,
            limits: self.limits.clone(),
            connections_max,
            always_evictable: false,
            closes_socket: true,
            traffic: self.metrics.traffic(),
            connections: self.metrics.connections(),
        };
        tokio::spawn(listening.run(listeners, self.draining.clone(), self.drain_timeout))
    }
}

/// Waits for an accept loop to finish.
pub(crate) async fn join(task: JoinHandle<()>) {
    if let Err(error) = task.await {
        tracing::error!(event = "listener_failed", panicked = error.is_panic(), "a listener task failed");
    }
}

fn client_connections_max(configured: usize) -> usize {
    let caps = ConnectionCaps::current();
    if caps.clients < configured {
        tracing::info!(
            event = "connections_limited",
            open_files = caps.open_files,
            connections_max = caps.clients,
            "the open-file limit restricts client connections; raise the hard limit (ulimit -Hn) to allow more"
        );
    }
    configured.min(caps.clients)
}
