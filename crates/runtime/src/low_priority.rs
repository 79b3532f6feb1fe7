//! Throttles CPU-heavy work that is not urgent, such as restoring gigabytes or writing snapshots of them.
//!
//! Such work leaves one CPU free for serving requests, by this node or another on the same machine. On the other CPUs
//! it runs at idle priority and yields regularly. While the process is [idle](crate::activity), it neither sleeps nor
//! leaves a CPU free.

#![allow(unsafe_code, reason = "sets a thread's scheduling policy")]

use crate::{activity, thread_cpu_time};
use parking_lot::{Condvar, Mutex};
use std::cell::{Cell, RefCell};
use std::io;
use std::panic::resume_unwind;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::thread::{available_parallelism, scope};
use std::time::{Duration, Instant};
use tokio::task::JoinError;

/// Work is starved if it has run this long and received less than 1/[`STARVED_SHARE`] of that as CPU time. All work in
/// this process then runs at normal priority for [`NORMAL_PRIORITY_FOR`].
const STARVED_AFTER: Duration = Duration::from_secs(2);
const STARVED_SHARE: u32 = 10;
const NORMAL_PRIORITY_FOR: Duration = Duration::from_secs(60);

/// Longest run between two sleeps. The kernel preempts only at its next tick, up to 4 ms after another thread becomes
/// runnable.
const RUN_MAX: Duration = Duration::from_micros(250);
/// The sleep after each run; timer slack adds about 60 µs. `sched_yield` would keep the CPU if the waiting thread is
/// queued on another one.
const SLEEP: Duration = Duration::from_micros(150);
/// The shortest sleep that timers allow, for work that others wait for.
pub const SLEEP_MIN: Duration = Duration::from_micros(1);
/// Bytes processed between two calls of [`yield_point`].
pub const PIECE_BYTES: usize = 64 << 10;

static SLOTS: LazyLock<Slots> =
    LazyLock::new(|| Slots::new(available_parallelism().map_or(1, |processors| processors.get().saturating_sub(1))));
static STARVATION: Mutex<Starvation> =
    Mutex::new(Starvation { took: Duration::ZERO, cpu_time: Duration::ZERO, until: None });
/// The number of live [`Urgent`] guards.
static URGENT: AtomicUsize = AtomicUsize::new(0);
static THROTTLED: AtomicBool = AtomicBool::new(true);

thread_local! {
    /// When this thread dropped to idle priority.
    static IDLE_SINCE: Cell<Option<Instant>> = const { Cell::new(None) };
    /// How long this thread sleeps after each run of work.
    static SLEEP_TIME: Cell<Option<Duration>> = const { Cell::new(None) };
    /// When the current run of work started.
    static RUN_STARTED: Cell<Option<Instant>> = const { Cell::new(None) };
    /// CPU time of this thread's helper thread, in nanoseconds.
    static HELPER_CPU_NANOS: RefCell<Option<Arc<AtomicU64>>> = const { RefCell::new(None) };
}

/// Runs all work at full speed from now on. For a process that serves no requests.
pub fn never_throttle() {
    THROTTLED.store(false, Ordering::Relaxed);
}

pub fn is_throttled() -> bool {
    THROTTLED.load(Ordering::Relaxed) && !crate::simulation::is_active()
}

/// A guard that marks a restore as urgent, because others wait for it. While one exists, new work runs at normal
/// priority.
pub struct Urgent(());

impl Urgent {
    /// Creates the guard.
    pub fn begin() -> Self {
        URGENT.fetch_add(1, Ordering::Relaxed);
        Self(())
    }
}

