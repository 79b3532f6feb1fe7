//! The log thread: the only one that changes the local database, whatever role the node has.
//!
//! Everything that waits is done in the order it came in. Writes of clients are evaluated and committed in batches
//! while this node is Primary ([`writer`](crate::writer)); entries of a Primary that it follows are committed in
//! batches with one sync each; everything else (promises, truncation, restores, upkeep) runs between them. As the
//! queue is one, what was accepted before a promise is durable before the promise is (R2).

use crate::clock::boot_millis;
use crate::error::{NodeError, Unavailable};
use crate::fail_stop::FailStop;
use crate::failpoint;
use crate::load_log;
use crate::local_queue::{LocalItem, Op};
use crate::node::Inner;
use crate::primary::Primary;
use crate::publisher::{Reply, Room, Turn};
use crate::reads::StoredValues;
use crate::roles;
use crate::trace;
use crate::writer::{Answer, BATCH_BYTES_MAX, BATCH_REQUESTS_MAX, ENTRY_OVERHEAD_BYTES, Proposal};
use netsy_api::ids::{LogIndex, Position, Revision, Term};
use netsy_api::log::Entry;
use netsy_localdb as localdb;
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot};

use netsy_protocol::event::{Event, LocalSeq};

/// Commands that may wait for the thread; more wait in their callers.
pub(crate) const QUEUE_COMMANDS_MAX: usize = 8192;
/// Pause before a local commit that failed is tried again.
const COMMIT_RETRY_PAUSE: Duration = Duration::from_millis(500);

/// The note that names the newest process of this database that led a term (R9).
pub(crate) const LED_NOTE: &str = "led";

type Task = Box<dyn FnOnce(&mut localdb::Writer) + Send>;

pub(crate) enum Command {
    /// A client's write, for the Primary.
    Write {
        request: Proposal,
        reply: Reply,
    },
    /// The engine's queue has something.
    Kick,
    /// Anything else that needs the database.
    Run(Task),
    Stop {
        done: oneshot::Sender<localdb::Writer>,
    },
}

/// The thread is gone: the node stops.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Gone;

impl From<Gone> for NodeError {
    fn from(_: Gone) -> Self {
        Unavailable::Stopped.into()
    }
}

impl std::fmt::Display for Gone {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("the log thread has stopped")
    }
}

/// Something was not stored, and the node goes down. The thread ends: that a later operation is durable would stand for all
/// before it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NotStored;

/// What sends commands to the thread.
#[derive(Clone)]
pub(crate) struct LogThread(mpsc::Sender<Command>);

impl LogThread {
    pub(crate) fn channel() -> (Self, mpsc::Receiver<Command>) {
        let (commands, queue) = mpsc::channel(QUEUE_COMMANDS_MAX);
        (Self(commands), queue)
    }

    /// Has a write evaluated and waits until it is committed. Once what `over` makes tells why, one that was not begun by
    /// then is given up, and never done: behind a disk that is full or hangs it would wait for nothing.
    ///
    /// This waits for each write, of which there may be thousands: what it keeps meanwhile is to be little.
    pub(crate) async fn write<F: Future<Output = Unavailable>>(
        &self,
        request: Proposal,
        room: Option<Room>,
        over: impl FnOnce() -> F,
    ) -> Result<Answer, NodeError> {
        let (to, mut answer) = oneshot::channel();
        let turn = Turn::default();
        let reply = Reply { to, turn: turn.clone(), room, span: trace::part("write") };
        let mut over = pin!(over());
        match self.0.try_send(Command::Write { request, reply }) {
            Ok(()) => {}
            Err(TrySendError::Closed(_)) => return Err(Gone.into()),
            Err(TrySendError::Full(command)) => {
                tokio::select! {
                    biased;
                    sent = Box::pin(self.send(command)) => sent?,
                    // Not sent, and so not begun.
                    why = &mut over => return Err(why.into()),
                }
            }
        }
        let why = tokio::select! {
            biased;
            answer = &mut answer => return answer.map_err(|_| NodeError::from(Gone))?,
            why = over => why,
        };
        if turn.take() {
            return Err(why.into());
        }
        // Begun: it may be done, and who ends the term answers it.
        answer.await.map_err(|_| NodeError::from(Gone))?
    }

