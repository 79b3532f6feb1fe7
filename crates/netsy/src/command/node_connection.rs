//! One HTTP/2 connection to a node, and gRPC calls over it.

use anyhow::{Context, anyhow};
use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Request, StatusCode, Uri};
use http_body_util::{BodyExt, Full, Limited};
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use netsy_net::Socket;
use prost::Message;
use std::time::Duration;
use tonic::body::Body;
use tonic::{Code, Status, Streaming};

/// A node fails a request after 7 s, so one that stays silent for longer has stalled.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(if cfg!(test) { 1 } else { 20 });
const UPLOAD_BYTES_PER_SECOND_MIN: usize = 256 << 10;
/// The largest response that is accepted.
const RESPONSE_BYTES_MAX: usize = 16 << 20;
/// One value at the highest `limits.request_bytes_max`, with its envelope.
const VALUE_RESPONSE_BYTES_MAX: usize = 65 << 20;
/// The default of 64 KiB would limit a snapshot download to that much per round trip.
const WINDOW_BYTES: u32 = 4 << 20;

/// A request message.
pub trait RequestMessage: Message + Clone + 'static {}
impl<M: Message + Clone + 'static> RequestMessage for M {}

/// A connection to a node.
pub struct Connected {
    /// As the user named it.
    pub endpoint: String,
    /// `http://HOST:PORT`
    origin: Uri,
    requests: http2::SendRequest<Body>,
    pub(super) token: Option<HeaderValue>,
    response_bytes_max: usize,
}

/// The causes of a failed call that commands act on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallCause {
    /// The request exceeded the node's size limit, in the service or already in the transport.
    RequestTooLarge,
    /// The response exceeded the client's size limit.
    ResponseTooLarge,
    /// The write would exceed the database's quota, or that of a prefix.
    NoSpace,
    AuthNotEnabled,
    /// The user name or the password is wrong.
    AuthFailed,
    /// The node timed out or lost the Primary, so the outcome is unknown.
    TimedOut,
    Other,
}

impl CallCause {
    /// The cause of an error that wraps a [`CallError`]. `Other` for any other error.
    pub fn of(error: &anyhow::Error) -> Self {
        error.downcast_ref::<CallError>().map_or(Self::Other, |error| error.cause)
    }

    /// The only code that reads a status's text. etcd and netsy send only a code and a text, and each of these causes
    /// shares its code with others.
    fn of_status(status: &Status) -> Self {
        match status.message() {
            "etcdserver: authentication is not enabled" => Self::AuthNotEnabled,
            "etcdserver: authentication failed, invalid user ID or password" => Self::AuthFailed,
            "etcdserver: request is too large" => Self::RequestTooLarge,
            text if text.contains("database space exceeded") => Self::NoSpace,
            text if text.contains("received message larger than max") => Self::RequestTooLarge,
            text if text.starts_with("etcdserver: request timed out") => Self::TimedOut,
            _ if status.code() == Code::DeadlineExceeded => Self::TimedOut,
            // A future revision has the same code, but comes from the server, and etcd's errors all have its prefix.
            text if status.code() == Code::OutOfRange && !text.starts_with("etcdserver: ") => Self::ResponseTooLarge,
            _ => Self::Other,
        }
    }
}

/// A failed call, shown as the node's own message.
#[derive(Debug)]
pub struct CallError {
    status: Status,
    cause: CallCause,
}

impl CallError {
    pub fn new(status: Status) -> Self {
        Self { cause: CallCause::of_status(&status), status }
    }

    /// Whether `error` wraps the response of a server that does not know the method.
    pub fn is_unimplemented(error: &anyhow::Error) -> bool {
        error.downcast_ref::<Self>().is_some_and(|error| error.status.code() == Code::Unimplemented)
    }

    /// Whether the node rejected this request for its content, so that others may succeed.
    pub fn is_about_request(&self) -> bool {
        let codes = [Code::InvalidArgument, Code::NotFound, Code::PermissionDenied, Code::OutOfRange];
        codes.contains(&self.status.code()) || self.cause == CallCause::RequestTooLarge
    }
}

impl std::fmt::Display for CallError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.status.message() {
            "" => write!(f, "refused with code {}", self.status.code() as i32),
            message => f.write_str(message.strip_prefix("netsy: ").unwrap_or(message)),
        }
    }
}

impl std::error::Error for CallError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.status.source()
    }
}

impl Connected {
    /// Returns once the node has responded to a request. The handshake alone proves nothing, because the kernel accepts
    /// connections for a stalled process too.
    pub(super) async fn open(endpoint: &str, origin: &str, socket: Socket) -> anyhow::Result<Self> {
        let mut builder = http2::Builder::new(TokioExecutor::new());
        builder.initial_stream_window_size(WINDOW_BYTES).initial_connection_window_size(WINDOW_BYTES);
        let (requests, connection) = builder.handshake(TokioIo::new(socket)).await?;
        let connection = tokio::spawn(connection);
        let node = Self {
            endpoint: endpoint.to_owned(),
            origin: origin.parse().context("invalid endpoint")?,
            requests,
            token: None,
            response_bytes_max: RESPONSE_BYTES_MAX,
        };
        // Any response will do, but etcd 3.4 resets a request that is not gRPC.
        let check = Request::post(node.uri("/grpc.health.v1.Health/Check")?).header(CONTENT_TYPE, "application/grpc");
        let empty_message = Body::new(Full::new(Bytes::from_static(&[0; 5])));
        if let Err(error) = node.requests.clone().send_request(check.body(empty_message)?).await {
            if node.requests.is_closed() {
                // The connection's task has the cause, such as a refused certificate.
                connection.await??;
            }
            return Err(error).context("is it a node's client port?");
        }
        Ok(node)
    }

