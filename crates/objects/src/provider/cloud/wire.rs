//! The HTTP client under `object_store`, which applies timeouts and the retry budget, and records each outcome.
//!
//! `object_store`'s own errors lose that detail: they conflate a 409 with a 412, and a 5xx with a closed connection.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use http::response::Parts;
use http::{HeaderMap, Method, StatusCode};
use http_body::{Body, Frame, SizeHint};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody, HttpService,
};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::budget::{RetryBudget, Target};
use super::errors::{FOREIGN_404, has_throttling_code, is_stores_404, redacted};
use super::proxy::Proxies;
use super::uplink::Uplink;
use super::{checksum, trust, xml};
use crate::bucket::{BucketError, Result};
use crate::calls::BucketMetrics;
use crate::credentials::{self, env};
use crate::layout::PROBE_PREFIX;

const CONNECT_TIMEOUT_MAX: Duration = Duration::from_secs(5);
/// Idle connections are dropped before the store is likely to close them, because a request on a closing connection
/// gets no response.
const IDLE_CONNECTION_MAX: Duration = Duration::from_secs(15);
/// The kernel closes a connection whose peer accepts none of its bytes for this long. One of many on a congested link can
/// pause for several seconds.
#[cfg(target_os = "linux")]
const UNACKNOWLEDGED_TIMEOUT_MIN: Duration = Duration::from_secs(30);
/// Size limit for an error body. S3 echoes the request in it, in several forms.
const ERROR_BODY_BYTES_MAX: usize = 64 * 1024;

/// The outcome of a request, as far as the client knows.
#[derive(Debug, Clone)]
pub(crate) enum Outcome {
    /// The connection failed or the retry budget was spent, so the store never saw the request.
    NotSent,
    Responded(StatusCode),
    /// Sent, wholly or in part, without a response.
    NoResponse,
}

/// A request extension that passes through `object_store` and is filled in by [`Wire`].
#[derive(Debug, Clone, Default)]
pub(crate) struct OutcomeSlot(Arc<Mutex<Option<Outcome>>>);

impl OutcomeSlot {
    pub fn get(&self) -> Option<Outcome> {
        self.0.lock().clone()
    }
}

/// A request extension that marks a read or write of a probe's object. Only those responses show the bucket's current
/// settings, because other objects may be older than a setting.
#[derive(Debug, Clone, Copy)]
pub(super) struct OfProbe;

impl OfProbe {
    pub(super) fn mark(key: &str, extensions: &mut http::Extensions) {
        if key.starts_with(PROBE_PREFIX) {
            extensions.insert(Self);
        }
    }
}

#[derive(Debug, Clone)]
pub struct Wire {
    client: reqwest::Client,
    proxies: Arc<Proxies>,
    /// Limits the wait for the response's headers.
    uplink: Arc<Uplink>,
    /// Limits the wait for each frame of the response's body.
    timeout: Duration,
    /// Set if requests go to the store, and not to a credential service.
    metrics: Option<Arc<BucketMetrics>>,
    /// Set together with `metrics`.
    budget: Option<Arc<RetryBudget>>,
    /// Extra headers for requests that create an object.
    object_headers: HeaderMap,
    /// Whether uploads carry `x-goog-hash`.
    goog_hash: bool,
}

impl Wire {
    /// A client for credential and key services. `extra_roots`: PEM certificates to trust besides the system's.
    pub fn to_services(extra_roots: Option<&[u8]>) -> Result<Wire> {
        Wire::new(credentials::TIMEOUT, extra_roots, Proxies::only_for_tls)
    }

    /// A client for the store, which may be behind a proxy even without TLS.
    pub(super) fn to_store(timeout: Duration, extra_roots: Option<&[u8]>) -> Result<Wire> {
        Wire::new(timeout, extra_roots, std::convert::identity)
    }

