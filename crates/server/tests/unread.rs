//! List responses that clients never read use bounded memory, both for values read from disk and for their keys, and
//! other clients are still served. No list is refused: each gets the memory of an earlier one that is not read.

mod common;

use bytes::{BufMut, Bytes, BytesMut};
use common::{Running, all, key, put, start_with};
use netsy_api::etcdserverpb::request_op::Request;
use netsy_api::etcdserverpb::{RequestOp, TxnRequest};
use netsy_node::NodeConfig;
use netsy_server::ServerConfig;
use peak_alloc::PeakAlloc;
use prost::Message;
use std::time::{Duration, Instant};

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
    let socket = tokio::net::TcpStream::connect(addr).await.unwrap();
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
