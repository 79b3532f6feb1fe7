//! The JSON gateway: etcd's `/v3/` paths as a second transport over the request layer.

mod json;
mod policy;
mod routes;
mod spelling;
mod splitter;
mod streams;
mod transcode;
mod websocket;

pub use policy::GatewayOptions;
pub(crate) use routes::redirect;

use crate::grpc::call::metadata;
use crate::grpc::deadline::unit_nanoseconds;
use crate::site::Site;
use crate::transport::exchange::{Content, Exchange};
use crate::transport::refusals::{log_denial, log_refusal};
use crate::transport::shared::HeldBytes;
use bytes::Bytes;
use futures::channel::mpsc;
use futures::stream::BoxStream;
use futures::{FutureExt, SinkExt, StreamExt, TryStreamExt, stream};
use http::header::{CONTENT_TYPE, HeaderName, HeaderValue};
use http::{HeaderMap, Method, Response, StatusCode};
use netsy_node::trace::within;
use netsy_service::body::Body;
use netsy_service::errors::{cancelled, no_message, panicked};
use netsy_service::request::Envelope;
use netsy_service::rpc::{Flow, Rpc};
use netsy_service::status::{Code, Status};
use netsy_service::stream::{Requests, Responses};
use netsy_service::{Metadata, span};
use splitter::Splitter;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;
use streams::{JsonRequests, JsonResponses};
use tokio::task::JoinSet;
use tokio::time::Instant;
use transcode::Transcoder;

/// After this long, a read whose client has closed its side of the connection counts as abandoned.
const HALF_CLOSED_WAIT_MAX: std::time::Duration = std::time::Duration::from_secs(10);
/// Allows a compare and two operations with every field, and some nesting, for each operation of the transaction limit.
const VALUES_PER_TXN_OP: usize = 128;

/// Whether `path` belongs to the gateway.
pub(crate) fn handles(path: &str) -> bool {
    routes::strip_version(path).is_some()
}

/// What an admitted request is.
enum Route {
    /// An `OPTIONS` request, which succeeds on every path.
    Options,
    WebSocket(Rpc, Transcoder),
    Call(Rpc, Transcoder),
}

