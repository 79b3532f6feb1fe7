//! Starts the gRPC calls of a connection.

use super::call::{Call, streaming, unary};
use super::deadline::timeout_of;
use super::gunzip::{ENCODINGS, is_gzip};
use super::reply::{Responder, response_head};
use super::status::Status;
use super::streaming::{RequestStream, ResponseSink};
use crate::site::Site;
use crate::transport::refusals::log_refusal;
use crate::transport::{Incoming, Work};
use futures::FutureExt;
use http::{HeaderValue, Method, Response, StatusCode};
use netsy_service::in_own_task;
use netsy_service::request::Envelope;
use netsy_service::rpc::{Flow, Rpc};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// With this many unary calls in progress, a connection's task may need more than its one core. The handlers of further
/// calls then run in tasks of their own. With fewer, that would only add wake-ups.
const BACKLOG_CALLS_MIN: usize = 16;

/// Starts a call for which [`is_grpc`] holds.
/// Both kinds of [`Work`] run in the connection's task: `Here` is polled at once, and `Queued` with the other waiting
/// calls.
pub(crate) fn start(site: Arc<Site>, incoming: Incoming) -> Work {
    // In the order in which grpc-go checks.
    let timeout = match timeout_of(&incoming.head.headers) {
        Ok(timeout) => timeout,
        Err(status) => return refuse_as(incoming, StatusCode::BAD_REQUEST, &status),
    };
    let Some(rpc) = Rpc::of_path(incoming.head.uri.path()) else {
        return refuse(incoming);
    };
    let gzip = match is_gzip(&incoming.head.headers) {
        Ok(gzip) => gzip,
        Err(status) => return refuse_encoding(incoming, &status),
    };

    let addr = Some(incoming.shared.peer);
    let call = Call { incoming, timeout, gzip };
    if rpc.flow() != Flow::Unary {
        let serve = async move |site: &Site, _, metadata, mut requests: RequestStream<()>, sink: &mut ResponseSink| {
            site.service.stream_from(addr, metadata, rpc, &mut requests, sink).await
        };
        return Work::Queued(streaming(site, call, rpc, serve).boxed());
    }

    if call.incoming.shared.unary_calls.load(Ordering::Relaxed) >= BACKLOG_CALLS_MIN {
        let serve = async move |site: &Site, metadata, encoded| {
            let service = site.service.clone();
            let handle = async move {
                // The large future is made in the new task, so that the connection's task does not copy it.
                Box::pin(service.call_from(addr, metadata, Envelope::decode(rpc, encoded)?)).await
            };
            in_own_task(handle).await
        };
        return Work::Here(unary(site, call, rpc, serve).boxed());
    }

    let serve = async move |site: &Site, metadata, encoded| {
        site.service.call_from(addr, metadata, Envelope::decode(rpc, encoded)?).await
    };
    let work = unary(site, call, rpc, serve).boxed();
    let likely_immediate =
        matches!(rpc, Rpc::Range | Rpc::LeaseLeases | Rpc::MemberList | Rpc::Status | Rpc::HealthCheck);
    if likely_immediate { Work::Here(work) } else { Work::Queued(work) }
}

pub(crate) fn is_grpc(incoming: &Incoming) -> bool {
    let content_type = incoming.head.headers.get(http::header::CONTENT_TYPE).map(|value| value.as_bytes());
    // Parameters and the subtype of the encoding may follow; other protocols have names of their own.
    let rest = content_type.and_then(|value| value.strip_prefix(b"application/grpc"));
    incoming.head.method == Method::POST && rest.is_some_and(|rest| matches!(rest.first(), None | Some(b'+' | b';')))
}

/// Rejects an unknown procedure with the code that tells clients to fall back.
fn refuse(incoming: Incoming) -> Work {
    let path = incoming.head.uri.path();
    let known = path
        .trim_start_matches('/')
        .split_once('/')
        .filter(|(service, _)| Rpc::ALL.iter().any(|rpc| rpc.service() == *service));
    let message = match known {
        Some((service, method)) => format!("unknown method {method} for service {service}: not served by netsy"),
        None => format!("unknown service in {path}: not served by netsy"),
    };
    refuse_as(incoming, StatusCode::OK, &Status::unimplemented(message))
}

fn refuse_as(incoming: Incoming, http: StatusCode, status: &Status) -> Work {
    let mut head = response_head();
    *head.status_mut() = http;
    refuse_with_head(incoming, head, status)
}

/// Rejects an unsupported compression, and lists the supported ones in the response.
fn refuse_encoding(incoming: Incoming, status: &Status) -> Work {
    let mut head = response_head();
    head.headers_mut().insert("grpc-accept-encoding", HeaderValue::from_static(ENCODINGS));
    refuse_with_head(incoming, head, status)
}

fn refuse_with_head(incoming: Incoming, head: Response<()>, status: &Status) -> Work {
    let Incoming { send, shared, .. } = incoming;
    log_refusal(shared.peer, &format_args!("{:?}", status.message));
    Responder { send, shared }.refuse_with_head(head, status);
    Work::Here(std::future::ready(()).boxed())
}
