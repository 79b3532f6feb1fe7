//! Owns the protocol engine and the node's role. See docs/decisions/0006-protocol-engine.md.
//!
//! Inputs arrive from many threads, through `events` and `requests`, and take the engine's lock. Under that lock, operations on
//! the local database go to the log thread's queue, and everything else goes to one output queue. One caller at a time drains
//! it, so outputs take effect in order, and only they change the role. No output blocks.

mod bucket_calls;
mod commands;
pub(crate) mod control;
mod delegation;
mod events;
pub(crate) mod lost_commits;
mod quorum_loss;
pub(crate) mod read_index;
mod registrations;
mod reports;
pub(crate) mod requests;
mod revision_bump;
pub(crate) mod role;
#[cfg(test)]
mod tests;
mod ticks;
mod waiting_reads;

use crate::apply::AppliedState;
use crate::apply::applier::Applier;
use crate::cluster::Registry;
use crate::cluster::peers::PeerLinks;
use crate::config::NodeConfig;
use crate::driver::control::ControlCalls;
use crate::driver::waiting_reads::WaitingReads;
use crate::error::{Ended, StopError, Unavailable};
use crate::host::Host;
use crate::host::clock::boot_millis;
use crate::host::fail_stop::FailStop;
use crate::log::LocalLog;
use crate::log::commit_marker::CommitMarker;
use crate::object_log::loader::Loader;
use crate::object_log::uploader::Uploader;
use crate::replication::Streams;
use crate::telemetry::BucketHealth;
use crate::telemetry::elections::Elections;
use crate::telemetry::metrics::Metrics;
use crate::write::LogThread;
use crate::write::primary::Primary;
use crate::write::queue::{Op, Payload, StepDown};
use netsy_api::ids::{Revision, Term};
use netsy_protocol::command::Command;
use netsy_protocol::engine::Engine;
use netsy_protocol::event::{CallId, Event, LocalSeq};
use netsy_protocol::rejection::Rejection;
use netsy_runtime::simulation::{self, Point, Work};
use parking_lot::Mutex;
use quorum_loss::QuorumLoss;
use role::Role;
use std::collections::{BTreeMap, VecDeque};
use std::future::Future;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Weak};
use ticks::Timer;
use tokio::sync::{oneshot, watch};

/// The components on which the driver executes the engine's commands.
pub(crate) struct Workers {
    pub(crate) applier: Arc<Applier>,
    pub(crate) log_thread: Arc<LogThread>,
    pub(crate) streams: Arc<Streams>,
    pub(crate) uploader: Uploader,
    pub(crate) loader: Arc<Loader>,
    pub(crate) control: ControlCalls,
    pub(crate) peers: Arc<PeerLinks>,
}

/// What the driver shares with the rest of the node.
pub(crate) struct Context {
    pub(crate) config: Arc<NodeConfig>,
    pub(crate) host: Arc<Host>,
    pub(crate) state: Arc<AppliedState>,
    pub(crate) local: Arc<LocalLog>,
    pub(crate) registry: Arc<Registry>,
    pub(crate) health: Arc<BucketHealth>,
    pub(crate) metrics: Arc<Metrics>,
}

pub(crate) struct Driver {
    /// For the tasks that the driver spawns.
    this: Weak<Self>,
    engine: Mutex<Engine>,
    outputs: Mutex<Outputs>,
    role: Role,
    timer: Timer,
    reads: WaitingReads,
    commit_mark: CommitMarker,
    /// Cancels bucket requests that the engine may abandon.
    cancellations: Mutex<BTreeMap<CallId, oneshot::Sender<()>>>,
    /// Counts the watch floors that have come into force.
    watch_floors: AtomicU64,
    /// When the listing of the current registrations began.
    newest_listing: Mutex<Option<tokio::time::Instant>>,
    notices: Notices,
    workers: Workers,
    context: Context,
}

#[allow(clippy::large_enum_variant)] // Nearly all outputs are the engine's.
enum Output {
    Engine(Command),
    /// The voters have elected this node.
    Elected(Arc<Primary>),
    /// The log thread accepts proposals for this term.
    Leading(Arc<Primary>),
    /// Takes the term and the Primary from the engine's status.
    RefreshRole,
}