/// Responds to a request for a path that the gateway [`handles`].
pub(crate) async fn serve(site: Arc<Site>, exchange: Exchange) -> Response<Content> {
    let cors = site.gateway.cors_headers(&exchange.head);
    let peer = exchange.shared.peer;
    let outcome = match admit(&site, &exchange) {
        Ok(Route::Options) => Ok((StatusCode::OK, Content::Whole(Bytes::new()))),
        Ok(Route::WebSocket(rpc, transcoder)) => match websocket::accept(site, exchange, rpc, transcoder) {
            Ok(response) => return response,
            Err(refusal) => Err(refusal),
        },
        Ok(Route::Call(rpc, transcoder)) => {
            let responses = call(site, exchange, rpc, transcoder.clone());
            let json = responses.and_then(move |response| transcoder.clone().response(response));
            // The first response decides the HTTP status. A later error becomes the last line of the stream.
            Ok(respond(rpc, json.boxed()).await)
        }
        Err(refusal) => Err(refusal),
    };
    let (code, content) = outcome.unwrap_or_else(|(code, status)| {
        log_refusal(peer, &status);
        (code, Content::Whole(error_json(&status, Flow::Unary)))
    });
    let mut response = Response::new(content);
    *response.status_mut() = code;
    *response.headers_mut() = cors;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

fn admit(site: &Site, Exchange { head, .. }: &Exchange) -> Result<Route, (StatusCode, Status)> {
    if head.method == Method::OPTIONS {
        return site.gateway.admit_origin(head).map(|()| Route::Options);
    }

    let rpc = if site.gateway.enabled { routes::rpc_of(head.uri.path()) } else { None };
    let route = rpc.and_then(|rpc| Some((rpc, Transcoder::of(rpc)?)));
    let (rpc, transcoder) = route.ok_or((StatusCode::NOT_FOUND, Status::new(Code::NotFound, "Not Found")))?;
    if websocket::is_requested(head) {
        return Ok(Route::WebSocket(rpc, transcoder));
    }
    if head.method != Method::POST {
        return Err((StatusCode::NOT_IMPLEMENTED, Status::unimplemented("Method Not Allowed")));
    }

    site.gateway.admit_origin(head)?;
    Ok(Route::Call(rpc, transcoder))
}

/// The first response decides the HTTP status. A later error is the last line of the stream.
async fn respond(rpc: Rpc, mut responses: BoxStream<'static, Result<Body, Status>>) -> (StatusCode, Content) {
    let flow = rpc.flow();
    match responses.next().await.unwrap_or(Ok(Body::Whole(Bytes::new()))) {
        Err(status) => (http_status(status.code), Content::Whole(error_json(&status, flow))),
        Ok(first) if flow != Flow::Unary => {
            let rest = responses.map(move |line| line.unwrap_or_else(|status| Body::Whole(error_json(&status, flow))));
            let pieces = stream::iter([first]).chain(rest).flat_map(|line| match line {
                Body::Whole(bytes) => stream::iter([bytes]).left_stream(),
                Body::Pieces(long) => long.pieces.map(piece_or_error).right_stream(),
            });
            (StatusCode::OK, Content::Stream(pieces.boxed()))
        }
        Ok(json) => (StatusCode::OK, json.into()),
    }
}

/// An error follows a truncated line, which no parser accepts.
fn piece_or_error(piece: Result<Bytes, Status>) -> Bytes {
    piece.unwrap_or_else(|status| error_json(&status, Flow::ServerStream))
}

/// The size limit of one request in JSON. Base64 takes 4 bytes for 3, and the field names add to that.
fn request_bytes_max(site: &Site) -> usize {
    site.limits.message_bytes_max.saturating_mul(3) / 2
}

/// The responses of a call, still in protobuf. Dropping the stream abandons the call.
fn call(
    site: Arc<Site>,
    exchange: Exchange,
    rpc: Rpc,
    transcoder: Transcoder,
) -> BoxStream<'static, Result<Body, Status>> {
    let Exchange { head, body, mut disconnected, shared } = exchange;
    let headers = grpc_headers(head.headers);
    let started = Instant::now();
    let body_ended = Arc::new(AtomicBool::new(false));

    let values_max = site.service.node().config().txn_ops_max.saturating_mul(VALUES_PER_TXN_OP);
    let mut requests = JsonRequests {
        body,
        splitter: Splitter::new(request_bytes_max(&site), values_max),
        transcoder,
        held: HeldBytes::new(shared.clone()),
        needs_request: rpc.flow() != Flow::BidiStream,
        has_read: false,
        ignores_rest: false,
        ended: body_ended.clone(),
    };
    let (sender, receiver) = mpsc::channel(0);
    let mut responses = JsonResponses(sender);

    let run = async move {
        let open_call = site.metrics.begin(rpc, started);
        site.metrics.client_request(rpc.flow(), None);
        let span = span::begin(rpc, &headers);

        let execute = async {
            let metadata = metadata(&headers, started, timeout_of(&headers)?, &shared);
            execute(&site, shared.peer, metadata, rpc, &mut requests, &mut responses).await
        };

        // A client may half-close after a request, unless the call waits indefinitely or has waited long for memory.
        let waits_indefinitely = rpc.flow() != Flow::Unary || matches!(rpc, Rpc::Lock | Rpc::Campaign);
        let client_gone = async {
            if matches!(rpc, Rpc::Range | Rpc::Txn) {
                tokio::time::sleep(HALF_CLOSED_WAIT_MAX).await;
            } else if !waits_indefinitely {
                std::future::pending::<()>().await;
            }
            poll_fn(|cx| if body_ended.load(Ordering::Relaxed) { disconnected.poll_unpin(cx) } else { Poll::Pending })
                .await;
        };

        let outcome = tokio::select! {
            biased;
            outcome = within(span.clone(), AssertUnwindSafe(execute).catch_unwind()) => {
                outcome.unwrap_or_else(|_| Err(panicked(&site.metrics, rpc)))
            }
            () = client_gone => Err(cancelled()),
        };

        let code = outcome.as_ref().err().map_or(Code::Ok, |status| status.code);
        open_call.ended(code);
        span::record_status(span.as_ref(), code);
        if let Err(status) = outcome {
            log_denial(shared.peer, rpc, &status);
            // An error means that the client is gone.
            let _ = responses.0.feed(Err(status)).await;
        }
    };

    let messages = receiver.map_ok(|messages| stream::iter(messages).map(Ok)).try_flatten();

    let running = if rpc.flow() == Flow::Unary {
        run.boxed()
    } else {
        // A task keeps the call's time limits running while its client is not reading.
        let mut task = JoinSet::new();
        task.spawn(run);
        async move { drop(task.join_next().await) }.boxed()
    };
    // It yields no item: polling the returned stream is what runs the call.
    let driver = running.into_stream().filter_map(|()| std::future::ready(None));
    stream::select(driver, messages).boxed()
}

