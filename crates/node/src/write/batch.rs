//! Group commit on the Primary.
//!
//! Waiting proposals form one batch. It is evaluated against the newest state, passed to the replicas and the uploader, and
//! queued for the local database. Responses wait in the publisher until everything that they depend on is committed.

use crate::apply::fetched::Lookup;
use crate::apply::history::has_stored_values;
use crate::apply::store::{LockedStore, SharedStore};
use crate::error::{NodeError, Unavailable};
use crate::host::clock::{boot_millis, unix_millis};
use crate::host::cpu::CpuTimes;
use crate::host::failpoint;
use crate::log::entries::entry_cost;
use crate::log::quota;
use crate::telemetry::alarm_causes::AlarmCause;
use crate::telemetry::trace::Span;
use crate::write::evaluator::Evaluator;
use crate::write::primary::Primary;
use crate::write::proposal::{Change, FromDisk, Need, Proposal, Responder, Response, Written};
use crate::write::publisher::{PendingEvents, PendingResponse};
use crate::write::queue::{Op, OwnEntries};
use crate::write::worker::sending_if;
use netsy_api::ids::{LogIndex, Position, Revision, Term};
use netsy_api::log::{AlarmKind, Entry, Mutation, Record};
use netsy_api::writer::Writer;
use netsy_mvcc::auth::AuthError;
use netsy_mvcc::mirror::{Mirror, Step};
use netsy_mvcc::plan::Plan;
use netsy_mvcc::{Applied, Evaluated, Outcome, TxnResult, WriteRequest};
use netsy_protocol::engine::Creating;
use netsy_runtime::simulation::{self, Work};
use std::sync::Arc;
use tokio::time::Instant;

/// Requests evaluated into one local commit.
const BATCH_REQUESTS_MAX: usize = 1024;
/// Bytes of keys and values in one local commit, checked after each request.
pub(super) const BATCH_BYTES_MAX: usize = 4 << 20;
/// Requests evaluated before the store's lock is released for readers.
const LOCKED_REQUESTS_MAX: usize = 64;
/// Requests that may wait during a leadership transfer or a stop; more are rejected.
const PAUSED_REQUESTS_MAX: usize = 16_384;

#[derive(Default)]
struct Batch {
    entries: Vec<(Position, Arc<Entry>)>,
    waiting: Vec<PendingResponse>,
    events: Vec<PendingEvents>,
    bytes: usize,
    /// False after the state was loaded, until the node knows how much of the database compaction has released.
    enforces_quota: bool,
    /// What the quota had accepted before this batch.
    accepted_before: quota::Accepted,
    /// Spans of the traced writes that created entries.
    traced: Vec<Span>,
}

/// Why a proposal has no result.
enum NoResult {
    Failed(NodeError),
    /// No thread reads the disk while it evaluates.
    Needs(Need),
}

impl<E: Into<NodeError>> From<E> for NoResult {
    fn from(error: E) -> Self {
        Self::Failed(error.into())
    }
}

