//! Runs the ready tasks in an order that the seed chooses.
//!
//! Ready tasks form a set, so the order in which Tokio's channels wake them has no effect. Tokio provides only the timers:
//! its paused clock jumps to the next one when no task is ready.

use super::process::Process;
use crate::world::World;
use futures::future::BoxFuture;
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Wake, Waker};

/// More steps than this within one simulated millisecond mean that a task is spinning.
const STEPS_PER_INSTANT_MAX: u64 = 200_000;

#[derive(Default)]
pub(crate) struct Scheduler {
    tasks: Mutex<BTreeMap<u64, Task>>,
    /// Until when tasks have no processor.
    preempted: Mutex<BTreeMap<u64, u64>>,
    spawned: AtomicU64,
    ready: Arc<Ready>,
}

struct Task {
    process: Option<Arc<Process>>,
    future: BoxFuture<'static, ()>,
    waker: Waker,
}

#[derive(Default)]
struct Ready {
    tasks: Mutex<BTreeSet<u64>>,
    runner: AtomicWaker,
}

struct TaskWaker(u64, Arc<Ready>);

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.1.tasks.lock().insert(self.0);
        self.1.runner.wake();
    }
}

impl Scheduler {
    pub(crate) fn spawn(&self, process: Option<Arc<Process>>, future: BoxFuture<'static, ()>) {
        let id = self.spawned.fetch_add(1, Ordering::Relaxed);
        let waker = Waker::from(Arc::new(TaskWaker(id, self.ready.clone())));
        waker.wake_by_ref();
        self.tasks.lock().insert(id, Task { process, future, waker });
    }

    /// Stops all of a task, including the other branches of a `select!` that could cancel it. A timer must wake it at `until`.
    pub(super) fn preempt(&self, task: u64, until: u64) {
        self.preempted.lock().insert(task, until);
    }

    fn is_preempted(&self, world: &World, task: u64) -> bool {
        let mut preempted = self.preempted.lock();
        preempted.retain(|_, until| *until > world.now());
        preempted.contains_key(&task)
    }

    /// Drops the tasks of `process`, or with `None` those that belong to no process.
    pub(crate) fn cancel(&self, process: Option<&Arc<Process>>) {
        let owned = |_: &u64, task: &mut Task| task.process.as_ref().map(Arc::as_ptr) == process.map(Arc::as_ptr);
        // Collected first, because a destructor may spawn.
        let cancelled: Vec<_> = self.tasks.lock().extract_if(.., owned).collect();
        drop(cancelled);
    }

    /// Runs tasks until `done` resolves or a violation is found.
    pub(crate) async fn run<T>(&self, world: &World, done: impl Future<Output = T>) -> Option<T> {
        let (mut done, mut instant, mut steps) = (pin!(done), 0, 0);
        let running = std::future::poll_fn(|cx| {
            while let Some(id) = self.take_ready(world) {
                (instant, steps) = (world.now(), if world.now() == instant { steps + 1 } else { 0 });
                if steps > STEPS_PER_INSTANT_MAX {
                    world.journal.violation(format!("a task is spinning at {instant} ms"));
                }
                self.step(world, id);
                if world.journal.has_failed() {
                    return Poll::Ready(None);
                }
            }
            self.ready.runner.register(cx.waker());
            done.as_mut().poll(cx).map(Some)
        });
        // Tokio's budget would make all tasks yield together, at points that depend on each other.
        tokio::task::coop::unconstrained(running).await
    }

    fn take_ready(&self, world: &World) -> Option<u64> {
        let mut ready = self.ready.tasks.lock();
        let last = ready.len().checked_sub(1)?;
        let id = *ready.iter().nth(world.between((0, last as u64)) as usize)?;
        ready.take(&id)
    }

    fn step(&self, world: &World, id: u64) {
        let Some(mut task) = self.tasks.lock().remove(&id) else { return };
        let process = task.process.clone();
        if process.as_ref().is_some_and(|process| process.park_if_paused(&task.waker)) || self.is_preempted(world, id) {
            self.tasks.lock().insert(id, task);
            return;
        }
        world.journal.begin_step(id, process.as_ref().map(|process| process.machine));
        let poll = || {
            let polled =
                catch_unwind(AssertUnwindSafe(|| task.future.as_mut().poll(&mut Context::from_waker(&task.waker))));
            match polled {
                Ok(Poll::Pending) if task.process.as_ref().is_none_or(|process| process.is_alive()) => {
                    self.tasks.lock().insert(id, task);
                }
                Ok(_) => {}
                Err(_) => world.journal.violation("a task panicked".to_owned()),
            }
        };
        match process {
            Some(process) => process.enter(poll),
            None => poll(),
        }
    }
}
