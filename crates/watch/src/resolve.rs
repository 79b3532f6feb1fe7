//! Reads evicted values for the events that wait in the streams' queues.

use super::events::RevisionEvents;
use super::history::HistoryError;
use super::hub::Shared;
use netsy_api::ids::Position;
use netsy_runtime::Signal;
use netsy_runtime::simulation::{self, Work};
use parking_lot::Mutex;
use std::sync::Arc;

/// The most revisions whose values are read together.
const RESOLVE_EVENTS_MAX: usize = 256;

#[derive(Default)]
struct Inbox {
    /// Bounded by the events at the heads of the streams' queues.
    waiting: Vec<Arc<RevisionEvents>>,
    stopped: bool,
}

/// The queue of events whose values must be read.
#[derive(Default)]
pub(super) struct Resolver {
    inbox: Mutex<Inbox>,
    ready: Signal,
}

impl Resolver {
    pub(super) fn push(&self, events: Arc<RevisionEvents>) {
        self.inbox.lock().waiting.push(events);
        self.ready.raise();
    }

    pub(super) fn stop(&self) {
        self.inbox.lock().stopped = true;
        self.ready.raise();
    }

    fn take(&self) -> Vec<Arc<RevisionEvents>> {
        let mut inbox = self.inbox.lock();
        let some = inbox.waiting.len().min(RESOLVE_EVENTS_MAX);
        inbox.waiting.drain(..some).collect()
    }

    /// Whether there is work, or `None` once the hub has stopped.
    fn has_work(&self) -> Option<bool> {
        let inbox = self.inbox.lock();
        (!inbox.stopped).then_some(!inbox.waiting.is_empty())
    }
}

impl Shared {
    /// Reads the values for one batch of waiting events. Returns false if none were waiting.
    pub(super) fn resolve_round(&self) -> bool {
        let batch = self.resolver.take();
        let value_counts = batch.iter().map(|events| events.stored().count());
        let positions: Vec<Position> = batch.iter().flat_map(|events| events.stored()).collect();
        let read = match self.history.values(&positions) {
            Ok(values) if values.len() != positions.len() => {
                Err(HistoryError(format!("read {} values, expected {}", values.len(), positions.len())))
            }
            other => other,
        };

        if let Err(error) = &read {
            tracing::error!(
                event = "watch_values_unreadable",
                %error,
                "cannot read values for watchers; closing their streams"
            );
        }

        let mut read = read.map(|values| values.into_iter());
        for (events, count) in batch.iter().zip(value_counts) {
            let values = match &mut read {
                Ok(values) => Ok(values.by_ref().take(count).collect()),
                Err(error) => Err(error.clone()),
            };
            // Passes the values, or the error, to the streams that wait for these events.
            events.resolve(values);
        }

        !batch.is_empty()
    }

    pub(super) async fn run_resolver(self: Arc<Self>) {
        while let Some(has_work) = self.resolver.has_work() {
            if has_work {
                simulation::delay(Work::Blocking).await;
                self.resolve_round();
            } else {
                self.resolver.ready.wait(None).await;
            }
        }
    }
}
