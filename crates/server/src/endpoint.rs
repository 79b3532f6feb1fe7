//! Where a server listens, and with which TLS.

use crate::transport::connection::ConnectionLimits;
use netsy_net::Address;
use netsy_net::tls::{ClientTls, EtcdTls};
use netsy_service::metrics::Latencies;
use std::sync::Arc;
use std::time::Duration;

/// The certificates of a TLS listener.
#[derive(Clone)]
pub enum Tls {
    /// Mutual TLS with netsy's identities.
    Netsy(ClientTls),
    /// As etcd's flags configure it.
    Etcd(Arc<EtcdTls>),
}

/// Whether a listener uses TLS.
#[derive(Clone)]
pub enum Security {
    /// Never.
    Plain,
    /// Always.
    Tls(Tls),
    /// If the client starts a TLS handshake. On a unix socket, always.
    Either(Tls),
}

/// One listener.
#[derive(Clone)]
pub struct Endpoint {
    /// Where it listens.
    pub address: Address,
    /// Whether it uses TLS.
    pub security: Security,
}

/// All listeners of a server.
#[derive(Clone, Default)]
pub struct Endpoints {
    /// Serve gRPC, and HTTP too if `http` is empty.
    pub clients: Vec<Endpoint>,
    /// Serve the HTTP side of the client port: gateway, version, health checks and metrics.
    pub http: Vec<Endpoint>,
    /// Serve only health checks, metrics and the status page.
    pub metrics: Vec<Endpoint>,
    /// Applies to `clients` and `http`.
    pub http2: Http2Options,
    /// etcd's `--metrics`.
    pub latencies: Latencies,
}

/// etcd's flags for client connections. `None` is etcd's default, and zero switches a limit off.
#[derive(Clone, Copy, Debug, Default)]
pub struct Http2Options {
    /// `--grpc-keepalive-min-time`
    pub client_ping_interval_min: Option<Duration>,
    /// `--grpc-keepalive-interval`
    pub ping_after: Option<Duration>,
    /// `--grpc-keepalive-timeout`
    pub ping_timeout: Option<Duration>,
    /// `--max-concurrent-streams`
    pub streams_max: Option<u32>,
}

impl Http2Options {
    pub(crate) fn limits(&self) -> ConnectionLimits {
        const NEVER: Duration = Duration::from_secs(365 * 86_400);
        let usual = ConnectionLimits::default();
        let after = self.ping_after.unwrap_or(usual.ping_after);
        let timeout = self.ping_timeout.unwrap_or(usual.ping_timeout);
        ConnectionLimits {
            client_ping_interval_min: self
                .client_ping_interval_min
                .unwrap_or(usual.client_ping_interval_min)
                .min(NEVER),
            ping_after: if after.is_zero() || timeout.is_zero() { NEVER } else { after.min(NEVER) },
            ping_timeout: if timeout.is_zero() { NEVER } else { timeout.min(NEVER) },
            streams_max: self
                .streams_max
                .filter(|max| *max > 0)
                .map_or(usual.streams_max, |max| max.min(usual.streams_max)),
            ..usual
        }
    }
}
