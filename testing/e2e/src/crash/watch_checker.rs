//! Checks all streams of one watch against the log, by the rules of [`netsy_history`]. The check repeats after
//! each restart.

use crate::ops;
use netsy_api::etcdserverpb::WatchCreateRequest;
use netsy_api::mvccpb::Event;
use netsy_history::{
    Log, Rules, Step, WatchContent, WatchMessage, WatchRecord, WatchSession, check_against_logs, revision_of,
};

/// One watch of all keys that begin with `prefix`.
#[derive(Clone, Debug)]
pub struct WatchChecker {
    /// A label for reports.
    pub name: String,
    prefix: String,
    delivered: i64,
}

impl WatchChecker {
    /// A watch that must deliver every event after `revision`.
    pub fn new(name: String, prefix: String, revision: i64) -> Self {
        Self { name, prefix, delivered: revision }
    }

    /// The revision after the last one delivered.
    pub fn resume_at(&self) -> i64 {
        self.delivered + 1
    }

    /// The request that resumes the watch.
    pub fn request(&self) -> WatchCreateRequest {
        let watched = match self.prefix.as_str() {
            "" => ops::watch_all(),
            prefix => ops::watch_prefix(prefix),
        };
        WatchCreateRequest { start_revision: self.resume_at(), ..watched }
    }

    /// Checks the events of each response, in arrival order, against a log that covers at least [`Self::resume_at`] to
    /// `head`. With `whole`, every event up to `head` must have arrived.
    pub fn check(&mut self, responses: &[Vec<Event>], log: &[Step], head: i64, whole: bool) -> Vec<String> {
        let steps =
            log.iter().filter(|step| step.revision > self.delivered && step.revision <= head).cloned().collect();
        let log = Log { base_revision: self.delivered, base: Vec::new(), steps };
        let mut messages = vec![WatchMessage { at: 0, revision: self.delivered, told: WatchContent::Created }];
        messages.extend(responses.iter().map(|response| {
            // The state before this part of the log is unknown here, so `prev_kv` is checked with the whole history.
            let events = response.iter().map(|event| Event { prev_kv: None, ..event.clone() }).collect();
            WatchMessage { at: 0, revision: newest(response), told: WatchContent::Events { events, fragment: false } }
        }));
        let session = WatchSession { node: 0, request: self.request(), messages };
        let record =
            WatchRecord { name: self.name.clone(), sessions: vec![session], complete_through: whole.then_some(head) };
        let report = check_against_logs(&[], &[record], &[log], &Rules::default());
        self.delivered = self.delivered_with(responses);
        if whole {
            self.delivered = self.delivered.max(head);
        }
        report.violations().iter().map(ToString::to_string).collect()
    }

    /// Whether every event up to `head` has been delivered, counting the unchecked `responses`.
    pub fn reached(&self, responses: &[Vec<Event>], log: &[Step], head: i64) -> bool {
        let watched = |event: &Event| event.kv.as_ref().is_some_and(|kv| kv.key.starts_with(self.prefix.as_bytes()));
        let last_due = log.iter().rev().find(|step| step.revision <= head && step.events.iter().any(watched));
        self.delivered_with(responses) >= last_due.map_or(0, |step| step.revision)
    }

    fn delivered_with(&self, responses: &[Vec<Event>]) -> i64 {
        responses.iter().map(|events| newest(events)).fold(self.delivered, i64::max)
    }
}

fn newest(events: &[Event]) -> i64 {
    events.iter().map(revision_of).max().unwrap_or(0)
}
