//! One client stream's queue, and the server's handle on it.

use super::events::RevisionEvents;
use super::history::HistoryError;
use super::hub::Shared;
use super::item::{StreamEnd, WatchItem};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

/// A request to create a watcher.
#[derive(Clone, Debug, Default)]
pub struct NewWatch {
    /// With 0, the stream assigns an id.
    pub watch_id: i64,
    /// The key, as in etcd's request.
    pub key: Bytes,
    /// The range end, as in etcd's request.
    pub range_end: Bytes,
    /// With 0, the watch starts after the current revision.
    pub start_revision: i64,
    /// Filters out put events.
    pub no_put: bool,
    /// Filters out delete events.
    pub no_delete: bool,
    /// Includes each event's previous key-value.
    pub prev_kv: bool,
    /// Allows large responses to be fragmented.
    pub fragment: bool,
    /// Requests periodic progress notifications while there are no events.
    pub progress_notify: bool,
}

/// Reports the end of the replay with which a watcher starts. It runs under the hub's lock, so it must not call the hub.
pub type OnReplayEnd = Box<dyn FnOnce(ReplayEnd) + Send>;

/// How a watcher's first replay went.
#[derive(Clone, Copy, Debug)]
pub struct ReplayEnd {
    /// False if the watcher was canceled first.
    pub caught_up: bool,
    /// Of the keys and values that were queued, without values that are read only when they are sent.
    pub bytes: usize,
}

struct Queued {
    item: WatchItem,
    bytes: usize,
    events: usize,
    values_requested: bool,
}

impl Queued {
    fn new(item: WatchItem, event_bytes: usize) -> Self {
        let bytes = item.overhead_bytes() + event_bytes;
        let events = item.events();
        Self { item, bytes, events, values_requested: false }
    }

    /// Splits off the part that can be sent without reading more values.
    fn take_ready(&mut self) -> Option<Self> {
        let item = self.item.take_ready()?;
        let event_bytes = item.event_bytes();
        let mut ready = Self::new(item, event_bytes);
        // Some of its events may have been charged to another item.
        ready.bytes = ready.bytes.min(self.bytes);
        self.bytes -= ready.bytes;
        self.events -= ready.events;
        self.values_requested = false;
        Some(ready)
    }
}

#[derive(Default)]
struct Queue {
    items: VecDeque<Queued>,
    bytes: usize,
    events: usize,
    waker: Option<Waker>,
    end: Option<StreamEnd>,
    /// Whether watchers are waiting for the queue to drain to half.
    parked: bool,
}

/// A stream's queue: filled under the hub's lock, drained without it.
pub(super) struct StreamQueue {
    queue: Mutex<Queue>,
    bytes_max: usize,
}

/// The queue, locked for several appends.
pub(super) struct Appender<'a> {
    queue: parking_lot::MutexGuard<'a, Queue>,
    bytes_max: usize,
}

impl Appender<'_> {
    /// Whether `bytes` more would fit within the limit. Anything fits in an empty queue.
    pub(super) fn fits(&self, bytes: usize) -> bool {
        self.queue.items.is_empty() || self.queue.bytes.saturating_add(bytes) <= self.bytes_max
    }

    pub(super) fn is_over_half_full(&self) -> bool {
        self.queue.bytes > self.bytes_max / 2
    }

    pub(super) fn push(&mut self, item: WatchItem, event_bytes: usize) {
        let queued = Queued::new(item, event_bytes);
        self.queue.bytes += queued.bytes;
        self.queue.events += queued.events;
        self.queue.items.push_back(queued);
    }

    /// Arranges for the hub to be notified when the queue has space. Returns false if the queue has already drained, as
    /// no notification would follow.
    #[must_use]
    pub(super) fn park(&mut self) -> bool {
        self.queue.parked = !self.queue.items.is_empty();
        self.queue.parked
    }

    pub(super) fn end(&mut self, end: StreamEnd) {
        self.queue.end.get_or_insert(end);
    }

    /// Takes the waker of the task that polls the stream, so that the task is woken at most once per sleep.
    pub(super) fn waker(&mut self) -> Option<Waker> {
        self.queue.waker.take()
    }
}

impl StreamQueue {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { queue: Mutex::default(), bytes_max }
    }

    pub(super) fn append(&self) -> Appender<'_> {
        Appender { queue: self.queue.lock(), bytes_max: self.bytes_max }
    }

    /// The number of queued events.
    pub(super) fn events(&self) -> usize {
        self.queue.lock().events
    }

    /// Completes the value read that the first item waits for: replaces `events` with `resolved`, or fails the stream.
    pub(super) fn resolved(&self, events: &Arc<RevisionEvents>, resolved: Result<Arc<RevisionEvents>, HistoryError>) {
        let mut queue = self.queue.lock();
        let front = queue.items.front_mut().filter(|front| front.item.unready().iter().any(|e| Arc::ptr_eq(e, events)));
        match (front, resolved) {
            (Some(front), Ok(resolved)) => {
                let grown = front.item.resolve(events, &resolved);
                front.bytes += grown;
                queue.bytes += grown;
            }
            (Some(_), Err(error)) => queue.end = queue.end.take().or(Some(StreamEnd::Failed(error))),
            // The result of a duplicate request; the stream has moved on.
            (None, _) => {}
        }
        let waker = queue.waker.take();
        drop(queue);
        waker.into_iter().for_each(Waker::wake);
    }
}

