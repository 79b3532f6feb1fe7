//! An HTTP request with a body and a possibly streamed response, over HTTP/1 or HTTP/2.

use super::shared::{ConnShared, Counted};
use super::{Incoming, Routes};
use crate::grpc::reply::{send_all, send_body};
use bytes::Bytes;
use futures::future::{BoxFuture, poll_fn};
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use h2::SendStream;
use http::{Request, Response};
use hyper::upgrade::Upgraded;
use netsy_service::body::{Body, LongBody};
use netsy_service::status::Status;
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
    /// Produced as the client reads. It holds response memory, so it is dropped if its client [stalls](super::stall).
    Long(Box<LongBody>),
    /// Each item is flushed to the client, which may pause for any time.
    Stream(BoxStream<'static, Bytes>),
    /// Takes over an HTTP/1.1 connection after a response with status 101.
    Upgrade(Session),
}

/// Serves an upgraded connection to its end.
pub(crate) type Session = Box<dyn FnOnce(Upgraded) -> BoxFuture<'static, ()> + Send>;

impl From<Body> for Content {
    fn from(body: Body) -> Self {
        match body {
            Body::Whole(bytes) => Self::Whole(bytes),
            Body::Pieces(long) => Self::Long(long),
        }
    }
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
    let sent = match content {
        Content::Whole(bytes) => send_body(Body::Whole(bytes), &mut stream, &shared).await,
        Content::Long(long) => send_body(Body::Pieces(long), &mut stream, &shared).await,
        Content::Stream(items) => {
            drop(counted);
            let _counted = Counted::stream(&shared);
            send_items(items, &mut stream).await
        }
        // HTTP/2 forbids the headers that request an upgrade.
        Content::Upgrade(_) => return,
    };

    if sent.is_ok() {
        // An error means that the client is gone.
        let _ = stream.send_data(Bytes::new(), true);
    }
}

async fn send_items(mut items: BoxStream<'static, Bytes>, stream: &mut SendStream<Bytes>) -> Result<(), Status> {
    while let Some(mut item) =
        poll_fn(|cx| if stream.poll_reset(cx).is_ready() { Poll::Ready(None) } else { items.poll_next_unpin(cx) }).await
    {
        send_all(stream, &mut item).await?;
    }
    Ok(())
}
