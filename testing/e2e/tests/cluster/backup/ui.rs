//! `netsy ui`: its routes and its guards.

use super::*;
use netsy_api::etcdserverpb::PutRequest;
use netsy_e2e::ops::{delete_range, put};
use netsy_harness::Process;
use serde_json::{Value, json};
use std::io::{Read, Write};

/// A running `netsy ui`. Dropping it kills the process.
pub struct Ui {
    _process: Process,
    pub address: String,
    pub token: String,
}

impl Ui {
    async fn start(nodes: &Nodes, flags: &[&str]) -> Self {
        Self::start_on_bucket(nodes, &[&["--endpoints", &nodes.endpoints()], flags].concat()).await
    }

    /// Returns once it has read the bucket.
    pub async fn start_on_bucket(nodes: &Nodes, flags: &[&str]) -> Self {
        let mut process = Process::new("ui", nodes.directory().join("ui.log"));
        let mut command = netsy(&["ui", "--bucket", &text(nodes.store())]);
        process.start(command.args(flags)).unwrap();
        let mut printed = String::new();
        netsy_e2e::eventually("the address", || {
            printed = process.log_since_start();
            assert!(process.is_running(), "{printed}");
            printed.contains("Ctrl-C")
        })
        .await;
        let url = printed.lines().find_map(|line| line.strip_prefix("http://")).unwrap();
        let (address, token) = url.split_once("/#").unwrap();
        let ui = Self { _process: process, address: address.to_owned(), token: token.to_owned() };
        ui.await_ready().await;
        ui
    }

    async fn await_ready(&self) {
        netsy_e2e::eventually("the history", || self.get("status")["phase"] != "loading").await;
        let status = self.get("status");
        assert_eq!(status["phase"], "ready", "{status}");
    }

    /// The whole response. `request` is a method and a path.
    fn send(&self, request: &str, host: &str, token: &str) -> String {
        let mut socket = std::net::TcpStream::connect(self.address.as_str()).unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        let head = format!("{request} HTTP/1.1\r\nHost: {host}\r\nAuthorization: Bearer {token}\r\n\r\n");
        socket.write_all(head.as_bytes()).unwrap();
        let mut response = String::new();
        socket.read_to_string(&mut response).unwrap();
        response
    }

    fn get(&self, route: &str) -> Value {
        let response = self.send(&format!("GET /api/{route}"), &self.address, &self.token);
        serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap()
    }
}

/// One field of each item of a list.
fn each(list: &Value, field: &str) -> Value {
    Value::Array(list.as_array().unwrap().iter().map(|item| item[field].clone()).collect())
}

pub fn object(kind: &str, manager: &str, data: Value) -> String {
    let metadata = json!({ "namespace": "shop", "managedFields": [{ "manager": manager }] });
    json!({ "apiVersion": "v1", "kind": kind, "metadata": metadata, "data": data }).to_string()
}

/// In one revision.
pub async fn put_all(client: &Client, pairs: Vec<(String, String)>) -> i64 {
    let puts = pairs.into_iter().map(|(key, value)| netsy_e2e::ops::op(put(key, value))).collect();
    client.txn(netsy_e2e::ops::txn(vec![], puts, vec![])).await.unwrap();
    client.revision().await
}

#[tokio::test]
async fn the_ui_needs_its_token_and_a_loopback_host_and_hides_secrets() {
    let (nodes, client) = started(1, "").await;
    let key = "/registry/secrets/shop/s";
    for password in ["first-password", "second-password"] {
        client.put(key, object("Secret", "kubectl", json!({ "p": password }))).await;
    }
    let refused = run(&["ui", "--bucket", &text(nodes.store()), "--listen", "0.0.0.0:0"]).unwrap_err();
    assert!(refused.contains("is not a loopback address"), "{refused}");

    let ui = Ui::start(&nodes, &[]).await;
    let (host, token) = (ui.address.as_str(), ui.token.as_str());
    for (request, host, token, status) in [
        ("GET /", host, "none", 200),
        ("GET /api/tree", host, token, 200),
        ("GET /api/tree", host, &token[1..], 401),
        ("GET /api/status", host, "00000000000000000000000000000000", 401),
        ("POST /api/reload", host, "none", 401),
        ("GET /", "example.test", token, 403),
        ("GET /api/tree", "example.test", token, 403),
        ("DELETE /api/tree", host, token, 405),
        ("GET /api/other", host, token, 404),
        ("GET /api/tree?prefix=%z", host, token, 400),
        ("GET /api/tree?at=999", host, token, 400),
        ("GET /api/plan?command=erase", host, token, 400),
    ] {
        let response = ui.send(request, host, token);
        assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{request}: {response}");
        assert!(response.contains("content-security-policy: default-src 'none';"), "{response}");
        assert!(response.contains("referrer-policy: no-referrer") && !response.contains(&ui.token), "{response}");
    }

    let routes = [format!("versions?key={key}"), format!("value?key={key}")];
    for route in &routes {
        let response = ui.get(route).to_string();
        assert!(!response.contains("-password"), "{response}");
    }
    let hidden = json!([{ "place": "data.p", "before": "(hidden)", "after": "(hidden)", "is_minor": false }]);
    assert_eq!(ui.get(&routes[0])["rows"][0]["differences"], hidden);
    let showing = Ui::start(&nodes, &["--show-secrets"]).await;
    assert_ne!(showing.token, ui.token);
    for route in &routes {
        let response = showing.get(route).to_string();
        assert!(response.contains("second-password"), "{response}");
    }
}

