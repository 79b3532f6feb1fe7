//! Group commit on the Primary.
//!
//! Waiting proposals form one batch. It is evaluated against the newest state, passed to the replicas and the uploader, and
//! queued for the local database. Responses wait in the publisher until everything that they depend on is committed.

use crate::apply::history::has_stored_values;
use crate::apply::store::LockedStore;
use crate::error::{NodeError, Unavailable};
use crate::host::clock::{boot_millis, unix_millis};
use crate::host::cpu::CpuTimes;
use crate::host::failpoint;
use crate::log::entries::entry_cost;
use crate::telemetry::alarm_causes::Cause;
use crate::telemetry::quota;
use crate::telemetry::trace::Span;
use crate::write::evaluator::Evaluator;
use crate::write::primary::Primary;
use crate::write::proposal::{Change, Proposal, Response, Written};
use crate::write::publisher::{PendingEvents, PendingResponse};
use crate::write::queue::{Op, OwnEntries};
use crate::write::worker::sending_if;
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
const BATCH_REQUESTS_MAX: usize = 1024;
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
    /// What the quota had accepted before this batch.
    accepted_before: quota::Accepted,
    /// Spans of the traced writes that created entries.
    traced: Vec<Span>,
}

impl Evaluator {
    /// Evaluates one batch of the waiting proposals. Returns its last index if it has entries, which the log thread must
    /// then store.
    pub(super) async fn next_batch(&mut self) -> Option<LogIndex> {
        self.take_proposals(BATCH_REQUESTS_MAX);
        if self.taken.is_empty() {
            return None;
        }
        let primary = self.creating_primary()?;
        self.handle.spacing.lock().record(Instant::now(), self.taken.len(), CpuTimes::read);
        let mut requests = std::mem::take(&mut self.taken);
        // Read before measuring, so that the measurement leaves out all released rows.
        let enforces_quota = self.metrics.usage.knows_released();
        let accepted_before = self.metrics.usage.accepted();
        let mut batch = Batch { enforces_quota, accepted_before, ..Batch::default() };
        // Never reject a write on an estimate alone.
        if self.is_full(requests.iter().map(|(request, _)| request.change.bytes(quota::request_bytes)).sum()) {
            self.measure();
        }
        if let Some(to) = self.revision_bump.take() {
            self.bump_revision(&primary, &mut batch, to);
        }
        while batch.bytes < BATCH_BYTES_MAX && !requests.is_empty() {
            let began = Instant::now();
            let mut store = self.state.store.write();
            for (request, reply) in std::iter::from_fn(|| requests.pop_front()).take(LOCKED_REQUESTS_MAX) {
                if !reply.begin() {
                    continue; // Cancelled before evaluation.
                }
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
        self.taken = requests;
        self.finish(&primary, batch).await
    }

    /// Takes proposals from the channel until `count` are waiting.
    fn take_proposals(&mut self, count: usize) {
        while self.taken.len() < count
            && let Ok(proposal) = self.proposals.try_recv()
        {
            failpoint::hit("write.accepted");
            self.taken.push_back(proposal);
        }
    }

    /// The term in which entries may be created now. Without one, the proposals are rejected or keep waiting.
    fn creating_primary(&mut self) -> Option<Arc<Primary>> {
        let creating = self.leading.as_ref().map_or(Creating::No, |primary| self.driver.may_create(primary.term));
        self.handle.paused.store(creating == Creating::Paused, Ordering::Release);
        let (kept, reason) = match creating {
            Creating::Yes => return self.leading.clone(),
            // They wait until this node resumes or steps down.
            Creating::Paused => (PAUSED_REQUESTS_MAX, Unavailable::TooManyRequests),
            // They were not evaluated, so the callers may forward them to the Primary.
            Creating::No => (0, Unavailable::NotPrimary),
        };
        self.take_proposals(kept + BATCH_REQUESTS_MAX);
        for (_, reply) in self.taken.drain(kept.min(self.taken.len())..) {
            reply.send(Err(reason.clone().into()));
        }
        None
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
        let term = primary.term;
        let before = store.last_index();
        let outcome = || Outcome::Txn(TxnResult::default());
        let appended = &mut |entry: Arc<Entry>, Applied { first_position, events }| {
            let revision = entry.revision;
            let entry = Some(entry);
            self.take(primary, batch, Evaluated { entry, first_position, outcome: outcome(), events, revision });
        };
        let mut mirror = Mirror { store, term, time: unix_millis(), now_ms: boot_millis(), appended };
        steps
            .into_iter()
            .try_for_each(|step| mirror.step(step))
            .map_err(|error| NodeError::Storage(error.to_string()))?;
        let revision = store.head_revision();
        let created_entry = store.last_index() > before;
        Ok(Written { outcome: outcome(), revision, term, created_entry, refusal: None, conflicts: Box::default() })
    }

    async fn finish(&mut self, primary: &Primary, batch: Batch) -> Option<LogIndex> {
        failpoint::hit("write.evaluated");
        simulation::delay(Work::Preemption).await;
        let Batch { entries, waiting, events, traced, accepted_before, .. } = batch;
        let Some(last) = entries.last().map(|(_, entry)| entry.index) else {
            primary.publisher.enqueue(waiting, events);
            return None;
        };
        let store = OwnEntries { entries: entries.clone(), accepted: self.metrics.usage.accepted(), traced };
        if self.driver.appended(primary.term, last, Op::StoreOwn(store)).is_err() {
            self.metrics.usage.roll_back(accepted_before);
            self.drop_batch(&entries, waiting);
            return None;
        }
        simulation::delay(Work::Preemption).await;
        primary.publisher.enqueue(waiting, events);
        // Replicate in parallel with the local sync.
        sending_if(self.handle.is_light(&entries), || primary.append(&entries));
        failpoint::hit("write.handed-to-uploader");
        Some(last)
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
    let first_position = applied.first_position;
    let outcome = Outcome::Txn(TxnResult::default());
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