impl Evaluator {
    /// Evaluates one batch of the waiting proposals, if this node may create entries. Returns the index of the last
    /// entry that the batch created, if any. The log thread must then store the entries.
    pub(super) async fn next_batch(&mut self) -> Option<LogIndex> {
        self.take_proposals(BATCH_REQUESTS_MAX);
        if self.taken.is_empty() {
            return None;
        }
        // If this node is not the Primary, this rejects the proposals. During a leadership transfer or a stop, it keeps
        // a bounded number of them waiting.
        let primary = self.creating_primary()?;
        self.handle.spacing.lock().record(Instant::now(), self.taken.len(), CpuTimes::read);

        // Rows that compaction has released do not count against the quota, so it is only enforced once they are known.
        let enforces_quota = self.local.usage.knows_released();
        let accepted_before = self.local.usage.accepted();
        let mut batch = Batch { enforces_quota, accepted_before, ..Batch::default() };

        // After a loss of disks, the term's first entry skips the revisions that lost writes may have used.
        if let Some(to) = self.revision_bump
            && self.state.store.read().last_term() < primary.term
        {
            let Some(bump) = self.bump_revision(&primary, to) else {
                // No other entry may begin the term, or the bump would no longer be due.
                self.taken.clear();
                return None;
            };
            batch.entries.push(bump);
        }

        let mut requests = std::mem::take(&mut self.taken);

        // Each round releases the store's lock, so that readers do not wait for the whole batch.
        while batch.bytes < BATCH_BYTES_MAX && !requests.is_empty() {
            let began = Instant::now();
            let mut store = self.state.store.write();
            for _ in 0..LOCKED_REQUESTS_MAX {
                let Some((request, reply)) = requests.pop_front() else { break };
                self.add_proposal(&primary, &mut batch, &mut store, request, reply);
                if batch.bytes >= BATCH_BYTES_MAX {
                    break;
                }
            }
            SharedStore::end_step(store);
            self.metrics.etcd.applied(began.elapsed());
        }

        // The requests that did not fit start the next batch.
        self.taken = requests;
        self.finish(&primary, batch).await
    }

    /// Evaluates a proposal, unless its caller has cancelled it, and adds its response to the batch.
    fn add_proposal(
        &self,
        primary: &Primary,
        batch: &mut Batch,
        store: &mut LockedStore,
        mut proposal: Proposal,
        reply: Responder,
    ) {
        let is_cancelled = !reply.begin();
        if is_cancelled {
            return;
        }

        let result = match self.evaluate(primary, batch, store, &mut proposal) {
            Ok(written) => {
                // If the response has yet to read values from the database, the epoch keeps their rows from deletion.
                let epoch = has_stored_values(&written.outcome).then(|| store.epoch());
                Ok(Response { written, epoch })
            }
            Err(NoResult::Failed(error)) => Err(error),
            Err(NoResult::Needs(need)) => return reply.defer(proposal, primary.term, need),
        };

        if let Some(span) = &reply.span
            && let Ok(Response { written, .. }) = &result
            && written.created_entry
        {
            let index = ("netsy.index", (store.last_index().0 as i64).into());
            span.event("evaluated", [index, ("netsy.revision", written.revision.0.into())]);
            batch.traced.push(span.clone());
        }

        // Even an error may depend on uncommitted entries, so every response waits for the newest entry to commit.
        batch.waiting.push(PendingResponse { index: store.last_index(), reply, result });
    }

    /// Takes proposals from the channel until `count` are waiting or the channel is empty.
    fn take_proposals(&mut self, count: usize) {
        while self.taken.len() < count
            && let Ok(proposal) = self.proposals.try_recv()
        {
            failpoint::hit("write.accepted");
            self.taken.push_back(proposal);
        }
    }

    /// The Primary, if this node may create entries now. Otherwise the proposals are rejected or keep waiting.
    fn creating_primary(&mut self) -> Option<Arc<Primary>> {
        let creating = self.leading.as_ref().map_or(Creating::No, |primary| self.driver.may_create(primary.term));
        self.handle.turns.set_paused(creating == Creating::Paused);

        let (kept_max, reason) = match creating {
            Creating::Yes => return self.leading.clone(),
            // During a leadership transfer or a stop, proposals wait until this node resumes or steps down.
            Creating::Paused => (PAUSED_REQUESTS_MAX, Unavailable::TooManyRequests),
            // The proposals were not evaluated, so their callers may forward them to the Primary.
            Creating::No => (0, Unavailable::NotPrimary),
        };

        self.take_proposals(kept_max + BATCH_REQUESTS_MAX);
        let kept = kept_max.min(self.taken.len());
        for (_, reply) in self.taken.drain(kept..) {
            reply.send(Err(reason.clone().into()));
        }
        None
    }

