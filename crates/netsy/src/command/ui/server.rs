//! Serves the page, and guards its JSON routes.

use super::query::Query;
use super::routes::History;
use crate::command::accept::serve_each;
use bytes::Bytes;
use http::header::{AUTHORIZATION, CONTENT_TYPE, HOST, HeaderValue};
use http::request::Parts;
use http::{Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use netsy_runtime::progress::Progress;
use serde_json::{Value, json};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::net::TcpListener;
use tokio::sync::{Notify, Semaphore, watch};

/// A query takes memory in proportion to the number of keys.
const QUERIES_MAX: usize = 2;
/// With trusted types, the browser refuses to parse any string as HTML.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";
const HEADERS: [(&str, &str); 5] = [
    ("content-security-policy", POLICY),
    ("referrer-policy", "no-referrer"),
    ("x-content-type-options", "nosniff"),
    ("cross-origin-resource-policy", "same-origin"),
    ("cache-control", "no-store"),
];

type Reply = Response<Full<Bytes>>;

#[derive(Clone)]
pub enum Phase {
    Loading,
    Failed(String),
    Ready(Arc<History>),
}

/// How the page wants the bucket to be read again.
#[derive(Clone, Copy)]
pub enum Reload {
    SameWindow,
    WithOlder,
}

pub struct Site {
    token: String,
    phase: watch::Sender<Phase>,
    reload: Notify,
    wants_older: AtomicBool,
    loading: Progress,
    planning: Progress,
    queries: Arc<Semaphore>,
    /// A plan can take long, and must not hold up the other queries.
    plans: Arc<Semaphore>,
}

impl Site {
    pub fn new(token: String, loading: Progress) -> Self {
        Self {
            token,
            phase: watch::Sender::new(Phase::Loading),
            reload: Notify::new(),
            wants_older: AtomicBool::new(false),
            loading,
            planning: Progress::default(),
            queries: Arc::new(Semaphore::new(QUERIES_MAX)),
            plans: Arc::new(Semaphore::new(1)),
        }
    }

    /// Returns when the page requests that the bucket be read again.
    pub async fn serve_until_reload(&self, phase: Phase) -> Reload {
        self.phase.send_replace(phase);
        self.reload.notified().await;
        if self.wants_older.load(Ordering::SeqCst) { Reload::WithOlder } else { Reload::SameWindow }
    }

    fn current(&self) -> Phase {
        Phase::clone(&self.phase.borrow())
    }

    /// Compares in constant time.
    fn has_token(&self, request: &Parts) -> bool {
        let given = request.headers.get(AUTHORIZATION).map(HeaderValue::as_bytes).unwrap_or_default();
        let expected = format!("Bearer {}", self.token);
        let differing = given.iter().zip(expected.bytes()).fold(0_u8, |bits, (a, b)| bits | (*a ^ b));
        given.len() == expected.len() && differing == 0
    }

    fn status(&self) -> Value {
        let (mut status, progress) = match self.current() {
            Phase::Loading => (json!({ "phase": "loading" }), &self.loading),
            Phase::Failed(error) => return json!({ "phase": "failed", "error": error }),
            Phase::Ready(history) => (history.status(), &self.planning),
        };
        let (step, bytes) = progress.current();
        status["step"] = json!(step);
        status["bytes"] = json!(bytes);
        status
    }

    /// Frees the old index first, so that there are never two.
    fn request_reload(&self, wants_older: bool) {
        let previous = self.phase.send_replace(Phase::Loading);
        if !matches!(previous, Phase::Loading) {
            self.wants_older.store(wants_older, Ordering::SeqCst);
            self.reload.notify_one();
        }
    }
}

pub async fn serve(listener: TcpListener, site: Arc<Site>) {
    serve_each(listener, move |stream| {
        let site = site.clone();
        let service = service_fn(move |request: Request<Incoming>| respond(site.clone(), request.into_parts().0));
        // The timer enables hyper's timeout for a client that sends no request.
        http1::Builder::new().timer(TokioTimer::new()).keep_alive(false).serve_connection(TokioIo::new(stream), service)
    })
    .await;
}

async fn respond(site: Arc<Site>, request: Parts) -> Result<Reply, !> {
    let host = request.headers.get(HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
    if !is_loopback(host) {
        return Ok(refusal(StatusCode::FORBIDDEN, "the Host is not loopback: open the address that netsy ui printed"));
    }

    let method = request.method.as_str();
    let path = request.uri.path();
    let file = match path {
        "/" => Some(("text/html; charset=utf-8", include_str!("page/index.html"))),
        "/style.css" => Some(("text/css; charset=utf-8", include_str!("page/style.css"))),
        "/script.js" => Some(("text/javascript; charset=utf-8", include_str!("page/script.js"))),
        _ => None,
    };
    if method != "GET" && (method, path) != ("POST", "/api/reload") {
        return Ok(refusal(StatusCode::METHOD_NOT_ALLOWED, "netsy ui is read-only: use GET"));
    }

    // These hold no data, and the browser requests them before the page can send the token.
    if let Some((content_type, text)) = file {
        return Ok(reply(StatusCode::OK, content_type, text.to_owned()));
    }

    if !site.has_token(&request) {
        let message = "the token is missing or wrong: open the whole address that netsy ui printed";
        return Ok(refusal(StatusCode::UNAUTHORIZED, message));
    }

    if path == "/api/status" {
        return Ok(json_reply(StatusCode::OK, &site.status()));
    }
    if method == "POST" {
        site.request_reload(request.uri.query() == Some("older"));
        return Ok(json_reply(StatusCode::OK, &json!({})));
    }

    // Another tab may have asked for the bucket to be read again.
    let mut phase = site.phase.subscribe();
    drop(phase.wait_for(|phase| !matches!(phase, Phase::Loading)).await);

    let permits = if path == "/api/plan" { site.plans.clone() } else { site.queries.clone() };
    let uri = request.uri.clone();
    // The task keeps the permit, because it outlives a request that the browser abandons.
    let permit = permits.acquire_owned().await;
    let task = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        run_query(&site, uri.path(), uri.query().unwrap_or_default())
    });
    Ok(task.await.unwrap_or_else(|error| refusal(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string())))
}

