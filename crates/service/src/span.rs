//! The tracing span of a call, following OpenTelemetry's conventions for gRPC.

use crate::rpc::Rpc;
use crate::status::Code;
use http::HeaderMap;
use netsy_api::ids::NodeId;
use netsy_node::trace::{self, Extractor, Span};
use std::collections::HashMap;

struct Headers<'a>(&'a HeaderMap);

impl Extractor for Headers<'_> {
    fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name)?.to_str().ok()
    }

    fn keys(&self) -> Vec<&str> {
        self.0.keys().map(http::HeaderName::as_str).collect()
    }
}

/// Starts the span of a client's call, if it is traced. Health checks and long-lived streams never are.
pub fn begin(rpc: Rpc, headers: &HeaderMap) -> Option<Span> {
    let untraced = matches!(rpc, Rpc::Watch | Rpc::Observe | Rpc::LeaseKeepAlive | Rpc::HealthCheck | Rpc::HealthWatch);
    if !trace::is_on() || untraced { None } else { of_method(rpc, &Headers(headers)) }
}

/// Starts the span of a request that `node` forwarded, if that node is tracing it.
pub fn begin_forwarded(rpc: Rpc, node: &NodeId, headers: &HashMap<String, String>) -> Option<Span> {
    if headers.is_empty() {
        return None;
    }
    let span = of_method(rpc, headers)?;
    span.set("netsy.passed_on_by", node.as_str().to_owned());
    Some(span)
}

fn of_method(rpc: Rpc, headers: &dyn Extractor) -> Option<Span> {
    let method = rpc.path().trim_start_matches('/');
    let span = trace::begin(method, headers)?;
    span.set("rpc.system.name", "grpc");
    span.set("rpc.method", method);
    Some(span)
}

/// Records the call's status code.
pub fn record_status(span: Option<&Span>, code: Code) {
    let Some(span) = span else { return };
    let name = name(code);
    span.set("rpc.response.status_code", name.clone());
    // Client errors do not mark the server's span as failed.
    if matches!(
        code,
        Code::Unknown
            | Code::DeadlineExceeded
            | Code::Unimplemented
            | Code::Internal
            | Code::Unavailable
            | Code::DataLoss
    ) {
        span.set("error.type", name);
        span.failed();
    }
}

/// The code's name in gRPC's specification, such as `DEADLINE_EXCEEDED`.
fn name(code: Code) -> String {
    let mut name = String::new();
    for letter in format!("{code:?}").chars() {
        if letter.is_ascii_uppercase() && !name.is_empty() {
            name.push('_');
        }
        name.push(letter.to_ascii_uppercase());
    }
    name
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_are_written_as_in_grpcs_specification() {
        for (code, known) in [(Code::Ok, "OK"), (Code::Cancelled, "CANCELLED"), (Code::DataLoss, "DATA_LOSS")] {
            assert_eq!(name(code), known);
        }
    }
}
