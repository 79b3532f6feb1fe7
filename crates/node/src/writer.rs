//! The Primary's part of the log thread: orders all writes, makes them durable here and hands them on.
//!
//! Everything that waits is taken as one batch: evaluated against the newest state, handed to the followers and the
//! uploader, then committed to the local database with one sync. Answers wait at the
//! [`Publisher`](crate::publisher::Publisher) until all they depend on is committed.

use crate::clock::{boot_millis, unix_millis};
use crate::error::{NodeError, Unavailable};
use crate::failpoint;
use crate::log_thread::{LogWork, NotStored};
use crate::primary::Primary;
use crate::publisher::{PendingEvents, Reply, Waiting};
use crate::quota;
use crate::reads::shows_stored;
use crate::shared::{Guarded, ReadEpoch};
use crate::trace::Span;
use netsy_api::ids::{LogIndex, Position, Revision, Term};
use netsy_api::log::{AlarmKind, Entry, Mutation};
use netsy_mvcc::auth::{AuthChange, AuthError, Caller};
use netsy_mvcc::{Evaluated, Outcome, TxnResult, WriteRequest};
use netsy_protocol::engine::Creating;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// What a committed write came to.
#[derive(Clone, Debug, PartialEq)]
pub struct Written {
    /// The result.
    pub outcome: Outcome,
    /// For the response header.
    pub revision: Revision,
    /// The term it was written in.
    pub term: Term,
    /// Whether it changed anything: else it is a read, and answered like one (R9).
    pub(crate) made: bool,
    /// A refusal depends on the log like any other result, and is released the same way.
    refusal: Option<AuthError>,
}

impl Written {
    pub(crate) fn permitted(self) -> Result<Self, AuthError> {
        self.refusal.map_or(Ok(self), Err)
    }
}

/// What a caller proposes.
pub(crate) enum Change {
    Write(WriteRequest),
    Auth(Box<AuthChange>),
}

impl Change {
    /// Measures a write; auth changes count as nothing.
    pub(crate) fn bytes(&self, measure: fn(&WriteRequest) -> u64) -> u64 {
        match self {
            Self::Write(request) => measure(request),
            Self::Auth(_) => 0,
        }
    }
}

/// A change on its way to the log thread.
pub(crate) struct Proposal {
    pub(crate) caller: Caller,
    pub(crate) change: Change,
}

/// An answer on its way to the request.
pub(crate) struct Answer {
    pub(crate) written: Written,
    /// Where it shows values that are to be fetched: keeps their rows.
    pub(crate) epoch: Option<ReadEpoch>,
}

/// Requests evaluated into one local commit.
pub(crate) const BATCH_REQUESTS_MAX: usize = 1024;
/// Bytes of keys and values in one local commit, checked after each request.
pub(crate) const BATCH_BYTES_MAX: usize = 4 << 20;
/// Requests evaluated before the state's lock is given to readers for a moment.
const LOCKED_REQUESTS_MAX: usize = 64;
/// Requests that wait while a hand-over or a stop is under way; more are refused.
const PAUSED_REQUESTS_MAX: usize = 16_384;
/// What an entry costs beside its keys and values.
pub(crate) const ENTRY_OVERHEAD_BYTES: usize = 64;

#[derive(Default)]
struct Batch {
    entries: Vec<(Position, Arc<Entry>)>,
    waiting: Vec<Waiting>,
    events: Vec<PendingEvents>,
    bytes: usize,
    /// Of the writes that made entries, those that are traced.
    traced: Vec<Span>,
}