fn run_query(site: &Site, path: &str, parameters: &str) -> Reply {
    let Phase::Ready(history) = site.current() else {
        return refusal(StatusCode::SERVICE_UNAVAILABLE, "the history has not been read yet: reload the page");
    };
    let query = match Query::parse(parameters) {
        Ok(query) => query,
        Err(error) => return refusal(StatusCode::BAD_REQUEST, &error.to_string()),
    };

    let result: anyhow::Result<Value> = match path {
        "/api/deletions" => history.deletions(&query),
        "/api/search" => history.search(&query),
        "/api/tree" => history.tree(&query),
        "/api/timeline" => history.timeline(&query),
        "/api/changes" => history.changes(&query),
        "/api/versions" => history.versions(&query),
        "/api/value" => history.value(&query),
        "/api/plan" => history.plan(&query, &site.planning),
        _ => return refusal(StatusCode::NOT_FOUND, "there is no such route"),
    };

    match result {
        Ok(value) => json_reply(StatusCode::OK, &value),
        Err(error) if error.is::<std::io::Error>() => refusal(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string()),
        Err(error) => refusal(StatusCode::BAD_REQUEST, &error.to_string()),
    }
}

/// Another site can point its own name at this machine (DNS rebinding). Any port passes, since `ssh -L` may change it.
fn is_loopback(host: &str) -> bool {
    let name = host.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok()).map_or(host, |(name, _)| name);
    let address = name.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(name);
    name.eq_ignore_ascii_case("localhost") || address.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

fn refusal(status: StatusCode, message: &str) -> Reply {
    json_reply(status, &json!({ "error": message }))
}

fn json_reply(status: StatusCode, value: &Value) -> Reply {
    reply(status, "application/json", value.to_string())
}

fn reply(status: StatusCode, content_type: &'static str, body: String) -> Reply {
    let mut response = Response::new(Full::new(Bytes::from(body)));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    for (name, value) in HEADERS {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

#[cfg(test)]
mod tests {
    use super::is_loopback;

    #[test]
    fn only_a_loopback_host_is_served() {
        for host in ["127.0.0.1:8080", "127.0.0.1", "LocalHost:1", "[::1]:8080", "[::1]"] {
            assert!(is_loopback(host), "{host}");
        }
        for host in ["", "example.test", "127.0.0.1.example.test:80", "localhost:1@example.test", "0.0.0.0:80"] {
            assert!(!is_loopback(host), "{host}");
        }
    }
}
