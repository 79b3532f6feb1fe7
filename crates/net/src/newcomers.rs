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
pub struct Newcomers(Arc<Mutex<Inner>>);

#[derive(Debug, Default)]
struct Inner {
    next: u64,
    waiting: BTreeMap<u64, Arc<Notify>>,
}

impl Newcomers {
    /// Registers a connection until it is dropped or completes its handshake.
    pub fn add(&self) -> Newcomer {
        let mut inner = self.0.lock();
        let (number, dismissed) = (inner.next, Arc::new(Notify::new()));
        inner.next += 1;
        inner.waiting.insert(number, dismissed.clone());
        Newcomer { all: self.clone(), number, dismissed }
    }

    /// Evicts the oldest connection. Returns false if there is none.
    pub fn dismiss_first(&self) -> bool {
        let first = self.0.lock().waiting.pop_first();
        first.inspect(|(_, dismissed)| dismissed.notify_one()).is_some()
    }
}

/// A connection with a pending handshake.
#[derive(Debug)]
pub struct Newcomer {
    all: Newcomers,
    number: u64,
    dismissed: Arc<Notify>,
}

impl Newcomer {
    /// Completes when the connection is evicted. It must then close immediately.
    pub async fn dismissed(&self) {
        self.dismissed.notified().await;
    }

    /// Marks the handshake as complete, which protects the connection from eviction. Returns false if it was already
    /// evicted.
    #[must_use]
    pub fn stays(&self) -> bool {
        self.all.0.lock().waiting.remove(&self.number).is_some()
    }
}

impl Drop for Newcomer {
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
        let newcomers = Newcomers::default();
        let [known, first, second, gone] = [(); 4].map(|()| newcomers.add());
        assert!(known.stays());
        assert!(newcomers.dismiss_first());
        let dismissed = [&known, &first, &second].map(|one| one.dismissed().now_or_never().is_some());
        assert_eq!(dismissed, [false, true, false]);
        assert!(!first.stays());
        drop(gone);
        assert!(newcomers.dismiss_first());
        assert!(!newcomers.dismiss_first());
    }
}
