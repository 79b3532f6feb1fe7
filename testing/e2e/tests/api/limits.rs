//! Size and count limits.

use crate::api::check::{fails, keys, revision};
use netsy_api::etcdserverpb as pb;
use netsy_e2e::nodes::Nodes;
use netsy_e2e::ops::{self, delete_range, get, op, prefix, put, txn};
use netsy_e2e::raw_h2::{RawH2, frame};
use netsy_e2e::{Client, Kind, Options, Server, logged, netsy_only, raw_grpc, wait_for};
use prost::Message;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::Code;

const TOO_LARGE: &str = "etcdserver: request is too large";

#[tokio::test]
async fn request_sizes_at_the_limit() {
    let server = Server::start().await;
    let client = server.client().await;
    // The limit of 1.5 MiB applies to the whole request, which is slightly larger than its value.
    client.put("under", vec![b'v'; 1_572_864 - 512]).await;
    fails(client.try_put(put("over", vec![b'v'; 1_572_864])).await, Code::InvalidArgument, TOO_LARGE);
    let long = |length| put(vec![b'k'; length], "v");
    client.try_put(long(1 << 20)).await.expect("a key may be as long as a request");
    fails(client.try_put(long(1_572_864)).await, Code::InvalidArgument, TOO_LARGE);
    assert_eq!(client.range(get(vec![b'k'; 1 << 20])).await.expect("range").kvs.len(), 1);
    let large_delete = client.delete_range(delete_range(vec![b'a'; 1_572_864], "b")).await;
    fails(large_delete, Code::InvalidArgument, TOO_LARGE);
    assert_eq!(client.revision().await, 3);
}

#[tokio::test]
async fn values_and_keys_of_any_bytes() {
    let server = Server::start().await;
    let client = server.client().await;
    let all: Vec<u8> = (0..=255).collect();
    client.put(all.clone(), all.clone()).await;
    assert_eq!(client.get(all.clone()).await.expect("it").value, all);
    client.put("empty", "").await;
    let empty = client.get("empty").await.expect("an empty value is a value");
    assert_eq!((empty.value.len(), empty.version), (0, 1));
    for key in [&b"\0"[..], b"\0\0", b"\xff", b"\xff\xff"] {
        client.put(key, "v").await;
    }
    assert_eq!(client.range(ops::range(ops::OPEN, ops::OPEN)).await.expect("everything").count, 6);
    assert_eq!(client.range(ops::range("\0", "\0\0")).await.expect("range").count, 1);
    assert_eq!(client.range(ops::range(b"\xff", ops::OPEN)).await.expect("range").count, 2);
    let last = client.range(prefix(b"\xff")).await.expect("prefix without an end");
    assert_eq!(last.count, 2);
    let inverted = client.range(ops::range("b", "a")).await.expect("an empty range is no error");
    assert_eq!((inverted.count, inverted.kvs.len()), (0, 0));
}

#[tokio::test]
async fn every_option_of_a_range() {
    let server = Server::start().await;
    let client = server.client().await;
    for at in 1..=6 {
        client.put(format!("k/{at}"), (10 - at).to_string()).await; // revisions 2 to 7
    }
    client.put("k/2", "again").await; // 8
    let ask = |request: pb::RangeRequest| {
        let client = client.clone();
        async move { keys(&client.range(request).await.expect("range").kvs).join(" ") }
    };
    assert_eq!(ask(pb::RangeRequest { min_mod_revision: 6, ..prefix("k/") }).await, "k/2 k/5 k/6");
    assert_eq!(ask(pb::RangeRequest { max_mod_revision: 4, ..prefix("k/") }).await, "k/1 k/3");
    assert_eq!(
        ask(pb::RangeRequest { min_create_revision: 3, max_create_revision: 4, ..prefix("k/") }).await,
        "k/2 k/3"
    );
    assert_eq!(ask(pb::RangeRequest { min_create_revision: 3, max_mod_revision: 5, ..prefix("k/") }).await, "k/3 k/4");
    assert_eq!(ask(pb::RangeRequest { sort_target: 4, sort_order: 1, limit: 3, ..prefix("k/") }).await, "k/6 k/5 k/4");
    assert_eq!(ask(pb::RangeRequest { revision: 5, ..prefix("k/") }).await, "k/1 k/2 k/3 k/4");
    assert_eq!(ask(pb::RangeRequest { serializable: true, ..prefix("k/") }).await, "k/1 k/2 k/3 k/4 k/5 k/6");
    let only_keys = client.range(pb::RangeRequest { keys_only: true, ..prefix("k/") }).await.expect("range");
    assert!(only_keys.kvs.iter().all(|kv| kv.value.is_empty() && kv.mod_revision > 0 && kv.version > 0));
    let sorted_keys_only = pb::RangeRequest { keys_only: true, sort_target: 4, sort_order: 2, ..prefix("k/") };
    assert_eq!(ask(sorted_keys_only).await, "k/2 k/1 k/3 k/4 k/5 k/6", "sorted by the values that are not shown");
    let old = client.range(pb::RangeRequest { revision: 7, ..get("k/2") }).await.expect("range");
    assert_eq!((old.kvs[0].value.as_ref(), old.kvs[0].version, revision(&old.header)), (&b"8"[..], 1, 8));
}

