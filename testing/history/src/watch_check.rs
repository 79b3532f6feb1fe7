//! Checks one watcher against the log for etcd's watch guarantees: ordered, unique, reliable, atomic, resumable and
//! bookmarkable. In netsy, a watcher can also resume after the revision in any header.

use crate::check::Rules;
use crate::log::{Log, Step, revision_of, same_events, steps};
use crate::order::Order;
use crate::refusals::Compactions;
use crate::timeline::{Timeline, within};
use crate::violation::{Kind, Report};
use crate::watch::{WatchContent, WatchMessage, WatchRecord, WatchSession};
use netsy_api::etcdserverpb::WatchCreateRequest;
use netsy_api::etcdserverpb::watch_create_request::FilterType;
use netsy_api::mvccpb::Event;
use netsy_api::mvccpb::event::EventType;

/// The facts that watches are checked against.
pub struct Expected<'a> {
    pub log: &'a Log,
    pub timeline: &'a Timeline,
    pub order: &'a Order,
    pub compactions: &'a Compactions,
    pub rules: &'a Rules,
}

/// Checks one watcher over all its streams.
pub fn check(record: &WatchRecord, truth: &Expected<'_>, report: &mut Report) {
    // The revision up to which everything was delivered; `None` until the first watch is created.
    let mut received: Option<i64> = None;
    for (number, session) in record.sessions.iter().enumerate() {
        let name = format!("{}, stream {number} at node {}", record.name, session.node);
        let start = session.request.start_revision;
        if let Some(received) = received.filter(|received| start == 0 || start > received + 1) {
            report.add(Kind::WatchGap, format!("{name} goes on at {start}, it was told all up to {received}"));
        }
        let first = received.is_none();
        let mut one = Session {
            name,
            session,
            truth,
            report,
            created: false,
            next: start,
            open: None,
            last: 0,
            progress: 0,
            fragments: Vec::new(),
        };
        one.run();
        if one.created || !first {
            // A later stream may start at a revision that was already delivered.
            received = Some((one.next - 1).max(received.unwrap_or(0)));
        }
    }
    let Some(complete_through) = record.complete_through else { return };
    let Some(session) = record.sessions.last() else { return };
    let due = due(truth.log, &session.request, received.unwrap_or(truth.log.base_revision) + 1);
    for missed in due.filter(|step| step.revision <= complete_through) {
        report.add(Kind::WatchGap, format!("{}: revision {} never came", record.name, missed.revision));
    }
}

/// The events that a watch must receive from revision `from` on.
fn due<'a>(log: &'a Log, request: &'a WatchCreateRequest, from: i64) -> impl Iterator<Item = Step> + 'a {
    due_in(&log.steps, request, from)
}

fn due_in<'a>(steps: &'a [Step], request: &'a WatchCreateRequest, from: i64) -> impl Iterator<Item = Step> + 'a {
    let first = steps.partition_point(|step| step.revision < from);
    steps[first..].iter().filter_map(|step| {
        let events: Vec<Event> = step.events.iter().filter(|event| wants(request, event)).cloned().collect();
        (!events.is_empty()).then_some(Step { revision: step.revision, events })
    })
}

fn wants(request: &WatchCreateRequest, event: &Event) -> bool {
    let without = if event.r#type == EventType::Delete as i32 { FilterType::Nodelete } else { FilterType::Noput };
    // An empty key means the smallest possible key.
    let start: &[u8] = if request.key.is_empty() { b"\0" } else { &request.key };
    !request.filters.contains(&(without as i32))
        && event.kv.as_ref().is_some_and(|kv| within(&kv.key, start, &request.range_end))
}

struct Session<'a> {
    name: String,
    session: &'a WatchSession,
    truth: &'a Expected<'a>,
    report: &'a mut Report,
    created: bool,
    /// Every revision below this has been delivered.
    next: i64,
    /// The last revision of the previous response. More events of it would mean a split revision.
    open: Option<i64>,
    /// The highest revision delivered by events or progress notifications.
    last: i64,
    /// The highest revision in a progress notification.
    progress: i64,
    /// The fragments of an incomplete response.
    fragments: Vec<Event>,
}

