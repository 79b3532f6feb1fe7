//! Plain HTTP on both ports.

use crate::common;
use crate::timing::{PATIENCE, eventually, wait_for};

use bytes::Bytes;
use common::{Running, http, http_get, key, node_config, put, serve, start, start_with};
use futures::task::noop_waker;
use netsy_api::etcdserverpb::request_op::Request;
use netsy_api::etcdserverpb::{CompactionRequest, DeleteRangeRequest, RangeRequest, RequestOp, TxnRequest};
use netsy_api::operator::RemoveNodeRequest;
use netsy_clients::operator_client::OperatorClient;
use netsy_node::{Node, NodeConfig, Opened};
use netsy_objects::fault::{BucketFault, BucketOp, FaultBucket};
use netsy_objects::{BucketConfig, Buckets};
use netsy_server::ServerConfig;
use netsy_watch::NewWatch;
use serde_json::{Value, json};
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

#[tokio::test]
async fn probes_and_versions() {
    let server = start().await;
    let health = server.server.health_addr().unwrap();
    for addr in [server.addr, health] {
        assert_eq!(http_get(addr, "/health").await, (200, r#"{"health":"true","reason":""}"#.into()));
        assert_eq!(http_get(addr, "/health?serializable=true").await.0, 200);
        for path in
            ["/livez", "/readyz", "/livez/serializable_read", "/readyz/linearizable_read", "/readyz/non_learner"]
        {
            assert_eq!(http_get(addr, path).await, (200, "ok\n".into()), "{path}");
        }
        let verbose = http_get(addr, "/readyz?verbose&exclude=linearizable_read").await;
        assert_eq!(verbose.0, 200);
        assert!(verbose.1.starts_with("[+]data_corruption ok\n"), "{verbose:?}");
        assert!(verbose.1.contains("[+]linearizable_read excluded: ok\n") && verbose.1.ends_with("ok\n"));
        for path in ["/livez/linearizable_read", "/readyz/nothing", "/readyzz", "/v3/kv/nothing", "/debug/pprof"] {
            assert_eq!(http_get(addr, path).await.0, 404, "{path}");
        }
        let page = http_get(addr, "/").await;
        assert!(page.0 == 200 && page.1.starts_with("<!doctype html>") && page.1.ends_with("</html>\n"), "{page:?}");
        for path in ["/", "/status", "/health", "/livez"] {
            assert_eq!(http(addr, "POST", path).await.0, 405, "{path}");
        }
    }
    let version = server.get("/version").await;
    assert_eq!(version, (200, r#"{"etcdserver":"3.6.14","etcdcluster":"3.6.0","storage":"3.6.0"}"#.into()));
    assert_eq!(http_get(health, "/version").await.0, 404);
    server.node.drain().await.unwrap();
    server.node.depart().await.unwrap();
    server.node.finish().await;
    let (code, body) = server.get("/readyz").await;
    assert_eq!(code, 503);
    assert!(body.contains("[-]linearizable_read failed: "), "{body}");
    assert_eq!(server.get("/health").await.0, 503);
}

#[tokio::test]
async fn metrics_have_the_names_that_dashboards_read() {
    let server = start().await;
    let mut kv = server.kv().await;
    for _ in 0..3 {
        kv.put(put("a", "1")).await.unwrap();
    }
    kv.put(put("", "1")).await.unwrap_err();
    let (code, page) = http_get(server.server.health_addr().unwrap(), "/metrics").await;
    assert_eq!(code, 200);
    for line in [
        "etcd_server_has_leader 1",
        "etcd_server_is_leader 1",
        "etcd_debugging_mvcc_current_revision 4",
        "netsy_client_connections 1",
        r#"grpc_server_handled_total{grpc_code="OK",grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"} 3"#,
        r#"grpc_server_handled_total{grpc_code="InvalidArgument",grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"} 1"#,
        r#"grpc_server_handled_total{grpc_code="Unavailable",grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"} 0"#,
        r#"grpc_server_handling_seconds_count{grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"} 4"#,
        r#"etcd_server_version{server_version="3.6.14"} 1"#,
    ] {
        assert!(page.lines().any(|found| found == line), "no line {line}");
    }
    for name in [
        "etcd_server_proposals_committed_total",
        "etcd_server_proposals_applied_total",
        "etcd_mvcc_db_total_size_in_bytes",
        "etcd_mvcc_db_total_size_in_use_in_bytes",
        "etcd_server_quota_backend_bytes",
        "etcd_disk_wal_fsync_duration_seconds_bucket{le=\"0.001\"}",
        "etcd_disk_backend_commit_duration_seconds_count",
        "etcd_debugging_mvcc_watcher_total",
        "etcd_debugging_mvcc_slow_watcher_total",
        "etcd_debugging_mvcc_compact_revision",
        "etcd_network_client_grpc_sent_bytes_total",
        "etcd_network_client_grpc_received_bytes_total",
        "process_resident_memory_bytes",
        "process_cpu_seconds_total",
    ] {
        assert!(page.lines().any(|line| line.starts_with(&format!("{name} "))), "no metric {name}");
    }
    // Each metric name is declared once.
    let described: Vec<&str> = page.lines().filter_map(|l| l.strip_prefix("# TYPE ")).collect();
    let mut names: Vec<&str> = described.iter().map(|l| l.split(' ').next().unwrap()).collect();
    names.sort_unstable();
    let count = names.len();
    names.dedup();
    assert_eq!(names.len(), count);
}

/// A request that hangs, and is soon retried.
const HANGS: BucketFault = BucketFault::Hang(Duration::from_secs(1));

/// Opens a node's storage, on a bucket with fault injection.
async fn opened(change: impl FnOnce(&mut NodeConfig)) -> (Opened, Arc<FaultBucket>, tempfile::TempDir) {
    let data = tempfile::tempdir().unwrap();
    let mut config = node_config(data.path());
    change(&mut config);
    let buckets = netsy_objects::open(&BucketConfig::file(data.path().join("bucket"))).await.unwrap();
    let bucket = Arc::new(FaultBucket::new(buckets.data));
    let buckets = Buckets { data: bucket.clone(), control: bucket.clone(), metrics: buckets.metrics };
    (common::open(config, buckets).await, bucket, data)
}

/// Polls `path` until the response has this status code.
async fn told(server: &Running, path: &str, code: u16) -> String {
    let mut response = (0, String::new());
    wait_for(&format!("status {code} from {path}"), async || {
        response = server.get(path).await;
        response.0 == code
    })
    .await;
    response.1
}

#[tokio::test(flavor = "multi_thread")]
async fn hanging_storage_is_reported_only_by_a_node_that_needs_it() {
    let started = async |quorum| {
        let (opened, bucket, data) = opened(|config| config.quorum = quorum).await;
        let node = Node::start_on(opened, None).unwrap();
        node.serving().await.unwrap();
        (serve(node, ServerConfig::default(), data).await, bucket)
    };
    let (own_disk, its_bucket) = started(-1).await;
    let (waits, bucket) = started(0).await;
    let hanging = its_bucket.inject(BucketOp::Create, "", 0, u64::MAX, HANGS);
    its_bucket.inject(None, "", 0, u64::MAX, HANGS);
    own_disk.kv().await.put(put("a", "1")).await.unwrap();
    eventually("a hanging upload", || hanging.load(Ordering::SeqCst) > 0).await;
    // The bucket of `own_disk` started to hang first, so it has been unresponsive for longer than this one.
    bucket.inject(None, "", 0, u64::MAX, HANGS);
    let mut kv = waits.kv().await;
    let write = tokio::spawn(async move { kv.put(put("a", "1")).await });
    let body = told(&waits, "/readyz/storage", 503).await;
    assert!(body.starts_with("[-]storage failed: object storage: "), "{body}");
    assert_eq!(own_disk.get("/readyz/storage").await, (200, "ok\n".into()));
    own_disk.kv().await.put(put("a", "2")).await.unwrap();
    bucket.clear();
    told(&waits, "/readyz", 200).await;
    // The write may have timed out.
    let _ = write.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn hanging_storage_is_reported_before_there_is_a_primary() {
    let (opened, bucket, data) = opened(|_| {}).await;
    bucket.inject(None, "", 0, u64::MAX, HANGS);
    let hasty = ServerConfig { request_timeout: Duration::from_secs(1), ..ServerConfig::default() };
    let server = serve(Node::start_on(opened, None).unwrap(), hasty, data).await;
    told(&server, "/readyz/storage", 503).await;
    let (code, body) = server.get("/health").await;
    assert_eq!(code, 503);
    assert!(body.contains("RAFT NO LEADER: object storage: requests have failed for "), "{body}");
    // Operator requests get the same explanation.
    let question = RemoveNodeRequest { node_id: "gone".into() };
    let refused = OperatorClient::new(server.channel().await).remove_node(question).await.unwrap_err();
    let why = "netsy: this node knows of no Primary to handle the request: object storage: requests have failed for ";
    assert!(refused.message().starts_with(why), "{refused}");
    bucket.clear();
    told(&server, "/readyz", 200).await;
    told(&server, "/health", 200).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_request_is_rejected_before_there_is_a_primary() {
    let (opened, bucket, data) = opened(|_| {}).await;
    bucket.inject(None, "", 0, u64::MAX, HANGS);
    let hasty = ServerConfig { request_timeout: Duration::from_secs(1), ..ServerConfig::default() };
    let server = serve(Node::start_on(opened, None).unwrap(), hasty, data).await;
    let mut kv = server.kv().await;
    let txn = |request| TxnRequest { success: vec![RequestOp { request: Some(request) }], ..TxnRequest::default() };
    for refused in [
        kv.put(put("", "1")).await.unwrap_err(),
        kv.delete_range(DeleteRangeRequest::default()).await.unwrap_err(),
        kv.range(key("")).await.unwrap_err(),
        kv.txn(txn(Request::RequestPut(put("", "1")))).await.unwrap_err(),
        kv.txn(txn(Request::RequestRange(key("")))).await.unwrap_err(),
    ] {
        assert_eq!(refused.code(), tonic::Code::InvalidArgument, "{refused}");
        assert_eq!(refused.message(), "etcdserver: key is not provided");
    }
    let waited = kv.put(put("a", "1")).await.unwrap_err();
    assert_eq!((waited.code(), waited.message()), (tonic::Code::Unavailable, "etcdserver: request timed out"));
    bucket.clear();
}

/// The fields of a JSON object as docs/reference/status.md names them: `cluster.term`, `nodes[].name`.
fn fields(value: &Value, name: &str, found: &mut BTreeSet<String>) {
    match value {
        Value::Object(members) => {
            let dot = if name.is_empty() { "" } else { "." };
            for (key, member) in members {
                fields(member, &format!("{name}{dot}{key}"), found);
            }
        }
        Value::Array(items) if items.iter().any(Value::is_object) => {
            for item in items {
                fields(item, &format!("{name}[]"), found);
            }
        }
        _ => {
            found.insert(name.to_owned());
        }
    }
}

#[tokio::test]
async fn the_status_has_its_documented_fields_and_no_client_data() {
    let server = start_with(|config, _| config.snapshot_records = 3, ServerConfig::default()).await;
    let mut kv = server.kv().await;
    for _ in 0..5 {
        kv.put(put("a-secret-key", "a-secret-value")).await.unwrap();
    }
    eventually("a snapshot", || server.node.metrics().snapshots.load(Ordering::Relaxed) > 0).await;
    eventually("the start of the history", || server.node.bucket_status().history_start.is_some()).await;
    let text = server.get("/status?history").await.1;
    assert!(!text.contains("secret"), "{text}");
    let history = serde_json::from_str::<Value>(&text).unwrap()["history"].take();
    let last = history.as_array().and_then(|samples| samples.last()).expect("samples");
    assert!(last["up_ms"].as_u64() > history[0]["up_ms"].as_u64(), "{history:#}");
    assert_eq!(last["writes"]["answered_total"], 5, "{history:#}");
    let (code, text) = http_get(server.server.health_addr().unwrap(), "/status").await;
    assert_eq!(code, 200);
    assert!(!text.contains("secret"), "{text}");
    let status: Value = serde_json::from_str(&text).unwrap();
    assert_eq!(status["trouble"], json!([]), "{status:#}");
    assert_eq!((&status["cluster"]["primary"], &status["cluster"]["elector"]), (&json!("one"), &json!("one")));
    assert_eq!(status["cluster"]["revision"], 6);
    assert_eq!(status["writes"]["answered_total"], 5);
    assert_eq!(status["writes"]["answered_within"][13], json!([8.192, 5]));
    assert!(status["writes"]["answered_seconds_total"].as_f64().unwrap() > 0.0);
    let node = &status["nodes"][0];
    assert_eq!((&node["name"], &node["known_by"], &node["lag_entries"]), (&json!("one"), &json!("itself"), &json!(0)));
    assert_eq!(status["elections"][0]["term"], 1);
    let database = ["keys", "leases", "watches", "compact_revision"].map(|name| status["database"][name].as_u64());
    assert_eq!(database, [1, 0, 0, 0].map(Some));
    assert_eq!(status["database"]["quota_bytes"], server.node.config().db_bytes_max);
    let range = json!({ "from_revision": 1, "from_ms": null, "to_revision": status["bucket"]["revision"] });
    assert_eq!(status["bucket"]["restorable"], range);
    assert_eq!(status["bucket"]["snapshots"][0]["node"], "one", "{status:#}");
    let mut said = BTreeSet::new();
    fields(&status, "", &mut said);
    let page = include_str!("../../../docs/reference/status.md");
    let documented = page.lines().filter_map(|line| Some(line.strip_prefix("| `")?.split_once("` |")?.0.to_owned()));
    assert_eq!(said, documented.collect(), "left: the node, right: docs/reference/status.md");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_status_is_served_while_object_storage_hangs() {
    let (opened, bucket, data) = opened(|config| config.quorum = 0).await;
    let node = Node::start_on(opened, None).unwrap();
    node.serving().await.unwrap();
    let server = serve(node, ServerConfig::default(), data).await;
    server.kv().await.put(put("a", "1")).await.unwrap();
    bucket.inject(None, "", 0, u64::MAX, HANGS);
    let mut kv = server.kv().await;
    let waits = tokio::spawn(async move { kv.put(put("a", "2")).await });
    let asked = Instant::now();
    let mut status = Value::Null;
    // The status first reports that the write is not uploaded, and then that the bucket does not respond.
    for _ in 0..3_000 {
        let one = Instant::now();
        status = serde_json::from_str(&server.get("/status").await.1).unwrap();
        assert!(one.elapsed() < Duration::from_secs(5), "an answer took {:?}", one.elapsed());
        let age = status["nodes"][0]["unarchived_seconds"].as_f64().unwrap();
        assert!(age <= asked.elapsed().as_secs_f64() + 1.0, "{status:#}");
        if status["bucket"]["trouble"].is_string() && age > 1.0 {
            break;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let trouble = status["bucket"]["trouble"].as_str().unwrap_or_else(|| panic!("{status:#}"));
    assert!(trouble.starts_with("object storage: "), "{trouble}");
    let said =
        status["trouble"].as_array().unwrap().iter().filter(|line| line.as_str().unwrap().contains("object storage: "));
    assert_eq!(said.count(), 1, "{status:#}");
    assert_eq!(status["nodes"][0]["unarchived_entries"], 1);
    assert_eq!(status["bucket"]["snapshots"], Value::Null);
    counted(&server, "netsy_ready 0").await;
    counted(&server, r#"netsy_state_health{state="degraded"} 1"#).await;
    waits.abort();
}

/// Sends a put with a short deadline, which must fail. Tonic would enforce the deadline itself, and after a stall would give
/// up before the server has seen the request.
async fn put_until_deadline(server: &Running) {
    let socket = tokio::net::TcpStream::connect(server.addr).await.unwrap();
    let (client, connection) = h2::client::handshake(socket).await.unwrap();
    tokio::spawn(connection);
    let mut client = client.ready().await.unwrap();

    let request = http::Request::post("http://localhost/etcdserverpb.KV/Put")
        .header("content-type", "application/grpc")
        .header("grpc-timeout", "100m")
        .body(())
        .unwrap();
    let (response, mut body) = client.send_request(request, false).unwrap();
    body.send_data(netsy_service::body::framed(&put("c", "1")), true).unwrap();
    assert_ne!(response.await.unwrap().headers()["grpc-status"], "0");
}

/// Polls the metrics until they contain this line.
async fn counted(server: &Running, line: &str) {
    let mut page = String::new();
    for _ in 0..3_000 {
        page = server.get("/metrics").await.1;
        if page.lines().any(|found| found == line) {
            return;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    panic!("{line} never came: {page}");
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_that_wait_and_writes_that_fail_are_counted() {
    let (opened, bucket, data) = opened(|config| config.quorum = 0).await;
    let node = Node::start_on(opened, None).unwrap();
    node.serving().await.unwrap();
    let patient = ServerConfig { request_timeout: Duration::from_secs(600), ..ServerConfig::default() };
    let server = serve(node, patient, data).await;
    let mut kv = server.kv().await;
    kv.put(put("a", "1")).await.unwrap();
    // Rejected requests are not failed proposals.
    kv.put(put("", "1")).await.unwrap_err();
    kv.put(netsy_api::etcdserverpb::PutRequest { lease: 99, ..put("a", "1") }).await.unwrap_err();
    counted(&server, "etcd_server_proposals_pending 0").await;
    counted(&server, "etcd_server_proposals_failed_total 0").await;
    bucket.inject(None, "", 0, u64::MAX, HANGS);
    let mut other = kv.clone();
    let waits = tokio::spawn(async move { other.put(put("b", "1")).await });
    counted(&server, "etcd_server_proposals_pending 1").await;
    put_until_deadline(&server).await;
    counted(&server, "etcd_server_proposals_failed_total 1").await;
    counted(&server, "etcd_server_proposals_pending 1").await;
    let name = "etcd_server_request_duration_seconds_count";
    counted(&server, &format!(r#"{name}{{success="false",type="Put"}} 1"#)).await;
    bucket.clear();
    waits.await.unwrap().unwrap();
    counted(&server, "etcd_server_proposals_pending 0").await;
    counted(&server, "etcd_server_proposals_failed_total 1").await;
}

#[tokio::test]
async fn requests_are_timed_by_type_as_in_etcd() {
    let server = start().await;
    let mut kv = server.kv().await;
    let range = |key: RangeRequest| RequestOp { request: Some(Request::RequestRange(key)) };
    let write = RequestOp { request: Some(Request::RequestPut(put("a", "1"))) };
    kv.put(put("a", "1")).await.unwrap();
    kv.range(key("a")).await.unwrap();
    kv.range(RangeRequest { revision: 99, ..key("a") }).await.unwrap_err();
    kv.txn(TxnRequest { success: vec![range(key("a"))], ..TxnRequest::default() }).await.unwrap();
    kv.txn(TxnRequest { success: vec![write], ..TxnRequest::default() }).await.unwrap();
    // A request that the log thread evaluated counts as a success, whatever its result.
    kv.compact(CompactionRequest { revision: 99, physical: false }).await.unwrap_err();
    let (_, page) = server.get("/metrics").await;
    let name = "etcd_server_request_duration_seconds_count";
    let mut found: Vec<&str> = page.lines().filter_map(|line| line.strip_prefix(name)).collect();
    found.sort_unstable();
    let expected = [
        r#"{success="false",type="Range"} 1"#,
        r#"{success="true",type="Compaction"} 1"#,
        r#"{success="true",type="Put"} 1"#,
        r#"{success="true",type="Range"} 1"#,
        r#"{success="true",type="ReadonlyTxn"} 1"#,
        r#"{success="true",type="Txn"} 1"#,
    ];
    assert_eq!(found, expected);
    let bucket = r#"etcd_server_request_duration_seconds_bucket{success="true",type="Put",le=""#;
    let bounds: Vec<&str> = page.lines().filter_map(|l| l.strip_prefix(bucket)?.split('"').next()).collect();
    assert_eq!((bounds.len(), bounds[0], bounds[13], bounds[14]), (15, "0.001", "8.192", "+Inf"));
}

#[tokio::test]
async fn events_that_are_not_sent_yet_are_counted() {
    let server = start().await;
    let mut kv = server.kv().await;
    kv.put(put("a", "1")).await.unwrap();
    let stream = server.node.watch_hub().open(false);
    // One watch of new events, and one from the first revision.
    stream.create(NewWatch { key: "a".into(), ..NewWatch::default() });
    stream.create(NewWatch { key: "a".into(), start_revision: 1, ..NewWatch::default() });
    counted(&server, "etcd_debugging_mvcc_pending_events_total 1").await;
    kv.put(put("a", "2")).await.unwrap();
    kv.put(put("b", "2")).await.unwrap();
    counted(&server, "etcd_debugging_mvcc_pending_events_total 3").await;
    let waker = noop_waker();
    let mut items = VecDeque::new();
    while let Poll::Ready(taken) = stream.poll_items(&mut Context::from_waker(&waker), &mut items, usize::MAX) {
        taken.unwrap();
    }
    counted(&server, "etcd_debugging_mvcc_pending_events_total 0").await;
}

/// `curl -I` does this when TLS negotiates HTTP/2.
#[tokio::test]
async fn a_head_request_gets_no_body() {
    let server = start().await;
    for addr in [server.server.health_addr().unwrap(), server.addr] {
        let socket = tokio::net::TcpStream::connect(addr).await.unwrap();
        let (send, connection) = h2::client::handshake(socket).await.unwrap();
        tokio::spawn(async move {
            let _ = connection.await;
        });
        let mut send = send.ready().await.unwrap();
        let request = http::Request::head("http://localhost/health").body(()).unwrap();
        let (response, _) = send.send_request(request, true).unwrap();
        let response = response.await.unwrap();
        assert_eq!(response.status(), 405);
        assert!(response.into_body().data().await.is_none());
    }
}

#[tokio::test]
async fn unread_responses_are_bounded() {
    let server = start().await;
    for (addr, most) in [(server.server.health_addr().unwrap(), 8), (server.addr, 64)] {
        let socket = tokio::net::TcpStream::connect(addr).await.unwrap();
        // A zero window lets only response headers through.
        let (mut send, connection) =
            h2::client::Builder::new().initial_window_size(0).handshake::<_, Bytes>(socket).await.unwrap();
        tokio::spawn(async move {
            let _ = connection.await;
        });
        let mut unread = vec![];
        for _ in 0..100 {
            send = send.ready().await.unwrap();
            let request = http::Request::get("http://localhost/metrics").body(()).unwrap();
            let (response, _) = send.send_request(request, true).unwrap();
            // The first response must come. After that, silence means that the bound is reached.
            let limit = if unread.is_empty() { PATIENCE } else { Duration::from_secs(1) };
            let Ok(response) = tokio::time::timeout(limit, response).await else { break };
            unread.push(response.unwrap().into_body());
        }
        assert!((1..=most).contains(&unread.len()), "{} answers are kept, and {most} may be", unread.len());
        assert_eq!(http_get(addr, "/livez").await.0, 200);
    }
}