    /// Runs `f` with the database, after everything sent before.
    pub(crate) async fn with<T: Send + 'static>(
        &self,
        f: impl FnOnce(&mut localdb::Writer) -> T + Send + 'static,
    ) -> Result<T, Gone> {
        let (done, result) = oneshot::channel();
        let task = move |db: &mut localdb::Writer| {
            // Whoever asked may be gone: then nobody wants the result.
            let _ = done.send(f(db));
        };
        self.send(Command::Run(Box::new(task))).await?;
        result.await.map_err(|_| Gone)
    }

    /// The same, waiting on a thread that may block.
    pub(crate) fn with_blocking<T: Send + 'static>(
        &self,
        f: impl FnOnce(&mut localdb::Writer) -> T + Send + 'static,
    ) -> Result<T, Gone> {
        let (done, result) = oneshot::channel();
        let task = move |db: &mut localdb::Writer| {
            // Whoever asked may be gone: then nobody wants the result.
            let _ = done.send(f(db));
        };
        self.0.blocking_send(Command::Run(Box::new(task))).map_err(|_| Gone)?;
        result.blocking_recv().map_err(|_| Gone)
    }

    /// The engine's queue has something. A full queue of commands needs no kick: the thread looks at each turn.
    pub(crate) fn kick(&self) {
        let _ = self.0.try_send(Command::Kick);
    }

    /// Commands that wait for the thread.
    pub(crate) fn queued(&self) -> usize {
        self.0.max_capacity() - self.0.capacity()
    }

    /// Ends the thread; gives the database back.
    pub(crate) async fn stop(&self) -> Option<localdb::Writer> {
        let (done, stopped) = oneshot::channel();
        self.send(Command::Stop { done }).await.ok()?;
        stopped.await.ok()
    }

    async fn send(&self, command: Command) -> Result<(), Gone> {
        self.0.send(command).await.map_err(|_| Gone)
    }
}

/// What the thread runs on.
pub(crate) struct LogWork {
    pub(crate) node: Arc<Inner>,
    pub(crate) db: localdb::Writer,
    pub(crate) leading: Option<Arc<Primary>>,
    /// Becomes the first entry of the term.
    pub(crate) revision_bump: Option<Revision>,
    /// The newest term that is over for this process: who was about to lead it comes too late.
    over: Term,
    /// Entries up to here are not whole any more, as the engine was told.
    partial: LogIndex,
    /// The disk has no room, as the engine was told.
    disk_full: bool,
}

impl LogWork {
    pub(crate) fn new(node: Arc<Inner>, db: localdb::Writer) -> Self {
        Self { node, db, leading: None, revision_bump: None, over: Term(0), partial: LogIndex(0), disk_full: false }
    }

    /// Runs until told to stop, until nobody can send any more, or until something cannot be stored. Blocks: has a thread
    /// of its own.
    pub(crate) fn run(self, mut commands: mpsc::Receiver<Command>) {
        let _fail_stop = FailStop("log");
        // What could not be stored was said where that was found. The database is closed before the queue is: whoever sets
        // it aside waits for that.
        let _ = self.work(&mut commands);
    }

    fn work(mut self, commands: &mut mpsc::Receiver<Command>) -> Result<(), NotStored> {
        self.changed();
        let mut requests = Vec::with_capacity(BATCH_REQUESTS_MAX);
        while let Some(first) = commands.blocking_recv() {
            let mut next = Some(first);
            while let Some(command) = next.take() {
                match command {
                    Command::Write { request, reply } => {
                        failpoint::hit("write.accepted");
                        requests.push((request, reply));
                        if requests.len() < BATCH_REQUESTS_MAX {
                            next = commands.try_recv().ok();
                        }
                    }
                    Command::Kick => {}
                    Command::Run(task) => {
                        self.batch(&mut requests)?;
                        self.locals(None)?;
                        self.node.driver.tasks.fetch_add(1, Ordering::AcqRel);
                        task(&mut self.db);
                        self.node.driver.tasks.fetch_add(1, Ordering::AcqRel);
                        self.changed();
                    }
                    Command::Stop { done } => {
                        self.batch(&mut requests)?;
                        self.locals(None)?;
                        // Whoever asked for the stop may be gone; then the database just closes.
                        let _ = done.send(self.db);
                        return Ok(());
                    }
                }
            }
            self.batch(&mut requests)?;
            self.locals(None)?;
            if self.leading.is_none() {
                // Those that were held up are told to go elsewhere.
                self.batch(&mut requests)?;
            }
        }
        Ok(())
    }

