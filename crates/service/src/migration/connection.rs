//! One connection to a member of etcd. It never reconnects, because another server may have taken the address.

use super::credentials;
use crate::rpc::Rpc;
use crate::status::{Code, Status};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use http::uri::PathAndQuery;
use http::{HeaderValue, Request, Uri};
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use netsy_api::etcdserverpb::{AuthenticateResponse, RangeRequest, RangeResponse, ResponseHeader};
use netsy_net::{Socket, Stream, Target, Url};
use parking_lot::Mutex;
use prost::Message;
use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{RwLock, watch};
use tonic::Streaming;
use tonic::body::Body;

/// A member that takes longer for one of netsy's own requests is left for the next.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
/// A watch that is not being read must not block other responses.
const CONNECTION_WINDOW_BYTES: u32 = 4 * STREAM_WINDOW_BYTES;
/// The most that etcd sends.
const RESPONSE_BYTES_MAX: usize = i32::MAX as usize;

/// Why a request to etcd failed, and whether it may be sent again.
#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    /// The request had no effect, and may succeed on another connection.
    #[error("{0}")]
    NotRun(String),
    /// The request may have been executed.
    #[error("{0}")]
    Unknown(String),
    /// A CORRUPT alarm refused the request.
    #[error("etcd has a CORRUPT alarm: see `etcdctl alarm list`")]
    Fenced,
    #[error("etcd's authentication is not enabled")]
    AuthNotEnabled,
    /// Any other error of etcd.
    #[error("{}", .0.message)]
    Status(Status),
}

impl Failure {
    pub(super) fn not_run(why: impl ToString) -> Self {
        Self::NotRun(why.to_string())
    }

    /// Names the URL that could not be used.
    pub(super) fn at(self, url: &str) -> Self {
        Self::NotRun(format!("{url}: {self}"))
    }

    /// The only code that reads etcd's texts, which share their codes.
    fn of(status: tonic::Status) -> Self {
        match status.message() {
            _ if status.source().is_some() => Self::Unknown(with_causes(&status)),
            "etcdserver: corrupt cluster" => Self::Fenced,
            "etcdserver: authentication is not enabled" => Self::AuthNotEnabled,
            text @ ("etcdserver: no leader"
            | "etcdserver: invalid auth token"
            | "etcdserver: revision of auth store is old"
            | "auth: revision in header is old") => Self::NotRun(text.to_owned()),
            text @ ("etcdserver: user name is empty"
            | "etcdserver: permission denied"
            | "etcdserver: user name not found"
            | "etcdserver: authentication failed, invalid user ID or password") => {
                Self::NotRun(format!("{text}; {}", credentials::remedy()))
            }
            text if status.code() == Code::Unavailable => Self::Unknown(text.to_owned()),
            _ => Self::Status(status.into()),
        }
    }
}

/// netsy's own requests, to tell them from those of other clients.
#[derive(Default)]
pub(super) struct Traffic {
    /// Every call holds it for reading, so a writer sees none in flight.
    pub(super) gate: RwLock<()>,
    /// By method.
    pub(super) sent: Mutex<BTreeMap<String, u64>>,
}

pub(super) struct Member {
    pub(super) url: String,
    origin: Uri,
    requests: http2::SendRequest<Body>,
    token: Option<HeaderValue>,
    traffic: Arc<Traffic>,
    retired: watch::Sender<bool>,
    trusted: watch::Sender<bool>,
}

impl Member {
    /// Connects and logs in.
    pub(super) async fn connect(url: &str, traffic: Arc<Traffic>) -> Result<Self, Failure> {
        let parsed: Url = url.parse().map_err(Failure::not_run)?;
        let login = credentials::login(&parsed).await?;
        let (socket, origin) = dial(&parsed).await?;
        let requests = handshake(socket).await?;
        let retired = watch::Sender::new(false);
        let trusted = watch::Sender::new(false);
        let mut member = Self { url: url.to_owned(), origin, requests, token: None, traffic, retired, trusted };
        if let Some(login) = login {
            match member.call::<AuthenticateResponse>(Rpc::Authenticate, login).await {
                Err(Failure::AuthNotEnabled) => {}
                response => member.token = response?.token.parse().ok(),
            }
        }
        Ok(member)
    }

    /// Makes later requests use another connection. Those in flight continue.
    pub(super) fn retire(&self) {
        self.retired.send_replace(true);
    }

    pub(super) fn is_retired(&self) -> bool {
        *self.retired.borrow() || self.requests.is_closed()
    }

    pub(super) async fn retired(&self) {
        drop(self.retired.subscribe().wait_for(|retired| *retired).await);
    }

    /// Records that this member has the history that netsy has copied. It cannot be restored within one connection.
    pub(super) fn trust(&self) {
        self.trusted.send_replace(true);
    }

    pub(super) fn is_trusted(&self) -> bool {
        *self.trusted.borrow()
    }

    pub(super) async fn trusted(&self) {
        drop(self.trusted.subscribe().wait_for(|trusted| *trusted).await);
    }