async fn execute(
    site: &Site,
    peer: SocketAddr,
    metadata: Metadata,
    rpc: Rpc,
    requests: &mut JsonRequests,
    responses: &mut JsonResponses,
) -> Result<(), Status> {
    if rpc.flow() == Flow::BidiStream {
        return site.service.stream_from(Some(peer), metadata, rpc, requests, responses).await;
    }
    let encoded = poll_fn(|cx| requests.poll_encoded(cx)).await?.ok_or_else(no_message)?;
    poll_fn(|cx| requests.poll_ignore_rest(cx)).await?;
    if rpc.flow() == Flow::ServerStream {
        return site.service.stream_from(Some(peer), metadata, rpc, &mut Some(encoded), responses).await;
    }
    site.metrics.received(rpc);
    let body = site.service.call_from(Some(peer), metadata, Envelope::decode(rpc, encoded)?).await?;
    site.metrics.sent(rpc);
    // Does not wait for the receiver, which drops this call once it has the response.
    responses.send_body(body).await
}

/// Adds the gRPC metadata that a client sends as `Grpc-Metadata-NAME`.
fn grpc_headers(mut headers: HeaderMap) -> HeaderMap {
    for name in ["token", "authorization", "hasleader"] {
        if let Some(value) = headers.remove(format!("grpc-metadata-{name}")) {
            headers.insert(HeaderName::from_static(name), value);
        }
    }
    headers
}

/// Unlike gRPC's own, the gateway's `Grpc-Timeout` may be empty or have more than eight digits.
fn timeout_of(headers: &HeaderMap) -> Result<Option<Duration>, Status> {
    let Some(value) = headers.get("grpc-timeout").filter(|value| !value.is_empty()) else { return Ok(None) };
    let parsed = value.as_bytes().split_last().and_then(|(unit, digits)| {
        let number: u64 = str::from_utf8(digits).ok()?.parse().ok()?;
        Some(Duration::from_nanos(number.saturating_mul(unit_nanoseconds(*unit)?)))
    });
    let invalid = || format!("invalid grpc-timeout: {value:?}: write a number and one of H, M, S, m, u and n");
    parsed.map(Some).ok_or_else(|| Status::new(Code::InvalidArgument, invalid()))
}

/// In a stream, the error is a line of its own.
fn error_json(status: &Status, flow: Flow) -> Bytes {
    let error = serde_json::json!({ "code": status.code as i32, "message": status.message });
    if flow == Flow::Unary { error.to_string() } else { format!("{{\"error\":{error}}}\n") }.into()
}

/// gRPC's standard mapping.
fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::Cancelled => StatusCode::from_u16(499).unwrap_or(StatusCode::REQUEST_TIMEOUT),
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}
