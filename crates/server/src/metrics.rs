//! Connection metrics, in the same registry as the request metrics.

use netsy_service::metrics::{Latencies, counter, register};
use prometheus::{IntCounter, IntGauge};
use std::ops::Deref;

/// All metrics of one server.
#[derive(Clone)]
pub(crate) struct Metrics {
    requests: netsy_service::metrics::Metrics,
    traffic: Traffic,
    connections: ConnectionGauge,
    health_traffic: Traffic,
    health_connections: ConnectionGauge,
}

impl Deref for Metrics {
    type Target = netsy_service::metrics::Metrics;

    fn deref(&self) -> &Self::Target {
        &self.requests
    }
}

impl Metrics {
    pub(crate) fn new() -> Result<Self, prometheus::Error> {
        Self::with_latencies(Latencies::default())
    }

    pub(crate) fn with_latencies(latencies: Latencies) -> Result<Self, prometheus::Error> {
        let requests = netsy_service::metrics::Metrics::with_latencies(latencies)?;
        let registry = requests.registry();

        let traffic = Traffic {
            sent: counter(registry, "etcd_network_client_grpc_sent_bytes_total", "Bytes sent to clients.")?,
            received: counter(
                registry,
                "etcd_network_client_grpc_received_bytes_total",
                "Bytes received from clients.",
            )?,
        };
        let connections = ConnectionGauge {
            open: register(registry, IntGauge::new("netsy_client_connections", "Open client connections.")?)?,
            accepted: counter(registry, "netsy_client_connections_accepted_total", "Client connections accepted.")?,
            refused: counter(
                registry,
                "netsy_client_connections_refused_total",
                "Client connections closed at once because too many were open.",
            )?,
        };

        // The health port has its own unregistered counters, so that it does not add to the client metrics.
        let health_traffic = Traffic {
            sent: IntCounter::new("health_sent", "Bytes sent.")?,
            received: IntCounter::new("health_received", "Bytes received.")?,
        };
        let health_connections = ConnectionGauge {
            open: IntGauge::new("health_connections", "Open connections.")?,
            accepted: IntCounter::new("health_accepted", "Connections accepted.")?,
            refused: IntCounter::new("health_refused", "Connections refused.")?,
        };

        Ok(Self { requests, traffic, connections, health_traffic, health_connections })
    }

    pub(crate) fn traffic(&self) -> Traffic {
        self.traffic.clone()
    }

    pub(crate) fn connections(&self) -> ConnectionGauge {
        self.connections.clone()
    }

    /// The health port's traffic. It is counted separately and not exported, so that scrapes do not look like client
    /// load.
    pub(crate) fn health_traffic(&self) -> Traffic {
        self.health_traffic.clone()
    }

    /// See [`Self::health_traffic`].
    pub(crate) fn health_connections(&self) -> ConnectionGauge {
        self.health_connections.clone()
    }
}

/// Counts the bytes of client connections.
#[derive(Clone)]
pub(crate) struct Traffic {
    sent: IntCounter,
    received: IntCounter,
}

impl Traffic {
    pub(crate) fn sent(&self, bytes: usize) {
        self.sent.inc_by(bytes as u64);
    }

    pub(crate) fn received(&self, bytes: usize) {
        self.received.inc_by(bytes as u64);
    }
}

/// Counts client connections.
#[derive(Clone)]
pub(crate) struct ConnectionGauge {
    open: IntGauge,
    accepted: IntCounter,
    refused: IntCounter,
}

impl ConnectionGauge {
    /// Counts a connection as open until the guard is dropped.
    pub(crate) fn open(&self) -> OpenConnection {
        self.open.inc();
        self.accepted.inc();
        OpenConnection(self.open.clone())
    }

    pub(crate) fn refused(&self) {
        self.refused.inc();
    }
}

/// An open connection.
pub(crate) struct OpenConnection(IntGauge);

impl Drop for OpenConnection {
    fn drop(&mut self) {
        self.0.dec();
    }
}
