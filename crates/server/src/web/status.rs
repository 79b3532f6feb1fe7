//! `/status`: an overview of the cluster as JSON, for the page at `/` and for `netsy status`.

use super::{JSON, respond};
use bytes::Bytes;
use http::header::{CACHE_CONTROL, HeaderValue};
use http::{Response, StatusCode};
use netsy_service::{Service, cluster_status};
use serde_json::{Value, json};

pub(super) async fn status(service: &Service, with_history: bool) -> Response<Bytes> {
    let mut status = cluster_status::of(service).await;
    status.commit = crate::commit::get().map(str::to_owned);
    if with_history {
        status.history = Some(cluster_status::history(service, &status));
    }
    fresh(StatusCode::OK, &json!(status))
}

/// The response before the node has started.
pub(super) fn starting(why: &str) -> Response<Bytes> {
    fresh(StatusCode::SERVICE_UNAVAILABLE, &json!({ "starting": why }))
}

fn fresh(code: StatusCode, body: &Value) -> Response<Bytes> {
    let mut response = respond(code, JSON, body.to_string());
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}
