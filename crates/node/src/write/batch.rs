//! Group commit on the Primary.
//!
//! Waiting proposals form one batch. It is evaluated against the newest state, passed to the replicas and the uploader, and
//! committed locally with one sync. Responses wait in the publisher until everything that they depend on is committed.

use crate::apply::history::has_stored_values;
use crate::apply::store::LockedStore;
use crate::error::{NodeError, Unavailable};
use crate::host::clock::{boot_millis, unix_millis};
use crate::host::failpoint;
use crate::log::entries::entry_cost;
use crate::telemetry::alarm_causes::Cause;
use crate::telemetry::quota;
use crate::telemetry::trace::Span;
use crate::write::primary::Primary;
use crate::write::proposal::{Change, Proposal, Responder, Response, Written};
use crate::write::publisher::{PendingEvents, PendingResponse};
use crate::write::rules;
use crate::write::worker::{LogWorker, NotStored, sending_if};
use netsy_api::ids::{LogIndex, Position, Revision, Term};
use netsy_api::log::{AlarmKind, Entry, Mutation, Record};
use netsy_api::writer::Writer;
use netsy_mvcc::auth::RecordFormat;
use netsy_mvcc::mirror::{Mirror, Step};
use netsy_mvcc::plan::Plan;
use netsy_mvcc::{Applied, Evaluated, Outcome, TxnResult, WriteRequest};
use netsy_objects::feature_level::FeatureLevel;
use netsy_protocol::engine::Creating;
use netsy_runtime::simulation::{self, Work};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::time::Instant;

/// Requests evaluated into one local commit.
pub(super) const BATCH_REQUESTS_MAX: usize = 1024;
/// Bytes of keys and values in one local commit, checked after each request.
pub(super) const BATCH_BYTES_MAX: usize = 4 << 20;
/// Requests evaluated before the store's lock is released for readers.
const LOCKED_REQUESTS_MAX: usize = 64;
/// Requests that may wait during a leadership transfer or a stop; more are rejected.
const PAUSED_REQUESTS_MAX: usize = 16_384;
/// The lowest level at which each grant is a system record of its own.
const GRANT_RECORDS: FeatureLevel = FeatureLevel(3);
/// The lowest level at which the log names who changed keys.
const WRITERS: FeatureLevel = FeatureLevel(4);

#[derive(Default)]
struct Batch {
    entries: Vec<(Position, Arc<Entry>)>,
    waiting: Vec<PendingResponse>,
    events: Vec<PendingEvents>,
    bytes: usize,
    enforces_quota: bool,
    /// Spans of the traced writes that created entries.
    traced: Vec<Span>,
}

impl LogWorker {
    pub(super) async fn batch(&mut self, requests: &mut Vec<(Proposal, Responder)>) -> Result<(), NotStored> {
        if requests.is_empty() {
            return Ok(());
        }
        let creating = |primary: &Primary| self.driver.may_create(primary.term);
        let primary = match self.progress.leading.clone().map(|primary| (creating(&primary), primary)) {
            Some((Creating::Yes, primary)) => primary,
            // The requests wait until this node resumes or steps down.
            Some((Creating::Paused, _)) => {
                self.handle.paused.store(true, Ordering::Release);
                for (_, reply) in requests.drain(PAUSED_REQUESTS_MAX.min(requests.len())..) {
                    reply.send(Err(Unavailable::TooManyRequests.into()));
                }
                return Ok(());
            }
            Some((Creating::No, _)) | None => {
                self.handle.paused.store(false, Ordering::Release);
                for (_, reply) in requests.drain(..) {
                    // The request was not evaluated, so the caller may forward it to the Primary.
                    reply.send(Err(Unavailable::NotPrimary.into()));
                }
                return Ok(());
            }
        };
        self.handle.paused.store(false, Ordering::Release);
        let mut waiting_bytes: u64 =
            requests.iter().map(|(request, _)| request.change.bytes(quota::request_bytes)).sum();
        let mut requests = requests.drain(..).peekable();
        while requests.peek().is_some() {
            // Read before measuring, so that the measurement leaves out all released rows.
            let mut batch = Batch { enforces_quota: self.metrics.usage.knows_released(), ..Batch::default() };
            // Never reject a write on an estimate alone.
            if self.is_full(waiting_bytes) {
                self.measure();
            }
            if let Some(to) = self.progress.revision_bump.take() {
                self.bump_revision(&primary, &mut batch, to);
            }
            while batch.bytes < BATCH_BYTES_MAX && requests.peek().is_some() {
                let began = Instant::now();
                let mut store = self.state.store.write();
                for (request, reply) in requests.by_ref().take(LOCKED_REQUESTS_MAX) {
                    if !reply.begin() {
                        continue; // Cancelled before evaluation.
                    }
                    waiting_bytes = waiting_bytes.saturating_sub(request.change.bytes(quota::request_bytes));
                    let result = self.evaluate(&primary, &mut batch, &mut store, request).map(|written| {
                        let epoch = has_stored_values(&written.outcome).then(|| store.epoch());
                        Response { written, epoch }
                    });
                    if let (Some(span), Ok(Response { written, .. })) = (&reply.span, &result)
                        && written.created_entry
                    {
                        let index = ("netsy.index", (store.last_index().0 as i64).into());
                        span.event("evaluated", [index, ("netsy.revision", written.revision.0.into())]);
                        batch.traced.push(span.clone());
                    }
                    batch.waiting.push(PendingResponse { index: store.last_index(), reply, result });
                    if batch.bytes >= BATCH_BYTES_MAX {
                        break;
                    }
                }
                drop(store);
                self.metrics.etcd.applied(began.elapsed());
            }
            self.finish(&primary, batch).await?;
        }
        Ok(())
    }