impl Session<'_> {
    fn violation(&mut self, kind: Kind, text: String) {
        self.report.add(kind, format!("{}: {text}", self.name));
    }

    fn run(&mut self) {
        for message in &self.session.messages {
            if !self.created && !matches!(message.told, WatchContent::Created) {
                self.violation(Kind::WatchOrder, format!("before it was created, this came: {message:?}"));
            }
            let possible = self.truth.order.possible_at(message.at);
            let newest = match &message.told {
                WatchContent::Events { events, .. } => events.iter().map(revision_of).max().unwrap_or(0),
                _ => message.revision,
            };
            if newest > possible {
                let text = format!("was told of revision {newest} when only {possible} was asked for");
                self.violation(Kind::FromTheFuture, text);
            }
            match &message.told {
                WatchContent::Created => self.created(message),
                WatchContent::Events { events, fragment: true } => self.fragments.extend_from_slice(events),
                WatchContent::Events { events, fragment: false } => {
                    let mut all = std::mem::take(&mut self.fragments);
                    all.extend_from_slice(events);
                    self.events(all, message);
                }
                WatchContent::Progress => self.progress(message.revision),
                WatchContent::Cancelled { compact_revision, reason } => {
                    self.cancelled(*compact_revision, reason, message)
                }
            }
            // A progress notification has its own check.
            if !self.truth.rules.watch_headers_run_ahead && message.told != WatchContent::Progress {
                self.header(message.revision);
            }
        }
    }

    /// A watcher that resumes after `revision` must miss nothing.
    fn header(&mut self, revision: i64) {
        let in_fragments = |at: i64| self.fragments.iter().filter(|event| revision_of(event) == at).count();
        let claimed = self.truth.log.steps.partition_point(|step| step.revision <= revision);
        let missed = due_in(&self.truth.log.steps[..claimed], &self.session.request, self.next)
            .find(|step| in_fragments(step.revision) < step.events.len());
        if let Some(missed) = missed {
            let text = format!("a header has revision {revision}, but revision {} was not sent", missed.revision);
            self.violation(Kind::WatchHeader, text);
        }
    }

    fn created(&mut self, message: &WatchMessage) {
        if self.created {
            self.violation(Kind::WatchOrder, "it was created twice".to_owned());
        }
        self.created = true;
        if self.session.request.start_revision == 0 {
            self.next = message.revision + 1;
        }
    }

    fn events(&mut self, events: Vec<Event>, message: &WatchMessage) {
        if !events.windows(2).all(|two| revision_of(&two[0]) <= revision_of(&two[1])) {
            let revisions: Vec<i64> = events.iter().map(revision_of).collect();
            self.violation(Kind::WatchOrder, format!("an answer has its revisions out of order: {revisions:?}"));
        }
        let newest = events.iter().map(revision_of).max().unwrap_or(0);
        for (number, step) in steps(events).into_iter().enumerate() {
            self.step(step, number == 0, message);
        }
        if message.revision < newest {
            let text = format!("an answer with revision {newest} has the header's {}", message.revision);
            self.violation(Kind::WatchWrong, text);
        }
        self.open = Some(self.last);
    }

    fn step(&mut self, step: Step, first: bool, message: &WatchMessage) {
        let revision = step.revision;
        if revision < self.next {
            let kind = self.classify_repeat(revision, first);
            let text = format!("revision {revision} came when all up to {} had been told", self.next - 1);
            return self.violation(kind, text);
        }
        let truth = self.truth;
        let mut due = due(truth.log, &self.session.request, self.next).peekable();
        while let Some(missed) = due.next_if(|due| due.revision < revision) {
            self.violation(Kind::WatchGap, format!("revision {} was left out, {revision} came", missed.revision));
        }
        match due.peek() {
            Some(expected) if expected.revision == revision => {
                let part = step.events.len() < expected.events.len()
                    && step.events.iter().all(|event| {
                        expected
                            .events
                            .iter()
                            .any(|e| same_events(std::slice::from_ref(e), std::slice::from_ref(event)))
                    });
                if part {
                    let text = format!("of revision {revision} only a part came: {step:?} of {expected:?}");
                    self.violation(Kind::WatchSplit, text);
                } else if !same_events(&expected.events, &step.events) {
                    let text = format!("revision {revision} is {:?}, {:?} was told", expected.events, step.events);
                    self.violation(Kind::WatchWrong, text);
                }
            }
            _ => {
                let text = format!("was told {:?}, which is not in the log for it", step.events);
                self.violation(Kind::WatchWrong, text);
            }
        }
        for event in &step.events {
            self.check_prev_kv(event, message.at);
        }
        self.next = revision + 1;
        self.last = self.last.max(revision);
    }

    fn classify_repeat(&self, revision: i64, first: bool) -> Kind {
        let start = self.session.request.start_revision;
        if self.open == Some(revision) && first {
            Kind::WatchSplit
        } else if start > 0 && revision < start {
            Kind::WatchResume
        } else if self.progress < revision {
            let earlier = self.session.messages.iter().filter(|message| match &message.told {
                WatchContent::Events { events, .. } => events.iter().any(|event| revision_of(event) == revision),
                _ => false,
            });
            if earlier.count() > 1 { Kind::WatchTwice } else { Kind::WatchOrder }
        } else {
            Kind::WatchProgress
        }
    }

    fn check_prev_kv(&mut self, event: &Event, at: u64) {
        let Some(kv) = &event.kv else { return };
        // A put that creates its key has no `prev_kv`, even if the same transaction deleted the key first.
        let creates = event.r#type == EventType::Put as i32 && kv.create_revision == kv.mod_revision;
        let before = self.truth.timeline.at(kv.mod_revision - 1).get(&kv.key).filter(|_| !creates);
        let right = match (&event.prev_kv, before) {
            (None, None) => true,
            (None, Some(_)) => {
                !self.session.request.prev_kv || self.truth.compactions.may_have_reached(kv.mod_revision, at)
            }
            (Some(received), before) => self.session.request.prev_kv && before == Some(received),
        };
        if !right {
            let text = format!("before {kv:?} there was {before:?}, it was told {:?}", event.prev_kv);
            self.violation(Kind::WatchWrong, text);
        }
    }

    fn progress(&mut self, revision: i64) {
        let start = self.session.request.start_revision;
        if revision < self.last || revision + 1 < start {
            let text = format!("progress {revision} after {} and a start at {start}", self.last);
            return self.violation(Kind::WatchProgress, text);
        }
        let truth = self.truth;
        for missed in due(truth.log, &self.session.request, self.next).take_while(|due| due.revision <= revision) {
            let text = format!("progress {revision} came before revision {}", missed.revision);
            self.violation(Kind::WatchProgress, text);
        }
        if !self.fragments.is_empty() {
            self.violation(Kind::WatchProgress, "progress came between the parts of an answer".to_owned());
        }
        self.last = revision;
        self.progress = revision;
        self.next = self.next.max(revision + 1);
    }

    fn cancelled(&mut self, compact_revision: i64, reason: &str, message: &WatchMessage) {
        if compact_revision == 0 {
            return self.violation(Kind::WatchResume, format!("the server ended it: {reason:?}"));
        }
        if compact_revision <= self.next || !self.truth.compactions.may_have_reached(compact_revision, message.at) {
            let text = format!("ended as compacted at {compact_revision}, {} was to come next", self.next);
            return self.violation(Kind::WatchResume, text);
        }
        // A watch that has received nothing may have started below the compaction.
        let in_flight = self.next > self.session.request.start_revision;
        if in_flight && !self.truth.compactions.may_have_overtaken(self.next, message.at) {
            let text = format!("overtaken by the server's own compaction at {compact_revision}, {} was due", self.next);
            self.violation(Kind::WatchResume, text);
        }
    }
}