    /// Creates the entry that raises the revision to `to` and compacts all history before it. Halts the node if that fails.
    fn bump_revision(&self, primary: &Primary, to: Revision) -> Option<(Position, Arc<Entry>)> {
        let applied = super::revision_bump::apply(&mut self.state.store.write(), primary.term, to);
        let halt = |error| self.driver.halt(format!("cannot bump the revision: {error}"));
        let (position, entry) = applied.map_err(halt).ok()?;

        self.state.compactions.push(entry.index, to);
        Some((position, entry))
    }

    /// Authorizes and evaluates one proposal, and adds its entry to the batch.
    /// An authorization failure returns `Ok`, with `refusal` set and no entry.
    fn evaluate(
        &self,
        primary: &Primary,
        batch: &mut Batch,
        store: &mut LockedStore,
        Proposal { caller, writer, change, from_disk }: &mut Proposal,
    ) -> Result<Written, NoResult> {
        let from_disk = from_disk.as_deref().filter(|from_disk| from_disk.term == primary.term);
        let is_alarm = matches!(change, Change::Write(WriteRequest::Alarm { .. }));
        let evaluated = match change {
            Change::NoOp => append_records(store, primary.term, vec![Record::NO_OP.into()])?,
            Change::Members(expected, records) => {
                let list_changed_since_proposal = *store.head_members() != **expected;
                if list_changed_since_proposal {
                    return Err(
                        NodeError::Database("another change of the member list is in progress".to_owned()).into()
                    );
                }
                append_records(store, primary.term, std::mem::take(records))?
            }
            Change::Mirror(observed_in, steps) => {
                // A migration copies these steps from etcd. They only continue the log of the term that observed them.
                if *observed_in != primary.term {
                    return Err(Unavailable::NotPrimary.into());
                }
                return Ok(self.mirror(primary, batch, store, std::mem::take(steps))?);
            }

            // During a migration from etcd, clients may change nothing here but alarms. This request raced with the
            // migration's start. The error makes its caller retry, and the retry sees the migration.
            _ if store.is_migrating() && !is_alarm => return Err(Unavailable::NotPrimary.into()),

            Change::Plan(plan) => {
                if let Err(refusal) = store.authorize_plan(caller, &plan.request.writes) {
                    return Ok(refused(store, primary.term, refusal));
                }
                return self.evaluate_plan(primary, batch, store, writer, plan, from_disk);
            }
            Change::Auth(change) => match store.evaluate_auth(primary.term, unix_millis(), caller, change) {
                Ok(evaluated) => evaluated,
                Err(refusal) => return Ok(refused(store, primary.term, refusal)),
            },
            Change::Write(request) => {
                if let Err(refusal) = store.authorize(caller, request) {
                    return Ok(refused(store, primary.term, refusal));
                }
                self.evaluate_write(primary, batch, store, writer, request, from_disk)?
            }
        };

        Ok(self.add_evaluated(primary, batch, evaluated))
    }

    /// Evaluates an authorized write of etcd's API. The caller adds the write's entry to the batch.
    fn evaluate_write(
        &self,
        primary: &Primary,
        batch: &mut Batch,
        store: &mut LockedStore,
        writer: &Writer,
        request: &mut WriteRequest,
        from_disk: Option<&FromDisk>,
    ) -> Result<Evaluated, NoResult> {
        if self.exceeds_quota(batch, quota::request_bytes(request)) && !has_nospace(store) {
            // Usage is an estimate, so this defers the write until the database has been measured for it.
            require_measured(from_disk)?;
            // The evaluation below then finds the alarm, which refuses writes that add data.
            self.raise_nospace(primary, batch, store);
        }

        // A lease's TTL starts now, however long the grant was queued.
        if let WriteRequest::LeaseGrant { now_ms, .. } = request {
            *now_ms = boot_millis();
        }

        let writer = match request {
            WriteRequest::LeaseExpire { id, .. } => &Writer::Expiry(*id),
            _ => writer,
        };
        let values = Lookup::new(from_disk.map(|from_disk| &from_disk.values));
        let evaluated = self.with_overdraft(store, request, |store| {
            store.evaluate_by(writer, primary.term, unix_millis(), request, &values)
        });

        // A missed value fails the evaluation, which then has changed nothing.
        let missed = values.into_missed();
        if !missed.is_empty() {
            return Err(NoResult::Needs(Need::Values(missed, store.epoch())));
        }
        let evaluated = evaluated?;

        self.metrics.etcd.operations.evaluated(request, &evaluated);
        if let WriteRequest::Alarm { member_id, alarm: AlarmKind::NoSpace, active: true } = *request {
            self.metrics.alarm_causes.record(store, member_id, AlarmCause::Request);
        }
        Ok(evaluated)
    }

