//! Tests the transport with trivial handlers: framing, limits, pings, drains and faults, as a client sees them.

mod drain;
mod early;
mod flush;
mod stalled;
mod unfinished;

use super::connection::ConnectionLimits;
use super::listener::Listening;
use super::test_acceptor::{Acceptor, Plain};
use super::{Incoming, Routes, Work};
use crate::grpc::call::{Call, CallLimits, CallSite, unary};
use crate::grpc::status::{Code, Status};
use crate::metrics::Metrics;
use crate::timing::{PATIENCE, eventually, ignore_stalls};
use bytes::{BufMut, Bytes, BytesMut};
use futures::FutureExt;
use futures::future::BoxFuture;
use http::{HeaderMap, Request, Response};
use netsy_api::etcdserverpb::{
    LeaseKeepAliveRequest, PutRequest, PutResponse, RangeRequest, RangeResponse, ResponseHeader,
};
use netsy_api::mvccpb::KeyValue;
use netsy_clients::kv_client::KvClient;
use netsy_service::Metadata;
use netsy_service::body::{Body, framed};
use netsy_service::request::decode;
use netsy_service::rpc::{Flow, Rpc};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;

const LIMITS: CallLimits = CallLimits { message_bytes_max: 2 << 20 };

/// Range returns its key `limit` times, and never responds for the key "endless". Put panics on "panic" and sleeps on
/// "slow".
struct Echo(Metrics);

impl CallSite for Echo {
    fn metrics(&self) -> &Metrics {
        &self.0
    }

    fn limits(&self) -> CallLimits {
        LIMITS
    }

    fn admit(&self, _: Flow, _: &HeaderMap) -> Result<(), Status> {
        Ok(())
    }
}

fn header() -> Option<ResponseHeader> {
    Some(ResponseHeader { cluster_id: 1 << 60, member_id: 1 << 60, revision: 1 << 20, raft_term: 1 })
}

async fn range(_: &Echo, _: Metadata, encoded: Bytes) -> Result<Body, Status> {
    let request: RangeRequest = decode(encoded)?;
    if request.key == "endless" {
        std::future::pending::<()>().await;
    }
    let kv = KeyValue { key: request.key, ..KeyValue::default() };
    let kvs = vec![kv; request.limit.max(1) as usize];
    Ok(Body::of(&RangeResponse { header: header(), count: kvs.len() as i64, kvs, more: false }))
}

async fn put(_: &Echo, _: Metadata, encoded: Bytes) -> Result<Body, Status> {
    let request: PutRequest = decode(encoded)?;
    match &request.key[..] {
        b"panic" => panic!("as asked"),
        b"slow" => tokio::time::sleep(Duration::from_millis(300)).await,
        b"refuse" => return Err(Status::new(Code::Unknown, "caf\u{e9}: 100%")),
        _ => {}
    }
    Ok(Body::of(&PutResponse { header: header(), prev_kv: None }))
}

impl Routes for Echo {
    fn start(self: &Arc<Self>, incoming: Incoming) -> Work {
        match Rpc::of_path(incoming.head.uri.path()) {
            Some(Rpc::Range) => Work::Here(unary(self.clone(), Call::plain(incoming), Rpc::Range, range).boxed()),
            _ => Work::Queued(unary(self.clone(), Call::plain(incoming), Rpc::Put, put).boxed()),
        }
    }

    fn http(self: Arc<Self>, request: Request<()>) -> BoxFuture<'static, Response<Bytes>> {
        async move { Response::new(Bytes::from(format!("you asked for {}", request.uri().path()))) }.boxed()
    }
}

struct Running {
    addr: SocketAddr,
    metrics: Metrics,
    drain: watch::Sender<bool>,
    task: JoinHandle<()>,
}

async fn start_with(limits: ConnectionLimits, connections_max: usize) -> Running {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    start_on(listener, Plain, limits, connections_max)
}

fn start_on<A: Acceptor>(
    listener: TcpListener,
    acceptor: A,
    limits: ConnectionLimits,
    connections_max: usize,
) -> Running {
    start_as(listener, acceptor, limits, connections_max, false)
}

