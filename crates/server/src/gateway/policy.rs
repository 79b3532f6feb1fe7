//! Which browsers may use the gateway.

use http::header::{self, HeaderValue};
use http::request::Parts;
use http::{HeaderMap, StatusCode, Uri};
use netsy_service::status::{Code, Status};
use std::net::IpAddr;

/// The settings of the JSON gateway.
#[derive(Clone, Debug)]
pub struct GatewayOptions {
    /// Whether it is served.
    pub enabled: bool,
    /// The origins whose pages may make requests; `*` allows all.
    pub cors: Vec<String>,
    /// The host names that a client may use while nothing authenticates it, against DNS rebinding. Empty or `*`: all.
    pub host_whitelist: Vec<String>,
}

impl Default for GatewayOptions {
    fn default() -> Self {
        Self { enabled: true, cors: vec![], host_whitelist: vec![] }
    }
}

impl GatewayOptions {
    /// A page may send a simple POST without a preflight request, so the origin is enforced here too.
    pub(super) fn admit_origin(&self, head: &Parts) -> Result<(), (StatusCode, Status)> {
        let text = |name| head.headers.get(name).map(|value: &HeaderValue| value.to_str().unwrap_or_default());
        if let Some(origin) = text(header::ORIGIN).filter(|origin| !allows(&self.cors, origin)) {
            return Err(forbidden(origin));
        }
        Ok(())
    }

    /// Browsers apply no CORS to a WebSocket, and add the user's cookies and certificate to it. If it has such
    /// credentials, `*` is therefore not enough.
    pub(super) fn admit_websocket(&self, head: &Parts, has_credentials: bool) -> Result<(), (StatusCode, Status)> {
        let Some(origin) = head.headers.get(header::ORIGIN) else { return Ok(()) };
        let origin = origin.to_str().unwrap_or_default();
        let is_allowed = if has_credentials { names(&self.cors, origin) } else { allows(&self.cors, origin) };
        if is_allowed || is_own_origin(head, origin) { Ok(()) } else { Err(forbidden(origin)) }
    }

    /// Whether the host name of an HTTP request is in the whitelist.
    pub(crate) fn allows_host(&self, head: &Parts) -> bool {
        let authority =
            head.uri.authority().cloned().or_else(|| head.headers.get(header::HOST)?.to_str().ok()?.parse().ok());
        let host = authority.as_ref().map_or("", |authority| authority.host().trim_matches(['[', ']']));
        self.host_whitelist.is_empty() || allows(&self.host_whitelist, host)
    }

    /// The CORS headers of the response to `head`.
    pub(super) fn cors_headers(&self, head: &Parts) -> HeaderMap {
        let origin =
            head.headers.get(header::ORIGIN).filter(|origin| allows(&self.cors, origin.to_str().unwrap_or_default()));
        let Some(origin) = origin else { return HeaderMap::new() };
        HeaderMap::from_iter([
            (header::ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone()),
            (header::ACCESS_CONTROL_ALLOW_METHODS, HeaderValue::from_static("POST, OPTIONS")),
            (header::ACCESS_CONTROL_ALLOW_HEADERS, HeaderValue::from_static("accept, content-type, authorization")),
            (header::VARY, HeaderValue::from_static("origin")),
        ])
    }
}

fn forbidden(origin: &str) -> (StatusCode, Status) {
    let message = format!("netsy: requests from the origin {origin:?} are not allowed: add it to --cors");
    (StatusCode::FORBIDDEN, Status::new(Code::PermissionDenied, message))
}

/// Whether `origin` is this server, which is what many WebSocket libraries send. Without TLS, a host name does not
/// prove that: a page can point its own name at this server (DNS rebinding).
fn is_own_origin(head: &Parts, origin: &str) -> bool {
    let Ok(origin) = origin.parse::<Uri>() else { return false };
    let Some(authority) = origin.authority() else { return false };
    let is_requested = head.headers.get(header::HOST).is_some_and(|host| host == authority.as_str());
    let host = authority.host().trim_matches(['[', ']']);
    let is_fixed = origin.scheme_str() == Some("https") || host == "localhost" || host.parse::<IpAddr>().is_ok();
    is_requested && is_fixed
}

fn allows(list: &[String], value: &str) -> bool {
    names(list, "*") || names(list, value)
}

fn names(list: &[String], value: &str) -> bool {
    list.iter().any(|allowed| allowed.trim_end_matches('/').eq_ignore_ascii_case(value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_opens_a_websocket_only_if_its_origin_is_allowed() {
        for (cors, host, origin, has_credentials, is_admitted) in [
            ("", "127.0.0.1:2379", "http://127.0.0.1:2379", true, true),
            ("", "[::1]:2379", "http://[::1]:2379", true, true),
            ("", "etcd.example", "https://etcd.example", true, true),
            ("", "127.0.0.1:2379", "http://127.0.0.1:8080", false, false),
            ("", "rebound.example:2379", "http://rebound.example:2379", false, false),
            ("", "etcd.example", "null", false, false),
            ("*", "etcd.example", "https://page.example", false, true),
            ("*", "etcd.example", "https://page.example", true, false),
            ("https://page.example", "etcd.example", "https://page.example", true, true),
        ] {
            let options = GatewayOptions { cors: vec![cors.into()], ..GatewayOptions::default() };
            let request = http::Request::get("/v3/watch").header("host", host).header("origin", origin);
            let (head, ()) = request.body(()).expect("valid").into_parts();
            assert_eq!(options.admit_websocket(&head, has_credentials).is_ok(), is_admitted, "{origin} with {cors:?}");
        }
    }
}
