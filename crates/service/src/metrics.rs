//! Request metrics, and the registry to which the transports add their own.

use crate::rpc::{Flow, Rpc};
use crate::status::Code;
use netsy_node::Node;
use prometheus::core::{Collector, Metric};
use prometheus::{Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, Opts, Registry};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::time::Instant;

/// Upper bounds of the handling-time buckets, seconds.
const SECONDS: &[f64] =
    &[0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// etcd's buckets of `etcd_server_request_duration_seconds`.
pub const REQUEST_SECONDS: [f64; 14] =
    [0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.024, 2.048, 4.096, 8.192];

/// The request types in etcd's request duration metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum RequestType {
    Range,
    ReadonlyTxn,
    Put,
    DeleteRange,
    Txn,
    Compaction,
    LeaseGrant,
    LeaseRevoke,
    Alarm,
}

impl RequestType {
    /// Indexed by discriminant.
    const LABELS: [&str; 9] =
        ["Range", "ReadonlyTxn", "Put", "DeleteRange", "Txn", "Compaction", "LeaseGrant", "LeaseRevoke", "Alarm"];

    /// The request type of `rpc`, if it is a write.
    pub(crate) fn of_write(rpc: Rpc) -> Option<Self> {
        Some(match rpc {
            Rpc::Put => Self::Put,
            Rpc::DeleteRange => Self::DeleteRange,
            Rpc::Txn => Self::Txn,
            Rpc::Compact => Self::Compaction,
            Rpc::LeaseGrant => Self::LeaseGrant,
            Rpc::LeaseRevoke => Self::LeaseRevoke,
            Rpc::Alarm => Self::Alarm,
            _ => return None,
        })
    }
}

/// The procedures that `grpc_server_handling_seconds` covers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Latencies {
    /// etcd's `--metrics=basic`.
    None,
    /// All but Lock and Campaign. They wait for another client, which etcd's alerts would take for a slow server.
    #[default]
    WithoutWaits,
    /// etcd's `--metrics=extensive`.
    All,
}

impl Latencies {
    fn covers(self, rpc: Rpc) -> bool {
        match self {
            Self::None => false,
            Self::WithoutWaits => !matches!(rpc, Rpc::Lock | Rpc::Campaign),
            Self::All => true,
        }
    }
}

/// The request metrics and their registry.
#[derive(Clone)]
pub struct Metrics(Arc<Inner>);

struct Inner {
    registry: Registry,
    calls: Vec<CallMetrics>,
    requests: HistogramVec,
    /// Indexed by success (failures first) and request type. As in etcd, each series is created on first use.
    requests_of: [[OnceLock<Histogram>; RequestType::LABELS.len()]; 2],
    panics: IntCounter,
    client_api_versions: IntCounterVec,
    /// Requests that declare no version: first the unary ones.
    unversioned: [OnceLock<IntCounter>; 2],
    /// First those that failed.
    health_checks: [IntCounter; 2],
}

/// The counters of one procedure. They are too many for the registry, so a scrape reads them itself.
#[derive(Default)]
pub struct CallMetrics {
    pub started: AtomicU64,
    /// By status code.
    pub handled: [AtomicU64; 17],
    pub seconds: Option<Histogram>,
    pub received: AtomicU64,
    pub sent: AtomicU64,
}

impl Metrics {
    /// Registers everything with a registry of its own.
    pub fn new() -> Result<Self, prometheus::Error> {
        Self::with_latencies(Latencies::default())
    }

    pub fn registry(&self) -> &Registry {
        &self.0.registry
    }

    pub fn started(&self, rpc: Rpc) {
        self.call(rpc).started.fetch_add(1, Ordering::Relaxed);
    }

    pub fn received(&self, rpc: Rpc) {
        self.call(rpc).received.fetch_add(1, Ordering::Relaxed);
    }

    pub fn sent(&self, rpc: Rpc) {
        self.call(rpc).sent.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts several messages at once.
    pub fn exchanged(&self, rpc: Rpc, received: u64, sent: u64) {
        if received > 0 {
            self.call(rpc).received.fetch_add(received, Ordering::Relaxed);
        }
        if sent > 0 {
            self.call(rpc).sent.fetch_add(sent, Ordering::Relaxed);
        }
    }

    pub fn handled(&self, rpc: Rpc, code: Code, took: Duration) {
        let call = self.call(rpc);
        call.handled[code as usize].fetch_add(1, Ordering::Relaxed);
        if let Some(seconds) = &call.seconds {
            seconds.observe(took.as_secs_f64());
        }
    }

    /// The latencies of the completed key writes that clients sent to this node.
    pub fn writes(&self) -> WriteTimes {
        let mut times = WriteTimes::default();
        for what in [RequestType::Put, RequestType::DeleteRange, RequestType::Txn] {
            let Some(answered) = self.0.requests_of[1][what as usize].get() else { continue };
            let answered = answered.metric();
            let answered = answered.get_histogram();
            times.count += answered.get_sample_count();
            times.seconds += answered.get_sample_sum();
            for (within, bucket) in times.within.iter_mut().zip(answered.get_bucket()) {
                *within += bucket.cumulative_count();
            }
        }
        times
    }

    /// Starts timing a request that arrived at `started`.
    pub(crate) fn request(&self, what: RequestType, started: Instant) -> Timing<'_> {
        Timing { metrics: self, what, started, success: Some(false), node: None }
    }

    /// Like [`Self::request`] for a read, which etcd also counts among the slow applies.
    pub(crate) fn read<'a>(&'a self, what: RequestType, started: Instant, node: &'a Node) -> Timing<'a> {
        Timing { metrics: self, what, started, success: Some(false), node: Some(node) }
    }

