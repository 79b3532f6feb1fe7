//! The HTTP client under `object_store`: its time-outs, and a note of what happened to
//! each request, which `object_store`'s own errors blur (a 409 and a 412 become one, a 5xx
//! and a closed connection another).

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use http::{HeaderMap, Method, StatusCode};
use http_body::{Body, Frame, SizeHint};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody, HttpService,
};
use object_store::path::Path;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::super::time_for;
use super::errors::{FOREIGN_404, for_messages, is_stores_404};
use super::{checksum, trust};
use crate::bucket::{Result, StoreError};
use crate::calls::StoreMetrics;

const CONNECT_TIMEOUT_MAX: Duration = Duration::from_secs(5);
/// Kept connections are dropped before the store is likely to close them, since a request
/// on a connection that is being closed ends unanswered.
const IDLE_CONNECTION_MAX: Duration = Duration::from_secs(15);
/// Of an error's body. S3 repeats the request in it, in several forms.
const ERROR_BODY_BYTES_MAX: usize = 64 * 1024;

/// What became of a request, as far as this end can tell.
#[derive(Debug, Clone)]
pub(crate) enum Fate {
    /// No connection: the store has not seen it.
    NotSent,
    Answered(StatusCode),
    /// Sent, wholly or in part, and no answer.
    Unanswered,
}

/// Travels with a request through `object_store` and is filled in by [`Wire`].
#[derive(Debug, Clone, Default)]
pub(crate) struct FateNote(Arc<Mutex<Option<Fate>>>);

impl FateNote {
    pub fn get(&self) -> Option<Fate> {
        self.0.lock().clone()
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Wire {
    client: reqwest::Client,
    /// Until the answer's head; then again between any two pieces of its body.
    timeout: Duration,
    /// Set if requests go to the store, and not to a credential service.
    metrics: Option<Arc<StoreMetrics>>,
    /// Of requests that make an object, beside what `object_store` gives them.
    object_headers: HeaderMap,
    /// Whether uploads carry `x-goog-hash`.
    goog_hash: bool,
}

impl Wire {
    /// `extra_roots`: PEM certificates to trust besides the system's.
    pub fn new(timeout: Duration, extra_roots: Option<&[u8]>) -> Result<Wire> {
        let fail = |why: String| StoreError::refused("open", "", format_args!("no HTTP client: {why}"));
        let builder = reqwest::Client::builder()
            .tls_backend_preconfigured(trust::client_config(extra_roots).map_err(fail)?)
            .user_agent(concat!("netsy/", env!("CARGO_PKG_VERSION")))
            .http1_only()
            .redirect(reqwest::redirect::Policy::none())
            .connect_timeout(timeout.min(CONNECT_TIMEOUT_MAX))
            .pool_idle_timeout(IDLE_CONNECTION_MAX);
        Ok(Wire {
            client: builder.build().map_err(|e| fail(chain(&e)))?,
            timeout,
            metrics: None,
            object_headers: HeaderMap::new(),
            goog_hash: false,
        })
    }

    /// For requests to the store itself: counts them, and believes a 404 only with one of the store's error codes.
    pub fn for_store(self, metrics: &Arc<StoreMetrics>) -> Wire {
        Wire { metrics: Some(metrics.clone()), ..self }
    }

    /// Each request that makes an object has these headers, too. (Default headers of [`ClientOptions`] go to the client
    /// that this one stands in for.)
    pub fn with_object_headers(self, object_headers: HeaderMap) -> Wire {
        Wire { object_headers, ..self }
    }

    /// Adds Google's checksum header to each PUT.
    pub fn with_goog_hash(self) -> Wire {
        Wire { goog_hash: true, ..self }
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
        let note = parts.extensions.get::<FateNote>().cloned();
        let set = |fate| {
            if let Some(note) = &note {
                *note.0.lock() = Some(fate);
            }
        };
        let ended = |answer| {
            if let Some(metrics) = &self.metrics {
                metrics.requests.ended(&parts.method, parts.uri.query().unwrap_or_default(), answer);
            }
        };
        let length = body.content_length() as u64;
        let url =
            parts.uri.to_string().parse::<reqwest::Url>().map_err(|e| HttpError::new(HttpErrorKind::Unknown, e))?;
        let mut request = reqwest::Request::new(parts.method.clone(), url);
        *request.headers_mut() = parts.headers;
        if makes_object(&parts.method, parts.uri.query().unwrap_or_default()) {
            request.headers_mut().extend(self.object_headers.clone());
        }
        if self.goog_hash && parts.method == Method::PUT {
            let hash = checksum::goog_hash(body.clone()).await?;
            request.headers_mut().insert("x-goog-hash", hash);
        }
        *request.body_mut() = Some(reqwest::Body::wrap(body));

        set(Fate::Unanswered);
        let answer = match tokio::time::timeout(time_for(self.timeout, length), self.client.execute(request)).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(e)) => {
                ended(None);
                if e.is_connect() {
                    set(Fate::NotSent);
                }
                return Err(http_error(e));
            }
            Err(_) => {
                ended(None);
                return Err(HttpError::new(HttpErrorKind::Timeout, TimedOut(self.timeout)));
            }
        };
        ended(Some(answer.status()));
        set(Fate::Answered(answer.status()));
        let answer: http::Response<reqwest::Body> = answer.into();
        let (mut parts_back, body) = answer.into_parts();
        // An error's body is text for a message: one that is too long or not text would
        // make `object_store` report that instead of the status.
        let plain = parts_back.status.is_success() || parts.method == Method::HEAD;
        let body = Watched { body, idle: Box::pin(tokio::time::sleep(self.timeout)), timeout: self.timeout };
        let lists = parts.method == Method::GET && parts.uri.query().is_some_and(is_list_query);
        if plain && lists {
            let page = http_body_util::BodyExt::collect(body).await?.to_bytes();
            if let Some(format) = listing_format(&page) {
                return Ok(HttpResponse::from_parts(parts_back, HttpResponseBody::from(listable(&page, format))));
            }
            // Asked again, as after any error of the store's own.
            parts_back.status = StatusCode::INTERNAL_SERVER_ERROR;
            let text = for_messages(&String::from_utf8_lossy(&page));
            return Ok(HttpResponse::from_parts(parts_back, HttpResponseBody::from(text)));
        }
        if plain {
            return Ok(HttpResponse::from_parts(parts_back, HttpResponseBody::new(body)));
        }
        let mut text = error_text(body).await;
        if self.metrics.is_some() && parts_back.status == StatusCode::NOT_FOUND && !is_stores_404(&text) {
            // Proxies such as Traefik respond with 404 while they have no healthy backend. As a 502 it is retried, and
            // no layer above can take it for a missing object.
            parts_back.status = StatusCode::BAD_GATEWAY;
            set(Fate::Answered(parts_back.status));
            text = format!("{FOREIGN_404}: {text}");
        }
        Ok(HttpResponse::from_parts(parts_back, HttpResponseBody::from(text)))
    }
}