impl LogWork {
    pub(crate) fn batch(&mut self, requests: &mut Vec<(Proposal, Reply)>) -> Result<(), NotStored> {
        if requests.is_empty() {
            return Ok(());
        }
        let creating = |primary: &Primary| self.node.ask_engine(|engine, _| engine.may_create(primary.term));
        let primary = match self.leading.clone().map(|primary| (creating(&primary), primary)) {
            Some((Creating::Yes, primary)) => primary,
            // They wait: either this node goes on, or it steps down.
            Some((Creating::Paused, _)) => {
                self.node.driver.paused.store(true, Ordering::Release);
                for (_, reply) in requests.drain(PAUSED_REQUESTS_MAX.min(requests.len())..) {
                    reply.send(Err(Unavailable::TooManyRequests.into()));
                }
                return Ok(());
            }
            Some((Creating::No, _)) | None => {
                // Nobody is held up any more.
                self.node.driver.paused.store(false, Ordering::Release);
                for (_, reply) in requests.drain(..) {
                    // Nothing was done for it: whoever asked may ask the Primary.
                    reply.send(Err(Unavailable::NotPrimary.into()));
                }
                return Ok(());
            }
        };
        self.node.driver.paused.store(false, Ordering::Release);
        let mut waiting_bytes: u64 =
            requests.iter().map(|(request, _)| request.change.bytes(quota::request_bytes)).sum();
        let mut requests = requests.drain(..).peekable();
        while requests.peek().is_some() {
            let mut batch = Batch::default();
            // Nothing is refused by an estimate alone.
            if self.is_full(waiting_bytes) {
                self.measure();
            }
            if let Some(to) = self.revision_bump.take() {
                self.bump_revision(&primary, &mut batch, to);
            }
            while batch.bytes < BATCH_BYTES_MAX && requests.peek().is_some() {
                let mut store = self.node.store.write();
                for (request, reply) in requests.by_ref().take(LOCKED_REQUESTS_MAX) {
                    if !reply.begin() {
                        continue; // Nothing was done for it.
                    }
                    waiting_bytes = waiting_bytes.saturating_sub(request.change.bytes(quota::request_bytes));
                    let answer = self.evaluate(&primary, &mut batch, &mut store, request).map(|written| {
                        let epoch = shows_stored(&written.outcome).then(|| store.epoch());
                        Answer { written, epoch }
                    });
                    if let (Some(span), Ok(Answer { written, .. })) = (&reply.span, &answer)
                        && written.made
                    {
                        let index = ("netsy.index", (store.last_index().0 as i64).into());
                        span.event("evaluated", [index, ("netsy.revision", written.revision.0.into())]);
                        batch.traced.push(span.clone());
                    }
                    batch.waiting.push(Waiting { index: store.last_index(), reply, answer });
                    if batch.bytes >= BATCH_BYTES_MAX {
                        break;
                    }
                }
            }
            self.finish(&primary, batch)?;
        }
        Ok(())
    }

    fn bump_revision(&self, primary: &Primary, batch: &mut Batch, to: Revision) {
        let applied = crate::revision_bump::apply(&mut self.node.store.write(), primary.term, to);
        match applied {
            Ok((position, entry)) => {
                self.node.compactions.push(entry.index, to);
                batch.entries.push((position, entry));
            }
            Err(why) => self.node.halt(why),
        }
    }

    /// Authorizes and evaluates one proposal, and adds its entry to the batch.
    fn evaluate(
        &self,
        primary: &Primary,
        batch: &mut Batch,
        store: &mut Guarded,
        Proposal { caller, change }: Proposal,
    ) -> Result<Written, NodeError> {
        let evaluated = match change {
            Change::Auth(change) => store.evaluate_auth(primary.term, unix_millis(), &caller, &change),
            Change::Write(mut request) => match store.authorize(&caller, &request) {
                Err(refusal) => Err(refusal),
                Ok(()) => {
                    let bytes = quota::request_bytes(&request);
                    if bytes > 0 && self.is_full(bytes) {
                        self.raise_nospace(primary, batch, store);
                    }
                    if let WriteRequest::LeaseGrant { now_ms, .. } = &mut request {
                        *now_ms = boot_millis();
                    }
                    Ok(store.evaluate(primary.term, unix_millis(), &request, &self.values())?)
                }
            },
        };
        Ok(match evaluated {
            Ok(evaluated) => self.take(primary, batch, evaluated),
            Err(refusal) => Written {
                outcome: Outcome::Txn(TxnResult::default()),
                revision: store.head_revision(),
                term: primary.term,
                made: false,
                refusal: Some(refusal),
            },
        })
    }

    fn finish(&mut self, primary: &Primary, batch: Batch) -> Result<(), NotStored> {
        failpoint::hit("write.evaluated");
        let Batch { entries, waiting, events, traced, .. } = batch;
        let last = entries.last().map(|(first, entry)| (entry.index, end_position(*first, entry)));
        let Some((last_index, last_position)) = last else {
            primary.publisher.enqueue(waiting, events);
            return Ok(());
        };
        let term = primary.term;
        let Ok(seq) = self.node.engine(|engine, now| engine.appended(now, term, last_index)) else {
            self.drop_batch(&entries, waiting);
            return Ok(());
        };
        primary.publisher.enqueue(waiting, events);
        // To the followers while the own sync is running.
        primary.entries_made(&entries);
        failpoint::hit("write.handed-to-uploader");
        // A promise that was asked for before becomes durable before (R2).
        self.locals(Some(seq))?;
        failpoint::hit("write.before-local-commit");
        let count = entries.len() as i64;
        let commit = |span: &Span| span.part("local commit", [("netsy.entries", count.into())]);
        let commits: Vec<Span> = traced.iter().map(commit).collect();
        self.commit(&entries)?;
        drop(commits);
        failpoint::hit("write.after-local-commit");
        self.node.store.write().written_through(last_position);
        self.changed();
        self.node.local_done(seq);
        Ok(())
    }

