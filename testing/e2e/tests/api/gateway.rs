//! The JSON gateway, over HTTP/1.1 and HTTP/2.

use crate::api::locks::await_queue;
use base64::Engine;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use http_body_util::{BodyExt, Full};
use hyper_util::client::legacy::Client as HttpClient;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use netsy_api::etcdserverpb as pb;
use netsy_e2e::{Kind, Server, netsy_only, ops, wait_for};
use serde_json::{Value, json};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

const TIMEOUT: Duration = Duration::from_secs(20);

struct Gateway {
    client: HttpClient<HttpConnector, Full<Bytes>>,
    url: String,
}

struct Response {
    status: u16,
    body: BoxStream<'static, Bytes>,
    buffer: Vec<u8>,
}

/// An HTTP/1.1 client and, for netsy, an HTTP/2 client. Without TLS, etcd takes all HTTP/2 for gRPC.
fn gateways(server: &Server) -> Vec<Gateway> {
    let gateway = |http2| Gateway {
        client: HttpClient::builder(TokioExecutor::new()).http2_only(http2).build_http(),
        url: server.url(),
    };
    [false, true].into_iter().filter(|http2| !http2 || server.kind() == Kind::Netsy).map(gateway).collect()
}

impl Gateway {
    async fn send(&self, method: &str, path: &str, headers: &[(&str, &str)], body: impl ToString) -> Response {
        let request = http::Request::builder().method(method).uri(format!("{}{path}", self.url));
        let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
        let sent = self.client.request(request.body(Full::from(body.to_string())).expect("a request"));
        let response = tokio::time::timeout(TIMEOUT, sent).await.expect("a response in time").expect("a response");
        let status = response.status().as_u16();
        let body = response.into_body().into_data_stream().map(|data| data.expect("a body")).boxed();
        Response { status, body, buffer: vec![] }
    }

    async fn open(&self, path: &str, body: impl ToString) -> Response {
        self.send("POST", &format!("/v3/{path}"), &[], body).await
    }

    /// The response of a call that must succeed, without its header.
    async fn call(&self, path: &str, body: impl ToString) -> Value {
        let mut response = self.open(path, body).await;
        let mut json = response.next().await;
        assert_eq!(response.status, 200, "{path}: {json}");
        let header = json.as_object_mut().and_then(|fields| fields.remove("header")).expect("a header");
        assert!(["cluster_id", "member_id", "raft_term"].iter().all(|field| header[field].is_string()), "{header}");
        json
    }
}

impl Response {
    /// The next line, or the rest of the body.
    async fn next(&mut self) -> Value {
        let mut complete = self.buffer.contains(&b'\n');
        while !complete {
            let Some(data) = tokio::time::timeout(TIMEOUT, self.body.next()).await.expect("data in time") else {
                break;
            };
            complete = data.contains(&b'\n');
            self.buffer.extend_from_slice(&data);
        }
        let end = self.buffer.iter().position(|byte| *byte == b'\n').map_or(self.buffer.len(), |at| at + 1);
        let line: Vec<u8> = self.buffer.drain(..end).collect();
        serde_json::from_slice(&line).unwrap_or_else(|error| panic!("{error}: {}", line.escape_ascii()))
    }
}

fn b64(bytes: impl AsRef<[u8]>) -> String {
    base64::engine::general_purpose::STANDARD.encode(bytes)
}

