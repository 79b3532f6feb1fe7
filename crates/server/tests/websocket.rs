//! The JSON gateway over WebSocket.

use crate::common::{put, start};
use crate::timing::wait_for;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use netsy_api::etcdserverpb::{
    AuthEnableRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, AuthenticateRequest, LeaseGrantRequest,
};
use netsy_clients::auth_client::AuthClient;
use serde_json::{Value, json};
use std::net::SocketAddr;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

const FINAL: u8 = 0x80;
const CONTINUATION: u8 = 0;
const TEXT: u8 = 1;
const BINARY: u8 = 2;
const CLOSE: u8 = 8;
const PING: u8 = 9;
const PONG: u8 = 10;

/// A client that reads no fragmented message, like Vitastor's.
pub struct WebSocket(BufReader<TcpStream>);

impl WebSocket {
    /// Also returns the head of the response.
    async fn handshake(addr: SocketAddr, path: &str, headers: &str) -> (Self, String) {
        let mut socket = BufReader::new(TcpStream::connect(addr).await.unwrap());
        let request = format!(
            "GET /v3/{path} HTTP/1.1\r\nHost: {addr}\r\nConnection: keep-alive, Upgrade\r\nUpgrade: WebSocket\r\n{headers}\
             Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
        );
        socket.write_all(request.as_bytes()).await.unwrap();
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            assert_ne!(socket.read_line(&mut head).await.unwrap(), 0, "{head}");
        }
        (Self(socket), head)
    }

    pub async fn open(addr: SocketAddr, path: &str) -> Self {
        let (socket, head) = Self::handshake(addr, path, "").await;
        // The key and its hash are the example of RFC 6455.
        assert!(head.starts_with("HTTP/1.1 101") && head.contains("s3pPLMBiTxaQ9kYGzzhZRbK+xOo="), "{head}");
        socket
    }

    async fn send_frame(&mut self, kind: u8, payload: &[u8]) {
        let length = match payload.len() {
            short @ ..126 => vec![0x80 | short as u8],
            medium @ ..65_536 => [&[0x80 | 126][..], &(medium as u16).to_be_bytes()].concat(),
            long => [&[0x80 | 127][..], &(long as u64).to_be_bytes()].concat(),
        };
        let mask = [0; 4];
        self.0.write_all(&[&[kind][..], &length, &mask, payload].concat()).await.unwrap();
    }

    pub async fn send(&mut self, request: &Value) {
        self.send_frame(FINAL | TEXT, request.to_string().as_bytes()).await;
    }

    async fn receive_frame(&mut self) -> (u8, Vec<u8>) {
        let kind = self.0.read_u8().await.unwrap();
        let length = match self.0.read_u8().await.unwrap() {
            126 => self.0.read_u16().await.unwrap().into(),
            127 => self.0.read_u64().await.unwrap() as usize,
            short => short.into(),
        };
        let mut payload = vec![0; length];
        self.0.read_exact(&mut payload).await.unwrap();
        (kind, payload)
    }

    pub async fn receive(&mut self) -> Value {
        let (kind, payload) = self.receive_frame().await;
        assert_eq!((kind, payload.last()), (FINAL | TEXT, Some(&b'}')));
        serde_json::from_slice(&payload).unwrap()
    }

    /// Waits until the server has begun to send.
    pub async fn await_data(&mut self) {
        assert!(!self.0.fill_buf().await.unwrap().is_empty());
    }

    /// Expects a close frame and the end of the connection. Returns the close code.
    async fn closed(mut self) -> u16 {
        let (kind, payload) = self.receive_frame().await;
        assert_eq!(kind, FINAL | CLOSE);
        assert_eq!(self.0.read(&mut [0]).await.unwrap(), 0);
        u16::from_be_bytes([payload[0], payload[1]])
    }
}

fn create(watch_id: u8) -> Value {
    json!({"create_request": {"key": BASE64_STANDARD.encode(format!("k{watch_id}")), "watch_id": watch_id}})
}

#[tokio::test]
async fn a_watch_takes_requests_until_the_client_closes() {
    let server = start().await;
    let mut socket = WebSocket::open(server.addr, "watch?method=GET").await;
    socket.send(&create(1)).await;
    assert_eq!(socket.receive().await["result"]["created"], true);

    let second = create(2).to_string();
    socket.send_frame(BINARY, &second.as_bytes()[..9]).await;
    socket.send_frame(FINAL | PING, b"alive").await;
    assert_eq!(socket.receive_frame().await, (FINAL | PONG, b"alive".to_vec()));
    socket.send_frame(FINAL | CONTINUATION, &second.as_bytes()[9..]).await;
    assert_eq!(socket.receive().await["result"]["watch_id"], "2");

    let value = vec![7; 1 << 20];
    server.kv().await.put(put("k2", value.clone())).await.unwrap();
    assert!(socket.receive().await["result"]["events"][0]["kv"]["value"] == BASE64_STANDARD.encode(value));

    socket.send_frame(FINAL | CLOSE, &1000u16.to_be_bytes()).await;
    assert_eq!(socket.closed().await, 1000);
    let has_no_watchers = async || server.get("/metrics").await.1.contains("\netcd_debugging_mvcc_watcher_total 0\n");
    wait_for("the watchers to end", has_no_watchers).await;
}

