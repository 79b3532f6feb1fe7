//! The watch hub's configuration.

use std::time::Duration;

/// Bounds and intervals of the watch hub.
#[derive(Clone, Debug)]
pub struct WatchOptions {
    /// The most bytes of events in one stream's queue. Beyond it, the stream's watchers become unsynced.
    pub watch_backlog_bytes_max: usize,
    /// Bytes of recent events kept in memory for the last step of catching up.
    pub recent_bytes_max: usize,
    /// The most revisions of those recent events.
    pub recent_revisions_max: usize,
    /// Bytes of events that one replay round reads.
    pub replay_batch_bytes_max: usize,
    /// Watchers that share the rows of one replay round.
    pub replay_watchers_max: usize,
    /// The most deliveries in one replay round, over all its watchers.
    pub replay_deliveries_max: usize,
    /// Previous key-values that replay reads from the database at a time.
    pub replay_previous_max: usize,
    /// The limit on recent events that one round scans under the hub's lock to sync its watchers.
    pub join_events_max: usize,
    /// The interval of progress notifications for idle watchers that requested them.
    pub progress_notify_interval: Duration,
}

impl Default for WatchOptions {
    fn default() -> Self {
        Self {
            watch_backlog_bytes_max: 4 << 20,
            recent_bytes_max: 8 << 20,
            recent_revisions_max: 8192,
            replay_batch_bytes_max: 512 << 10,
            replay_watchers_max: 512,
            replay_deliveries_max: 65_536,
            replay_previous_max: 256,
            join_events_max: 16_384,
            progress_notify_interval: Duration::from_secs(600),
        }
    }
}
