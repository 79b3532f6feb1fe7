//! The log thread's loop, and the engine's operations on the local database.

use super::Command;
use super::batch::BATCH_BYTES_MAX;
use crate::apply::AppliedState;
use crate::apply::applier::Applier;
use crate::cluster::Registry;
use crate::host::clock::boot_millis;
use crate::host::observation::Observation;
use netsy_peer::message_wire::{encode_record, encode_stamps};
use netsy_protocol::step::Note;
use netsy_runtime::simulation::{self, Work, observe};
use netsy_runtime::{activity, inline, sleep_thread};

use crate::host::failpoint;
use crate::log::LocalLog;
use crate::log::entries::entry_cost;
use crate::log::progress::{contains, supersedes, to_uploaded};
use crate::telemetry::metrics::Metrics;
use crate::telemetry::trace::Span;
use crate::write::evaluator::Evaluator;
use crate::write::primary::Primary;
use crate::write::queue::{Op, OwnEntries, QueueItem};
use crate::write::{LogEvents, LogThread, rules};
use netsy_api::ids::{LogIndex, Position, Term};
use netsy_api::log::Entry;
use netsy_localdb as localdb;
use netsy_protocol::event::LocalSeq;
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
    /// The newest term from which this process has stepped down.
    retired_term: Term,
    /// The last incomplete entry, as reported to the engine.
    partial: LogIndex,
    /// As reported to the engine.
    disk_full: bool,
}

/// Consecutive entries that wait for one sync.
#[derive(Default)]
struct Unsynced {
    received: Vec<Arc<Entry>>,
    own: Option<OwnEntries>,
    bytes: usize,
    /// The last of their operations.
    seq: Option<LocalSeq>,
}

/// Wakes the second thread once the evaluator is gone, even after a panic, so that it ends too.
struct EndsOvertaking(Arc<LogThread>);

impl Drop for EndsOvertaking {
    fn drop(&mut self) {
        self.0.overtaking.raise();
    }
}

impl LogWorker {
    /// The log thread. Runs until it is stopped, all senders are dropped, or an operation cannot be stored.
    pub(crate) async fn run(self, mut commands: mpsc::Receiver<Command>) {
        let _ends = EndsOvertaking(self.handle.clone());
        // A failure is logged where it occurs. The database closes before the queue does, because quarantining the
        // database waits for the queue to close.
        let _ = self.run_loop(&mut commands).await;
    }

    async fn run_loop(mut self, commands: &mut mpsc::Receiver<Command>) -> Result<(), NotStored> {
        self.changed();
        while let Some(command) = commands.recv().await {
            if !self.handle.is_overtaken() {
                self.handle.wait_for_larger_batch().await;
            }
            self.handle.queue.notified.swap(false, Ordering::AcqRel);
            if !self.handle.is_overtaken() {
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
                    self.handle.tasks.fetch_add(1, Ordering::AcqRel);
                    self.handle.disk.begin();
                    simulation::delay(Work::DiskWrite).await;
                    task(&mut self.db);
                    self.handle.disk.end();
                    self.handle.tasks.fetch_add(1, Ordering::AcqRel);
                    self.changed();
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
                if unsynced.bytes >= BATCH_BYTES_MAX {
                    self.sync(std::mem::take(&mut unsynced)).await?;
                }
                continue;
            };
            self.sync(std::mem::take(&mut unsynced)).await?;
            match item {
                QueueItem::Op { op: Op::OpenTerm(no_op, primary), .. } => self.store_no_op(no_op, &primary).await?,
                QueueItem::Op { op: Op::Missing(what), .. } => return Err(self.halt(&what)),
                QueueItem::Op { seq, op } => {
                    self.handle.disk.begin();
                    self.execute(op).await.map_err(|error| self.halt(&error))?;
                    self.handle.disk.end();
                    simulation::delay(Work::Preemption).await;
                    self.changed();
                    self.report_durable(seq);
                }
                QueueItem::Lead(primary) => self.lead(primary).await,
                QueueItem::StepDown { term, applied } => self.retire(term, applied).await,
            }
        }
        self.sync(unsynced).await
    }

