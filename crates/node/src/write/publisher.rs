//! On the Primary, applies committed entries, notifies watches and releases responses, in log order (R8).

use crate::apply::AppliedState;
use crate::error::{NodeError, Unavailable};
use crate::host::failpoint;
use crate::host::observation::Observation;
use crate::telemetry::metrics::WritePath;
use crate::telemetry::trace::Span;
use crate::write::proposal::{Responder, Response};
use crate::write::rules;
use netsy_api::ids::LogIndex;
use netsy_mvcc::Event;
use netsy_runtime::simulation::observe;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;

/// A response that is released once `index`, and so everything that it depends on, is committed.
pub(crate) struct PendingResponse {
    pub(crate) index: LogIndex,
    pub(crate) reply: Responder,
    pub(crate) result: Result<Response, NodeError>,
}

/// Key changes of one entry, for watchers.
pub(crate) struct PendingEvents {
    pub(crate) index: LogIndex,
    pub(crate) events: Vec<Event>,
}

struct State {
    committed: LogIndex,
    waiting: VecDeque<PendingResponse>,
    events: VecDeque<PendingEvents>,
    /// Set once this node may no longer acknowledge writes.
    closed: Option<Unavailable>,
}

/// Holds the responses and watch events of one term until their entries are committed.
pub(crate) struct Publisher {
    state: Mutex<State>,
    applied: Arc<AppliedState>,
}

impl Publisher {
    pub(super) fn new(applied: Arc<AppliedState>) -> Self {
        let state = State { committed: LogIndex(0), waiting: VecDeque::new(), events: VecDeque::new(), closed: None };
        Self { state: Mutex::new(state), applied }
    }

    /// Queues one batch's responses and events, in log order. Responses that wait for nothing are sent immediately.
    pub(super) fn enqueue(&self, waiting: Vec<PendingResponse>, events: Vec<PendingEvents>) {
        let mut state = self.state.lock();
        if let Some(reason) = &state.closed {
            // The term has ended, so this node may acknowledge nothing more.
            let reason = reason.clone();
            drop(state);
            for pending in waiting {
                pending.reply.send(Err(reason.clone().into()));
            }
            return;
        }

        state.events.extend(events);
        let committed = state.committed;
        for pending in waiting {
            let is_next_in_order = state.waiting.is_empty();
            if rules::may_respond(&pending, committed, is_next_in_order) {
                pending.reply.send(pending.result);
            } else {
                state.waiting.push_back(pending);
            }
        }
    }

    /// Applies entries through `committed`. Holds the lock throughout, so that events and responses stay in log order.
    pub(super) fn advance(&self, committed: LogIndex, path: WritePath) {
        let mut state = self.state.lock();
        let term_has_ended = state.closed.is_some();
        let is_already_applied = committed <= state.committed;
        if term_has_ended || is_already_applied {
            return;
        }

        failpoint::hit("write.before-publish");
        observe(|| Observation::Published(committed));
        state.committed = committed;
        let compacted = {
            let mut store = self.applied.store.write();
            store.set_visible(committed);
            store.compact_revision()
        };

        let ready = state.events.partition_point(|pending| pending.index <= committed);
        if ready > 0 {
            let events: Vec<Vec<Event>> = state.events.drain(..ready).map(|pending| pending.events).collect();
            self.applied.hub.publish(events);
        }
        self.applied.publish(committed, compacted);
        failpoint::hit("write.after-publish");

        // Respond last, so that a client can read its write as soon as it has the response.
        while state.waiting.front().is_some_and(|pending| pending.index <= committed) {
            let Some(pending) = state.waiting.pop_front() else { break };
            if let Some(span) = &pending.reply.span {
                span.event("committed", [("netsy.write_path", path.name().into())]);
            }
            pending.reply.send(pending.result);
        }
        failpoint::hit("write.answered");
    }

    /// Fails all pending responses when this node steps down or stops. Clients do not learn the outcome of those
    /// writes.
    pub(super) fn close(&self, reason: Unavailable) {
        let mut state = self.state.lock();
        state.closed.get_or_insert_with(|| reason.clone());
        state.events.clear();
        for pending in state.waiting.drain(..) {
            pending.reply.send(Err(reason.clone().into()));
        }
    }

    /// Spans of the writes that wait for entries up to `index`.
    pub(crate) fn traced(&self, index: LogIndex) -> Vec<Span> {
        let state = self.state.lock();
        let waiting = state.waiting.iter().take_while(|pending| pending.index <= index);
        waiting.filter_map(|pending| pending.reply.span.clone()).collect()
    }

    pub(super) fn committed(&self) -> LogIndex {
        self.state.lock().committed
    }

    /// The number of responses that wait for a commit.
    pub(crate) fn waiting(&self) -> usize {
        self.state.lock().waiting.len()
    }

    /// Starts the term with the log applied through `end`.
    pub(super) fn begin(&self, end: LogIndex) {
        self.state.lock().committed = end;
    }
}