#[tokio::test]
async fn fields_have_their_proto_names_and_64_bit_values_are_strings() {
    const LEASE: i64 = (1 << 53) + 1;
    let server = Server::start().await;
    for gateway in gateways(&server) {
        let (key, value, lease) = (b64("k"), b64([0xfb, 0xff]), LEASE.to_string());
        let revision = (server.client().await.revision().await + 1).to_string();
        let kv = json!({"key": key, "value": value, "lease": lease, "version": "1", "create_revision": revision, "mod_revision": revision});
        let compare = json!([{"key": key, "target": "CREATE", "result": "GREATER", "createRevision": 0}]);
        for (path, request, expected) in [
            ("lease/grant", json!({"ID": LEASE, "TTL": "600"}), json!({"ID": lease, "TTL": "600"})),
            (
                "kv/put",
                json!({"key": key, "value": "-_8", "lease": lease, "unknown": [{}], "prev_kv": null}),
                json!({}),
            ),
            (
                "kv/range",
                json!({"key": key, "sort_order": "DESCEND", "sortTarget": 1}),
                json!({"kvs": [kv], "count": "1"}),
            ),
            ("kv/range", json!({"key": b64("a"), "rangeEnd": b64("z"), "count_only": true}), json!({"count": "1"})),
            ("kv/range", json!({"key": b64("missing")}), json!({})),
            ("kv/txn", json!({"compare": compare}), json!({"succeeded": true})),
            ("kv/lease/leases", json!({}), json!({"leases": [{"ID": lease}]})),
            ("kv/deleterange", json!({"key": key, "prevKv": true}), json!({"deleted": "1", "prev_kvs": [kv]})),
            ("lease/revoke", json!({"ID": lease}), json!({})),
            ("auth/status", json!({}), json!({"authRevision": "1"})),
        ] {
            assert_eq!(gateway.call(path, &request).await, expected, "{path} {request}");
        }
        let status = gateway.call("maintenance/status", "").await;
        assert!(status["dbSize"].is_string() && status["raftIndex"].is_string(), "{status}");
        assert!(gateway.call("cluster/member/list", "{}\n").await["members"][0]["clientURLs"].is_array());
        assert_eq!(gateway.send("POST", "/v3beta/kv/range", &[], json!({"key": key})).await.status, 200);
    }
}

