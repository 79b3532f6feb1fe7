//! Progress notifications, both requested and periodic (W5).

use super::item::{ALL_WATCHES, WatchItem};
use super::state::{Phase, State};
use std::task::Waker;
use tokio::time::Instant;

impl State {
    /// Whether a watcher has all events through the published revision queued, and does not start above that revision.
    /// A canceled watcher counts as current.
    fn is_current(&self, at: u32) -> bool {
        self.watchers[at as usize].as_ref().is_none_or(|w| match w.phase {
            Phase::Synced => w.progress_from <= self.published,
            Phase::Dead => true,
            Phase::Waiting { .. } | Phase::Reading { .. } | Phase::Parked { .. } => false,
        })
    }

    /// Responds to a progress request (W5), or drops it if a watcher is not current or the queue is full.
    pub(super) fn request_progress(&mut self, slot: u32) {
        let revision = self.published;
        let Some(stream) = self.streams.get(slot as usize).and_then(Option::as_ref) else { return };
        if stream.ids.is_empty() || !stream.ids.values().all(|&at| self.is_current(at)) {
            return;
        }
        let mut queue = stream.queue.append();
        let item = WatchItem::Progress { watch_id: ALL_WATCHES, revision };
        if queue.fits(item.overhead_bytes()) {
            queue.push(item, 0);
        }
    }

    /// Queues progress notifications for the idle watchers of the streams that are due.
    pub(super) fn tick(&mut self, now: Instant, wakers: &mut Vec<Waker>) {
        let revision = self.published;
        while let Some(slot) = self.ticks.take_due(now) {
            let Some(stream) = self.streams.get_mut(slot as usize).and_then(Option::as_mut) else { continue };
            stream.tick_at = Some(self.ticks.add(slot, stream.uid, now));
            let mut queue = stream.queue.append();
            for &at in stream.ids.values() {
                let Some(watcher) = self.watchers[at as usize].as_mut() else { continue };
                if !watcher.progress_notify {
                    continue;
                }
                let current = watcher.phase == Phase::Synced && watcher.progress_from <= revision;
                let item = WatchItem::Progress { watch_id: watcher.id, revision };
                if std::mem::replace(&mut watcher.idle, true) && current && queue.fits(item.overhead_bytes()) {
                    queue.push(item, 0);
                }
            }
            wakers.extend(queue.waker());
        }
    }
}
