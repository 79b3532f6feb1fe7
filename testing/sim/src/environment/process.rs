//! One process on a machine: what production code reaches through `netsy_runtime`.

use super::network;
use crate::mistakes::Mistake;
use crate::node::Running;
use crate::world::{World, sleep};
use futures::future::BoxFuture;
use netsy_api::ids::Term;
use netsy_node::{Node, Observation};
use netsy_runtime::simulation::{self, Clock, Point, Simulator, Socket, Work};
use parking_lot::Mutex;
use std::any::Any;
use std::io;
use std::sync::{Arc, Weak};
use std::task::Waker;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};

/// The wall clock when a run begins.
const EPOCH_MILLIS: u64 = 1_800_000_000_000;

pub(crate) struct Process {
    this: Weak<Self>,
    pub(crate) world: Arc<World>,
    pub(crate) machine: usize,
    pub(crate) state: Mutex<State>,
}

#[derive(Default)]
pub(crate) struct State {
    dead: bool,
    /// While the process is paused: since when, and the tasks that became ready.
    paused: Option<(u64, Vec<Waker>)>,
    /// Milliseconds spent paused.
    asleep: u64,
    pub(crate) listener: Option<mpsc::Sender<Box<dyn Socket>>>,
    pub(crate) running: Option<Running>,
    /// Set by SIGTERM, to the milliseconds between the exit and the next start.
    pub(crate) stop: Option<u64>,
    /// A write failed, so the process may exit with an error.
    pub(crate) disk_failed: bool,
    /// The process started before the operator configured the wrapping key.
    pub(crate) lacks_key: bool,
    /// The last term in which this process began to lead.
    pub(crate) term: Term,
    pub(crate) mistake: Option<Mistake>,
    /// The bucket that its settings name.
    pub(crate) location: usize,
    /// It has sent a write to a bucket.
    pub(crate) has_written: bool,
    /// One of those writes was a registration.
    pub(crate) has_registered: bool,
    /// The store has rejected one of its requests.
    pub(crate) was_refused: bool,
    /// When the last of the work that it has begun will end.
    pub(crate) busy_until: u64,
}

impl Process {
    pub(crate) fn new(world: &Arc<World>, machine: usize) -> Arc<Self> {
        Arc::new_cyclic(|this| Self { this: this.clone(), world: world.clone(), machine, state: Mutex::default() })
    }

    /// Runs `work` with this process's clocks and randomness, and under the run's mutant.
    pub(crate) fn enter<T>(self: &Arc<Self>, work: impl FnOnce() -> T) -> T {
        netsy_mutants::with_mutant(self.world.mutant, || simulation::enter(self.clone(), work))
    }

