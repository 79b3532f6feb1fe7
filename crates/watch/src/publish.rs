//! Routes committed revisions to the queues of the streams that watch them.

use super::events::{CommittedEvents, RevisionEvents, Selection};
use super::item::{Deliveries, Delivery, WatchItem};
use super::state::{Pending, Phase, State};
use netsy_api::ids::Revision;
use std::sync::Arc;
use std::task::Waker;

impl State {
    /// Publishes one revision. Deliveries accumulate in each stream's `pending` until [`flush`](Self::flush).
    pub(super) fn publish_one(&mut self, committed: CommittedEvents, wakers: &mut Vec<Waker>) {
        let revision = committed.revision;
        if revision <= self.published {
            tracing::error!(
                event = "revision_published_twice",
                revision = revision.0,
                published = self.published.0,
                "a revision was published twice: ignored"
            );
            return;
        }

        // After a gap, the watchers that want the missing revisions become unsynced, and get them from replay.
        if revision != self.published.next() {
            self.skip_to(Revision(revision.0 - 1), wakers);
        }
        self.published = revision;

        if self.watcher_count == 0 {
            // `recent` was cleared when the last watcher was removed.
            return;
        }

        let committed = Arc::new(committed);
        self.recent.push(committed.clone());

        self.publish_count += 1;
        let this_publish = self.publish_count;
        let Self { matcher, watchers, streams, pending_streams, events_total, .. } = self;
        let mut shared_events: Option<Arc<RevisionEvents>> = None;

        for (event_index, event) in (0..).zip(&committed.events) {
            matcher.for_each_match(&event.kv.key, |at| {
                let Some(watcher) = watchers.get_mut(at as usize).and_then(Option::as_mut) else { return };
                if revision < watcher.first || !watcher.wanted.includes(event.kind) {
                    return;
                }
                let Some(stream) = streams.get_mut(watcher.stream as usize).and_then(Option::as_mut) else { return };
                *events_total += 1;

                // A stream gets one `Pending` for each revision, with one delivery for each of its watchers.
                let of_revision = stream.pending.last_mut().filter(|p| p.events.revision() == revision);
                if watcher.last_publish == this_publish {
                    if let Some(pending) = of_revision {
                        pending.deliveries.as_mut_slice()[watcher.delivery_index as usize].selection.push(event_index);
                    }
                    return;
                }

                watcher.last_publish = this_publish;
                watcher.idle = false;
                let delivery = Delivery {
                    watch_id: watcher.id,
                    prev_kv: watcher.prev_kv,
                    fragment: watcher.fragment,
                    selection: Selection::one(event_index),
                };

                match of_revision {
                    Some(pending) => {
                        watcher.delivery_index = pending.deliveries.as_slice().len() as u32;
                        pending.deliveries.push(delivery);
                    }
                    None => {
                        watcher.delivery_index = 0;
                        let events =
                            shared_events.get_or_insert_with(|| Arc::new(RevisionEvents::new(committed.clone())));
                        if stream.pending.is_empty() {
                            pending_streams.push(watcher.stream);
                        }
                        stream.pending.push(Pending { events: events.clone(), deliveries: Deliveries::One(delivery) });
                    }
                }
            });
        }
    }

    /// Appends the pending deliveries to the streams' queues. Watchers whose events do not fit become unsynced.
    pub(super) fn flush(&mut self, wakers: &mut Vec<Waker>) {
        let mut pending_streams = std::mem::take(&mut self.pending_streams);
        let mut overflowed: Vec<(u32, Revision)> = Vec::new();
        for &slot in &pending_streams {
            let Some(stream) = self.streams.get_mut(slot as usize).and_then(Option::as_mut) else { continue };
            let mut queue = stream.queue.append();
            let mut is_full = false;
            for pending in stream.pending.drain(..) {
                let revision = pending.events.revision();
                let event_bytes = pending.events.bytes();
                let item = WatchItem::Live { events: pending.events, deliveries: pending.deliveries };
                is_full = is_full || !queue.fits(item.overhead_bytes() + event_bytes);
                if !is_full {
                    queue.push(item, event_bytes);
                } else if let WatchItem::Live { deliveries, .. } = item {
                    let ids = deliveries.as_slice().iter().map(|d| d.watch_id);
                    overflowed.extend(ids.filter_map(|id| stream.ids.get(&id)).map(|&at| (at, revision)));
                }
            }
            wakers.extend(queue.waker());
        }

        // W3: a watcher resumes at the first revision that did not fit. Its revisions are ascending, so the later ones find
        // it unsynced.
        for (at, revision) in overflowed {
            if self.is_synced(at) {
                self.park(at, revision);
            }
        }

        pending_streams.clear();
        self.pending_streams = pending_streams;
    }

    /// Skips the unpublished revisions through `to`. Watchers that want them become unsynced (W3).
    pub(super) fn skip_to(&mut self, to: Revision, wakers: &mut Vec<Waker>) {
        // Pending deliveries are older, so they go first.
        self.flush(wakers);
        let from = self.published.next();
        self.recent.clear();
        self.published = self.published.max(to);
        for at in 0..self.watchers.len() as u32 {
            let Some(watcher) = &self.watchers[at as usize] else { continue };
            let next = watcher.first.max(from);
            if watcher.phase == Phase::Synced && next <= to {
                self.wait_for_replay(at, next, None);
            }
        }
    }
}