    fn new(timeout: Duration, extra_roots: Option<&[u8]>, restrict: fn(Proxies) -> Proxies) -> Result<Wire> {
        let fail = |why: String| BucketError::refused("open", "", format_args!("no HTTP client: {why}"));
        let proxies = Arc::new(Proxies::of(env).map(restrict).map_err(|e| fail(e.to_string()))?);
        let chosen = proxies.clone();
        let builder = reqwest::Client::builder()
            // Replaces the library's own reading of the variables.
            .proxy(reqwest::Proxy::custom(move |url| chosen.for_url(url).map(|proxy| proxy.url.clone())))
            .tls_backend_preconfigured(trust::client_config(extra_roots).map_err(|e| fail(e.to_string()))?)
            .user_agent(concat!("netsy/", env!("CARGO_PKG_VERSION")))
            .http1_only()
            .redirect(reqwest::redirect::Policy::none())
            .connect_timeout(timeout.min(CONNECT_TIMEOUT_MAX))
            // Closing a connection discards what an abandoned request has left in its socket.
            .tcp_linger(Duration::ZERO)
            .pool_idle_timeout(IDLE_CONNECTION_MAX);
        #[cfg(target_os = "linux")]
        let builder = builder.tcp_user_timeout(timeout.max(UNACKNOWLEDGED_TIMEOUT_MIN));
        Ok(Wire {
            client: builder.build().map_err(|e| fail(chain(&e)))?,
            proxies,
            uplink: Arc::new(Uplink::new(timeout)),
            timeout,
            metrics: None,
            budget: None,
            object_headers: HeaderMap::new(),
            goog_hash: false,
        })
    }

    /// For requests to the store itself: counts them, charges them to `budget`, and believes a 404 only with one of the
    /// store's error codes.
    pub(super) fn for_store(self, metrics: &Arc<BucketMetrics>, budget: &Arc<RetryBudget>) -> Wire {
        Wire { metrics: Some(metrics.clone()), budget: Some(budget.clone()), ..self }
    }

    /// Adds these headers to each request that creates an object. The default headers of [`ClientOptions`] have no
    /// effect, as they apply to the client that this one replaces.
    pub fn with_object_headers(self, object_headers: HeaderMap) -> Wire {
        Wire { object_headers, ..self }
    }

    /// Adds Google's checksum header to each PUT.
    pub fn with_goog_hash(self) -> Wire {
        Wire { goog_hash: true, ..self }
    }

    pub(super) fn uplink(&self) -> Arc<Uplink> {
        Arc::clone(&self.uplink)
    }

    /// What to append to an error of a request to `url`: its proxy, if it has one.
    pub fn through(&self, url: &reqwest::Url) -> String {
        self.proxies.for_url(url).map(|proxy| format!(", through {proxy}")).unwrap_or_default()
    }

    /// Replaces a status that `object_store` would mishandle. Returns the error's `text`, which then names the original.
    fn correct_status(&self, head: &mut Parts, mut text: String, set_outcome: &dyn Fn(Outcome)) -> String {
        // Only a client of the store itself has `metrics`.
        if self.metrics.is_some() && head.status == StatusCode::NOT_FOUND && !is_stores_404(&text) {
            // Proxies such as Traefik respond with 404 while they have no healthy backend. As a 502 it is retried, and
            // no layer above can take it for a missing object.
            head.status = StatusCode::BAD_GATEWAY;
            set_outcome(Outcome::Responded(head.status));
            text = format!("{FOREIGN_404}: {text}");
        }

        if let Some(region) = head.headers.get("x-amz-bucket-region").and_then(|region| region.to_str().ok())
            && head.status == StatusCode::MOVED_PERMANENTLY
        {
            // `object_store` discards the body of a redirect, and with it the region.
            text = format!(
                "sent as {}: <Error><Code>PermanentRedirect</Code><Region>{region}</Region></Error>",
                head.status
            );
            head.status = StatusCode::BAD_REQUEST;
        }

        let is_other_4xx = head.status.is_client_error() && head.status != StatusCode::TOO_MANY_REQUESTS;
        if self.metrics.is_some() && is_other_4xx && has_throttling_code(&text) {
            // Some stores throttle with a 400 or a 403, which `object_store` would not retry.
            text = format!("sent as {}: {text}", head.status);
            head.status = StatusCode::TOO_MANY_REQUESTS;
            set_outcome(Outcome::Responded(head.status));
        }
        text
    }