    /// Runs `future` in this process. Returns `None` if the process ends first. Dropping the result cancels it.
    pub(crate) async fn run<T: Send + 'static>(&self, future: impl Future<Output = T> + Send + 'static) -> Option<T> {
        let (mut sender, output) = oneshot::channel();
        self.spawn(Box::pin(async move {
            tokio::select! {
                biased;
                () = sender.closed() => {}
                output = future => drop(sender.send(output)),
            }
        }));
        output.await.ok()
    }

    pub(crate) fn node(&self) -> Option<Node> {
        self.state.lock().running.as_ref().map(|running| running.node.clone())
    }

    pub(crate) fn status(self: &Arc<Self>) -> Option<netsy_protocol::status::Status> {
        self.node().map(|node| self.enter(|| node.engine_status()))
    }

    /// How long `work` takes, under the current weather and faults.
    fn draw_millis(&self, work: Work) -> u64 {
        let (world, weather) = (&self.world, self.world.weather());
        let is_slow = world.machine(self.machine).faults.slow_disk > world.now();
        // Only some tasks starve, so that the others overtake them.
        let until = world.machine(self.machine).faults.starved;
        let is_starved = until > world.now() && (until + world.journal.record.lock().task).is_multiple_of(3);
        let stall =
            world.machine(self.machine).faults.stall.filter(|(until, kind, _)| *kind == work && *until > world.now());
        let stall = stall.map_or(0, |(.., length)| length);
        if work == Work::DiskWrite {
            let stalled = std::mem::take(&mut world.machine(self.machine).faults.stalled_sync);
            if stalled > 0 {
                return stalled;
            }
        }
        let range = match work {
            _ if stall > 0 && (work == Work::Apply || world.chance(333)) => (stall, stall),
            Work::DiskWrite if is_slow => weather.slow_sync_ms,
            Work::DiskWrite => weather.sync_ms,
            Work::Load => weather.load_ms,
            _ if is_starved && world.chance(100) => (1, world.pick(&[200, 200, 3_000, 9_000]).unwrap_or(200)),
            _ if world.chance(weather.stalls) => (1, if world.chance(100) { 2_000 } else { 50 }),
            Work::Apply => weather.apply_ms,
            Work::Blocking => (0, 1),
            Work::Preemption => (0, 0),
        };
        let millis = world.between(range);
        if work == Work::Preemption && millis > 0 {
            world.scheduler.preempt(world.journal.record.lock().task, world.now() + millis);
        }
        millis
    }

    pub(crate) fn is_alive(&self) -> bool {
        !self.state.lock().dead
    }

    /// Ends the process at once, as SIGKILL does.
    pub(crate) fn kill(self: &Arc<Self>) {
        self.world.machine(self.machine).process = None;
        let (listener, running) = {
            let mut state = self.state.lock();
            state.dead = true;
            (state.listener.take(), state.running.take())
        };
        self.enter(|| {
            self.world.scheduler.cancel(Some(self));
            drop(listener);
            if let Some(running) = running {
                running.node.release();
            }
        });
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.state.lock().paused.is_some()
    }

    /// Suspends the machine for `length` milliseconds.
    pub(crate) fn pause(self: &Arc<Self>, length: u64) {
        self.state.lock().paused = Some((self.world.now(), vec![]));
        let process = self.clone();
        self.world.spawn(|_| async move {
            sleep(length).await;
            process.resume();
        });
    }

    pub(crate) fn resume(&self) {
        let mut state = self.state.lock();
        if let Some((since, parked)) = state.paused.take() {
            state.asleep += self.world.now() - since;
            parked.into_iter().for_each(Waker::wake);
        }
    }

    /// If the process is paused, keeps `waker` until it resumes.
    pub(super) fn park_if_paused(&self, waker: &Waker) -> bool {
        self.state.lock().paused.as_mut().map(|(_, parked)| parked.push(waker.clone())).is_some()
    }
}

impl Simulator for Process {
    fn spawn(&self, task: BoxFuture<'static, ()>) {
        if self.is_alive() {
            self.world.scheduler.spawn(self.this.upgrade(), task);
        }
    }

    fn clock(&self, clock: Clock) -> Duration {
        let (base, skipped) = match clock {
            Clock::Boot => (0, 0),
            Clock::Awake => (0, self.state.lock().asleep),
            Clock::Wall => (EPOCH_MILLIS, 0),
        };
        let machine = self.world.machine(self.machine);
        Duration::from_millis(
            base + machine.clock_offset + (self.world.now() - skipped) * machine.clock_rate_ppm / 1_000_000,
        )
    }

    fn fill_random(&self, bytes: &mut [u8]) {
        let mut rng = self.world.rng.lock();
        bytes.fill_with(|| rng.bits() as u8);
    }

    fn duration(&self, work: Work) -> Duration {
        let millis = self.draw_millis(work);
        let state = &mut *self.state.lock();
        state.busy_until = state.busy_until.max(self.world.now() + millis);
        Duration::from_millis(millis)
    }

    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Socket>>> {
        Box::pin(network::connect(self.world.clone(), self.machine, address.to_owned()))
    }

    fn boot_id(&self) -> u64 {
        self.world.machine(self.machine).boot_id
    }

    fn hold(&self, point: Point) -> Option<BoxFuture<'static, ()>> {
        self.world.machine(self.machine).holds.arrive(point)
    }

    fn is_contended(&self) -> bool {
        // Only under contention does the driver leave its outputs to a task, which can be held.
        let holds_outputs = self.world.machine(self.machine).holds.is_held(Point::Outputs);
        holds_outputs || self.world.chance(self.world.weather().contention)
    }

    fn disk_error(&self) -> Option<io::Error> {
        let faults = &mut self.world.machine(self.machine).faults;
        if std::mem::take(&mut faults.disk_error) {
            self.state.lock().disk_failed = true;
            return Some(io::Error::other("simulated I/O error"));
        }
        (faults.full_disk > self.world.now()).then(|| io::ErrorKind::StorageFull.into())
    }

    fn has_small_limits(&self) -> bool {
        self.world.scenario.upkeep.small_limits
    }

    fn observe(&self, fact: Box<dyn Any>) {
        let Ok(observation) = fact.downcast::<Observation>() else { return };
        let mut state = self.state.lock();
        if !state.dead && state.mistake.is_none_or(|mistake| mistake == Mistake::DroppedFlags) {
            self.world.log.lock().observe(self.machine, &mut state.term, *observation);
        }
    }
}
