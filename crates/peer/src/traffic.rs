//! Byte counters for the connections with each peer.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

/// The bytes exchanged with one peer over all its connections since this process started. Handshakes and TLS overhead
/// are not counted.
#[derive(Debug, Default)]
pub struct Traffic {
    sent: AtomicU64,
    received: AtomicU64,
    pub(crate) undecodable: AtomicU64,
}

impl Traffic {
    /// Bytes sent to the node.
    pub fn sent(&self) -> u64 {
        self.sent.load(Ordering::Relaxed)
    }

    /// Bytes received from it.
    pub fn received(&self) -> u64 {
        self.received.load(Ordering::Relaxed)
    }
}

/// One connection's reference to its peer's counters, which is set after the handshake. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Counted(Arc<OnceLock<Arc<Traffic>>>);

impl Counted {
    pub(crate) fn belongs_to(&self, traffic: &Arc<Traffic>) {
        // A connection has only one handshake, so this cannot fail.
        let _ = self.0.set(traffic.clone());
    }

    pub(crate) fn sent(&self, bytes: usize) {
        if let Some(traffic) = self.0.get() {
            traffic.sent.fetch_add(bytes as u64, Ordering::Relaxed);
        }
    }

    pub(crate) fn received(&self, bytes: usize) {
        if let Some(traffic) = self.0.get() {
            traffic.received.fetch_add(bytes as u64, Ordering::Relaxed);
        }
    }
}