#[tokio::test]
async fn every_spelling_that_etcd_reads_has_its_meaning() {
    let server = Server::start().await;
    let client = server.client().await;
    for key in ["a", "aaab", "c"] {
        client.put(key, "v").await;
    }
    for gateway in gateways(&server) {
        let keys = async |fields: &str| {
            let range = gateway.call("kv/range", format!(r#"{{"range_end":"eg==",{fields}}}"#)).await;
            range["kvs"].as_array().expect(fields).iter().map(|kv| kv["key"].clone()).collect::<Vec<_>>()
        };
        for two in ["2", r#""2""#, "2.0", r#""2.0""#, "2e0", r#""20E-1""#, r#""0.2e+1""#] {
            assert_eq!(keys(&format!(r#""key":"YQ==","limit":{two}"#)).await, [b64("a"), b64("aaab")], "{two}");
        }
        for (order, first) in [("2", "c"), ("2.0", "c"), (r#""DESCEND""#, "c"), (r#""descend""#, "a"), ("null", "a")] {
            assert_eq!(keys(&format!(r#""key":"YQ==","sortOrder":{order}"#)).await[0], b64(first), "{order}");
        }
        for key in ["YWFhYg==", "YWFhYg", "YWFhYh==", r"YWFh\nYg", r"YWFh\r\nYg==\r\n", r"\u0059WFhYg=="] {
            assert_eq!(keys(&format!(r#""key":"{key}","Limit":1"#)).await, [b64("aaab"), b64("c")], "{key}");
        }
        let nested = r#"{"success":[{"request_put":null,"requestRange":{"key":"YQ\n","limit":"1e0"}}]}"#;
        assert_eq!(gateway.call("kv/txn", nested).await["responses"][0]["response_range"]["count"], "1");
        for id in ["9007199254740993.0", "9.007199254740993e15", r#""9.007199254740993e15""#] {
            assert_eq!(gateway.call("lease/timetolive", format!(r#"{{"ID":{id}}}"#)).await["ID"], "9007199254740993");
        }
        for inexact in ["1.5", r#""1.5""#, "1e19", r#""1e19""#, r#""""#, r#"" 1""#] {
            assert_eq!(
                gateway.open("lease/timetolive", format!(r#"{{"ID":{inexact}}}"#)).await.status,
                400,
                "{inexact}"
            );
        }
    }
}

#[tokio::test]
async fn data_after_a_request_is_ignored() {
    let server = Server::start().await;
    let client = server.client().await;
    for gateway in gateways(&server) {
        for rest in ["x", "}", "{", "\0", r#"{"key":"Yg==","create_request":1}"#] {
            gateway.call("kv/put", format!(r#"{{"key":"YQ=="}}{rest}"#)).await;
            let mut watch = gateway.open("watch", format!(r#"{{"create_request":{{"key":"YQ=="}}}}{rest}"#)).await;
            assert_eq!(watch.next().await["result"]["created"], true, "{rest}");
            client.put("a", "v").await;
            assert_eq!(watch.next().await["result"]["events"][0]["kv"]["value"], b64("v"), "{rest}");
        }
        await_watchers(&gateway, 0).await;
    }
    assert_eq!(client.get("b").await, None);
}

#[tokio::test]
async fn paths_methods_and_headers_get_etcds_statuses() {
    let server = Server::start().await;
    for gateway in gateways(&server) {
        let body = json!({"key": b64("k")});
        for (method, path, status) in [
            ("POST", "/v3/kv/%72ange?limit=x", 200),
            ("POST", "/v3/kv/range/", 404),
            ("POST", "/v3alpha/kv/range", 404),
            ("PUT", "/v3/kv/range", 501),
            ("OPTIONS", "/v3/nothing", 200),
            ("OPTIONS", "//health", 200),
        ] {
            assert_eq!(gateway.send(method, path, &[], &body).await.status, status, "{method} {path}");
        }
        for (path, location) in [
            ("//v3/kv/range", "/v3/kv/range"),
            ("/v3//x/../kv/./range", "/v3/kv/range"),
            ("//health?a=b", "/health?a=b"),
        ] {
            let request = http::Request::post(format!("{}{path}", gateway.url)).body(Full::default()).expect("valid");
            let response = gateway.client.request(request).await.expect("a response");
            assert_eq!(
                (response.status().as_u16(), response.headers()["location"].to_str().ok()),
                (307, Some(location))
            );
        }
        for (header, status) in [
            (("content-type", "application/x-www-form-urlencoded"), 200),
            (("content-type", "text/plain"), 200),
            (("accept", "application/x-protobuf"), 200),
            (("grpc-timeout", "999999999S"), 200),
            (("grpc-timeout", ""), 200),
            (("grpc-timeout", "x"), 400),
        ] {
            assert_eq!(gateway.send("POST", "/v3/kv/range", &[header], &body).await.status, status, "{header:?}");
        }
    }
}

#[tokio::test]
async fn errors_have_a_grpc_code_and_an_http_status() {
    let server = Server::start().await;
    for gateway in gateways(&server) {
        for (path, request, status, code, message) in [
            ("kv/put", "{}", 400, 3, "etcdserver: key is not provided"),
            (
                "kv/range",
                r#"{"key":"YQ==","revision":99}"#,
                400,
                11,
                "etcdserver: mvcc: required revision is a future revision",
            ),
            ("lease/revoke", r#"{"ID":5}"#, 404, 5, "etcdserver: requested lease not found"),
            ("auth/user/get", r#"{"name":"x"}"#, 400, 9, "etcdserver: user name not found"),
            ("election/leader", r#"{"name":"YQ=="}"#, 500, 2, "election: no leader"),
            ("kv/nothing", "{}", 404, 5, "Not Found"),
        ] {
            let mut response = gateway.open(path, request).await;
            assert_eq!((response.status, response.next().await), (status, json!({"code": code, "message": message})));
        }
        for malformed in
            ["{", "[]", "x", r#"{"key":"!"}"#, r#"{"key":1}"#, r#"{"key":"YQ==","limit":"9223372036854775808"}"#]
        {
            let mut response = gateway.open("kv/range", malformed).await;
            assert_eq!((response.status, &response.next().await["code"]), (400, &json!(3)), "{malformed}");
        }
        assert_eq!(gateway.send("GET", "/v3/kv/range", &[], "").await.status, 501);
    }
}

#[tokio::test]
async fn the_authorization_header_carries_the_token() {
    let server = Server::start().await;
    let (gateways, root) = (gateways(&server), json!({"name": "root", "password": "secret"}));
    gateways[0].call("auth/user/add", &root).await;
    gateways[0].call("auth/user/grant", json!({"user": "root", "role": "root"})).await;
    gateways[0].call("auth/enable", "{}").await;
    let login = gateways[0].call("auth/authenticate", &root).await;
    let token = login["token"].as_str().expect("a token");
    for gateway in &gateways {
        for (headers, status) in
            [(&[("authorization", token)][..], 200), (&[("authorization", "bad.1")], 401), (&[], 400)]
        {
            for path in ["/v3/kv/put", "/v3/kv/range"] {
                assert_eq!(
                    gateway.send("POST", path, headers, json!({"key": b64("k")})).await.status,
                    status,
                    "{path}"
                );
            }
        }
        let refused = gateway.open("watch", json!({"create_request": {"key": b64("k")}})).await.next().await;
        assert_eq!(refused["result"]["canceled"], true, "{refused}");
    }
}

async fn await_watchers(gateway: &Gateway, count: usize) {
    let expected = format!("\netcd_debugging_mvcc_watcher_total {count}\n");
    wait_for(&format!("{count} watchers"), async || {
        let metrics: Vec<Bytes> = gateway.send("GET", "/metrics", &[], "").await.body.collect().await;
        String::from_utf8_lossy(&metrics.concat()).contains(&expected)
    })
    .await;
}

#[tokio::test]
async fn streams_deliver_lines_and_end_with_their_client() {
    let server = Server::start().await;
    let client = server.client().await;
    client.grant(600, 1).await;
    client.grant(600, 2).await;
    for gateway in gateways(&server) {
        let mut watch = gateway.open("watch", json!({"create_request": {"key": b64("k"), "prev_kv": true}})).await;
        assert_eq!((watch.status, &watch.next().await["result"]["created"]), (200, &json!(true)));
        let revision = client.put("k", "v").await;
        let put = &watch.next().await["result"]["events"][0];
        assert_eq!((&put["type"], &put["kv"]["mod_revision"]), (&Value::Null, &json!(revision.to_string())));
        client.delete("k").await;
        let delete = &watch.next().await["result"]["events"][0];
        assert_eq!((&delete["type"], &delete["prev_kv"]["value"]), (&json!("DELETE"), &json!(b64("v"))));
        await_watchers(&gateway, 1).await;
        drop(watch);
        await_watchers(&gateway, 0).await;

        let mut renewals = gateway.open("lease/keepalive", r#"{"ID":1} {"ID":"9"}"#).await;
        for (id, ttl) in [("1", json!("600")), ("9", Value::Null)] {
            let renewal = &renewals.next().await["result"];
            assert_eq!((&renewal["ID"], &renewal["TTL"]), (&json!(id), &ttl));
        }
        let rest = tokio::time::timeout(TIMEOUT, renewals.body.collect::<Vec<_>>()).await.expect("the stream ends");
        assert!(rest.concat().is_empty());

        let lock = |lease: i64| json!({"name": b64("l"), "lease": lease});
        assert_eq!(gateway.call("lock/lock", lock(1)).await, json!({"key": b64("l/1")}));
        tokio::select! {
            _ = gateway.open("lock/lock", lock(2)) => panic!("the lock has two holders"),
            () = await_queue(&client, &["l/1", "l/2"]) => {}
        }
        await_queue(&client, &["l/1"]).await;
        let observed = gateway.open("election/observe", json!({"name": b64("l")})).await.next().await;
        assert_eq!(observed["result"]["kv"]["key"], b64("l/1"));
        await_watchers(&gateway, 0).await;
    }
}

#[tokio::test]
async fn one_connection_serves_many_requests() {
    let server = Server::start().await;
    let mut socket = tokio::net::TcpStream::connect(server.address()).await.expect("connect");
    let requests = [
        ("put", r#"{"key":"YQ=="}"#, ""),
        ("put", "{}", ""),
        ("nothing", "{}", ""),
        ("range", r#"{"key":"YQ=="}"#, "connection: close\r\n"),
    ];
    for (path, body, close) in requests {
        let head = format!("POST /v3/kv/{path} HTTP/1.1\r\nhost: localhost\r\n{close}content-length: {}", body.len());
        socket.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).await.expect("write");
    }
    let mut text = String::new();
    tokio::time::timeout(TIMEOUT, socket.read_to_string(&mut text)).await.expect("closed in time").expect("read");
    let statuses: Vec<_> = text.split("HTTP/1.1 ").skip(1).map(|response| &response[..3]).collect();
    assert_eq!(statuses, ["200", "400", "404", "200"], "{text}");
    assert!(text.contains(r#""count":"1""#), "{text}");
}

#[tokio::test]
async fn large_and_deep_requests_are_served_up_to_a_limit() {
    let server = Server::start().await;
    let value = b64(vec![7; 1 << 20]);
    let nested = |depth: usize| {
        let (open, close) = (r#"{"success":[{"request_txn":"#.repeat(depth), "}]}".repeat(depth));
        format!(r#"{open}{{"success":[{{"request_put":{{"key":"YQ=="}}}}]}}{close}"#)
    };
    for gateway in gateways(&server) {
        for key in ["big/1", "big/2", "big/3"] {
            gateway.call("kv/put", json!({"key": b64(key), "value": value})).await;
        }
        let range = gateway.call("kv/range", json!({"key": b64("big/"), "range_end": b64("big0")})).await;
        assert!(range["count"] == "3" && (0..3).all(|at| range["kvs"][at]["value"] == value));
        let mut large = gateway.open("kv/put", json!({"key": b64("k"), "value": b64(vec![7; 1_600_000])})).await;
        assert_eq!((large.status, &large.next().await["message"]), (400, &json!("etcdserver: request is too large")));

        let revision = server.client().await.revision().await;
        assert_eq!(gateway.call("kv/txn", nested(30)).await["succeeded"], true);
        assert_eq!(server.client().await.get("a").await.expect("the innermost put").mod_revision, revision + 1);
        if server.kind() == Kind::Netsy {
            let unknown_field = format!(r#"{{"x":{}"#, "[".repeat(1_000));
            let padded = format!("{}{{}}", " ".repeat((3 << 20) + 1));
            for (body, status, reason) in
                [(nested(40), 400, "nested"), (unknown_field, 400, "nested"), (padded, 429, "larger")]
            {
                let mut response = gateway.open("kv/txn", body).await;
                let error = response.next().await.to_string();
                assert!(response.status == status && error.contains(reason), "{}: {error}", response.status);
            }
        }
    }
}

#[tokio::test]
async fn a_request_from_a_web_page_is_refused() {
    // etcd allows every origin by default.
    netsy_only!();
    let server = Server::start().await;
    for gateway in gateways(&server) {
        for (method, origin) in
            [("POST", "https://page.example"), ("OPTIONS", "https://page.example"), ("POST", "null")]
        {
            let response = gateway.send(method, "/v3/kv/put", &[("origin", origin)], json!({"key": b64("k")})).await;
            assert_eq!(response.status, 403, "{method} from {origin}");
        }
    }
    assert_eq!(server.client().await.get("k").await, None);
}

#[tokio::test]
async fn an_invalid_request_is_reported_as_invalid_even_if_it_is_too_large() {
    let server = Server::start().await;
    let client = server.client().await;
    let large = |key: &str| ops::put(key, vec![7; 1_600_000]);
    let unsortable = ops::op(pb::RangeRequest { sort_order: 9, ..ops::get("k") });
    assert_eq!(client.try_put(large("")).await.expect_err("refused").message(), "etcdserver: key is not provided");
    for (others, message) in [
        (vec![], "request is too large"),
        (vec![ops::op(ops::get(""))], "key is not provided"),
        (vec![unsortable], "invalid sort option"),
        (vec![ops::op(ops::get("k")); 128], "too many operations in txn request"),
    ] {
        let txn = ops::txn(vec![], [vec![ops::op(large("k"))], others].concat(), vec![]);
        let status = client.txn(txn).await.expect_err("refused");
        assert_eq!(
            (status.code(), status.message()),
            (tonic::Code::InvalidArgument, &*format!("etcdserver: {message}"))
        );
    }
}