fn start_as<A: Acceptor>(
    listener: TcpListener,
    acceptor: A,
    limits: ConnectionLimits,
    connections_max: usize,
    always_evictable: bool,
) -> Running {
    let metrics = Metrics::new().unwrap();
    let addr = listener.local_addr().unwrap();
    let (drain, drained) = watch::channel(false);
    let listening = Listening {
        routes: Arc::new(Echo(metrics.clone())),
        acceptor,
        limits,
        connections_max,
        always_evictable,
        closes_socket: true,
        traffic: metrics.traffic(),
        connections: metrics.connections(),
    };
    let task = tokio::spawn(listening.run(listener, drained, Duration::from_secs(5)));
    Running { addr, metrics, drain, task }
}

async fn start() -> Running {
    start_with(ConnectionLimits::default(), 100).await
}

impl Running {
    async fn client(&self) -> KvClient<tonic::transport::Channel> {
        KvClient::connect(format!("http://{}", self.addr)).await.unwrap()
    }

    /// A bare HTTP/2 connection.
    async fn h2(&self) -> h2::client::SendRequest<Bytes> {
        let socket = TcpStream::connect(self.addr).await.unwrap();
        let (send, connection) = h2::client::handshake(socket).await.unwrap();
        tokio::spawn(async move {
            let _ = connection.await;
        });
        send.ready().await.unwrap()
    }
}

/// Whether any call has read its request message.
fn has_read_a_request(server: &Running) -> bool {
    netsy_service::rpc::Rpc::ALL
        .iter()
        .any(|&rpc| server.metrics.call(rpc).received.load(std::sync::atomic::Ordering::Relaxed) > 0)
}

/// The bytes received from clients.
fn received(server: &Running) -> u64 {
    let families = server.metrics.registry().gather();
    let family = families.iter().find(|family| family.name() == "etcd_network_client_grpc_received_bytes_total");
    family.unwrap().get_metric()[0].get_counter().get_value() as u64
}

fn key(text: &str) -> PutRequest {
    PutRequest { key: Bytes::copy_from_slice(text.as_bytes()), ..PutRequest::default() }
}

#[tokio::test]
async fn serves_small_large_and_concurrent_calls() {
    let server = start().await;
    let mut client = server.client().await.max_decoding_message_size(64 << 20);
    let response = client.put(key("a")).await.unwrap();
    assert_eq!(response.metadata().get("content-type").unwrap(), "application/grpc");
    // Larger than any window, in both directions.
    let big = RangeRequest { key: Bytes::from(vec![7; 1 << 20]), limit: 20, ..RangeRequest::default() };
    let kvs = client.range(big).await.unwrap().into_inner().kvs;
    assert_eq!(kvs.len(), 20);
    assert!(kvs.iter().all(|kv| kv.key.len() == 1 << 20 && kv.key.iter().all(|&b| b == 7)));
    let calls = (0..500).map(|i| {
        let mut client = client.clone();
        async move {
            let text = format!("key-{i}");
            let request = RangeRequest { key: text.clone().into(), limit: 1, ..RangeRequest::default() };
            assert_eq!(client.range(request).await.unwrap().into_inner().kvs[0].key, text);
        }
    });
    futures::future::join_all(calls).await;
}

#[tokio::test]
async fn too_large_a_message_is_refused_before_it_is_read() {
    let server = start().await;
    let mut client = server.client().await;
    // More than the connection's window in total, so the window of unread messages must be released.
    for _ in 0..10 {
        let big = PutRequest { value: Bytes::from(vec![0; 3 << 20]), ..key("a") };
        let status = client.put(big).await.unwrap_err();
        assert_eq!(status.code(), Code::ResourceExhausted);
        assert!(status.message().contains("received message larger than max"), "{status:?}");
        client.put(key("a")).await.unwrap();
    }
}

