//! Hooks for the deterministic simulator (docs/internals/simulator.md). Outside a simulation they do nothing.

use futures::future::BoxFuture;
use std::any::Any;
use std::fmt::Debug;
use std::io;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};

/// The environment of one simulated process.
pub trait Simulator: Send + Sync {
    /// Adds a task to this process.
    fn spawn(&self, task: BoxFuture<'static, ()>);
    /// Reads one of the machine's clocks.
    fn clock(&self, clock: Clock) -> Duration;
    /// Fills `bytes` from the seed.
    fn fill_random(&self, bytes: &mut [u8]);
    /// How long `work` takes this time.
    fn duration(&self, work: Work) -> Duration;
    /// Opens a connection to a peer's URL.
    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Socket>>>;
    /// Changes when the machine restarts.
    fn boot_id(&self) -> u64 {
        0
    }
    /// If a script holds this process at `point`, a future that resolves on its release.
    fn hold(&self, _point: Point) -> Option<BoxFuture<'static, ()>> {
        None
    }
    /// See [`is_contended`].
    fn is_contended(&self) -> bool;
    /// See [`disk_error`].
    fn disk_error(&self) -> Option<io::Error>;
    /// See [`limit`].
    fn has_small_limits(&self) -> bool;
    /// See [`observe`].
    fn observe(&self, fact: Box<dyn Any>);
}

/// A simulated connection.
pub trait Socket: AsyncRead + AsyncWrite + Debug + Send + Sync + Unpin {}

/// A machine's clocks.
#[derive(Clone, Copy, Debug)]
pub enum Clock {
    /// Monotonic, including time spent suspended.
    Boot,
    /// Monotonic, excluding time spent suspended.
    Awake,
    /// Time since 1970.
    Wall,
}

/// What takes time on a real machine, during which other threads run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Work {
    /// The thread loses its processor.
    Preemption,
    /// A call on the blocking pool.
    Blocking,
    /// A synced write of the local database. A crash during the delay loses the write.
    DiskWrite,
    /// Applying entries on a replica.
    Apply,
    /// Building the index from an installed snapshot.
    Load,
}

/// A step before which a script can hold a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Point {
    /// The apply thread executes the step that it has chosen.
    Apply,
    /// The process exits, which ends the threads that outlive its node.
    Exit,
    /// The log thread commits entries to the local database.
    LocalCommit,
    /// The driver executes the engine's outputs, except for those that go to the log thread.
    Outputs,
    /// The Primary renews a lease.
    Renewal,
    /// The Primary confirms its leadership for a lease that it has renewed.
    RenewalConfirmation,
    /// The Primary writes a snapshot that repairs the bucket.
    Repair,
    /// A compaction deletes a batch of released rows.
    RowDeletion,
    /// The log thread truncates the log.
    Truncation,
    /// The Primary uploads the chunk that it has encoded.
    Upload,
}

#[cfg(feature = "simulation")]
thread_local! {
    static CURRENT: std::cell::RefCell<Option<Arc<dyn Simulator>>> = const { std::cell::RefCell::new(None) };
}

/// Runs `work` as part of a simulated process.
#[cfg(feature = "simulation")]
pub fn enter<T>(simulator: Arc<dyn Simulator>, work: impl FnOnce() -> T) -> T {
    struct Restore(Option<Arc<dyn Simulator>>);
    impl Drop for Restore {
        fn drop(&mut self) {
            CURRENT.replace(self.0.take());
        }
    }
    let _restore = Restore(CURRENT.replace(Some(simulator)));
    work()
}

/// The simulated process that this thread is running, if any.
#[inline]
pub fn current() -> Option<Arc<dyn Simulator>> {
    #[cfg(feature = "simulation")]
    return CURRENT.try_with(|current| current.borrow().clone()).ok().flatten();
    #[cfg(not(feature = "simulation"))]
    None
}

/// Whether this thread is running a simulated process.
#[inline]
pub fn is_active() -> bool {
    current().is_some()
}

/// Lets other tasks run for as long as `work` takes.
pub async fn delay(work: Work) {
    let Some(duration) = current().map(|simulator| simulator.duration(work)) else { return };
    if !duration.is_zero() {
        return Box::pin(tokio::time::sleep(duration)).await;
    }
    let mut yielded = false;
    std::future::poll_fn(|cx| {
        if std::mem::replace(&mut yielded, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Waits while a script holds this process at `point`. Otherwise it does not yield, so a new point shifts no schedule.
pub async fn hold_at(point: Point) {
    if let Some(released) = current().and_then(|simulator| simulator.hold(point)) {
        released.await;
    }
}

/// Whether to take the path for a lock that another thread holds. With one thread, no lock is ever contended.
#[inline]
pub fn is_contended() -> bool {
    current().is_some_and(|simulator| simulator.is_contended())
}

/// The error with which the next write of the local database must fail, if any.
#[inline]
pub fn disk_error() -> Option<io::Error> {
    current()?.disk_error()
}

/// `usual`, or `small` in runs that shrink buffers and batches so that a light load overflows them.
#[inline]
pub fn limit<T>(usual: T, small: T) -> T {
    if current().is_some_and(|simulator| simulator.has_small_limits()) { small } else { usual }
}

/// Reports a fact for the simulator's invariant checks.
#[inline]
pub fn observe<T: Any>(fact: impl FnOnce() -> T) {
    if let Some(simulator) = current() {
        simulator.observe(Box::new(fact()));
    }
}