    pub fn panicked(&self) {
        self.0.panics.inc();
    }

    /// `version` must come from a small set, as each value creates a permanent series.
    pub fn client_api_version(&self, flow: &str, version: &str) {
        self.0.client_api_versions.with_label_values(&[flow, version]).inc();
    }

    pub fn call(&self, rpc: Rpc) -> &CallMetrics {
        &self.0.calls[rpc as usize]
    }
}

impl Metrics {
    pub fn with_latencies(latencies: Latencies) -> Result<Self, prometheus::Error> {
        let registry = Registry::new();
        let requests = register(
            &registry,
            HistogramVec::new(
                HistogramOpts::new("etcd_server_request_duration_seconds", "Request latency, by request type.")
                    .buckets(REQUEST_SECONDS.to_vec()),
                &["type", "success"],
            )?,
        )?;

        let mut calls = Vec::new();
        for &rpc in Rpc::ALL.iter() {
            let options = HistogramOpts::new("seconds", "RPC latency.").buckets(SECONDS.to_vec());
            let seconds = latencies.covers(rpc).then(|| Histogram::with_opts(options)).transpose()?;
            calls.push(CallMetrics { seconds, ..CallMetrics::default() });
        }

        let panics = counter(&registry, "netsy_handler_panics_total", "Requests that panicked, which is a bug.")?;
        let client_api_versions = counters(
            &registry,
            "etcd_server_client_requests_total",
            "Requests by the client's declared API version.",
            &["type", "client_api_version"],
        )?;
        let health_checks = [
            counter(&registry, "etcd_server_health_failures", "Requests to /health that reported a failure.")?,
            counter(&registry, "etcd_server_health_success", "Requests to /health that reported a healthy node.")?,
        ];

        Ok(Self(Arc::new(Inner {
            registry,
            calls,
            requests,
            requests_of: Default::default(),
            panics,
            client_api_versions,
            unversioned: Default::default(),
            health_checks,
        })))
    }

    /// Counts a call as started. It counts as canceled if the result is dropped before it has ended.
    pub fn begin(&self, rpc: Rpc, started: Instant) -> OpenCall<'_> {
        self.started(rpc);
        OpenCall { metrics: self, rpc, started, code: Code::Cancelled }
    }

    /// Counts a request under the API version that it declares, if any.
    pub fn client_request(&self, flow: Flow, version: Option<&str>) {
        let is_stream = flow != Flow::Unary;
        let label = if is_stream { "stream" } else { "unary" };
        match version {
            Some(version) => self.client_api_version(label, version),
            None => self.0.unversioned[usize::from(is_stream)]
                .get_or_init(|| self.0.client_api_versions.with_label_values(&[label, "unknown"]))
                .inc(),
        }
    }

    pub fn health_checked(&self, healthy: bool) {
        self.0.health_checks[usize::from(healthy)].inc();
    }
}

/// A call in progress. The transport drops it with the connection.
pub struct OpenCall<'a> {
    metrics: &'a Metrics,
    rpc: Rpc,
    started: Instant,
    code: Code,
}

impl OpenCall<'_> {
    pub fn ended(mut self, code: Code) {
        self.code = code;
    }
}

impl Drop for OpenCall<'_> {
    fn drop(&mut self) {
        self.metrics.handled(self.rpc, self.code, self.started.elapsed());
    }
}

/// Write latencies, from arrival to response.
#[derive(Clone, Default)]
pub struct WriteTimes {
    pub count: u64,
    /// The sum of the latencies.
    pub seconds: f64,
    /// How many took at most each of [`REQUEST_SECONDS`].
    pub within: [u64; REQUEST_SECONDS.len()],
}

/// Times a request until its response. Dropping it counts the request as failed.
pub(crate) struct Timing<'a> {
    metrics: &'a Metrics,
    what: RequestType,
    started: Instant,
    success: Option<bool>,
    /// Set for a read.
    node: Option<&'a Node>,
}

impl Timing<'_> {
    pub(crate) fn ended(mut self, success: bool) {
        self.success = Some(success);
    }

    /// Discards the measurement, because the request is counted elsewhere.
    pub(crate) fn forget(mut self) {
        self.success = None;
    }
}

impl Drop for Timing<'_> {
    fn drop(&mut self) {
        let Some(success) = self.success else { return };
        let Inner { requests, requests_of, .. } = &*self.metrics.0;
        let histogram = requests_of[usize::from(success)][self.what as usize].get_or_init(|| {
            requests
                .with_label_values(&[RequestType::LABELS[self.what as usize], if success { "true" } else { "false" }])
        });
        let took = self.started.elapsed();
        histogram.observe(took.as_secs_f64());
        if let Some(node) = self.node {
            node.metrics().etcd.applied(took);
        }
    }
}

/// Registers `collector` and returns it.
pub fn register<C: Collector + Clone + 'static>(registry: &Registry, collector: C) -> Result<C, prometheus::Error> {
    registry.register(Box::new(collector.clone()))?;
    Ok(collector)
}

/// Registers a new counter.
pub fn counter(registry: &Registry, name: &str, help: &str) -> Result<IntCounter, prometheus::Error> {
    register(registry, IntCounter::new(name, help)?)
}

fn counters(registry: &Registry, name: &str, help: &str, labels: &[&str]) -> Result<IntCounterVec, prometheus::Error> {
    register(registry, IntCounterVec::new(Opts::new(name, help), labels)?)
}
