//! The log thread's loop, and the engine's operations on the local database.

use super::Command;
use super::batch::BATCH_BYTES_MAX;
use crate::apply::AppliedState;
use crate::apply::applier::Applier;
use crate::cluster::Registry;
use crate::host::clock::boot_millis;
use crate::host::failpoint;
use crate::host::observation::Observation;
use crate::log::LocalLog;
use crate::log::entries::entry_cost;
use crate::log::progress::{contains, supersedes, to_uploaded};
use crate::telemetry::metrics::Metrics;
use crate::telemetry::trace::Span;
use crate::write::evaluator::Evaluator;
use crate::write::primary::Primary;
use crate::write::queue::{Op, OwnEntries, QueueItem, Snapshot, StepDown};
use crate::write::{LogEvents, LogThread, rules};
use netsy_api::ids::{LogIndex, Position, Term};
use netsy_api::log::Entry;
use netsy_localdb as localdb;
use netsy_peer::message_wire::{encode_record, encode_stamps};
use netsy_protocol::command::Note;
use netsy_protocol::event::LocalSeq;
use netsy_runtime::simulation::{self, Point, Work, observe};
use netsy_runtime::{activity, inline, sleep_thread};
use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::{Mutex, mpsc};
use tokio::time::Instant;

/// The limits of a [light](LogThread::is_light) batch.
const LIGHT_ENTRIES_MAX: usize = 4;
const LIGHT_ENTRY_BYTES_MAX: usize = 32 << 10;
/// Pause before a failed local commit is retried.
const COMMIT_RETRY_PAUSE: Duration = Duration::from_millis(500);
/// Key of the note that records the last process on this database to lead a term (R9).
pub(crate) const LED_NOTE: &str = "led";
/// Key of the note that holds the stamps of voters that started without the bucket (R11).
pub(crate) const STAMPS_NOTE: &str = "stamps";
/// Key of the note that holds the newest delegation or revocation (R15, R16).
pub(crate) const DELEGATION_NOTE: &str = "delegation";

/// An operation failed and the node is halting. The thread must exit, because reporting a later operation as durable
/// would imply that all earlier ones are.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NotStored;

/// The thread's state.
pub(crate) struct LogWorker {
    pub(crate) db: localdb::Writer,
    pub(crate) handle: Arc<LogThread>,
    pub(crate) state: Arc<AppliedState>,
    pub(crate) applier: Arc<Applier>,
    pub(crate) local: Arc<LocalLog>,
    pub(crate) registry: Arc<Registry>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) driver: Arc<dyn LogEvents>,
    pub(crate) evaluator: Arc<Mutex<Evaluator>>,
    pub(crate) progress: WorkerProgress,
}

/// What the thread remembers between commands.
#[derive(Default)]
pub(crate) struct WorkerProgress {
    /// The last incomplete entry, as reported to the engine.
    partial_through: LogIndex,
    /// Whether the engine was last told that the disk is full.
    disk_full: bool,
}

/// Consecutive entries that wait for one sync.
#[derive(Default)]
struct Unsynced {
    received: Vec<Arc<Entry>>,
    own: Option<OwnEntries>,
    bytes: usize,
    /// The number of the last operation that added entries.
    seq: Option<LocalSeq>,
}

/// Wakes the second evaluating thread once the evaluator is gone, even after a panic, so that both threads exit.
struct EndsPipeline(Arc<LogThread>);

impl Drop for EndsPipeline {
    fn drop(&mut self) {
        self.0.turns.wake_second_thread();
    }
}

impl LogWorker {
    /// The log thread. Runs until it is stopped, all senders are dropped, or an operation cannot be stored.
    pub(crate) async fn run(self, mut commands: mpsc::Receiver<Command>) {
        let _ends = EndsPipeline(self.handle.clone());
        // A failure is logged where it occurs. The database closes before the queue does, because quarantining the
        // database waits for the queue to close.
        let _ = self.run_loop(&mut commands).await;
    }