    fn bump_revision(&self, primary: &Primary, batch: &mut Batch, to: Revision) {
        let applied = super::revision_bump::apply(&mut self.state.store.write(), primary.term, to);
        match applied {
            Ok((position, entry)) => {
                self.state.compactions.push(entry.index, to);
                batch.entries.push((position, entry));
            }
            Err(error) => self.driver.halt(format!("cannot bump the revision: {error}")),
        }
    }

    /// Authorizes and evaluates one proposal, and adds its entry to the batch.
    fn evaluate(
        &self,
        primary: &Primary,
        batch: &mut Batch,
        store: &mut LockedStore,
        Proposal { caller, writer, change }: Proposal,
    ) -> Result<Written, NodeError> {
        let evaluated = match change {
            Change::NoOp => Ok(append_records(store, primary.term, vec![Record::NO_OP.into()])?),
            Change::Members(expected, _) if *store.head_members() != *expected => {
                return Err(NodeError::Storage("another change of the member list is in progress".to_owned()));
            }
            Change::Members(_, records) => Ok(append_records(store, primary.term, records)?),
            Change::Mirror(term, steps) if term == primary.term => return self.mirror(primary, batch, store, steps),
            Change::Mirror(..) => return Err(Unavailable::NotPrimary.into()),
            // The request raced with the start of a migration. Its caller tries again, and then finds that.
            _ if store.is_migrating() && !matches!(change, Change::Write(WriteRequest::Alarm { .. })) => {
                return Err(Unavailable::NotPrimary.into());
            }
            Change::Plan(plan) => match store.authorize_plan(&caller, &plan.request.writes) {
                Err(refusal) => Err(refusal),
                Ok(()) => return self.plan(primary, batch, store, &writer, &plan),
            },
            Change::Auth(change) => {
                let has_grant_records = self.registry.store.feature_level() >= GRANT_RECORDS;
                let format = if has_grant_records { RecordFormat::PerGrant } else { RecordFormat::Inline };
                store.evaluate_auth_as(primary.term, unix_millis(), &caller, &change, format)
            }
            Change::Write(mut request) => match store.authorize(&caller, &request) {
                Err(refusal) => Err(refusal),
                Ok(()) => {
                    let bytes = quota::request_bytes(&request);
                    if bytes > 0 && batch.enforces_quota && self.is_full(bytes) {
                        self.raise_nospace(primary, batch, store);
                    }
                    if let WriteRequest::LeaseGrant { now_ms, .. } = &mut request {
                        *now_ms = boot_millis();
                    }
                    // An earlier Primary may have known of the level before this node does.
                    let has_writers = store.has_writer() || self.registry.store.feature_level() >= WRITERS;
                    let writer = match &request {
                        _ if !has_writers => Writer::Unknown,
                        WriteRequest::LeaseExpire { id, .. } => Writer::Expiry(*id),
                        _ => writer,
                    };
                    let evaluated = self.with_overdraft(store, &request, |store| {
                        store.evaluate_by(&writer, primary.term, unix_millis(), &request, &self.values())
                    })?;
                    self.metrics.etcd.operations.evaluated(&request, &evaluated);
                    if let WriteRequest::Alarm { member_id, alarm: AlarmKind::NoSpace, active: true } = request {
                        self.metrics.alarm_causes.record(store, member_id, Cause::Request);
                    }
                    Ok(evaluated)
                }
            },
        };
        Ok(match evaluated {
            Ok(evaluated) => self.take(primary, batch, evaluated),
            Err(refusal) => Written {
                outcome: Outcome::Txn(TxnResult::default()),
                revision: store.head_revision(),
                term: primary.term,
                created_entry: false,
                refusal: Some(refusal),
                conflicts: Box::default(),
            },
        })
    }

