//! The health, version and metrics endpoints on the client port.

use crate::api::check;
use http_body_util::{BodyExt, Empty};
use hyper_util::client::legacy::Client as HttpClient;
use hyper_util::rt::TokioExecutor;
use netsy_api::etcdserverpb as pb;
use netsy_api::health::HealthCheckRequest;
use netsy_api::health::health_check_response::ServingStatus;
use netsy_e2e::{Kind, Server, netsy_only};
use std::collections::{BTreeMap, BTreeSet};
use tonic::Code;

async fn http_request(server: &Server, method: &str, path: &str) -> (u16, String) {
    let client = HttpClient::builder(TokioExecutor::new()).build_http::<Empty<bytes::Bytes>>();
    let request = http::Request::builder()
        .method(method)
        .uri(format!("{}{path}", server.url()))
        .body(Empty::new())
        .expect("a request");
    let response = client.request(request).await.unwrap_or_else(|error| panic!("{method} {path}: {error}"));
    let status = response.status().as_u16();
    let body = response.into_body().collect().await.expect("a body").to_bytes();
    (status, String::from_utf8_lossy(&body).into_owned())
}

#[tokio::test]
async fn health_of_a_healthy_server() {
    let server = Server::start().await;
    let health = http_request(&server, "GET", "/health").await;
    let json: serde_json::Value = serde_json::from_str(&health.1).expect("JSON");
    assert_eq!((health.0, &json["health"], &json["reason"]), (200, &"true".into(), &"".into()));
    for path in ["/health?serializable=true", "/health?exclude=NOSPACE"] {
        assert_eq!(http_request(&server, "GET", path).await.0, 200, "{path}");
    }
    for path in
        ["/livez", "/readyz", "/livez/serializable_read", "/readyz/linearizable_read", "/readyz/data_corruption"]
    {
        assert_eq!(http_request(&server, "GET", path).await, (200, "ok\n".to_owned()), "{path}");
    }
    let verbose = http_request(&server, "GET", "/readyz?verbose").await;
    assert_eq!(verbose.0, 200);
    assert!(verbose.1.contains("[+]linearizable_read ok"), "{verbose:?}");
    assert_eq!(http_request(&server, "GET", "/readyz?exclude=linearizable_read").await.0, 200);
    assert_eq!(http_request(&server, "GET", "/readyz/no_such_check").await.0, 404);
    for path in ["/health", "/livez", "/readyz"] {
        assert_eq!(http_request(&server, "POST", path).await.0, 405, "{path}");
    }
}

#[tokio::test]
async fn health_under_an_alarm() {
    let server = Server::start().await;
    let client = server.client().await;
    let member_id = client.status().await.expect("status").header.expect("a header").member_id;
    let alarm = async |action, alarm| {
        client.maintenance().alarm(pb::AlarmRequest { action, member_id, alarm }).await.expect("alarm").into_inner()
    };
    alarm(1, pb::AlarmType::Nospace as i32).await;
    let health = http_request(&server, "GET", "/health").await;
    assert_eq!(health.0, 503);
    assert!(health.1.contains("ALARM NOSPACE"), "{health:?}");
    assert_eq!(http_request(&server, "GET", "/health?exclude=NOSPACE").await.0, 200);
    assert_eq!(http_request(&server, "GET", "/readyz").await.0, 200, "a full server is ready to be read and compacted");
    alarm(2, pb::AlarmType::Nospace as i32).await;

    alarm(1, pb::AlarmType::Corrupt as i32).await;
    assert!(http_request(&server, "GET", "/health").await.1.contains("ALARM CORRUPT"));
    let ready = http_request(&server, "GET", "/readyz").await;
    assert_eq!(ready.0, 503);
    assert!(ready.1.contains("[-]data_corruption failed"), "{ready:?}");
    let refused = client.try_put(netsy_e2e::ops::put("a", "1")).await;
    check::fails(refused, Code::DataLoss, "etcdserver: corrupt cluster");
    check::fails(client.try_grant(60, 0).await, Code::DataLoss, "etcdserver: corrupt cluster");
    client.try_get("a").await.expect("reads go on");
    alarm(2, pb::AlarmType::Corrupt as i32).await;
    client.put("a", "1").await;
    assert_eq!(http_request(&server, "GET", "/readyz").await.0, 200);
}

