//! The HTTP server: connections, fault injection and request handlers.

use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Method, Request, Response, StatusCode};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Full, Limited, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

use crate::azure;
use crate::fault::{FaultKind, Faults, Op};
use crate::objects::{Condition, Conditions, Dialect, Objects, Refusal, Stored};
use crate::rights::{CREDENTIALS_PATH, Rights};
use crate::wire::{self, Call};

const BODY_BYTES_MAX: usize = 256 * 1024 * 1024;
/// The time between a racy store's check and its write.
const RACE_WINDOW: Duration = Duration::from_millis(5);
/// The minimum time for which a request that gets no response is kept open.
const SILENCE: Duration = Duration::from_secs(60);

type HttpResponse = Response<BoxBody<Bytes, CloseConnection>>;

/// The error that makes hyper close the connection.
#[derive(Debug)]
pub(crate) struct CloseConnection;

impl std::fmt::Display for CloseConnection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("broken off by a fault")
    }
}

impl std::error::Error for CloseConnection {}

pub(crate) struct State {
    pub dialect: Dialect,
    pub objects: Mutex<Objects>,
    pub faults: Faults,
    pub rights: Mutex<Rights>,

    pub page_size: Mutex<usize>,
    pub conditions: Mutex<Conditions>,
    pub versioning: Mutex<bool>,
    pub server_header: Mutex<Option<&'static str>>,
    pub seen: Mutex<Vec<(Op, String)>>,
    /// The credentials of the last call.
    pub authorization: Mutex<String>,
    pub last_headers: Mutex<HeaderMap>,
    /// The only S3 access key that is accepted, and the number of calls with another.
    pub only_key: Mutex<Option<(String, u64)>>,
    /// The calls that named a customer-managed encryption key, with that key.
    pub customer_keys: Mutex<Vec<(Op, String)>>,
}

impl State {
    pub fn new(dialect: Dialect) -> Self {
        State {
            dialect,
            objects: Mutex::new(Objects::new(dialect)),
            faults: Faults::default(),
            rights: Mutex::default(),

            page_size: Mutex::new(1_000),
            conditions: Mutex::new(Conditions::Enforced),
            versioning: Mutex::new(false),
            server_header: Mutex::new(None),
            seen: Mutex::default(),
            authorization: Mutex::default(),
            last_headers: Mutex::default(),
            only_key: Mutex::default(),
            customer_keys: Mutex::default(),
        }
    }
}

pub(crate) async fn accept(listener: TcpListener, tls: Option<TlsAcceptor>, state: Arc<State>) {
    let mut connections = tokio::task::JoinSet::new();
    loop {
        let Ok((socket, _)) = listener.accept().await else { continue };
        connections.spawn(connect(socket, tls.clone(), Arc::clone(&state)));
        while connections.try_join_next().is_some() {}
    }
}

async fn connect(socket: TcpStream, tls: Option<TlsAcceptor>, state: Arc<State>) {
    // Otherwise Nagle's algorithm delays small responses.
    let _ = socket.set_nodelay(true);
    let Some(tls) = tls else { return serve(socket, state).await };
    if let Ok(stream) = tls.accept(socket).await {
        serve(stream, state).await;
    }
}

async fn serve(socket: impl AsyncRead + AsyncWrite + Unpin, state: Arc<State>) {
    let service = service_fn(move |request| handle(request, Arc::clone(&state)));
    // An error means a disconnected client or an injected fault.
    let _ = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .serve_connection(TokioIo::new(socket), service)
        .await;
}

