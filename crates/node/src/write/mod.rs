//! The log thread: the only writer of the local database, in every role.
//!
//! It executes the engine's operations in order, and stores consecutive entries with one sync. Promises, truncations,
//! snapshots and maintenance run between those syncs. Because there is one queue, entries accepted before a promise are
//! durable before it (R2). On the Primary it also evaluates proposals, unless its disk is slow (`evaluator`).
//!
//! # Points
//!
//! On a Primary, an entry passes these points. Each arrow leads to a point that is never further back. The three rows are
//! not ordered among themselves, because a quorum or the bucket can commit what the local disk has yet to store.
//!
//! ```text
//!   applied ──▶ committed ──┐
//! evictable ──▶ durable ────┼──▶ evaluated
//!               uploaded ───┘
//! ```
//!
//! - *Evaluated*: the state's head has the entry. Only later writes see it.
//! - *Committed*: a quorum or the bucket has it (R5).
//! - *Applied*: reads and watches see it, and its response is sent (R8).
//! - *Durable*: the local database has it.
//! - *Evictable*: its values may leave memory.
//! - *Uploaded*: the object log has it.
//!
//! [`points`] checks that order after each local commit. A replica evaluates nothing, and its applier checks that the state
//! and the database give an entry the same position.
//!
//! # Locks
//!
//! A thread takes them in this order: the evaluator, the publisher, the state. The engine's lock may be taken under the
//! evaluator's. Those of the queue, the window, the applier's queue and [`Turns`] are held only for a moment. While the node
//! leads, no thread waits for the disk with any of them.

mod batch;
mod disk_pace;
pub(crate) mod evaluator;
mod no_op;
mod nospace;
pub(crate) mod overdraft;
mod points;
pub(crate) mod primary;
pub(crate) mod proposal;
pub(crate) mod publisher;
pub(crate) mod queue;
mod revision_bump;
pub(crate) mod rules;
mod spacing;
mod step_down;
mod turns;
pub(crate) mod upload_buffer;
pub(crate) mod window;
pub(crate) mod worker;

use crate::error::{LogStopped, NodeError, Unavailable};
use crate::fair_queue::Permit;
use crate::host::Host;
use crate::telemetry::trace;
use crate::write::disk_pace::DiskPace;
use crate::write::overdraft::Overdraft;
use crate::write::primary::Primary;
use crate::write::proposal::{Claim, Proposal, Reply, Responder};
use crate::write::queue::{Op, OpQueue, QueueItem, StepDown};
use crate::write::spacing::Spacing;
use crate::write::turns::Turns;
use netsy_api::ids::{LogIndex, Term};
use netsy_localdb as localdb;
use netsy_protocol::engine::Creating;
use netsy_protocol::engine::NotPrimary;
use netsy_protocol::event::LocalSeq;
use netsy_runtime::sleep_thread;
use parking_lot::Mutex;
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

/// The capacity of the command channel and of the proposal channel. Further senders wait.
const QUEUE_COMMANDS_MAX: usize = 8192;

/// What the log thread needs from the driver.
pub(crate) trait LogEvents: Send + Sync {
    fn may_create(&self, term: Term) -> Creating;
    /// Registers evaluated entries through `last` before they are sent, and queues `store` without waking the thread.
    fn appended(&self, term: Term, last: LogIndex, store: Op) -> Result<(), NotPrimary>;
    /// Every operation through `seq` is durable.
    fn durable(&self, seq: LocalSeq);
    /// The database holds complete entries only from `index` on.
    fn first_entry_changed(&self, index: LogIndex);
    /// A snapshot is about to replace the database.
    fn installing(&self);
    fn disk_full(&self, full: bool);
    /// The thread evaluates proposals for `primary` from now on. If a revision bump is due, it precedes the first one.
    fn leading(&self, primary: Arc<Primary>, is_bump_due: bool);
    fn halt(&self, why: String);
}

type Task = Box<dyn FnOnce(&mut localdb::Writer) + Send>;

