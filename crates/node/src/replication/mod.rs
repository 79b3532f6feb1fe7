//! Replication streams: from the Primary to this node (`replica`), and from this node to its replicas (`primary`).

mod primary;
mod replica;
#[cfg(test)]
mod tests;
pub(crate) mod wire;

use crate::apply::AppliedState;
use crate::cluster::peers::PeerLinks;
use crate::host::Host;
use crate::host::clock::boot_millis;
use crate::log::LocalLog;
use crate::log::term_starts::TermStart;
use crate::telemetry::metrics::Metrics;
use crate::write::LogThread;
use crate::write::primary::Primary;
use netsy_api::ids::{LogIndex, Term};
use netsy_api::log::Entry;
use netsy_protocol::event::StreamId;
use netsy_protocol::message::{Hello, PrimaryHeartbeat, ToPrimary, ToReplica};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{mpsc, watch};
/// Frames other than entries that may be queued on a stream. A stream that exceeds this is closed.
const FRAMES_MAX: usize = 4096;

/// What the streams need from the driver.
pub(crate) trait StreamEvents: Send + Sync {
    /// A replica has opened `stream`. The entries that it lacks average `entry_bytes`.
    fn accepted(&self, stream: StreamId, hello: Hello, entry_bytes: u64);
    fn closed(&self, stream: StreamId);
    /// The Primary is alive, although no complete frame has arrived.
    fn heard(&self, stream: StreamId);
    fn primary_frame(&self, stream: StreamId, frame: ToReplica, entries: Vec<Arc<Entry>>);
    /// The Primary's log has another term with the number of this one (R22).
    fn term_reused(&self, stream: StreamId, own: TermStart);
    fn replica_frame(&self, stream: StreamId, frame: ToPrimary);
    /// The current term and commit index for `stream`.
    fn heartbeat(&self, stream: StreamId) -> PrimaryHeartbeat;
    fn term_at(&self, index: LogIndex) -> Option<Term>;
    /// This node's own term, from its seal or no-op on.
    fn acting(&self) -> Option<Arc<Primary>>;
}

pub(crate) struct Streams {
    pub(crate) host: Arc<Host>,
    pub(crate) state: Arc<AppliedState>,
    pub(crate) local: Arc<LocalLog>,
    pub(crate) log_thread: Arc<LogThread>,
    pub(crate) peers: Arc<PeerLinks>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) heartbeat_interval: Duration,
    pub(crate) open: OpenStreams,
}

#[derive(Default)]
pub(crate) struct OpenStreams {
    /// The number of streams accepted so far.
    accepted: AtomicU64,
    /// When a receipt or heartbeat was last sent to a Primary, by the boot clock; 0 if never.
    receipt_sent: AtomicU64,
    following: Mutex<Option<(StreamId, Handle<ToPrimary>)>>,
    replicas: Mutex<BTreeMap<StreamId, Handle<ToReplica>>>,
}

/// Controls the task that runs a stream.
struct Handle<T> {
    frames: mpsc::Sender<T>,
    stop: watch::Sender<bool>,
    /// When the engine last sent a replica a heartbeat, by the boot clock.
    beat_at: Option<u64>,
}

impl<T> Handle<T> {
    /// Closes a stream whose queue is full.
    fn send(&self, frame: T) {
        if self.frames.try_send(frame).is_err() {
            self.close();
        }
    }

    fn close(&self) {
        self.stop.send_replace(true);
    }
}

impl Streams {
    /// When a receipt or heartbeat was last sent to a Primary, by the boot clock.
    pub(crate) fn receipt_sent_at(&self) -> Option<u64> {
        Some(self.open.receipt_sent.load(Ordering::Relaxed)).filter(|at| *at != 0)
    }

    pub(crate) fn send_to_primary(&self, stream: StreamId, frame: ToPrimary) {
        if let Some((_, handle)) = self.open.following.lock().as_ref().filter(|(id, _)| *id == stream) {
            handle.send(frame);
        }
    }

    pub(crate) fn send_to_replica(&self, stream: StreamId, frame: ToReplica) {
        if let Some(handle) = self.open.replicas.lock().get_mut(&stream) {
            if matches!(frame, ToReplica::Beat(_)) {
                let now = boot_millis();
                let gap = handle.beat_at.replace(now).map_or(0, |before| now.saturating_sub(before));
                if Duration::from_millis(gap) > 2 * self.heartbeat_interval {
                    self.metrics.etcd.late_heartbeats.fetch_add(1, Ordering::Relaxed);
                }
            }
            handle.send(frame);
        }
    }

    pub(crate) fn close(&self, stream: StreamId) {
        if let Some(handle) = self.open.replicas.lock().remove(&stream) {
            handle.close();
        }
        if let Some((_, handle)) = self.open.following.lock().as_ref().filter(|(id, _)| *id == stream) {
            handle.close();
        }
    }

    /// Closes the streams to all replicas.
    pub(crate) fn close_replicas(&self) {
        std::mem::take(&mut *self.open.replicas.lock()).values().for_each(Handle::close);
    }
}
