//! The state that a node has only during its own term.

use crate::apply::AppliedState;
use crate::error::Unavailable;
use crate::host::observation::Observation;
use crate::telemetry::metrics::WritePath;
use crate::write::publisher::Publisher;
use crate::write::upload_buffer::UploadBuffer;
use crate::write::window::Window;
use netsy_api::ids::{LogIndex, Position, Term};
use netsy_api::log::Entry;
use netsy_mvcc::LeaseTimers;
use netsy_runtime::simulation::observe;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use tokio::sync::{Notify, watch};

/// A Primary is created with its term's seal, or with the term's no-op if the voters elected it. It leads once its
/// whole log is committed.
pub(crate) struct Primary {
    pub(crate) term: Term,
    pub(crate) publisher: Publisher,
    pub(crate) uploads: UploadBuffer,
    pub(crate) window: Window,
    /// Raised while the engine needs an entry of this term in order to delegate elections (R15).
    pub(crate) needs_entry: Notify,
    /// Set when the Primary starts to lead, with the index by which the term has an entry.
    pub(crate) lease_timers: OnceLock<(LeaseTimers, LogIndex)>,
    leads: AtomicBool,
    retired: watch::Sender<bool>,
}

impl Primary {
    pub(crate) fn new(term: Term, state: Arc<AppliedState>, uploads: UploadBuffer) -> Arc<Self> {
        Arc::new(Self {
            term,
            publisher: Publisher::new(state),
            uploads,
            window: Window::default(),
            needs_entry: Notify::new(),
            lease_timers: OnceLock::new(),
            leads: AtomicBool::new(false),
            retired: watch::Sender::new(false),
        })
    }

    /// Starts to lead, with the whole log applied through `end`.
    pub(super) fn begin(&self, end: LogIndex) {
        self.publisher.begin(end);
        self.window.begin(end);
        self.leads.store(true, Ordering::Release);
    }

    /// Whether the term has started to create entries.
    pub(crate) fn leads(&self) -> bool {
        self.leads.load(Ordering::Acquire)
    }

    /// How writes are currently committed.
    pub(crate) fn write_path(&self) -> WritePath {
        WritePath::of(self.uploads.is_immediate())
    }

    /// Passes new entries to the replicas and the uploader. They are not durable yet.
    pub(super) fn append(&self, entries: &[(Position, Arc<Entry>)]) {
        observe(|| Observation::Created(entries.to_vec()));
        self.window.push(entries);
        self.uploads.push(entries);
    }

    /// Applies the committed entries through `index` and releases their responses.
    pub(crate) fn apply_through(&self, index: LogIndex) {
        self.publisher.advance(index, self.write_path());
    }

    /// Ends the term. Waiting requests fail with `reason`.
    pub(crate) fn end(&self, reason: Unavailable) {
        self.retired.send_replace(true);
        self.publisher.close(reason);
        self.uploads.stop();
    }

    pub(crate) fn is_retired(&self) -> bool {
        *self.retired.borrow()
    }

    /// Resolves once [`end`](Self::end) was called.
    pub(crate) async fn ended(&self) {
        let mut retired = self.retired.subscribe();
        // The sender lives as long as self.
        let _ = retired.wait_for(|retired| *retired).await;
    }
}