/// What one step has queued.
#[derive(Default)]
struct Queued {
    wakes_log_thread: bool,
    has_outputs: bool,
    last_local: Option<LocalSeq>,
}

#[derive(Default)]
struct Outputs {
    queue: VecDeque<Output>,
    draining: bool,
}

/// What the engine has announced, kept for those who wait for it or report it.
#[derive(Default)]
struct Notices {
    /// The cluster no longer needs this node, which only finishes its requests.
    left: watch::Sender<bool>,
    /// Set at the end of a graceful stop, with what it left undone as the error.
    stopped: watch::Sender<Option<Result<(), StopError>>>,
    /// The newest compaction that every node has agreed to.
    agreed_compaction: watch::Sender<Revision>,
    /// Why the last operator request was rejected.
    rejection: Mutex<Option<Rejection>>,
    /// Held during an operator request, so that a rejection belongs to it.
    operator: tokio::sync::Mutex<()>,
    /// The voters can elect without the bucket.
    delegated: AtomicBool,
    quorum: Mutex<QuorumLoss>,
    elections: Mutex<Elections>,
}

impl Driver {
    /// `term` is that of the log's last entry. Nothing happens before [`start`](Self::start).
    pub(crate) fn new(
        engine: Engine,
        term: Term,
        commit_mark: CommitMarker,
        workers: Workers,
        context: Context,
    ) -> Arc<Self> {
        Arc::new_cyclic(|this| Self {
            this: this.clone(),
            engine: Mutex::new(engine),
            outputs: Mutex::default(),
            role: Role::new(term),
            timer: Timer::default(),
            reads: WaitingReads::default(),
            commit_mark,
            cancellations: Mutex::default(),
            watch_floors: AtomicU64::new(0),
            newest_listing: Mutex::default(),
            notices: Notices::default(),
            workers,
            context,
        })
    }

    /// Executes the engine's first commands, and starts its ticks.
    pub(crate) fn start(&self) {
        self.step(|_, _| ());
        self.spawn("ticks", |driver| async move { driver.run_ticks().await });
    }

    pub(crate) fn role(&self) -> &Role {
        &self.role
    }

    /// Ends the node with an error, because continuing could lose committed state.
    pub(crate) fn halt(&self, why: String) {
        if self.context.host.is_ended() {
            // After the end, a full disk or a missing log thread says nothing about the data.
            tracing::debug!(%why, "the node had already stopped");
        } else {
            tracing::error!(event = "halted", %why, "halted");
        }
        self.end(Unavailable::LeaderChanged, Ended::Failed(format!("halted: {why}")));
    }

    /// Ends the node. Waiting writes fail with `reason`.
    pub(crate) fn end(&self, reason: Unavailable, ended: Ended) {
        self.context.host.begin_stop();
        if let Some(primary) = self.role.acting() {
            primary.end(reason);
        }
        self.context.state.hub.stop();
        self.workers.applier.stop();
        self.context.host.set_ended(ended);
        self.reads.end();
    }