pub(crate) enum Command {
    /// Proposals or operations of the engine are waiting.
    Wake,
    Run(Task),
    Stop {
        done: oneshot::Sender<localdb::Writer>,
    },
}

/// The handle through which other components reach the thread.
pub(crate) struct LogThread {
    /// Operations that the engine requested.
    pub(crate) queue: OpQueue,
    pub(crate) disk: DiskPace,
    pub(crate) overdraft: Overdraft,
    spacing: Mutex<Spacing>,
    commands: mpsc::Sender<Command>,
    proposals: mpsc::Sender<(Proposal, Responder)>,
    pub(crate) turns: Turns,
    /// Incremented when a task starts and when it ends, so it is odd while one runs.
    tasks: AtomicU64,
    durable: watch::Sender<LocalSeq>,
    host: Arc<Host>,
}

impl LogThread {
    /// The receivers are for [`LogWorker::run`](worker::LogWorker::run) and the [`Evaluator`](evaluator::Evaluator).
    pub(crate) fn new(host: Arc<Host>) -> (Self, mpsc::Receiver<Command>, mpsc::Receiver<(Proposal, Responder)>) {
        let (commands, to_execute) = mpsc::channel(QUEUE_COMMANDS_MAX);
        let (proposals, to_evaluate) = mpsc::channel(QUEUE_COMMANDS_MAX);
        let handle = Self {
            queue: OpQueue::default(),
            disk: DiskPace::default(),
            overdraft: Overdraft::default(),
            spacing: Mutex::default(),
            commands,
            proposals,
            turns: Turns::default(),
            tasks: AtomicU64::new(0),
            durable: watch::Sender::new(LocalSeq(0)),
            host,
        };
        (handle, to_execute, to_evaluate)
    }

    /// Proposes a write and waits for it to commit. If `cancelled` resolves before evaluation begins, the write fails
    /// with that reason and never takes effect; otherwise it could wait forever behind a full or stalled disk.
    ///
    /// `Reply::Deferred` means that the write had no effect: the caller must read from the disk and propose it again.
    ///
    /// Thousands of these futures may exist at once, so keep the future small.
    pub(crate) async fn write<F: Future<Output = Unavailable>>(
        &self,
        request: Proposal,
        permit: Option<Permit>,
        cancelled: impl FnOnce() -> F,
    ) -> Result<Reply, NodeError> {
        let (to, mut response) = oneshot::channel();
        let claim = Claim::default();
        let reply = Responder { to, claim: claim.clone(), permit, span: trace::child_span("write") };
        let mut cancelled = pin!(cancelled());

        match self.proposals.try_send((request, reply)) {
            Ok(()) => {}
            Err(TrySendError::Closed(_)) => return Err(LogStopped.into()),
            Err(TrySendError::Full(proposal)) => {
                tokio::select! {
                    biased;
                    sent = Box::pin(self.proposals.send(proposal)) => sent.map_err(|_| LogStopped)?,
                    // The proposal was never queued, so it cannot take effect.
                    why = &mut cancelled => return Err(why.into()),
                }
            }
        }
        self.wake_evaluator();

        let why = tokio::select! {
            biased;
            response = &mut response => return response.map_err(|_| NodeError::from(LogStopped))?,
            why = cancelled => why,
        };

        // The evaluator takes the same claim before it evaluates the write, and only the first taker wins.
        let cancelled_before_evaluation = claim.take();
        if cancelled_before_evaluation {
            return Err(why.into());
        }

        // Evaluation has begun, so the write may take effect. The end of the term also produces a response.
        response.await.map_err(|_| NodeError::from(LogStopped))?
    }

