//! The JSON gateway while response memory is exhausted.

use crate::common::{Running, put, start, start_with};
use crate::timing::PATIENCE;
use crate::websocket::WebSocket;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use futures::FutureExt;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use netsy_node::Reservation;
use netsy_server::ServerConfig;
use serde_json::{Value, json};
use std::time::Duration;

const MIB: usize = 1 << 20;
/// As values of 1 MiB, these exceed the buffers between the server and a client that does not read.
const VALUES: usize = 16;

async fn post(server: &Running, is_http2: bool, path: &str, body: &Value) -> Incoming {
    let client = Client::builder(TokioExecutor::new()).http2_only(is_http2).build_http();
    let request = http::Request::post(format!("http://{}/v3/{path}", server.addr));
    let response = client.request(request.body(Full::<Bytes>::from(body.to_string())).unwrap()).await.unwrap();
    assert_eq!(response.status(), 200);
    response.into_body()
}

fn every_key() -> Value {
    json!({"key": "AA==", "range_end": "AA=="})
}

async fn put_values(server: &Running) {
    let mut kv = server.kv().await;
    for n in 0..VALUES {
        kv.put(put(&format!("k{n:02}"), vec![7; MIB])).await.unwrap();
    }
}

/// A node whose lists need response memory, because its values are only on disk.
async fn with_stored_values() -> Running {
    let server = start_with(|node, _| node.value_cache_bytes_max = MIB as _, ServerConfig::default()).await;
    put_values(&server).await;
    server
}

/// Waits for the slot of the one response that may exceed the pool.
async fn take_overflow_slot(server: &Running) -> Reservation {
    let mut slot = Reservation::default();
    let taken = tokio::time::timeout(PATIENCE, server.node.response_budget().resize(&mut slot, 200 * MIB)).await;
    taken.expect("the slot is released").unwrap();
    slot
}

/// Takes all response memory. Returns the overflow slot separately.
async fn exhaust(server: &Running) -> (Reservation, Vec<Reservation>) {
    let slot = take_overflow_slot(server).await;
    let take = |bytes| {
        let mut reservation = Reservation::default();
        server.node.response_budget().resize(&mut reservation, bytes).now_or_never()?.ok()?;
        Some(reservation)
    };
    let shared = std::iter::from_fn(|| take(8 * MIB));
    let reserve = std::iter::from_fn(|| take(4 * MIB));
    (slot, shared.chain(reserve).collect())
}

#[tokio::test]
async fn watches_fall_behind_and_go_on() {
    let server = start().await;
    let _memory = exhaust(&server).await;
    let create = json!({"create_request": every_key()});
    let mut watches = vec![post(&server, false, "watch", &create).await, post(&server, true, "watch", &create).await];
    let mut socket = WebSocket::open(server.addr, "watch").await;
    socket.send(&create).await;
    assert_eq!(socket.receive().await["result"]["created"], true);
    put_values(&server).await;

    // A request waits for memory for longer than an unread list would survive.
    let waited = tokio::time::timeout(Duration::from_secs(4), take_overflow_slot(&server)).await;
    assert!(waited.is_err());

    for watch in &mut watches {
        let mut events = 0;
        let mut text = vec![];
        while events < VALUES {
            text.extend_from_slice(&watch.frame().await.unwrap().unwrap().into_data().unwrap());
            if text.ends_with(b"\n") {
                let lines = serde_json::Deserializer::from_slice(&text).into_iter::<Value>().map(Result::unwrap);
                events += lines.map(|line| count_events(&line)).sum::<usize>();
                text.clear();
            }
        }
    }
    let mut events = 0;
    while events < VALUES {
        events += count_events(&socket.receive().await);
    }
}

fn count_events(line: &Value) -> usize {
    assert!(line["error"].is_null(), "{line}");
    line["result"]["events"].as_array().map_or(0, Vec::len)
}

#[tokio::test]
async fn lists_wait_their_turn() {
    let server = with_stored_values().await;
    let (slot, _pools) = exhaust(&server).await;
    let over_http = async |is_http2| {
        let text = post(&server, is_http2, "kv/range", &every_key()).await.collect().await.unwrap().to_bytes();
        move || serde_json::from_slice::<Value>(&text).unwrap()
    };
    let release = async {
        server.node.response_budget().contended().await;
        // Longer than the request timeout.
        tokio::time::sleep(ServerConfig::default().request_timeout).await;
        drop(slot);
    };
    let (http1, http2, ()) = tokio::join!(over_http(false), over_http(true), release);

    let value = BASE64_STANDARD.encode(vec![7; MIB]);
    for list in [http1(), http2()] {
        assert!((0..VALUES).all(|n| list["kvs"][n]["value"] == value));
    }
}

#[tokio::test]
async fn an_unread_list_gives_up_its_memory() {
    let server = with_stored_values().await;
    let (slot, _pools) = exhaust(&server).await;
    drop(slot);
    for is_http2 in [false, true] {
        let unread = post(&server, is_http2, "kv/range", &every_key()).await;
        take_overflow_slot(&server).await;
        assert!(unread.collect().await.is_err(), "a truncated body must not look complete");
    }

    let mut unread = WebSocket::open(server.addr, "kv/range").await;
    unread.send(&every_key()).await;
    unread.await_data().await;
    take_overflow_slot(&server).await;
}