    /// Does what the engine asked for; with `before`: what stands before that operation. Entries that follow each
    /// other share a sync.
    pub(crate) fn locals(&mut self, before: Option<LocalSeq>) -> Result<(), NotStored> {
        if before.is_none() {
            self.node.driver.locals.told.store(false, Ordering::Release);
        }
        let mut entries: Vec<Arc<Entry>> = Vec::new();
        let mut bytes = 0;
        let mut stored = None;
        while let Some(item) = self.node.driver.locals.pop(before) {
            if let LocalItem::Op { seq, op: Op::Store(more) } = item {
                bytes += more.iter().map(|e| e.payload_bytes() + ENTRY_OVERHEAD_BYTES).sum::<usize>();
                entries.extend(more);
                stored = Some(seq);
                if bytes >= BATCH_BYTES_MAX {
                    bytes = 0;
                    self.store(&mut entries, stored.take())?;
                }
                continue;
            }
            self.store(&mut entries, stored.take())?;
            bytes = 0;
            match item {
                LocalItem::Op { seq, op } => match self.operate(op) {
                    Ok(()) => {
                        self.changed();
                        self.node.local_done(seq);
                    }
                    Err(why) => {
                        self.node.halt(format!("local database: {why}"));
                        return Err(NotStored);
                    }
                },
                LocalItem::Lead(primary) => self.lead(primary),
                LocalItem::StepDown { term, shown } => self.retire(term, shown),
            }
        }
        self.store(&mut entries, stored)
    }

    fn operate(&mut self, op: Op) -> Result<(), String> {
        match op {
            Op::Promise(term) => {
                self.until_written(|db| db.set_promised_term(term))?;
                failpoint::hit("start.promised");
            }
            Op::Truncate(after) => {
                self.node.follower.truncated(after);
                self.until_written(|db| db.truncate_after(after))?;
            }
            Op::Led(session, term) => {
                let note = format!("{session} {term}");
                self.until_written(|db| db.set_note(LED_NOTE, note.as_bytes()))?;
            }
            Op::Install(snapshot) => {
                let index = snapshot.built.end().index;
                let visible_index = self.node.shown_index();
                let end = localdb::RestoreEnd { visible_index, uploaded: snapshot.uploaded };
                let restored = self.db.complete_restore(snapshot.built, &end).map_err(|e| e.to_string())?;
                self.node.follower.installed(index);
                // Before it is durable: a Primary hears of it before it has a receipt for what is in it.
                self.node.follower.tell_building(&self.node);
                self.until_written(|db| db.install(&restored))?;
            }
            Op::Missing(what) => return Err(what),
            Op::Store(_) => {}
        }
        Ok(())
    }

    /// Repeats a change while the disk is full, or another program is in the way; another error is one that repeating does not
    /// mend.
    fn until_written(
        &mut self,
        mut change: impl FnMut(&mut localdb::Writer) -> Result<(), localdb::Error>,
    ) -> Result<(), String> {
        loop {
            match change(&mut self.db) {
                Ok(()) => {
                    self.disk_has_room();
                    return Ok(());
                }
                Err(error) if error.may_pass() && !self.node.is_ended() => self.let_pass(&error),
                Err(error) => return Err(error.to_string()),
            }
        }
    }

    /// Waits before what met an error that [may pass](localdb::Error::may_pass) is repeated.
    fn let_pass(&mut self, error: &localdb::Error) {
        if error.is_busy() { wait_for_others(error) } else { self.wait_for_room(error) }
    }

    /// Nothing is answered from this node's own disk meanwhile; readiness says why, and a Primary hands over.
    fn wait_for_room(&mut self, error: &localdb::Error) {
        if !std::mem::replace(&mut self.disk_full, true) {
            tracing::error!(event = "disk_full", %error, "local database: not writable; writes are blocked until it is");
        }
        self.node.metrics.set_local_fault(Some(error.to_string()));
        self.node.engine(|engine, now| engine.handle(now, Event::DiskFull(true)));
        std::thread::sleep(COMMIT_RETRY_PAUSE);
    }

    fn disk_has_room(&mut self) {
        if std::mem::take(&mut self.disk_full) {
            self.node.metrics.set_local_fault(None);
            tracing::info!(event = "disk_has_room", "local database: writable again");
            self.node.engine(|engine, now| engine.handle(now, Event::DiskFull(false)));
        }
    }

    /// Commits entries of the Primary that is followed, or of the object log, with one sync.
    fn store(&mut self, entries: &mut Vec<Arc<Entry>>, seq: Option<LocalSeq>) -> Result<(), NotStored> {
        let Some(seq) = seq else { return Ok(()) };
        let mut position = self.db.end().position.next();
        let mut placed: Vec<(Position, Arc<Entry>)> = Vec::with_capacity(entries.len());
        for entry in entries.drain(..) {
            let next = Position(position.0 + entry.mutations.len() as u64);
            placed.push((position, entry));
            position = next;
        }
        failpoint::hit("follow.before-local-commit");
        self.commit(&placed)?;
        failpoint::hit("follow.after-local-commit");
        self.changed();
        self.node.follower.keep(placed);
        self.node.local_done(seq);
        Ok(())
    }