impl Drop for Urgent {
    fn drop(&mut self) {
        URGENT.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Runs `work` on an idle-priority thread and blocks until it ends. While an [`Urgent`] exists, runs it on the calling
/// thread instead.
///
/// # Errors
/// Fails, without starting the work, if no thread can be spawned.
pub fn at_low_priority<T: Send>(work: impl FnOnce() -> T + Send) -> io::Result<T> {
    // Throttling is off in a simulation, and in a process that serves no requests.
    if URGENT.load(Ordering::Relaxed) > 0 || !is_throttled() {
        return Ok(work());
    }

    // Blocks until a slot is free. With several processors, there is one slot fewer than processors.
    let _slot = (!activity::is_idle()).then(|| SLOTS.take());
    // The work may have become urgent while it waited for a slot.
    let lowers_priority = !STARVATION.lock().is_starved() && URGENT.load(Ordering::Relaxed) == 0;

    let begun = Instant::now();
    let joined = scope(|scope| {
        let timed_work = || {
            SLEEP_TIME.set(Some(SLEEP));
            if lowers_priority {
                IDLE_SINCE.set(Some(Instant::now()));
                set_idle_priority();
            }
            (work(), total_cpu_time())
        };
        let thread = std::thread::Builder::new().name("netsy-aside".to_string()).spawn_scoped(scope, timed_work)?;
        Ok::<_, io::Error>(thread.join())
    })?;
    let (output, cpu_time) = joined.unwrap_or_else(|panic| resume_unwind(panic));

    if lowers_priority {
        STARVATION.lock().add(begun.elapsed(), cpu_time);
    }
    Ok(output)
}

/// Async version of [`at_low_priority`], which lends `on` to the work and returns it. Falls back to normal priority if
/// no thread can be spawned.
///
/// # Errors
/// Fails if the work panics or the runtime shuts down.
pub async fn spawn_low_priority<S: Send + 'static, T: Send + 'static>(
    mut on: S,
    work: impl Fn(&mut S) -> T + Send + Sync + 'static,
) -> Result<(S, T), JoinError> {
    let work = move || {
        let done = at_low_priority(|| work(&mut on)).unwrap_or_else(|_| work(&mut on));
        (on, done)
    };
    crate::spawn_blocking(work).await
}

/// Like [`spawn_low_priority`], but also [limited to half a CPU](throttled).
///
/// # Errors
/// As for [`spawn_low_priority`].
pub async fn spawn_throttled<S: Send + 'static, T: Send + 'static>(
    on: S,
    work: impl Fn(&mut S) -> T + Send + Sync + 'static,
) -> Result<(S, T), JoinError> {
    spawn_low_priority(on, move |on| throttled(|| work(on))).await
}

/// Whether the calling thread runs at idle priority and is starved of CPU time.
///
/// Long work should poll this: once starved, it finishes sooner if it aborts and restarts on the thread that requested
/// it.
pub fn is_starved() -> bool {
    IDLE_SINCE.get().is_some_and(|since| is_starved_share(since.elapsed(), total_cpu_time()))
}

/// Runs `work` on this thread, sleeping half of the time in its calls of [`yield_point`]. Blocks.
///
/// For maintenance on a serving node. A container's CPU quota counts low-priority work too, and a container that
/// exceeds its quota stalls for up to 100 ms.
pub fn throttled<T>(work: impl FnOnce() -> T) -> T {
    with_sleeps(RUN_MAX, work)
}

/// Runs `work` on this thread, sleeping for `rest` in [`yield_point`] after each run of work. Blocks.
pub fn with_sleeps<T>(rest: Duration, work: impl FnOnce() -> T) -> T {
    struct Before(Option<Duration>);
    impl Drop for Before {
        fn drop(&mut self) {
            SLEEP_TIME.set(self.0);
        }
    }
    let _before = Before(SLEEP_TIME.replace(is_throttled().then_some(rest)));
    work()
}

/// A yield point: sleeps if the calling thread is throttled and has run for long enough. Long work should call it
/// several times per millisecond.
pub fn yield_point() {
    if let Some(rest) = SLEEP_TIME.get() {
        sleep_if_due(rest);
    }
}

fn sleep_if_due(rest: Duration) -> bool {
    let due = RUN_STARTED.get().is_none_or(|since| since.elapsed() >= RUN_MAX);
    if due {
        if !activity::is_idle() {
            std::thread::sleep(rest);
        }
        RUN_STARTED.set(Some(Instant::now()));
    }
    due
}

/// Returns a yield point for one helper thread, which throttles it as [`yield_point`] does the calling thread.
///
/// Returns `None` if the calling thread is not throttled.
pub fn helper_yield_point() -> Option<impl Fn() + Send + Sync> {
    let rest = SLEEP_TIME.get()?;
    let helped = Arc::new(AtomicU64::new(0));
    HELPER_CPU_NANOS.set(Some(helped.clone()));
    let caller = std::thread::current().id();
    Some(move || {
        // The caller may do some of the work itself, and its CPU time is already counted.
        if sleep_if_due(rest) && std::thread::current().id() != caller {
            let had = u64::try_from(thread_cpu_time().as_nanos()).unwrap_or(u64::MAX);
            helped.store(had, Ordering::Relaxed);
        }
    })
}

/// Splits `bytes` into pieces, with a yield point before each.
pub fn in_pieces(bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    bytes.chunks(PIECE_BYTES).inspect(|_| yield_point())
}

/// Detects whether idle-priority work is starved of CPU time.
struct Starvation {
    /// Wall time of the work since the last evaluation.
    took: Duration,
    /// CPU time of the same work.
    cpu_time: Duration,
    /// When to try idle priority again.
    until: Option<Instant>,
}

impl Starvation {
    fn is_starved(&self) -> bool {
        self.until.is_some_and(|until| Instant::now() < until)
    }

    /// Accounts for finished idle-priority work, much of which takes only milliseconds. Work that waits for a disk also
    /// looks starved, which is harmless: it needs little CPU at any priority.
    fn add(&mut self, took: Duration, cpu_time: Duration) {
        self.took += took;
        self.cpu_time += cpu_time;
        if self.took < STARVED_AFTER {
            return;
        }
        if is_starved_share(self.took, self.cpu_time) {
            self.until = Some(Instant::now() + NORMAL_PRIORITY_FOR);
            tracing::debug!(
                took = ?self.took,
                worked = ?self.cpu_time,
                "low-priority work is starved of CPU time"
            );
        }
        self.took = Duration::ZERO;
        self.cpu_time = Duration::ZERO;
    }
}

fn is_starved_share(took: Duration, cpu_time: Duration) -> bool {
    took >= STARVED_AFTER && cpu_time * STARVED_SHARE < took
}

/// Moves the calling thread to `SCHED_IDLE`, so that it runs only on an otherwise idle CPU. This is not reversible.
#[cfg(target_os = "linux")]
fn set_idle_priority() {
    let param = libc::sched_param { sched_priority: 0 };
    // SAFETY: 0 is the calling thread, and `param` is read only during the call. On failure nothing changes.
    unsafe { libc::sched_setscheduler(0, libc::SCHED_IDLE, &param) };
}

#[cfg(not(target_os = "linux"))]
fn set_idle_priority() {}

/// CPU time of the calling thread and its helper. Both count, because one may wait for the other.
fn total_cpu_time() -> Duration {
    let helped =
        HELPER_CPU_NANOS.with_borrow(|helped| helped.as_ref().map_or(0, |helped| helped.load(Ordering::Relaxed)));
    thread_cpu_time() + Duration::from_nanos(helped)
}

/// A blocking semaphore that limits concurrent low-priority work.
struct Slots {
    free: Mutex<usize>,
    released: Condvar,
}

struct Slot<'a>(&'a Slots);

impl Slots {
    /// Always has at least one slot.
    fn new(places: usize) -> Self {
        Self { free: Mutex::new(places.max(1)), released: Condvar::new() }
    }