#[tokio::test]
async fn every_kind_of_call_is_served() {
    let server = start().await;
    server.lease().await.lease_grant(LeaseGrantRequest { id: 5, ttl: 600 }).await.unwrap();
    let mut renewals = WebSocket::open(server.addr, "lease/keepalive").await;
    for _ in 0..2 {
        renewals.send(&json!({"ID": 5})).await;
        assert_eq!(renewals.receive().await["result"]["TTL"], "600");
    }

    let mut campaign = WebSocket::open(server.addr, "election/campaign").await;
    campaign.send(&json!({"name": "ZQ==", "lease": 5, "value": "dg=="})).await;
    assert_eq!(campaign.receive().await["leader"]["lease"], "5");
    assert_eq!(campaign.closed().await, 1000);

    let mut observe = WebSocket::open(server.addr, "election/observe").await;
    observe.send(&json!({"name": "ZQ=="})).await;
    assert_eq!(observe.receive().await["result"]["kv"]["value"], "dg==");

    let mut invalid = WebSocket::open(server.addr, "kv/put").await;
    invalid.send(&json!({})).await;
    assert_eq!(invalid.receive().await, json!({"code": 3, "message": "etcdserver: key is not provided"}));
}

#[tokio::test]
async fn a_graceful_stop_ends_every_websocket_with_its_reason() {
    let server = start().await;
    let mut watch = WebSocket::open(server.addr, "watch").await;
    watch.send(&create(1)).await;
    watch.receive().await;
    let without_request = WebSocket::open(server.addr, "election/observe").await;
    let stop = tokio::spawn(server.server.stop());
    for mut socket in [watch, without_request] {
        assert_eq!(socket.receive().await["error"]["code"], 14);
        socket.closed().await;
    }
    stop.await.unwrap();
}

#[tokio::test]
async fn the_limits_and_the_rule_for_pages_apply() {
    let server = start().await;
    for (path, headers, status) in [
        ("watch", "Origin: https://page.example\r\n".to_owned(), "403"),
        ("watch", format!("Origin: http://{}\r\n", server.addr), "101"),
        ("watch", "Sec-WebSocket-Version: 8\r\n".to_owned(), "400"),
        ("nothing", String::new(), "404"),
    ] {
        let (_, head) = WebSocket::handshake(server.addr, path, &headers).await;
        assert_eq!(head.split(' ').nth(1), Some(status), "{headers}");
    }

    let mut announced = WebSocket::open(server.addr, "watch").await;
    announced.0.write_all(&[&[FINAL | TEXT, 0x80 | 127][..], &(4u64 << 20).to_be_bytes()].concat()).await.unwrap();
    assert_eq!(announced.closed().await, 1009);

    let mut fragmented = WebSocket::open(server.addr, "watch").await;
    fragmented.send_frame(BINARY, &vec![b' '; 2 << 20]).await;
    fragmented.send_frame(CONTINUATION, &vec![b' '; 2 << 20]).await;
    assert_eq!(fragmented.closed().await, 1009);
}

#[tokio::test]
async fn the_token_comes_from_the_subprotocol_a_cookie_or_a_header() {
    let server = start().await;
    let mut auth = AuthClient::new(server.channel().await);
    let root = || "root".to_owned();
    auth.user_add(AuthUserAddRequest { name: root(), password: root(), ..AuthUserAddRequest::default() })
        .await
        .unwrap();
    auth.user_grant_role(AuthUserGrantRoleRequest { user: root(), role: root() }).await.unwrap();
    auth.auth_enable(AuthEnableRequest {}).await.unwrap();
    let token =
        auth.authenticate(AuthenticateRequest { name: root(), password: root() }).await.unwrap().into_inner().token;

    for (headers, is_allowed) in [
        (format!("Sec-WebSocket-Protocol: Bearer, {token}\r\n"), true),
        (format!("Cookie: theme=dark; token={token}\r\n"), true),
        (format!("Authorization: {token}\r\n"), true),
        ("Sec-WebSocket-Protocol: Bearer, wrong\r\n".to_owned(), false),
        (String::new(), false),
    ] {
        let (mut socket, head) = WebSocket::handshake(server.addr, "watch", &headers).await;
        assert_eq!(head.contains("sec-websocket-protocol: Bearer\r\n"), headers.contains("Bearer"), "{head}");
        socket.send(&create(1)).await;
        assert_eq!(socket.receive().await["result"]["canceled"].is_null(), is_allowed, "{headers}");
    }
}