/// Whether the request writes an object, or begins one that comes in parts.
fn makes_object(method: &Method, query: &str) -> bool {
    match method.as_str() {
        "PUT" => !query.contains("uploadId="),
        "POST" => query.starts_with("uploads"),
        _ => false,
    }
}

async fn error_text(body: Watched) -> String {
    use http_body_util::BodyExt;
    let limited = http_body_util::Limited::new(body, ERROR_BODY_BYTES_MAX);
    match limited.collect().await {
        Ok(whole) => for_messages(&String::from_utf8_lossy(&whole.to_bytes())),
        Err(e) => format!("(the response body cannot be read: {e})"),
    }
}

/// Whether a GET with this query lists objects.
pub(crate) fn is_list_query(query: &str) -> bool {
    query.split('&').any(|pair| pair.starts_with("list-type=") || pair == "comp=list")
}

/// The XML tags of a listing.
struct ListingFormat {
    root: &'static str,
    object: (&'static str, &'static str),
    key: (&'static str, &'static str),
}

/// S3 and GCS, then Azure.
static LISTING_FORMATS: [ListingFormat; 2] = [
    ListingFormat { root: "ListBucketResult", object: ("<Contents>", "</Contents>"), key: ("<Key>", "</Key>") },
    ListingFormat { root: "EnumerationResults", object: ("<Blob>", "</Blob>"), key: ("<Name>", "</Name>") },
];

/// Amazon's S3 may answer with status 200 and an error in the body, which `object_store` takes for the last page, without keys:
/// the log would seem to end before it does, and parts of snapshots to be named by none.
fn listing_format(page: &[u8]) -> Option<&'static ListingFormat> {
    (0..page.len()).find_map(|at| LISTING_FORMATS.iter().find(|format| page[at..].starts_with(format.root.as_bytes())))
}

/// A page of a listing without what can only be somebody else's: keys that `object_store` has no path for, such as `a//b`,
/// for one of which it fails the whole listing, and markers of folders, `a/`, which it would call `a`.
fn listable(page: &Bytes, format: &ListingFormat) -> Bytes {
    let (start, end) = format.object;
    let Ok(mut rest) = std::str::from_utf8(page) else { return page.clone() };
    // Control characters come as `&#…;`.
    let has_path = |key: &str| !key.ends_with('/') && !key.contains("&#") && Path::parse(key).is_ok();
    let mut kept = String::with_capacity(rest.len());
    while let Some(begin) = rest.find(start)
        && let Some(length) = rest[begin..].find(end)
    {
        let (object, after) = rest.split_at(begin + length + end.len());
        let key = object.split_once(format.key.0).and_then(|(_, key)| key.split_once(format.key.1));
        kept.push_str(if key.is_none_or(|(key, _)| has_path(key)) { object } else { &object[..begin] });
        rest = after;
    }
    kept.push_str(rest);
    kept.into()
}

fn http_error(e: reqwest::Error) -> HttpError {
    let kind = if e.is_connect() {
        HttpErrorKind::Connect
    } else if e.is_timeout() {
        HttpErrorKind::Timeout
    } else {
        HttpErrorKind::Interrupted
    };
    let text = chain(&e.without_url());
    HttpError::new(kind, std::io::Error::other(text))
}

/// An error and what is behind it, in one line.
pub(crate) fn chain(e: &dyn std::error::Error) -> String {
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

/// A body that fails when nothing of it arrives for a while.
struct Watched {
    body: reqwest::Body,
    idle: Pin<Box<tokio::time::Sleep>>,
    timeout: Duration,
}

impl Body for Watched {
    type Data = Bytes;
    type Error = HttpError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, HttpError>>> {
        let this = &mut *self;
        if let Poll::Ready(frame) = Pin::new(&mut this.body).poll_frame(cx) {
            this.idle.as_mut().reset(Instant::now() + this.timeout);
            return Poll::Ready(frame.map(|f| f.map_err(http_error)));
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
