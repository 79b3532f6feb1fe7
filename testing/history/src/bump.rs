//! Removes a revision bump from a history, so that the checks for dense revisions apply to it.

use crate::{History, Op, Outcome, Refusal, Request, Response, WatchContent};
use netsy_api::etcdserverpb::TxnRequest;
use netsy_api::etcdserverpb::compare::TargetUnion;
use netsy_api::etcdserverpb::request_op::Request as OpRequest;
use netsy_api::mvccpb::{Event, KeyValue};

/// A jump of the revision that changed no key and compacted all history, as after a recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bump {
    /// The revision before it.
    pub from: i64,
    /// The revision after it.
    pub to: i64,
}

impl History {
    /// Renumbers the revisions from `bump.to` on to continue at `bump.from`, and allows for the bump's compaction from the time
    /// `not_before`. A response with a skipped revision keeps it, so the check still reports it.
    pub fn remove_bump(&mut self, bump: Bump, not_before: u64) {
        let bumped = self.ops.iter().filter(|op| op.done().is_some_and(|done| done.revision >= bump.to));
        let first_seen = bumped.map(|op| op.returned).min().unwrap_or(u64::MAX);
        for op in &mut self.ops {
            let may_precede = op.invoked <= first_seen || op.request.is_serializable();
            bump.request(&mut op.request, may_precede && op.outcome == Outcome::Refused(Refusal::FutureRevision));
            if let Outcome::Done(done) = &mut op.outcome {
                bump.observed(&mut done.revision);
                bump.shift_response(&mut done.response);
            }
        }
        for record in &mut self.watches {
            record.complete_through.iter_mut().for_each(|revision| bump.observed(revision));
            for session in &mut record.sessions {
                // The bump cancels even a watch that is up to date, which no other compaction may do. A watch that has
                // not passed the bump may receive the revision of a later compaction.
                let mut is_past = session.request.start_revision > bump.to;
                session.messages.retain(|message| match message.told {
                    WatchContent::Cancelled { compact_revision, .. } => {
                        compact_revision < bump.to || is_past && compact_revision > bump.to
                    }
                    WatchContent::Created if session.request.start_revision != 0 => true,
                    _ => {
                        is_past |= message.revision >= bump.to;
                        true
                    }
                });
                let before_start = session.request.start_revision - 1;
                bump.next_event(&mut session.request.start_revision);
                for message in &mut session.messages {
                    // This header repeats the request, whose revision the bump may have skipped.
                    if message.told == WatchContent::Created && message.revision == before_start {
                        message.revision = session.request.start_revision - 1;
                        continue;
                    }
                    bump.observed(&mut message.revision);
                    match &mut message.told {
                        WatchContent::Events { events, .. } => bump.events(events),
                        WatchContent::Cancelled { compact_revision, .. } => bump.observed(compact_revision),
                        WatchContent::Created | WatchContent::Progress => {}
                    }
                }
            }
        }
        for step in &mut self.log.steps {
            bump.observed(&mut step.revision);
            bump.events(&mut step.events);
        }
        let (request, outcome) = (Request::Compact { revision: bump.from + 1 }, Outcome::Unknown);
        self.ops.push(Op { client: u32::MAX, node: 0, session: 0, invoked: not_before, returned: 0, request, outcome });
    }
}

impl Bump {
    fn observed(self, revision: &mut i64) {
        if *revision >= self.to {
            *revision -= self.to - self.from;
        }
    }

    /// A skipped revision is in the future until the bump, and from then on as compacted as `from`.
    fn requested(self, revision: &mut i64, is_future: bool) {
        if is_future {
            return self.next_event(revision);
        }
        *revision = (*revision).min(self.from) + (*revision - self.to).max(0);
    }

    /// A revision from which events are wanted. The bump itself has none.
    fn next_event(self, revision: &mut i64) {
        if *revision > self.from {
            *revision = self.from + (*revision - self.to).max(1);
        }
    }