#[tokio::test]
async fn a_panic_ends_the_call_and_nothing_else() {
    let server = start().await;
    let mut client = server.client().await;
    let mut slow = client.clone();
    let slow = tokio::spawn(async move { slow.put(key("slow")).await });
    tokio::task::yield_now().await;
    let status = client.put(key("panic")).await.unwrap_err();
    assert_eq!(status.code(), Code::Internal);
    client.put(key("a")).await.unwrap();
    slow.await.unwrap().unwrap();
}

#[tokio::test]
async fn status_texts_survive_the_header() {
    let server = start().await;
    let status = server.client().await.put(key("refuse")).await.unwrap_err();
    assert_eq!((status.code(), status.message()), (Code::Unknown, "caf\u{e9}: 100%"));
}

#[tokio::test]
async fn a_drain_lets_calls_finish() {
    ignore_stalls();
    let server = start().await;
    let mut client = server.client().await;
    let mut idle = TcpStream::connect(server.addr).await.unwrap();
    let slow = tokio::spawn(async move { client.put(key("slow")).await });
    eventually("the call to start", || has_read_a_request(&server)).await;
    server.drain.send(true).unwrap();
    slow.await.unwrap().unwrap();
    tokio::time::timeout(Duration::from_secs(2), server.task).await.unwrap().unwrap();
    assert!(TcpStream::connect(server.addr).await.is_err());
    assert_eq!(idle.read(&mut [0; 8]).await.unwrap_or(0), 0);
}

#[tokio::test]
async fn http1_is_served_on_the_same_port() {
    let server = start().await;
    let mut socket = TcpStream::connect(server.addr).await.unwrap();
    socket.write_all(b"GET /some/path HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").await.unwrap();
    let mut response = String::new();
    socket.read_to_string(&mut response).await.unwrap();
    assert!(response.starts_with("HTTP/1.1 200 OK\r\n"), "{response}");
    assert!(response.ends_with("you asked for /some/path"), "{response}");
}

