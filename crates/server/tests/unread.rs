//! List responses that clients never read use bounded memory, both for values read from disk and for their keys, and
//! other clients are still served. No list is refused: each gets the memory of an earlier one that is not read.

mod common;

use bytes::{BufMut, Bytes, BytesMut};
use common::{Running, all, key, put, start_with};
use netsy_api::etcdserverpb::request_op::Request;
use netsy_api::etcdserverpb::{DeleteRangeRequest, RequestOp, TxnRequest};
use netsy_node::NodeConfig;
use netsy_server::ServerConfig;
use peak_alloc::PeakAlloc;
use prost::Message;
use std::time::{Duration, Instant};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

/// Counts the bytes in use. Resident memory would add what the allocator keeps, which varies with the threads' timing.
#[global_allocator]
static HEAP: PeakAlloc = PeakAlloc;

/// Serializes the tests, as each measures the whole process's memory.
static ALONE: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

const VALUE_BYTES: usize = 1 << 20;
const VALUES: usize = 48;
const CLIENTS: usize = 16;

/// The pool of 256 MiB, the one response that may exceed it, and a few values that each client's request reads or sends.
fn listed_bytes_max(clients: usize) -> usize {
    (256 << 20) + (VALUES + 6 * clients) * VALUE_BYTES
}

