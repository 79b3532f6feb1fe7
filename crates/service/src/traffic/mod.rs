//! Accounts for each request on the node that received it: the slow request log, and the table behind `netsy top`.

mod observed;
mod table;

pub(crate) use observed::{Observed, observe_replay};

use crate::rpc::Rpc;
use crate::status::{Code, code_name};
use bytes::Bytes;
use netsy_api::operator::RequestLoad;
use netsy_net::LogRateLimit;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use table::Table;
use tokio::time::Instant;

/// Of a longer key, the log has only the start.
const LOGGED_KEY_BYTES_MAX: usize = 256;

/// What is known about a request. It never includes a value.
#[derive(Clone)]
struct Sample {
    rpc: Rpc,
    /// `None` for a client in this process.
    addr: Option<SocketAddr>,
    user: Option<Arc<str>>,
    started: Instant,
    /// Of a transaction, the first.
    key: Bytes,
    range_end: Bytes,
    request_bytes: usize,
    response_bytes: usize,
    code: Code,
}

impl Sample {
    /// It counts as canceled until it has another outcome.
    fn new(rpc: Rpc, addr: Option<SocketAddr>, started: Instant) -> Self {
        let key = Bytes::new();
        let range_end = Bytes::new();
        let code = Code::Cancelled;
        Self { rpc, addr, user: None, started, key, range_end, request_bytes: 0, response_bytes: 0, code }
    }

    /// The user, who may come from a certificate, or else the IP address.
    fn caller(&self) -> String {
        match (&self.user, self.addr) {
            (Some(user), _) => user.to_string(),
            (None, Some(addr)) => addr.ip().to_canonical().to_string(),
            (None, None) => "embedded".to_owned(),
        }
    }
}

pub(crate) struct Traffic {
    slow_threshold: Duration,
    /// One per RPC, so that many slow writes cannot hide the list that causes them.
    slow_limits: Vec<LogRateLimit>,
    table: Table,
}

impl Traffic {
    /// With a threshold of zero, nothing is logged.
    pub(crate) fn new(slow_threshold: Duration) -> Self {
        let slow_limits = Rpc::ALL.iter().map(|_| LogRateLimit::default()).collect();
        Self { slow_threshold, slow_limits, table: Table::new(Instant::now()) }
    }

    /// The load of the last minute, and the time that it covers.
    pub(crate) fn recent(&self) -> (Duration, Vec<RequestLoad>) {
        self.table.recent(Instant::now())
    }

    fn record(&self, sample: &Sample) {
        if matches!(sample.rpc.service(), "netsy.operator.Operator" | "grpc.health.v1.Health") {
            return;
        }
        let now = Instant::now();
        let waits_for_another_client = matches!(sample.rpc, Rpc::Lock | Rpc::Campaign);
        let took =
            if waits_for_another_client { Duration::ZERO } else { now.saturating_duration_since(sample.started) };
        self.table.add(sample, took, now);
        if let Some(not_logged) = self.admit_to_log(sample.rpc, took) {
            log_slow(sample, took, not_logged);
        }
    }

    /// If the request is to be logged, returns the number of slow ones that were not.
    fn admit_to_log(&self, rpc: Rpc, took: Duration) -> Option<u64> {
        if took <= self.slow_threshold || self.slow_threshold.is_zero() {
            return None;
        }
        self.slow_limits[rpc as usize].allow()
    }
}

#[cold]
fn log_slow(sample: &Sample, took: Duration, not_logged: u64) {
    let text = |key: &[u8]| key[..key.len().min(LOGGED_KEY_BYTES_MAX)].escape_ascii().to_string();
    let key = text(&sample.key[..]);
    let range_end = text(&sample.range_end[..]);
    let caller = sample.caller();
    let addr = sample.addr.map(|addr| addr.to_string()).unwrap_or_default();
    tracing::warn!(
        event = "request_slow",
        method = sample.rpc.method(),
        key = key.as_str(),
        range_end = range_end.as_str(),
        caller = caller.as_str(),
        addr = addr.as_str(),
        request_bytes = sample.request_bytes,
        response_bytes = sample.response_bytes,
        duration_ms = took.as_millis() as u64,
        code = code_name(sample.code),
        not_logged,
        "a request was slow"
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_writes_do_not_use_up_the_log_of_slow_lists() {
        let threshold = Duration::from_millis(300);
        let slow = Duration::from_millis(301);
        let traffic = Traffic::new(threshold);
        assert_eq!(traffic.admit_to_log(Rpc::Range, threshold), None);
        let logged = (0..1_000).filter_map(|_| traffic.admit_to_log(Rpc::Txn, slow)).count();
        assert!((1..100).contains(&logged), "{logged}");
        assert_eq!(traffic.admit_to_log(Rpc::Range, slow), Some(0));
        assert_eq!(Traffic::new(Duration::ZERO).admit_to_log(Rpc::Range, slow), None);
    }
}
