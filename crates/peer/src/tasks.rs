//! The futures that run in one connection's task, and the signal that ends that task.

use crate::error::Lost;
use futures::future::BoxFuture;
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use std::sync::Arc;
use std::task::Waker;

/// Handle to a connection's task.
pub(crate) struct Tasks {
    inner: Mutex<Inner>,
    driver: AtomicWaker,
}

struct Inner {
    new: Vec<BoxFuture<'static, ()>>,
    end: Option<Lost>,
    established: bool,
}

impl Tasks {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self {
            inner: Mutex::new(Inner { new: Vec::new(), end: None, established: false }),
            driver: AtomicWaker::new(),
        })
    }

    /// Runs `task` in the connection's task. It never runs if that has ended.
    pub(crate) fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.inner.lock().new.push(task);
        self.driver.wake();
    }

    /// Like [`spawn`](Self::spawn), for a task whose failure ends the connection.
    pub(crate) fn spawn_vital(self: &Arc<Self>, task: impl Future<Output = Option<Lost>> + Send + 'static) {
        let tasks = self.clone();
        self.spawn(Box::pin(async move {
            if let Some(lost) = task.await {
                tasks.end(lost);
            }
        }));
    }

    /// Ends the connection. The first reason wins, except that a Goodbye replaces `Broken`, because it may be read
    /// after another stream has noticed the close.
    pub(crate) fn end(&self, lost: Lost) {
        {
            let mut inner = self.inner.lock();
            match (&inner.end, &lost) {
                (None, _) | (Some(Lost::Broken(_)), Lost::Goodbye(_)) => inner.end = Some(lost),
                (Some(_), _) => {}
            }
        }
        self.driver.wake();
    }

    /// Marks the handshake as complete. From then on, a deliberate close sends a Goodbye.
    pub(crate) fn set_established(&self) {
        self.inner.lock().established = true;
    }

    pub(crate) fn is_established(&self) -> bool {
        self.inner.lock().established
    }

    /// The reason to end the connection, once there is one.
    pub(crate) fn ended(&self) -> Option<Lost> {
        self.inner.lock().end.clone()
    }

    pub(crate) fn register(&self, waker: &Waker) {
        self.driver.register(waker);
    }

    pub(crate) fn take_new(&self) -> Vec<BoxFuture<'static, ()>> {
        std::mem::take(&mut self.inner.lock().new)
    }
}