#[tokio::test]
async fn ten_thousand_keys_at_once() {
    let server = Server::start().await;
    let client = server.client().await;
    for batch in 0..100 {
        let ops = (0..100).map(|at| op(put(format!("k/{:05}", batch * 100 + at), vec![b'v'; 100]))).collect();
        client.txn(txn(vec![], ops, vec![])).await.expect("txn");
    }
    let all = client.range(prefix("k/")).await.expect("range");
    assert_eq!((all.count, all.kvs.len()), (10_000, 10_000));
    assert!(all.kvs.is_sorted_by(|a, b| a.key < b.key));
    let deleted = client
        .delete_range(pb::DeleteRangeRequest { prev_kv: true, ..delete_range("k/", "k0") })
        .await
        .expect("delete");
    assert_eq!((deleted.deleted, deleted.prev_kvs.len(), revision(&deleted.header)), (10_000, 10_000, 102));
    assert_eq!(
        client.range(pb::RangeRequest { revision: 101, count_only: true, ..prefix("k/") }).await.expect("range").count,
        10_000
    );
    client.compact(102, true).await.expect("compact");
    client.maintenance().defragment(pb::DefragmentRequest {}).await.expect("defragment");
    assert_eq!(client.range(prefix("k/")).await.expect("range").count, 0);
}

/// Only the message decoder limits nesting. Excessive depth must cause an error, not a stack overflow.
#[tokio::test]
async fn deeply_nested_transactions() {
    let server = Server::start().await;
    let client = server.client().await;
    // Encoded manually, because prost's recursive encoder would overflow the test's own stack.
    let nested = |depth: usize| {
        let mut message = txn(vec![], vec![op(put("deep", "v"))], vec![]).encode_to_vec();
        for _ in 0..depth {
            for tag in [0x22, 0x12] {
                let mut outer = vec![tag];
                prost::encode_length_delimiter(message.len(), &mut outer).expect("a vector grows");
                outer.extend(message);
                message = outer;
            }
        }
        raw_grpc::unary(&client, "/etcdserverpb.KV/Txn", message)
    };
    nested(20).await.expect("20 deep");
    assert_eq!(client.get("deep").await.expect("deep").version, 1);
    for depth in [130, 1000, 10_000, 100_000] {
        let refused = nested(depth).await;
        assert!(refused.is_err(), "{depth} deep was accepted");
    }
    still_serves(&client).await;
}

/// A transaction with 100,000 compares is rejected quickly.
#[tokio::test]
async fn a_flood_of_compares() {
    let server = Server::start().await;
    let client = server.client().await;
    let start = Instant::now();
    let request = txn(vec![ops::mod_is("k", 1); 100_000], vec![], vec![]);
    fails(client.txn(request).await, Code::InvalidArgument, "etcdserver: too many operations in txn request");
    assert!(start.elapsed() < Duration::from_secs(20));
    still_serves(&client).await;
}

async fn still_serves(client: &Client) {
    client.put("still", "serves").await;
    assert_eq!(client.get("still").await.expect("still").value, "serves");
}

