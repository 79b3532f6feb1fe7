//! Dedicated threads for work that blocks. Their bodies are futures, so that a simulator can run them as tasks.

use crate::simulation;
use parking_lot::{Condvar, Mutex};
use std::io;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Runs `body` on a new thread. It has no Tokio timers there: use [`sleep_thread`] and [`Signal`].
pub fn spawn_thread(name: &str, body: impl Future<Output = ()> + Send + 'static) -> io::Result<()> {
    match simulation::current() {
        Some(simulator) => simulator.spawn(Box::pin(body)),
        None => drop(std::thread::Builder::new().name(name.to_owned()).spawn(|| futures::executor::block_on(body))?),
    }
    Ok(())
}

/// Blocks a thread from [`spawn_thread`] for `duration`.
pub async fn sleep_thread(duration: Duration) {
    if simulation::is_active() { tokio::time::sleep(duration).await } else { std::thread::sleep(duration) }
}

/// Wakes one thread from [`spawn_thread`]. A signal raised while the thread is busy ends its next wait.
#[derive(Default)]
pub struct Signal {
    raised: Mutex<bool>,
    thread: Condvar,
    task: Notify,
}

impl Signal {
    /// Ends the current or the next wait.
    pub fn raise(&self) {
        if simulation::is_active() {
            return self.task.notify_one();
        }
        *self.raised.lock() = true;
        self.thread.notify_one();
    }

    /// Blocks until the signal is raised or `deadline` passes. May return early.
    pub async fn wait(&self, deadline: Option<Instant>) {
        match (simulation::is_active(), deadline) {
            (true, Some(deadline)) => drop(tokio::time::timeout_at(deadline, self.task.notified()).await),
            (true, None) => self.task.notified().await,
            (false, _) => self.block(deadline),
        }
    }

    fn block(&self, deadline: Option<Instant>) {
        let mut raised = self.raised.lock();
        match deadline {
            _ if *raised => {}
            Some(deadline) => {
                self.thread.wait_until(&mut raised, deadline.into_std());
            }
            None => self.thread.wait(&mut raised),
        }
        *raised = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::executor::block_on;
    use std::sync::Arc;
    use std::sync::mpsc::channel;

    #[test]
    fn a_signal_raised_before_the_wait_ends_only_that_wait() {
        let signal = Signal::default();
        signal.raise();
        block_on(signal.wait(None));
        let deadline = Instant::now() + Duration::from_millis(20);
        block_on(signal.wait(Some(deadline)));
        assert!(Instant::now() >= deadline);
    }

    #[test]
    fn a_signal_wakes_a_named_thread() {
        let signal = Arc::new(Signal::default());
        let (woken, name) = channel();
        let awaited = signal.clone();
        let body = async move {
            awaited.wait(None).await;
            woken.send(std::thread::current().name().map(str::to_owned)).unwrap();
        };
        spawn_thread("worker", body).unwrap();
        signal.raise();
        assert_eq!(name.recv().unwrap().as_deref(), Some("worker"));
    }
}