#[tokio::test]
async fn an_http1_client_may_half_close_after_its_request() {
    let server = start().await;
    let mut socket = TcpStream::connect(server.addr).await.unwrap();
    socket.write_all(b"GET /health HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
    socket.shutdown().await.unwrap();
    let mut response = String::new();
    socket.read_to_string(&mut response).await.unwrap();
    assert!(response.ends_with("you asked for /health"), "{response:?}");
}

#[tokio::test]
async fn a_silent_client_is_disconnected() {
    let limits = ConnectionLimits { handshake_timeout: Duration::from_millis(100), ..ConnectionLimits::default() };
    let server = start_with(limits, 100).await;
    for greeting in [&b""[..], b"PRI * HTTP", b"GET / HTTP/1.1\r\nhos"] {
        let mut socket = TcpStream::connect(server.addr).await.unwrap();
        socket.write_all(greeting).await.unwrap();
        let mut rest = Vec::new();
        let read = tokio::time::timeout(PATIENCE, socket.read_to_end(&mut rest)).await;
        assert!(read.is_ok(), "still open after {greeting:?}");
    }
}

/// Prometheus keeps its connection idle between scrapes.
#[tokio::test]
async fn an_http1_client_may_idle_between_requests() {
    ignore_stalls();
    let limits = ConnectionLimits { handshake_timeout: Duration::from_millis(100), ..ConnectionLimits::default() };
    let server = start_with(limits, 100).await;
    let mut socket = TcpStream::connect(server.addr).await.unwrap();
    for _ in 0..2 {
        socket.write_all(b"GET /metrics HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
        let mut response = Vec::new();
        while !response.ends_with(b"you asked for /metrics") {
            let read = tokio::time::timeout(Duration::from_secs(5), socket.read_buf(&mut response)).await;
            assert!(read.expect("an answer").unwrap() > 0, "closed");
        }
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
}

#[tokio::test]
async fn connections_are_bounded() {
    let server = start_with(ConnectionLimits::default(), 1).await;
    let mut client = server.client().await;
    client.put(key("a")).await.unwrap();
    let mut second = TcpStream::connect(server.addr).await.unwrap();
    let mut space = [0; 1];
    assert_eq!(second.read(&mut space).await.unwrap_or(0), 0);
    client.put(key("a")).await.unwrap();
}

/// Sends a put on this connection and waits for the response.
async fn put_over(h2: h2::client::SendRequest<Bytes>) -> h2::client::SendRequest<Bytes> {
    let mut h2 = h2.ready().await.unwrap();
    let (response, mut send) = h2.send_request(grpc_request("/etcdserverpb.KV/Put"), false).unwrap();
    send.send_data(framed(&key("a")), true).unwrap();
    let response = tokio::time::timeout(PATIENCE, response).await.expect("an answer").unwrap();
    assert_eq!(response.status(), 200);
    h2
}

#[tokio::test]
async fn only_connections_without_a_handshake_are_evicted() {
    // Only an eviction can close a silent connection while the test waits.
    let limits = ConnectionLimits { handshake_timeout: 10 * PATIENCE, ..ConnectionLimits::default() };
    let server = start_with(limits, 2).await;
    let mut silent = Vec::new();
    for _ in 0..3 {
        silent.push(TcpStream::connect(server.addr).await.unwrap());
    }
    let client = put_over(server.h2().await).await;
    for _ in 0..3 {
        silent.push(TcpStream::connect(server.addr).await.unwrap());
    }
    // It was evicted by one of the later connections.
    let mut rest = Vec::new();
    let closed = tokio::time::timeout(PATIENCE, silent[3].read_to_end(&mut rest)).await;
    assert!(closed.is_ok(), "it keeps its place");
    put_over(client).await;
}

#[tokio::test]
async fn the_oldest_connection_is_evicted_on_an_unauthenticated_port() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let server = start_as(listener, Plain, ConnectionLimits::default(), 2, true);
    let mut idle = Vec::new();
    for _ in 0..4 {
        idle.push(put_over(server.h2().await).await);
    }
}

#[tokio::test]
async fn silent_connections_are_pinged_and_dead_ones_closed() {
    ignore_stalls();
    let limits = ConnectionLimits {
        ping_after: Duration::from_millis(50),
        ping_timeout: Duration::from_millis(50),
        ..ConnectionLimits::default()
    };
    let server = start_with(limits, 100).await;
    // A live client acknowledges the pings and stays connected.
    let mut live = server.client().await;
    // A dead one sends the preface and nothing more.
    let mut dead = TcpStream::connect(server.addr).await.unwrap();
    dead.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.unwrap();
    let mut rest = Vec::new();
    tokio::time::timeout(Duration::from_secs(5), dead.read_to_end(&mut rest)).await.unwrap().unwrap();
    live.put(key("a")).await.unwrap();
}

#[tokio::test]
async fn too_many_pings_end_with_the_text_clients_know() {
    let server = start().await;
    let mut socket = TcpStream::connect(server.addr).await.unwrap();
    socket.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.unwrap();
    for _ in 0..5 {
        socket.write_all(b"\0\0\x08\x06\0\0\0\0\0pingping").await.unwrap();
    }
    let mut rest = Vec::new();
    tokio::time::timeout(Duration::from_secs(5), socket.read_to_end(&mut rest)).await.unwrap().unwrap();
    assert!(rest.windows(14).any(|w| w == b"too_many_pings"));
}

fn grpc_request(path: &str) -> Request<()> {
    Request::post(format!("http://localhost{path}")).header("content-type", "application/grpc").body(()).unwrap()
}

/// grpc-go clients estimate bandwidth with a ping in every round trip in which data arrives.
#[tokio::test]
async fn a_client_may_ping_during_a_long_response() {
    let server = start().await;
    let socket = TcpStream::connect(server.addr).await.unwrap();
    let (send, mut connection) = h2::client::handshake(socket).await.unwrap();
    let mut pings = connection.ping_pong().unwrap();
    tokio::spawn(async move {
        let _ = connection.await;
    });
    let mut h2 = send.ready().await.unwrap();
    let (response, mut request) = h2.send_request(grpc_request("/etcdserverpb.KV/Range"), false).unwrap();
    let long = RangeRequest { key: Bytes::from(vec![7; 1 << 10]), limit: 2 << 10, ..RangeRequest::default() };
    request.send_data(framed(&long), true).unwrap();
    let mut body = response.await.unwrap().into_body();
    let mut since_ping = 0;
    while let Some(data) = body.data().await {
        let length = data.unwrap().len();
        body.flow_control().release_capacity(length).unwrap();
        since_ping += length;
        // Twice the window, so some of it was sent after the last ping arrived.
        if since_ping >= 128 << 10 {
            pings.ping(h2::Ping::opaque()).await.unwrap();
            since_ping = 0;
        }
    }
    assert_eq!(body.trailers().await.unwrap().unwrap().get("grpc-status").unwrap(), "0");
}

/// `h2` has queued all of these responses before the first ping, and takes many round trips to write them.
#[tokio::test]
async fn a_client_may_ping_while_queued_responses_are_written() {
    const WINDOW_BYTES: u32 = 1 << 30;
    let metrics = Metrics::new().unwrap();
    let (near, far) = tokio::io::duplex(16 << 10);
    let (_drain, drained) = watch::channel(false);
    tokio::spawn(async move {
        let wire = super::wire::Wire::new(far, metrics.traffic());
        let client = super::shared::Client { addr: ([127, 0, 0, 1], 1).into(), certificate: None };
        super::connection::serve(wire, Arc::new(Echo(metrics)), &ConnectionLimits::default(), client, drained).await
    });
    let mut builder = h2::client::Builder::new();
    builder.initial_window_size(WINDOW_BYTES).initial_connection_window_size(WINDOW_BYTES);
    let (mut h2, mut connection) = builder.handshake::<_, Bytes>(near).await.unwrap();
    let mut pings = connection.ping_pong().unwrap();
    tokio::spawn(connection);

    let range = RangeRequest { key: Bytes::from_static(b"key"), limit: 28_000, ..RangeRequest::default() };
    let mut responses = vec![];
    for _ in 0..100 {
        h2 = h2.ready().await.unwrap();
        let (response, mut request) = h2.send_request(grpc_request("/etcdserverpb.KV/Range"), false).unwrap();
        request.send_data(framed(&range), true).unwrap();
        responses.push(response);
    }
    let responses = futures::future::try_join_all(responses).await.unwrap();
    for _ in 0..8 {
        pings.ping(h2::Ping::opaque()).await.unwrap();
    }

    for response in responses {
        let mut body = response.into_body();
        while body.data().await.transpose().unwrap().is_some() {}
        assert_eq!(body.trailers().await.unwrap().unwrap()["grpc-status"], "0");
    }
}

#[tokio::test]
async fn a_range_ends_when_its_client_cancels_it() {
    let server = start_with(ConnectionLimits { calls_max: 1, ..ConnectionLimits::default() }, 100).await;
    let mut h2 = server.h2().await;
    let (_response, mut request) = h2.send_request(grpc_request("/etcdserverpb.KV/Range"), false).unwrap();
    let endless = RangeRequest { key: Bytes::from_static(b"endless"), ..RangeRequest::default() };
    request.send_data(framed(&endless), true).unwrap();
    eventually("the call to start", || has_read_a_request(&server)).await;
    request.send_reset(h2::Reason::CANCEL);
    // The limit is one call, so this succeeds only if the range has ended.
    put_over(h2).await;
}

#[tokio::test]
async fn broken_framing_gets_a_status() {
    let server = start().await;
    for (bytes, code) in [
        (&b""[..], "13"),
        (b"\0\0\0", "13"),
        (b"\0\0\0\0\x05ab", "13"),
        (b"\x01\0\0\0\x01a", "13"),
        (b"\x07\0\0\0\x01a", "13"),
        (b"\0\xff\xff\xff\xff", "8"),
        (b"\0\0\0\0\x02\xff\xff", "13"),
    ] {
        let mut h2 = server.h2().await;
        let (response, mut send) = h2.send_request(grpc_request("/etcdserverpb.KV/Put"), false).unwrap();
        send.send_data(Bytes::from_static(bytes), true).unwrap();
        let response = response.await.unwrap();
        assert_eq!(response.headers().get("grpc-status").unwrap(), code, "{bytes:?}");
    }
}

#[tokio::test]
async fn a_message_may_come_byte_by_byte() {
    let server = start().await;
    let mut h2 = server.h2().await;
    let (response, mut send) = h2.send_request(grpc_request("/etcdserverpb.KV/Put"), false).unwrap();
    for &byte in b"\0\0\0\0\x03\x0a\x01k" {
        send.send_data(Bytes::copy_from_slice(&[byte]), false).unwrap();
        tokio::task::yield_now().await;
    }
    // The response comes although the client has not half-closed.
    let mut body = response.await.unwrap().into_body();
    while body.data().await.is_some() {}
    assert_eq!(body.trailers().await.unwrap().unwrap().get("grpc-status").unwrap(), "0");
}

/// Lease renewals queue up like this while there is no Primary: a Go client resends all that are due twice a second,
/// each in its own frame.
#[tokio::test]
async fn short_messages_may_wait_to_be_read() {
    const MESSAGES: u64 = 60_000;
    const FRAME_HEAD_BYTES: u64 = 9;
    let server = start().await;
    let mut h2 = server.h2().await;
    let (_response, mut request) = h2.send_request(grpc_request("/etcdserverpb.KV/Range"), false).unwrap();
    let endless = RangeRequest { key: Bytes::from_static(b"endless"), ..RangeRequest::default() };
    request.send_data(framed(&endless), false).unwrap();
    // Almost fills the stream's window.
    let renewal = framed(&LeaseKeepAliveRequest { id: i64::MAX });
    for _ in 0..MESSAGES {
        request.send_data(renewal.clone(), false).unwrap();
    }
    while received(&server) < MESSAGES * (FRAME_HEAD_BYTES + renewal.len() as u64) {
        h2 = put_over(h2).await;
    }
    put_over(h2).await;
}

/// A client that opens calls and never reads is no longer served, and does not affect others.
#[tokio::test]
async fn a_client_that_does_not_read_blocks_only_itself() {
    let server = start().await;
    let mut socket = TcpStream::connect(server.addr).await.unwrap();
    let mut greeting = BytesMut::new();
    greeting.put_slice(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0");
    socket.write_all(&greeting).await.unwrap();
    let mut requests = Vec::new();
    let mut header = vec![0x83, 0x86]; // :method POST, :scheme http
    for (index, text) in [(0x04u8, "/etcdserverpb.KV/Range"), (0x01, "h")] {
        header.push(index); // :path, :authority, not indexed
        header.push(text.len() as u8);
        header.extend(text.as_bytes());
    }
    header.extend([0x0f, 0x10, 0x10]); // content-type, not indexed
    header.extend(b"application/grpc");
    for i in 0..20_000u32 {
        let stream = (2 * i + 1).to_be_bytes();
        requests.extend([0, 0, header.len() as u8, 1, 4]);
        requests.extend(stream);
        requests.extend(&header);
        let message = b"\0\0\0\0\x05\x0a\x01k\x18\x64";
        requests.extend([0, 0, message.len() as u8, 0, 1]);
        requests.extend(stream);
        requests.extend(message);
    }
    // The server stops reading long before all of it was sent.
    let wrote = tokio::time::timeout(Duration::from_secs(1), socket.write_all(&requests)).await;
    let mut other = server.client().await;
    for _ in 0..100 {
        tokio::time::timeout(Duration::from_secs(30), other.put(key("a"))).await.unwrap().unwrap();
    }
    drop(socket);
    drop(wrote);
    assert!(server.metrics.registry().gather().len() > 5);
}

/// The frames of calls that are reset immediately after they are opened.
fn given_up(calls: u32) -> Vec<u8> {
    let mut frames = Vec::new();
    for i in 0..calls {
        let stream = (2 * i + 1).to_be_bytes();
        frames.extend([0, 0, 3, 1, 4]);
        frames.extend(stream);
        frames.extend([0x83, 0x86, 0x84]);
        frames.extend([0, 0, 4, 3, 0]);
        frames.extend(stream);
        frames.extend([0, 0, 0, 8]);
    }
    frames
}

/// This happens when the server's process or machine is paused for longer than its clients' timeouts.
#[tokio::test]
async fn a_thousand_calls_may_be_reset_before_they_are_accepted() {
    let server = start().await;
    let mut socket = TcpStream::connect(server.addr).await.unwrap();
    let mut sent = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0".to_vec();
    sent.extend(given_up(1_000));
    sent.extend(b"\0\0\x08\x06\0\0\0\0\0pingping");
    socket.write_all(&sent).await.unwrap();
    let mut came = Vec::new();
    while !came.windows(8).any(|part| part == b"pingping") {
        let read = tokio::time::timeout(PATIENCE, socket.read_buf(&mut came)).await;
        assert!(read.expect("an answer").unwrap() > 0, "the server ended the connection");
    }
}

/// A rapid-reset attack closes the connection.
#[tokio::test]
async fn rapid_resets_end_the_connection() {
    let server = start_with(ConnectionLimits { resets_max: 200, ..ConnectionLimits::default() }, 100).await;
    let mut socket = TcpStream::connect(server.addr).await.unwrap();
    socket.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.unwrap();
    let attack = given_up(50_000);
    let outcome = tokio::time::timeout(Duration::from_secs(20), async {
        let (mut read, mut write) = socket.split();
        let sending = async {
            let _ = write.write_all(&attack).await;
        };
        let mut rest = Vec::new();
        let reading = async {
            let _ = read.read_to_end(&mut rest).await;
        };
        futures::join!(sending, reading);
    })
    .await;
    assert!(outcome.is_ok(), "the server kept the connection");
    server.client().await.put(key("a")).await.unwrap();
}

proptest::proptest! {
    #![proptest_config(proptest::prelude::ProptestConfig { cases: 24, fork: false, ..Default::default() })]

    /// The server keeps serving other clients, whatever bytes it receives.
    #[test]
    fn arbitrary_bytes_do_no_harm(
        greet in proptest::bool::ANY,
        chunks in proptest::collection::vec(proptest::collection::vec(proptest::num::u8::ANY, 0..200), 1..5),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let server = start().await;
            let mut socket = TcpStream::connect(server.addr).await.unwrap();
            if greet {
                socket.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.unwrap();
            }
            for chunk in &chunks {
                // The server may have closed already.
                let _ = socket.write_all(chunk).await;
                tokio::task::yield_now().await;
            }
            server.client().await.put(key("a")).await.unwrap();
        });
    }

    /// A gRPC request with any path and body gets a status.
    #[test]
    fn arbitrary_calls_get_a_status(
        path in "/[!-~&&[^\\\\#?{}|^`\"<>]]{0,40}",
        body in proptest::collection::vec(proptest::num::u8::ANY, 0..64),
        framed in proptest::bool::ANY,
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let server = start().await;
            let mut h2 = server.h2().await;
            let Ok(request) = Request::post(format!("http://localhost{path}"))
                .header("content-type", "application/grpc").body(()) else { return };
            let (response, mut send) = h2.send_request(request, false).unwrap();
            let mut data = BytesMut::new();
            if framed {
                data.put_u8(0);
                data.put_u32(body.len() as u32);
            }
            data.put_slice(&body);
            send.send_data(data.freeze(), true).unwrap();
            let (head, mut body) = response.await.unwrap().into_parts();
            while body.data().await.is_some() {}
            let trailers = body.trailers().await.unwrap_or(None).unwrap_or_default();
            assert!(head.headers.contains_key("grpc-status") || trailers.contains_key("grpc-status"));
        });
    }
}
