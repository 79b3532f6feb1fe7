//! An HTTP request with a body and a possibly streamed response, over HTTP/1 or HTTP/2.

use super::shared::{ConnShared, Counted};
use super::{Incoming, Routes};
use crate::grpc::reply::send_piece;
use bytes::Bytes;
use futures::future::{BoxFuture, poll_fn};
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use http::{Request, Response};
use netsy_node::Reservation;
use std::sync::Arc;
use std::task::Poll;

/// A request whose head has arrived.
pub(crate) struct Exchange {
    pub(crate) head: http::request::Parts,
    /// `Err` means that the client aborted the request.
    pub(crate) body: BoxStream<'static, Result<Bytes, ()>>,
    /// Resolves when an HTTP/1 client disconnects. Poll it only after the end of the body.
    pub(crate) disconnected: BoxFuture<'static, ()>,
    pub(crate) shared: Arc<ConnShared>,
}

/// A response body.
pub(crate) enum Content {
    Whole(Bytes),
    /// Each item is flushed to the client.
    Stream(BoxStream<'static, Bytes>),
}

impl Exchange {
    /// Responds by [`Routes::http`].
    pub(crate) fn without_body(self, routes: Arc<impl Routes>) -> BoxFuture<'static, Response<Content>> {
        routes.http(Request::from_parts(self.head, ())).map(|response| response.map(Content::Whole)).boxed()
    }
}

/// Runs one exchange on an HTTP/2 stream, until it ends or the client resets the stream.
pub(crate) async fn over_http2(routes: Arc<impl Routes>, incoming: Incoming) {
    let Incoming { head, body: mut received, mut send, shared } = incoming;
    let counted = Counted::unary(&shared);
    let body = futures::stream::poll_fn(move |cx| {
        received.poll_data(cx).map(|data| {
            let release = |data: Bytes| received.flow_control().release_capacity(data.len()).map(|()| data);
            data.map(|data| data.and_then(release).map_err(drop))
        })
    });
    let exchange =
        Exchange { head, body: body.boxed(), disconnected: futures::future::pending().boxed(), shared: shared.clone() };
    let response = tokio::select! {
        response = routes.exchange(exchange) => response,
        _ = poll_fn(|cx| send.poll_reset(cx)) => return,
    };
    let (parts, content) = response.into_parts();
    let Ok(mut stream) = send.send_response(Response::from_parts(parts, ()), false) else { return };
    let (mut items, _counted) = match content {
        Content::Whole(bytes) => (futures::stream::iter([bytes]).boxed(), counted),
        Content::Stream(items) => {
            drop(counted);
            (items, Counted::stream(&shared))
        }
    };
    while let Some(item) =
        poll_fn(|cx| if stream.poll_reset(cx).is_ready() { Poll::Ready(None) } else { items.poll_next_unpin(cx) }).await
    {
        if send_piece(&mut stream, &shared, item.len(), &mut Reservation::default(), item).await.is_err() {
            return;
        }
    }
    // An error means that the client is gone.
    let _ = stream.send_data(Bytes::new(), true);
}
