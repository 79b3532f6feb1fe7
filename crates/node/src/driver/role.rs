//! Who is Primary, as far as this node knows. Other components read it; only the driver's outputs change it.

use crate::write::primary::Primary;
use netsy_api::ids::{NodeId, Term};
use parking_lot::{Mutex, RwLock};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;

/// Streams that require a leader end after this long without one: three of etcd's election timeouts.
const LEADER_LOST_AFTER: Duration = Duration::from_secs(3);

pub(crate) struct Role {
    /// The newest term known to have a Primary.
    term: AtomicU64,
    /// This node's own term, from its seal or no-op until it steps down.
    acting: RwLock<Option<Arc<Primary>>>,
    /// Whether `acting` accepts requests. Changes under its write lock, and can be read without it.
    serving: AtomicBool,
    /// The Primary that is known to serve.
    leader: watch::Sender<Option<NodeId>>,
    /// The last term in which a Primary was known to serve; 0 if none.
    served_term: AtomicU64,
    /// Whether the engine last chose the object log to commit writes, and for which own term it last announced a choice.
    pub(super) write_path: Mutex<(bool, Option<Term>)>,
}

impl Role {
    pub(super) fn new(term: Term) -> Self {
        Self {
            term: AtomicU64::new(term.0),
            acting: RwLock::default(),
            serving: AtomicBool::new(false),
            leader: watch::Sender::default(),
            served_term: AtomicU64::new(0),
            write_path: Mutex::default(),
        }
    }

    pub(crate) fn term(&self) -> Term {
        Term(self.term.load(Ordering::Relaxed))
    }

    /// This node's own term, also before it accepts requests.
    pub(crate) fn acting(&self) -> Option<Arc<Primary>> {
        self.acting.read().clone()
    }

    /// This node's own term, while it accepts requests.
    pub(crate) fn primary(&self) -> Option<Arc<Primary>> {
        let acting = self.acting.read();
        if self.is_primary() { acting.clone() } else { None }
    }

    pub(crate) fn is_primary(&self) -> bool {
        self.serving.load(Ordering::Acquire)
    }

    /// Whether `primary` is the term that accepts requests.
    pub(crate) fn is_current(&self, primary: &Primary) -> bool {
        self.primary().is_some_and(|current| std::ptr::eq(&*current, primary))
    }

    /// The Primary, which may be this node.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        self.leader.borrow().clone()
    }

    pub(crate) fn has_leader(&self) -> bool {
        self.leader.borrow().is_some()
    }

    pub(crate) fn watch_leader(&self) -> watch::Receiver<Option<NodeId>> {
        self.leader.subscribe()
    }

    /// Whether any Primary has been known since this process started.
    pub(crate) fn has_had_leader(&self) -> bool {
        self.served_term.load(Ordering::Acquire) != 0
    }

    /// Waits until the Primary satisfies `wanted`.
    pub(crate) async fn wait_leader(&self, wanted: impl FnMut(&Option<NodeId>) -> bool) {
        // The sender lives as long as `self`.
        let _ = self.watch_leader().wait_for(wanted).await;
    }

    /// Resolves once no Primary has been known for [`LEADER_LOST_AFTER`].
    pub(crate) async fn leader_lost(&self) {
        loop {
            self.wait_leader(Option::is_none).await;
            if tokio::time::timeout(LEADER_LOST_AFTER, self.wait_leader(Option::is_some)).await.is_err() {
                return;
            }
        }
    }

    /// Waits until this node serves a term that has not ended.
    pub(crate) async fn wait_primary(&self) -> Arc<Primary> {
        let mut leader = self.watch_leader();
        loop {
            if let Some(primary) = self.primary().filter(|primary| !primary.is_retired()) {
                return primary;
            }
            // The sender lives as long as `self`.
            let _ = leader.changed().await;
        }
    }

    pub(super) fn observe_term(&self, term: Term) {
        self.term.fetch_max(term.0, Ordering::Relaxed);
    }

    /// Sets the own term, which does not accept requests yet. Returns the previous one.
    pub(super) fn set_acting(&self, primary: Option<Arc<Primary>>) -> Option<Arc<Primary>> {
        let mut acting = self.acting.write();
        self.serving.store(false, Ordering::Release);
        std::mem::replace(&mut acting, primary)
    }

    /// Accepts requests for `primary`. Returns false if its term has already ended.
    pub(super) fn serve(&self, primary: &Arc<Primary>) -> bool {
        let acting = self.acting.write();
        let current = acting.as_ref().is_some_and(|acting| Arc::ptr_eq(acting, primary)) && !primary.is_retired();
        if current {
            self.observe_term(primary.term);
            self.serving.store(true, Ordering::Release);
        }
        current
    }

    /// Publishes the Primary. Returns whether it is the first to be seen in the current term.
    pub(super) fn set_leader(&self, leader: Option<NodeId>) -> bool {
        let term = self.term().0;
        let is_known = leader.is_some();
        if leader != *self.leader.borrow() {
            match &leader {
                // `primary_begun` reports this.
                Some(_) if self.is_primary() => {}
                Some(primary) => tracing::info!(event = "primary_changed", term, %primary, "another node is Primary"),
                None => tracing::info!(event = "primary_unknown", term, "no Primary is known"),
            }
            self.leader.send_replace(leader);
        }
        // After the Primary is published, so that `has_had_leader` implies it.
        is_known && self.served_term.swap(term, Ordering::AcqRel) != term
    }
}