    fn spawn<F: Future<Output = ()> + Send + 'static>(&self, name: &'static str, task: impl FnOnce(Arc<Self>) -> F) {
        if let Some(this) = self.this.upgrade() {
            self.context.host.spawn(name, task(this));
        }
    }

    /// Reads from the engine.
    fn query<T>(&self, query: impl FnOnce(&Engine, u64) -> T) -> T {
        query(&self.engine.lock(), boot_millis())
    }

    fn handle(&self, event: Event) {
        self.handle_with(Payload::default(), event);
    }

    /// Like [`handle`](Self::handle), with the data that the event refers to. Returns the last local operation that results.
    fn handle_with(&self, payload: Payload, event: Event) -> Option<LocalSeq> {
        self.step_with(payload, |engine, now| engine.step(now, event)).1
    }

    /// Calls the engine, and executes the resulting outputs.
    fn step<T>(&self, input: impl FnOnce(&mut Engine, u64) -> T) -> T {
        self.step_with(Payload::default(), input).0
    }

    fn step_with<T>(&self, mut payload: Payload, input: impl FnOnce(&mut Engine, u64) -> T) -> (T, Option<LocalSeq>) {
        let _fail_stop = FailStop(&self.context.host, "engine");
        let mut engine = self.engine.lock();
        // Dropped before the lock is released, so that no other caller acts on a half-changed engine.
        let fail_stop = FailStop(&self.context.host, "engine");
        let result = input(&mut engine, boot_millis());
        let queued = self.queue_outputs(&mut engine, &mut payload);
        drop(fail_stop);
        drop(engine);
        self.run_queued(&queued);
        (result, queued.last_local)
    }

    /// Moves the engine's outputs to the log thread's queue and the driver's own.
    fn queue_outputs(&self, engine: &mut Engine, payload: &mut Payload) -> Queued {
        let log_thread = &self.workers.log_thread;
        let mut queued = Queued::default();
        // The driver's queue is locked at the first push, and stays locked until the end.
        let mut outputs = None;
        let mut push = |output| outputs.get_or_insert_with(|| self.outputs.lock()).queue.push_back(output);
        let has_panicked = self.context.host.has_panicked();

        while let Some(output) = engine.next_output() {
            let (seq, op) = match output {
                _ if has_panicked => continue,
                // The engine only knows indexes, so `complete` attaches the entries or the snapshot.
                Command::Local { seq, op } => (seq, payload.complete(op)),
                Command::Note { seq, promised, note } => (seq, Op::Note(promised, note)),
                Command::NoOp(no_op) => {
                    let primary = self.primary_with(no_op);
                    push(Output::Elected(primary.clone()));
                    (no_op.seq, Op::OpenTerm(no_op, primary))
                }
                output => {
                    // The state is rolled back in order with the log thread's operations, or earlier.
                    if let Command::StepDown { term, shown } = output {
                        log_thread.queue_step_down(StepDown { term, applied: shown });
                        queued.wakes_log_thread |= log_thread.turns.claim_wakeup();
                    }
                    push(Output::Engine(output));
                    continue;
                }
            };

            // The engine may have them applied before they are stored.
            match &op {
                Op::Store(entries) => self.workers.applier.keep(entries),
                Op::Truncate(after) => self.workers.applier.truncate(*after),
                _ => {}
            }

            log_thread.queue.push(seq, op);
            queued.wakes_log_thread |= log_thread.turns.claim_wakeup();
            queued.last_local = Some(seq);
        }

        Queued { has_outputs: outputs.is_some(), ..queued }
    }

    fn run_queued(&self, queued: &Queued) {
        if queued.wakes_log_thread {
            self.workers.log_thread.wake();
        }
        if queued.has_outputs {
            self.drain();
        }
    }

    /// Executes `output` after those that are already queued.
    fn emit(&self, output: Output) {
        let _fail_stop = FailStop(&self.context.host, "engine");
        self.outputs.lock().queue.push_back(output);
        self.drain();
    }

    /// Executes the queued outputs, unless another caller is doing so.
    fn drain(&self) {
        if simulation::is_contended() && !std::mem::replace(&mut self.outputs.lock().draining, true) {
            // Stands for another thread that is draining.
            return self.spawn("outputs", |driver| async move {
                simulation::hold_at(Point::Outputs).await;
                simulation::delay(Work::Preemption).await;
                driver.outputs.lock().draining = false;
                driver.drain();
            });
        }

        loop {
            let batch = {
                let mut outputs = self.outputs.lock();
                if outputs.draining || outputs.queue.is_empty() {
                    return;
                }
                outputs.draining = true;
                std::mem::take(&mut outputs.queue)
            };

            for output in batch {
                match output {
                    Output::Engine(output) => self.execute(output),
                    Output::Elected(primary) => drop(self.role.set_acting(Some(primary))),
                    Output::Leading(primary) => self.begin_serving(&primary),
                    Output::RefreshRole => self.refresh_role(),
                }
            }
            self.outputs.lock().draining = false;
        }
    }
}