/// The result of a poll, apart from its items.
struct Taken {
    poll: Poll<Result<(), StreamEnd>>,
    unpark: bool,
    /// Events at the head of the queue whose evicted values must be read.
    to_resolve: Vec<Arc<RevisionEvents>>,
}

/// One client's watch stream. Dropping it removes its watchers.
pub struct WatchStream {
    shared: Arc<Shared>,
    queue: Arc<StreamQueue>,
    slot: u32,
}

impl WatchStream {
    pub(super) fn new(shared: Arc<Shared>, queue: Arc<StreamQueue>, slot: u32) -> Self {
        Self { shared, queue, slot }
    }

    /// Creates a watcher. The stream then yields [`WatchItem::Created`] or [`WatchItem::CreateFailed`].
    pub fn create(&self, new: NewWatch) {
        self.shared.create(self.slot, new, None);
    }

    /// Like [`create`](Self::create). `on_end` is not called unless the watcher starts in the past.
    pub fn create_reporting(&self, new: NewWatch, on_end: Option<OnReplayEnd>) {
        self.shared.create(self.slot, new, on_end);
    }

    /// Removes a watcher; an unknown id is ignored.
    pub fn cancel(&self, watch_id: i64) {
        self.shared.cancel(self.slot, watch_id);
    }

    /// Requests a progress notification. It is sent only if every watcher of the stream is up to date.
    pub fn request_progress(&self) {
        self.shared.request_progress(self.slot);
    }

    /// Whether to accept more requests from the client. False while unread responses fill the queue.
    pub fn takes_requests(&self) -> bool {
        let queue = self.queue.queue.lock();
        queue.bytes < self.queue.bytes_max
    }

    /// The size of the stream's queue in bytes.
    pub fn queued_bytes(&self) -> usize {
        self.queue.queue.lock().bytes
    }

    /// Moves at least one item, and up to about `bytes_max` bytes, to `into`. Pending if no item is ready.
    pub fn poll_items(
        &self,
        cx: &mut Context<'_>,
        into: &mut VecDeque<WatchItem>,
        bytes_max: usize,
    ) -> Poll<Result<(), StreamEnd>> {
        let taken = self.take(cx, into, bytes_max);
        if taken.unpark {
            self.shared.unpark(self.slot);
        }
        for events in taken.to_resolve {
            self.shared.resolve_later(events, &self.queue);
        }
        taken.poll
    }

    /// Moves items to `into` until they reach `bytes_max`, or an event's values are evicted. The caller must have the
    /// values of `to_resolve` read, and notify the hub if `unpark` is set.
    fn take(&self, cx: &mut Context<'_>, into: &mut VecDeque<WatchItem>, bytes_max: usize) -> Taken {
        let mut queue = self.queue.queue.lock();
        let mut taken = Taken { poll: Poll::Pending, unpark: false, to_resolve: Vec::new() };
        if let Some(end) = &queue.end {
            taken.poll = Poll::Ready(Err(end.clone()));
            return taken;
        }

        let mut bytes = 0;
        while bytes < bytes_max {
            let Some(front) = queue.items.front_mut() else { break };
            let unready: Vec<_> = front.item.unready().into_iter().cloned().collect();
            let ready = if unready.is_empty() { queue.items.pop_front() } else { front.take_ready() };
            let Some(ready) = ready else {
                if let Some(front) = queue.items.front_mut()
                    && !std::mem::replace(&mut front.values_requested, true)
                {
                    taken.to_resolve = unready;
                }
                break;
            };

            queue.bytes -= ready.bytes;
            queue.events -= ready.events;
            bytes += ready.bytes;
            into.push_back(ready.item);
            taken.poll = Poll::Ready(Ok(()));
        }

        if queue.parked && queue.bytes <= self.queue.bytes_max / 2 {
            queue.parked = false;
            taken.unpark = true;
        }

        if taken.poll.is_pending() && !queue.waker.as_ref().is_some_and(|w| w.will_wake(cx.waker())) {
            queue.waker = Some(cx.waker().clone());
        }

        taken
    }
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        self.shared.close_stream(self.slot);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use netsy_api::ids::Revision;

    #[test]
    fn parking_on_a_drained_queue_is_refused() {
        let queue = StreamQueue::new(100);
        let canceled = || WatchItem::Canceled { watch_id: 1, revision: Revision(2), compacted: None };
        queue.append().push(canceled(), 1_000);
        assert!(!queue.append().fits(1));
        assert!(queue.append().park(), "draining the queue will notify the hub");
        // The queue drains, without the hub's lock, between the `fits` check and `park`.
        let mut drained = queue.queue.lock();
        drained.items.clear();
        drained.bytes = 0;
        drop(drained);
        assert!(!queue.append().park());
        assert!(!queue.queue.lock().parked);
    }
}