    /// The state is at the log's end: entries are made here from now on.
    fn lead(&mut self, primary: Arc<Primary>) {
        if primary.is_retired() || primary.term <= self.over {
            return;
        }
        self.node.follower.lead();
        let end = self.db.end().index;
        let at = {
            let mut store = self.node.store.write();
            store.lease_extend_all(boot_millis());
            (store.visible_index(), store.last_index())
        };
        if at != (end, end) {
            let (visible, last) = at;
            self.node.halt(format!(
                "cannot become Primary: the log ends at {end}, but the state is at {visible} and {last}"
            ));
            return;
        }
        primary.begin(end);
        self.measure();
        self.leading = Some(primary.clone());
        self.revision_bump = self.due_revision_bump();
        roles::led(&self.node, &primary);
        if self.revision_bump.is_some() {
            self.node.spawn("revision bump", crate::revision_bump::trigger(self.node.clone()));
        }
    }

    /// R7, R8: a state that was evaluated ahead goes back to what readers saw. Its rows stay: whoever leads now says
    /// which of them are the log's.
    fn retire(&mut self, term: Term, shown: LogIndex) {
        self.over = self.over.max(term);
        let Some(primary) = self.leading.take() else { return };
        // The engine's `Show` may not have been carried out yet. Done later, it would name entries that are rolled back
        // here as shown, and their writes as done, while readers do not see them.
        primary.publisher.advance(shown);
        let visible = {
            let mut store = self.node.store.write();
            let visible = store.visible_index();
            if let Err(error) = store.rollback(visible) {
                drop(store);
                self.node.halt(error.to_string());
                return;
            }
            store.lease_forget_deadlines();
            visible
        };
        self.node.compactions.roll_back(visible);
        let end = self.db.end().index;
        if end < visible {
            // A chunk that landed committed them, and the disk never took them.
            self.node.halt(format!("entries up to {visible} were applied, but the local database ends at {end}"));
            return;
        }
        self.node.follower.follow();
    }

    /// The database changed.
    pub(crate) fn changed(&mut self) {
        self.node.note_runs(self.db.term_runs());
        self.held();
        let partial = self.db.progress().partial_through;
        if partial != self.partial {
            self.partial = partial;
            self.node.engine(|engine, _| engine.set_entries_from(partial.next()));
        }
    }

    fn held(&self) {
        let end = self.db.end().index;
        self.node.held_locally.send_if_modified(|held| std::mem::replace(held, end) != end);
    }

    /// Commits to the local database. While its disk is full, or another program is in the way, this is repeated, since others
    /// build on it; any other failure is one that repeating does not mend.
    pub(crate) fn commit(&mut self, entries: &[(Position, Arc<Entry>)]) -> Result<(), NotStored> {
        let started = Instant::now();
        loop {
            let batch = localdb::Batch {
                entries,
                visible_index: Some(self.node.shown_index()),
                uploaded: self.uploaded(),
                ..localdb::Batch::default()
            };
            match self.db.commit(&batch) {
                Ok(()) => break self.node.metrics.usage.commit(),
                Err(error) if error.may_pass() => {
                    self.let_pass(&error);
                    if self.node.is_ended() {
                        return Err(NotStored);
                    }
                }
                Err(error) => {
                    self.node.halt(format!("local database: {error}"));
                    return Err(NotStored);
                }
            }
        }
        self.disk_has_room();
        let bytes = entries.iter().map(|(_, entry)| entry.payload_bytes()).sum();
        self.node.metrics.local_commit(started.elapsed(), self.db.last_sync(), entries.len(), bytes);
        Ok(())
    }

    /// What is to be noted of the object log: only where the database holds the same.
    fn uploaded(&self) -> Option<localdb::Uploaded> {
        let tail = self.node.tail();
        let news = tail.seq > self.db.progress().uploaded.seq;
        (news && load_log::fits(&self.db, &tail)).then(|| load_log::uploaded(&tail))
    }

    pub(crate) fn values(&self) -> StoredValues<'_> {
        StoredValues(&self.node.readers)
    }
}

/// The engine sees an operation that takes long, as on a disk that hangs: a Primary hands over.
fn wait_for_others(error: &localdb::Error) {
    tracing::warn!(
        event = "database_in_use",
        %error,
        "local database: locked by another process; waiting for the lock"
    );
    std::thread::sleep(COMMIT_RETRY_PAUSE);
}

