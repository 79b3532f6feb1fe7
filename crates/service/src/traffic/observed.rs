//! Follows one request to its end.

use super::{Sample, Traffic};
use crate::body::{Body, Pieces};
use crate::request::{Envelope, Request};
use crate::rpc::Rpc;
use crate::status::{Code, Status};
use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use netsy_api::etcdserverpb::request_op::Request as Operation;
use netsy_api::etcdserverpb::{TxnRequest, WatchCreateRequest};
use netsy_mvcc::auth::Caller;
use netsy_watch::{OnReplayEnd, ReplayEnd};
use prost::Message;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::time::Instant;

/// Records its request when it is dropped, because the slowest requests are those that their clients abandon.
pub(crate) struct Observed<'a> {
    /// `None` once a long response has taken over.
    traffic: Option<&'a Arc<Traffic>>,
    sample: Sample,
}

impl<'a> Observed<'a> {
    pub(crate) fn begin(traffic: &'a Arc<Traffic>, rpc: Rpc, addr: Option<SocketAddr>, started: Instant) -> Self {
        Self { traffic: Some(traffic), sample: Sample::new(rpc, addr, started) }
    }

    pub(crate) fn addr(&self) -> Option<SocketAddr> {
        self.sample.addr
    }

    pub(crate) fn set_request(&mut self, envelope: &Envelope) {
        let (key, range_end) = match &envelope.request {
            Request::Range(range) => (Some(&range.key), Some(&range.range_end)),
            Request::Put(put) => (Some(&put.key), None),
            Request::DeleteRange(delete) => (Some(&delete.key), Some(&delete.range_end)),
            Request::Txn(txn) => first_range(txn),
            Request::Lock(lock) => (Some(&lock.name), None),
            Request::Campaign(campaign) => (Some(&campaign.name), None),
            _ => (None, None),
        };
        let none = Bytes::new();
        self.set_range(key.unwrap_or(&none), range_end.unwrap_or(&none), envelope.encoded.len());
    }

    pub(crate) fn set_range(&mut self, key: &Bytes, range_end: &Bytes, request_bytes: usize) {
        self.sample.key.clone_from(key);
        self.sample.range_end.clone_from(range_end);
        self.sample.request_bytes = request_bytes;
    }

    pub(crate) fn set_caller(&mut self, caller: &Caller) {
        self.sample.user = user_of(caller);
    }

    pub(crate) fn set_code(&mut self, code: Code) {
        self.sample.code = code;
    }

    pub(crate) fn add_response(&mut self, body: &Body) {
        self.sample.response_bytes += body.message_bytes();
    }

    /// Most of the work for a long response is its encoding, so such a request ends only with its last piece.
    pub(crate) fn respond(mut self, outcome: Result<Body, Status>) -> Result<Body, Status> {
        let mut body = outcome.inspect_err(|status| self.set_code(status.code))?;
        self.set_code(Code::Ok);
        self.add_response(&body);
        if let Body::Pieces(long) = &mut body
            && let Some(traffic) = self.traffic.take()
        {
            let pieces = std::mem::replace(&mut long.pieces, stream::empty().boxed());
            long.pieces =
                Box::pin(ObservedPieces { pieces, traffic: Arc::clone(traffic), sample: self.sample.clone() });
        }
        Ok(body)
    }
}

impl Drop for Observed<'_> {
    fn drop(&mut self) {
        if let Some(traffic) = self.traffic {
            traffic.record(&self.sample);
        }
    }
}

/// A watch that starts in the past counts as one request, which lasts until it has caught up.
pub(crate) fn observe_replay(
    traffic: &Arc<Traffic>,
    addr: Option<SocketAddr>,
    caller: &Caller,
    create: &WatchCreateRequest,
) -> OnReplayEnd {
    let traffic = Arc::clone(traffic);
    let sample = Sample {
        user: user_of(caller),
        key: create.key.clone(),
        range_end: create.range_end.clone(),
        request_bytes: create.encoded_len(),
        ..Sample::new(Rpc::Watch, addr, Instant::now())
    };
    Box::new(move |end: ReplayEnd| {
        let code = if end.caught_up { Code::Ok } else { Code::Cancelled };
        traffic.record(&Sample { code, response_bytes: end.bytes, ..sample });
    })
}

fn user_of(caller: &Caller) -> Option<Arc<str>> {
    if let Caller::Certified(user) | Caller::Token { user, .. } = caller { Some(user.clone()) } else { None }
}

/// The key and range end of the first operation that has them, or else of the first compare.
fn first_range(txn: &TxnRequest) -> (Option<&Bytes>, Option<&Bytes>) {
    for operation in txn.success.iter().chain(&txn.failure) {
        match &operation.request {
            Some(Operation::RequestRange(range)) => return (Some(&range.key), Some(&range.range_end)),
            Some(Operation::RequestPut(put)) => return (Some(&put.key), None),
            Some(Operation::RequestDeleteRange(delete)) => return (Some(&delete.key), Some(&delete.range_end)),
            Some(Operation::RequestTxn(_)) | None => {}
        }
    }
    txn.compare.first().map(|compare| (&compare.key, &compare.range_end)).unzip()
}

struct ObservedPieces {
    pieces: Pieces,
    traffic: Arc<Traffic>,
    sample: Sample,
}

impl Stream for ObservedPieces {
    type Item = Result<Bytes, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.pieces.poll_next_unpin(cx)
    }
}

impl Drop for ObservedPieces {
    fn drop(&mut self) {
        self.traffic.record(&self.sample);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use netsy_node::Reservation;
    use std::time::Duration;

    #[test]
    fn a_request_counts_once_whether_it_is_abandoned_or_has_a_long_response() {
        let traffic = Arc::new(Traffic::new(Duration::ZERO));
        let counts = || -> Vec<(u64, u64, u64)> {
            traffic.recent().1.iter().map(|row| (row.requests, row.failures, row.response_bytes)).collect()
        };
        drop(Observed::begin(&traffic, Rpc::Range, None, Instant::now()));
        assert_eq!(counts(), [(1, 1, 0)]);
        let long = Body::long(std::iter::once(Bytes::from(vec![0_u8; 105])), 105, Reservation::default());
        let response = Observed::begin(&traffic, Rpc::Range, None, Instant::now()).respond(Ok(long));
        assert_eq!(counts(), [(1, 1, 0)], "the response has not been sent");
        drop(response);
        assert_eq!(counts(), [(2, 1, 100)]);
    }
}
