//! State shared by the calls of one connection.

use super::request_budget::{Claim, ConnectionId, RequestBudget};
use crate::grpc::status::Status;
use netsy_node::{ResponseBudget, Unavailable};
use netsy_service::{Certificate, Connection};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll};
use tokio::sync::{Semaphore, watch};

/// The client of a connection.
#[derive(Clone, Debug)]
pub(crate) struct Client {
    pub(crate) addr: SocketAddr,
    /// `None` if the listener does not verify clients.
    pub(crate) certificate: Option<Certificate>,
}

/// One connection, as its calls see it.
pub(crate) struct ConnShared {
    /// The client's address.
    pub(crate) peer: SocketAddr,
    /// The request layer's part.
    pub(crate) connection: Arc<Connection>,
    /// The memory for partially received requests.
    requests: Arc<RequestBudget>,
    id: ConnectionId,
    /// Unary calls in progress.
    pub(crate) unary_calls: AtomicUsize,
    /// Streaming calls in progress.
    pub(crate) stream_calls: AtomicUsize,
    /// Turns true when the server drains.
    pub(crate) drain: watch::Receiver<bool>,
    /// Allows one decompression at a time, as each can hold a whole decompressed message in memory.
    pub(crate) inflating: Arc<Semaphore>,
    /// Stalled responses are dropped when this budget is exhausted.
    pub(crate) budget: Option<Arc<ResponseBudget>>,
    /// Set when a stalled response is dropped, and cleared by the connection's task.
    pub(super) dropped_response: AtomicBool,
}

impl ConnShared {
    /// Whether a unary call or a range stream is in progress. Other streams hold no response memory.
    pub(super) fn may_hold_reservations(&self) -> bool {
        self.unary_calls.load(Ordering::Relaxed) > 0
            || self.connection.long_reads.available_permits() < Connection::LONG_READS_MAX
    }

    pub(crate) fn new(
        client: Client,
        drain: watch::Receiver<bool>,
        requests: Arc<RequestBudget>,
        budget: Option<Arc<ResponseBudget>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            peer: client.addr,
            connection: Connection::new(client.certificate),
            id: requests.connect(),
            requests,
            unary_calls: AtomicUsize::new(0),
            stream_calls: AtomicUsize::new(0),
            drain,
            inflating: Arc::new(Semaphore::new(1)),
            budget,
            dropped_response: AtomicBool::new(false),
        })
    }
}

/// Resolves when the server begins to drain.
pub(super) async fn until_draining(mut drain: watch::Receiver<bool>) {
    // An error means that the server is gone, which counts as draining.
    let _ = drain.wait_for(|&draining| draining).await;
}

/// Counts a call as in progress until it is dropped.
pub(crate) struct Counted {
    shared: Arc<ConnShared>,
    stream: bool,
}

impl Counted {
    pub(crate) fn unary(shared: &Arc<ConnShared>) -> Self {
        shared.unary_calls.fetch_add(1, Ordering::Relaxed);
        Self { shared: shared.clone(), stream: false }
    }

    pub(crate) fn stream(shared: &Arc<ConnShared>) -> Self {
        shared.stream_calls.fetch_add(1, Ordering::Relaxed);
        Self { shared: shared.clone(), stream: true }
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        let counter = if self.stream { &self.shared.stream_calls } else { &self.shared.unary_calls };
        counter.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A call's share of the node's budget for partially received requests, released on drop.
pub(crate) struct HeldBytes {
    shared: Arc<ConnShared>,
    claim: Claim,
}

impl HeldBytes {
    pub(crate) fn new(shared: Arc<ConnShared>) -> Self {
        Self { shared, claim: Claim::default() }
    }

    pub(crate) fn shared(&self) -> &ConnShared {
        &self.shared
    }

    /// Charges `bytes` more. Fails if the budget has no space for them, or the request has been evicted.
    pub(crate) fn add(&mut self, bytes: usize) -> Result<(), Status> {
        if self.shared.requests.add(self.shared.id, &mut self.claim, bytes) { Ok(()) } else { Err(too_many_requests()) }
    }

    /// Ready, with the call's error, once another connection has evicted the request. Poll it while waiting for data.
    pub(crate) fn poll_evicted(&self, cx: &mut Context<'_>) -> Poll<Status> {
        self.shared.requests.poll_evicted(self.shared.id, &self.claim, cx).map(|()| too_many_requests())
    }

    pub(crate) fn release(&mut self) {
        self.shared.requests.release(self.shared.id, &mut self.claim);
    }
}

fn too_many_requests() -> Status {
    netsy_service::errors::status(Unavailable::TooManyRequests.into())
}

impl Drop for HeldBytes {
    fn drop(&mut self) {
        self.release();
    }
}