async fn handle(request: Request<Incoming>, state: Arc<State>) -> Result<HttpResponse, CloseConnection> {
    let (head, body) = request.into_parts();
    let Ok(body) = Limited::new(body, BODY_BYTES_MAX).collect().await else { return Err(CloseConnection) };
    let body = body.to_bytes();
    let header = |name| head.headers.get(name).and_then(|v| v.to_str().ok()).unwrap_or_default();
    if head.uri.path() == CREDENTIALS_PATH {
        let credentials = state.rights.lock().credentials(header("authorization"));
        return Ok(credentials.map_or_else(|| fault_status(403), |json| finish(Response::builder(), json.into())));
    }

    let Some(call) = wire::parse_call(&head.method, &head.uri) else {
        return Ok(status(StatusCode::NOT_IMPLEMENTED, "NotImplemented"));
    };
    state.seen.lock().push((call.op, call.key.clone()));
    *state.authorization.lock() = format!("{} {}", header("authorization"), header("x-amz-security-token"));
    state.last_headers.lock().clone_from(&head.headers);
    if let Some((key_id, refused)) = &mut *state.only_key.lock()
        && !header("authorization").contains(&format!("Credential={key_id}/"))
    {
        *refused += 1;
        return Ok(status(StatusCode::FORBIDDEN, "InvalidAccessKeyId"));
    }
    let customer_key = match state.dialect {
        Dialect::Azure => header("x-ms-encryption-scope"),
        Dialect::S3 => header("x-amz-server-side-encryption-aws-kms-key-id"),
        Dialect::Gcs => header("x-goog-encryption-kms-key-name"),
    };
    if !customer_key.is_empty() {
        state.customer_keys.lock().push((call.op, customer_key.to_string()));
    }
    if !state.rights.lock().admit(header("authorization"), &call) {
        return Ok(fault_status(403));
    }

    let fault = state.faults.take(call.op, &call.key);
    let pending = PendingCall { state, method: head.method, headers: head.headers, call, body };
    match fault {
        None => Ok(pending.respond().await),
        Some(FaultKind::Delay(time)) => {
            tokio::time::sleep(time).await;
            Ok(pending.respond().await)
        }
        Some(FaultKind::StatusBefore(code)) => Ok(fault_status(code)),
        Some(FaultKind::StatusAfter(code)) => {
            pending.respond().await;
            Ok(fault_status(code))
        }
        Some(FaultKind::Rejected(code, name)) => Ok(status(fault_status(code).status(), name)),
        Some(FaultKind::Proxy(code, text)) => Ok(finish(Response::builder().status(code), text.into())),
        Some(FaultKind::ErrorInside) => Ok(status(StatusCode::OK, "InternalError")),
        Some(FaultKind::CloseBefore) => Err(CloseConnection),
        Some(FaultKind::CloseAfter) => {
            pending.respond().await;
            Err(CloseConnection)
        }
        Some(FaultKind::StallBefore(time)) => {
            tokio::time::sleep(time).await;
            Err(CloseConnection)
        }
        Some(FaultKind::StallAfter(time)) => {
            pending.respond().await;
            tokio::time::sleep(time).await;
            Err(CloseConnection)
        }
        Some(FaultKind::ApplyLate(time)) => {
            // Spawned, because this task ends when the client disconnects.
            tokio::spawn(async move {
                tokio::time::sleep(time).await;
                pending.respond().await;
            });
            tokio::time::sleep(time.max(SILENCE)).await;
            Err(CloseConnection)
        }
        Some(FaultKind::NoVersion) => {
            let mut response = pending.respond().await;
            for name in ["etag", "x-goog-generation"] {
                response.headers_mut().remove(name);
            }
            Ok(response)
        }
        Some(kind @ (FaultKind::CutBody(_) | FaultKind::ShortBody(_) | FaultKind::FlipBody(_))) => {
            Ok(corrupt(pending.respond().await, &kind).await)
        }
    }
}

/// A parsed request that is ready to run.
struct PendingCall {
    state: Arc<State>,
    method: Method,
    headers: HeaderMap,
    call: Call,
    body: Bytes,
}

impl PendingCall {
    async fn respond(&self) -> HttpResponse {
        let is_azure = self.state.dialect == Dialect::Azure;
        if self.call.bucket != crate::BUCKET {
            return status(StatusCode::NOT_FOUND, if is_azure { "ContainerNotFound" } else { "NoSuchBucket" });
        }
        let mut response = match self.call.op {
            Op::Get => self.get(),
            Op::Put => self.put().await,
            Op::Delete => self.delete(),
            Op::List => self.list(),
        };
        if *self.state.versioning.lock()
            && let Some(generation) = response.headers().get("x-goog-generation").cloned()
        {
            response.headers_mut().insert("x-amz-version-id", generation);
        }
        if let Some(server) = *self.state.server_header.lock() {
            response.headers_mut().insert("server", http::HeaderValue::from_static(server));
        }
        response
    }

    fn no_object(&self) -> HttpResponse {
        status(StatusCode::NOT_FOUND, if self.state.dialect == Dialect::Azure { "BlobNotFound" } else { "NoSuchKey" })
    }

    fn get(&self) -> HttpResponse {
        let objects = self.state.objects.lock();
        let Some(object) = objects.get(&self.call.key) else { return self.no_object() };
        let size = object.bytes.len();
        let mut response =
            versioned(object).header("last-modified", "Thu, 01 Jan 2026 00:00:00 GMT").header("accept-ranges", "bytes");
        let body = match wire::range(&self.headers, size) {
            Err(()) => return status(StatusCode::RANGE_NOT_SATISFIABLE, "InvalidRange"),
            Ok(None) => object.bytes.clone(),
            Ok(Some((from, to))) => {
                let content_range = format!("bytes {from}-{}/{size}", to - 1);
                response = response.status(StatusCode::PARTIAL_CONTENT).header("content-range", content_range);
                object.bytes.slice(from..to)
            }
        };
        response = response.header("content-length", body.len());
        finish(response, if self.method == Method::HEAD { Bytes::new() } else { body })
    }