    /// R2: this process may create no entry any more. Nothing of the batch was stored, nor seen by anybody.
    fn drop_batch(&self, entries: &[(Position, Arc<Entry>)], waiting: Vec<Waiting>) {
        if let Some((_, first)) = entries.first() {
            let before = LogIndex(first.index.0 - 1);
            let rolled_back = self.node.store.write().rollback(before);
            if let Err(error) = rolled_back {
                self.node.halt(error.to_string());
            }
            self.node.compactions.roll_back(before);
            // Nothing of it is on its way into the database any more.
            self.node.metrics.usage.commit();
        }
        for w in waiting {
            w.reply.send(Err(Unavailable::NotPrimary.into()));
        }
    }

    fn take(&self, primary: &Primary, batch: &mut Batch, evaluated: Evaluated) -> Written {
        let Evaluated { entry, first_position, outcome, events, revision } = evaluated;
        let made = entry.is_some();
        if let Some(entry) = entry {
            tell_alarm(&entry);
            self.node.metrics.lease(&outcome);
            batch.bytes += entry.payload_bytes() + ENTRY_OVERHEAD_BYTES;
            self.node.metrics.usage.accept(quota::entry_bytes(&entry));
            if let [.., Mutation::Compact { revision }] = entry.mutations[..] {
                self.node.compactions.push(entry.index, revision);
            }
            if !events.is_empty() {
                batch.events.push(PendingEvents { index: entry.index, events });
            }
            batch.entries.push((first_position, entry));
        }
        Written { outcome, revision, term: primary.term, made, refusal: None }
    }

    /// Whether the database would reach its limit with so much more.
    fn is_full(&self, bytes: u64) -> bool {
        self.node.metrics.usage.bytes().saturating_add(bytes) >= self.node.config.db_bytes_max
    }

    /// Asks the database how much of it is in use.
    pub(crate) fn measure(&self) {
        let measuring = self.node.metrics.usage.begin();
        match self.node.readers.in_use_bytes() {
            Ok(in_use) => self.node.metrics.usage.measured(measuring, in_use),
            // The estimate stays, which errs on the safe side.
            Err(error) => tracing::warn!(
                event = "database_size_unreadable",
                %error,
                "the size of the local database could not be read"
            ),
        }
    }

    /// The quota rule (etcd.md 2.8): a request that would reach the limit raises the alarm, by which the state machine
    /// refuses it and all that add data until the alarm is cleared.
    fn raise_nospace(&self, primary: &Primary, batch: &mut Batch, store: &mut Guarded) {
        if store.head_alarms().iter().any(|(_, kind)| *kind == AlarmKind::NoSpace) {
            return;
        }
        tracing::error!(
            event = "nospace_raised",
            used = self.node.metrics.usage.bytes(),
            limit = self.node.config.db_bytes_max,
            "database space exceeded: NOSPACE alarm raised; compact, or raise limits.db_bytes_max, then disarm the alarm"
        );
        let member_id = self.node.identity.member_id();
        let request = WriteRequest::Alarm { member_id, alarm: AlarmKind::NoSpace, active: true };
        match store.evaluate(primary.term, unix_millis(), &request, &self.values()) {
            Ok(evaluated) => {
                self.take(primary, batch, evaluated);
            }
            Err(error) => tracing::error!(
                event = "nospace_not_raised",
                %error,
                "the NOSPACE alarm could not be raised"
            ),
        }
    }
}

/// An alarm stops writes of all clients, whoever raised it: without a line here nobody would see why.
fn tell_alarm(entry: &Entry) {
    // Its entry holds nothing else.
    let Some(Mutation::Alarm { member_id, alarm, active }) = entry.mutations.first() else { return };
    let alarm = match alarm {
        AlarmKind::NoSpace => "NOSPACE",
        AlarmKind::Corrupt => "CORRUPT",
    };
    if *active {
        tracing::warn!(
            event = "alarm_raised",
            alarm,
            member = *member_id,
            "an alarm is raised: it refuses writes (NOSPACE those that add data, CORRUPT all) until it is disarmed"
        );
    } else {
        tracing::info!(event = "alarm_cleared", alarm, member = *member_id, "an alarm is disarmed");
    }
}

fn end_position(first: Position, entry: &Entry) -> Position {
    Position(first.0 + entry.mutations.len() as u64 - 1)
}