    /// Evaluates a plan: the writes of an undelete or a revert, as one entry. A plan that exceeds the database's quota
    /// is refused without the NOSPACE alarm, which would stop the smaller writes that still fit.
    fn evaluate_plan(
        &self,
        primary: &Primary,
        batch: &mut Batch,
        store: &mut LockedStore,
        writer: &Writer,
        plan: &Plan,
        from_disk: Option<&FromDisk>,
    ) -> Result<Written, NoResult> {
        let bytes = quota::plan_bytes(plan.request.writes.iter().filter(|write| !write.delete));
        if self.exceeds_quota(batch, bytes) {
            // Usage is an estimate, so this defers the plan until the database has been measured for it.
            require_measured(from_disk)?;
            return Err(netsy_mvcc::Error::NoSpace.into());
        }

        let result = store.evaluate_plan(writer, primary.term, unix_millis(), plan);
        if let Some(put) = store.take_refused_puts().first() {
            // The quota of a key prefix has refused the plan.
            self.handle.overdraft.record_refusal(put);
        }
        let (evaluated, conflicts) = result?;

        if let Some(entry) = &evaluated.entry {
            self.metrics.etcd.operations.applied(entry);
        }
        Ok(Written { conflicts: conflicts.into(), ..self.add_evaluated(primary, batch, evaluated) })
    }

    /// During a migration, adds entries that repeat etcd's `steps`. The quota does not apply, because etcd has already
    /// acknowledged these writes.
    fn mirror(
        &self,
        primary: &Primary,
        batch: &mut Batch,
        store: &mut LockedStore,
        steps: Vec<Step>,
    ) -> Result<Written, NodeError> {
        let term = primary.term;
        let last_index_before = store.last_index();
        let outcome = || Outcome::Txn(TxnResult::default());

        let appended = &mut |entry: Arc<Entry>, Applied { first_position, events }| {
            let revision = entry.revision;
            let entry = Some(entry);
            self.add_evaluated(
                primary,
                batch,
                Evaluated { entry, first_position, outcome: outcome(), events, revision },
            );
        };
        let mut mirror = Mirror { store, term, time: unix_millis(), now_ms: boot_millis(), appended };
        for step in steps {
            mirror.step(step).map_err(|error| NodeError::Database(error.to_string()))?;
        }

        let revision = store.head_revision();
        let created_entry = store.last_index() > last_index_before;
        Ok(Written { outcome: outcome(), revision, term, created_entry, refusal: None, conflicts: Box::default() })
    }