    /// For each command: evaluates a batch of proposals, executes the engine's queued operations, then runs the
    /// command.
    async fn run_loop(mut self, commands: &mut mpsc::Receiver<Command>) -> Result<(), NotStored> {
        self.publish_bounds();
        while let Some(command) = commands.recv().await {
            // While the write path is pipelined, the disk is slow and a second thread evaluates the proposals.
            if !self.handle.turns.is_pipelined() {
                self.handle.wait_for_larger_batch().await;
            }

            self.handle.turns.clear_wakeup();
            if !self.handle.turns.is_pipelined() {
                let mut evaluator = self.evaluator.lock().await;
                evaluator.next_batch().await;
                if evaluator.has_more() {
                    self.handle.wake_evaluator();
                }
            }

            self.run_local_ops().await?;

            match command {
                Command::Wake => {}
                Command::Run(task) => {
                    // The counter is odd while a task runs, which lets other threads detect a stall.
                    self.handle.tasks.fetch_add(1, Ordering::AcqRel);
                    self.handle.disk.begin();
                    simulation::delay(Work::DiskWrite).await;
                    task(&mut self.db);
                    self.handle.disk.end();
                    self.handle.tasks.fetch_add(1, Ordering::AcqRel);
                    self.publish_bounds();
                }
                Command::Stop { done } => {
                    // If the caller is gone, the database just closes.
                    let _ = done.send(self.db);
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Executes the operations that are queued now, so that a steady inflow cannot starve other commands. Consecutive
    /// entries share a sync.
    async fn run_local_ops(&mut self) -> Result<(), NotStored> {
        let mut unsynced = Unsynced::default();
        for _ in 0..self.handle.queue.count() {
            let Some(item) = self.handle.queue.pop() else { break };
            let Some(item) = unsynced.add(item) else {
                // The item held entries, which have joined `unsynced`.
                if unsynced.bytes >= BATCH_BYTES_MAX {
                    self.sync(std::mem::take(&mut unsynced)).await?;
                }
                continue;
            };

            // Any other item must wait until the entries that were queued before it are durable.
            self.sync(std::mem::take(&mut unsynced)).await?;
            match item {
                QueueItem::Op { op: Op::OpenTerm(no_op, primary), .. } => self.store_no_op(no_op, &primary).await?,
                QueueItem::Op { op: Op::Missing(what), .. } => return Err(self.halt(&what)),
                QueueItem::Op { seq, op } => {
                    self.handle.disk.begin();
                    self.execute(op).await.map_err(|error| self.halt(&error))?;
                    self.handle.disk.end();

                    simulation::delay(Work::Preemption).await;
                    self.publish_bounds();
                    self.report_durable(seq);
                }
                QueueItem::Lead(primary) => self.lead(primary).await,
                QueueItem::StepDown(step_down) => self.step_down(step_down).await,
            }
        }

        self.sync(unsynced).await
    }

    /// Stores the collected entries, if there are any. They were either all created here or all received, because a
    /// change of role forces a sync.
    async fn sync(&mut self, unsynced: Unsynced) -> Result<(), NotStored> {
        let Some(last_operation) = unsynced.seq else { return Ok(()) };
        match unsynced.own {
            Some(created) => self.store_own(created, last_operation).await,
            None => self.store(unsynced.received, last_operation).await,
        }
    }

    /// Durably records that this node accepts nothing from terms before `term` (R2).
    async fn store_promise(&mut self, term: Term) -> Result<(), localdb::Error> {
        self.write_with_retry(|db| db.set_promised_term(term)).await?;
        failpoint::hit("start.promised");
        Ok(())
    }

    fn halt(&self, why: &dyn Display) -> NotStored {
        self.driver.halt(format!("local database: {why}"));
        NotStored
    }

    /// Makes an operation without entries durable. A note is metadata in the database, and comes with the term that
    /// this node has promised by now, which must be durable too.
    async fn execute(&mut self, op: Op) -> Result<(), localdb::Error> {
        match op {
            Op::Promise(term) => self.store_promise(term).await?,
            Op::Note(promised, Note::Stamps(stamps)) => {
                let note = encode_stamps(&stamps);
                self.write_with_retry(|db| db.set_note(STAMPS_NOTE, &note)).await?;
                self.store_promise(promised).await?;
            }
            Op::Note(promised, Note::Delegation(record)) => {
                let note = encode_record(&record);
                self.write_with_retry(|db| db.set_note(DELEGATION_NOTE, &note)).await?;
                if self.db.promised_term() != promised {
                    self.store_promise(promised).await?;
                }
            }
            Op::Truncate(after) => {
                simulation::hold_at(Point::Truncation).await;
                self.write_with_retry(|db| db.truncate_after(after)).await?;
                self.local.term_starts.truncated(after);
            }
            Op::Led(session, term) => {
                let note = format!("{session} {term}");
                self.write_with_retry(|db| db.set_note(LED_NOTE, note.as_bytes())).await?;
            }
            Op::Install(snapshot) => self.install(snapshot).await?,
            // `run_local_ops` handles these operations itself.
            Op::Store(_) | Op::StoreOwn(_) | Op::OpenTerm(..) | Op::Missing(_) => {}
        }
        Ok(())
    }

    /// Replaces the database with a snapshot that was built beside it.
    async fn install(&mut self, snapshot: Box<Snapshot>) -> Result<(), localdb::Error> {
        let snapshot_end = snapshot.built.end();
        let visible_index = self.state.applied_index();
        let end = localdb::RestoreEnd { visible_index, uploaded: snapshot.uploaded };
        let sync_began = Instant::now();
        let restored = self.db.complete_restore(snapshot.built, &end)?;
        self.metrics.etcd.snapshot_syncs.observe_duration(sync_began.elapsed());

        // Report the installation in advance, so that the Primary knows of it before it gets a receipt for the
        // snapshot's entries.
        self.applier.installing(snapshot_end);
        self.driver.installing();

        self.write_with_retry(|db| db.install(&restored)).await?;
        self.local.term_starts.replaced(&self.db, &self.local.readers);
        self.metrics.etcd.snapshot_saves.observe_duration(snapshot.began.elapsed());
        Ok(())
    }

    /// Retries a change while the disk is full or another process locks the database, until the node ends. Other errors
    /// are permanent.
    async fn write_with_retry(
        &mut self,
        mut change: impl FnMut(&mut localdb::Writer) -> Result<(), localdb::Error>,
    ) -> Result<(), localdb::Error> {
        loop {
            simulation::delay(Work::DiskWrite).await;
            match change(&mut self.db) {
                Ok(()) => {
                    self.clear_disk_full();
                    return Ok(());
                }
                Err(error) if error.is_transient() && !self.handle.host.is_ended() => self.back_off(&error).await,
                Err(error) => return Err(error),
            }
        }
    }

    /// Waits before a retry after a [transient](localdb::Error::is_transient) error: either the database is busy
    /// because another process locks it, or the disk is full.
    async fn back_off(&mut self, error: &localdb::Error) {
        if error.is_busy() { wait_for_database_lock(error).await } else { self.wait_for_disk_space(error).await }
    }

    /// Reports a full disk and pauses. Until the disk has space, this node makes nothing durable, readiness reports the
    /// cause, and a Primary transfers leadership.
    async fn wait_for_disk_space(&mut self, error: &localdb::Error) {
        let was_already_full = std::mem::replace(&mut self.progress.disk_full, true);
        if !was_already_full {
            tracing::error!(event = "disk_full", %error, "local database: not writable; writes are blocked until it is");
        }

        self.metrics.set_local_fault(Some(error.to_string()));
        self.driver.disk_full(true);
        sleep_thread(COMMIT_RETRY_PAUSE).await;
    }

    /// After a successful write, withdraws the report of a full disk.
    fn clear_disk_full(&mut self) {
        let was_full = std::mem::take(&mut self.progress.disk_full);
        if was_full {
            self.metrics.set_local_fault(None);
            tracing::info!(event = "disk_has_room", "local database: writable again");
            self.driver.disk_full(false);
        }
    }

    /// Makes entries from the Primary or the object log durable with one sync, then reports operation `seq` as done.
    pub(super) async fn store(&mut self, entries: Vec<Arc<Entry>>, seq: LocalSeq) -> Result<(), NotStored> {
        // Each mutation is one row of the database. An entry's position is the number of its first row.
        let mut position = self.db.end().position.next();
        let mut positioned: Vec<(Position, Arc<Entry>)> = Vec::with_capacity(entries.len());
        for entry in entries {
            let next = Position(position.0 + entry.mutations.len() as u64);
            positioned.push((position, entry));
            position = next;
        }

        failpoint::hit("follow.before-local-commit");
        if let Err(failure) = self.commit(&positioned).await {
            return rules::after_failed_commit(failure);
        }
        failpoint::hit("follow.after-local-commit");

        self.applier.check_stored(&positioned).map_err(|broken| self.halt(&broken))?;
        self.publish_bounds();
        sending_if(self.handle.is_light(&positioned), || self.report_durable(seq));
        Ok(())
    }

    /// Makes entries that this Primary has evaluated durable with one sync, then reports operation `seq` as done.
    async fn store_own(&mut self, created: OwnEntries, seq: LocalSeq) -> Result<(), NotStored> {
        let OwnEntries { entries, accepted, traced } = created;

        failpoint::hit("write.before-local-commit");
        let count = entries.len() as i64;
        let commit_span = |span: &Span| span.child_span("local commit", [("netsy.entries", count.into())]);
        let commit_spans: Vec<Span> = traced.iter().map(commit_span).collect();
        if let Err(failure) = self.commit(&entries).await {
            // R5: outside mutation tests, this returns the failure, which stops the log thread.
            return rules::after_failed_commit(failure);
        }
        drop(commit_spans);
        self.local.usage.commit(accepted);
        failpoint::hit("write.after-local-commit");

        // The local copy may complete the quorum, so the publisher must have the entries' responses and events before
        // the report below. The second evaluating thread holds this lock until it has passed them to the publisher.
        let checked = self.evaluator.lock().await.stored(self.db.end());
        checked.map_err(|broken| self.halt(&broken))?;
        self.applier.check_stored(&entries).map_err(|broken| self.halt(&broken))?;
        self.publish_bounds();
        sending_if(self.handle.is_light(&entries), || self.report_durable(seq));

        if self.handle.turns.is_pipelined() {
            // The second thread evaluates the proposals, and may be waiting for space in the log thread's queue.
            self.handle.turns.wake_second_thread();
        }
        Ok(())
    }

    /// Starts to create entries in `primary`'s term. The in-memory state must have applied exactly the stored log.
    async fn lead(&mut self, primary: Arc<Primary>) {
        // This may read the disk, so it precedes the lock.
        let bump = self.due_revision_bump();
        let mut evaluator = self.evaluator.lock().await;
        let term_has_ended = primary.is_retired() || primary.term <= evaluator.retired_term;
        if term_has_ended {
            return;
        }

        // A Primary changes the state by evaluating proposals, so the replica's applier must stop.
        self.applier.suspend();
        let end = self.db.end().index;
        let (visible, last) = {
            let mut store = self.state.store.write();
            store.lease_extend_all(boot_millis());

            // Until an entry of this term is applied, a lease renewal needs an entry of its own.
            let term_has_entry = store.last_term() == primary.term;
            let index_in_term = if term_has_entry { end } else { end.next() };
            primary.lease_timers.get_or_init(|| (store.lease_timers(), index_in_term));
            (store.visible_index(), store.last_index())
        };

        let state_is_at_log_end = visible == end && last == end;
        if !state_is_at_log_end {
            self.driver.halt(format!(
                "cannot become Primary: the log ends at {end}, but the state is at {visible} and {last}"
            ));
            return;
        }

        observe(|| Observation::Leads { term: primary.term, runs: self.db.term_runs().to_vec(), end });
        primary.begin(end);
        evaluator.leading = Some(primary.clone());
        evaluator.revision_bump = bump;
        drop(evaluator);

        self.driver.leading(primary, bump.is_some());
    }

    async fn step_down(&mut self, step_down: StepDown) {
        self.handle.turns.withdraw_step_down(step_down);
        self.evaluator.lock().await.step_down(step_down);

        // The applied entries were queued before the step-down, so they should be stored by now.
        let applied = step_down.applied;
        let end = self.db.end().index;
        if end < applied {
            self.driver.halt(format!("entries up to {applied} were applied, but the local database ends at {end}"));
        }
    }

    /// Publishes the log's bounds after a change to the database.
    fn publish_bounds(&mut self) {
        self.local.observe_database(&self.db);
        observe(|| Observation::Marked { applied: self.db.progress().visible_index, stored: self.db.end().index });

        // Entries up to this index may have lost rows to compaction or a snapshot, so they cannot be replicated. The
        // driver tells the engine when that bound moves.
        let partial_through = self.db.progress().partial_through;
        if partial_through != self.progress.partial_through {
            observe(|| Observation::Trimmed(partial_through));
            self.progress.partial_through = partial_through;
            self.driver.first_entry_changed(partial_through.next());
        }
    }

    /// Writes `entries` to the local database in one synced transaction. Retries while the disk is full or another
    /// process locks the database, until the node ends. Any other error halts the node.
    async fn commit(&mut self, entries: &[(Position, Arc<Entry>)]) -> Result<(), NotStored> {
        activity::record();
        self.handle.disk.begin();
        let last_term = self.db.end().term;
        let end = entries.last().map_or(self.db.end().index, |(_, entry)| entry.index);

        let batch = localdb::Batch {
            entries,
            visible_index: Some(rules::stored_applied_index(self.state.applied_index(), end)),
            uploaded: self.uploaded(),
            ..localdb::Batch::default()
        };
        simulation::hold_at(Point::LocalCommit).await;
        match self.write_with_retry(|db| db.commit(&batch)).await {
            Ok(()) => {}
            // The node has ended for another reason.
            Err(error) if error.is_transient() => return Err(NotStored),
            Err(error) => return Err(self.halt(&error)),
        }

        self.local.term_starts.appended(last_term, entries);
        let bytes = entries.iter().map(|(_, entry)| entry.payload_bytes()).sum();
        self.metrics.local_commit(self.handle.disk.end_commit(), self.db.last_sync(), entries.len(), bytes);
        simulation::delay(Work::Preemption).await;
        Ok(())
    }

    /// The end of the log in the bucket, to record with the next transaction. `None` unless that end is newer than the
    /// recorded end, and the local log matches the bucket's log up to there.
    fn uploaded(&self) -> Option<localdb::Uploaded> {
        let tail = self.local.uploaded();
        let recorded = self.db.progress().uploaded;
        let is_newer = supersedes(&tail, recorded.seq, recorded.term);
        (is_newer && contains(&self.db, &tail)).then(|| to_uploaded(&tail))
    }

    fn report_durable(&self, seq: LocalSeq) {
        self.driver.durable(seq);
        self.handle.durable.send_replace(seq);
    }
}

impl Unsynced {
    /// Absorbs `item` if it only stores entries. Returns any other item, for the caller to execute.
    fn add(&mut self, item: QueueItem) -> Option<QueueItem> {
        let QueueItem::Op { seq, op } = item else { return Some(item) };
        let bytes = op.cost();
        match (op, &mut self.own) {
            (Op::Store(entries), _) => self.received.extend(entries),
            (Op::StoreOwn(created), None) => self.own = Some(created),
            (Op::StoreOwn(later), Some(earlier)) => {
                earlier.entries.extend(later.entries);
                earlier.traced.extend(later.traced);
                // The quota's count is a running total.
                earlier.accepted = later.accepted;
            }
            (op, _) => return Some(QueueItem::Op { seq, op }),
        }

        self.bytes += bytes;
        self.seq = Some(seq);
        None
    }
}

impl LogThread {
    /// Whether this batch is small and nothing waits behind it.
    pub(super) fn is_light(&self, entries: &[(Position, Arc<Entry>)]) -> bool {
        entries.len() <= LIGHT_ENTRIES_MAX
            && self.queued() == 0
            && entries.iter().all(|(_, entry)| entry_cost(entry) <= LIGHT_ENTRY_BYTES_MAX)
    }
}

/// Runs `work`. At light load, this thread also sends the resulting peer messages, instead of waking another thread.
pub(super) fn sending_if(is_light: bool, work: impl FnOnce()) {
    if is_light { inline::scope(work) } else { work() }
}

/// Pauses while another process locks the database. The engine sees a slow operation, as with a stalled disk, so a
/// Primary transfers leadership.
async fn wait_for_database_lock(error: &localdb::Error) {
    tracing::warn!(
        event = "database_in_use",
        %error,
        "local database: locked by another process; waiting for the lock"
    );
    sleep_thread(COMMIT_RETRY_PAUSE).await;
}

#[cfg(test)]
mod tests;
