//! The metrics of each procedure, under the names that gRPC servers use.

use super::exposition::Page;
use netsy_service::metrics::{CallMetrics, Metrics};
use netsy_service::rpc::Rpc;
use netsy_service::status::{Code, code_name};
use prometheus::core::Metric;
use prometheus::proto::MetricType;
use std::sync::atomic::{AtomicU64, Ordering};

pub(super) fn add(metrics: &Metrics, page: &mut Page) {
    let calls = || Rpc::ALL.iter().map(|&rpc| (labels(rpc), metrics.call(rpc)));
    let mut counter = |name, help, of: fn(&CallMetrics) -> &AtomicU64| {
        page.head(MetricType::COUNTER, name, help);
        for (labels, call) in calls() {
            page.sample(&labels, of(call).load(Ordering::Relaxed));
        }
    };
    counter("grpc_server_started_total", "RPCs started.", |call| &call.started);
    counter("grpc_server_msg_received_total", "Messages received from clients.", |call| &call.received);
    counter("grpc_server_msg_sent_total", "Messages sent to clients.", |call| &call.sent);

    // As in etcd, every code has a series from the start: `rate()` misses the value with which a series first appears.
    page.head(MetricType::COUNTER, "grpc_server_handled_total", "RPCs completed, by status code.");
    for ([method, service, flow], call) in calls() {
        for (code, count) in (0..).zip(&call.handled) {
            let code = ("grpc_code", code_name(Code::from_i32(code)));
            page.sample(&[code, method, service, flow], count.load(Ordering::Relaxed));
        }
    }

    let mut timed = calls().filter_map(|(labels, call)| Some((labels, call.seconds.as_ref()?))).peekable();
    if timed.peek().is_some() {
        page.head(MetricType::HISTOGRAM, "grpc_server_handling_seconds", "RPC latency.");
    }
    for (labels, seconds) in timed {
        page.buckets_of(&labels, seconds.metric().get_histogram());
    }
}

/// In etcd's order, which scripts that search the page rely on.
fn labels(rpc: Rpc) -> [(&'static str, &'static str); 3] {
    [("grpc_method", rpc.method()), ("grpc_service", rpc.service()), ("grpc_type", rpc.flow().label())]
}
