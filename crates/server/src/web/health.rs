//! `/health`: one result with a reason, in the format that etcd's older clients expect.

use super::{JSON, Query, respond};
use bytes::Bytes;
use http::{Response, StatusCode};
use netsy_service::{Service, alarm_name};

pub(super) async fn health(service: &Service, query: Query<'_>) -> Response<Bytes> {
    let failure = failure_reason(service, query).await;
    service.metrics().health_checked(failure.is_none());
    let reason = match failure {
        None => return respond(StatusCode::OK, JSON, r#"{"health":"true","reason":""}"#),
        Some(reason) => reason,
    };
    let body = serde_json::json!({ "health": "false", "reason": reason });
    respond(StatusCode::SERVICE_UNAVAILABLE, JSON, body.to_string())
}

/// The reason why the node is unhealthy, if it is.
async fn failure_reason(service: &Service, query: Query<'_>) -> Option<String> {
    let status = service.node().status();
    for (_, kind) in &status.alarms {
        let name = alarm_name(*kind);
        if !query.all("exclude").any(|excluded| excluded.eq_ignore_ascii_case(name)) {
            return Some(format!("ALARM {name}"));
        }
    }
    if query.is_true("serializable") {
        return None;
    }
    if let Some(why) = service.node().migration().and_then(|migration| migration.refusal()) {
        return Some(format!("RANGE ERROR:{why}"));
    }
    if !service.has_leader() {
        let why = status.bucket_missed.or(status.quorum_lost).map(|why| format!(": {why}")).unwrap_or_default();
        return Some(format!("RAFT NO LEADER{why}"));
    }
    let reason = service.check_linearizable_read().await.err()?.message;
    // Read the status again: the wait may have revealed an object storage failure.
    let why = service.node().status().bucket_missed.map(|why| format!(" ({why})")).unwrap_or_default();
    Some(format!("RANGE ERROR:{reason}{why}"))
}
