//! The sending half of a call: one message and the trailers, within the client's flow control.

use super::status::{Code, Status, code_value, write_status};
use crate::transport::shared::ConnShared;
use crate::transport::stall;
use bytes::Bytes;
use futures::StreamExt;
use futures::future::poll_fn;
use h2::server::SendResponse;
use h2::{Reason, SendStream};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Method, Response};
use netsy_node::Reservation;
use netsy_service::body::{Body, LongBody};
use netsy_service::errors::cancelled;
use std::sync::Arc;

/// Sends a message as flow control allows. Fails if the client is gone, or [stalls](stall) and is evicted.
pub(crate) async fn send_body(body: Body, stream: &mut SendStream<Bytes>, shared: &ConnShared) -> Result<(), Status> {
    match body {
        Body::Whole(mut bytes) => {
            send_piece(stream, shared, bytes.len(), &mut Reservation::default(), &mut bytes).await
        }
        Body::Pieces(mut long) => send_long(stream, shared, &mut long, &mut Bytes::new()).await,
    }
}

/// Sends `piece`, and then the pieces of `long`. Cancel-safe: what is unsent stays in the two.
pub(super) async fn send_long(
    stream: &mut SendStream<Bytes>,
    shared: &ConnShared,
    long: &mut LongBody,
    piece: &mut Bytes,
) -> Result<(), Status> {
    loop {
        send_piece(stream, shared, long.length, &mut long.reservation, piece).await?;
        let Some(next) = long.pieces.next().await else { return Ok(()) };
        // Trailers cannot follow a partial message. gRPC clients report this reset as Internal.
        *piece = next.inspect_err(|_| stream.send_reset(Reason::INTERNAL_ERROR))?;
    }
}

/// Sends the response to one request.
pub(crate) struct Responder {
    pub(crate) send: SendResponse<Bytes>,
    pub(crate) shared: Arc<ConnShared>,
}

impl Responder {
    /// Sends the complete response. A disconnected client is not an error.
    pub(crate) async fn finish(&mut self, outcome: Result<Body, Status>) {
        let body = match outcome {
            Ok(body) => body,
            Err(status) => return self.refuse(&status),
        };
        netsy_runtime::activity::record();
        let Ok(mut stream) = self.send.send_response(response_head(), false) else { return };
        if send_body(body, &mut stream, &self.shared).await.is_ok() {
            // An error here means that the client is gone.
            let _ = stream.send_trailers(ok_trailers());
        }
    }

    /// Ends the call with a trailers-only response.
    pub(crate) fn refuse(&mut self, status: &Status) {
        self.refuse_with_head(response_head(), status);
    }

    /// Like [`Self::refuse`], with the given HTTP status and headers.
    pub(crate) fn refuse_with_head(&mut self, mut response: Response<()>, status: &Status) {
        write_status(status, response.headers_mut());
        // An error here means that the client is gone.
        let _ = self.send.send_response(response, true);
    }

    /// Sends a plain HTTP response to a request with `method`.
    pub(crate) async fn finish_http(mut self, method: Method, response: Response<Bytes>) {
        let (parts, mut bytes) = response.into_parts();
        // A body in a response to HEAD is a protocol error, and clients would discard the response.
        let empty = bytes.is_empty() || method == Method::HEAD;
        let Ok(mut stream) = self.send.send_response(Response::from_parts(parts, ()), empty) else { return };
        if !empty && send_all(&mut stream, &mut bytes).await.is_ok() {
            // An error here means that the client is gone.
            let _ = stream.send_data(Bytes::new(), true);
        }
    }
}

/// Sends one piece of a message of `length` bytes.
async fn send_piece(
    stream: &mut SendStream<Bytes>,
    shared: &ConnShared,
    length: usize,
    reservation: &mut Reservation,
    piece: &mut Bytes,
) -> Result<(), Status> {
    while !piece.is_empty() {
        let slice_bytes = piece.len().min(stall::SLICE_BYTES_MAX);
        tokio::select! {
            biased;
            sent = send_prefix(stream, piece, slice_bytes) => sent?,
            () = stall::stream_evicted(shared, reservation, length) => {
                // Trailers cannot follow a partial message. gRPC clients report this reset as ResourceExhausted.
                stream.send_reset(Reason::ENHANCE_YOUR_CALM);
                return Err(Status::new(Code::ResourceExhausted, "netsy: the client stopped reading the response"));
            }
        }
    }
    Ok(())
}

/// Sends `bytes` as the client's flow control allows. Cancel-safe: what is unsent stays in `bytes`.
pub(crate) async fn send_all(stream: &mut SendStream<Bytes>, bytes: &mut Bytes) -> Result<(), Status> {
    send_prefix(stream, bytes, bytes.len()).await
}

/// Removes the first `count` bytes from `bytes` as it sends them.
async fn send_prefix(stream: &mut SendStream<Bytes>, bytes: &mut Bytes, mut count: usize) -> Result<(), Status> {
    while count > 0 {
        stream.reserve_capacity(count);
        let mut capacity = stream.capacity();
        if capacity == 0 {
            capacity = match poll_fn(|cx| stream.poll_capacity(cx)).await {
                Some(Ok(capacity)) => capacity,
                Some(Err(_)) | None => return Err(cancelled()),
            };
        }
        let part = bytes.split_to(capacity.min(count));
        count -= part.len();
        if !part.is_empty() {
            netsy_runtime::activity::record();
            stream.send_data(part, false).map_err(|_| cancelled())?;
        }
    }
    Ok(())
}

/// Status 200 and the content type of every gRPC response.
pub(crate) fn response_head() -> Response<()> {
    let mut response = Response::new(());
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    response
}

/// The trailers of a successful call.
pub(crate) fn ok_trailers() -> HeaderMap {
    let mut trailers = HeaderMap::with_capacity(1);
    trailers.insert("grpc-status", code_value(Code::Ok));
    trailers
}