#[tokio::test]
async fn the_ui_explains_a_deletion_and_its_command_undoes_it() {
    let (nodes, client) = started(1, "").await;
    let odd: &[u8] = b"-it's $HOME\n\xff";
    put_all(&client, (0..120).map(|number| (format!("/app/many/{number:03}"), "v".to_owned())).collect()).await;
    client.put("/app/large", "x".repeat(5000)).await;
    client.put(odd, "old").await;
    let lease = client.grant(600, 0).await;
    let good = client.try_put(PutRequest { lease, ..put("/app/lock", "") }).await.unwrap().header.unwrap().revision;
    client.delete_range(delete_range("/app/many/", "/app/many0")).await.unwrap();
    client.revoke(lease).await.unwrap();
    for number in 0..20 {
        client.put(odd, number.to_string()).await;
    }
    let ui = Ui::start(&nodes, &[]).await;

    let tree = ui.get(&format!("tree?prefix=/app/&at={good}"));
    assert_eq!(each(&tree["rows"], "text"), json!(["large", "many/", "lock"]));
    assert_eq!(each(&tree["rows"], "bytes"), json!([5010, 120 * 14, 9]));
    assert_eq!(each(&ui.get("tree?prefix=/app/")["rows"], "absent"), json!([0, 1, 120]));
    let page = ui.get("tree?prefix=/app/many/&offset=100");
    assert_eq!(page["rows"].as_array().unwrap().len(), 20);
    assert_eq!(page["rows"][0]["text"], "100");

    let timeline = ui.get("timeline?prefix=/app/many/");
    let deletion = timeline["columns"].as_array().unwrap().iter().find(|column| column["deletes"] == 120).unwrap();
    assert_eq!(deletion["before_deletes"], json!(good.to_string()));
    assert_eq!(ui.get("versions?key=/app/lock")["rows"][0]["lease"], json!(format!("{lease:016x}")));
    let causes = json!([format!("(lease {lease:016x} revoked by 127.0.0.1)"), "by 127.0.0.1"]);
    assert_eq!(each(&ui.get("versions?key=/app/lock")["rows"], "cause"), causes);

    let changes = ui.get(&format!("changes?prefix=/app/&after={good}&until={}", good + 1));
    assert_eq!((&changes["total"], &changes["rows"][99]["text"]), (&json!(120), &json!("/app/many/099")));
    let deletions = ui.get("deletions");
    assert_eq!(each(&deletions["rows"], "id"), json!(["/app/many/"]));
    assert_eq!(deletions["rows"][0]["before"]["revision"], json!(good.to_string()));
    assert_eq!(each(&ui.get("search?text=APP%20/l")["rows"], "exists"), json!([true, false]));

    let root = ui.get("tree");
    assert_eq!(each(&root["rows"], "text"), json!(["/app/", r"-it\'s $HOME\n\xff"]));
    let id = root["rows"][1]["id"].as_str().unwrap();
    let newest = ui.get(&format!("versions?key={id}"));
    assert_eq!(
        newest["rows"][19]["differences"],
        json!([{ "place": "", "before": "\"old\"", "after": "\"0\"", "is_minor": false }])
    );
    let oldest = ui.get(&format!("versions?key={id}&until={}", newest["next"].as_str().unwrap()));
    assert_eq!(each(&oldest["rows"], "version"), json!([1]));

    let undelete = format!("plan?command=undelete&prefix=/app/&at={good}");
    let plan = ui.get(&format!("{undelete}&offset=119"));
    assert_eq!(each(&plan["rows"], "action"), json!(["create", "skip"]));
    let output = paste(&nodes, &plan["command"]);
    assert!(output.contains("Undeleted 120 keys."), "{output}");
    let output = paste(&nodes, &ui.get(&format!("plan?command=revert&key={id}&at={good}"))["command"]);
    assert!(output.contains("Reverted 1 key."), "{output}");
    assert_eq!(client.get(odd).await.unwrap().value, "old");

    assert_eq!(ui.get(&undelete)["create"], 120);
    ui.send("POST /api/reload", &ui.address, &ui.token);
    ui.await_ready().await;
    let plan = ui.get(&undelete);
    assert!(plan["create"] == 0 && plan["command"].is_null(), "{plan}");
}

#[tokio::test]
async fn the_ui_reads_older_history_on_request_and_plans_a_listed_deletion() {
    let (nodes, client) = started_with_snapshots_held(FREQUENT_SNAPSHOTS).await;
    client.put("/app/old", "value").await;
    client.delete("/app/old").await;
    client.compact(client.put("/app/new", "").await, true).await.unwrap();
    write_until(&nodes, &client, || manifests(&nodes.store()).len() >= 2).await;

    let ui = Ui::start(&nodes, &["--since", &client.revision().await.to_string()]).await;
    assert_eq!(ui.get("deletions")["total"], 0);
    while ui.get("status")["has_older"] == true {
        ui.send("POST /api/reload?older", &ui.address, &ui.token);
        ui.await_ready().await;
    }

    assert_eq!(ui.get("deletions")["rows"][0]["range"], "3..3");
    let command = &ui.get("plan?command=undelete&key=/app/old&at=2&range=3..3")["command"];
    assert!(command.as_str().unwrap().contains("--range=3..3"), "{command}");
    assert!(paste(&nodes, command).contains("Undeleted 1 key."));
}

#[tokio::test]
async fn the_ui_shows_an_object_as_yaml_without_its_managed_fields() {
    let (nodes, client) = started(1, "").await;
    let key = "/registry/configmaps/shop/web";
    client.put(key, object("ConfigMap", "helm", json!({ "file": "one\ntwo\n" }))).await;

    let shown = Ui::start(&nodes, &[]).await.get(&format!("value?key={key}"));
    let expected =
        "apiVersion: v1\nkind: ConfigMap\nmetadata:\n  namespace: shop\ndata:\n  file: |\n    one\n    two\n";
    assert_eq!(shown["text"], expected);
}