    /// For other libraries that call the provider's services.
    #[cfg(feature = "aws-profile")]
    pub fn client(&self) -> &reqwest::Client {
        &self.client
    }
}

impl HttpConnector for Wire {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for Wire {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (parts, body) = request.into_parts();
        let slot = parts.extensions.get::<OutcomeSlot>().cloned();
        let set_outcome = |outcome| {
            if let Some(slot) = &slot {
                *slot.0.lock() = Some(outcome);
            }
        };
        let count_request = |status| {
            if let Some(metrics) = &self.metrics {
                metrics.requests.ended(&parts.method, parts.uri.query().unwrap_or_default(), status);
            }
        };
        let track_outage = |status| {
            if let Some(metrics) = &self.metrics {
                metrics.outage.record(&parts.method, parts.uri.query().unwrap_or_default(), status);
            }
        };
        let target = Target::of(&parts.method, &parts.uri);
        let record_response = |status: StatusCode, text: &str| {
            track_outage(Some(status));
            if let Some(budget) = &self.budget {
                budget.record(&target, status, text);
            }
        };

        // While the retry budget is spent, `admit` waits, and fails only after `PROBE_INTERVAL_MAX`.
        if let Some(budget) = &self.budget
            && let Err(withheld) = budget.admit(&target).await
        {
            set_outcome(Outcome::NotSent);
            return Err(HttpError::new(HttpErrorKind::Connect, withheld));
        }

        let length = body.content_length() as u64;
        let url =
            parts.uri.to_string().parse::<reqwest::Url>().map_err(|e| HttpError::new(HttpErrorKind::Unknown, e))?;
        let proxy = self.through(&url);
        if let Some(metrics) = &self.metrics {
            record_route(metrics, &url, &proxy);
        }

        let mut request = reqwest::Request::new(parts.method.clone(), url);
        *request.headers_mut() = parts.headers;
        if parts.method == Method::PUT {
            request.headers_mut().extend(self.object_headers.clone());
        }
        if self.goog_hash && parts.method == Method::PUT {
            let hash = checksum::goog_hash(body.clone()).await?;
            request.headers_mut().insert("x-goog-hash", hash);
        }
        let sending = self.uplink.begin(length);
        *request.body_mut() = Some(reqwest::Body::wrap(sending.body(body)));

        set_outcome(Outcome::NoResponse);
        let finished = tokio::select! {
            biased;
            response = self.client.execute(request) => Some(response),
            () = sending.stalled() => None,
        };
        let Some(response) = finished else {
            count_request(None);
            track_outage(None);
            if let Some(budget) = &self.budget {
                budget.record_timeout(&target);
            }
            let text = format!("{}{proxy}", TimedOut(self.timeout));
            return Err(HttpError::new(HttpErrorKind::Timeout, std::io::Error::other(text)));
        };
        let response = response.map_err(|e| {
            count_request(None);
            track_outage(None);
            if e.is_connect() {
                set_outcome(Outcome::NotSent);
            }
            http_error(e, &proxy)
        })?;
        if response.status().is_success() {
            sending.succeeded();
        }
        count_request(Some(response.status()));
        set_outcome(Outcome::Responded(response.status()));

        let response: http::Response<reqwest::Body> = response.into();
        let (mut head, body) = response.into_parts();
        let timeout = self.timeout;
        let with_timeout = move |body| IdleTimeoutBody { body, idle: Box::pin(tokio::time::sleep(timeout)), timeout };
        let has_error_body = !head.status.is_success() && parts.method != Method::HEAD;
        if has_error_body {
            // Sanitized, because `object_store` would report an oversized or non-text body instead of the status.
            let text = error_text(with_timeout(body)).await;
            let text = self.correct_status(&mut head, text, &set_outcome);
            record_response(head.status, &text);
            return Ok(HttpResponse::from_parts(head, HttpResponseBody::from(text)));
        }