    async fn put(&self) -> HttpResponse {
        let requested = wire::condition(&self.headers);
        let how = *self.state.conditions.lock();
        let swap = matches!(requested, Condition::ETag(_)) || matches!(requested, Condition::Generation(g) if g != 0);
        let key = &self.call.key;
        let quoted = matches!(&requested, Condition::ETag(tag) if tag.starts_with('"'));
        let checked = match how {
            Conditions::UnquotedOnly | Conditions::UnquotedIgnored if quoted => Err(Refusal::Failed),
            Conditions::SwapCreates if swap && self.state.objects.lock().get(key).is_none() => Ok(()),
            Conditions::Ignored => Ok(()),
            Conditions::SwapIgnored | Conditions::UnquotedIgnored if swap => Ok(()),
            Conditions::SwapRefused if swap => Err(Refusal::Failed),
            Conditions::Racy => {
                let checked = self.state.objects.lock().check(key, &requested);
                tokio::time::sleep(RACE_WINDOW).await;
                checked
            }
            _ => {
                // Check and write under one lock.
                let mut objects = self.state.objects.lock();
                if let Err(refusal) = objects.check(key, &requested) {
                    return refused(&refusal);
                }
                return finish(versioned(&objects.put(key, self.body.clone())), Bytes::new());
            }
        };
        match checked {
            Err(refusal) => refused(&refusal),
            Ok(()) => finish(versioned(&self.state.objects.lock().put(key, self.body.clone())), Bytes::new()),
        }
    }

    fn delete(&self) -> HttpResponse {
        let existed = self.state.objects.lock().remove(&self.call.key);
        match self.state.dialect {
            Dialect::Azure | Dialect::Gcs if !existed => self.no_object(),
            _ => finish(Response::builder().status(StatusCode::NO_CONTENT), Bytes::new()),
        }
    }

    fn list(&self) -> HttpResponse {
        let query = &self.call.query;
        let get = |name: &str| query.get(name).map(String::as_str);
        let objects = self.state.objects.lock();
        let start = match (get("continuation-token").or(get("marker")), get("start-after"), get("startFrom")) {
            (Some(token), ..) => Bound::Excluded(token.strip_prefix("after:").unwrap_or(token)),
            (_, Some(after), _) if !objects.shuffled => Bound::Excluded(after),
            (.., Some(from)) => Bound::Included(from),
            _ => Bound::Unbounded,
        };
        let requested = get("max-keys").and_then(|n| n.parse().ok()).unwrap_or(usize::MAX);
        let (page, more) = objects.list(&self.call.key, start, requested.min(*self.state.page_size.lock()));
        match self.state.dialect {
            Dialect::Azure => xml(StatusCode::OK, azure::listing(&page, more)),
            _ => xml(StatusCode::OK, wire::listing(&self.call.bucket, &page, more)),
        }
    }
}

fn versioned(object: &Stored) -> http::response::Builder {
    Response::builder().header("etag", &object.e_tag).header("x-goog-generation", object.generation)
}

fn refused(refusal: &Refusal) -> HttpResponse {
    match refusal {
        Refusal::Exists => status(StatusCode::CONFLICT, "BlobAlreadyExists"),
        Refusal::Throttled => status(StatusCode::TOO_MANY_REQUESTS, "SlowDown"),
        Refusal::Failed => status(StatusCode::PRECONDITION_FAILED, "PreconditionFailed"),
        Refusal::Missing => status(StatusCode::NOT_FOUND, "NoSuchKey"),
    }
}

fn fault_status(code: u16) -> HttpResponse {
    let name = match code {
        503 => "SlowDown",
        409 => "ConditionalRequestConflict",
        403 => "AccessDenied",
        401 => "AuthenticationRequired",
        400 => "InvalidRequest",
        _ => "InternalError",
    };
    status(StatusCode::from_u16(code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR), name)
}

fn status(code: StatusCode, name: &str) -> HttpResponse {
    xml(code, wire::error(name))
}

fn xml(code: StatusCode, text: String) -> HttpResponse {
    finish(Response::builder().status(code).header("content-type", "application/xml"), text.into())
}

fn finish(head: http::response::Builder, body: Bytes) -> HttpResponse {
    let body = Full::new(body).map_err(|never| never).boxed();
    head.body(body).unwrap_or_else(|_| {
        let mut plain = Response::new(Full::new(Bytes::new()).map_err(|never| never).boxed());
        *plain.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
        plain
    })
}

/// Damages the body of a successful read.
async fn corrupt(response: HttpResponse, kind: &FaultKind) -> HttpResponse {
    let (mut head, body) = response.into_parts();
    let Ok(body) = body.collect().await else { return fault_status(500) };
    let mut bytes = body.to_bytes().to_vec();
    if head.status.is_success() {
        match *kind {
            FaultKind::FlipBody(at) if !bytes.is_empty() => {
                let at = at % bytes.len();
                bytes[at] ^= 1;
            }
            FaultKind::ShortBody(length) => {
                bytes.truncate(length);
                head.headers.insert("content-length", bytes.len().into());
            }
            FaultKind::CutBody(length) => {
                // `Content-Length` is unchanged, and the stream fails before reaching it.
                bytes.truncate(length);
                let pieces = [Ok(Frame::data(Bytes::from(bytes))), Err(CloseConnection)];
                let body = StreamBody::new(futures::stream::iter(pieces)).boxed();
                return Response::from_parts(head, body);
            }
            _ => {}
        }
    }
    Response::from_parts(head, Full::new(Bytes::from(bytes)).map_err(|never| never).boxed())
}