    /// The header of a read that returns no data. `revision` 0 is the newest.
    pub(super) async fn probe(&self, revision: i64, serializable: bool) -> Result<ResponseHeader, Failure> {
        let key = Bytes::from_static(&[0]);
        let request = RangeRequest { key, revision, serializable, count_only: true, ..RangeRequest::default() };
        Ok(self.call::<RangeResponse>(Rpc::Range, request).await?.header.unwrap_or_default())
    }

    /// A call of netsy's own, within [`RESPONSE_TIMEOUT`].
    pub(super) async fn call<M: Message + Default + 'static>(
        &self,
        rpc: Rpc,
        request: impl Message + 'static,
    ) -> Result<M, Failure> {
        self.within(RESPONSE_TIMEOUT, self.forward(rpc, request)).await
    }

    /// A call with one response and no timeout.
    pub(super) async fn forward<M: Message + Default + 'static>(
        &self,
        rpc: Rpc,
        request: impl Message + 'static,
    ) -> Result<M, Failure> {
        let _in_flight = self.traffic.gate.read().await;
        let mut responses = self.start(rpc, request).await?;
        let response = self.next(&mut responses).await?;
        // etcd counts the call as handled only at its end. The response is valid regardless.
        drop(responses.message().await);
        response.ok_or_else(|| Failure::Unknown("etcd sent no response".to_owned()))
    }

    pub(super) async fn stream<M: Message + Default + 'static>(
        &self,
        rpc: Rpc,
        request: impl Message + 'static,
    ) -> Result<Streaming<M>, Failure> {
        let _in_flight = self.traffic.gate.read().await;
        self.start(rpc, request).await
    }

    pub(super) async fn next<M>(&self, responses: &mut Streaming<M>) -> Result<Option<M>, Failure> {
        responses.message().await.map_err(|status| self.failed(Failure::of(status)))
    }

    pub(super) async fn within<T>(
        &self,
        limit: Duration,
        call: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let late = |_| self.failed(Failure::Unknown(format!("etcd did not respond within {limit:?}")));
        tokio::time::timeout(limit, call).await.map_err(late)?
    }

    /// Sends one request, and returns the stream of its responses. A `NotRun` or `Unknown` failure retires this
    /// connection.
    fn start<Q: Message + 'static, M: Message + Default + 'static>(
        &self,
        rpc: Rpc,
        request: Q,
    ) -> BoxFuture<'_, Result<Streaming<M>, Failure>> {
        *self.traffic.sent.lock().entry(rpc.method().to_owned()).or_default() += 1;

        let mut requests = self.requests.clone();
        let token = self.token.clone();
        let send = tower::service_fn(move |mut request: Request<Body>| {
            // A member that has lost its leader then refuses requests and ends the watch.
            request.headers_mut().insert("hasleader", HeaderValue::from_static("true"));
            if let Some(token) = &token {
                request.headers_mut().insert("token", token.clone());
            }
            requests.send_request(request).boxed()
        });

        let mut grpc =
            tonic::client::Grpc::with_origin(send, self.origin.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
        let path = PathAndQuery::from_static(rpc.path());
        let codec = tonic_prost::ProstCodec::<Q, M>::default();
        Box::pin(async move {
            let started = grpc.server_streaming(tonic::Request::new(request), path, codec).await;
            started.map(tonic::Response::into_inner).map_err(|status| self.failed(Failure::of(status)))
        })
    }

    fn failed(&self, failure: Failure) -> Failure {
        if matches!(failure, Failure::NotRun(_) | Failure::Unknown(_)) {
            self.retire();
        }
        failure
    }
}

/// Returns the socket, and the scheme and authority for its requests.
pub(super) async fn dial(url: &Url) -> Result<(Socket, Uri), Failure> {
    let tls = credentials::tls(url).await?;
    let connect = async {
        let stream = Stream::connect(url.target()).await?;
        if let Stream::Tcp(tcp) = &stream {
            tcp.set_nodelay(true)?;
        }
        match tls {
            Some(tls) => tls.handshake(url.server_name(), stream).await,
            None => Ok(Socket::Plain(stream)),
        }
    };
    let late = |_| Failure::NotRun(format!("no connection within {RESPONSE_TIMEOUT:?}"));
    let socket = tokio::time::timeout(RESPONSE_TIMEOUT, connect).await.map_err(late)?.map_err(Failure::not_run)?;
    let origin = if matches!(url.target(), Target::Unix(_)) { "http://localhost".to_owned() } else { url.to_string() };
    Ok((socket, Uri::try_from(origin).map_err(Failure::not_run)?))
}

pub(super) async fn handshake(socket: Socket) -> Result<http2::SendRequest<Body>, Failure> {
    let mut builder = http2::Builder::new(TokioExecutor::new());
    builder.initial_stream_window_size(STREAM_WINDOW_BYTES).initial_connection_window_size(CONNECTION_WINDOW_BYTES);
    let (requests, connection) = builder.handshake(TokioIo::new(socket)).await.map_err(Failure::not_run)?;
    netsy_runtime::spawn(connection.map(drop));
    Ok(requests)
}

fn with_causes(status: &tonic::Status) -> String {
    let causes = std::iter::successors(status.source(), |&error| error.source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}