    /// Accepts a response with any value that a client can have written.
    pub fn accepting_largest_values(self) -> Self {
        Self { response_bytes_max: VALUE_RESPONSE_BYTES_MAX, ..self }
    }

    /// A plain HTTP request.
    pub(super) async fn get(&self, path: &str) -> anyhow::Result<(StatusCode, Bytes)> {
        let request = Request::get(self.uri(path)?).body(Body::empty())?;
        let (head, body) = self.requests.clone().send_request(request).await?.into_parts();
        let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await.map_err(anyhow::Error::from_boxed)?;
        Ok((head.status, body.to_bytes()))
    }

    /// A unary call with a timeout.
    pub async fn call<M: Message + Default + 'static>(
        &self,
        path: &str,
        request: &impl RequestMessage,
    ) -> anyhow::Result<M> {
        in_time(self.unary(path, request)).await.with_context(|| format!("node at {}", self.endpoint))
    }

    /// Like [`call`](Self::call), with more time to send a large request.
    pub async fn upload<M: Message + Default + 'static>(
        &self,
        path: &str,
        request: &impl RequestMessage,
    ) -> anyhow::Result<M> {
        let timeout =
            RESPONSE_TIMEOUT + Duration::from_secs((request.encoded_len() / UPLOAD_BYTES_PER_SECOND_MIN) as u64);
        within(timeout, self.unary(path, request)).await.with_context(|| format!("node at {}", self.endpoint))
    }

    pub(super) async fn unary<M: Message + Default + 'static>(
        &self,
        path: &str,
        request: &impl RequestMessage,
    ) -> anyhow::Result<M> {
        let mut responses = self.start_call(path, request).await?;
        let response = responses.message().await.map_err(CallError::new)?.context("the response is empty")?;
        responses.trailers().await.map_err(CallError::new)?;
        Ok(response)
    }

    /// A call with a stream of responses.
    pub async fn stream<M: Message + Default + 'static>(
        &self,
        path: &str,
        request: &impl RequestMessage,
        mut visit: impl FnMut(M) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let mut responses = in_time(self.start_call(path, request)).await?;
        while let Some(response) = in_time(async { Ok(responses.message().await.map_err(CallError::new)?) }).await? {
            visit(response)?;
        }
        Ok(())
    }

    async fn start_call<Q: RequestMessage, M: Message + Default + 'static>(
        &self,
        path: &str,
        request: &Q,
    ) -> anyhow::Result<Streaming<M>> {
        let requests = self.requests.clone();
        let token = self.token.clone();
        let service = tower::service_fn(move |mut request: Request<Body>| {
            request.headers_mut().extend(token.clone().map(|token| (http::HeaderName::from_static("token"), token)));
            let response = requests.clone().send_request(request);
            async move {
                let response = response.await?;
                anyhow::ensure!(
                    response.status().is_success(),
                    "it returned {}: is it a node's client port?",
                    response.status()
                );
                anyhow::Ok(response)
            }
        });

        let mut grpc = tonic::client::Grpc::with_origin(service, self.origin.clone())
            .max_decoding_message_size(self.response_bytes_max);
        let codec = tonic_prost::ProstCodec::<Q, M>::default();
        Ok(grpc
            .server_streaming(tonic::Request::new(request.clone()), path.parse()?, codec)
            .await
            .map_err(CallError::new)?
            .into_inner())
    }

    fn uri(&self, path: &str) -> anyhow::Result<Uri> {
        let mut uri = self.origin.clone().into_parts();
        uri.path_and_query = Some(path.parse()?);
        Ok(Uri::from_parts(uri)?)
    }
}

async fn in_time<T>(call: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    within(RESPONSE_TIMEOUT, call).await
}

async fn within<T>(timeout: Duration, call: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    tokio::time::timeout(timeout, call).await.map_err(|_| anyhow!("no response within {timeout:?}"))?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_that_share_a_code_have_different_causes() {
        for (code, text, cause) in [
            (Code::OutOfRange, "etcdserver: mvcc: required revision has been compacted", CallCause::Other),
            (Code::OutOfRange, "etcdserver: mvcc: required revision is a future revision", CallCause::Other),
            (Code::OutOfRange, "Error, decoded message length too large", CallCause::ResponseTooLarge),
            (Code::ResourceExhausted, "grpc: received message larger than max (9 vs. 8)", CallCause::RequestTooLarge),
            (Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded", CallCause::NoSpace),
            (Code::FailedPrecondition, "etcdserver: authentication is not enabled", CallCause::AuthNotEnabled),
        ] {
            let error = anyhow::Error::new(CallError::new(Status::new(code, text))).context("node at a");
            assert_eq!(CallCause::of(&error), cause, "{text}");
        }
    }
}
