//! `/status`: an overview of the cluster as JSON, for the page at `/` and for `netsy status`.

use super::{JSON, Query, respond};
use bytes::Bytes;
use http::header::{CACHE_CONTROL, HeaderValue};
use http::{Response, StatusCode};
use netsy_node::Depth;
use netsy_service::{Service, cluster_status};
use serde_json::{Value, json};

pub(super) async fn status(service: &Service, query: Query<'_>) -> Response<Bytes> {
    // The page and monitoring poll the status, and must not cause requests to the bucket.
    let depth = if query.has("rehearse") { Depth::Bucket } else { Depth::Machine };
    let mut status = cluster_status::of(service, depth).await;
    status.commit = crate::commit::get().map(str::to_owned);
    if query.has("history") {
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
