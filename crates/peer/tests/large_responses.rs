//! Forwarded responses that exceed the peer message size limit.

use crate::support;
use crate::timing::ignore_stalls;

use bytes::Bytes;
use futures::FutureExt;
use netsy_api::peer::{
    CallRequest, CallResponse, Forwarded, SessionFrame, Welcome, call_response, forwarded, session_frame,
};
use netsy_peer::{CallError, Direction, ForwardReply, NoResponse, Outcome, PeerConfig, VERSION_MAX};
use std::time::Duration;
use support::raw::{self, framed};
use support::{ForwardFn, Setup, TestNode, node_id, quiet, request, whole};
use tokio::time::Instant;

const MESSAGE_BYTES_MAX: usize = 2 << 20;
const PART_BYTES: usize = 1 << 20;

fn long(bytes: usize) -> Bytes {
    let mut out = vec![];
    while out.len() < bytes {
        out.resize(bytes.min(out.len() + 1000), (out.len() / 1000) as u8);
    }
    out.into()
}

/// A handler whose response has the length given in the request.
fn of_wanted_length() -> ForwardFn {
    let length = |text: &[u8]| std::str::from_utf8(text).expect("a text").parse().expect("a number");
    Box::new(move |request| async move { ForwardReply::Answer(long(length(&request.body))) }.boxed())
}

async fn responder() -> TestNode {
    let config = PeerConfig { message_bytes_max: MESSAGE_BYTES_MAX, ..quiet() };
    Setup { config, forward: of_wanted_length(), ..Setup::new("b") }.start().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_responses_arrive_complete_and_do_not_block_others() {
    let config = PeerConfig { message_bytes_max: MESSAGE_BYTES_MAX, ..quiet() };
    let a = Setup { config, ..Setup::new("a") }.start().await;
    let b = responder().await;
    a.dials(&[&b]);
    a.up(Direction::Outgoing).await;
    let lengths = [PART_BYTES, PART_BYTES + 1, 3 * PART_BYTES, 50 * PART_BYTES + 7, 40 * PART_BYTES, 0, 10];
    let calls = lengths.map(|length| {
        let peer = a.peer(&b);
        tokio::spawn(async move {
            let outcome = peer.forward(request("/s/m", length.to_string().as_bytes())).await;
            // Not `assert_eq!`, which would print the whole response.
            assert!(whole(outcome) == long(length), "{length} bytes");
        })
    });
    for call in calls {
        call.await.expect("whole");
    }
}

/// Starts a fake peer that sends the first part of a response at once, and the rest after `pause`.
async fn slow(pause: Duration) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("an address").to_string();
    tokio::spawn(async move {
        let (tcp, _) = listener.accept().await.expect("a connection");
        let mut h2 = h2::server::handshake(tcp).await.expect("HTTP/2");
        let mut open = vec![];
        while let Some(Ok((request, mut respond))) = h2.accept().await {
            // Dropping a stream resets it, as an earlier release does with these.
            if request.uri().path().contains("Reverse") {
                continue;
            }
            let mut send = respond.send_response(http::Response::new(()), false).expect("open");
            let mut request_parts = request.into_parts();
            if !request_parts.0.uri.path().ends_with("Calls") {
                let welcome = Welcome {
                    version: VERSION_MAX,
                    node_id: "b".into(),
                    incarnation: vec![1; 16].into(),
                    session: vec![2; 16].into(),
                    software: "by hand".into(),
                };
                let frame = SessionFrame { kind: Some(session_frame::Kind::Welcome(welcome)) };
                send.send_data(framed(&frame), false).expect("open");
                open.push((send, request_parts.1));
                continue;
            }
            tokio::spawn(async move {
                let CallRequest { id, .. } = raw::read(&mut request_parts.1).await.expect("a call");
                let part = call_response::Kind::Part(long(PART_BYTES));
                send.send_data(framed(&CallResponse { id, kind: Some(part) }), false).expect("open");
                tokio::time::sleep(pause).await;
                let outcome = Some(forwarded::Outcome::Answer("end".into()));
                let last = call_response::Kind::Forwarded(Forwarded { outcome });
                send.send_data(framed(&CallResponse { id, kind: Some(last) }), false).expect("open");
                std::future::pending::<()>().await;
            });
        }
    });
    address
}

#[tokio::test]
async fn a_response_that_starts_before_the_deadline_is_awaited() {
    ignore_stalls();
    let a = Setup::new("a").start().await;
    a.peers.set_addresses([(node_id("b"), slow(Duration::from_millis(1_500)).await)]);
    a.up(Direction::Outgoing).await;
    let peer = a.peers.peer(&node_id("b")).expect("it is called");
    let mut late = request("/s/m", b"");
    late.deadline = Instant::now() + Duration::from_millis(500);
    let outcome = peer.forward(late).await;
    assert!(!matches!(outcome, Err(CallError::Unknown(NoResponse::Deadline))));
    assert!(matches!(&outcome, Ok(Outcome::Answer { begin, rest }) if begin.len() == PART_BYTES && *rest == ["end"]));
}