        record_response(head.status, "");
        if let Some(metrics) = &self.metrics {
            let mut traits = metrics.traits.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
            if parts.extensions.get::<OfProbe>().is_some() {
                traits.observe(&head.headers);
            } else {
                traits.observe_server(&head.headers);
            }
        }

        let body = with_timeout(body);
        if parts.method == Method::GET && parts.uri.query().is_some_and(is_list_query) {
            // Removes foreign keys, and turns a body that is not a listing into a 500.
            return listing_response(head, body).await;
        }
        Ok(HttpResponse::from_parts(head, HttpResponseBody::new(body)))
    }
}

/// Reads a page of a listing, and removes its foreign keys.
async fn listing_response(mut head: Parts, body: IdleTimeoutBody) -> Result<HttpResponse, HttpError> {
    let page = http_body_util::BodyExt::collect(body).await?.to_bytes();
    if let Some(listing) = xml::without_foreign_keys(&page) {
        return Ok(HttpResponse::from_parts(head, HttpResponseBody::from(listing)));
    }
    // It is not a listing. Report it as a server error, so that it is retried.
    head.status = StatusCode::INTERNAL_SERVER_ERROR;
    let text = redacted(&String::from_utf8_lossy(&page));
    Ok(HttpResponse::from_parts(head, HttpResponseBody::from(text)))
}

/// Records where the first request to the store goes, and logs it if a proxy applies.
fn record_route(metrics: &BucketMetrics, url: &reqwest::Url, proxy: &str) {
    metrics.route.get_or_init(|| {
        let route = format!("{}{proxy}", url.origin().ascii_serialization());
        if !proxy.is_empty() {
            tracing::info!(event = "store_proxy", route, "requests to the store use a proxy: NO_PROXY exempts a host");
        }
        route
    });
}

async fn error_text(body: IdleTimeoutBody) -> String {
    use http_body_util::BodyExt;
    let limited = http_body_util::Limited::new(body, ERROR_BODY_BYTES_MAX);
    match limited.collect().await {
        Ok(whole) => redacted(&String::from_utf8_lossy(&whole.to_bytes())),
        Err(e) => format!("(the response body cannot be read: {e})"),
    }
}

/// Whether a GET with this query lists objects.
pub(crate) fn is_list_query(query: &str) -> bool {
    query.split('&').any(|pair| pair.starts_with("list-type=") || pair == "comp=list")
}

/// `route` follows the error's text.
fn http_error(e: reqwest::Error, route: &str) -> HttpError {
    let kind = if e.is_connect() {
        HttpErrorKind::Connect
    } else if e.is_timeout() {
        HttpErrorKind::Timeout
    } else {
        HttpErrorKind::Interrupted
    };
    let text = chain(&e.without_url()) + route;
    HttpError::new(kind, std::io::Error::other(text))
}

/// Formats an error and its sources as one line.
pub fn chain(e: &dyn std::error::Error) -> String {
    let mut text = e.to_string();
    let mut next = e.source();
    while let Some(e) = next {
        let more = e.to_string();
        if !text.contains(&more) {
            text = format!("{text}: {more}");
        }
        next = e.source();
    }
    text
}

#[derive(Debug, thiserror::Error)]
#[error("no response within {0:?}")]
struct TimedOut(Duration);

/// A response body with an idle timeout.
struct IdleTimeoutBody {
    body: reqwest::Body,
    idle: Pin<Box<tokio::time::Sleep>>,
    timeout: Duration,
}

impl Body for IdleTimeoutBody {
    type Data = Bytes;
    type Error = HttpError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, HttpError>>> {
        let this = &mut *self;
        if let Poll::Ready(frame) = Pin::new(&mut this.body).poll_frame(cx) {
            this.idle.as_mut().reset(Instant::now() + this.timeout);
            return Poll::Ready(frame.map(|f| f.map_err(|e| http_error(e, ""))));
        }
        ready!(this.idle.as_mut().poll(cx));
        Poll::Ready(Some(Err(HttpError::new(HttpErrorKind::Timeout, TimedOut(this.timeout)))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
