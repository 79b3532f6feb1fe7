//! Plain HTTP, on the client port alongside gRPC and on a separate port for probes and scrapes.

mod call_metrics;
mod checks;
mod etcd_metrics;
mod exposition;
mod gzip;
mod health;
mod page;
mod process;
mod scrape;
mod status;

use crate::grpc::reply::Responder;
use crate::transport::Incoming;
use crate::transport::shared::Counted;
use bytes::Bytes;
use http::header::{ALLOW, CONTENT_TYPE, HeaderValue};
use http::{Method, Request, Response, StatusCode};
use netsy_service::Service;
use netsy_service::versions;
use std::future::Future;
use std::sync::Arc;

const TEXT: &str = "text/plain; charset=utf-8";
const JSON: &str = "application/json";

/// Handles a request over HTTP/2, where a client could open many and read none of the responses. The request counts as
/// one of the connection's calls, and a semaphore limits the unread responses.
pub(crate) async fn over_http2<F>(incoming: Incoming, handler: impl FnOnce(Request<()>) -> F)
where
    F: Future<Output = Response<Bytes>>,
{
    let Incoming { head, send, shared, .. } = incoming;
    let _counted = Counted::unary(&shared);
    // The semaphore is never closed. If it were, responding without a permit would be the better failure.
    let _slot = shared.connection.long_reads.clone().acquire_owned().await.ok();
    let method = head.method.clone();
    let response = handler(Request::from_parts(head, ())).await;
    Responder { send, shared }.finish_http(method, response).await;
}

/// Handles a request on the client port.
pub(crate) async fn client_port(service: Arc<Service>, request: Request<()>) -> Response<Bytes> {
    match request.uri().path() {
        // As in etcd, whatever the node's health. HAProxy's checks use this method by default.
        _ if request.method() == Method::OPTIONS => respond(StatusCode::OK, TEXT, ""),
        "/version" => get(&request).unwrap_or_else(|| version(&service)),
        _ => health_port(service, request).await,
    }
}

/// Handles a request on the health port.
pub(crate) async fn health_port(service: Arc<Service>, request: Request<()>) -> Response<Bytes> {
    let path = request.uri().path();
    let query = Query(request.uri().query().unwrap_or(""));
    let is_probe = |root: &str| path == root || path.strip_prefix(root).is_some_and(|rest| rest.starts_with('/'));
    let is_page = matches!(path, "/" | "/status" | "/metrics" | "/health");
    let is_known_path = is_page || is_probe("/livez") || is_probe("/readyz");
    if !is_known_path {
        return respond(StatusCode::NOT_FOUND, TEXT, "404 page not found\n");
    }

    let requires_get = path != "/metrics";
    if requires_get && let Some(refusal) = get(&request) {
        return refusal;
    }

    match path {
        "/" => page::page(),
        "/status" => status::status(&service, query).await,
        "/metrics" => gzip::if_accepted(request.headers(), scrape::scrape(&service)),
        "/health" => health::health(&service, query).await,
        _ => checks::probe(&service, path, query).await,
    }
}

/// Handles a request on the health port before the node has started: the process is live but not ready.
pub(crate) fn while_starting(head: &http::request::Parts, why: &str) -> Response<Bytes> {
    let path = head.uri.path();
    if head.method != Method::GET {
        return not_allowed();
    }
    let is_probe = |root: &str| path == root || path.strip_prefix(root).is_some_and(|rest| rest.starts_with('/'));
    let unready = StatusCode::SERVICE_UNAVAILABLE;
    match path {
        _ if is_probe("/livez") => respond(StatusCode::OK, TEXT, "ok\n"),
        _ if is_probe("/readyz") => respond(unready, TEXT, format!("[-]start failed: {why}\n")),
        "/health" => {
            let body = serde_json::json!({ "health": "false", "reason": why });
            respond(unready, JSON, body.to_string())
        }
        "/" => page::page(),
        "/status" => status::starting(why),
        "/metrics" => respond(unready, TEXT, format!("{why}\n")),
        _ => respond(StatusCode::NOT_FOUND, TEXT, "404 page not found\n"),
    }
}

fn version(service: &Service) -> Response<Bytes> {
    let cluster = if service.has_leader() { versions::of(service.node()).cluster } else { "not_decided" };
    let text = format!(
        r#"{{"etcdserver":"{}","etcdcluster":"{cluster}","storage":"{}"}}"#,
        versions::of(service.node()).server,
        versions::of(service.node()).cluster
    );
    respond(StatusCode::OK, JSON, text)
}

/// The 405 response, if the method is not GET.
fn get(request: &Request<()>) -> Option<Response<Bytes>> {
    if request.method() == Method::GET {
        return None;
    }
    Some(not_allowed())
}

fn not_allowed() -> Response<Bytes> {
    let mut refusal = respond(StatusCode::METHOD_NOT_ALLOWED, TEXT, "Method Not Allowed\n");
    refusal.headers_mut().insert(ALLOW, HeaderValue::from_static("GET"));
    refusal
}

fn respond(status: StatusCode, content_type: &'static str, body: impl Into<Bytes>) -> Response<Bytes> {
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

/// A URL's query string.
#[derive(Clone, Copy)]
struct Query<'a>(&'a str);

impl<'a> Query<'a> {
    /// All values of a parameter. One without `=` has an empty value.
    fn all(self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.0
            .split('&')
            .map(|pair| pair.split_once('=').unwrap_or((pair, "")))
            .filter(move |(key, _)| *key == name)
            .map(|(_, value)| value)
    }

    fn has(self, name: &'a str) -> bool {
        self.all(name).next().is_some()
    }

    fn is_true(self, name: &'a str) -> bool {
        self.all(name).any(|value| value.eq_ignore_ascii_case("true"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_starting_node_reports_that_it_is_starting() {
        let get = |path| {
            let (head, ()) = Request::get(path).body(()).unwrap().into_parts();
            while_starting(&head, "object storage is not responding")
        };
        let status = get("/status");
        assert_eq!(status.status(), StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(status.body(), r#"{"starting":"object storage is not responding"}"#);
        // The page itself loads, and displays the startup state.
        let page = get("/");
        assert_eq!(page.status(), StatusCode::OK);
        assert!(page.headers().contains_key("content-security-policy"));
    }

    #[test]
    fn queries() {
        let query = Query("verbose&exclude=a&exclude=b&serializable=True");
        assert!(query.has("verbose") && !query.has("verb"));
        assert_eq!(query.all("exclude").collect::<Vec<_>>(), ["a", "b"]);
        assert!(query.is_true("serializable") && !query.is_true("verbose"));
        assert!(!Query("").has("x"));
    }
}
