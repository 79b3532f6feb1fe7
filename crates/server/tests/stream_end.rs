//! A stream that the server ends while its client is behind still ends between messages, and with its reason.

use crate::calls::await_refusal;
use crate::common::{Running, all, put, start};
use bytes::{Buf, Bytes};
use netsy_api::etcdserverpb::watch_request::RequestUnion;
use netsy_api::etcdserverpb::{CompactionRequest, SnapshotRequest, WatchCreateRequest, WatchRequest};
use netsy_service::body::{PREFIX_BYTES, framed};
use tokio::net::TcpStream;

/// A call whose client has stopped reading in the middle of a message.
struct Behind {
    requests: h2::SendStream<Bytes>,
    responses: h2::RecvStream,
    received: Vec<u8>,
}

impl Behind {
    async fn call(server: &Running, method: &str, request: Bytes) -> Self {
        const WINDOW_BYTES: usize = 65_535;
        let (h2, connection) = h2::client::handshake(TcpStream::connect(server.addr).await.unwrap()).await.unwrap();
        tokio::spawn(connection);
        let head = http::Request::post(format!("http://localhost/etcdserverpb.{method}"));
        let head = head.header("content-type", "application/grpc").body(()).unwrap();
        let (response, mut requests) = h2.ready().await.unwrap().send_request(head, false).unwrap();
        requests.send_data(request, method != "Watch/Watch").unwrap();

        let mut responses = response.await.unwrap().into_body();
        let mut received = vec![];
        while received.len() < WINDOW_BYTES {
            received.extend_from_slice(&responses.data().await.unwrap().unwrap());
        }
        Self { requests, responses, received }
    }

    /// Reads the rest, which must end with a whole message, and returns the `grpc-status`.
    async fn end(mut self) -> String {
        // Releasing fails if the stream has ended meanwhile.
        let _ = self.responses.flow_control().release_capacity(self.received.len());
        while let Some(data) = self.responses.data().await.transpose().unwrap() {
            let _ = self.responses.flow_control().release_capacity(data.len());
            self.received.extend_from_slice(&data);
        }

        let mut rest = &self.received[..];
        while !rest.is_empty() {
            let length = PREFIX_BYTES + (&rest[1..]).get_u32() as usize;
            rest = rest.get(length..).expect("the last message is whole");
        }
        let trailers = self.responses.trailers().await.unwrap().unwrap();
        trailers["grpc-status"].to_str().unwrap().to_owned()
    }
}

async fn with_large_values() -> Running {
    let server = start().await;
    let mut kv = server.kv().await;
    for i in 0..20 {
        kv.put(put(&format!("k{i:02}"), vec![1; 200_000])).await.unwrap();
    }
    server
}

fn watch_from_the_start() -> Bytes {
    let create = WatchCreateRequest { key: "k00".into(), start_revision: 1, ..WatchCreateRequest::default() };
    framed(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) })
}

#[tokio::test]
async fn a_compaction_ends_a_range_stream() {
    let server = with_large_values().await;
    let stream = Behind::call(&server, "KV/RangeStream", framed(&all())).await;
    let mut kv = server.kv().await;
    let revision = kv.put(put("k19", "new")).await.unwrap().into_inner().header.unwrap().revision;
    // This returns once the stream has released its rows.
    kv.compact(CompactionRequest { revision, physical: true }).await.unwrap();
    assert_eq!(stream.end().await, "11");
}

#[tokio::test]
async fn a_graceful_stop_ends_a_watch_and_a_snapshot() {
    let server = with_large_values().await;
    let watch = Behind::call(&server, "Watch/Watch", watch_from_the_start()).await;
    let snapshot = Behind::call(&server, "Maintenance/Snapshot", framed(&SnapshotRequest {})).await;
    let stop = tokio::spawn(server.server.stop());
    await_refusal(server.addr).await;
    assert_eq!(tokio::join!(watch.end(), snapshot.end()), ("14".into(), "14".into()));
    stop.await.unwrap();
}

#[tokio::test]
async fn a_malformed_request_ends_a_watch() {
    let server = with_large_values().await;
    let mut watch = Behind::call(&server, "Watch/Watch", watch_from_the_start()).await;
    watch.requests.send_data(Bytes::from_static(&[0, 0, 0, 0, 1, 0xff]), false).unwrap();
    assert_eq!(watch.end().await, "13");
}