#[tokio::test]
async fn version_and_metrics() {
    let server = Server::start().await;
    let client = server.client().await;
    client.put("a", "1").await;
    let (status, text) = http_request(&server, "GET", "/version").await;
    let json: serde_json::Value = serde_json::from_str(&text).expect("JSON");
    assert_eq!(status, 200);
    let version = client.status().await.expect("status").version;
    assert_eq!(json["etcdserver"], version.as_str());
    let minor = version.rsplit_once('.').expect("x.y.z").0;
    assert_eq!(json["etcdcluster"], format!("{minor}.0"));
    assert_eq!(json["storage"], format!("{minor}.0"));

    let (status, metrics) = http_request(&server, "GET", "/metrics").await;
    assert_eq!(status, 200);
    // The single-server metrics that Kubernetes and etcd's dashboard and alerts (contrib/mixin) use. The peer traffic
    // metrics are tested in tests/cluster/metrics.rs.
    for name in [
        "etcd_server_has_leader 1",
        "etcd_server_is_leader 1",
        "etcd_server_leader_changes_seen_total",
        "etcd_server_proposals_committed_total",
        "etcd_server_proposals_applied_total",
        "etcd_server_proposals_failed_total",
        "etcd_server_proposals_pending",
        "etcd_server_version{",
        "etcd_cluster_version{",
        "etcd_mvcc_db_total_size_in_bytes",
        "etcd_mvcc_db_total_size_in_use_in_bytes",
        "etcd_server_quota_backend_bytes",
        "etcd_disk_wal_fsync_duration_seconds_bucket{",
        "etcd_disk_backend_commit_duration_seconds_bucket{",
        "etcd_debugging_mvcc_keys_total 1",
        "etcd_debugging_mvcc_current_revision 2",
        "etcd_debugging_mvcc_compact_revision",
        "etcd_debugging_mvcc_watcher_total",
        "etcd_debugging_mvcc_slow_watcher_total",
        "etcd_debugging_mvcc_pending_events_total",
        "etcd_network_client_grpc_received_bytes_total",
        "etcd_network_client_grpc_sent_bytes_total",
        // These must exist before the first such call, or panels are empty and `rate()` misses the first failures.
        r#"grpc_server_started_total{grpc_method="Watch",grpc_service="etcdserverpb.Watch",grpc_type="bidi_stream"}"#,
        r#"grpc_server_handled_total{grpc_code="OK",grpc_method="Watch",grpc_service="etcdserverpb.Watch""#,
        r#"grpc_server_handled_total{grpc_code="Unavailable",grpc_method="Put",grpc_service="etcdserverpb.KV""#,
        "process_resident_memory_bytes",
        "process_open_fds",
        "process_max_fds",
    ] {
        assert!(metrics.lines().any(|line| line.starts_with(name)), "{name} is not in /metrics");
    }
    assert_eq!(http_request(&server, "GET", "/no/such/path").await.0, 404);
}

