//! Whether this node cannot apply what its cluster commits, and so sends its clients away. `status::stall` decides.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::watch;

#[derive(Default)]
pub(crate) struct Stall {
    reason: watch::Sender<Option<&'static str>>,
    /// Whether there is a reason, for the request path.
    is_active: AtomicBool,
    /// The engine has reported a disk operation that has not finished for seconds.
    pub(crate) disk_hangs: Arc<AtomicBool>,
    /// The disk has been full or hung for longer than a leadership transfer takes.
    pub(crate) blocks_writes: AtomicBool,
}

impl Stall {
    /// Why the node is stalled, if it is.
    pub(crate) fn reason(&self) -> Option<&'static str> {
        if self.is_active() { *self.reason.borrow() } else { None }
    }

    /// Describes a hung disk. The node may still serve from memory, but it counts for no quorum.
    pub(crate) fn hung_disk(&self) -> Option<String> {
        self.disk_hangs.load(Ordering::Relaxed).then(|| "local database: a disk operation has stalled".to_owned())
    }

    pub(super) fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Acquire)
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<&'static str>> {
        self.reason.subscribe()
    }

    pub(super) fn set(&self, reason: Option<&'static str>) {
        // First, so that a client whose stream ends cannot open another here.
        self.is_active.store(reason.is_some(), Ordering::Release);
        self.reason.send_replace(reason);
    }
}