/// The quota counts writes in flight, so concurrent writers cannot exceed it together.
#[tokio::test(flavor = "multi_thread")]
async fn a_burst_stops_at_the_quota() {
    netsy_only!();
    const QUOTA: u64 = 8 << 20;
    // Small values and values that fill pages use space differently.
    for length in [100, 2_500, 20_000] {
        let server = Server::start_with(Options { quota_bytes: Some(QUOTA), ..Options::default() }).await;
        let client = server.client().await;
        let writers = (0..48).map(|writer| {
            let client = client.clone();
            tokio::spawn(async move {
                for at in 0.. {
                    if let Err(status) = client.try_put(put(format!("k/{writer}/{at}"), vec![b'v'; length])).await {
                        let nospace = "etcdserver: mvcc: database space exceeded";
                        assert_eq!((status.code(), status.message()), (Code::ResourceExhausted, nospace));
                        return at * length as u64;
                    }
                }
                0
            })
        });
        let mut written = 0;
        for writer in writers.collect::<Vec<_>>() {
            written += writer.await.expect("a writer");
        }
        client.maintenance().defragment(pb::DefragmentRequest {}).await.expect("it reads the sizes anew");
        let in_use = client.status().await.expect("status").db_size_in_use as u64;
        // Metadata about uploads and the applied index sometimes takes a few extra pages.
        assert!(in_use <= QUOTA + 4 * 4096, "{in_use} bytes in use");
        assert!(in_use > QUOTA - (QUOTA / 8) && written > QUOTA / 4, "{in_use} bytes in use, {written} written");
        logged(&server, 60, &["nospace_raised", "k/", "of them history"]).await;
    }
}

const LONG_KEY_BYTES: usize = 64 << 10;

/// Writes 2 MiB of keys. Unlike cached values, keys are copied for every response.
async fn put_long_keys(client: &Client) {
    for number in 0..32 {
        client.put(format!("k/{number:02}{}", "k".repeat(LONG_KEY_BYTES - 4)), "v").await;
    }
}

/// A short request whose response has `mib` MiB.
fn amplifying_txn(mib: usize, marker: Option<String>) -> pb::TxnRequest {
    let mut operations = vec![op(prefix("k/")); mib / 2];
    operations.extend(marker.map(|key| op(put(key, "v"))));
    txn(vec![], operations, vec![])
}

/// Sends a request and never reads. The response blocks on the socket with `open_window`, else on flow control.
async fn send_and_stall(server: &Server, request: &pb::TxnRequest, open_window: bool) -> RawH2 {
    const INITIAL_WINDOW_SIZE: [u8; 2] = [0, 4];
    let mut raw = RawH2::connect(server.address()).await.expect("connect");
    if open_window {
        let window = (1_u32 << 30).to_be_bytes();
        raw.send(frame::SETTINGS, 0, 0, &[&INITIAL_WINDOW_SIZE[..], &window].concat()).await.expect("settings");
        raw.send(frame::WINDOW_UPDATE, 0, 0, &window).await.expect("window");
    }
    send_txn(&mut raw, 1, request).await;
    raw
}

async fn send_txn(raw: &mut RawH2, stream: u32, request: &pb::TxnRequest) {
    let headers = RawH2::call_headers("/etcdserverpb.KV/Txn");
    raw.send(frame::HEADERS, frame::END_HEADERS, stream, &headers).await.expect("headers");
    let message = [&[0][..], &(request.encoded_len() as u32).to_be_bytes(), &request.encode_to_vec()].concat();
    raw.send(frame::DATA, frame::END_STREAM, stream, &message).await.expect("data");
}

/// Waits until a writing transaction has been applied.
async fn await_marker(client: &Client, key: &str) {
    wait_for(key, async || client.get(key).await.is_some()).await;
}