    /// A plan that does not fit is refused without an alarm, which would stop the writes that still fit.
    fn plan(
        &self,
        primary: &Primary,
        batch: &mut Batch,
        store: &mut LockedStore,
        writer: &Writer,
        plan: &Plan,
    ) -> Result<Written, NodeError> {
        let bytes = quota::plan_bytes(plan.request.writes.iter().filter(|write| !write.delete));
        if bytes > 0 && batch.enforces_quota && self.is_full(bytes) {
            return Err(netsy_mvcc::Error::NoSpace.into());
        }
        let result = store.evaluate_plan(writer, primary.term, unix_millis(), plan);
        if let Some(put) = store.take_refused_puts().first() {
            self.handle.overdraft.note_refusal(put);
        }
        let (evaluated, conflicts) = result?;
        evaluated.entry.iter().for_each(|entry| self.metrics.etcd.operations.applied(entry));
        Ok(Written { conflicts: conflicts.into(), ..self.take(primary, batch, evaluated) })
    }

    /// The quota does not apply, because etcd has already acknowledged these writes.
    fn mirror(
        &self,
        primary: &Primary,
        batch: &mut Batch,
        store: &mut LockedStore,
        steps: Vec<Step>,
    ) -> Result<Written, NodeError> {
        let (term, before, outcome) = (primary.term, store.last_index(), || Outcome::Txn(TxnResult::default()));
        let appended = &mut |entry: Arc<Entry>, Applied { first_position, events }| {
            let (revision, entry) = (entry.revision, Some(entry));
            self.take(primary, batch, Evaluated { entry, first_position, outcome: outcome(), events, revision });
        };
        let mut mirror = Mirror { store, term, time: unix_millis(), now_ms: boot_millis(), appended };
        steps
            .into_iter()
            .try_for_each(|step| mirror.step(step))
            .map_err(|error| NodeError::Storage(error.to_string()))?;
        let (revision, created_entry) = (store.head_revision(), store.last_index() > before);
        Ok(Written { outcome: outcome(), revision, term, created_entry, refusal: None, conflicts: Box::default() })
    }

    async fn finish(&mut self, primary: &Primary, batch: Batch) -> Result<(), NotStored> {
        failpoint::hit("write.evaluated");
        simulation::delay(Work::Preemption).await;
        let Batch { entries, waiting, events, traced, .. } = batch;
        let last = entries.last().map(|(first, entry)| (entry.index, end_position(*first, entry)));
        let Some((last_index, last_position)) = last else {
            primary.publisher.enqueue(waiting, events);
            return Ok(());
        };
        let term = primary.term;
        let Ok(seq) = self.driver.appended(term, last_index) else {
            self.drop_batch(&entries, waiting);
            return Ok(());
        };
        simulation::delay(Work::Preemption).await;
        primary.publisher.enqueue(waiting, events);
        // Replicate in parallel with the local sync.
        sending_if(self.is_light(&entries), || primary.append(&entries));
        failpoint::hit("write.handed-to-uploader");
        // A promise requested before this batch must be durable before it (R2).
        self.run_local_ops(Some(seq)).await?;
        failpoint::hit("write.before-local-commit");
        let count = entries.len() as i64;
        let commit = |span: &Span| span.child_span("local commit", [("netsy.entries", count.into())]);
        let commits: Vec<Span> = traced.iter().map(commit).collect();
        if let Err(failure) = self.commit(&entries).await {
            return rules::after_failed_commit(failure);
        }
        drop(commits);
        failpoint::hit("write.after-local-commit");
        self.state.store.write().written_through(last_position);
        self.changed();
        sending_if(self.is_light(&entries), || self.report_durable(seq));
        Ok(())
    }

