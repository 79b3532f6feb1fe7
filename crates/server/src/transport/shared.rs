//! State shared by the calls of one connection.

use crate::grpc::status::{Code, Status};
use netsy_node::ResponseBudget;
use netsy_service::{Certificate, Connection};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use tokio::sync::{Semaphore, watch};

/// The most bytes of partially received requests that one connection may hold.
const PARTIAL_REQUEST_BYTES_MAX: usize = 64 << 20;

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
    /// Bytes of partially received requests.
    partial_bytes: AtomicUsize,
    /// Unary calls in progress.
    pub(crate) unary_calls: AtomicUsize,
    /// Streaming calls in progress.
    pub(crate) stream_calls: AtomicUsize,
    /// Whether a HEADERS or DATA frame was sent since the last ping check, which makes pings legitimate.
    pub(crate) has_sent: AtomicBool,
    /// Turns true when the server drains.
    pub(crate) drain: watch::Receiver<bool>,
    /// Allows one decompression at a time, as each can hold a whole decompressed message in memory.
    pub(crate) inflating: Arc<Semaphore>,
    /// Stalled responses are dropped when this budget is exhausted.
    pub(crate) budget: Option<Arc<ResponseBudget>>,
}

impl ConnShared {
    /// Whether a unary call or a range stream is in progress. Other streams hold no response memory.
    pub(super) fn may_hold_reservations(&self) -> bool {
        self.unary_calls.load(Ordering::Relaxed) > 0
            || self.connection.long_reads.available_permits() < Connection::LONG_READS_MAX
    }

    pub(crate) fn new(client: Client, drain: watch::Receiver<bool>, budget: Option<Arc<ResponseBudget>>) -> Arc<Self> {
        Arc::new(Self {
            peer: client.addr,
            connection: Connection::new(client.certificate),
            partial_bytes: AtomicUsize::new(0),
            unary_calls: AtomicUsize::new(0),
            stream_calls: AtomicUsize::new(0),
            has_sent: AtomicBool::new(false),
            drain,
            inflating: Arc::new(Semaphore::new(1)),
            budget,
        })
    }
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

/// A call's share of the connection's budget for partially received requests, released on drop.
pub(crate) struct HeldBytes {
    shared: Arc<ConnShared>,
    bytes: usize,
}

impl HeldBytes {
    pub(crate) fn new(shared: Arc<ConnShared>) -> Self {
        Self { shared, bytes: 0 }
    }

    pub(crate) fn shared(&self) -> &ConnShared {
        &self.shared
    }

    /// Charges `bytes` more, and fails if that exceeds the connection's budget.
    pub(crate) fn add(&mut self, bytes: usize) -> Result<(), Status> {
        let before = self.shared.partial_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.bytes += bytes;
        if before + bytes > PARTIAL_REQUEST_BYTES_MAX {
            return Err(Status::new(
                Code::ResourceExhausted,
                format!(
                    "this connection holds {} bytes of unfinished requests, more than {PARTIAL_REQUEST_BYTES_MAX}: \
                     finish some before beginning others",
                    before + bytes
                ),
            ));
        }
        Ok(())
    }

    pub(crate) fn release(&mut self) {
        // Most messages arrive complete, so avoid the atomic operation.
        if self.bytes > 0 {
            self.shared.partial_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
            self.bytes = 0;
        }
    }
}

impl Drop for HeldBytes {
    fn drop(&mut self) {
        self.release();
    }
}