    /// Queues an evaluated batch for the local disk, the replicas and the bucket. The publisher holds its responses
    /// until they are committed. Returns the last index, or `None` if the batch has no entries or was rolled back.
    async fn finish(&mut self, primary: &Primary, batch: Batch) -> Option<LogIndex> {
        failpoint::hit("write.evaluated");
        simulation::delay(Work::Preemption).await;

        let Batch { entries, waiting, events, traced, accepted_before, .. } = batch;
        let Some(last) = entries.last().map(|(_, entry)| entry.index) else {
            primary.publisher.enqueue(waiting, events);
            return None;
        };

        let to_store = OwnEntries { entries: entries.clone(), accepted: self.local.usage.accepted(), traced };
        let lost_leadership = self.driver.appended(primary.term, last, Op::StoreOwn(to_store)).is_err();
        if lost_leadership {
            self.local.usage.roll_back(accepted_before);
            // This rolls the state back and fails the batch's proposals with `NotPrimary`.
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

    /// Rolls back a batch because this process may no longer create entries, as after it promised a later term (R2). No
    /// entry was stored or observed, so the callers can safely retry on the next Primary.
    fn drop_batch(&self, entries: &[(Position, Arc<Entry>)], waiting: Vec<PendingResponse>) {
        if let Some((_, first)) = entries.first() {
            let before = LogIndex(first.index.0 - 1);
            let rolled_back = self.state.store.write().rollback(before);
            if let Err(error) = rolled_back {
                self.driver.halt(error.to_string());
            }
            self.state.compactions.roll_back(before);
        }

        for pending in waiting {
            pending.reply.send(Err(Unavailable::NotPrimary.into()));
        }
    }

    /// Adds an evaluated request's entry and watch events to the batch, and returns the request's result. A request
    /// that changed nothing has no entry.
    fn add_evaluated(&self, primary: &Primary, batch: &mut Batch, evaluated: Evaluated) -> Written {
        let Evaluated { entry, first_position, outcome, events, revision } = evaluated;
        let created_entry = entry.is_some();

        if let Some(entry) = entry {
            log_alarm(&entry);
            self.metrics.lease(&outcome);
            batch.bytes += entry_cost(&entry);
            self.local.usage.accept(quota::entry_bytes(&entry));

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

    /// Whether the database's quota forbids a request that adds `bytes`. Requests that add nothing, such as deletes,
    /// always pass. A batch enforces no quota while the node is still finding out how much space is in use.
    fn exceeds_quota(&self, batch: &Batch, bytes: u64) -> bool {
        let adds_data = bytes > 0;
        adds_data && batch.enforces_quota && self.local.usage.bytes().saturating_add(bytes) >= self.db_bytes_max
    }

    /// As in etcd, a request that would reach the quota raises the NOSPACE alarm. The state machine then rejects it,
    /// and every request that adds data, until the alarm is cleared.
    fn raise_nospace(&self, primary: &Primary, batch: &mut Batch, store: &mut LockedStore) {
        let member_id = self.registry.identity.member_id();
        let request = WriteRequest::Alarm { member_id, alarm: AlarmKind::NoSpace, active: true };
        match store.evaluate(primary.term, unix_millis(), &request, &Lookup::new(None)) {
            Ok(evaluated) => {
                self.add_evaluated(primary, batch, evaluated);
                self.metrics.alarm_causes.record(store, member_id, AlarmCause::Quota(self.local.usage.bytes()));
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

fn has_nospace(store: &LockedStore) -> bool {
    store.head_alarms().iter().any(|(_, kind)| *kind == AlarmKind::NoSpace)
}

/// The database's usage is an estimate, and no write may be rejected on an estimate alone.
fn require_measured(from_disk: Option<&FromDisk>) -> Result<(), NoResult> {
    if from_disk.is_some_and(|from_disk| from_disk.is_measured) {
        Ok(())
    } else {
        Err(NoResult::Needs(Need::Measurement))
    }
}

/// The result of a request that the authorization state has refused.
fn refused(store: &LockedStore, term: Term, refusal: AuthError) -> Written {
    Written {
        outcome: Outcome::Txn(TxnResult::default()),
        revision: store.head_revision(),
        term,
        created_entry: false,
        refusal: Some(refusal),
        conflicts: Box::default(),
    }
}

/// Appends an entry of system records that need no evaluation.
fn append_records(store: &mut LockedStore, term: Term, mutations: Vec<Mutation>) -> Result<Evaluated, NodeError> {
    let revision = store.head_revision();
    let entry = Arc::new(Entry { index: store.last_index().next(), term, time: unix_millis(), revision, mutations });
    let applied = store.apply(entry.clone()).map_err(|error| NodeError::Database(error.to_string()))?;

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