    fn take(&self) -> Slot<'_> {
        let mut free = self.free.lock();
        self.released.wait_while(&mut free, |free| *free == 0);
        *free -= 1;
        Slot(self)
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        *self.0.free.lock() += 1;
        self.0.released.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::AtomicBool;

    /// Blocks until a thread waits for one of `slots`. That thread wakes, finds no free slot, and waits again.
    fn await_waiter(slots: &Slots) {
        let begun = Instant::now();
        while !slots.released.notify_one() {
            assert!(begun.elapsed() < Duration::from_secs(60), "no thread waits for a slot");
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn work_runs_at_idle_priority_unless_awaited() {
        // SAFETY: 0 is the calling thread.
        let policy = || unsafe { libc::sched_getscheduler(0) };
        let before = policy();
        let policy_of_work = || {
            // On a busy machine, this test's own threads may have triggered starvation detection.
            STARVATION.lock().until = None;
            at_low_priority(policy).expect("a thread")
        };
        assert_eq!(policy_of_work(), libc::SCHED_IDLE);
        assert_eq!(policy(), before);
        let awaited = Urgent::begin();
        assert_eq!(at_low_priority(policy).expect("it needs none"), before, "others wait for it");
        drop(awaited);
        assert_eq!(policy_of_work(), libc::SCHED_IDLE);
        // The work becomes urgent while it waits for a slot.
        let places = available_parallelism().map_or(1, |processors| processors.get() - 1).max(1);
        let taken: Vec<_> = (0..places).map(|_| SLOTS.take()).collect();
        scope(|scope| {
            let waits = scope.spawn(|| at_low_priority(policy).expect("a thread"));
            await_waiter(&SLOTS);
            let _awaited = Urgent::begin();
            drop(taken);
            assert_eq!(waits.join().expect("no panic"), before);
        });
    }

    #[test]
    fn a_panic_propagates_to_the_caller() {
        let panicked = std::panic::catch_unwind(|| at_low_priority(|| panic!("on purpose")));
        assert!(panicked.is_err());
        at_low_priority(|| ()).expect("its slot was released");
    }

    #[test]
    fn concurrency_is_limited_to_the_slots() {
        let places = Slots::new(0);
        let first = places.take();
        let taken = AtomicBool::new(false);
        scope(|scope| {
            scope.spawn(|| {
                let _second = places.take();
                taken.store(true, Ordering::SeqCst);
            });
            await_waiter(&places);
            assert!(!taken.load(Ordering::SeqCst), "there is one slot");
            drop(first);
        });
        assert!(taken.load(Ordering::SeqCst));
    }

    #[test]
    fn only_an_idle_priority_thread_counts_as_starved() {
        assert!(!is_starved());
        IDLE_SINCE.set(Some(Instant::now()));
        assert!(!is_starved(), "it has just begun");
        // Simulate wall time passing without CPU time.
        IDLE_SINCE.set(Instant::now().checked_sub(STARVED_AFTER));
        assert!(is_starved());
    }

    #[test]
    fn starved_short_jobs_suspend_idle_priority_for_a_while() {
        let mut starvation = Starvation { took: Duration::ZERO, cpu_time: Duration::ZERO, until: None };
        let piece = |cpu_time| (Duration::from_millis(100), Duration::from_millis(cpu_time));
        (0..100).for_each(|_| starvation.add(piece(50).0, piece(50).1));
        assert!(!starvation.is_starved());
        (0..100).for_each(|_| starvation.add(piece(1).0, piece(1).1));
        assert!(starvation.is_starved());
        starvation.until = starvation.until.and_then(|until| until.checked_sub(NORMAL_PRIORITY_FOR));
        assert!(!starvation.is_starved(), "it is tried again");
    }

    #[test]
    fn throttled_work_sleeps_after_each_run() {
        let stretches = 20;
        let begun = Instant::now();
        throttled(|| {
            for _ in 0..stretches {
                let run_started = Instant::now();
                while run_started.elapsed() < RUN_MAX {
                    std::hint::spin_loop();
                }
                yield_point();
            }
        });
        assert!(begun.elapsed() >= RUN_MAX * (2 * stretches - 1));
        assert_eq!(SLEEP_TIME.get(), None, "whatever this thread does next");
    }

    #[test]
    fn cpu_time_includes_the_helper_thread() {
        assert!(helper_yield_point().is_none(), "this thread is not throttled");
        throttled(|| {
            let alike = helper_yield_point().expect("it is throttled");
            let worked_there = Duration::from_millis(5);
            scope(|scope| {
                scope.spawn(|| {
                    while thread_cpu_time() < worked_there {
                        alike();
                    }
                    // The helper publishes its CPU time only when it sleeps, so force one more sleep.
                    std::thread::sleep(RUN_MAX);
                    alike();
                });
            });
            assert!(total_cpu_time() >= thread_cpu_time() + worked_there);
        });
        HELPER_CPU_NANOS.set(None);
    }

    #[test]
    fn starvation_needs_a_long_run_and_a_low_cpu_share() {
        let seconds = Duration::from_secs;
        assert!(is_starved_share(seconds(30), seconds(1)));
        assert!(!is_starved_share(seconds(30), seconds(4)), "it makes progress");
        assert!(!is_starved_share(seconds(1), Duration::ZERO), "that may be a disk");
    }
}