    /// A change of role lies between own and received entries, so `unsynced` has only one kind.
    async fn sync(&mut self, unsynced: Unsynced) -> Result<(), NotStored> {
        match unsynced {
            Unsynced { seq: None, .. } => Ok(()),
            Unsynced { seq: Some(seq), own: Some(own), .. } => self.store_own(own, seq).await,
            Unsynced { seq: Some(seq), received, .. } => self.store(received, seq).await,
        }
    }

    async fn store_promise(&mut self, term: Term) -> Result<(), localdb::Error> {
        self.write_with_retry(|db| db.set_promised_term(term)).await?;
        failpoint::hit("start.promised");
        Ok(())
    }

    fn halt(&self, why: &dyn Display) -> NotStored {
        self.driver.halt(format!("local database: {why}"));
        NotStored
    }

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
                self.write_with_retry(|db| db.truncate_after(after)).await?;
                self.local.term_starts.truncated(after);
            }
            Op::Led(session, term) => {
                let note = format!("{session} {term}");
                self.write_with_retry(|db| db.set_note(LED_NOTE, note.as_bytes())).await?;
            }
            Op::Install(snapshot) => {
                let snapshot_end = snapshot.built.end();
                let visible_index = self.state.applied_index();
                let end = localdb::RestoreEnd { visible_index, uploaded: snapshot.uploaded };
                let sync_began = Instant::now();
                let restored = self.db.complete_restore(snapshot.built, &end)?;
                self.metrics.etcd.snapshot_syncs.observe_duration(sync_began.elapsed());
                self.applier.installing(snapshot_end);
                // Report it before it is durable, so that the Primary knows before it gets a receipt for the snapshot's
                // entries.
                self.driver.installing();
                self.write_with_retry(|db| db.install(&restored)).await?;
                self.local.term_starts.replaced(&self.db, &self.local.readers);
                self.metrics.etcd.snapshot_saves.observe_duration(snapshot.began.elapsed());
            }
            Op::Store(_) | Op::StoreOwn(_) | Op::OpenTerm(..) | Op::Missing(_) => {}
        }
        Ok(())
    }

    /// Retries a change while the disk is full or another process locks the database. Other errors are permanent.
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

    /// Waits before a retry after a [transient](localdb::Error::is_transient) error.
    async fn back_off(&mut self, error: &localdb::Error) {
        if error.is_busy() { wait_for_database_lock(error).await } else { self.wait_for_disk_space(error).await }
    }

    /// Meanwhile the local disk acknowledges nothing, readiness reports the cause, and a Primary transfers leadership.
    async fn wait_for_disk_space(&mut self, error: &localdb::Error) {
        if !std::mem::replace(&mut self.progress.disk_full, true) {
            tracing::error!(event = "disk_full", %error, "local database: not writable; writes are blocked until it is");
        }
        self.metrics.set_local_fault(Some(error.to_string()));
        self.driver.disk_full(true);
        sleep_thread(COMMIT_RETRY_PAUSE).await;
    }

    fn clear_disk_full(&mut self) {
        if std::mem::take(&mut self.progress.disk_full) {
            self.metrics.set_local_fault(None);
            tracing::info!(event = "disk_has_room", "local database: writable again");
            self.driver.disk_full(false);
        }
    }

    /// Commits entries from the Primary or the object log, with one sync.
    pub(super) async fn store(&mut self, entries: Vec<Arc<Entry>>, seq: LocalSeq) -> Result<(), NotStored> {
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
        self.changed();
        sending_if(self.handle.is_light(&positioned), || self.report_durable(seq));
        Ok(())
    }

    /// Commits entries that this Primary has evaluated, with one sync.
    async fn store_own(&mut self, own: OwnEntries, seq: LocalSeq) -> Result<(), NotStored> {
        let OwnEntries { entries, accepted, traced } = own;
        failpoint::hit("write.before-local-commit");
        let count = entries.len() as i64;
        let commit = |span: &Span| span.child_span("local commit", [("netsy.entries", count.into())]);
        let commits: Vec<Span> = traced.iter().map(commit).collect();
        if let Err(failure) = self.commit(&entries).await {
            return rules::after_failed_commit(failure);
        }
        drop(commits);
        self.metrics.usage.commit(accepted);
        failpoint::hit("write.after-local-commit");
        // This copy may commit the entries, so the second thread must first have passed them to the publisher.
        drop(self.evaluator.lock().await);
        self.state.store.write().written_through(self.db.end().position);
        self.changed();
        sending_if(self.handle.is_light(&entries), || self.report_durable(seq));
        if self.handle.is_overtaken() {
            // It may be waiting for space in the queue.
            self.handle.overtaking.raise();
        }
        Ok(())
    }

    /// Starts to create entries. The state must be at the log's end.
    async fn lead(&mut self, primary: Arc<Primary>) {
        let mut evaluator = self.evaluator.lock().await;
        if primary.is_retired() || primary.term <= self.progress.retired_term {
            return;
        }
        self.applier.suspend();
        let end = self.db.end().index;
        let at = {
            let mut store = self.state.store.write();
            store.lease_extend_all(boot_millis());
            let own_entry = if store.last_term() == primary.term { end } else { end.next() };
            primary.lease_timers.get_or_init(|| (store.lease_timers(), own_entry));
            (store.visible_index(), store.last_index())
        };
        if at != (end, end) {
            let (visible, last) = at;
            self.driver.halt(format!(
                "cannot become Primary: the log ends at {end}, but the state is at {visible} and {last}"
            ));
            return;
        }
        observe(|| Observation::Leads { term: primary.term, runs: self.db.term_runs().to_vec(), end });
        let bump = self.due_revision_bump();
        primary.begin(end, bump.is_some());
        evaluator.measure();
        evaluator.leading = Some(primary.clone());
        evaluator.revision_bump = bump;
        drop(evaluator);
        self.driver.leading(primary);
    }

    /// Rolls the state back to the applied index (R7, R8). The rows stay: the next Primary decides which belong to the
    /// log.
    async fn retire(&mut self, term: Term, applied: LogIndex) {
        self.progress.retired_term = self.progress.retired_term.max(term);
        let mut evaluator = self.evaluator.lock().await;
        let Some(primary) = evaluator.leading.take() else { return };
        // Paused proposals now go to the new Primary.
        self.handle.wake_if_paused();
        // The engine's command to apply these may still be queued. Executed after the rollback, it would report entries
        // as applied and acknowledge their writes, although readers cannot see them.
        if let Some(index) = rules::apply_before_rollback(applied) {
            primary.apply_through(index);
        }
        let visible = {
            let mut store = self.state.store.write();
            let visible = store.visible_index();
            if let Err(error) = store.rollback(visible) {
                drop(store);
                self.driver.halt(error.to_string());
                return;
            }
            store.lease_forget_deadlines();
            visible
        };
        self.state.compactions.roll_back(visible);
        let end = self.db.end().index;
        if end < visible {
            // The queue had them before the step-down, so they must be stored by now.
            self.driver.halt(format!("entries up to {visible} were applied, but the local database ends at {end}"));
            return;
        }
        self.applier.resume();
    }

    /// Publishes the log's bounds after a change to the database.
    pub(super) fn changed(&mut self) {
        self.local.observe_database(&self.db);
        observe(|| Observation::Marked { applied: self.db.progress().visible_index, stored: self.db.end().index });
        let partial = self.db.progress().partial_through;
        if partial != self.progress.partial {
            observe(|| Observation::Trimmed(partial));
            self.progress.partial = partial;
            self.driver.first_entry_changed(partial.next());
        }
    }

    /// Commits to the local database. Retries while the disk is full or another process locks the database, because
    /// others depend on these entries. Other errors are permanent.
    async fn commit(&mut self, entries: &[(Position, Arc<Entry>)]) -> Result<(), NotStored> {
        activity::record();
        self.handle.disk.begin();
        let last_term = self.db.end().term;
        let end = entries.last().map_or(self.db.end().index, |(_, entry)| entry.index);
        loop {
            let batch = localdb::Batch {
                entries,
                visible_index: Some(rules::stored_applied_index(self.state.applied_index(), end)),
                uploaded: self.uploaded(),
                ..localdb::Batch::default()
            };
            simulation::delay(Work::DiskWrite).await;
            match self.db.commit(&batch) {
                Ok(()) => break,
                Err(error) if error.is_transient() => {
                    self.back_off(&error).await;
                    if self.handle.host.is_ended() {
                        return Err(NotStored);
                    }
                }
                Err(error) => {
                    self.driver.halt(format!("local database: {error}"));
                    return Err(NotStored);
                }
            }
        }
        self.local.term_starts.appended(last_term, entries);
        self.clear_disk_full();
        let bytes = entries.iter().map(|(_, entry)| entry.payload_bytes()).sum();
        self.metrics.local_commit(self.handle.disk.end_commit(), self.db.last_sync(), entries.len(), bytes);
        simulation::delay(Work::Preemption).await;
        Ok(())
    }

    /// The object log's end, if it is newer than the recorded one and the database has the same entries.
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
    /// Adds the entries of `item`, or returns it if it has none.
    fn add(&mut self, item: QueueItem) -> Option<QueueItem> {
        let QueueItem::Op { seq, op } = item else { return Some(item) };
        let bytes = op.cost();
        match (op, &mut self.own) {
            (Op::Store(entries), _) => self.received.extend(entries),
            (Op::StoreOwn(own), None) => self.own = Some(own),
            (Op::StoreOwn(more), Some(own)) => {
                own.entries.extend(more.entries);
                own.traced.extend(more.traced);
                own.accepted = more.accepted;
            }
            (op, _) => return Some(QueueItem::Op { seq, op }),
        }
        self.bytes = self.bytes + bytes;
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

/// At light load, this thread also sends the peer messages that result from `work`, instead of waking another for them.
pub(super) fn sending_if(is_light: bool, work: impl FnOnce()) {
    if is_light { inline::scope(work) } else { work() }
}

/// The engine sees a slow operation, as with a stalled disk, so a Primary transfers leadership.
async fn wait_for_database_lock(error: &localdb::Error) {
    tracing::warn!(
        event = "database_in_use",
        %error,
        "local database: locked by another process; waiting for the lock"
    );
    sleep_thread(COMMIT_RETRY_PAUSE).await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Unavailable;
    use crate::test_nodes::{HungDisk, alone, buckets, eventually, member};
    use crate::write::queue::Payload;
    use netsy_api::etcdserverpb::{PutRequest, RangeRequest};
    use netsy_api::ids::{Revision, UnixMillis};
    use netsy_mvcc::WriteRequest;
    use netsy_protocol::command::LocalOp;

    #[tokio::test]
    async fn nothing_is_stored_after_a_failed_operation() {
        let directory = tempfile::tempdir().expect("a directory");
        let node = alone(directory.path(), |_| ()).await;
        // Queue an entry that leaves a gap in the log, then a promise.
        let index = LogIndex(1 << 40);
        let seq = LocalSeq(1 << 40);
        let entry = Entry { index, term: Term(1), time: UnixMillis(0), revision: Revision(1 << 40), mutations: vec![] };
        let mut payload = Payload { entries: vec![Arc::new(entry)], ..Payload::default() };
        let queue = &node.0.log_thread.queue;
        queue.push(seq, payload.complete(LocalOp::Store { from: index, through: index }));
        queue.push(LocalSeq(seq.0 + 1), Op::Promise(Term(1 << 40)));
        let promised = node.0.log_thread.with(|db| db.promised_term()).await;
        assert!(promised.is_err(), "{promised:?}");
        assert!(node.0.host.is_ended());
        node.finish().await;
    }

    #[tokio::test]
    async fn writes_commit_and_are_applied_everywhere_while_any_one_disk_hangs() {
        let directory = tempfile::tempdir().expect("a directory");
        let mut nodes = vec![];
        for name in ["a", "b", "c"] {
            nodes.push(member(directory.path(), name, buckets(directory.path()).await, |_| ()).await);
        }
        eventually("three voters", || nodes[0].0.driver.status().manifest.is_some_and(|m| m.voters.len() == 3)).await;
        for (number, slow) in nodes.iter().enumerate().rev() {
            let disk = HungDisk::of(slow).await;
            let put = PutRequest { key: "k".into(), value: number.to_string().into(), ..PutRequest::default() };
            let revision = nodes[0].write(WriteRequest::Put(put)).await.expect("a write").revision;
            slow.wait_revision(revision).await.expect("applied");
            assert!(slow.0.local.durable_index() < slow.0.state.applied_index());
            disk.resume().await;
            slow.0.local.wait_durable(slow.0.state.applied_index()).await.expect("stored afterwards");
        }
        for node in nodes.into_iter().rev() {
            node.finish().await;
        }
    }

    /// The engine did not request the maintenance task, and does not see the writes queued behind it.
    #[tokio::test]
    async fn a_primary_whose_disk_hangs_in_maintenance_is_replaced() {
        let directory = tempfile::tempdir().expect("a directory");
        let a = member(directory.path(), "a", buckets(directory.path()).await, |_| ()).await;
        let b = member(directory.path(), "b", buckets(directory.path()).await, |_| ()).await;
        let voters = || a.0.driver.status().manifest.map_or(0, |known| known.voters.len());
        let began = Instant::now();
        while voters() < 2 {
            assert!(began.elapsed() < Duration::from_secs(60), "it gets no vote");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let disk = HungDisk::of(&a).await;
        let began = Instant::now();
        while b.0.driver.role().primary().is_none() {
            assert!(began.elapsed() < Duration::from_secs(60), "nobody takes its place");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        disk.resume().await;
        for node in [a, b] {
            node.finish().await;
        }
    }

    #[tokio::test]
    async fn a_write_waits_for_another_process_that_locks_the_database() {
        let directory = tempfile::tempdir().expect("a directory");
        let node = alone(directory.path(), |_| ()).await;
        let other = rusqlite::Connection::open(node.0.config.data_dir.join("db.sqlite3")).expect("open");
        other.execute_batch("BEGIN IMMEDIATE").expect("begin");
        let ends = async {
            // SQLite's busy timeout is 5 s.
            tokio::time::sleep(Duration::from_secs(7)).await;
            other.execute_batch("COMMIT").expect("end");
        };
        let put = PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() };
        let (written, ()) = tokio::join!(node.write(WriteRequest::Put(put)), ends);
        written.expect("a write");
        node.0.log_thread.with(|_| ()).await.expect("the log thread goes on");
        assert!(!node.0.host.is_ended());
        node.finish().await;
    }

    #[tokio::test]
    async fn a_write_queued_behind_a_hung_disk_is_abandoned_when_the_term_ends() {
        let directory = tempfile::tempdir().expect("a directory");
        let node = alone(directory.path(), |_| ()).await;
        let disk = HungDisk::of(&node).await;
        let put = PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() };
        let mut written = Box::pin(node.write(WriteRequest::Put(put)));
        assert!(futures::poll!(&mut written).is_pending());
        let term = node.term();
        node.0.driver.depose(term);
        let result = tokio::time::timeout(Duration::from_secs(5), written).await;
        assert_eq!(result, Ok(Err(Unavailable::NotPrimary.into())), "it is forwarded to the next Primary");
        disk.resume().await;
        node.serving().await.expect("serves again");
        let key = RangeRequest { key: "k".into(), ..RangeRequest::default() };
        assert_eq!(node.range(&key).await.expect("a read").count, 0, "it is not done later either");
        node.finish().await;
    }
}
