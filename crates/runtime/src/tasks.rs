//! Asynchronous tasks.

use crate::simulation::{self, Work};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

/// Like `tokio::spawn`.
pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(schedulable(future))
}

/// Starts a detached task on `runtime`, from any thread.
pub fn spawn_on(runtime: &Handle, future: impl Future<Output = ()> + Send + 'static) {
    match simulation::current() {
        Some(simulator) => simulator.spawn(Box::pin(future)),
        None => drop(runtime.spawn(future)),
    }
}

/// Like `tokio::task::spawn_blocking`. `work` must not wait for a task, because a simulation has only one thread.
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    if !simulation::is_active() {
        return tokio::task::spawn_blocking(work);
    }
    spawn(async {
        simulation::delay(Work::Blocking).await;
        let output = work();
        simulation::delay(Work::Preemption).await;
        output
    })
}

/// Wraps a future that something else will run concurrently, such as a `JoinSet`.
///
/// A simulator runs `future` as a task of the current process, and the wrapper only waits for its output. Dropping the
/// wrapper cancels the task.
#[cfg(feature = "simulation")]
pub fn schedulable<T: Send + 'static>(
    future: impl Future<Output = T> + Send + 'static,
) -> impl Future<Output = T> + Send + 'static {
    use futures::future::Either;

    let Some(simulator) = simulation::current() else { return Either::Left(future) };
    let (mut sender, output) = tokio::sync::oneshot::channel();
    simulator.spawn(Box::pin(async move {
        tokio::select! {
            biased;
            () = sender.closed() => {}
            output = future => drop(sender.send(output)),
        }
    }));
    Either::Right(async {
        match output.await {
            Ok(output) => output,
            // The process has crashed.
            Err(_) => std::future::pending().await,
        }
    })
}

/// Wraps a future that something else will run concurrently, such as a `JoinSet`.
#[cfg(not(feature = "simulation"))]
pub fn schedulable<T: Send + 'static>(
    future: impl Future<Output = T> + Send + 'static,
) -> impl Future<Output = T> + Send + 'static {
    future
}
