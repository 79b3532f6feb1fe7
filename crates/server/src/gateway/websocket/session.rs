//! Runs one call on a WebSocket.

use super::message::Outgoing;
use super::socket::{Received, Socket};
use crate::gateway::transcode::Transcoder;
use crate::gateway::{call, error_json, request_bytes_max};
use crate::site::Site;
use crate::transport::exchange::Exchange;
use crate::transport::refusals::log_refusal;
use crate::transport::shared::ConnShared;
use bytes::Bytes;
use futures::{FutureExt, StreamExt, future, stream};
use http::request::Parts;
use hyper::upgrade::Upgraded;
use netsy_service::errors::server_stopped;
use netsy_service::rpc::{Flow, Rpc};
use netsy_service::status::Status;
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

/// Serves the call until it ends or the client leaves.
pub(super) async fn serve(
    site: Arc<Site>,
    head: Parts,
    shared: Arc<ConnShared>,
    rpc: Rpc,
    transcoder: Transcoder,
    upgraded: Upgraded,
) {
    let mut socket = Socket::new(upgraded, shared.clone(), request_bytes_max(&site));
    let budget = site.service.node().response_budget().clone();
    let peer = shared.peer;
    let (request_sender, request_receiver) = mpsc::channel(1);
    let request_transcoder = transcoder.clone();
    let start = async move {
        // Unless the call is bidirectional, this waits for the first message, which is its only request.
        let body = request_body(rpc, request_receiver, &shared).await?;
        let exchange = Exchange { head, body, disconnected: future::pending().boxed(), shared };
        Ok(call(site, exchange, rpc, request_transcoder))
    };
    let responses = start.map(|started| started.unwrap_or_else(|status| stream::iter([Err(status)]).boxed()));
    let mut responses = responses.flatten_stream().boxed();

    let outcome = loop {
        // Once the call takes no more requests, messages are discarded.
        let receive = async { (request_sender.reserve().await.ok(), socket.receive().await) };
        tokio::select! {
            response = responses.next() => {
                let body = match response {
                    Some(Ok(body)) => body,
                    Some(Err(status)) => break Err(status),
                    None => break Ok(()),
                };
                let message = match Outgoing::of(body, rpc, &transcoder, &budget).await {
                    Ok(message) => message,
                    Err(status) => break Err(status),
                };
                if socket.send(message).await.is_err() {
                    return;
                }
            }
            (permit, received) = receive => match (received, permit) {
                (Received::Data(data), Some(permit)) => permit.send(data),
                (Received::Data(_), None) => {}
                (Received::Closed, _) => break Ok(()),
                (Received::Refused(status), _) => {
                    log_refusal(peer, &status);
                    break Err(status);
                }
            },
        }
    };

    drop(responses);
    if let Err(status) = outcome {
        // An error means that the client is gone, or that the library has closed the WebSocket with its own reason.
        let _ = socket.send(Outgoing::Short(error_json(&status, rpc.flow()))).await;
    }
    socket.close().await;
}

/// A call with a single request takes the first message, and its timeout starts only when that has arrived.
async fn request_body(
    rpc: Rpc,
    mut received: mpsc::Receiver<Bytes>,
    shared: &ConnShared,
) -> Result<stream::BoxStream<'static, Result<Bytes, ()>>, Status> {
    if rpc.flow() == Flow::BidiStream {
        return Ok(ReceiverStream::new(received).map(Ok).boxed());
    }
    let mut drain = shared.drain.clone();
    tokio::select! {
        biased;
        first = received.recv() => Ok(stream::iter([first.ok_or(())]).boxed()),
        _ = drain.wait_for(|&draining| draining) => Err(server_stopped()),
    }
}