    /// Rolls back a batch because this process may no longer create entries (R2). None of it was stored or observed.
    fn drop_batch(&self, entries: &[(Position, Arc<Entry>)], waiting: Vec<PendingResponse>) {
        if let Some((_, first)) = entries.first() {
            let before = LogIndex(first.index.0 - 1);
            let rolled_back = self.state.store.write().rollback(before);
            if let Err(error) = rolled_back {
                self.driver.halt(error.to_string());
            }
            self.state.compactions.roll_back(before);
            // The batch's bytes are no longer pending.
            self.metrics.usage.commit();
        }
        for w in waiting {
            w.reply.send(Err(Unavailable::NotPrimary.into()));
        }
    }

    fn take(&self, primary: &Primary, batch: &mut Batch, evaluated: Evaluated) -> Written {
        let Evaluated { entry, first_position, outcome, events, revision } = evaluated;
        let created_entry = entry.is_some();
        if let Some(entry) = entry {
            log_alarm(&entry);
            self.metrics.lease(&outcome);
            batch.bytes += entry_cost(&entry);
            self.metrics.usage.accept(quota::entry_bytes(&entry));
            if let [.., Mutation::Compact { revision }] = entry.mutations[..] {
                self.state.compactions.push(entry.index, revision);
            }
            if !events.is_empty() {
                batch.events.push(PendingEvents { index: entry.index, events });
            }
            batch.entries.push((first_position, entry));
        }
        Written { outcome, revision, term: primary.term, created_entry, refusal: None, conflicts: Box::default() }
    }

    /// Whether `bytes` more would bring the database to its quota.
    fn is_full(&self, bytes: u64) -> bool {
        self.metrics.usage.bytes().saturating_add(bytes) >= self.db_bytes_max
    }

    /// Replaces the usage estimate with the database's measured size.
    pub(super) fn measure(&self) {
        let measuring = self.metrics.usage.begin();
        match self.metrics.usage.in_use(&self.local.readers) {
            Ok(in_use) => self.metrics.usage.measured(measuring, in_use.counted),
            // Keep the estimate, which errs on the safe side.
            Err(error) => tracing::warn!(
                event = "database_size_unreadable",
                %error,
                "the size of the local database could not be read"
            ),
        }
    }

    /// As in etcd, a request that would reach the quota raises the NOSPACE alarm. The state machine then rejects it,
    /// and every request that adds data, until the alarm is cleared.
    fn raise_nospace(&self, primary: &Primary, batch: &mut Batch, store: &mut LockedStore) {
        if store.head_alarms().iter().any(|(_, kind)| *kind == AlarmKind::NoSpace) {
            return;
        }
        let member_id = self.registry.identity.member_id();
        let request = WriteRequest::Alarm { member_id, alarm: AlarmKind::NoSpace, active: true };
        match store.evaluate(primary.term, unix_millis(), &request, &self.values()) {
            Ok(evaluated) => {
                self.take(primary, batch, evaluated);
                self.metrics.alarm_causes.record(store, member_id, Cause::Quota(self.metrics.usage.bytes()));
                self.report_nospace();
            }
            Err(error) => tracing::error!(
                event = "nospace_not_raised",
                %error,
                "the NOSPACE alarm could not be raised"
            ),
        }
    }
}

/// Appends an entry of system records that need no evaluation.
fn append_records(store: &mut LockedStore, term: Term, mutations: Vec<Mutation>) -> Result<Evaluated, NodeError> {
    let revision = store.head_revision();
    let entry = Arc::new(Entry { index: store.last_index().next(), term, time: unix_millis(), revision, mutations });
    let applied = store.apply(entry.clone()).map_err(|error| NodeError::Storage(error.to_string()))?;
    let (first_position, outcome) = (applied.first_position, Outcome::Txn(TxnResult::default()));
    Ok(Evaluated { entry: Some(entry), first_position, outcome, events: vec![], revision })
}

/// An alarm blocks the writes of all clients, whoever raised it. Without this log line the cause would be invisible.
fn log_alarm(entry: &Entry) {
    // An alarm is the only mutation in its entry.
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