#[tokio::test]
async fn reading_writing_and_forwarded_transactions_share_one_memory_budget() {
    netsy_only!();
    let mut nodes = Nodes::new(2, "");
    nodes.start().await;
    let primary = nodes.primary().await;
    put_long_keys(&nodes.node(primary).client().await).await;
    // Each kind alone would need 1,280 MiB.
    let mut stalled = vec![];
    for _ in 0..32 {
        for (node, writes) in [(primary, false), (primary, true), (3 - primary, true)] {
            let request = amplifying_txn(40, writes.then(|| "marker".to_owned()));
            stalled.push(send_and_stall(nodes.node(node), &request, false).await);
        }
    }
    for _ in 0..120 {
        for node in [1, 2] {
            let mib = nodes.node(node).resident_bytes() >> 20;
            assert!(mib < 900, "n{node} uses {mib} MiB");
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    await_marker(&nodes.node(primary).client().await, "marker").await;
}

#[tokio::test]
async fn stalled_clients_are_evicted_only_when_another_needs_their_memory() {
    netsy_only!();
    for open_window in [false, true] {
        let server = Server::start().await;
        let client = server.client().await;
        put_long_keys(&client).await;
        // Two fill the pool, and the third takes the overflow slot.
        let mut stalled = vec![];
        for marker in ["a", "b", "c"] {
            stalled.push(send_and_stall(&server, &amplifying_txn(126, Some(marker.into())), open_window).await);
            await_marker(&client, marker).await;
        }
        // A response counts as stalled only after this long.
        tokio::time::sleep(Duration::from_millis(3_500)).await;
        assert!(!server.whole_log().contains("stalled_response_dropped"));
        let response = client.txn(amplifying_txn(8, None)).await.expect("served while the others stay connected");
        assert_eq!(response.responses.len(), 4);
        logged(&server, 60, &["stalled_response_dropped"]).await;
    }
}

#[tokio::test]
async fn a_frozen_client_loses_its_waiting_requests_together() {
    netsy_only!();
    let server = Server::start().await;
    let client = server.client().await;
    put_long_keys(&client).await;
    // Three at a time get memory, so one by one they would stall for a minute.
    let mut frozen = RawH2::connect(server.address()).await.expect("connect");
    for number in 0..60 {
        send_txn(&mut frozen, 2 * number + 1, &amplifying_txn(126, None)).await;
    }
    // It sends nothing more: neither flow-control credit nor the ACK of a ping.
    assert!(frozen.closed_within(Duration::from_secs(50)).await);
    assert_eq!(client.txn(amplifying_txn(8, None)).await.expect("served").responses.len(), 4);
}

/// Starts a server under `ulimit ARGUMENTS`.
async fn start_under_ulimit(arguments: &str) -> Server {
    let directory = tempfile::tempdir().expect("a directory");
    let script = directory.path().join("start");
    std::fs::write(&script, format!("ulimit {arguments} && exec \"$NETSY\" \"$@\"")).expect("written");
    let args = format!(
        "{}\nserver\n--config={{config}}\n--node-id=n1\n--data-dir={{data}}/node\n--bind-client={{client}}\n\
         --bind-peer={{peer}}\n--bind-health={{health}}\n--insecure-loopback-only",
        script.display()
    );
    let config = r#"{ "cluster_id": "e2e", "storage": { "provider": "file", "path": "{data}/store" } }"#;
    Server::start_with(Options {
        binary: Some("sh".into()),
        template: Some((args.leak(), config.into())),
        env: vec![("NETSY".into(), Kind::Netsy.binary().display().to_string())],
        ..Options::default()
    })
    .await
}

/// Returns the open connection if `GET path` succeeds on it.
async fn probe(address: &str, path: &str) -> Option<TcpStream> {
    let mut socket = TcpStream::connect(address).await.ok()?;
    socket.write_all(format!("GET {path} HTTP/1.1\r\nhost: test\r\n\r\n").as_bytes()).await.ok()?;
    let mut status = [0; 12];
    let read = tokio::time::timeout(Duration::from_secs(20), socket.read_exact(&mut status)).await;
    read.expect("a connection is served or closed, not left waiting").ok()?;
    (&status == b"HTTP/1.1 200").then_some(socket)
}

#[tokio::test]
async fn the_soft_open_file_limit_is_raised_and_the_hard_one_keeps_a_reserve() {
    netsy_only!();
    for (ulimit, expected) in [("-Sn 128", 140..=140), ("-n 128", 29..=31)] {
        let server = start_under_ulimit(ulimit).await;
        let client = server.client().await;
        client.put("before", "v").await;
        let mut connections = vec![];
        for _ in 0..140 {
            connections.extend(probe(server.address(), "/version").await);
        }
        assert!(expected.contains(&connections.len()), "ulimit {ulimit}: {} connections", connections.len());
        client.put("after", "v").await;
        assert!(probe(server.health_address(), "/readyz").await.is_some());
        assert!(!server.whole_log().contains("accept_failed"));
    }
}