    fn key_values<'a>(self, kvs: impl IntoIterator<Item = &'a mut KeyValue>) {
        for kv in kvs {
            self.observed(&mut kv.create_revision);
            self.observed(&mut kv.mod_revision);
        }
    }

    fn events(self, events: &mut [Event]) {
        self.key_values(events.iter_mut().flat_map(|event| event.kv.iter_mut().chain(&mut event.prev_kv)));
    }

    fn request(self, request: &mut Request, is_future: bool) {
        match request {
            Request::Range(range) => self.requested(&mut range.revision, is_future),
            Request::Compact { revision } => self.requested(revision, is_future),
            Request::Txn(txn) => self.txn(txn, is_future),
            _ => {}
        }
    }

    fn txn(self, txn: &mut TxnRequest, is_future: bool) {
        for compare in &mut txn.compare {
            if let Some(TargetUnion::ModRevision(revision) | TargetUnion::CreateRevision(revision)) =
                &mut compare.target_union
            {
                self.observed(revision);
            }
        }
        for op in txn.success.iter_mut().chain(&mut txn.failure) {
            match &mut op.request {
                Some(OpRequest::RequestRange(range)) => self.requested(&mut range.revision, is_future),
                Some(OpRequest::RequestTxn(nested)) => self.txn(nested, is_future),
                _ => {}
            }
        }
    }

    fn shift_response(self, response: &mut Response) {
        match response {
            Response::Put { prev } => self.key_values(prev),
            Response::DeleteRange { prevs, .. } => self.key_values(prevs),
            Response::Range(range) => self.key_values(&mut range.kvs),
            Response::Txn { responses, .. } => responses.iter_mut().for_each(|response| self.shift_response(response)),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Done, Log, WatchMessage, WatchRecord, WatchSession, steps};
    use netsy_api::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, WatchCreateRequest, WatchResponse};

    /// One put of a new key at each revision.
    fn history(revisions: [i64; 2]) -> History {
        let mut history = History::default();
        let mut events = Vec::new();
        for (time, revision) in [10, 20].into_iter().zip(revisions) {
            let key = bytes::Bytes::from(format!("k{time}"));
            let request = Request::Put(PutRequest { key: key.clone(), ..PutRequest::default() });
            let outcome = Outcome::Done(Done { revision, response: Response::Put { prev: None } });
            history.ops.push(Op {
                client: 1,
                node: 1,
                session: 1,
                invoked: time,
                returned: time + 1,
                request,
                outcome,
            });
            let kv =
                KeyValue { key, create_revision: revision, mod_revision: revision, version: 1, ..KeyValue::default() };
            events.push(Event { kv: Some(kv), ..Event::default() });
        }
        history.log = Log::new(steps(events));
        history
    }

    #[test]
    fn only_a_watch_before_the_bump_may_be_cancelled_while_it_is_up_to_date() {
        let is_excused = |start_revision, compact_revision| {
            let request = WatchCreateRequest { start_revision, ..WatchCreateRequest::default() };
            let cancelled = WatchResponse { canceled: true, compact_revision, ..WatchResponse::default() };
            let session = WatchSession { node: 1, request, messages: vec![WatchMessage::of(cancelled, 30)] };
            let mut history = history([2, 1001]);
            history.watches.push(WatchRecord { name: "w".into(), sessions: vec![session], complete_through: None });
            history.remove_bump(Bump { from: 2, to: 1000 }, 15);
            history.watches[0].sessions[0].messages.is_empty()
        };
        assert!(is_excused(3, 1000) && is_excused(3, 1001) && is_excused(1000, 1001));
        assert!(!is_excused(1001, 1001));
    }

    #[test]
    fn a_skipped_revision_is_in_the_future_only_before_the_bump() {
        let passes = |revision, invoked| {
            let mut history = history([2, 1001]);
            // A delete of a missing key shows the bump before the next write does.
            let request = Request::DeleteRange(DeleteRangeRequest { key: "k".into(), ..DeleteRangeRequest::default() });
            let outcome =
                Outcome::Done(Done { revision: 1000, response: Response::DeleteRange { deleted: 0, prevs: vec![] } });
            history.ops.push(Op { client: 3, node: 1, session: 1, invoked: 15, returned: 16, request, outcome });
            let request = Request::Range(RangeRequest { key: "k".into(), revision, ..RangeRequest::default() });
            let outcome = Outcome::Refused(Refusal::FutureRevision);
            history.ops.push(Op { client: 2, node: 1, session: 1, invoked, returned: invoked + 1, request, outcome });
            history.remove_bump(Bump { from: 2, to: 1000 }, 15);
            history.check().is_empty()
        };
        assert!(passes(500, 12) && passes(1000, 12));
        assert!(!passes(500, 17) && !passes(2, 12));
    }

    #[test]
    fn only_the_declared_gap_is_accepted() {
        let passes = |revisions, bump: Option<Bump>| {
            let mut history = history(revisions);
            if let Some(bump) = bump {
                history.remove_bump(bump, 15);
            }
            history.check().is_empty()
        };
        let bump = Some(Bump { from: 2, to: 1000 });
        assert!(passes([2, 1001], bump));
        assert!(!passes([2, 1001], None));
        assert!(!passes([2, 1002], bump), "a revision after the bump is missing");
        assert!(!passes([2, 500], bump), "a skipped revision was issued");
    }
}
