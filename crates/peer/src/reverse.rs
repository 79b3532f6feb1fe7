//! Lets the accepting side of a connection forward requests and follow, so that one connection is enough for two nodes.
//!
//! In HTTP/2, only the dialing side can open a stream. So it opens one for the peer's calls, and always offers one more
//! for replication.

use crate::error::{Lost, SendError};
use crate::hub::Hub;
use crate::inbox::Inbox;
use crate::link::{Link, REVERSE_CALLS_PATH, REVERSE_REPLICATE_PATH, open_call, send_response_headers};
use crate::outbox::{Half, Outbox, pump};
use crate::replicate::{Body, ReplicaStream};
use bytes::Bytes;
use h2::client::SendRequest;
use h2::server::SendResponse;
use h2::{RecvStream, SendStream};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, mpsc};

/// How long the last frames of a finished replication stream get to leave.
const LINGER: Duration = Duration::from_secs(2);

/// A stream that the dialing side has opened for replication. The response headers accept it.
pub(crate) struct Offer {
    pub(crate) body: RecvStream,
    pub(crate) respond: SendResponse<Bytes>,
}

/// The offers that arrive on an incoming connection.
pub(crate) struct Offers(Mutex<mpsc::Receiver<Offer>>);

impl Offers {
    /// The peer makes the next offer only when the previous one was accepted, so the queue has one place.
    pub(crate) fn channel() -> (mpsc::Sender<Offer>, Self) {
        let (sender, receiver) = mpsc::channel(1);
        (sender, Self(Mutex::new(receiver)))
    }

    /// Accepts the next offer. Fails once the connection has ended.
    pub(crate) async fn accept(&self) -> Result<(SendStream<Bytes>, RecvStream), SendError> {
        let mut offer = self.0.lock().await.recv().await.ok_or(SendError::Closed)?;
        let send = send_response_headers(&mut offer.respond).ok_or(SendError::Closed)?;
        Ok((send, offer.body))
    }
}

/// Serves the peer's calls and replication streams on the outgoing connection `link`.
pub(crate) async fn serve(hub: Arc<Hub>, link: Arc<Link>, requests: SendRequest<Bytes>) {
    let Some((send, body)) = offer(&requests, REVERSE_CALLS_PATH).await else { return };
    serve_calls(&hub, &link, send, body);

    while let Some((send, body)) = offer(&requests, REVERSE_REPLICATE_PATH).await {
        serve_replica(&hub, &link, send, body);
    }

    // Without another offer, the peer could never follow over this connection.
    link.tasks.end(Lost::Broken("an offered replication stream was reset".to_owned()));
}

/// Opens a stream and waits until the peer accepts it. `None` if the peer resets it or the connection ends.
async fn offer(requests: &SendRequest<Bytes>, path: &'static str) -> Option<(SendStream<Bytes>, RecvStream)> {
    let (response, send) = open_call(requests, path, None).await.ok()?;
    let body = response.await.ok()?.into_body();
    Some((send, body))
}

fn serve_calls(hub: &Hub, link: &Link, send: SendStream<Bytes>, body: RecvStream) {
    let config = &hub.config;
    let outbox = Outbox::new(config.backlog_bytes_max, config.message_bytes_max);
    let inbox = Inbox::new(body, config.message_bytes_max);

    link.tasks.spawn_vital(pump(outbox.clone(), send, Half::Request));
    link.serve_calls(hub.handler.clone(), config, inbox, outbox);
}

fn serve_replica(hub: &Hub, link: &Link, send: SendStream<Bytes>, mut body: RecvStream) {
    let config = &hub.config;
    let outbox = Outbox::new(config.backlog_bytes_max, config.log_message_bytes_max);

    // An HTTP/2 client cancels a stream when its last handle is dropped, and discards what it has not sent yet. The
    // Primary's last frame may tell the replica what to do next.
    let handle = body.flow_control().clone();
    let pumped = outbox.clone();
    link.tasks.spawn(Box::pin(async move {
        // The stream's reader gets the error.
        let _ = pump(pumped, send, Half::Request).await;
        tokio::time::sleep(LINGER).await;
        drop(handle);
    }));

    let inbox = Inbox::new(body, config.message_bytes_max);
    link.replicate(&*hub.handler, ReplicaStream::new(outbox, Body::Open(inbox)));
}
