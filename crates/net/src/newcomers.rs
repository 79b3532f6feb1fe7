//! Tracks connections that have not completed their handshake, so that they can be evicted.
//!
//! Anyone who reaches a port can connect and stay silent. At the connection limit, the oldest such connection is
//! evicted for the new one. So a prompt handshake succeeds, and an established connection is never evicted.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::Notify;

/// One port's connections with a pending handshake. Clones share the set.
#[derive(Clone, Debug, Default)]
pub struct PendingHandshakes(Arc<Mutex<Inner>>);

#[derive(Debug, Default)]
struct Inner {
    next: u64,
    waiting: BTreeMap<u64, Arc<Notify>>,
}

impl PendingHandshakes {
    /// Registers a connection until it is dropped or completes its handshake.
    pub fn add(&self) -> PendingHandshake {
        let mut inner = self.0.lock();
        let number = inner.next;
        let dismissed = Arc::new(Notify::new());
        inner.next += 1;
        inner.waiting.insert(number, dismissed.clone());
        PendingHandshake { all: self.clone(), number, dismissed }
    }

    /// Evicts the oldest connection. Returns false if there is none.
    pub fn evict_oldest(&self) -> bool {
        let first = self.0.lock().waiting.pop_first();
        first.inspect(|(_, dismissed)| dismissed.notify_one()).is_some()
    }
}

/// A connection with a pending handshake.
#[derive(Debug)]
pub struct PendingHandshake {
    all: PendingHandshakes,
    number: u64,
    dismissed: Arc<Notify>,
}

impl PendingHandshake {
    /// Completes when the connection is evicted. It must then close immediately.
    pub async fn evicted(&self) {
        self.dismissed.notified().await;
    }

    /// Marks the handshake as complete, which protects the connection from eviction. Returns false if it was already
    /// evicted.
    #[must_use]
    pub fn complete(&self) -> bool {
        self.all.0.lock().waiting.remove(&self.number).is_some()
    }
}

impl Drop for PendingHandshake {
    fn drop(&mut self) {
        self.all.0.lock().waiting.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[test]
    fn the_oldest_pending_handshake_is_evicted_and_a_completed_one_is_not() {
        let pending_handshakes = PendingHandshakes::default();
        let [known, first, second, gone] = [(); 4].map(|()| pending_handshakes.add());
        assert!(known.complete());
        assert!(pending_handshakes.evict_oldest());
        let dismissed = [&known, &first, &second].map(|one| one.evicted().now_or_never().is_some());
        assert_eq!(dismissed, [false, true, false]);
        assert!(!first.complete());
        drop(gone);
        assert!(pending_handshakes.evict_oldest());
        assert!(!pending_handshakes.evict_oldest());
    }
}
