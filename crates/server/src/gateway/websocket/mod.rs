//! The gateway over WebSocket, as in etcd: a connection is one call on any path, and each response is one message.
//!
//! This file has the handshake. The session then runs the same call as an HTTP request does.

mod message;
mod session;
mod socket;

use super::transcode::Transcoder;
use crate::site::Site;
use crate::transport::exchange::{Content, Exchange};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use futures::FutureExt;
use http::header::{self, HeaderName, HeaderValue};
use http::request::Parts;
use http::{HeaderMap, Method, Response, StatusCode, Version};
use netsy_service::rpc::Rpc;
use netsy_service::status::{Code, Status};
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use std::sync::Arc;

/// RFC 6455, section 1.3.
const ACCEPT_GUID: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
/// A page cannot set headers on a WebSocket, so it offers this subprotocol, followed by its token.
const BEARER: &str = "Bearer";

/// Whether `head` begins a WebSocket handshake.
pub(super) fn is_requested(head: &Parts) -> bool {
    let lists = |name, wanted| items(&head.headers, name, ',').any(|item| item.eq_ignore_ascii_case(wanted));
    head.method == Method::GET
        && head.version == Version::HTTP_11
        && lists(header::CONNECTION, "upgrade")
        && lists(header::UPGRADE, "websocket")
}

/// Responds to a handshake.
pub(super) fn accept(
    site: Arc<Site>,
    exchange: Exchange,
    rpc: Rpc,
    transcoder: Transcoder,
) -> Result<Response<Content>, (StatusCode, Status)> {
    let Exchange { mut head, shared, .. } = exchange;
    let cookie_token = items(&head.headers, header::COOKIE, ';').find_map(|cookie| cookie.strip_prefix("token="));
    let has_credentials = cookie_token.is_some() || shared.connection.certificate.is_some();
    // Checks only the origin. If the request has credentials, a CORS setting of `*` does not allow it.
    site.gateway.admit_websocket(&head, has_credentials)?;

    let mut headers = HeaderMap::from_iter([
        (header::CONNECTION, HeaderValue::from_static("Upgrade")),
        (header::UPGRADE, HeaderValue::from_static("websocket")),
        (header::SEC_WEBSOCKET_ACCEPT, accept_key(&head.headers).ok_or_else(bad_handshake)?),
    ]);
    let protocols: Vec<&str> = items(&head.headers, header::SEC_WEBSOCKET_PROTOCOL, ',').take(2).collect();
    let offers_bearer = protocols.first() == Some(&BEARER);
    if offers_bearer {
        headers.insert(header::SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(BEARER));
    }

    let bearer_token = if offers_bearer { protocols.get(1).copied() } else { None };
    if let Some(token) = cookie_token.or(bearer_token) {
        let token = HeaderValue::from_str(token.trim_matches('"')).map_err(|_| bad_handshake())?;
        head.headers.insert(header::AUTHORIZATION, token);
    }

    let session = move |upgraded| session::serve(site, head, shared, rpc, transcoder, upgraded).boxed();
    let mut response = Response::new(Content::Upgrade(Box::new(session)));
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    *response.headers_mut() = headers;
    Ok(response)
}

fn accept_key(headers: &HeaderMap) -> Option<HeaderValue> {
    if headers.get(header::SEC_WEBSOCKET_VERSION)? != "13" {
        return None;
    }
    let key = headers.get(header::SEC_WEBSOCKET_KEY)?;
    let hash = digest(&SHA1_FOR_LEGACY_USE_ONLY, &[key.as_bytes(), ACCEPT_GUID].concat());
    BASE64_STANDARD.encode(hash).try_into().ok()
}

fn bad_handshake() -> (StatusCode, Status) {
    let message = "netsy: not a valid WebSocket handshake: send Sec-WebSocket-Key and Sec-WebSocket-Version: 13";
    (StatusCode::BAD_REQUEST, Status::new(Code::InvalidArgument, message))
}

/// The items of a header that holds a list.
fn items(headers: &HeaderMap, name: HeaderName, separator: char) -> impl Iterator<Item = &str> {
    let values = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    values.flat_map(move |value| value.split(separator)).map(str::trim)
}
