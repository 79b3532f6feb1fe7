//! A watch stream that runs inside its reader's calls, so a slow reader applies backpressure as a slow connection does.

use crate::body::{Body, PREFIX_BYTES};
use crate::errors::{cancelled, server_stopped};
use crate::frames::Frames;
use crate::request::decode;
use crate::rpc::Rpc;
use crate::status::Status;
use crate::stream::{Requests, Responses};
use crate::{Metadata, Service};
use bytes::{Buf, Bytes, BytesMut};
use futures::channel::mpsc;
use futures::future::{BoxFuture, Fuse, FusedFuture};
use futures::{FutureExt, SinkExt, StreamExt};
use netsy_api::etcdserverpb::watch_request::RequestUnion;
use netsy_api::etcdserverpb::{WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse};
use prost::Message;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

/// One watch. Dropping it cancels the watch.
pub struct Watch {
    call: Fuse<BoxFuture<'static, Result<(), Status>>>,
    /// Why the call ended, once it has.
    end: Status,
    requests: mpsc::Sender<Bytes>,
    responses: mpsc::Receiver<Bytes>,
    /// Length-prefixed responses that have not been returned yet.
    received: BytesMut,
}

impl Watch {
    pub(super) async fn open(
        service: Arc<Service>,
        metadata: Metadata,
        create: WatchCreateRequest,
    ) -> Result<Self, Status> {
        let (requests, incoming) = mpsc::channel(1);
        let (outgoing, responses) = mpsc::channel(0);
        let call = async move {
            let mut outgoing = Outgoing { responses: outgoing, service: &service };
            super::serve(
                &service,
                Rpc::Watch,
                service.stream(metadata, Rpc::Watch, &mut Incoming(incoming), &mut outgoing),
            )
            .await
        };
        let mut watch =
            Self { call: call.boxed().fuse(), end: server_stopped(), requests, responses, received: BytesMut::new() };
        watch.send(RequestUnion::CreateRequest(create));
        watch.receive().await?;
        Ok(watch)
    }

    /// The next response: the confirmation, then events, progress notifications or a cancellation. Cancel-safe.
    ///
    /// # Errors
    ///
    /// The stream has ended, for example because the node is stopping. Watch again from the revision after the last event.
    pub async fn next(&mut self) -> Result<WatchResponse, Status> {
        let length = self.receive().await?;
        decode(self.received.split_to(length).freeze().slice(PREFIX_BYTES..))
    }

    /// Requests a response without events, whose revision says how far the watch has come.
    pub fn request_progress(&mut self) {
        self.send(RequestUnion::ProgressRequest(WatchProgressRequest {}));
    }

    fn send(&mut self, request: RequestUnion) {
        // A full queue already holds a progress request, and `next` reports a closed one.
        let _ = self.requests.try_send(WatchRequest { request_union: Some(request) }.encode_to_vec().into());
    }

    /// Waits until a whole response is buffered, and returns its length with its prefix.
    async fn receive(&mut self) -> Result<usize, Status> {
        loop {
            let length = self.received.get(1..PREFIX_BYTES).map(|mut length| PREFIX_BYTES + length.get_u32() as usize);
            if let Some(length) = length.filter(|length| *length <= self.received.len()) {
                return Ok(length);
            }
            tokio::select! {
                biased;
                Some(bytes) = self.responses.next() => self.received.extend_from_slice(&bytes),
                ended = &mut self.call, if !self.call.is_terminated() => self.end = ended.err().unwrap_or_else(server_stopped),
                else => return Err(self.end.clone()),
            }
        }
    }
}

struct Incoming(mpsc::Receiver<Bytes>);

impl Requests for Incoming {
    fn poll_encoded(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        self.0.poll_next_unpin(cx).map(Ok)
    }
}

struct Outgoing<'a> {
    responses: mpsc::Sender<Bytes>,
    service: &'a Service,
}

impl Responses for Outgoing<'_> {
    fn poll_send(&mut self, cx: &mut Context<'_>, framed: &mut Frames) -> Poll<Result<(), Status>> {
        let sent = ready!(self.responses.poll_ready(cx)).and_then(|()| self.responses.start_send(framed.take_all()));
        Poll::Ready(sent.map_err(|_| cancelled()))
    }

    fn send_body(&mut self, body: Body) -> BoxFuture<'_, Result<(), Status>> {
        Box::pin(async move {
            let framed = body.into_contiguous(self.service.node.response_budget()).await?;
            self.responses.send(framed).await.map_err(|_| cancelled())
        })
    }

    /// The reader owns the call, so the call is dropped when the reader goes.
    fn poll_gone(&mut self, _: &mut Context<'_>) -> Poll<()> {
        Poll::Pending
    }
}