/// docs/reference/metrics.md and a running node have the same metrics and types, and all names follow the conventions.
#[tokio::test]
async fn every_metric_is_documented() {
    netsy_only!();
    let server = Server::start().await;
    let client = server.client().await;
    client.put("a", "1").await;
    let (_, metrics) = http_request(&server, "GET", "/metrics").await;
    let exposed: BTreeSet<(String, String)> = metrics
        .lines()
        .filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '))
        .map(|(name, kind)| (name.to_owned(), kind.to_owned()))
        .collect();
    let documented: BTreeSet<(String, String)> = include_str!("../../../../docs/reference/metrics.md")
        .lines()
        .filter_map(|line| line.strip_prefix("| `")?.split_once("` | "))
        .filter_map(|(name, rest)| Some((name.to_owned(), rest.split_once(' ')?.0.to_owned())))
        .collect();
    let (missing, gone): (Vec<_>, Vec<_>) =
        (exposed.difference(&documented).collect(), documented.difference(&exposed).collect());
    assert!(missing.is_empty() && gone.is_empty(), "docs/reference/metrics.md lacks {missing:?}, the node {gone:?}");
    for (name, kind) in &exposed {
        let known =
            ["etcd_", "grpc_server_", "process_", "os_fd_", "netsy_"].iter().any(|prefix| name.starts_with(prefix));
        assert!(known && name.bytes().all(|b| b.is_ascii_lowercase() || b == b'_'), "{name}");
        let ends = match kind.as_str() {
            // The differential check compares these with etcd's, which do not all follow the convention.
            _ if name.starts_with("etcd_") => true,
            "counter" => name.ends_with("_total"),
            "histogram" => ["_seconds", "_bytes", "_entries"].iter().any(|unit| name.ends_with(unit)),
            _ => !name.starts_with("netsy_") || !name.ends_with("_total"),
        };
        assert!(ends, "{name} is a {kind}");
        let help = format!("# HELP {name} ");
        assert!(metrics.lines().any(|line| line.starts_with(&help)), "{name} has no help");
    }
    let labels = documented_labels();
    let mut series = BTreeSet::new();
    for line in metrics.lines().filter(|line| !line.starts_with('#')) {
        let (name, found) = parse(line);
        assert_eq!(Some(&found), labels.get(name), "the labels of {line}");
        assert!(series.insert(line.rsplit_once(' ').expect("a value").0), "twice: {line}");
    }
}

/// The metric name and label names of a sample, without a histogram's suffixes and `le` label.
fn parse(line: &str) -> (&str, BTreeSet<&str>) {
    let (series, _) = line.rsplit_once(' ').expect("a value");
    let (name, labels) = series.split_once('{').unwrap_or((series, ""));
    let labels: BTreeSet<&str> = labels.split(',').filter_map(|label| Some(label.split_once('=')?.0)).collect();
    let base = ["_bucket", "_sum", "_count"].iter().find_map(|end| name.strip_suffix(end));
    (base.unwrap_or(name), labels.into_iter().filter(|label| *label != "le").collect())
}

fn documented_labels() -> BTreeMap<&'static str, BTreeSet<&'static str>> {
    let rows =
        include_str!("../../../../docs/reference/metrics.md").lines().filter_map(|line| line.strip_prefix("| `"));
    rows.map(|row| {
        let (name, rest) = row.split_once("` |").expect("a name");
        let labels = rest.split('|').nth(1).expect("labels");
        (name, labels.split(',').map(|label| label.trim().trim_matches('`')).filter(|l| !l.is_empty()).collect())
    })
    .collect()
}

#[tokio::test]
async fn grpc_health() {
    let server = Server::start().await;
    let mut health = server.client().await.health();
    let check = |service: &str| HealthCheckRequest { service: service.to_owned() };
    let response = health.check(check("")).await.expect("check").into_inner();
    assert_eq!(response.status, ServingStatus::Serving as i32);
    let unknown = health.check(check("no.such.Service")).await.expect_err("an unknown service");
    assert_eq!(unknown.code(), Code::NotFound);
    let mut watch = health.watch(check("")).await.expect("watch").into_inner();
    assert_eq!(watch.message().await.expect("answer").expect("a status").status, ServingStatus::Serving as i32);
}

#[tokio::test]
async fn grpc_health_stops_serving_with_the_node() {
    netsy_only!();
    let mut server = Server::start().await;
    let mut health = server.client().await.health();
    let mut watch = health.watch(HealthCheckRequest::default()).await.expect("watch").into_inner();
    assert_eq!(watch.message().await.expect("answer").expect("a status").status, ServingStatus::Serving as i32);
    let (last, ()) = tokio::join!(watch.message(), server.stop());
    assert_eq!(last.expect("answer").expect("a status").status, ServingStatus::NotServing as i32);
}

/// Cloud health checkers open and close an HTTP/1.1 connection many times a second.
#[tokio::test]
async fn many_short_requests() {
    let server = Server::start().await;
    for _ in 0..200 {
        assert_eq!(http_request(&server, "GET", "/health").await.0, 200);
    }
    assert!(server.kind() == Kind::Etcd || http_request(&server, "GET", "/readyz").await.0 == 200);
}
