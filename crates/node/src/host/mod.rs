//! What a node takes from its process: tasks, clocks, randomness and files.

pub(crate) mod clock;
pub(crate) mod cpu;
pub(crate) mod disk;
pub(crate) mod fail_stop;
pub mod failpoint;
pub mod observation;
pub mod open_files;
pub(crate) mod random;
pub(crate) mod report_files;

use crate::error::{Ended, LogStopped, StartError};

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::watch;

/// Spawns a node's tasks, and signals them when it stops.
pub(crate) struct Host {
    runtime: tokio::runtime::Handle,
    stopping: watch::Sender<bool>,
    ended: watch::Sender<Option<Ended>>,
    /// A [fatal](fail_stop) panic ends only the node, not its process.
    contains_panics: bool,
    panicked: AtomicBool,
}

impl Host {
    /// Uses the current Tokio runtime.
    pub(crate) fn new(contains_panics: bool) -> Self {
        let runtime = tokio::runtime::Handle::current();
        let panicked = AtomicBool::new(false);
        Self { runtime, stopping: watch::Sender::default(), ended: watch::Sender::default(), contains_panics, panicked }
    }

    /// Whether a contained panic has left the node's state unusable.
    pub(crate) fn has_panicked(&self) -> bool {
        self.panicked.load(Ordering::Acquire)
    }

    /// Runs `work` in the background. A panic in it is [fatal](fail_stop).
    pub(crate) fn spawn(self: &Arc<Self>, name: &'static str, work: impl Future<Output = ()> + Send + 'static) {
        netsy_runtime::spawn_on(&self.runtime, fail_stop::guarded(self.clone(), name, work));
    }

    /// Like [`spawn`](Self::spawn), as an [inline task](netsy_runtime::inline::task).
    pub(crate) fn spawn_inline(self: &Arc<Self>, name: &'static str, work: impl Future<Output = ()> + Send + 'static) {
        self.spawn(name, netsy_runtime::inline::task(work));
    }

    /// Like [`spawn`](Self::spawn), on a dedicated thread that `work` may block.
    pub(crate) fn spawn_thread(
        self: &Arc<Self>,
        thread: &str,
        name: &'static str,
        work: impl Future<Output = ()> + Send + 'static,
    ) -> std::io::Result<()> {
        netsy_runtime::spawn_thread(thread, fail_stop::guarded(self.clone(), name, work))
    }

    /// Like [`spawn`](Self::spawn), but cancels `work` when the node stops.
    pub(crate) fn spawn_until_stop(
        self: &Arc<Self>,
        name: &'static str,
        work: impl Future<Output = ()> + Send + 'static,
    ) {
        let host = self.clone();
        self.spawn(name, async move {
            tokio::select! {
                biased;
                () = host.stopping() => {}
                () = work => {}
            }
        });
    }

    pub(crate) fn begin_stop(&self) {
        self.stopping.send_replace(true);
    }

    pub(crate) fn is_stopping(&self) -> bool {
        *self.stopping.borrow()
    }

    /// Resolves once the node is stopping or has ended.
    pub(crate) async fn stopping(&self) {
        // The sender lives as long as `self`.
        let _ = self.stopping.subscribe().wait_for(|stopping| *stopping).await;
    }

    /// Records why the node ended. The first reason is kept.
    pub(crate) fn set_ended(&self, reason: Ended) {
        self.ended.send_if_modified(|ended| {
            let first = ended.is_none();
            ended.get_or_insert(reason);
            first
        });
    }

    pub(crate) fn ended(&self) -> Option<Ended> {
        self.ended.borrow().clone()
    }

    pub(crate) fn is_ended(&self) -> bool {
        self.ended.borrow().is_some()
    }

    /// The reason, if the node ended with a failure.
    pub(crate) fn failure(&self) -> Option<String> {
        match self.ended()? {
            Ended::Failed(why) => Some(why),
            _ => None,
        }
    }

    pub(crate) async fn wait_ended(&self) {
        // The sender lives as long as `self`.
        let _ = self.ended.subscribe().wait_for(Option::is_some).await;
    }

    /// Waits until the value of `progress` satisfies `reached`. Fails if the node ends first.
    pub(crate) async fn wait_for<T>(
        &self,
        progress: &watch::Sender<T>,
        reached: impl FnMut(&T) -> bool,
    ) -> Result<(), LogStopped> {
        let mut progress = progress.subscribe();
        tokio::select! {
            biased;
            found = progress.wait_for(reached) => found.map(drop).map_err(|_| LogStopped),
            () = self.wait_ended() => Err(LogStopped),
        }
    }
}

/// Runs `f` on the blocking thread pool.
pub(crate) async fn blocking<T: Send + 'static>(f: impl FnOnce() -> T + Send + 'static) -> Result<T, StartError> {
    netsy_runtime::spawn_blocking(f).await.map_err(|e| StartError::Local(format!("a task was aborted: {e}")))
}