/// A method of etcd's KV service, and a message for it.
type Asked = (&'static str, Vec<u8>);

fn list() -> Asked {
    ("Range", all().encode_to_vec())
}

/// Sends a request without reading the response body. Returns the status, if the headers had one.
async fn request_unread(addr: std::net::SocketAddr, (method, message): Asked) -> (Option<String>, h2::RecvStream) {
    let socket = TcpStream::connect(addr).await.unwrap();
    let (send, connection) = h2::client::handshake(socket).await.unwrap();
    tokio::spawn(async move {
        let _ = connection.await;
    });
    let request = http::Request::post(format!("http://localhost/etcdserverpb.KV/{method}"))
        .header("content-type", "application/grpc")
        .body(())
        .unwrap();
    let (response, mut stream) = send.ready().await.unwrap().send_request(request, false).unwrap();
    let mut framed = BytesMut::new();
    framed.put_u8(0);
    framed.put_u32(message.len() as u32);
    framed.put_slice(&message);
    stream.send_data(framed.freeze(), true).unwrap();
    let (head, body) = response.await.unwrap().into_parts();
    (head.headers.get("grpc-message").map(|text| text.to_str().unwrap().to_owned()), body)
}

/// Sends `clients` such requests at once, while another client writes and reads. Returns the unread responses
/// and the peak growth in memory.
async fn responses_unread(running: &Running, clients: usize, asked: Asked) -> (Vec<h2::RecvStream>, usize) {
    let mut kv = running.kv().await;
    let before = HEAP.current_usage();
    HEAP.reset_peak_usage();
    let mut lists = tokio::task::JoinSet::new();
    for _ in 0..clients {
        lists.spawn(request_unread(running.addr, asked.clone()));
    }
    let mut held = vec![];
    let mut last_get = Instant::now();
    while !lists.is_empty() {
        if let Ok(Some(list)) = tokio::time::timeout(Duration::from_millis(100), lists.join_next()).await {
            let (text, body) = list.unwrap();
            assert_eq!(text, None);
            held.push(body);
        }
        if last_get.elapsed() > Duration::from_millis(300) {
            // Writes and cached reads still succeed.
            kv.put(put("hot", "1")).await.unwrap();
            assert_eq!(kv.range(key("hot")).await.unwrap().into_inner().count, 1);
            last_get = Instant::now();
        }
    }
    (held, HEAP.peak_usage().saturating_sub(before))
}

/// A node with almost no value cache. It uploads only full chunks, so no merge of chunks adds its buffers to the count.
async fn start() -> Running {
    let configure = |node: &mut NodeConfig, _: &mut _| {
        node.value_cache_bytes_max = 1 << 20;
        node.chunk_age = Duration::from_secs(3_600);
    };
    start_with(configure, ServerConfig::default()).await
}

/// A node whose values are only on disk.
async fn with_values() -> Running {
    let running = start().await;
    let mut kv = running.kv().await;
    for n in 0..VALUES {
        kv.put(put(&format!("k{n:02}"), Bytes::from(vec![n as u8; VALUE_BYTES]))).await.unwrap();
    }
    running
}

#[tokio::test(flavor = "multi_thread")]
async fn lists_that_nobody_reads_take_bounded_memory() {
    let _alone = ALONE.lock().await;
    let running = with_values().await;
    let mut kv = running.kv().await;
    let (held, most) = responses_unread(&running, CLIENTS, list()).await;
    println!("{} lists unread, {} MiB more at most", held.len(), most >> 20);
    assert!(most < listed_bytes_max(CLIENTS), "{} MiB for lists of {CLIENTS} x {VALUES} MiB", most >> 20);
    // Other clients can still read uncached values, and can list them all once the unread lists are cancelled.
    let got = kv.range(key("k00")).await.unwrap().into_inner();
    assert_eq!(got.kvs[0].value.len(), VALUE_BYTES);
    drop(held);
    assert_eq!(kv.range(all()).await.unwrap().into_inner().count as usize, VALUES + 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn transactions_that_nobody_reads_take_bounded_memory() {
    let _alone = ALONE.lock().await;
    let running = with_values().await;
    let success = vec![RequestOp { request: Some(Request::RequestRange(all())) }];
    let txn = TxnRequest { success, ..TxnRequest::default() };
    let clients = 2 * CLIENTS;
    let (held, most) = responses_unread(&running, clients, ("Txn", txn.encode_to_vec())).await;
    println!("{} answers unread, {} MiB more at most", held.len(), most >> 20);
    assert!(most < listed_bytes_max(clients), "{} MiB for {clients} x {VALUES} MiB", most >> 20);
    drop(held);
    assert_eq!(running.kv().await.txn(txn).await.unwrap().into_inner().responses.len(), 1);
}

const KEY_BYTES: usize = 1 << 10;
const KEYS_PER_TXN: usize = 128;
const TXNS: usize = 64;

#[tokio::test(flavor = "multi_thread")]
async fn long_lists_of_keys_that_nobody_reads_take_bounded_memory() {
    let _alone = ALONE.lock().await;
    let running = start().await;
    let mut kv = running.kv().await;
    for txn in 0..TXNS {
        let keys = (0..KEYS_PER_TXN).map(|n| format!("{:0KEY_BYTES$}", txn * KEYS_PER_TXN + n));
        let success = keys.map(|key| RequestOp { request: Some(Request::RequestPut(put(&key, ""))) }).collect();
        kv.txn(TxnRequest { success, ..TxnRequest::default() }).await.unwrap();
    }
    let list_bytes = TXNS * KEYS_PER_TXN * KEY_BYTES;
    let clients = (768 << 20) / list_bytes;
    let (held, most) = responses_unread(&running, clients, list()).await;
    println!("{} lists unread, {} MiB more at most", held.len(), most >> 20);
    // Besides the pool of 256 MiB, each list has a connection with its buffers, and the keys of its first steps.
    assert!(most < 480 << 20, "{} MiB for {clients} lists of {} MiB", most >> 20, list_bytes >> 20);
    // A short list is not charged to the budget.
    let mut few = all();
    few.limit = 2;
    assert_eq!(kv.range(few).await.unwrap().into_inner().kvs.len(), 2);
    drop(held);
    assert_eq!(kv.range(all()).await.unwrap().into_inner().count as usize, TXNS * KEYS_PER_TXN + 1);
}

/// Watches all keys and their previous values over a WebSocket.
async fn watch_over_websocket(running: &Running) -> BufReader<TcpStream> {
    let mut socket = BufReader::new(TcpStream::connect(running.addr).await.unwrap());
    let handshake = "GET /v3/watch HTTP/1.1\r\nHost: test\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
                     Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";
    socket.write_all(handshake.as_bytes()).await.unwrap();
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        assert_ne!(socket.read_line(&mut head).await.unwrap(), 0, "{head}");
    }

    let create = br#"{"create_request": {"key": "AA==", "range_end": "AA==", "prev_kv": true}}"#;
    let header = [0x81, 0x80 | create.len() as u8, 0, 0, 0, 0];
    socket.write_all(&[&header[..], &create[..]].concat()).await.unwrap();
    let mut created = vec![0; frame_length(&mut socket).await];
    socket.read_exact(&mut created).await.unwrap();
    socket
}

/// Reads the header of an unfragmented text frame.
async fn frame_length(socket: &mut BufReader<TcpStream>) -> usize {
    assert_eq!(socket.read_u8().await.unwrap(), 0x81);
    match socket.read_u8().await.unwrap() {
        126 => socket.read_u16().await.unwrap().into(),
        127 => socket.read_u64().await.unwrap() as usize,
        short => short.into(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn websocket_watchers_share_a_large_event() {
    const DELETED: usize = 8;
    let _alone = ALONE.lock().await;
    let running = start_with(|_, _| {}, ServerConfig::default()).await;
    let mut kv = running.kv().await;
    for n in 0..DELETED {
        kv.put(put(&format!("k{n}"), vec![7; VALUE_BYTES])).await.unwrap();
    }
    let mut watchers = futures::future::join_all((0..CLIENTS).map(|_| watch_over_websocket(&running))).await;

    let before = HEAP.current_usage();
    HEAP.reset_peak_usage();
    let delete = DeleteRangeRequest { key: all().key, range_end: all().range_end, ..DeleteRangeRequest::default() };
    kv.delete_range(delete).await.unwrap();
    let lengths = futures::future::join_all(watchers.iter_mut().map(frame_length)).await;
    let most = HEAP.peak_usage().saturating_sub(before);
    assert!(most < CLIENTS * DELETED * VALUE_BYTES / 2, "{} MiB for {CLIENTS} watchers", most >> 20);

    let mut text = vec![0; lengths[0]];
    watchers[0].read_exact(&mut text).await.unwrap();
    let message: serde_json::Value = serde_json::from_slice(&text).unwrap();
    assert_eq!(message["result"]["events"].as_array().map(Vec::len), Some(DELETED));
}
