//! Runs a woken task on the thread that woke it.
//!
//! At light load, waking another thread costs more than the work that it is given (decision 0030). Tokio does so whenever a
//! task wakes itself or two others, and whenever a dedicated thread wakes a task.
//!
//! A simulator schedules all tasks itself, so there these functions change nothing.

use crate::simulation;
use futures::FutureExt;
use futures::future::BoxFuture;
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;

/// After this long, a scope leaves its remaining tasks to Tokio, which spreads them over its workers.
const SCOPE_TIME_MAX: Duration = Duration::from_millis(1);
/// Polls of a future that keeps waking itself, before other tasks get a turn.
const REPOLLS_MAX: usize = 3;

thread_local! {
    static IN_SCOPE: Cell<bool> = const { Cell::new(false) };
    /// Holds each task at most once.
    static WOKEN: RefCell<VecDeque<Arc<Task>>> = const { RefCell::new(VecDeque::new()) };
}

/// Calls `work`, then polls the [`task`]s that it woke, and those that they wake. The caller must hold no lock.
pub fn scope<T>(work: impl FnOnce() -> T) -> T {
    struct Open;
    impl Drop for Open {
        fn drop(&mut self) {
            IN_SCOPE.set(false);
            while let Some(task) = WOKEN.with_borrow_mut(VecDeque::pop_front) {
                task.tokio_waker.wake();
            }
        }
    }
    if IN_SCOPE.replace(true) {
        return work();
    }
    let _open = Open;
    let output = work();
    let began = Instant::now();
    while let Some(task) = WOKEN.with_borrow_mut(VecDeque::pop_front) {
        task.poll();
        if began.elapsed() > SCOPE_TIME_MAX {
            break;
        }
    }
    output
}

/// Lets any [`scope`] that wakes `future` poll it. Its own polls are scopes too. It must not use its task's task-locals.
pub async fn task<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> T {
    /// Waits for a poll on another thread, so that none outlasts the runtime.
    struct Owner(Arc<Task>);
    impl Drop for Owner {
        fn drop(&mut self) {
            *self.0.future.lock() = None;
        }
    }

    if simulation::is_active() {
        return future.await;
    }

    // The handle also carries a panic back to this task.
    let (future, mut output) = future.remote_handle();
    let owner = Owner(Arc::new(Task {
        future: Mutex::new(Some(future.boxed())),
        polls_due: AtomicUsize::new(0),
        tokio_waker: AtomicWaker::new(),
        runtime: Handle::current(),
    }));

    poll_fn(|cx| {
        owner.0.tokio_waker.register(cx.waker());
        scope(|| owner.0.wake_by_ref());
        output.poll_unpin(cx)
    })
    .await
}

struct Task {
    future: Mutex<Option<BoxFuture<'static, ()>>>,
    /// Above 0 during a poll. Other threads then add to it instead of waiting.
    polls_due: AtomicUsize,
    /// The Tokio task that owns this one.
    tokio_waker: AtomicWaker,
    runtime: Handle,
}

impl Task {
    fn poll(self: Arc<Self>) {
        if self.polls_due.fetch_add(1, Ordering::AcqRel) > 0 {
            return;
        }
        {
            let _runtime = self.runtime.enter();
            let waker = Waker::from(self.clone());
            self.future.lock().take_if(|future| future.poll_unpin(&mut Context::from_waker(&waker)).is_ready());
        }
        if self.polls_due.swap(0, Ordering::AcqRel) > 1 {
            self.wake();
        }
    }
}

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        if !IN_SCOPE.get() {
            return self.tokio_waker.wake();
        }
        WOKEN.with_borrow_mut(|woken| {
            if !woken.iter().any(|task| Arc::ptr_eq(task, &self)) {
                woken.push_back(self);
            }
        });
    }
}