    /// Runs `f` on the log thread with the database, after all earlier commands and operations.
    pub(crate) async fn with<T: Send + 'static>(
        &self,
        f: impl FnOnce(&mut localdb::Writer) -> T + Send + 'static,
    ) -> Result<T, LogStopped> {
        let (done, result) = oneshot::channel();
        let task = move |db: &mut localdb::Writer| {
            // The caller may have dropped the receiver.
            let _ = done.send(f(db));
        };

        self.send(Command::Run(Box::new(task))).await?;
        result.await.map_err(|_| LogStopped)
    }

    /// Makes the thread look at the engine's queue. A full command queue has the same effect.
    pub(crate) fn wake(&self) {
        let _ = self.commands.try_send(Command::Wake);
    }

    /// Like [`wake`](Self::wake), unless the thread has been woken already.
    fn wake_for_queue(&self) {
        if self.turns.claim_wakeup() {
            self.wake();
        }
    }

    /// Makes the thread create entries for `primary`, once all earlier operations are done.
    pub(crate) fn lead(&self, primary: Arc<Primary>) {
        self.queue.push_item(QueueItem::Lead(primary));
        self.wake_for_queue();
    }

    /// Queues a step-down without waking the log thread. The caller holds the engine's lock.
    pub(crate) fn queue_step_down(&self, step_down: StepDown) {
        self.turns.offer_step_down(step_down);
        self.queue.push_item(QueueItem::StepDown(step_down));
        self.hurry_step_down();
    }

    /// Keeps a step-down from waiting for a slow disk.
    fn hurry_step_down(&self) {
        if self.turns.has_step_down() && self.disk.is_slow() {
            self.turns.wake_second_thread();
        }
    }

    /// Wakes the thread whose turn it is to evaluate proposals.
    fn wake_evaluator(&self) {
        if self.turns.is_pipelined() { self.turns.wake_second_thread() } else { self.wake_for_queue() }
    }

    /// Lets proposals that wait for a leadership transfer or a stop check whether they can proceed.
    pub(crate) fn wake_if_paused(&self) {
        if self.turns.is_paused() {
            self.wake_evaluator();
        }
    }

    /// Lets the second thread evaluate the proposals while the disk is slow and `others_commit`: this node is the
    /// Primary, and the other voters can commit without its disk. If they cannot, writes wait unevaluated, so that they
    /// can still be cancelled or forwarded.
    pub(crate) fn choose_evaluator(&self, others_commit: bool) {
        if self.turns.set_pipelined(others_commit && self.disk.is_slow()) {
            self.wake_evaluator();
        }
        self.hurry_step_down();
    }

    /// The number of waiting proposals or of waiting commands, whichever is greater.
    pub(crate) fn queued(&self) -> usize {
        let proposals = self.waiting_proposals();
        let commands = self.commands.max_capacity() - self.commands.capacity();
        proposals.max(commands)
    }

    /// While the CPU is saturated, pauses so that more proposals join the next batch ([`spacing`]). The caller must not
    /// hold the evaluator's lock.
    async fn wait_for_larger_batch(&self) {
        let pause = self.spacing.lock().pause(Instant::now(), self.waiting_proposals());
        if !pause.is_zero() {
            sleep_thread(pause).await;
        }
    }

    fn waiting_proposals(&self) -> usize {
        self.proposals.max_capacity() - self.proposals.capacity()
    }

    /// Identifies the task that is running, so that a stall can be detected.
    pub(crate) fn running_task(&self) -> Option<u64> {
        let starts_and_ends = self.tasks.load(Ordering::Acquire);
        let is_running = !starts_and_ends.is_multiple_of(2);
        is_running.then_some(starts_and_ends)
    }

    /// Waits until the engine's operation `seq` is durable.
    pub(crate) async fn wait_durable(&self, seq: LocalSeq) -> Result<(), LogStopped> {
        self.host.wait_for(&self.durable, |durable| *durable >= seq).await
    }

    /// Stops the thread and returns the database.
    pub(crate) async fn stop(&self) -> Option<localdb::Writer> {
        let (done, stopped) = oneshot::channel();
        self.send(Command::Stop { done }).await.ok()?;
        stopped.await.ok()
    }

    async fn send(&self, command: Command) -> Result<(), LogStopped> {
        self.commands.send(command).await.map_err(|_| LogStopped)
    }
}