/// What a state that ends at an index and is followed by one entry is: its position and revision.
pub(crate) fn before_entry(first: Position, entry: &Entry) -> (Position, Revision) {
    let moves = entry.mutations.iter().any(netsy_api::log::Mutation::is_key_change);
    (first, entry.bumped_from().unwrap_or(Revision(entry.revision.0 - i64::from(moves))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::local_queue::Brought;
    use crate::test_nodes::{HungDisk, alone, buckets, member};
    use netsy_api::etcdserverpb::{PutRequest, RangeRequest};
    use netsy_api::ids::UnixMillis;
    use netsy_mvcc::WriteRequest;
    use netsy_protocol::command::LocalOp;

    #[tokio::test]
    async fn nothing_is_stored_after_what_could_not_be() {
        let folder = tempfile::tempdir().expect("folder");
        let node = alone(folder.path(), |_| ()).await;
        // An entry that does not follow the log, then a promise.
        let (index, seq) = (LogIndex(1 << 40), LocalSeq(1 << 40));
        let entry = Entry { index, term: Term(1), time: UnixMillis(0), revision: Revision(1 << 40), mutations: vec![] };
        let mut brought = Brought { entries: vec![Arc::new(entry)], snapshot: None };
        let locals = &node.0.driver.locals;
        locals.push(seq, LocalOp::Store { from: index, through: index }, &mut brought);
        locals.push(LocalSeq(seq.0 + 1), LocalOp::Promise(Term(1 << 40)), &mut brought);
        let promised = node.0.thread.with(|db| db.promised_term()).await;
        assert!(promised.is_err(), "{promised:?}");
        assert!(node.0.is_ended());
        node.finish().await;
    }

    /// The engine asked for none of that, and hears of no write that waits behind it.
    #[tokio::test]
    async fn a_disk_that_hangs_in_the_upkeep_of_a_primary_costs_it_its_place() {
        let folder = tempfile::tempdir().expect("folder");
        let a = member(folder.path(), "a", buckets(folder.path()).await, |_| ()).await;
        let b = member(folder.path(), "b", buckets(folder.path()).await, |_| ()).await;
        let voters = || a.0.ask_engine(|engine, now| engine.status(now)).manifest.map_or(0, |known| known.voters.len());
        let began = Instant::now();
        while voters() < 2 {
            assert!(began.elapsed() < Duration::from_secs(60), "it gets no vote");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let disk = HungDisk::of(&a).await;
        let began = Instant::now();
        while b.0.leading().is_none() {
            assert!(began.elapsed() < Duration::from_secs(60), "nobody takes its place");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        disk.mend().await;
        for node in [a, b] {
            node.finish().await;
        }
    }

    #[tokio::test]
    async fn a_write_waits_for_another_program_that_changes_the_database() {
        let folder = tempfile::tempdir().expect("folder");
        let node = alone(folder.path(), |_| ()).await;
        let other = rusqlite::Connection::open(node.0.config.data_dir.join("db.sqlite3")).expect("open");
        other.execute_batch("BEGIN IMMEDIATE").expect("begin");
        let ends = async {
            // SQLite waits for 5 s.
            tokio::time::sleep(Duration::from_secs(7)).await;
            other.execute_batch("COMMIT").expect("end");
        };
        let put = PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() };
        let (written, ()) = tokio::join!(node.write(WriteRequest::Put(put)), ends);
        written.expect("a write");
        node.0.thread.with(|_| ()).await.expect("the log thread goes on");
        assert!(!node.0.is_ended());
        node.finish().await;
    }

    #[tokio::test]
    async fn a_write_behind_a_disk_that_hangs_is_given_up_when_the_term_ends() {
        let folder = tempfile::tempdir().expect("folder");
        let node = alone(folder.path(), |_| ()).await;
        let disk = HungDisk::of(&node).await;
        let put = PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() };
        let mut written = Box::pin(node.write(WriteRequest::Put(put)));
        assert!(futures::poll!(&mut written).is_pending());
        let term = node.term();
        node.0.engine(|engine, now| engine.chunk_taken(now, term, Some(term.next())));
        let told = tokio::time::timeout(Duration::from_secs(5), written).await;
        assert_eq!(told, Ok(Err(Unavailable::NotPrimary.into())), "the next Primary is asked instead");
        disk.mend().await;
        node.serving().await.expect("serves again");
        let key = RangeRequest { key: "k".into(), ..RangeRequest::default() };
        assert_eq!(node.range(&key).await.expect("a read").count, 0, "it is not done later either");
        node.finish().await;
    }
}
