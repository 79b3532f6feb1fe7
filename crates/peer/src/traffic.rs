//! How much goes over the connections with another node.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

/// Bytes since this process began, over all connections with one node from when both ends knew each other; without
/// what TLS adds.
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

/// Where one connection counts, once it is known whose it is. Clones are the same.
#[derive(Clone, Debug, Default)]
pub(crate) struct Counted(Arc<OnceLock<Arc<Traffic>>>);

impl Counted {
    pub(crate) fn belongs_to(&self, traffic: &Arc<Traffic>) {
        // A connection is greeted once.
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