/// Polls `future` again at once if it is woken during a poll. Unlike a [`task`], it never runs inside another task, so its
/// polls may be long.
pub async fn repolling<T>(future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    if simulation::is_active() {
        return future.await;
    }

    let state = Arc::new(Repolled::default());
    let waker = Waker::from(state.clone());
    poll_fn(|cx| {
        // Without a registered waker, a wake only sets the flag.
        state.tokio_waker.take();
        for _ in 0..REPOLLS_MAX {
            state.woken.swap(false, Ordering::AcqRel);
            if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
                return Poll::Ready(output);
            }
            if !state.woken.load(Ordering::Acquire) {
                break;
            }
        }

        // Check the flag after registering, so that no wake is lost.
        state.tokio_waker.register(cx.waker());
        if state.woken.load(Ordering::Acquire) {
            state.tokio_waker.wake();
        }
        Poll::Pending
    })
    .await
}

#[derive(Default)]
struct Repolled {
    woken: AtomicBool,
    tokio_waker: AtomicWaker,
}

impl Wake for Repolled {
    fn wake(self: Arc<Self>) {
        self.woken.swap(true, Ordering::AcqRel);
        self.tokio_waker.wake();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::thread;
    use tokio::sync::{mpsc, oneshot};

    #[tokio::test]
    async fn a_task_runs_on_the_thread_whose_scope_wakes_it_and_can_use_timers_there() {
        for in_scope in [true, false] {
            let (wake, woken) = oneshot::channel();
            let mut task = pin!(task(async {
                woken.await.expect("a message");
                let ran_on = thread::current().id();
                tokio::time::sleep(Duration::from_millis(1)).await;
                ran_on
            }));
            assert!(futures::poll!(&mut task).is_pending());
            let waker = thread::spawn(move || if in_scope { scope(|| wake.send(())) } else { wake.send(()) });
            let expected = if in_scope { waker.thread().id() } else { thread::current().id() };
            waker.join().expect("no panic").expect("a receiver");
            assert_eq!(task.await, expected);
        }
    }

    #[tokio::test]
    async fn a_panic_reaches_the_owner_and_not_the_scope() {
        let (wake, woken) = oneshot::channel::<()>();
        let mut task = Box::pin(task(async { woken.await.expect("the sender is dropped on purpose") }));
        assert!(futures::poll!(&mut task).is_pending());
        scope(|| drop(wake));
        assert!(tokio::spawn(task).await.is_err_and(|error| error.is_panic()));
    }

    #[tokio::test]
    async fn dropping_a_task_drops_its_future() {
        let (sender, receiver) = oneshot::channel::<()>();
        assert!(task(receiver).now_or_never().is_none());
        assert!(sender.is_closed());
    }

    #[tokio::test]
    async fn a_future_that_always_wakes_itself_yields_and_continues() {
        let stop = Arc::new(AtomicBool::new(false));
        let busy = |stop: Arc<AtomicBool>| {
            poll_fn(move |cx| {
                cx.waker().wake_by_ref();
                if stop.load(Ordering::Relaxed) { Poll::Ready(()) } else { Poll::Pending }
            })
        };
        let tasks = [tokio::spawn(task(busy(stop.clone()))), tokio::spawn(repolling(busy(stop.clone())))];
        tokio::time::sleep(Duration::from_millis(5)).await;
        stop.store(true, Ordering::Relaxed);
        let ended = tokio::time::timeout(Duration::from_secs(60), futures::future::try_join_all(tasks));
        assert!(matches!(ended.await, Ok(Ok(_))));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn no_wake_is_lost_between_threads() {
        for repolls in [true, false] {
            let (requests, mut queue) = mpsc::channel::<std::sync::mpsc::SyncSender<()>>(8);
            let serve = async move {
                while let Some(reply) = queue.recv().await {
                    reply.send(()).expect("a client");
                }
            };
            let server = if repolls { tokio::spawn(repolling(serve)) } else { tokio::spawn(task(serve)) };
            thread::scope(|threads| {
                for _ in 0..3 {
                    threads.spawn(|| {
                        let (reply, response) = std::sync::mpsc::sync_channel(1);
                        for round in 0..5_000 {
                            let send = || requests.try_send(reply.clone()).expect("free space");
                            if round % 2 == 0 {
                                scope(send)
                            } else {
                                send()
                            }
                            response.recv_timeout(Duration::from_secs(60)).expect("a response");
                        }
                    });
                }
            });
            drop(requests);
            server.await.expect("no panic");
        }
    }
}
